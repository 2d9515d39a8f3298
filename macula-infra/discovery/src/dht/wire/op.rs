//! Operations that a node requests from another.

use std::borrow::Cow;

use serde::{Deserialize, Serialize, Serializer};

use super::result::OpKind;
use super::{CONTACTS_MAX, PROVIDERS_MAX, encoded_len};
use crate::dht::key::KademliaId;
use crate::dht::proto::records::RecordCondition;
use crate::dht::{provider, record};

/// Number of stored bytes that cost as much as one more routing-table lookup.
const BYTES_PER_COST: usize = 4096;

/// Maximum length of an unknown keyword that is preserved, in characters.
pub(super) const KEYWORD_CHARS_MAX: usize = 64;

/// Operation requested from a node.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "WireOp<'_>")]
pub enum KademliaRpc {
    /// Check that the node is alive.
    Ping,
    /// Return the nodes that are closest to a key.
    FindNode {
        /// The key.
        target: KademliaId,
    },
    /// Return the record under a key, or else the closest nodes.
    FindValue {
        /// The key.
        key: KademliaId,
    },
    /// Store a record.
    Store {
        /// The record.
        record: record::SignedRecordEnvelope,
        /// Condition on the stored record.
        condition: RecordCondition,
    },
    /// Return providers of a key, and the closest nodes.
    FindProviders {
        /// The key.
        key: KademliaId,
        /// Maximum number of providers: 1 to [`PROVIDERS_MAX`].
        max: usize,
    },
    /// Store or withdraw a provider.
    Provide {
        /// The provider.
        provider: provider::SignedProviderEnvelope,
    },
    /// Operation that this node does not know.
    Unknown {
        /// Keyword of the operation.
        word: String,
    },
}

impl KademliaRpc {
    /// Returns the request to store a record without a condition.
    #[must_use]
    pub const fn store(record: record::SignedRecordEnvelope) -> Self {
        Self::Store { record, condition: RecordCondition::Any }
    }

    /// Returns the kind of the result; `None` for an unknown operation.
    #[must_use]
    pub const fn kind(&self) -> Option<OpKind> {
        match self {
            Self::Ping => Some(OpKind::Ping),
            Self::FindNode { .. } => Some(OpKind::FindNode),
            Self::FindValue { .. } => Some(OpKind::FindValue),
            Self::Store { .. } => Some(OpKind::Store),
            Self::FindProviders { .. } => Some(OpKind::FindProviders),
            Self::Provide { .. } => Some(OpKind::Provide),
            Self::Unknown { .. } => None,
        }
    }

    /// Returns the encoded size, in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        encoded_len(self)
    }

    /// Returns the cost for the executing node, in routing-table lookups.
    #[must_use]
    pub fn cost(&self) -> u32 {
        let bytes =
            |op: &Self| u32::try_from(op.encoded_len() / BYTES_PER_COST).unwrap_or(u32::MAX);
        match self {
            Self::Ping | Self::Unknown { .. } => 1,
            Self::FindNode { .. } | Self::FindValue { .. } => 2,
            Self::FindProviders { max, .. } => {
                let pages = (*max).clamp(1, PROVIDERS_MAX).div_ceil(CONTACTS_MAX);
                u32::try_from(2 * pages).unwrap_or(u32::MAX)
            }
            // A signature is checked.
            Self::Store { .. } | Self::Provide { .. } => bytes(self).saturating_add(4),
        }
    }
}

/// Keywords of [`WireOp::op`].
mod keyword {
    pub(super) const PING: &str = "ping";
    pub(super) const FIND_NODE: &str = "find_node";
    pub(super) const FIND_VALUE: &str = "find_value";
    pub(super) const STORE: &str = "store";
    pub(super) const FIND_PROVIDERS: &str = "find_providers";
    pub(super) const PROVIDE: &str = "provide";
}

/// Keyword and fields of an operation.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct WireOp<'a> {
    #[serde(borrow)]
    op: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<KademliaId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    record: Option<Cow<'a, record::SignedRecordEnvelope>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    provider: Option<Cow<'a, provider::SignedProviderEnvelope>>,
    /// True if the record is stored only if there is none.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    if_absent: bool,
    /// The record is stored only if there is one with this sequence number.
    #[serde(skip_serializing_if = "Option::is_none")]
    if_sequence: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max: Option<u64>,
}

impl Serialize for KademliaRpc {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        WireOp::from(self).serialize(to)
    }
}

impl<'a> From<&'a KademliaRpc> for WireOp<'a> {
    fn from(op: &'a KademliaRpc) -> Self {
        let named = |keyword: &'a str| Self { op: keyword.into(), ..Self::default() };
        match op {
            KademliaRpc::Ping => named(keyword::PING),
            KademliaRpc::FindNode { target } => {
                Self { key: Some(*target), ..named(keyword::FIND_NODE) }
            }
            KademliaRpc::FindValue { key } => {
                Self { key: Some(*key), ..named(keyword::FIND_VALUE) }
            }
            KademliaRpc::Store { record, condition } => Self {
                record: Some(Cow::Borrowed(record)),
                if_absent: *condition == RecordCondition::Absent,
                if_sequence: match condition {
                    RecordCondition::Sequence(sequence) => Some(*sequence),
                    RecordCondition::Any | RecordCondition::Absent => None,
                },
                ..named(keyword::STORE)
            },
            KademliaRpc::FindProviders { key, max } => {
                let max = u64::try_from(*max).ok();
                Self { key: Some(*key), max, ..named(keyword::FIND_PROVIDERS) }
            }
            KademliaRpc::Provide { provider } => {
                Self { provider: Some(Cow::Borrowed(provider)), ..named(keyword::PROVIDE) }
            }
            KademliaRpc::Unknown { word } => named(word),
        }
    }
}

impl TryFrom<WireOp<'_>> for KademliaRpc {
    type Error = &'static str;

    fn try_from(wire: WireOp<'_>) -> Result<Self, Self::Error> {
        let key = || wire.key.ok_or("operation without a key");
        Ok(match &*wire.op {
            keyword::PING => Self::Ping,
            keyword::FIND_NODE => Self::FindNode { target: key()? },
            keyword::FIND_VALUE => Self::FindValue { key: key()? },
            keyword::STORE => Self::Store {
                record: wire.record.ok_or("store without a record")?.into_owned(),
                condition: match (wire.if_absent, wire.if_sequence) {
                    (false, None) => RecordCondition::Any,
                    (true, None) => RecordCondition::Absent,
                    (false, Some(sequence)) => RecordCondition::Sequence(sequence),
                    (true, Some(_)) => return Err("store with two conditions"),
                },
            },
            keyword::FIND_PROVIDERS => {
                let max =
                    wire.max.and_then(|max| usize::try_from(max).ok()).unwrap_or(CONTACTS_MAX);
                Self::FindProviders { key: key()?, max: max.clamp(1, PROVIDERS_MAX) }
            }
            keyword::PROVIDE => {
                let provider = wire.provider.ok_or("provide without a provider")?;
                Self::Provide { provider: provider.into_owned() }
            }
            _ => Self::Unknown { word: wire.op.chars().take(KEYWORD_CHARS_MAX).collect() },
        })
    }
}
