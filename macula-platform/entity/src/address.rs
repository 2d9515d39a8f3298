//! Addresses of entities, and the function that maps them to shards.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use macula_core::path::{self, ChildId};
use macula_platform_store::kv::{row_access_name, row_access_pattern};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use crate::config::KindClass;
use crate::error::Error;
use crate::limits::{ID_LEN_MAX, KIND_LEN_MAX, SHARDS};

/// Name of the [system kind](crate::SystemKind). Records store only the ids of their keepers, so this name is part of their format.
pub const SYSTEM_KIND: &str = "macula-jobs";

/// Kind and id of an entity. Its text is `KIND/ID`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{}/{}", self.kind(), self.id)]
pub struct EntityAddress {
    // In this order, the entities of a shard are neighbours in a map.
    shard: ShardId,
    id: Arc<str>,
}

/// Shard of a kind: the unit of placement.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ShardId {
    pub(crate) number: u8,
    pub(crate) kind: Arc<str>,
}

impl EntityAddress {
    /// Validates a kind and an id.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] unless the kind has 1 to 64 ASCII letters, digits, `_` and `-`, and the id has 1 to 256 bytes
    /// without control characters.
    pub fn new(kind: &str, id: &str) -> Result<Self, Error> {
        check_kind(kind)?;
        check_name("the id of an entity", id)?;
        Ok(Self {
            shard: ShardId { number: shard_number_of(id), kind: kind.into() },
            id: id.into(),
        })
    }

    fn parse(text: &str) -> Result<Self, Error> {
        let (kind, id) = text.split_once('/').unwrap_or((text, ""));
        Self::new(kind, id)
    }

    /// Returns the kind.
    #[must_use]
    pub fn kind(&self) -> &str {
        &self.shard.kind
    }

    /// Returns the id.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the number of the shard: the first byte of the BLAKE3 hash of the id, modulo 128.
    #[must_use]
    pub const fn shard_number(&self) -> u8 {
        self.shard.number
    }

    /// Returns the part of the id before its first `/`, or the empty text if it has none.
    #[must_use]
    pub fn tenant(&self) -> &str {
        self.id.split_once('/').map_or("", |(tenant, _)| tenant)
    }

    pub(crate) fn class(&self) -> KindClass {
        if self.is_keeper() { KindClass::System } else { KindClass::Program }
    }

    /// Returns true for an entity of the system kind.
    pub(crate) fn is_keeper(&self) -> bool {
        self.kind() == SYSTEM_KIND
    }

    pub(crate) const fn shard(&self) -> &ShardId {
        &self.shard
    }

    /// Returns a bound that is less than all addresses in a shard.
    pub(crate) fn before(shard: &ShardId) -> Self {
        Self { shard: shard.clone(), id: "".into() }
    }

    /// Returns a number that identifies the tenant in fair shares.
    pub(crate) fn tenant_key(&self) -> u64 {
        fnv1a(self.tenant().bytes())
    }

    /// Returns a hash of the address that is the same on all nodes.
    pub(crate) fn entity_key(&self) -> u64 {
        fnv1a([self.kind(), "/", self.id()].into_iter().flat_map(str::bytes))
    }

    /// As [`tenant_key`](Self::tenant_key), for the tenant within one kind.
    pub(crate) fn kind_tenant_key(&self) -> u64 {
        fnv1a([self.kind(), "/", self.tenant()].into_iter().flat_map(str::bytes))
    }
}

/// Names of an [`EntityAddress`] in access rules and in supervisors, for the other crates of Macula.
#[doc(hidden)]
pub trait EntityAddressInternals {
    /// Returns the name of the entity in access rules: `match.acme.7` for `match/acme/7`.
    fn access_name(&self) -> String;

    /// Returns the pattern in access rules of all entities whose ids have a prefix. It has whole segments, so it may match more.
    fn access_pattern(kind: &str, prefix: &str) -> String;

    /// Returns the id of the entity's actor in its supervisor. Different entities have different ones.
    fn child_id(&self) -> Result<ChildId, path::InvalidId>;
}

