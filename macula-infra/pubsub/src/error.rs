//! Errors of publishing and subscribing.

use std::time::Duration;

use macula_core::topic::InvalidTopic;
use macula_core::wire::EncodeError;

use super::message::{GROUP_LEN_MAX, PAYLOAD_LEN_MAX, SubscriberUncertainty};

/// Error of publishing. The message was not delivered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The topic is not valid.
    #[error(transparent)]
    InvalidTopic(#[from] InvalidTopic),
    /// The payload cannot be encoded.
    #[error("the payload cannot be encoded: {0}")]
    Encode(String),
    /// The payload is too long.
    #[error("the payload has {len} bytes, and must have at most {PAYLOAD_LEN_MAX}")]
    TooLarge {
        /// Length in bytes.
        len: usize,
    },
    /// No permission to publish to the topic.
    #[error("{0}")]
    Forbidden(String),
    /// Message expired before the queue had capacity.
    #[error("the message expired after {}, because the queue was full", macula_core::clock::format_duration(*.within))]
    Expired {
        /// Expiry of the message.
        within: Duration,
    },
    /// The time limit of the call has passed before the message was accepted.
    #[error("the message was not published within {}: the queue is full, or the subscribers are not known", macula_core::clock::format_duration(*.timeout))]
    TimedOut {
        /// Time limit of the call.
        timeout: Duration,
    },
    /// Maximum number of published topics reached.
    #[error("the maximum of {max} published topics is reached")]
    TooManyTopics {
        /// Maximum number of topics.
        max: usize,
    },
    /// At-least-once delivery is not possible, because the subscribers are not known yet.
    #[error("the subscribers are not known yet: {0}")]
    SubscribersUnknown(SubscriberUncertainty),
}

impl From<EncodeError> for PublishError {
    fn from(error: EncodeError) -> Self {
        match error {
            EncodeError::TooLong { len, .. } => Self::TooLarge { len },
            EncodeError::Body(reason) => Self::Encode(reason),
            error => Self::Encode(error.to_string()),
        }
    }
}

/// Error of decoding a payload that is not of the expected type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the payload is not of the expected type: {0}")]
pub struct InvalidPayload(pub(super) String);

/// Error of subscribing. Nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SubscribeError {
    /// The pattern is not valid.
    #[error(transparent)]
    InvalidPattern(#[from] InvalidTopic),
    /// The name of the queue group is too long, or empty.
    #[error("a group name must have 1 to {GROUP_LEN_MAX} bytes, and this one has {len}")]
    Group {
        /// Length in bytes.
        len: usize,
    },
    /// The queue capacity is out of its range.
    #[error("the queue capacity must be 1 to {max} {what}, not {found}")]
    Queue {
        /// Messages or bytes.
        what: &'static str,
        /// Requested capacity.
        found: usize,
        /// Maximum capacity.
        max: usize,
    },
    /// No permission to subscribe to the pattern.
    #[error("{0}")]
    Forbidden(String),
    /// Maximum number of subscriptions reached.
    #[error("the maximum of {max} subscriptions is reached")]
    Full {
        /// Maximum number of subscriptions.
        max: usize,
    },
}

#[cfg(test)]
mod tests {
    use macula_core::wire::EncodeError;

    use super::PublishError;

    #[test]
    fn publish_error_names_encoding_failure_once() {
        let error = PublishError::from(EncodeError::Body("the time is too early".to_owned()));
        assert_eq!(error.to_string(), "the payload cannot be encoded: the time is too early");
    }

    #[test]
    fn publish_error_names_exceeded_limit_of_encoding() {
        let long = PublishError::from(EncodeError::TooLong { len: 9, max: 8 });
        assert_eq!(long, PublishError::TooLarge { len: 9 });
        let deep = EncodeError::TooDeep { max: 8 };
        assert_eq!(PublishError::Encode(deep.to_string()), deep.into());
    }
}
