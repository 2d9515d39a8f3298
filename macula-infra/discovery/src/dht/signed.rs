//! Signature and verification of records and providers.
//!
//! Both are a [`SignableContent`]: content under a name, with an expiry. A statement is sent as
//! [`Signed`], which is unverified, and becomes [`Verified`] once its signature and the
//! [`RecordPolicy`] hold. The node that sends it need not be trusted.

use std::borrow::Cow;
use std::fmt::Debug;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::{Envelope, Keypair, NodeId, digest};
use macula_core::wire::{self, BodyError, EncodeError, from_body};
use macula_infra_peers::access::Verdict;
use macula_infra_transport::contact::ADDRESSES_MAX;
use serde::{Deserialize, Serialize};

use super::key::{KademliaId, RealmId};
use super::validation::{
    Content, Limits, Oversized, Part, RecordPolicy, SignError, ValidatorInput,
};

/// Maximum size of signed content, in bytes.
pub(super) const SIGNED_LEN_MAX: usize = 1 << 20;

/// Maximum size of a signed body besides its strings, in bytes: field names and numbers.
const BODY_EXTRA_LEN_MAX: usize = 512;

/// Size of the author and the signature besides a body, in bytes.
const SIGNATURE_OVERHEAD_LEN: usize = 96;

/// Content that an author signs under a name.
pub trait SignableContent: Debug + Clone + PartialEq + Eq + Sized {
    /// Signature context. A signature is not valid in any other.
    const CONTEXT: &'static str;

    /// Returns the author.
    fn author(&self) -> NodeId;

    /// Returns the realm, the key space and the name.
    fn place(&self) -> (RealmId, &str, &[u8]);

    /// Returns the content, as validators see it.
    fn content(&self) -> Content<'_>;

    /// Returns the bytes to sign. Limits are not checked.
    ///
    /// # Errors
    ///
    /// [`EncodeError`] if the content is far too long.
    fn encode(&self) -> Result<Bytes, EncodeError>;

    /// Decodes signed bytes.
    ///
    /// # Errors
    ///
    /// [`ContentRejected::Malformed`], and [`ContentRejected::Oversized`] for content above the
    /// limits.
    fn decode(author: NodeId, bytes: &Bytes, limits: &Limits) -> Result<Self, ContentRejected>;

    /// Returns the end of storage if the statement is valid now; both since the Unix epoch.
    ///
    /// # Errors
    ///
    /// [`ContentRejected`].
    fn kept_until(
        &self,
        since_epoch: Duration,
        limits: &Limits,
    ) -> Result<Duration, ContentRejected>;
}

/// Returns the key under which a statement is stored.
pub(super) fn key_of<T: SignableContent>(content: &T) -> KademliaId {
    let (realm, space, name) = content.place();
    KademliaId::of_name(realm, space, name)
}

/// Signs a statement with its author's key.
pub(super) fn sign<T: SignableContent>(
    content: &T,
    keypair: &Keypair,
) -> Result<Signed<T>, SignError> {
    let author = content.author();
    let signer = keypair.node_id();
    if signer != author {
        return Err(SignError::NotTheAuthor { author, signer });
    }
    Ok(Signed::from(Envelope::sign(keypair, T::CONTEXT, content.encode()?)))
}

