//! Errors of registers.

use std::sync::Arc;

use macula_core::supervision::ActorCallError;

use super::register::BUCKET;
use crate::UpdateFailure;
use crate::limits::UpdateRefused;

/// Error of a register operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Refused request. Nothing changed.
    #[error(transparent)]
    Refused(#[from] UpdateRefused),
    /// No response from the actor. After a timeout, or if the actor ended while it had the request,
    /// the request may have been carried out.
    #[error("the registers did not respond: {0}")]
    Call(#[from] ActorCallError),
    /// The value cannot be encoded. Nothing was sent.
    #[error("the value for {key:?} cannot be encoded: {why}")]
    Encode {
        /// The key.
        key: Arc<str>,
        /// Error message of the encoder.
        why: String,
    },
    /// Stored bytes that are not of the requested type. The register is unchanged.
    #[error("the value of {key:?} cannot be decoded: {why}")]
    Decode {
        /// The key.
        key: Arc<str>,
        /// Error message of the decoder.
        why: String,
    },
    /// The replicated types do not serve the registers.
    #[error("the registers are not available: {0}")]
    Types(crate::Error),
}

impl From<crate::Error> for Error {
    fn from(error: crate::Error) -> Self {
        match error {
            crate::Error::Failed(UpdateFailure::Refused(UpdateRefused::KeyTooLong {
                len,
                len_max,
            })) => {
                // The caller knows the key without the bucket and its slash.
                let own = |len: usize| len.saturating_sub(BUCKET.len() + 1);
                Self::Refused(UpdateRefused::KeyTooLong { len: own(len), len_max: own(len_max) })
            }
            crate::Error::Failed(UpdateFailure::Refused(refused)) => Self::Refused(refused),
            other => Self::Types(other),
        }
    }
}
