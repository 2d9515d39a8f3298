//! Errors of the client.

use std::sync::Arc;

use super::limits::UpdateRefused;
use super::replication::UpdateFailure;

/// Error of a client operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Refused or incomplete operation. A refused one changed nothing. If too few members were
    /// reached, a write is kept and still sent to the others.
    #[error(transparent)]
    Failed(#[from] UpdateFailure),
    /// Key without a bucket. A key must begin with the name of a bucket and a `/`.
    #[error("the key {key:?} names no bucket: use the form `bucket/key`")]
    NoBucket {
        /// The key.
        key: Arc<str>,
    },
    /// The name of the bucket is too long. Nothing changed.
    #[error("the bucket name has {len} bytes, and at most {len_max} are allowed")]
    BucketTooLong {
        /// Length in bytes.
        len: usize,
        /// The limit.
        len_max: usize,
    },
    /// The access rules of this node do not allow the operation. Nothing changed.
    #[error("{0}")]
    Forbidden(String),
    /// The node holds as many buckets as it may. Nothing changed.
    #[error("cannot open the bucket {bucket:?}: at most {buckets_max} buckets are allowed")]
    BucketsMax {
        /// Name of the bucket that was to be held.
        bucket: Arc<str>,
        /// The limit.
        buckets_max: usize,
    },
    /// Unavailable bucket: its data on disk is damaged, or cannot be read or written. The data is
    /// left unchanged, and the node does not serve the bucket.
    #[error("the bucket {bucket:?} is not available: {why}")]
    Closed {
        /// Name of the bucket.
        bucket: Arc<str>,
        /// Reason.
        why: String,
    },
    /// Full disk. Reads still work, and writes resume automatically once there is space. A write in
    /// progress when the disk became full is completed then, unless the node stops before.
    #[error("the bucket {bucket:?} cannot be written: {why}")]
    DiskFull {
        /// Name of the bucket.
        bucket: Arc<str>,
        /// Error message of the operating system.
        why: String,
    },
    /// Missing response, for example because the replicator is down for long. Data that was written
    /// is kept.
    #[error("the replicator did not respond")]
    NoAnswer,
    /// The element or value cannot be encoded, or its type could not read it back. Nothing was written.
    #[error("the value for {key:?} cannot be encoded: {why}")]
    Encode {
        /// The key.
        key: Arc<str>,
        /// Error message of the encoder.
        why: String,
    },
    /// Stored bytes that are not of the requested type. They are unchanged.
    #[error("the value of {key:?} cannot be decoded: {why}")]
    Decode {
        /// The key.
        key: Arc<str>,
        /// Error message of the decoder.
        why: String,
    },
}

impl Error {
    pub(super) fn closed(bucket: &Arc<str>, reason: impl ToString) -> Self {
        Self::Closed { bucket: Arc::clone(bucket), why: reason.to_string() }
    }
}

impl From<UpdateRefused> for Error {
    fn from(refused: UpdateRefused) -> Self {
        Self::Failed(UpdateFailure::Refused(refused))
    }
}
