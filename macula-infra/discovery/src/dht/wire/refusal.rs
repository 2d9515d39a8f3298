//! Reasons of refused operations: a code with its numbers.

use std::time::Duration;

use macula_core::escape::is_hidden;
use serde::{Deserialize, Serialize};

use crate::dht::signed;
use crate::dht::validation::millis;

/// Maximum length of the text of a refusal, in characters.
const TEXT_CHARS_MAX: usize = 256;

/// Reason why a node has not executed an operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DhtRejectReason {
    /// The signature is not the author's.
    #[error("forged: the signature is not the author's")]
    Forged,
    /// The signed content is not a valid record or provider.
    #[error("malformed: {text}")]
    Malformed {
        /// Details.
        text: String,
    },
    /// The content belongs to another realm.
    #[error("the record belongs to another realm")]
    OtherRealm,
    /// The content is too long.
    #[error("oversized: {len} bytes, maximum {max}")]
    Oversized {
        /// Length of the part that is too long, in bytes.
        len: u64,
        /// Maximum length of that part, in bytes.
        max: u64,
    },
    /// The content belongs under another key.
    #[error("the record belongs under another key")]
    WrongKey,
    /// The content has expired.
    #[error("the record has expired")]
    Expired,
    /// The time of issue is in the future.
    #[error("the record was issued in the future")]
    FromTheFuture,
    /// The time to live is above the limit.
    #[error("the time to live is too long")]
    LivesTooLong,
    /// The validator of the key space refuses the content.
    #[error("not valid in its key space: {text}")]
    Invalid {
        /// Message of the validator.
        text: String,
    },
    /// The sequence number leaps too far ahead.
    #[error("the sequence number is too high, and must be at most {max} now")]
    SequenceTooHigh {
        /// Maximum sequence number at this time.
        max: u64,
    },
    /// The access rules of the node do not allow the author to store under the name.
    #[error("forbidden: {text}")]
    Forbidden {
        /// Reason of the denial.
        text: String,
    },
    /// A newer one is stored.
    #[error("a newer record with sequence number {stored} is stored")]
    Older {
        /// The sequence number of the newer one; of a provider, its issue in milliseconds.
        stored: u64,
    },
    /// The condition does not hold.
    #[error("condition failed: {}", found(*.stored))]
    ConditionFailed {
        /// Sequence number of the stored record, if there is one.
        stored: Option<u64>,
    },
    /// Another record with this sequence number is stored.
    #[error("another record with sequence number {stored} is already stored")]
    Conflict {
        /// The sequence number.
        stored: u64,
    },
    /// The node's store is full.
    #[error("the node's store is full")]
    Full,
    /// The node has too much to do for this peer.
    #[error("the node is busy, retry in {} ms", .retry_in.as_millis())]
    Busy {
        /// Time until the next attempt.
        retry_in: Duration,
    },
    /// The result did not fit into the reply: request it again.
    #[error("the result did not fit into the response")]
    NoRoom,
    /// The node does not support the operation.
    #[error("the node does not support the operation")]
    Unsupported,
    /// Reason that this node does not know.
    #[error("refused: {code}")]
    Other {
        /// Code of the refusal.
        code: String,
    },
}

fn found(stored: Option<u64>) -> String {
    stored.map_or_else(
        || "no record is stored".to_owned(),
        |n| format!("sequence number {n} is stored"),
    )
}

fn text(of: &impl std::fmt::Display) -> String {
    let plain = |c: char| if is_hidden(c) { char::REPLACEMENT_CHARACTER } else { c };
    of.to_string().chars().take(TEXT_CHARS_MAX).map(plain).collect()
}

fn length(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}

impl From<signed::ContentRejected> for DhtRejectReason {
    fn from(refusal: signed::ContentRejected) -> Self {
        use signed::ContentRejected as Rejected;
        match refusal {
            Rejected::Forged => Self::Forged,
            Rejected::Malformed(error) => Self::Malformed { text: text(&error) },
            error @ Rejected::TooManyAddresses { .. } => Self::Malformed { text: text(&error) },
            Rejected::OtherRealm => Self::OtherRealm,
            Rejected::Oversized(over) => {
                Self::Oversized { len: length(over.len), max: length(over.max) }
            }
            Rejected::WrongKey { .. } => Self::WrongKey,
            Rejected::FromTheFuture { .. } => Self::FromTheFuture,
            Rejected::Expired { .. } => Self::Expired,
            Rejected::LivesTooLong { .. } => Self::LivesTooLong,
            Rejected::Invalid(reason) => Self::Invalid { text: text(&reason) },
            Rejected::SequenceTooHigh { max, .. } => Self::SequenceTooHigh { max },
            Rejected::Forbidden(reason) => Self::Forbidden { text: text(&reason) },
        }
    }
}

