//! Entities that wait to be woken, and the limits on those that were woken.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use macula_core::fair_shares::FairShares;

use super::occupancy::EntityUse;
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

/// Phase of an entity that was woken, and has been busy since.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WakePhase {
    /// The record is being read. `due_ms` is that of the [reason](WakeReason).
    Reading {
        due_ms: Option<u64>,
    },
    WakingUntil(Instant),
    /// The entity only takes memory.
    Slow,
}

impl WakePhase {
    /// Returns the time at which the phase ends without an event.
    pub(super) const fn ends_at(self) -> Option<Instant> {
        if let Self::WakingUntil(end) = self { Some(end) } else { None }
    }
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
    pub(super) fn begin(&mut self, address: &EntityAddress, due_ms: Option<u64>) -> WakePhase {
        let tenant = address.kind_tenant_key();
        let fits = self.waking.take(tenant, 1) && self.woken.take(tenant, 1);
        debug_assert!(fits, "{address} is woken beyond the share of its tenant");
        WakePhase::Reading { due_ms }
    }

    /// Returns the next phase of a woken entity; `None` if the entity is idle, and counts against no limit here any more.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        phase: WakePhase,
        usage: EntityUse,
    ) -> Option<WakePhase> {
        match (usage, phase) {
            (EntityUse::Idle, _) => {
                self.end(address, phase);
                None
            }
            (EntityUse::Busy, WakePhase::Reading { .. }) => {
                Some(WakePhase::WakingUntil(now + WAKING_TIME))
            }
            (EntityUse::Busy, WakePhase::WakingUntil(end)) if end <= now => {
                self.waking.release(address.kind_tenant_key(), 1);
                Some(WakePhase::Slow)
            }
            _ => Some(phase),
        }
    }

    /// Stops counting a woken entity.
    pub(super) fn end(&mut self, address: &EntityAddress, phase: WakePhase) {
        let tenant = address.kind_tenant_key();
        if phase != WakePhase::Slow {
            self.waking.release(tenant, 1);
        }
        self.woken.release(tenant, 1);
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
        let in_rotation = self.tenants.range(after..).chain(self.tenants.range(..after));
        let tenant = in_rotation.map(|(tenant, _)| *tenant).find(|tenant| {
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
