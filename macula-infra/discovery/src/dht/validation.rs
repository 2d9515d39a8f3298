//! Validation of records and providers: limits, and write access to each key space.
//!
//! The storing node and the reading node apply the same [`RecordPolicy`], so that neither needs to
//! trust the other.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

pub(super) use macula_core::clock::millis;
use macula_core::identity::NodeId;
use macula_core::settings::{DAY, HOUR, InvalidValue, MINUTE, Settings as _, secs};
use macula_core::wire::EncodeError;
use macula_infra_peers::access::Verdict;

use super::key::RealmId;

/// The key spaces that every node knows.
pub mod space {
    /// The name is a node's id, and only that node writes.
    pub const NODE: &str = "node";
    /// The name begins with the author's id, and only the author writes.
    pub const OWN: &str = "own";
    /// Names for people and programs: anyone writes.
    pub const NAME: &str = "name";
    /// Nodes that relay for others.
    pub const RELAY: &str = "relay";
    /// Prefixes of subscription patterns: anyone writes.
    pub const SUB: &str = "sub";
    /// Anything: anyone writes.
    pub const ANY: &str = "any";
}

macula_core::settings! {
    /// Limits of valid records and providers.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Limits {
        /// Maximum size of a record's value, in bytes.
        pub value_len_max: usize = 65_536, 1..=65_536;
        /// Maximum size of a provider's metadata, in bytes.
        pub metadata_len_max: usize = 1_024, 0..=1_024, internal;
        /// Maximum length of a name, in bytes.
        pub name_len_max: usize = 512, 64..=512, internal;
        /// Maximum length of the name of a key space, in bytes.
        pub space_len_max: usize = 64, 4..=64, internal;
        /// Maximum remaining time to live of a record.
        pub record_ttl_max: Duration = DAY * 2, MINUTE..=DAY * 30;
        /// Maximum time to live of a provider, from its issue.
        pub provider_ttl_max: Duration = HOUR, MINUTE..=DAY;
        /// Maximum difference between the clocks of two nodes.
        pub skew_max: Duration = secs(300), Duration::ZERO..=HOUR;
    }
}

impl Limits {
    /// Checks that the values are in range.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()
    }
}

/// Input of a validator. The signature is already verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ValidatorInput<'a> {
    /// The name in the key space.
    pub name: &'a [u8],
    /// Node that signed the entry.
    pub author: NodeId,
    /// Record or provider.
    pub content: Content<'a>,
}

