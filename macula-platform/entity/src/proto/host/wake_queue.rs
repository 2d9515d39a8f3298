//! Entities that wait to be woken, and the limits on those that were woken.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use macula_core::fair_shares::FairShares;

use super::activation::{Activation, LoadPhase, WakePhase};
use crate::address::EntityAddress;

/// Maximum number of entities that wait to be woken.
const QUEUED_MAX: usize = 16_384;

/// Maximum number of entities that are being woken. The limit keeps a backlog from overloading the store.
const WAKING_MAX: usize = 256;

/// Time after its read for which a busy entity counts against that limit.
const WAKING_TIME: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WakeReason {
    /// Time of the entity's row in the index, if a scan has found it.
    pub(super) due_ms: Option<u64>,
    pub(super) has_messages: bool,
}

/// Entities that have work. The tenants of all kinds are served in rotation.
#[derive(Debug)]
pub(super) struct WakeQueue {
    reasons: BTreeMap<EntityAddress, WakeReason>,
    tenants: BTreeMap<u64, VecDeque<EntityAddress>>,
    last_tenant: u64,
    queued: FairShares<u64>,
    /// Entities in a phase before [`WakePhase::Slow`].
    waking: FairShares<u64>,
    /// Entities in any [`WakePhase`].
    woken: FairShares<u64>,
}

impl WakeQueue {
    /// Returns a queue that leaves half of a node's entities to calls.
    pub(super) fn new(entities_max: usize) -> Self {
        Self {
            reasons: BTreeMap::new(),
            tenants: BTreeMap::new(),
            last_tenant: 0,
            queued: FairShares::new(QUEUED_MAX),
            waking: FairShares::new(WAKING_MAX),
            woken: FairShares::new(entities_max.div_ceil(2)),
        }
    }

    pub(super) const fn is_half_full(&self) -> bool {
        self.queued.used() > QUEUED_MAX / 2
    }

    #[cfg(any(test, feature = "harness"))]
    pub(super) const fn woken_count(&self) -> usize {
        self.woken.used()
    }

    /// Counts an entity that was activated for its work. [`pop`](Self::pop) has checked that its tenant has the capacity.
    pub(super) fn begin(&mut self, address: &EntityAddress, activation: &mut Activation) {
        activation.wake = Some(WakePhase::Reading);
        self.waking.take(address.kind_tenant_key(), 1);
        self.woken.take(address.kind_tenant_key(), 1);
    }

    /// Advances the phase of a woken entity, and returns the time of its next change.
    pub(super) fn follow(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        activation: &mut Activation,
        is_busy: bool,
    ) -> Option<Instant> {
        let before = activation.wake?;
        let tenant = address.kind_tenant_key();
        let phase = match before {
            _ if !is_busy => WakePhase::Slow,
            WakePhase::Reading if activation.load == LoadPhase::Done => {
                WakePhase::WakingUntil(now + WAKING_TIME)
            }
            WakePhase::WakingUntil(end) if end <= now => WakePhase::Slow,
            phase => phase,
        };

        if phase == WakePhase::Slow && before != WakePhase::Slow {
            self.waking.release(tenant, 1);
        }
        if is_busy {
            activation.wake = Some(phase);
        } else {
            activation.wake = None;
            self.woken.release(tenant, 1);
        }

        if let WakePhase::WakingUntil(end) = phase { Some(end) } else { None }
    }

    /// Returns the entry of an entity; `None` if its tenant has no capacity for a new one.
    pub(super) fn entry(&mut self, address: &EntityAddress) -> Option<&mut WakeReason> {
        if !self.reasons.contains_key(address) {
            if !self.queued.take(address.kind_tenant_key(), 1) {
                return None;
            }
            self.tenants.entry(address.kind_tenant_key()).or_default().push_back(address.clone());
        }
        Some(self.reasons.entry(address.clone()).or_default())
    }

    /// Returns an entity of the next tenant that is within its limits.
    pub(super) fn pop(&mut self) -> Option<(EntityAddress, WakeReason)> {
        if self.tenants.is_empty() || self.waking.is_full() || self.woken.is_full() {
            return None;
        }

        let after = self.last_tenant.wrapping_add(1);
        let in_turn = self.tenants.range(after..).chain(self.tenants.range(..after));
        let tenant = in_turn.map(|(tenant, _)| *tenant).find(|tenant| {
            self.waking.has_capacity(*tenant, 1) && self.woken.has_capacity(*tenant, 1)
        })?;

        let queue = self.tenants.get_mut(&tenant)?;
        let address = queue.pop_front()?;
        if queue.is_empty() {
            self.tenants.remove(&tenant);
        }
        self.last_tenant = tenant;
        self.queued.release(tenant, 1);
        self.reasons.remove_entry(&address)
    }
}
