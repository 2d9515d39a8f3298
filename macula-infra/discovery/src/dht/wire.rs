//! Wire format of the DHT: a request of up to 64 operations, and as many results.
//!
//! An operation is encoded as a keyword with its fields. An unknown keyword is decoded as
//! [`KademliaRpc::Unknown`] and refused as unsupported, so that a newer peer may send any
//! operation. Results work the same way. Wire types only ever gain fields.
//!
//! Every request gets a response: one result for each operation, in the same order.

mod op;
mod refusal;
mod result;

use std::time::Duration;

use bytes::Bytes;
use macula_core::wire::{BodyError, EncodeError, Limits, body_len, from_body, to_body};
use serde::{Deserialize, Serialize};

use super::signed::SIGNED_LEN_MAX;
use super::validation::millis;

pub use op::KademliaRpc;
pub use refusal::DhtRejectReason;
pub use result::{OpKind, OpResult};

/// Maximum number of operations in a request.
pub const OPS_MAX: usize = 64;

/// Maximum number of contacts in a result, and usual number of providers.
pub const CONTACTS_MAX: usize = 20;

/// Maximum number of providers in a result. Nodes of release 0.1.0 request and return no more than
/// [`CONTACTS_MAX`].
pub const PROVIDERS_MAX: usize = 256;

/// Maximum size of the body of a request or reply, in bytes.
pub const BODY_LEN_MAX: usize = SIGNED_LEN_MAX;

/// Maximum size of a body besides its operations or results, in bytes.
const ENVELOPE_LEN_MAX: usize = 64;

/// Limits of decoding.
const LIMITS: Limits = Limits { frame_len_max: BODY_LEN_MAX, depth_max: 16, count_max: 65_536 };

/// Operations for one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// At most [`OPS_MAX`], in any order.
    pub ops: Vec<KademliaRpc>,
}

/// Results of the operations of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DhtReply {
    /// Results of the operations, in the same order.
    pub results: Vec<OpResult>,
}

/// Time of the sender of a request or reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SenderTime {
    /// Time by which the sender judges records and providers, since the Unix epoch.
    pub(crate) since_epoch: Duration,
    /// Lead of that time over the sender's wall clock, in milliseconds.
    pub(crate) correction_ms: i64,
}

/// Request with the time of its sender. Older nodes ignore those fields.
#[derive(Serialize)]
struct DatedRequest<'a> {
    ops: &'a [KademliaRpc],
    time_ms: u64,
    #[serde(skip_serializing_if = "is_zero")]
    correction_ms: i64,
}

/// Reply with the time of its sender.
#[derive(Serialize)]
struct DatedReply<'a> {
    results: &'a [OpResult],
    time_ms: u64,
    #[serde(skip_serializing_if = "is_zero")]
    correction_ms: i64,
}

const fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// Returns the time of a body's sender, if the body includes it.
pub(super) fn sender_time(body: &[u8]) -> Option<SenderTime> {
    #[derive(Deserialize)]
    struct Dated {
        #[serde(default)]
        time_ms: Option<u64>,
        #[serde(default)]
        correction_ms: i64,
    }
    let Dated { time_ms, correction_ms } = from_body(body, &LIMITS).ok()?;
    Some(SenderTime { since_epoch: Duration::from_millis(time_ms?), correction_ms })
}

/// Reason why a body is not a valid request or reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DhtDecodeError {
    /// The body cannot be decoded, or is of another kind.
    #[error(transparent)]
    Body(#[from] BodyError),
    /// The body has too many operations or results.
    #[error("too many operations: {len}, maximum {OPS_MAX}")]
    TooMany {
        /// Number of operations or results.
        len: usize,
    },
}

const fn check_count(len: usize) -> Result<(), DhtDecodeError> {
    if len > OPS_MAX { Err(DhtDecodeError::TooMany { len }) } else { Ok(()) }
}

impl Request {
    /// Encodes the request.
    ///
    /// # Errors
    ///
    /// [`EncodeError`] if the request is longer than [`BODY_LEN_MAX`].
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        to_body(self, BODY_LEN_MAX)
    }

    /// Encodes the request with the sender's time.
    pub(super) fn encode_at(&self, time: SenderTime) -> Result<Bytes, EncodeError> {
        let SenderTime { since_epoch, correction_ms } = time;
        let request = DatedRequest { ops: &self.ops, time_ms: millis(since_epoch), correction_ms };
        to_body(&request, BODY_LEN_MAX)
    }

    /// Decodes a request within all limits.
    ///
    /// # Errors
    ///
    /// [`DhtDecodeError`].
    pub fn decode(body: &[u8]) -> Result<Self, DhtDecodeError> {
        let request: Self = from_body(body, &LIMITS)?;
        check_count(request.ops.len())?;
        Ok(request)
    }
}

impl DhtReply {
    /// Creates a reply within the size limit. Results that do not fit are replaced by
    /// [`DhtRejectReason::NoRoom`], and can be requested again.
    #[must_use]
    pub fn fitting(results: impl IntoIterator<Item = OpResult>) -> Self {
        let refused = OpResult::Refused(DhtRejectReason::NoRoom);
        // Reserve the bytes for the case that each result is replaced by a refusal.
        let spare = ENVELOPE_LEN_MAX + OPS_MAX * refused.encoded_len();
        let mut left = BODY_LEN_MAX.saturating_sub(spare);
        let fit = |result: OpResult| match left.checked_sub(result.encoded_len()) {
            Some(rest) => {
                left = rest;
                result
            }
            None => refused.clone(),
        };
        Self { results: results.into_iter().take(OPS_MAX).map(fit).collect() }
    }

    /// Encodes the reply.
    ///
    /// # Errors
    ///
    /// [`EncodeError`] if the reply is longer than [`BODY_LEN_MAX`], which a
    /// [fitting](Self::fitting) one is not.
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        to_body(self, BODY_LEN_MAX)
    }

    /// Encodes the reply with the sender's time.
    pub(super) fn encode_at(&self, time: SenderTime) -> Result<Bytes, EncodeError> {
        let SenderTime { since_epoch, correction_ms } = time;
        let reply =
            DatedReply { results: &self.results, time_ms: millis(since_epoch), correction_ms };
        to_body(&reply, BODY_LEN_MAX)
    }

    /// Decodes a reply within all limits.
    ///
    /// # Errors
    ///
    /// [`DhtDecodeError`].
    pub fn decode(body: &[u8]) -> Result<Self, DhtDecodeError> {
        let reply: Self = from_body(body, &LIMITS)?;
        check_count(reply.results.len())?;
        Ok(reply)
    }
}

/// Returns the encoded size of a value, in bytes.
fn encoded_len<T: Serialize>(value: &T) -> usize {
    body_len(value).ok().filter(|len| *len <= BODY_LEN_MAX).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests;
