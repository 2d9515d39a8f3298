//! The name of a node, which is its public key.

use std::cell::RefCell;
use std::fmt::{Debug, Display};
use std::str::FromStr;
use std::sync::LazyLock;

use data_encoding::{BASE32_NOPAD, Encoding, Specification};
use ed25519_dalek::VerifyingKey;
use serde::de::value::SeqAccessDeserializer;
use serde::de::{Error as DecodeError, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Number of characters in the short form of a node id.
const SHORT_LEN: usize = 10;

/// Number of characters in a node id.
pub(super) const TEXT_LEN: usize = 52;

/// Base32 (RFC 4648) in lower case and without padding.
static BASE32: LazyLock<Encoding> = LazyLock::new(|| {
    let mut lower = Specification::new();
    lower.symbols.push_str("abcdefghijklmnopqrstuvwxyz234567");
    // The specification is a valid constant.
    lower.encoding().unwrap_or(BASE32_NOPAD)
});

/// Maximum number of valid keys that each thread caches: 256 KiB.
const VALID_KEYS_MAX: usize = 8_192;

thread_local! {
    static VALID_KEYS: RefCell<ValidKeyCache> = const { RefCell::new(ValidKeyCache(Vec::new())) };
}

/// Cache of valid keys. A check takes ten microseconds, and the same ids arrive again and again,
/// twenty in each response. Each key has one slot, where the next key replaces it.
struct ValidKeyCache(Vec<Option<[u8; 32]>>);

impl ValidKeyCache {
    fn slot(bytes: &[u8; 32]) -> usize {
        let [first, second, ..] = *bytes;
        usize::from(u16::from_le_bytes([first, second])) % VALID_KEYS_MAX
    }

    fn contains(&self, bytes: &[u8; 32]) -> bool {
        self.0.get(Self::slot(bytes)).is_some_and(|cache| cache.as_ref() == Some(bytes))
    }

    fn insert(&mut self, bytes: [u8; 32]) {
        self.0.resize(VALID_KEYS_MAX, None);
        if let Some(slot) = self.0.get_mut(Self::slot(&bytes)) {
            *slot = Some(bytes);
        }
    }
}

/// Error for an invalid node id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidNodeId {
    /// Text that does not have 52 characters.
    #[error("a node id has {TEXT_LEN} characters, found {0}")]
    Length(usize),
    /// Character that is not in base32, or not valid at its position.
    #[error("character {position} of the node id is not lower-case base32 (a to z, 2 to 7)")]
    Character {
        /// Position of the character, from 1.
        position: usize,
    },
    /// The bytes are no public key, or a weak one.
    #[error("the bytes are not a valid Ed25519 public key for a node id")]
    Key,
}

/// A node: its 32-byte Ed25519 public key.
///
/// ```
/// # use macula_core::identity::{Keypair, NodeId};
/// let node = Keypair::generate()?.node_id();
/// assert_eq!(node.to_string().parse::<NodeId>()?, node);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId([u8; 32]);

impl NodeId {
    /// Creates an id from the bytes of a public key.
    ///
    /// # Errors
    ///
    /// [`InvalidNodeId::Key`] if they are no point on the curve, or one of small order, whose
    /// signatures prove nothing.
    pub fn from_bytes(bytes: [u8; 32]) -> Result<Self, InvalidNodeId> {
        if VALID_KEYS.with_borrow(|cache| cache.contains(&bytes)) {
            return Ok(Self(bytes));
        }

        match VerifyingKey::from_bytes(&bytes) {
            Ok(key) if !key.is_weak() => {
                VALID_KEYS.with_borrow_mut(|cache| cache.insert(bytes));
                Ok(Self(bytes))
            }
            Ok(_) | Err(_) => Err(InvalidNodeId::Key),
        }
    }

    pub(super) fn of(key: &VerifyingKey) -> Self {
        Self(key.to_bytes())
    }

    /// Returns the public key.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the first ten characters of the id, for display only.
    #[must_use]
    pub fn short(&self) -> String {
        self.to_string().chars().take(SHORT_LEN).collect()
    }

    /// Returns the [short](Self::short) form of an id of which only the first bytes are known.
    #[doc(hidden)]
    pub fn short_of(first: [u8; 8]) -> String {
        BASE32.encode(&first).chars().take(SHORT_LEN).collect()
    }

    /// Verifies the node's signature of a message (RFC 8032). Strict checks leave each message only
    /// one valid signature.
    ///
    /// # Errors
    ///
    /// [`BadSignature`] if the signature is invalid.
    #[doc(hidden)]
    pub fn verify(&self, message: &[u8], signature: &Signature) -> Result<(), BadSignature> {
        let key = VerifyingKey::from_bytes(&self.0).map_err(|_key| BadSignature)?;
        let signature = ed25519_dalek::Signature::from_bytes(&signature.0);
        key.verify_strict(message, &signature).map_err(|_wrong| BadSignature)
    }
}

impl Display for NodeId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(&BASE32.encode(&self.0))
    }
}

impl Debug for NodeId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.short())
    }
}

impl FromStr for NodeId {
    type Err = InvalidNodeId;

    fn from_str(text: &str) -> Result<Self, InvalidNodeId> {
        if text.len() != TEXT_LEN {
            return Err(InvalidNodeId::Length(text.chars().count()));
        }
        let bytes = BASE32
            .decode(text.as_bytes())
            .map_err(|error| InvalidNodeId::Character { position: error.position + 1 })?;
        Self::from_bytes(bytes.try_into().map_err(|_length| InvalidNodeId::Key)?)
    }
}

impl Serialize for NodeId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            serializer.serialize_bytes(&self.0)
        }
    }
}

impl<'de> Deserialize<'de> for NodeId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            deserializer.deserialize_str(NodeIdVisitor)
        } else {
            deserializer.deserialize_bytes(NodeIdVisitor)
        }
    }
}

/// Decoder of a node id. Binary formats may have the text, too: commands send JSON of users as it is.
struct NodeIdVisitor;

impl<'de> Visitor<'de> for NodeIdVisitor {
    type Value = NodeId;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a node id")
    }

    fn visit_str<E: DecodeError>(self, text: &str) -> Result<NodeId, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_bytes<E: DecodeError>(self, bytes: &[u8]) -> Result<NodeId, E> {
        let key = bytes.try_into().map_err(|_length| E::invalid_length(bytes.len(), &self))?;
        NodeId::from_bytes(key).map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, bytes: A) -> Result<NodeId, A::Error> {
        let key = serde_bytes::ByteArray::<32>::deserialize(SeqAccessDeserializer::new(bytes))?;
        NodeId::from_bytes(key.into_array()).map_err(A::Error::custom)
    }
}

/// A signature does not belong to the message and the node that is named.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the signature does not match the node and the message")]
pub struct BadSignature;

/// An Ed25519 signature.
#[derive(Clone, Copy, PartialEq, Eq, derive_more::Debug)]
#[debug("Signature")]
pub struct Signature(pub(super) [u8; 64]);

impl Signature {
    /// Wraps the bytes of a signature, without verifying them.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 64]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes of the signature.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 64] {
        &self.0
    }
}

impl Serialize for Signature {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Signature {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(serde_bytes::ByteArray::<64>::deserialize(deserializer)?.into_array()))
    }
}
