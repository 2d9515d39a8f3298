//! Placement: the table that names the owner of each shard, and the copy of it that each node follows.
//!
//! Callers and operators only read the table. Hosts change it, by the rules in `proto::placement`.

pub(crate) mod capabilities;
pub(crate) mod complete_labels;
pub(crate) mod directory;
pub(crate) mod keeper_notes;
pub(crate) mod table;
