//! Placement table: the hosts of each kind and the owners of its shards, as the key-value store has them.
//!
//! | key below `macula/placement/` | value | lease |
//! |---|---|---|
//! | `store` | the store that has the entities | none |
//! | `copy` | none: entities are being copied | that of the copy |
//! | `kinds/KIND/host/NODE` | version of the host, whether it leaves, and why | that of the host |
//! | `kinds/KIND/shard/NUMBER` | the owner | that of the owner |
//! | `kinds/KIND/labels` | the labels whose rows are complete | none |
//! | `kinds/KIND/queue/SCOPE/NAME` | none: the keeper may have [items without a record](super::keeper_notes) | none |
//! | `kinds/KIND/projection/NAME` | the stamp by which a projection notices the restore of a database. The table skips it | none |
//! | `kinds/macula-jobs/hold/...` | defined by the [system kind](crate::system_kind). The table skips these keys | any |

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::wire;
use macula_platform_store::kv::command::{KeyValue, LeaseId, Revision};
use macula_platform_store::kv::limits::PLACEMENT;
use serde::{Deserialize, Serialize};

use super::keeper_notes::{KeeperNote, KeeperNotes};
use crate::address::{SYSTEM_KIND, ShardId};
use crate::limits::SHARDS;
use crate::wire::StoreMarker;

pub(crate) const COPY_KEY: &str = "macula/placement/copy";

/// Number of moves that a table keeps.
const MOVES_MAX: usize = 64;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PlacementTable {
    /// Revision of the last change, or of the read with which the table began.
    pub(crate) revision: Revision,
    /// The store, and the revision at which it was chosen.
    pub(crate) marker: Option<(StoreMarker, Revision)>,
    pub(crate) is_copying: bool,
    pub(crate) kinds: BTreeMap<Arc<str>, KindTable>,
    /// Complete labels of each kind that has any.
    pub(crate) labels: BTreeMap<Arc<str>, CompleteLabels>,
    pub(crate) keeper_notes: KeeperNotes,
    /// The latest moves, the oldest first.
    pub(crate) moves: VecDeque<ShardMove>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct KindTable {
    pub(crate) hosts: BTreeMap<NodeId, HostEntry>,
    /// Hosts among them that are [outdated](super::capabilities).
    pub(crate) outdated: BTreeSet<NodeId>,
    pub(crate) assignments: BTreeMap<u8, ShardAssignment>,
    /// Last owners of the shards that are free.
    released: BTreeMap<u8, NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostEntry {
    pub(crate) offer: HostOffer,
    pub(crate) lease: LeaseId,
    pub(crate) joined: Revision,
}

/// Labels of a kind that a check has found right, and that all owners have kept right since.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CompleteLabels {
    /// Version of each label, by its name.
    pub(crate) versions: BTreeMap<String, String>,
    /// Revision at which the checked store was chosen.
    pub(crate) store: Revision,
    /// Revision of the key.
    #[serde(skip)]
    pub(crate) modified: Revision,
}

impl CompleteLabels {
    /// Decodes the key. A value that cannot be decoded names no label.
    pub(crate) fn of(item: &KeyValue) -> Self {
        Self { modified: item.modified, ..wire::decode::<Self>(&item.value).unwrap_or_default() }
    }
}

/// Hashes of the entities whose handlers have blocked a program, each with the number of its last stall.
pub(crate) type BlockingEntities = BTreeMap<u64, u64>;

/// Value of a host's key. A table can have those of all releases, because a key outlasts its host until the lease ends.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostOffer {
    pub(crate) version: String,
    pub(crate) is_leaving: bool,
    /// Reason why the host cannot work. Such a host also leaves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
    #[serde(default)]
    pub(crate) start: VersionStart,
    /// Flag of a [capability](super::capabilities).
    #[serde(default)]
    pub(super) takes_batches: bool,
    /// Flag of a capability.
    #[serde(default)]
    pub(super) reads_extended: bool,
    /// Random number of the host's process, which shows that a lost lease was no crash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) process: Option<u64>,
    /// Entities for which the process counts as restarted.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) blockers: BlockingEntities,
    /// Flag of a capability.
    #[serde(default)]
    pub(super) keeps_notices: bool,
}

