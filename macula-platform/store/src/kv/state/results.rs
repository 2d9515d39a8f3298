//! Results of commands. That of a transaction is encoded only when a client or a snapshot needs it.

use bytes::Bytes;
use macula_core::wire::{self, body_len, decode};
use serde::{Deserialize, Serialize, Serializer};

use super::item::StoredItem;
use crate::kv::command::{KeyValue, KvCommandResult, KvRejection, Revision};

/// Number of bytes by which the head of the longest MessagePack binary exceeds that of an empty one.
const BINARY_HEAD_GROWTH_LEN: usize = 3;

/// Treatment of the values that the operations of a transaction find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FoundValues {
    /// The result has the values.
    Returned,
    /// The result lacks the values. Their length still counts for all limits, as at voters of earlier releases.
    Counted,
    /// The result lacks the values, and no limit counts them.
    Ignored,
}

/// Result of a command. Snapshots have it as an encoded [`KvCommandResult`].
#[derive(Debug, Clone, Eq, Serialize, Deserialize)]
#[serde(from = "Bytes", into = "Bytes")]
pub(super) enum StoredResult {
    Encoded(Bytes),
    /// Result of a transaction, and the length of its encoding.
    Txn(TxnOutcome, usize),
    /// Result of a transaction without the values that it has found, and the length of an encoding with them.
    Blind {
        held: bool,
        revision: Revision,
        len: usize,
    },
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

    /// Returns a result that has the [length](Self::len) of [`done`](Self::done), and none of its values.
    pub(super) fn blind(held: bool, found: Vec<Option<StoredItem>>, revision: Revision) -> Self {
        if found.iter().all(Option::is_none) {
            return Self::done(held, found, revision);
        }
        let len = body_len(&TxnOutcome::Done { held, found, revision }).unwrap_or(0);
        Self::Blind { held, revision, len }
    }

    /// Returns the length of the encoding, by which voters of all releases evict sessions.
    pub(super) const fn len(&self) -> usize {
        match self {
            Self::Encoded(encoded) => encoded.len(),
            Self::Txn(_, len) | Self::Blind { len, .. } => *len,
        }
    }

    /// Returns the size of the result in memory, roughly, in bytes.
    pub(super) const fn kept_len(&self) -> usize {
        if matches!(self, Self::Blind { .. }) { 0 } else { self.len() }
    }

    /// Encodes the result for a client.
    pub(super) fn encode(&self) -> Bytes {
        match self {
            Self::Encoded(encoded) => encoded.clone(),
            Self::Txn(outcome, _) => encode(outcome),
            Self::Blind { held, revision, .. } => {
                encode(&TxnOutcome::Done { held: *held, found: Vec::new(), revision: *revision })
            }
        }
    }

    /// Encodes the result with exactly its [length](Self::len), so that a voter that restores it evicts the same sessions.
    pub(super) fn encode_for_snapshot(&self) -> Bytes {
        match *self {
            Self::Blind { held, revision, len } => encode_padded(held, revision, len),
            Self::Encoded(_) | Self::Txn(..) => self.encode(),
        }
    }
}

/// Encodes a result whose only value consists of zeros. `len` is the length of a result with at least one value.
fn encode_padded(held: bool, revision: Revision, len: usize) -> Bytes {
    let padded = |value_len: usize, absent_count: usize| {
        let value = Bytes::from(vec![0_u8; value_len]);
        let mut found = vec![None; absent_count];
        found.push(Some(KeyValue { value, created: 0, modified: 0, version: 0, lease: None }));
        KvCommandResult::Done { held, found, revision }
    };
    let missing_len =
        |value_len| len.saturating_sub(body_len(&padded(value_len, 0)).unwrap_or(len));

    // The head of the value grows in steps, so absent keys fill the last bytes. Each takes one.
    let value_len = missing_len(0).saturating_sub(BINARY_HEAD_GROWTH_LEN);
    encode(&padded(value_len, missing_len(value_len)))
}

impl PartialEq for StoredResult {
    fn eq(&self, other: &Self) -> bool {
        self.encode_for_snapshot() == other.encode_for_snapshot()
    }
}

impl From<Bytes> for StoredResult {
    /// Restores a result of a snapshot. The zeros that fill a blind result are not kept.
    fn from(encoded: Bytes) -> Self {
        // Each stored value has a version from 1 on.
        let is_padding = |item: &KeyValue| item.version == 0;
        match decode(&encoded) {
            Ok(KvCommandResult::Done { held, found, revision })
                if found.iter().flatten().any(is_padding) =>
            {
                Self::Blind { held, revision, len: encoded.len() }
            }
            _ => Self::Encoded(encoded),
        }
    }
}

impl From<StoredResult> for Bytes {
    fn from(result: StoredResult) -> Self {
        result.encode_for_snapshot()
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
