//! Entities that are near the limit of their size. Reports name them, also after they have left memory.

use std::collections::BTreeMap;

use crate::address::{EntityAddress, ShardId};
use crate::limits::RECORD_LEN_MAX;

/// Length from which an entity is named.
const NAMED_LEN_MIN: usize = RECORD_LEN_MAX / 100 * 80;

/// Length down to which an entity stays named, so that small changes do not repeat the warning.
const KEPT_LEN_MIN: usize = RECORD_LEN_MAX / 100 * 75;

/// Maximum number of large entities that a node names.
const NAMED_MAX: usize = 1_000;

/// Length of the state and the reminders of each named entity.
#[derive(Debug, Default)]
pub(super) struct LargeStates(BTreeMap<EntityAddress, usize>);

impl LargeStates {
    /// Notes the current length of an entity.
    pub(super) fn observe(&mut self, address: &EntityAddress, len: usize) {
        if len < KEPT_LEN_MIN {
            self.0.remove(address);
        } else if let Some(named) = self.0.get_mut(address) {
            *named = len;
        } else if len >= NAMED_LEN_MIN && self.0.len() < NAMED_MAX {
            self.0.insert(address.clone(), len);
        }
    }

    pub(super) fn of_kind(&self, kind: &str) -> BTreeMap<EntityAddress, usize> {
        let named = self.0.iter().filter(|(address, _)| address.kind() == kind);
        named.map(|(address, len)| (address.clone(), *len)).collect()
    }

    pub(super) fn forget_shard(&mut self, shard: &ShardId) {
        self.0.retain(|address, _| address.shard() != shard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entity_is_named_at_80_percent_and_stays_named_down_to_75() {
        let address = EntityAddress::new("cart", "a").unwrap();
        let mut states = LargeStates::default();
        for (len, is_named) in [
            (NAMED_LEN_MIN - 1, false),
            (NAMED_LEN_MIN, true),
            (KEPT_LEN_MIN, true),
            (KEPT_LEN_MIN - 1, false),
        ] {
            states.observe(&address, len);
            assert_eq!(states.of_kind("cart").get(&address).copied(), is_named.then_some(len));
        }
    }
}