/// Latest start of a host of one version. All fields are zero for a host that has never worked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct VersionStart {
    /// Revision that is greater than all that the starting host has seen.
    pub(crate) revision: Revision,
    /// Number of the version's staying hosts after the start.
    pub(crate) hosts: usize,
    /// Greatest such number so far, and the revision of the start that has reached it.
    pub(crate) peak: (usize, Revision),
}

/// Right of a host to a shard: a key on the lease of that host, which the host has created itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ShardAssignment {
    pub(crate) node: NodeId,
    pub(crate) lease: LeaseId,
    pub(crate) created: Revision,
}

/// Change of a shard's owner.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardMove {
    /// Kind of the shard.
    pub kind: String,
    /// Number of the shard.
    pub shard: u8,
    /// Earlier owner.
    pub from: NodeId,
    /// New owner.
    pub to: NodeId,
    /// Time at which this node saw the move, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

pub(crate) fn host_key(kind: &str, node: NodeId) -> Bytes {
    format!("{PLACEMENT}kinds/{kind}/host/{node}").into()
}

pub(crate) fn labels_key(kind: &str) -> Bytes {
    format!("{PLACEMENT}kinds/{kind}/labels").into()
}

pub(crate) fn shard_key(shard: &ShardId) -> Bytes {
    format!("{PLACEMENT}kinds/{}/shard/{:03}", shard.kind, shard.number).into()
}

impl KindTable {
    /// Returns the hosts that are not outdated.
    pub(crate) fn supported(&self) -> impl Iterator<Item = (&NodeId, &HostEntry)> + Clone {
        self.hosts.iter().filter(|(node, _)| !self.outdated.contains(node))
    }

    /// Returns those of them that work and do not drain.
    pub(crate) fn staying(&self) -> impl Iterator<Item = (&NodeId, &HostEntry)> + Clone {
        self.supported().filter(|(_, host)| !host.offer.is_leaving)
    }

    /// Returns true if another host can take the shards of a node.
    pub(crate) fn has_successor(&self, node: NodeId) -> bool {
        self.staying().any(|(other, _)| *other != node)
    }
}

/// Returns the prefix of the keys of the system kind, which are no part of the table.
pub(crate) fn system_keys() -> String {
    format!("{PLACEMENT}kinds/{SYSTEM_KIND}/hold/")
}

impl PlacementTable {
    pub(crate) fn hosted_kinds(&self) -> impl Iterator<Item = &str> {
        self.kinds.iter().filter(|(_, table)| !table.hosts.is_empty()).map(|(kind, _)| &**kind)
    }

    pub(crate) fn assignment(&self, shard: &ShardId) -> Option<&ShardAssignment> {
        self.kinds.get(&shard.kind)?.assignments.get(&shard.number)
    }

    /// Applies the change of a key. Keys that this release does not know are skipped.
    pub(crate) fn apply(&mut self, key: &[u8], item: Option<&KeyValue>, now_ms: u64) {
        let key = str::from_utf8(key).ok().and_then(|key| key.strip_prefix(PLACEMENT));
        match key.unwrap_or_default().split('/').collect::<Vec<_>>().as_slice() {
            // A marker that cannot be decoded names no store, so no host starts on the wrong one.
            ["store"] => {
                self.marker =
                    item.map(|item| (wire::decode(&item.value).unwrap_or_default(), item.modified));
            }
            ["copy"] => self.is_copying = item.is_some(),
            ["kinds", kind, "labels"] => match item {
                Some(item) => drop(self.labels.insert(Arc::from(*kind), CompleteLabels::of(item))),
                None => drop(self.labels.remove(*kind)),
            },
            ["kinds", kind, "queue", scope, name @ ..] => {
                if let Some(note) = KeeperNote::parse(scope, name.join("/")) {
                    self.keeper_notes.apply(kind, note, item.is_some());
                }
            }
            ["kinds", kind, "host", node] => {
                if let Ok(node) = node.parse() {
                    self.apply_host(kind, node, item);
                }
            }
            ["kinds", kind, "shard", number] => {
                if let Some(number) = number.parse().ok().filter(|number| *number < SHARDS) {
                    self.apply_assignment(kind, number, item, now_ms);
                }
            }
            _ => {}
        }
    }

