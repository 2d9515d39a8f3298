//! Errors of entities.

use serde::{Deserialize, Serialize};

/// Maximum length of the text of a turn's error, in bytes. A handler may quote its whole request.
pub(crate) const TEXT_LEN_MAX: usize = 2_048;

/// Error of a call to an entity, or of an operation on entities.
///
/// Only after [`Unknown`](Self::Unknown) may the request have been committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Error {
    /// A kind, an id, a key or a request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The access rules do not allow the operation.
    #[error("{0}")]
    Forbidden(String),
    /// The owner of the entity has no handler for this type of request.
    #[error("{0}")]
    Unsupported(String),
    /// The stored state or the request is not of the expected type. Stored data is kept.
    ///
    /// A call whose reply cannot be decoded has run, so it gives [`Unknown`](Self::Unknown).
    #[error("{0}")]
    Undecodable(String),
    /// The handler returned an error, panicked, or took too long. Nothing was committed.
    ///
    /// The handler has run and may have had outside effects, so `may_have_run` is true. The text has at most 2 KiB.
    #[error("{0}")]
    Failed(String),
    /// The call would wait for itself. Each of these entities calls the next one.
    #[error("cycle of calls: {}; use `tell` for one of them", .0.join(" -> "))]
    Cycle(Vec<String>),
    /// The store or the entity has reached a size limit. Nothing was committed.
    #[error("{0}")]
    Full(String),
    /// The owner of the entity has too many calls.
    #[error("{0}")]
    Overloaded(String),
    /// No node handled the request in time.
    #[error("{0}")]
    Unavailable(String),
    /// The state of the cluster does not allow the operation.
    #[error("{0}")]
    Conflict(String),
    /// The outcome is unknown. Repeat the request with the same key of `once`.
    #[error("{0}; the request may have been committed")]
    Unknown(String),
}

impl Error {
    /// Cuts the text to [`TEXT_LEN_MAX`].
    pub(crate) fn shortened(mut self) -> Self {
        match &mut self {
            Self::Invalid(text)
            | Self::Forbidden(text)
            | Self::Unsupported(text)
            | Self::Undecodable(text)
            | Self::Failed(text)
            | Self::Full(text)
            | Self::Overloaded(text)
            | Self::Unavailable(text)
            | Self::Conflict(text)
            | Self::Unknown(text) => shorten(text),
            Self::Cycle(_) => {}
        }
        self
    }
}

/// Cuts a text to [`TEXT_LEN_MAX`], and frees the rest.
pub(crate) fn shorten(text: &mut String) {
    const ELLIPSIS: &str = "...";

    if text.len() > TEXT_LEN_MAX {
        text.truncate(text.floor_char_boundary(TEXT_LEN_MAX - ELLIPSIS.len()));
        text.push_str(ELLIPSIS);
        text.shrink_to_fit();
    }
}

/// Error of an [`EntityStore`](super::EntityStore).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EntityStoreError {
    /// A fence has another epoch. Nothing was written.
    #[error("the shard has a newer epoch")]
    Fenced,
    /// The store has no space. Nothing was written.
    #[error("the entity store is full: {0}")]
    Full(String),
    /// The operation has failed, or its outcome is unknown.
    #[error("the entity store has failed: {0}")]
    Failed(String),
    /// The partitions of a commit are no longer on one server. Nothing was written.
    #[error("the entity store is moving rows to another server")]
    Moved,
}

impl EntityStoreError {
    /// Returns false for the answers of a store that works.
    pub(crate) const fn is_failure(&self) -> bool {
        !matches!(self, Self::Fenced | Self::Moved)
    }
}

impl From<EntityStoreError> for Error {
    fn from(error: EntityStoreError) -> Self {
        match error {
            EntityStoreError::Full(_) => Self::Full(error.to_string()),
            EntityStoreError::Fenced | EntityStoreError::Failed(_) | EntityStoreError::Moved => {
                Self::Unavailable(error.to_string())
            }
        }
    }
}

impl From<macula_platform_store::kv::Error> for Error {
    fn from(error: macula_platform_store::kv::Error) -> Self {
        match error {
            macula_platform_store::kv::Error::Forbidden(reason) => Self::Forbidden(reason),
            error => Self::Unavailable(error.to_string()),
        }
    }
}
