//! Partitions of the rows, for a store that spreads them over several servers. These rules are a stored format.

use crate::address::shard_number_of;
use crate::limits::SHARDS;
use crate::rows::end_of;

/// Tables whose rows all belong to partitions.
const PARTITIONED_TABLES: [&str; 7] =
    ["due/", "forwarded/", "inbox/", "label/", "outbox/", "reply/", "state/"];

/// Part of a store that has all rows of some entities, and the fences of their shards.
///
/// The number of a partition is that of those shards. A message belongs to its receiver, once it has left the outbox of its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StorePartition(u8);

impl StorePartition {
    /// Partition of the rows and fences that belong to no entity, unless a coordinator has them.
    const OF_OTHERS: Self = Self(0);

    /// Returns the partition of a row.
    #[must_use]
    pub fn of_row(key: &str) -> Self {
        Self::of_spread_row(key).unwrap_or(Self::OF_OTHERS)
    }

    /// Returns the partition of a fence.
    #[must_use]
    pub fn of_fence(name: &str) -> Self {
        Self::of_spread_fence(name).unwrap_or(Self::OF_OTHERS)
    }

    /// Returns the partition of a row in a store with several servers; `None` if the coordinator has the row.
    #[must_use]
    pub fn of_spread_row(key: &str) -> Option<Self> {
        if let Some((partition, _)) = Self::of_prefix(key) {
            return Some(partition);
        }
        let is_partitioned = || PARTITIONED_TABLES.iter().any(|table| key.starts_with(table));
        id_at_end(key).map(Self::of_id).or_else(|| is_partitioned().then_some(Self::OF_OTHERS))
    }

    /// Returns the partition of a fence in a store with several servers; `None` if the coordinator has the fence.
    #[must_use]
    pub fn of_spread_fence(name: &str) -> Option<Self> {
        name.split_once('/').and_then(|(_kind, number)| Self::parse(number))
    }

    /// Returns false if the coordinator of a store with several servers cannot have a row from `from` on and before `to`.
    #[must_use]
    pub fn reaches_coordinator(from: &str, to: &str) -> bool {
        let has_range = |table: &&str| from.starts_with(table) && to <= end_of(table).as_str();
        !PARTITIONED_TABLES.iter().any(has_range)
    }

    /// Returns the partition of the rows from `from` on and before `to`, if they cannot be in any other one.
    #[must_use]
    pub fn of_range(from: &str, to: &str) -> Option<Self> {
        let (partition, prefix) = Self::of_prefix(from)?;
        (to <= end_of(prefix).as_str()).then_some(partition)
    }

    /// Returns the number, which is less than 128.
    #[must_use]
    pub const fn number(self) -> u8 {
        self.0
    }

    /// Returns the beginning of a key that decides its partition, whatever follows.
    fn of_prefix(key: &str) -> Option<(Self, &str)> {
        let (table, rest) = key.split_once('/')?;
        let (_kind, rest) = rest.split_once('/')?;

        let (partition, rest) = match (table, rest.split_once('/')) {
            ("reply", _) => Self::of_leading_id(rest)?,
            ("due", Some(("rows", rest))) => Self::of_leading_id(rest)?,
            ("due", Some(("unprojected", rest))) => {
                let (_projection, rest) = rest.split_once('/')?;
                Self::of_leading_id(rest)?
            }
            ("due" | "inbox" | "forwarded", Some((number, rest))) => (Self::parse(number)?, rest),
            ("outbox", Some((_kind, rest))) => {
                let (number, rest) = rest.split_once('/')?;
                (Self::parse(number)?, rest)
            }
            _ => return None,
        };
        Some((partition, key.strip_suffix(rest)?))
    }

    /// Returns the partition of the id before the first tab, and the text after that tab.
    fn of_leading_id(text: &str) -> Option<(Self, &str)> {
        let (id, rest) = text.split_once('\t')?;
        Some((Self::of_id(id), rest))
    }

    fn of_id(id: &str) -> Self {
        Self(shard_number_of(id))
    }

