//! Representation of an election in the cluster: one key, created by the leader.

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::wire::{decode, encode};
use serde::{Deserialize, Serialize};

use super::error::Error;
use super::leadership::FencingToken;
use super::limits::{NAME_LEN_MAX, PREFIX};
use super::proto::Holder;
use crate::kv::command::{KeyValue, Txn, TxnOp};

pub(super) fn check(name: &str) -> Result<(), Error> {
    let is_name = (1..=NAME_LEN_MAX).contains(&name.len()) && !name.chars().any(char::is_control);
    if is_name {
        return Ok(());
    }
    let mut shown = name.to_owned();
    shown.truncate(shown.floor_char_boundary(NAME_LEN_MAX));
    Err(Error::Name(shown))
}

/// Returns the key of an election.
pub(super) fn key(name: &str) -> Bytes {
    Bytes::from(format!("{PREFIX}{name}"))
}

/// Leader of an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leader {
    /// Node of the leader.
    pub node: NodeId,
    /// Fencing token of the leader.
    pub token: FencingToken,
    /// True if an operator has asked the leader to resign.
    pub is_asked_to_resign: bool,
}

/// The value of an election's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ElectionRecord {
    #[serde(with = "serde_bytes")]
    node: [u8; 32],
    /// Set by an operator.
    is_asked_to_resign: bool,
}

impl ElectionRecord {
    pub(super) fn of(node: NodeId) -> Self {
        Self { node: *node.as_bytes(), is_asked_to_resign: false }
    }

    pub(super) const fn asked_to_resign(self) -> Self {
        Self { is_asked_to_resign: true, ..self }
    }

    pub(super) fn read(value: &[u8]) -> Option<Self> {
        decode(value).ok()
    }

    /// Encodes the record, which cannot fail.
    pub(super) fn write(&self) -> Bytes {
        encode(self).unwrap_or_default()
    }
}

/// Returns the leader that a key names, or `None` if its value is not an election's.
pub(super) fn leader(item: &KeyValue) -> Option<Leader> {
    let ElectionRecord { node, is_asked_to_resign } = ElectionRecord::read(&item.value)?;
    let node = NodeId::from_bytes(node).ok()?;
    Some(Leader { node, token: FencingToken(item.created), is_asked_to_resign })
}

/// Returns the holder of the key, as a candidate needs it.
pub(super) fn holder(item: &KeyValue) -> Holder {
    let is_asked = ElectionRecord::read(&item.value).is_some_and(|claim| claim.is_asked_to_resign);
    Holder { token: FencingToken(item.created), is_asked }
}

/// Returns the name of the election whose leader a transaction asks to resign.
pub(crate) fn resignation(txn: &Txn) -> Option<String> {
    txn.then.iter().find_map(|op| {
        let TxnOp::Put { key, value, .. } = op else { return None };
        let name = key.strip_prefix(PREFIX.as_bytes())?;
        let is_asked = ElectionRecord::read(value)?.is_asked_to_resign;
        is_asked.then(|| String::from_utf8_lossy(name).into_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::{NAME_LEN_MAX, check};

    #[test]
    fn election_name_rejects_empty_long_and_control_characters() {
        assert!(["a", "game/match maker", "ü"].into_iter().all(|name| check(name).is_ok()));
        let long = "x".repeat(NAME_LEN_MAX + 1);
        for wrong in ["", "a\0", "a\nb", &long] {
            let told = check(wrong).unwrap_err().to_string();
            assert!(told.len() < NAME_LEN_MAX + 100, "{told}");
        }
    }
}
