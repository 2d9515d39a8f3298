//! Records: values under a name, signed by their author.
//!
//! A record is accepted for its signature and the
//! [`RecordPolicy`](super::validation::RecordPolicy), whichever node has sent it. Of two records,
//! the one with the greater sequence number is newer; an author never uses a number twice. If two
//! records have the same sequence number all the same, a storing node preserves the first one, so
//! that compare-and-set works. A reader takes the one that most nodes have, or else the one that
//! [`VerifiedRecordEntry::supersedes`] the other.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::{Keypair, NodeId};
use macula_core::wire::{EncodeError, to_body};
use serde::{Deserialize, Serialize};

use super::key::{KademliaId, RealmId};
use super::signed::{self, SIGNED_LEN_MAX, SignableContent};
use super::validation::{Content, Limits, SignError, millis};

pub use super::signed::ContentRejected;

/// Maximum lead of a sequence number over the time in milliseconds since the Unix epoch.
///
/// A sequence number that counts changes stays far below that time. Without this limit, any node
/// could take the greatest number there is, so that no other node could replace its record. The
/// limit grows with the time, so that there is always a next number.
const SEQUENCE_LEAD_MAX: u64 = 1 << 32;

/// Record with its author's signature, as sent between nodes.
pub type SignedRecordEnvelope = signed::Signed<Record>;

/// Verified record.
pub type VerifiedRecordEntry = signed::Verified<Record>;

/// Value under a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Realm.
    pub realm: RealmId,
    /// Key space.
    pub space: String,
    /// Name in the key space.
    pub name: Vec<u8>,
    /// Author of the record.
    pub author: NodeId,
    /// Sequence number. The record with the greater one is newer. At most 2^32 above the time in
    /// milliseconds since the Unix epoch.
    pub sequence: u64,
    /// Expiry since the Unix epoch, in whole milliseconds.
    pub expires_at: Duration,
    /// The value: at most 64 KiB.
    pub value: Bytes,
}

/// Signed content. Fields are only ever added.
#[derive(Serialize, Deserialize)]
struct SignedRecordBody<'a> {
    realm: RealmId,
    space: Cow<'a, str>,
    #[serde(borrow)]
    name: &'a serde_bytes::Bytes,
    sequence: u64,
    expires_ms: u64,
    #[serde(borrow)]
    value: &'a serde_bytes::Bytes,
}

impl Record {
    /// Returns the storage key.
    #[must_use]
    pub fn key(&self) -> KademliaId {
        signed::key_of(self)
    }

    /// Signs the record with its author's key. Limits are not checked.
    ///
    /// # Errors
    ///
    /// [`SignError`], if the key is another node's or the record far too long.
    pub fn sign(&self, keypair: &Keypair) -> Result<SignedRecordEnvelope, SignError> {
        signed::sign(self, keypair)
    }
}

impl SignableContent for Record {
    const CONTEXT: &'static str = "macula dht record 1";

    fn author(&self) -> NodeId {
        self.author
    }

    fn place(&self) -> (RealmId, &str, &[u8]) {
        (self.realm, &self.space, &self.name)
    }

    fn content(&self) -> Content<'_> {
        Content::Record(&self.value)
    }

    fn encode(&self) -> Result<Bytes, EncodeError> {
        let body = SignedRecordBody {
            realm: self.realm,
            space: Cow::Borrowed(&self.space),
            name: serde_bytes::Bytes::new(&self.name),
            sequence: self.sequence,
            expires_ms: millis(self.expires_at),
            value: serde_bytes::Bytes::new(&self.value),
        };
        to_body(&body, SIGNED_LEN_MAX)
    }

    /// The value is a slice of the signed bytes.
    fn decode(author: NodeId, bytes: &Bytes, limits: &Limits) -> Result<Self, ContentRejected> {
        let strings = limits.value_len_max + limits.name_len_max + limits.space_len_max;
        let body: SignedRecordBody<'_> = signed::body(bytes, strings)?;
        Ok(Self {
            realm: body.realm,
            space: body.space.into_owned(),
            name: body.name.to_vec(),
            author,
            sequence: body.sequence,
            expires_at: Duration::from_millis(body.expires_ms),
            value: bytes.slice_ref(body.value),
        })
    }

    fn kept_until(
        &self,
        since_epoch: Duration,
        limits: &Limits,
    ) -> Result<Duration, ContentRejected> {
        let ttl = self.expires_at.saturating_sub(since_epoch);
        if ttl.is_zero() {
            return Err(ContentRejected::Expired {
                ago: since_epoch.saturating_sub(self.expires_at),
            });
        }

        let max = limits.record_ttl_max + limits.skew_max;
        if ttl > max {
            return Err(ContentRejected::LivesTooLong { ttl, max });
        }

        let sequence = self.sequence;
        let max = millis(since_epoch).saturating_add(SEQUENCE_LEAD_MAX);
        if sequence > max {
            return Err(ContentRejected::SequenceTooHigh { sequence, max });
        }
        Ok(self.expires_at)
    }
}

impl VerifiedRecordEntry {
    /// Returns the record.
    #[must_use]
    pub const fn record(&self) -> &Record {
        self.get()
    }

    /// Returns true if a reader prefers this record to the other: by sequence number, or else by
    /// digest, so that all readers agree.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.record().sequence, self.digest()) > (other.record().sequence, other.digest())
    }
}

#[cfg(test)]
pub(super) mod tests;
