//! Use of the host's memory: idle entities can be evicted, and busy ones count against the share of their tenant.

use std::collections::BTreeMap;

use macula_core::fair_shares::FairShares;

use crate::address::EntityAddress;

/// Source of growing numbers, from 1: for activations, turns, commits, and the order of idle entities.
#[derive(Debug, Default)]
pub(super) struct NumberSequence {
    last: u64,
}

impl NumberSequence {
    pub(super) const fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntityUse {
    /// The record is not read yet.
    Loading,
    Busy,
    /// The entity could leave memory without a loss.
    Idle,
}

/// Place of one entity in the [`EntityOccupancy`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OccupancyEntry {
    /// The entity is new, or it is busy beyond the share of its tenant. Only calls are refused at that share.
    Uncounted,
    Busy,
    /// The entity has this key among the idle ones.
    Idle(u64),
}

impl OccupancyEntry {
    pub(super) const fn is_idle(self) -> bool {
        matches!(self, Self::Idle(_))
    }
}

#[derive(Debug)]
pub(super) struct EntityOccupancy {
    /// Entities without work, in the order in which their work ended.
    idle: BTreeMap<u64, EntityAddress>,
    idle_numbers: NumberSequence,
    /// Entities with work, by tenant.
    busy: FairShares<u64>,
}

impl EntityOccupancy {
    pub(super) fn new(entities_max: usize) -> Self {
        Self {
            idle: BTreeMap::new(),
            idle_numbers: NumberSequence::default(),
            busy: FairShares::new(entities_max),
        }
    }

    /// Returns true if a tenant may have one more busy entity.
    pub(super) fn has_share(&self, tenant: u64) -> bool {
        self.busy.has_capacity(tenant, 1)
    }

    pub(super) const fn busy_count(&self) -> usize {
        self.busy.used()
    }

    /// Returns the entity that is evicted next.
    pub(super) fn longest_idle(&self) -> Option<&EntityAddress> {
        self.idle.values().next()
    }

    /// Counts an entity by its use. An entity that stays idle keeps its place in the order of eviction.
    pub(super) fn count(
        &mut self,
        address: &EntityAddress,
        entry: &mut OccupancyEntry,
        usage: EntityUse,
    ) {
        match (usage, *entry) {
            (EntityUse::Idle, OccupancyEntry::Idle(_))
            | (EntityUse::Loading | EntityUse::Busy, OccupancyEntry::Busy) => {}
            (EntityUse::Idle, _) => {
                self.remove(address, entry);
                let number = self.idle_numbers.next();
                self.idle.insert(number, address.clone());
                *entry = OccupancyEntry::Idle(number);
            }
            (EntityUse::Loading | EntityUse::Busy, _) => {
                self.remove(address, entry);
                if self.busy.take(address.tenant_key(), 1) {
                    *entry = OccupancyEntry::Busy;
                }
            }
        }
    }

    pub(super) fn remove(&mut self, address: &EntityAddress, entry: &mut OccupancyEntry) {
        match std::mem::replace(entry, OccupancyEntry::Uncounted) {
            OccupancyEntry::Uncounted => {}
            OccupancyEntry::Busy => self.busy.release(address.tenant_key(), 1),
            OccupancyEntry::Idle(number) => drop(self.idle.remove(&number)),
        }
    }

    /// Returns the number of entities that count as idle or as busy.
    #[cfg(any(test, feature = "harness"))]
    pub(super) fn counted(&self) -> usize {
        self.idle.len() + self.busy.used()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_entity_beyond_the_share_of_its_tenant_is_not_counted() {
        let mut occupancy = EntityOccupancy::new(8);
        let mut entries = [OccupancyEntry::Uncounted; 8];
        for (id, entry) in entries.iter_mut().enumerate() {
            let address = EntityAddress::new("cart", &format!("acme/{id}")).unwrap();
            occupancy.count(&address, entry, EntityUse::Busy);
        }

        assert_eq!(entries[6..], [OccupancyEntry::Busy, OccupancyEntry::Uncounted]);
        assert_eq!(occupancy.busy_count(), 7);
    }
}
