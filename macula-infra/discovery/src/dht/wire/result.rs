//! Results of operations.

use std::borrow::Cow;

use macula_infra_transport::contact::{ADDRESSES_MAX, Contact};
use serde::{Deserialize, Serialize, Serializer};

use super::op::KEYWORD_CHARS_MAX;
use super::refusal::{DhtRejectReason, WireRefusal};
use super::{CONTACTS_MAX, PROVIDERS_MAX, encoded_len};
use crate::dht::proto::providers::ProvideOutcome;
use crate::dht::proto::records::PutOutcome;
use crate::dht::{provider, record, signed};

/// Kind of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OpKind {
    /// Liveness check.
    Ping,
    /// Query for nodes.
    FindNode,
    /// Query for a record.
    FindValue,
    /// Storage of a record.
    Store,
    /// Query for providers.
    FindProviders,
    /// Storage of a provider.
    Provide,
}

/// Result of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "WireResult<'_>")]
pub enum OpResult {
    /// The node is alive.
    Pong,
    /// The closest known nodes. If a record was requested, there is none.
    Nodes {
        /// At most [`CONTACTS_MAX`], the closest first.
        contacts: Vec<Contact>,
    },
    /// The record, and the closest nodes.
    Value {
        /// The record.
        record: record::SignedRecordEnvelope,
        /// At most [`CONTACTS_MAX`], the closest first.
        contacts: Vec<Contact>,
    },
    /// Providers, and the closest nodes.
    Providers {
        /// At most as many as were requested, by chance if there are more.
        providers: Vec<provider::SignedProviderEnvelope>,
        /// Number of providers that the node stores.
        total: u64,
        /// At most [`CONTACTS_MAX`], the closest first.
        contacts: Vec<Contact>,
    },
    /// The record or provider is stored, or withdrawn.
    Kept {
        /// True if it was stored before.
        already: bool,
    },
    /// The operation was not executed.
    Refused(DhtRejectReason),
    /// Result that this node does not know.
    Unknown {
        /// Keyword of the result.
        word: String,
    },
}

impl OpResult {
    /// Returns true if this can be the result of an operation of this kind.
    #[must_use]
    pub const fn answers(&self, kind: OpKind) -> bool {
        match self {
            Self::Pong => matches!(kind, OpKind::Ping),
            Self::Nodes { .. } => matches!(kind, OpKind::FindNode | OpKind::FindValue),
            Self::Value { .. } => matches!(kind, OpKind::FindValue),
            Self::Providers { .. } => matches!(kind, OpKind::FindProviders),
            Self::Kept { .. } => matches!(kind, OpKind::Store | OpKind::Provide),
            Self::Refused(_) | Self::Unknown { .. } => true,
        }
    }

    /// Returns the encoded size, in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        encoded_len(self)
    }
}

impl From<PutOutcome> for OpResult {
    fn from(outcome: PutOutcome) -> Self {
        match outcome {
            PutOutcome::Stored => Self::Kept { already: false },
            PutOutcome::Same => Self::Kept { already: true },
            PutOutcome::Older { stored } => Self::Refused(DhtRejectReason::Older { stored }),
            PutOutcome::ConditionFailed { stored } => {
                Self::Refused(DhtRejectReason::ConditionFailed { stored })
            }
            PutOutcome::Conflict { stored } => Self::Refused(DhtRejectReason::Conflict { stored }),
            PutOutcome::Full(_) => Self::Refused(DhtRejectReason::Full),
            PutOutcome::Expired => Self::Refused(DhtRejectReason::Expired),
        }
    }
}

impl From<ProvideOutcome> for OpResult {
    fn from(outcome: ProvideOutcome) -> Self {
        match outcome {
            ProvideOutcome::Stored | ProvideOutcome::Withdrawn => Self::Kept { already: false },
            ProvideOutcome::Same => Self::Kept { already: true },
            ProvideOutcome::Older { stored } => Self::Refused(DhtRejectReason::Older {
                stored: crate::dht::validation::millis(stored),
            }),
            ProvideOutcome::Full(_) => Self::Refused(DhtRejectReason::Full),
            ProvideOutcome::Expired => Self::Refused(DhtRejectReason::Expired),
        }
    }
}

impl From<signed::ContentRejected> for OpResult {
    fn from(refusal: signed::ContentRejected) -> Self {
        Self::Refused(refusal.into())
    }
}

/// Keywords of [`WireResult::result`].
mod keyword {
    pub(super) const PONG: &str = "pong";
    pub(super) const NODES: &str = "nodes";
    pub(super) const VALUE: &str = "value";
    pub(super) const PROVIDERS: &str = "providers";
    pub(super) const KEPT: &str = "kept";
    pub(super) const REFUSED: &str = "refused";
}

/// Keyword and fields of a result.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct WireResult<'a> {
    #[serde(borrow)]
    result: Cow<'a, str>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    contacts: Cow<'a, [Contact]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    record: Option<Cow<'a, record::SignedRecordEnvelope>>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    providers: Cow<'a, [provider::SignedProviderEnvelope]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    total: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    already: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    refusal: Option<WireRefusal>,
}

impl Serialize for OpResult {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        WireResult::from(self).serialize(to)
    }
}

impl<'a> From<&'a OpResult> for WireResult<'a> {
    fn from(result: &'a OpResult) -> Self {
        let named = |keyword: &'a str| Self { result: keyword.into(), ..Self::default() };
        match result {
            OpResult::Pong => named(keyword::PONG),
            OpResult::Nodes { contacts } => {
                Self { contacts: contacts.into(), ..named(keyword::NODES) }
            }
            OpResult::Value { record, contacts } => {
                let record = Some(Cow::Borrowed(record));
                Self { record, contacts: contacts.into(), ..named(keyword::VALUE) }
            }
            OpResult::Providers { providers, total, contacts } => Self {
                providers: providers.into(),
                total: Some(*total),
                contacts: contacts.into(),
                ..named(keyword::PROVIDERS)
            },
            OpResult::Kept { already } => {
                Self { already: already.then_some(true), ..named(keyword::KEPT) }
            }
            OpResult::Refused(refusal) => {
                Self { refusal: Some(refusal.clone().into()), ..named(keyword::REFUSED) }
            }
            OpResult::Unknown { word } => named(word),
        }
    }
}

impl TryFrom<WireResult<'_>> for OpResult {
    type Error = &'static str;

    fn try_from(wire: WireResult<'_>) -> Result<Self, Self::Error> {
        if wire.contacts.len() > CONTACTS_MAX {
            return Err("too many contacts");
        }
        if wire.contacts.iter().any(|contact| contact.addresses.len() > ADDRESSES_MAX) {
            return Err("contact with too many addresses");
        }
        if wire.providers.len() > PROVIDERS_MAX {
            return Err("too many providers");
        }

        let contacts = wire.contacts.into_owned();
        Ok(match &*wire.result {
            keyword::PONG => Self::Pong,
            keyword::NODES => Self::Nodes { contacts },
            keyword::VALUE => {
                let record = wire.record.ok_or("value without a record")?;
                Self::Value { record: record.into_owned(), contacts }
            }
            keyword::PROVIDERS => Self::Providers {
                total: wire.total.unwrap_or(0),
                providers: wire.providers.into_owned(),
                contacts,
            },
            keyword::KEPT => Self::Kept { already: wire.already.unwrap_or(false) },
            keyword::REFUSED => {
                Self::Refused(wire.refusal.ok_or("refusal without a reason")?.into())
            }
            _ => Self::Unknown { word: wire.result.chars().take(KEYWORD_CHARS_MAX).collect() },
        })
    }
}
