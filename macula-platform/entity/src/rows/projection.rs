//! Rows of projections. Both keys and values are a stored format.
//!
//! | key | value |
//! |---|---|
//! | `due/KIND/unprojected/NAME/ID<tab>MARK` | none: the projection has to get the entity's state |
//! | `projected/KIND/NAME/ID` | the [position](EntityPosition) of the entity |
//! | `projected/KIND/NAME/` | the first version that no batch can have had |

use bytes::Bytes;
use macula_core::wire;
use serde::{Deserialize, Serialize};

use crate::address::EntityAddress;
use crate::rows;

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
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProjectedLog {
    /// Number that changes when the log is replaced.
    pub(crate) id: u64,
    /// Index of the next entry.
    pub(crate) next: u64,
}

/// Keys of one projection.
#[derive(Debug, Clone)]
pub(crate) struct ProjectionKeys {
    pub(crate) fence: String,
    /// Prefix of the marks.
    pub(crate) marks: String,
    /// Prefix of the positions, and key of the reserved versions. No id is empty.
    pub(crate) positions: String,
}

impl ChangeMark {
    /// Mark that a scan sets. No shard has the epoch zero.
    pub(crate) const OF_SCAN: Self = Self { epoch: 0, number: 0 };
}

impl EntityPosition {
    /// Decodes a row. A damaged one is as an unknown state, so the entity is projected again from its beginning.
    pub(crate) fn from_row(row: &[u8]) -> Self {
        wire::decode(row).unwrap_or_default()
    }
}

impl ProjectionKeys {
    pub(crate) fn new(kind: &str, name: &str) -> Self {
        Self {
            fence: format!("{kind}/projection/{name}"),
            marks: format!("{}{name}/", rows::kind_marks(kind)),
            positions: format!("projected/{kind}/{name}/"),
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

/// Returns the hash by which a position names a state.
pub(crate) fn state_hash(state: &[u8]) -> Bytes {
    blake3::hash(state).as_bytes().iter().copied().take(16).collect()
}