    fn parse(number: &str) -> Option<Self> {
        number.parse().ok().filter(|number| *number < SHARDS).map(Self)
    }
}

/// Returns the id of an entity with which a key ends.
fn id_at_end(key: &str) -> Option<&str> {
    let (table, rest) = key.split_once('/')?;
    let (_kind, rest) = rest.split_once('/')?;

    let id = match table {
        "state" => rest,
        "label" => rest.split_once('\t')?.1,
        "projected" => rest.split_once('/')?.1,
        _ => return None,
    };
    (!id.is_empty()).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::StorePartition;
    use crate::EntityAddress;
    use crate::rows::projection::{ChangeMark, ProjectionKeys};
    use crate::rows::{self, end_of};

    const IDS: [&str; 6] = ["ada", "acme/7", "rows/1", "007", "007/", "é ~"];

    fn address(id: &str) -> EntityAddress {
        EntityAddress::new("cart", id).unwrap()
    }

    #[test]
    fn all_rows_of_an_entity_are_in_the_partition_of_its_fence() {
        let projection = ProjectionKeys::new("cart", "sales");
        for entity in IDS.map(address) {
            let partition = StorePartition::of_fence(&rows::fence(entity.shard()));
            assert_eq!(partition.number(), entity.shard_number());

            for key in [
                rows::state(&entity),
                rows::due(&entity, 5),
                rows::message(&entity, 5, &address("sender")),
                rows::label(&entity, "status/open/1"),
                rows::replies(&entity) + "a/b\tc",
                rows::own_rows(&entity) + "a/b\tc",
                projection.mark(entity.id(), ChangeMark::OF_SCAN),
                projection.position(&entity),
            ] {
                assert_eq!(StorePartition::of_row(&key), partition, "{key:?}");
            }
        }
    }

    #[test]
    fn partitions_of_stored_keys_stay_the_same() {
        let numbers = ["state/cart/ada", "inbox/cart/099/x", "cluster", "projected/cart/sales/"]
            .map(|key| StorePartition::of_row(key).number());
        assert_eq!(numbers, [27, 99, 0, 0]);
        assert_eq!(StorePartition::of_fence("cart/projection/007").number(), 0);
    }

    #[test]
    fn coordinator_has_only_rows_that_belong_to_no_entity() {
        let projection = ProjectionKeys::new("cart", "sales");
        for key in ["cluster", &projection.progress, &projection.positions] {
            assert_eq!(StorePartition::of_spread_row(key), None, "{key}");
            assert!(StorePartition::reaches_coordinator(key, &end_of(key)), "{key}");
        }
        assert_eq!(StorePartition::of_spread_fence(&projection.fence), None);

        assert!(StorePartition::of_spread_row("state/cart/").is_some());
        assert!(!StorePartition::reaches_coordinator("state/", "state0"));
        assert!(StorePartition::reaches_coordinator("inbox/", "state0"));
    }

    #[test]
    fn range_has_a_partition_only_within_one_entity_or_shard() {
        for entity in IDS.map(address) {
            let partition = StorePartition::of_row(&rows::state(&entity));
            let shard = entity.shard();
            for prefix in [rows::own_rows(&entity), rows::inbox(&entity), rows::dues(shard)] {
                let from = prefix.clone() + "5";
                assert_eq!(StorePartition::of_range(&from, &end_of(&prefix)), Some(partition));
                assert_eq!(StorePartition::of_range(&from, "~"), None);
            }

            let record = rows::state(&entity);
            assert_eq!(StorePartition::of_range(&record, &end_of(&record)), None);
            let inboxes_end = end_of(&rows::kind_inboxes("cart"));
            assert_eq!(StorePartition::of_range(&rows::inbox(&entity), &inboxes_end), None);
        }
    }

    #[test]
    fn row_of_an_unknown_table_is_on_the_coordinator() {
        assert_eq!(StorePartition::of_spread_row("later/cart/ada"), None);
    }
}