/// Reason why signed content is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ContentRejected {
    /// The signature is not that of the author.
    #[error("forged: the signature is not the author's")]
    Forged,
    /// The signed content cannot be decoded.
    #[error("malformed body: {0}")]
    Malformed(BodyError),
    /// The provider has more addresses than a contact may have.
    #[error("too many addresses: {len}, maximum {ADDRESSES_MAX}")]
    TooManyAddresses {
        /// Number of addresses.
        len: usize,
    },
    /// The content belongs to another realm.
    #[error("the record belongs to another realm")]
    OtherRealm,
    /// The content is too long.
    #[error("oversized: {0}")]
    Oversized(#[from] Oversized),
    /// The content belongs under another key.
    #[error("the record belongs under the key {belongs}, not under {asked}")]
    WrongKey {
        /// Key of the content.
        belongs: KademliaId,
        /// Key under which it was found.
        asked: KademliaId,
    },
    /// The time of issue is in the future.
    #[error("the record was issued {} s in the future", .ahead.as_secs())]
    FromTheFuture {
        /// Time until the issue.
        ahead: Duration,
    },
    /// The content has expired.
    #[error("the record expired {} s ago", .ago.as_secs())]
    Expired {
        /// Time since expiry.
        ago: Duration,
    },
    /// The time to live is above the limit.
    #[error("the time to live is {} s, and must be at most {} s", .ttl.as_secs(), .max.as_secs())]
    LivesTooLong {
        /// Requested time to live.
        ttl: Duration,
        /// Maximum time to live.
        max: Duration,
    },
    /// The sequence number leaps too far ahead, so that none would be left for later records.
    #[error("the sequence number is {sequence}, and must be at most {max} now")]
    SequenceTooHigh {
        /// Sequence number of the record.
        sequence: u64,
        /// Maximum sequence number at this time.
        max: u64,
    },
    /// The validator of the key space refuses the content.
    #[error("not valid in its key space: {0}")]
    Invalid(Cow<'static, str>),
    /// The access rules do not allow the author to store under the name.
    #[error("{0}")]
    Forbidden(String),
}

impl ContentRejected {
    /// Returns true if a node with another wall clock could accept the content.
    const fn is_of_time(&self) -> bool {
        matches!(self, Self::FromTheFuture { .. } | Self::Expired { .. })
    }

    /// Returns true if a node of an earlier release, or one with other access rules, could accept the
    /// content.
    pub(super) const fn is_of_rules(&self) -> bool {
        matches!(self, Self::SequenceTooHigh { .. } | Self::Forbidden(_))
    }

    /// Returns true if an honest node could return the content as one of several.
    pub(super) const fn is_harmless(&self) -> bool {
        self.is_of_time() || self.is_of_rules()
    }
}

/// Decodes the body of a statement; `strings` is the maximum total size of its strings, in bytes.
pub(super) fn body<'a, B: Deserialize<'a>>(
    bytes: &'a [u8],
    strings: usize,
) -> Result<B, ContentRejected> {
    let frame_len_max = strings + BODY_EXTRA_LEN_MAX;
    let caps = wire::Limits { frame_len_max, depth_max: 8, count_max: 1_024 };
    from_body(bytes, &caps).map_err(|error| match error {
        BodyError::TooLong { len, max } => Oversized { part: Part::Whole, len, max }.into(),
        error => ContentRejected::Malformed(error),
    })
}

/// Statement with its author's signature, as sent between nodes. Not verified yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent, bound = "")]
pub struct Signed<T> {
    envelope: Envelope,
    of: PhantomData<T>,
}

impl<T> From<Envelope> for Signed<T> {
    /// Wraps an envelope without verification.
    fn from(envelope: Envelope) -> Self {
        Self { envelope, of: PhantomData }
    }
}

impl<T: SignableContent> Signed<T> {
    /// Returns the claimed author.
    #[must_use]
    pub const fn author(&self) -> NodeId {
        self.envelope.author()
    }

    /// Verifies the statement at a time since the Unix epoch. With a key, the statement must also
    /// belong under that key.
    ///
    /// # Errors
    ///
    /// [`ContentRejected`]: the first reason that applies, in the order of declaration.
    pub fn verify(
        &self,
        since_epoch: Duration,
        key: Option<KademliaId>,
        rules: &RecordPolicy,
    ) -> Result<Verified<T>, ContentRejected> {
        self.envelope.verify(T::CONTEXT).map_err(|_signature| ContentRejected::Forged)?;
        self.revalidate(since_epoch, key, rules)
    }

    /// Checks a statement whose signature this node has verified before, such as a stored one. The time
    /// and the rules may have changed since, but a signature stays valid, and takes most of the time.
    ///
    /// # Errors
    ///
    /// As [`verify`](Self::verify), except [`ContentRejected::Forged`].
    pub(super) fn revalidate(
        &self,
        since_epoch: Duration,
        key: Option<KademliaId>,
        rules: &RecordPolicy,
    ) -> Result<Verified<T>, ContentRejected> {
        let body = self.envelope.unverified_body();
        let content = T::decode(self.author(), body, &rules.limits)?;
        let (realm, space, name) = content.place();
        if realm != rules.realm {
            return Err(ContentRejected::OtherRealm);
        }

        check_sizes(&content, &rules.limits)?;
        let belongs = key_of(&content);
        if let Some(asked) = key.filter(|asked| *asked != belongs) {
            return Err(ContentRejected::WrongKey { belongs, asked });
        }

        let kept_until = content.kept_until(since_epoch, &rules.limits)?;
        let entry = ValidatorInput { name, author: content.author(), content: content.content() };
        rules.validators.validate(space, &entry).map_err(ContentRejected::Invalid)?;
        if let Verdict::Denied(reason) = rules.validators.verdict(entry.author, space, name) {
            return Err(ContentRejected::Forbidden(reason));
        }

        let digest = digest(body);
        let len = body.len() + SIGNATURE_OVERHEAD_LEN;
        Ok(Verified { content, key: belongs, kept_until, digest, len, signed: self.clone() })
    }

    /// Verifies a statement that a node hands over. If the access rules for the author depend on
    /// roles or a name that this node does not know, they apply to the sender instead.
    ///
    /// # Errors
    ///
    /// As [`verify`](Self::verify).
    pub(super) fn verify_from(
        &self,
        sender: NodeId,
        since_epoch: Duration,
        rules: &RecordPolicy,
    ) -> Result<Verified<T>, ContentRejected> {
        let verified = self.verify(since_epoch, None, rules)?;
        let (_, space, name) = verified.get().place();
        let verdict = |node| rules.validators.verdict(node, space, name);
        if verdict(self.author()) != Verdict::Unknown {
            return Ok(verified);
        }

        // The sender stands in for an author with unknown roles. Otherwise a node could invent
        // authors to write under any name.
        let reason = match verdict(sender) {
            Verdict::Allowed => return Ok(verified),
            Verdict::Denied(reason) => reason,
            Verdict::Unknown => "the roles of the author are unknown".to_owned(),
        };
        Err(ContentRejected::Forbidden(reason))
    }
}

fn check_sizes<T: SignableContent>(content: &T, limits: &Limits) -> Result<(), Oversized> {
    let (value, max) = match content.content() {
        Content::Record(value) => (value, limits.value_len_max),
        Content::Provider(metadata) => (metadata, limits.metadata_len_max),
    };
    Oversized::check(Part::Value, value.len(), max)?;
    let (_, space, name) = content.place();
    Oversized::check(Part::Name, name.len(), limits.name_len_max)?;
    Oversized::check(Part::Space, space.len(), limits.space_len_max)
}

/// Verified statement, made by [`Signed::verify`] only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verified<T> {
    content: T,
    key: KademliaId,
    kept_until: Duration,
    digest: [u8; 32],
    len: usize,
    signed: Signed<T>,
}

impl<T> Verified<T> {
    /// Returns the statement.
    #[must_use]
    pub const fn get(&self) -> &T {
        &self.content
    }

    /// Returns the storage key.
    #[must_use]
    pub const fn key(&self) -> KademliaId {
        self.key
    }

    /// Returns the end of storage, since the Unix epoch.
    #[must_use]
    pub const fn kept_until(&self) -> Duration {
        self.kept_until
    }

    /// Returns the hash of the signed bytes. Two statements of one author with the same hash are
    /// the same.
    #[must_use]
    pub const fn digest(&self) -> &[u8; 32] {
        &self.digest
    }

    /// Returns the approximate size in the store, in bytes.
    #[must_use]
    pub const fn stored_len(&self) -> usize {
        self.len
    }

    /// Returns the signed form, as sent between nodes.
    #[must_use]
    pub const fn signed(&self) -> &Signed<T> {
        &self.signed
    }

    /// Returns the statement alone.
    #[must_use]
    pub fn into_what(self) -> T {
        self.content
    }
}