    fn apply_host(&mut self, kind: &str, node: NodeId, item: Option<&KeyValue>) {
        let table = self.kinds.entry(kind.into()).or_default();
        let entry = item.and_then(|item| {
            let offer = wire::decode(&item.value).ok()?;
            let lease = item.lease?;
            Some(HostEntry { offer, lease, joined: item.created })
        });

        table.hosts.remove(&node);
        table.outdated.remove(&node);
        let Some(entry) = entry else { return };
        if entry.offer.is_outdated() {
            table.outdated.insert(node);
        }
        table.hosts.insert(node, entry);
    }

    fn apply_assignment(&mut self, kind: &str, shard: u8, item: Option<&KeyValue>, at_ms: u64) {
        let table = self.kinds.entry(kind.into()).or_default();
        if let Some(before) = table.assignments.remove(&shard) {
            table.released.insert(shard, before.node);
        }

        let assignment = item.and_then(|item| {
            let node = str::from_utf8(&item.value).ok()?.parse().ok()?;
            Some(ShardAssignment { node, lease: item.lease?, created: item.created })
        });
        let Some(assignment) = assignment else { return };

        table.assignments.insert(shard, assignment);
        if let Some(from) = table.released.remove(&shard).filter(|from| *from != assignment.node) {
            self.add_move(ShardMove {
                kind: kind.to_owned(),
                shard,
                from,
                to: assignment.node,
                at_ms,
            });
        }
    }

    /// Takes over the moves of an earlier table, and adds those that have happened since.
    pub(crate) fn inherit_moves(&mut self, earlier: &Self, at_ms: u64) {
        self.moves.clone_from(&earlier.moves);
        for (kind, table) in &earlier.kinds {
            let owners =
                table.assignments.iter().map(|(shard, assignment)| (shard, &assignment.node));
            for (&shard, &from) in owners.chain(&table.released) {
                let table = self.kinds.entry(Arc::clone(kind)).or_default();
                match table.assignments.get(&shard).map(|assignment| assignment.node) {
                    Some(to) if to == from => {}
                    Some(to) => {
                        self.add_move(ShardMove { kind: kind.to_string(), shard, from, to, at_ms });
                    }
                    None => drop(table.released.insert(shard, from)),
                }
            }
        }
    }

    fn add_move(&mut self, moved: ShardMove) {
        if self.moves.len() == MOVES_MAX {
            self.moves.pop_front();
        }
        self.moves.push_back(moved);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item() -> KeyValue {
        KeyValue { value: Bytes::new(), created: 1, modified: 1, version: 1, lease: None }
    }

    #[test]
    fn table_skips_keys_whose_last_parts_are_invalid() {
        let mut table = PlacementTable::default();
        for end in ["queue/later/mail", "host/no-node", "shard/128", "shard/first"] {
            table.apply(format!("{PLACEMENT}kinds/cart/{end}").as_bytes(), Some(&item()), 0);
            assert_eq!(table, PlacementTable::default(), "{end}");
        }
    }

    #[test]
    fn table_forgets_the_note_of_a_keeper_with_its_key() {
        let mut table = PlacementTable::default();
        let note = KeeperNote::Fixed("acme/mail".to_owned());
        table.apply(&note.key("cart"), Some(&item()), 0);
        assert!(table.keeper_notes.contains("cart", &note));

        table.apply(&note.key("cart"), None, 0);
        assert!(!table.keeper_notes.contains("cart", &note));
    }
}