impl EntityAddressInternals for EntityAddress {
    fn access_name(&self) -> String {
        row_access_name(self.kind(), &self.id)
    }

    fn access_pattern(kind: &str, prefix: &str) -> String {
        row_access_pattern(kind, prefix)
    }

    fn child_id(&self) -> Result<ChildId, path::InvalidId> {
        let is_plain = |c: char| c.is_alphanumeric() || "_-.@/".contains(c);
        let legal = |c| {
            if c == '/' {
                ':'
            } else if is_plain(c) {
                c
            } else {
                '_'
            }
        };
        let mut text: String = self.id.chars().map(legal).collect();
        if text.len() > path::ID_LEN_MAX || !self.id.chars().all(is_plain) {
            let hash = format!("#{:.16}", blake3::hash(self.id.as_bytes()).to_hex().as_str());
            text.truncate(text.floor_char_boundary(path::ID_LEN_MAX - hash.len()));
            text.push_str(&hash);
        }
        ChildId::new(text)
    }
}

/// Returns the number of the shard that has an id, which is the same in all kinds.
pub(crate) fn shard_number_of(id: &str) -> u8 {
    let [first, ..] = *blake3::hash(id.as_bytes()).as_bytes();
    first % SHARDS
}

fn fnv1a(bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    })
}

/// Validates a kind.
///
/// # Errors
///
/// [`Error::Invalid`].
pub(crate) fn check_kind(kind: &str) -> Result<(), Error> {
    check_identifier("a kind of entity", kind)
}

/// Validates a kind, or the name of a label.
#[doc(hidden)]
pub fn check_identifier(what: &str, name: &str) -> Result<(), Error> {
    let is_legal = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    if (1..=KIND_LEN_MAX).contains(&name.len()) && name.chars().all(is_legal) {
        return Ok(());
    }

    // The name comes from the caller, and may have any length.
    let name: String = name.chars().take(2 * KIND_LEN_MAX).collect();
    Err(Error::Invalid(format!(
        "{what} has 1 to {KIND_LEN_MAX} ASCII letters, digits, `_` and `-`, and {name:?} has not"
    )))
}

/// Validates an id, the key of `once`, or the name of a reminder.
#[doc(hidden)]
pub fn check_name(what: &str, name: &str) -> Result<(), Error> {
    if !(1..=ID_LEN_MAX).contains(&name.len()) {
        let len = name.len();
        return Err(Error::Invalid(format!("{what} has {len} bytes, and needs 1 to {ID_LEN_MAX}")));
    }
    if name.contains(char::is_control) {
        return Err(Error::Invalid(format!("{what} has a control character: {name:?}")));
    }
    Ok(())
}

impl Hash for EntityAddress {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // Each step of a call looks its entity up. The shard follows from the id, and only a few kinds share an id.
        self.id.hash(state);
    }
}

impl From<EntityAddress> for String {
    fn from(address: EntityAddress) -> Self {
        [address.kind(), "/", address.id()].concat()
    }
}

impl TryFrom<String> for EntityAddress {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        Self::parse(&text)
    }
}

// Each call has an address, and `#[serde(into = "String")]` would allocate its text.
impl Serialize for EntityAddress {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut buffer = [0; KIND_LEN_MAX + "/".len() + ID_LEN_MAX];
        let parts = [self.kind(), "/", self.id()];
        let len = parts.iter().map(|part| part.len()).sum();
        let too_long = || ser::Error::custom("the address is too long");
        let text = buffer.get_mut(..len).ok_or_else(too_long)?;

        for (target, byte) in text.iter_mut().zip(parts.into_iter().flat_map(str::bytes)) {
            *target = byte;
        }
        serializer.serialize_str(str::from_utf8(text).map_err(ser::Error::custom)?)
    }
}

// Each call has an address, and `#[serde(try_from = "String")]` would copy its text once more.
impl<'de> Deserialize<'de> for EntityAddress {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(EntityAddressVisitor)
    }
}

struct EntityAddressVisitor;

impl de::Visitor<'_> for EntityAddressVisitor {
    type Value = EntityAddress;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<EntityAddress, E> {
        EntityAddress::parse(text).map_err(E::custom)
    }
}
