//! Rows of projections. Both keys and values are a stored format.
//!
//! | key | value |
//! |---|---|
//! | `due/KIND/unprojected/NAME/ID<tab>MARK` | none: the projection has to get the entity's state |
//! | `projected/KIND/NAME/ID` | the [position](EntityPosition) of the entity |
//! | `projected/KIND/NAME/` | the first version that no batch can have had |
//! | `projected/KIND/NAME` | the [progress](ProjectionProgress) of the projection |

use std::collections::BTreeMap;

use bytes::Bytes;
use macula_core::wire;
use serde::{Deserialize, Serialize};

use crate::address::EntityAddress;
use crate::error::EntityStoreError;
use crate::rows;
use crate::store::EntityStore;
use crate::store::ownership::OwningCluster;
use crate::store::scan::RowScan;
use crate::store::servers::PartitionSet;

/// Prefix of the positions and of the progress of all projections.
pub(crate) const POSITIONS: &str = "projected/";

/// Maximum number of reads in a search for the projections of a kind. Each name that the kind has had takes up to two.
const NAME_READS_MAX: usize = 2_000;

/// Number of a commit's marks. No two commits have the same, so the deletion of a mark never removes a later change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangeMark {
    /// Epoch of the entity's shard, which no other start of a host has.
    pub(crate) epoch: u64,
    pub(crate) number: u64,
}

/// Last state and entries of an entity that a projection has got.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EntityPosition {
    /// Hash of the state; `None` while its log has further entries.
    pub(crate) state: Option<Bytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) log: Option<ProjectedLog>,
    /// Version of the projection. A host of release 0.4.0 drops this field, so a later version gets the entity again.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) version: u32,
}

/// Log as a projection has last read it. A host of release 0.4.0 keeps only `id` and `next`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProjectedLog {
    /// Number that changes when the log is replaced.
    pub(crate) id: u64,
    /// Index of the next entry.
    pub(crate) next: u64,
    /// Index below which only the copy has entries.
    #[serde(default)]
    pub(crate) start: u64,
    /// Id of the entity's last repair.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) last_repair: Option<u64>,
    /// [Shift](super::record::repaired_logs::LogNumbering::shift) at which the log has the indices of the copy.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) shift: u64,
    /// Number by which a repair has made the indices too low. The projection refuses the log unless this is 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) shortfall: u64,
}

/// Facts about a whole projection, which outlast the term of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProjectionProgress {
    /// Highest version of the projection that has run.
    pub(crate) version: u32,
    /// Lowest version of a batch in the rebuild for that version, until the rebuild has ended.
    pub(crate) rebuilt_from: Option<u64>,
    /// Projections whose entities the handler has got too, each with the end of its reserved versions at that time.
    pub(crate) succeeded: BTreeMap<String, u64>,
    /// Marks of the cluster, which change with a restore or a recovery; `None` outside of the embedded store.
    pub(crate) origin: Option<OwningCluster>,
    /// Number that grows after calls of the handler, and of which the voters have a copy. Stays 0 in the embedded store.
    pub(crate) stamp: u64,
    pub(crate) divergence: Option<CopyDivergence>,
    /// True from the deletion of the positions until the projection runs again.
    pub(crate) is_retired: bool,
}

/// Reason why the positions of a projection do not describe its copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CopyDivergence {
    #[display(
        "may be ahead of the store, which was restored or recovered: its copy can have changes that no longer exist"
    )]
    Restored,
    #[display(
        "runs again after its retirement: its copy can have entities that were deleted meanwhile"
    )]
    Retired,
}

/// Keys of one projection.
#[derive(Debug, Clone)]
pub(crate) struct ProjectionKeys {
    pub(crate) fence: String,
    /// Prefix of the marks.
    pub(crate) marks: String,
    /// Prefix of the positions, and key of the reserved versions. No id is empty.
    pub(crate) positions: String,
    pub(crate) progress: String,
}

impl ChangeMark {
    /// Mark that a scan sets. No shard has the epoch zero.
    pub(crate) const OF_SCAN: Self = Self { epoch: 0, number: 0 };
}

impl EntityPosition {
    /// Decodes a row. A damaged one counts as missing, so the entity is projected again from its beginning.
    pub(crate) fn from_row(row: &[u8]) -> Option<Self> {
        wire::decode(row).ok()
    }
}

impl ProjectedLog {
    /// Id of a log whose entries are in the state. The ids of collections are random.
    pub(crate) const IN_STATE: u64 = 0;
}

impl ProjectionProgress {
    /// Decodes a row. A missing or damaged one is as that of a new projection.
    pub(crate) fn from_row(row: Option<&[u8]>) -> Self {
        row.and_then(|row| wire::decode(row).ok()).unwrap_or_default()
    }

    /// Returns true if the handler has got all entities that another projection had when its reserved versions ended here.
    pub(crate) fn has_succeeded(&self, name: &str, reserved: u64) -> bool {
        self.succeeded.get(name) == Some(&reserved)
    }

    /// Notes a divergence. A rebuild that began before it skips the entities that it has had, so that rebuild does not end it.
    pub(crate) const fn diverge(&mut self, cause: CopyDivergence) {
        self.divergence = Some(cause);
        self.rebuilt_from = None;
    }
}

impl ProjectionKeys {
    pub(crate) fn new(kind: &str, name: &str) -> Self {
        Self {
            fence: format!("{kind}/projection/{name}"),
            marks: format!("{}{name}/", rows::kind_marks(kind)),
            positions: format!("{POSITIONS}{kind}/{name}/"),
            progress: format!("{POSITIONS}{kind}/{name}"),
        }
    }

    pub(crate) fn mark(&self, id: &str, mark: ChangeMark) -> String {
        format!("{}{id}\t{:x}-{:x}", self.marks, mark.epoch, mark.number)
    }

    /// Returns the id of the entity that has the mark with this key.
    pub(crate) fn marked_id<'a>(&self, key: &'a str) -> Option<&'a str> {
        key.strip_prefix(&self.marks)?.split_once('\t').map(|(id, _)| id)
    }

    pub(crate) fn position(&self, of: &EntityAddress) -> String {
        [&self.positions, of.id()].concat()
    }
}

/// Returns the projections of a kind that have reserved versions, each with the end of those. No other has called its handler.
pub(crate) async fn reservations(
    store: &dyn EntityStore,
    kind: &str,
) -> Result<BTreeMap<String, u64>, EntityStoreError> {
    let prefix = format!("{POSITIONS}{kind}/");
    let mut reservations = BTreeMap::new();

    // A reservation belongs to no partition.
    let mut scan = RowScan::of_prefix(store, &prefix).page_rows(1).within(PartitionSet::EMPTY);
    for _ in 0..NAME_READS_MAX {
        let page = scan.next_page().await?.unwrap_or_default();
        let Some((key, row)) = page.rows.first() else { break };

        // The row of a progress has no further slash. A reservation comes before the positions of its projection.
        let Some((name, id)) = key.strip_prefix(&prefix).and_then(|it| it.split_once('/')) else {
            continue;
        };
        if id.is_empty() {
            reservations.insert(name.to_owned(), reservation_in(row));
        }
        scan.skip_prefix(&format!("{prefix}{name}/"));
    }
    Ok(reservations)
}

/// Returns the end of the reserved versions in a row, or 0 for a damaged row.
pub(crate) fn reservation_in(row: &[u8]) -> u64 {
    wire::decode(row).unwrap_or(0)
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

/// Returns the hash by which a position names a state.
pub(crate) fn state_hash(state: &[u8]) -> Bytes {
    blake3::hash(state).as_bytes().iter().copied().take(16).collect()
}
