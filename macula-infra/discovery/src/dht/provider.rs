//! Providers: nodes that serve a name, with their own signature.
//!
//! A node reissues its entry before it expires, and withdraws it when it stops. The newest issue of
//! a node counts, so its clock is its sequence number. A withdrawal is an issue that has expired
//! from the beginning. It is stored for as long as the withdrawn issue could be replayed.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::{Keypair, NodeId};
use macula_core::wire::{EncodeError, to_body};
use macula_infra_transport::contact::{ADDRESSES_MAX, Contact};
use serde::{Deserialize, Serialize};

use super::key::{KademliaId, RealmId};
use super::legacy::UNMARKED_TTL;
use super::signed::{self, SIGNED_LEN_MAX, SignableContent};
use super::validation::{Content, Limits, SignError, millis};

pub use super::signed::ContentRejected;

/// Provider with its node's signature, as sent between nodes.
pub type SignedProviderEnvelope = signed::Signed<DhtProviderRecord>;

/// Verified provider.
pub type VerifiedProviderEntry = signed::Verified<DhtProviderRecord>;

/// Maximum size of an address in MessagePack, in bytes.
const ADDRESS_LEN_MAX: usize = 64;

/// Node that serves a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhtProviderRecord {
    /// Realm.
    pub realm: RealmId,
    /// Key space.
    pub space: String,
    /// Name in the key space.
    pub name: Vec<u8>,
    /// Node, which is the author, with its addresses.
    pub contact: Contact,
    /// Metadata from the node: at most 1 KiB.
    pub metadata: Bytes,
    /// Time of issue since the Unix epoch, in whole milliseconds. The newest issue counts.
    pub issued_at: Duration,
    /// Expiry since the Unix epoch, in whole milliseconds. Zero withdraws the provider.
    pub expires_at: Duration,
}

/// Signed content. Fields are only ever added.
#[derive(Serialize, Deserialize)]
struct SignedProviderBody<'a> {
    realm: RealmId,
    space: Cow<'a, str>,
    #[serde(borrow)]
    name: &'a serde_bytes::Bytes,
    addresses: Vec<SocketAddr>,
    #[serde(borrow)]
    metadata: &'a serde_bytes::Bytes,
    issued_ms: u64,
    expires_ms: u64,
    /// True for a withdrawal, whatever its expiry.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    withdrawn: bool,
}

impl DhtProviderRecord {
    /// Returns the storage key.
    #[must_use]
    pub fn key(&self) -> KademliaId {
        signed::key_of(self)
    }

    /// Returns the node that provides.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.contact.node
    }

    /// Returns true if this issue withdraws earlier ones.
    #[must_use]
    pub const fn is_withdrawal(&self) -> bool {
        self.expires_at.is_zero()
    }

    /// Returns the withdrawal of this provider, as of `issued_at`.
    #[must_use]
    pub fn withdrawal(&self, issued_at: Duration) -> Self {
        Self {
            contact: Contact::new(self.node(), []),
            metadata: Bytes::new(),
            issued_at: issued_at.max(self.issued_at + Duration::from_millis(1)),
            expires_at: Duration::ZERO,
            ..self.clone()
        }
    }

    /// Signs the provider with its node's key. Limits are not checked.
    ///
    /// # Errors
    ///
    /// [`SignError`], if the key is another node's or the provider far too long.
    pub fn sign(&self, keypair: &Keypair) -> Result<SignedProviderEnvelope, SignError> {
        signed::sign(self, keypair)
    }
}

impl SignableContent for DhtProviderRecord {
    const CONTEXT: &'static str = "macula dht provider 1";

    fn author(&self) -> NodeId {
        self.node()
    }

    fn place(&self) -> (RealmId, &str, &[u8]) {
        (self.realm, &self.space, &self.name)
    }

    fn content(&self) -> Content<'_> {
        Content::Provider(&self.metadata)
    }

    fn encode(&self) -> Result<Bytes, EncodeError> {
        let withdrawn = self.is_withdrawal();
        let expires_at =
            if withdrawn { self.issued_at.saturating_add(UNMARKED_TTL) } else { self.expires_at };
        let body = SignedProviderBody {
            realm: self.realm,
            space: Cow::Borrowed(&self.space),
            name: serde_bytes::Bytes::new(&self.name),
            addresses: self.contact.addresses.clone(),
            metadata: serde_bytes::Bytes::new(&self.metadata),
            issued_ms: millis(self.issued_at),
            expires_ms: millis(expires_at),
            withdrawn,
        };
        to_body(&body, SIGNED_LEN_MAX)
    }

    /// The metadata are a slice of the signed bytes.
    fn decode(author: NodeId, bytes: &Bytes, limits: &Limits) -> Result<Self, ContentRejected> {
        let strings = limits.metadata_len_max + limits.name_len_max + limits.space_len_max;
        let body: SignedProviderBody<'_> =
            signed::body(bytes, strings + ADDRESSES_MAX * ADDRESS_LEN_MAX)?;
        let len = body.addresses.len();
        if len > ADDRESSES_MAX {
            return Err(ContentRejected::TooManyAddresses { len });
        }

        Ok(Self {
            realm: body.realm,
            space: body.space.into_owned(),
            name: body.name.to_vec(),
            contact: Contact::new(author, body.addresses),
            metadata: bytes.slice_ref(body.metadata),
            issued_at: Duration::from_millis(body.issued_ms),
            expires_at: Duration::from_millis(if body.withdrawn { 0 } else { body.expires_ms }),
        })
    }

    /// Returns the latest end of storage. A withdrawal is valid for as long as the withdrawn provider
    /// could be.
    fn kept_until(
        &self,
        since_epoch: Duration,
        limits: &Limits,
    ) -> Result<Duration, ContentRejected> {
        let ahead = self.issued_at.saturating_sub(since_epoch);
        if ahead > limits.skew_max {
            return Err(ContentRejected::FromTheFuture { ahead });
        }

        let max = limits.provider_ttl_max;
        let kept_until = if self.is_withdrawal() {
            self.issued_at + max + limits.skew_max
        } else {
            self.expires_at
        };
        if kept_until <= since_epoch {
            return Err(ContentRejected::Expired { ago: since_epoch.saturating_sub(kept_until) });
        }

        let ttl = self.expires_at.saturating_sub(self.issued_at);
        if ttl > max { Err(ContentRejected::LivesTooLong { ttl, max }) } else { Ok(kept_until) }
    }
}

impl VerifiedProviderEntry {
    /// Returns the provider.
    #[must_use]
    pub const fn provider(&self) -> &DhtProviderRecord {
        self.get()
    }
}

#[cfg(test)]
pub(super) mod tests;