impl DhtRejectReason {
    /// Returns the code of the refusal, as sent between nodes.
    #[must_use]
    pub fn code(&self) -> &str {
        match self {
            Self::Forged => code::FORGED,
            Self::Malformed { .. } => code::MALFORMED,
            Self::OtherRealm => code::OTHER_REALM,
            Self::Oversized { .. } => code::OVERSIZED,
            Self::WrongKey => code::WRONG_KEY,
            Self::Expired => code::EXPIRED,
            Self::FromTheFuture => code::FROM_THE_FUTURE,
            Self::LivesTooLong => code::LIVES_TOO_LONG,
            Self::Invalid { .. } => code::INVALID,
            Self::SequenceTooHigh { .. } => code::SEQUENCE_TOO_HIGH,
            Self::Forbidden { .. } => code::FORBIDDEN,
            Self::Older { .. } => code::OLDER,
            Self::ConditionFailed { .. } => code::CONDITION_FAILED,
            Self::Conflict { .. } => code::CONFLICT,
            Self::Full => code::FULL,
            Self::Busy { .. } => code::BUSY,
            Self::NoRoom => code::NO_ROOM,
            Self::Unsupported => code::UNSUPPORTED,
            Self::Other { code } => code,
        }
    }
}

/// Values of [`WireRefusal::code`].
mod code {
    pub(super) const FORGED: &str = "forged";
    pub(super) const MALFORMED: &str = "malformed";
    pub(super) const OTHER_REALM: &str = "other_realm";
    pub(super) const OVERSIZED: &str = "oversized";
    pub(super) const WRONG_KEY: &str = "wrong_key";
    pub(super) const EXPIRED: &str = "expired";
    pub(super) const FROM_THE_FUTURE: &str = "from_the_future";
    pub(super) const LIVES_TOO_LONG: &str = "lives_too_long";
    pub(super) const INVALID: &str = "invalid";
    pub(super) const SEQUENCE_TOO_HIGH: &str = "sequence_too_high";
    pub(super) const FORBIDDEN: &str = "forbidden";
    pub(super) const OLDER: &str = "older";
    pub(super) const CONDITION_FAILED: &str = "condition_failed";
    pub(super) const CONFLICT: &str = "conflict";
    pub(super) const FULL: &str = "full";
    pub(super) const BUSY: &str = "busy";
    pub(super) const NO_ROOM: &str = "no_room";
    pub(super) const UNSUPPORTED: &str = "unsupported";
}

/// Code and fields of a refusal.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct WireRefusal {
    code: String,
    /// Text for people.
    #[serde(skip_serializing_if = "String::is_empty")]
    text: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    sequence: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    len: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_ms: Option<u64>,
}

impl From<DhtRejectReason> for WireRefusal {
    fn from(refusal: DhtRejectReason) -> Self {
        let coded = Self { code: refusal.code().to_owned(), ..Self::default() };
        match refusal {
            DhtRejectReason::Malformed { text }
            | DhtRejectReason::Invalid { text }
            | DhtRejectReason::Forbidden { text } => Self { text, ..coded },
            DhtRejectReason::Oversized { len, max } => {
                Self { len: Some(len), max: Some(max), ..coded }
            }
            DhtRejectReason::Older { stored } | DhtRejectReason::Conflict { stored } => {
                Self { sequence: Some(stored), ..coded }
            }
            DhtRejectReason::ConditionFailed { stored } => Self { sequence: stored, ..coded },
            DhtRejectReason::SequenceTooHigh { max } => Self { max: Some(max), ..coded },
            DhtRejectReason::Busy { retry_in } => {
                Self { retry_ms: Some(millis(retry_in)), ..coded }
            }
            DhtRejectReason::Forged
            | DhtRejectReason::OtherRealm
            | DhtRejectReason::WrongKey
            | DhtRejectReason::Expired
            | DhtRejectReason::FromTheFuture
            | DhtRejectReason::LivesTooLong
            | DhtRejectReason::Full
            | DhtRejectReason::NoRoom
            | DhtRejectReason::Unsupported
            | DhtRejectReason::Other { .. } => coded,
        }
    }
}

impl From<WireRefusal> for DhtRejectReason {
    fn from(wire: WireRefusal) -> Self {
        let stored = wire.sequence.unwrap_or(0);
        match wire.code.as_str() {
            code::FORGED => Self::Forged,
            code::MALFORMED => Self::Malformed { text: text(&wire.text) },
            code::OTHER_REALM => Self::OtherRealm,
            code::OVERSIZED => {
                Self::Oversized { len: wire.len.unwrap_or(0), max: wire.max.unwrap_or(0) }
            }
            code::WRONG_KEY => Self::WrongKey,
            code::EXPIRED => Self::Expired,
            code::FROM_THE_FUTURE => Self::FromTheFuture,
            code::LIVES_TOO_LONG => Self::LivesTooLong,
            code::INVALID => Self::Invalid { text: text(&wire.text) },
            code::SEQUENCE_TOO_HIGH => Self::SequenceTooHigh { max: wire.max.unwrap_or(0) },
            code::FORBIDDEN => Self::Forbidden { text: text(&wire.text) },
            code::OLDER => Self::Older { stored },
            code::CONDITION_FAILED => Self::ConditionFailed { stored: wire.sequence },
            code::CONFLICT => Self::Conflict { stored },
            code::FULL => Self::Full,
            code::BUSY => {
                Self::Busy { retry_in: Duration::from_millis(wire.retry_ms.unwrap_or(0)) }
            }
            code::NO_ROOM => Self::NoRoom,
            code::UNSUPPORTED => Self::Unsupported,
            _ => Self::Other { code: text(&wire.code) },
        }
    }
}