/// Content under a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content<'a> {
    /// A record with this value.
    Record(&'a [u8]),
    /// A provider with this metadata.
    Provider(&'a [u8]),
}

/// Validator of a key space.
pub trait Validator: Debug + Send + Sync {
    /// Validates an entry.
    ///
    /// # Errors
    ///
    /// Reason of the refusal, in a few words.
    fn validate(&self, entry: &ValidatorInput<'_>) -> Result<(), Cow<'static, str>>;
}

/// Access rules for what nodes may store.
pub trait StoreAccess: Debug + Send + Sync {
    /// Decides whether a node may store under a name. The node need not be connected.
    fn verdict(&self, node: NodeId, space: &str, name: &[u8]) -> Verdict;
}

/// The validators of the key spaces that every node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BuiltinValidator {
    /// Every node may write.
    Anyone,
    /// Only the node whose id is the name may write.
    Named,
    /// Only the node whose id the name begins with may write.
    Prefixed,
}

impl Validator for BuiltinValidator {
    fn validate(&self, entry: &ValidatorInput<'_>) -> Result<(), Cow<'static, str>> {
        let author = entry.author.as_bytes().as_slice();
        match self {
            Self::Anyone => Ok(()),
            Self::Named if entry.name == author => Ok(()),
            Self::Prefixed if entry.name.starts_with(author) => Ok(()),
            Self::Named => Err("the name is not its author's node id".into()),
            Self::Prefixed => Err("the name does not begin with its author's node id".into()),
        }
    }
}

/// Returns the full name of `rest` in the author's part of the space [`OWN`](space::OWN).
#[must_use]
pub fn own_name(author: NodeId, rest: &[u8]) -> Vec<u8> {
    [author.as_bytes(), rest].concat()
}

/// Validators by key space.
#[derive(Debug, Clone)]
pub struct Validators {
    by_space: BTreeMap<String, Arc<dyn Validator>>,
    unknown_allowed: bool,
    /// Access rules, which apply in all key spaces.
    access: Option<Arc<dyn StoreAccess>>,
}

impl Default for Validators {
    /// Returns the validators of the six spaces that every node knows. Other spaces are refused.
    fn default() -> Self {
        let none = Self { by_space: BTreeMap::new(), unknown_allowed: false, access: None };
        none.with(space::NODE, BuiltinValidator::Named)
            .with(space::OWN, BuiltinValidator::Prefixed)
            .with(space::NAME, BuiltinValidator::Anyone)
            .with(space::RELAY, BuiltinValidator::Anyone)
            .with(space::SUB, BuiltinValidator::Anyone)
            .with(space::ANY, BuiltinValidator::Anyone)
    }
}

impl Validators {
    /// Adds a key space, or replaces its validator.
    #[must_use]
    pub fn with(mut self, space: &str, validator: impl Validator + 'static) -> Self {
        self.by_space.insert(space.to_owned(), Arc::new(validator));
        self
    }

    /// Allows all nodes to write in unknown key spaces.
    #[must_use]
    pub fn allowing_unknown(mut self) -> Self {
        self.unknown_allowed = true;
        self
    }

    /// Sets the access rules for storing.
    #[must_use]
    pub fn with_access(mut self, access: Arc<dyn StoreAccess>) -> Self {
        self.access = Some(access);
        self
    }

    /// Returns true if a key space can be written to.
    #[must_use]
    pub fn knows(&self, space: &str) -> bool {
        self.unknown_allowed || self.by_space.contains_key(space)
    }

    /// Returns the key spaces with a validator.
    pub fn spaces(&self) -> impl Iterator<Item = &str> {
        self.by_space.keys().map(String::as_str)
    }

    /// Runs the validator of a key space.
    ///
    /// # Errors
    ///
    /// The reason of the validator, or that the space is not known.
    pub fn validate(
        &self,
        space: &str,
        entry: &ValidatorInput<'_>,
    ) -> Result<(), Cow<'static, str>> {
        match self.by_space.get(space) {
            Some(validator) => validator.validate(entry),
            None if self.unknown_allowed => Ok(()),
            None => Err("unknown key space".into()),
        }
    }

    /// Returns the verdict of the access rules on a node that stores under a name.
    pub(super) fn verdict(&self, node: NodeId, space: &str, name: &[u8]) -> Verdict {
        let access = self.access.as_ref();
        access.map_or(Verdict::Allowed, |access| access.verdict(node, space, name))
    }
}

/// Rules by which a node validates all records and providers.
#[derive(Debug, Clone)]
pub struct RecordPolicy {
    /// Realm of the node.
    pub realm: RealmId,
    /// Limits of sizes and times.
    pub limits: Limits,
    /// Validators, which decide on write access.
    pub validators: Validators,
}

impl RecordPolicy {
    /// Returns the default rules in a realm.
    #[must_use]
    pub fn new(realm: RealmId) -> Self {
        Self { realm, limits: Limits::default(), validators: Validators::default() }
    }
}

/// Part of a record or provider that is too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum Part {
    /// Whole record or provider.
    #[display("whole")]
    Whole,
    /// The value or the metadata.
    #[display("value")]
    Value,
    /// The name.
    #[display("name")]
    Name,
    /// The name of the key space.
    #[display("key space")]
    Space,
}

/// Part that exceeds its limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{part} length is {len} bytes, and must be at most {max}")]
pub struct Oversized {
    /// Part concerned.
    pub part: Part,
    /// Length in bytes.
    pub len: usize,
    /// Maximum length in bytes.
    pub max: usize,
}

impl Oversized {
    pub(super) const fn check(part: Part, len: usize, max: usize) -> Result<(), Self> {
        if len > max { Err(Self { part, len, max }) } else { Ok(()) }
    }
}

/// Reason why a record or provider was not signed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SignError {
    /// The key does not belong to the author.
    #[error("the author is {author}, but the key belongs to {signer}; nothing was signed")]
    NotTheAuthor {
        /// Author of the content.
        author: NodeId,
        /// Owner of the key.
        signer: NodeId,
    },
    /// The content is too long.
    #[error(transparent)]
    Encode(#[from] EncodeError),
}
