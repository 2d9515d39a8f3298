//! Results of commands. That of a transaction is encoded only when a client or a snapshot needs it.

use bytes::Bytes;
use macula_core::wire::{self, body_len};
use serde::{Deserialize, Serialize, Serializer};

use super::item::StoredItem;
use crate::kv::command::{KvCommandResult, KvRejection, Revision};

/// Result of a command. Snapshots have it as an encoded [`KvCommandResult`].
#[derive(Debug, Clone, Eq, Serialize, Deserialize)]
#[serde(from = "Bytes", into = "Bytes")]
pub(super) enum StoredResult {
    Encoded(Bytes),
    /// Result of a transaction, and the length of its encoding.
    Txn(TxnOutcome, usize),
}

/// Form of [`KvCommandResult::Done`] that shares its values with the state, and has the same encoding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum TxnOutcome {
    Done {
        held: bool,
        #[serde(serialize_with = "serialize_found")]
        found: Vec<Option<StoredItem>>,
        revision: Revision,
    },
}

fn serialize_found<S: Serializer>(
    found: &[Option<StoredItem>],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(found.iter().map(|item| item.as_ref().map(StoredItem::view)))
}

impl StoredResult {
    pub(super) fn done(held: bool, found: Vec<Option<StoredItem>>, revision: Revision) -> Self {
        let keys_len: usize = found.iter().flatten().map(|item| item.key().len()).sum();
        let overhead_len = keys_len + size_of_val(found.as_slice());
        let outcome = TxnOutcome::Done { held, found, revision };
        let len = body_len(&outcome).unwrap_or(0);
        // The limit of all results counts only their encodings. So the shared form is kept only while its keys and its
        // list take no more memory than the encoding would.
        if overhead_len > len { Self::Encoded(encode(&outcome)) } else { Self::Txn(outcome, len) }
    }

    /// Returns the length of the encoding, by which voters of all releases evict sessions.
    pub(super) const fn len(&self) -> usize {
        match self {
            Self::Encoded(encoded) => encoded.len(),
            Self::Txn(_, len) => *len,
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        match self {
            Self::Encoded(encoded) => encoded.clone(),
            Self::Txn(outcome, _) => encode(outcome),
        }
    }
}

impl PartialEq for StoredResult {
    fn eq(&self, other: &Self) -> bool {
        self.encode() == other.encode()
    }
}

impl From<Bytes> for StoredResult {
    fn from(encoded: Bytes) -> Self {
        Self::Encoded(encoded)
    }
}

impl From<StoredResult> for Bytes {
    fn from(result: StoredResult) -> Self {
        result.encode()
    }
}

impl From<KvCommandResult> for StoredResult {
    fn from(result: KvCommandResult) -> Self {
        Self::Encoded(encode(&result))
    }
}

impl From<KvRejection> for StoredResult {
    fn from(rejection: KvRejection) -> Self {
        KvCommandResult::Refused(rejection).into()
    }
}

/// Encodes a result or a chunk, which cannot fail.
pub(super) fn encode<T: Serialize>(value: &T) -> Bytes {
    wire::encode(value).unwrap_or_default()
}
