//! Facts about the leases of a host: the latest renewal, and the recent losses.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_platform_store::kv::command::{LeaseId, Revision};
use parking_lot::Mutex;

use crate::placement::table::KindTable;

/// Time for which a host keeps its next lease before it offers its work, after a first loss.
const REJOIN_DELAY: Duration = Duration::from_secs(1);

/// Maximum of that time, which doubles with each further loss.
const REJOIN_DELAY_MAX: Duration = Duration::from_secs(8);

/// Time without a loss after which the earlier ones no longer count.
const LOSS_PERIOD: Duration = Duration::from_secs(60);

/// Latest end of a lease that the voters have confirmed. Clones share it.
///
/// The input with a renewal may wait behind thousands of calls, so the placement reads this before it gives a lease up.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConfirmedLease(Arc<Mutex<Option<(LeaseId, Instant)>>>);

impl ConfirmedLease {
    /// Records a renewal, unless a later one has overtaken it.
    pub(crate) fn extend(&self, lease: LeaseId, until: Instant) {
        let mut latest = self.0.lock();
        if latest.is_none_or(|(_, known)| known < until) {
            *latest = Some((lease, until));
        }
    }

    pub(crate) fn end_of(&self, lease: LeaseId) -> Option<Instant> {
        let (known, until) = (*self.0.lock())?;
        (known == lease).then_some(until)
    }
}

/// Last loss of a lease.
#[derive(Debug, Clone, Copy)]
pub(super) struct LeaseLoss {
    at: Instant,
    /// Revision of the table at that time.
    revision: Revision,
    /// Number of the recent losses, with this one.
    count: u32,
}

impl LeaseLoss {
    pub(super) fn new(now: Instant, revision: Revision, earlier: Option<Self>) -> Self {
        let recent = earlier.filter(|earlier| now < earlier.at + LOSS_PERIOD);
        Self { at: now, revision, count: recent.map_or(1, |recent| recent.count.saturating_add(1)) }
    }

    pub(super) fn rejoin_delay(&self) -> Duration {
        exponential_delay(REJOIN_DELAY, REJOIN_DELAY_MAX, self.count)
    }

    /// Returns true if another working host has kept its lease. After a common outage, none has.
    pub(super) fn has_survivor(&self, own: NodeId, table: &KindTable) -> bool {
        table.staying().any(|(node, host)| *node != own && host.joined <= self.revision)
    }
}
