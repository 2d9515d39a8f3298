//! Errors of calls, which say whether the request may have been handled.

use std::time::Duration;

use macula_core::identity::NodeId;
use macula_core::topic::InvalidTopic;
use macula_infra_peers::pool::ConnectError;
use macula_infra_transport::lane::SendFrameError;
use macula_infra_transport::{CloseCode, Closed};

use super::wire::{CallFailure, code};

/// Reason why a call has no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The request was refused. It was not handled.
    #[error("refused: {0}")]
    Refused(CallRefusal),
    /// The actor cannot be reached now. The request was not handled.
    #[error("unavailable: {0}")]
    Unavailable(Unavailability),
    /// No response in time. The request may have been handled.
    #[error(
        "no response within {}; the request may have been handled",
        macula_core::clock::format_duration(*.within)
    )]
    TimedOut {
        /// Timeout of the call.
        within: Duration,
    },
    /// The call was interrupted while under way. The request may have been handled.
    #[error("the call was interrupted, and may have been handled: {0}")]
    Interrupted(Interruption),
    /// The handler returned an error, with this text. The request was handled.
    #[error("failed: {0}")]
    Failed(String),
    /// The handler panicked. The actor's supervisor starts it again.
    #[error("the handler panicked: see the log of its node")]
    RemotePanic,
    /// The request, the response or an item of a stream exceeds its maximum length. Such a request was
    /// not handled, and such an item was not sent.
    #[error("the {} has {len} bytes, and must have at most {max}", part_of_call(what))]
    TooLarge {
        /// `question`, `answer` or `item`.
        what: &'static str,
        /// Length in bytes.
        len: u64,
        /// Maximum length in bytes.
        max: u64,
    },
    /// The name of the procedure is not valid. The request was not sent.
    #[error(transparent)]
    InvalidName(#[from] InvalidTopic),
    /// The other node does not support the request, or the request cannot be encoded. It was not
    /// handled.
    #[error("not supported: {0}")]
    Unsupported(String),
    /// The response is not of the expected type, or cannot be encoded. The request was handled.
    #[error("invalid response: {0}")]
    NotUnderstood(String),
}

/// Reason why a request was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallRefusal {
    /// No capacity: the connection or a lane is full, or the caller has too many open requests.
    #[error("busy: {0}")]
    Busy(String),
    /// The provider has reached its limits, and is otherwise healthy.
    #[error("overloaded: {0}")]
    Overloaded(String),
    /// The access rules forbid the call.
    #[error("forbidden: {0}")]
    Forbidden(String),
}

/// Reason why an actor cannot be reached.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unavailability {
    /// No address of the node is known.
    #[error("no address of the node is known: set `mesh.seeds`, or add the node to `[peers]`")]
    NoAddress,
    /// The node could not be reached.
    #[error("the node cannot be reached: {0}")]
    Unreachable(String),
    /// Recent connection attempts failed. The next attempt follows after `retry_in`.
    #[error("recent connection attempts failed; next attempt in {}", macula_core::clock::format_duration(*.retry_in))]
    BackingOff {
        /// Time until the next attempt.
        retry_in: Duration,
    },
    /// The last calls to each provider of the name have failed. The next attempt follows after `retry_in`.
    #[error(
        "the last calls to each provider timed out or lost their connection; next attempt in {}",
        macula_core::clock::format_duration(*.retry_in)
    )]
    CircuitOpen {
        /// Time until the next attempt.
        retry_in: Duration,
    },
    /// The maximum number of connections of this node is reached.
    #[error(
        "this node has reached its maximum number of connections ({live} open, `pool.live_high` is {high})"
    )]
    Full {
        /// Current number of connections.
        live: usize,
        /// Maximum number of connections.
        high: usize,
    },
    /// The directory does not know which node serves the name.
    #[error("cannot find the node that serves the name: {0}")]
    NotFound(String),
    /// No provider of the procedure is known.
    #[error("no node provides {0:?}")]
    NoProvider(String),
    /// Nothing is served under the name.
    #[error("the node does not serve {0:?}")]
    NotServed(String),
    /// The access rules of this node do not allow the other node to serve the name.
    #[error("the node is not allowed to serve the name: {0}")]
    Unentitled(String),
    /// The actor is being restarted, or is down.
    #[error("the actor does not accept messages: {0}")]
    Absent(String),
    /// A part of this node is being restarted, or the node stops.
    #[error("this node is not ready: {0}")]
    NotReady(String),
    /// The local node has stopped and makes no more connections.
    #[error("this node has stopped")]
    Stopped,
}

/// Event that interrupted a call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Interruption {
    /// The connection was lost.
    #[error("the connection was lost: {0}")]
    ConnectionLost(String),
    /// The actor dropped the request, or ended before it responded.
    #[error("the actor dropped the request, or ended before it responded")]
    Dropped,
    /// The other side has ended the stream.
    #[error("the stream has ended")]
    Ended,
    /// The calling node has no memory for the response.
    #[error(
        "this node has no memory for the response: make fewer calls at once, or raise `transport.node_memory_mib_max`"
    )]
    NoMemory,
    /// The response was dropped, because the send queue of the connection was full.
    #[error("the response was dropped: the send queue of the connection was full")]
    Unsent,
}

/// Returns the word of the manual for a value of [`CallError::TooLarge`], whose own values are released.
fn part_of_call(what: &str) -> &str {
    match what {
        "question" => "request",
        "answer" => "response",
        other => other,
    }
}

impl CallError {
    /// Returns true if the request may have been handled although there is no response.
    #[must_use]
    pub const fn may_have_run(&self) -> bool {
        match self {
            Self::TimedOut { .. }
            | Self::Interrupted(_)
            | Self::Failed(_)
            | Self::RemotePanic
            | Self::NotUnderstood(_) => true,
            // Only a response shows that the handler has run. A constant function cannot compare
            // texts, and "question" and "item" have other lengths.
            Self::TooLarge { what, .. } => what.len() == "answer".len(),
            Self::Refused(_)
            | Self::Unavailable(_)
            | Self::InvalidName(_)
            | Self::Unsupported(_) => false,
        }
    }

    /// Returns the kind of error in one word, for the labels of counters.
    #[doc(hidden)]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Refused(CallRefusal::Overloaded(_)) => "overloaded",
            Self::Refused(_) => "refused",
            Self::Unavailable(_) => "unavailable",
            Self::TimedOut { .. } => "timed_out",
            Self::Interrupted(_) => "interrupted",
            Self::Failed(_) => "failed",
            Self::RemotePanic => "remote_panic",
            Self::TooLarge { .. } => "too_large",
            Self::InvalidName(_) => "invalid_name",
            Self::Unsupported(_) => "unsupported",
            Self::NotUnderstood(_) => "not_understood",
        }
    }

    /// Returns the error of a call whose last attempt failed with this one. No error hides that the request may have
    /// been handled, and a missing provider does not hide why another one refused the request.
    pub(crate) fn or_earlier(self, earlier: Option<Self>) -> Self {
        let rank = |error: &Self| (error.may_have_run(), !matches!(error, Self::Unavailable(_)));
        match earlier {
            Some(earlier) if rank(&earlier) > rank(&self) => earlier,
            _ => self,
        }
    }

    pub(crate) fn too_large(what: &'static str, len: usize, max: usize) -> Self {
        let wide = |of| u64::try_from(of).unwrap_or(u64::MAX);
        Self::TooLarge { what, len: wide(len), max: wide(max) }
    }

    /// Returns the error for a connection without capacity. Nothing was sent.
    pub(crate) fn queue_full(node: NodeId) -> Self {
        let reason = format!("the send queue to {} is full, and nothing was sent", node.short());
        Self::Refused(CallRefusal::Busy(reason))
    }

    /// Returns the error for a request that was not sent, because its connection had ended.
    pub(crate) fn unsent(closed: &Closed) -> Self {
        Self::Unavailable(Unavailability::Unreachable(closed.to_string()))
    }

    /// Returns the error for a request whose connection has ended.
    pub(crate) fn lost(closed: &Closed) -> Self {
        match closed {
            Closed::There(CloseCode::Unread) => Self::unsent(closed),
            Closed::There(CloseCode::Stopping) => Self::Interrupted(Interruption::ConnectionLost(
                "the other node is stopping".to_owned(),
            )),
            closed => Self::Interrupted(Interruption::ConnectionLost(closed.to_string())),
        }
    }
}

/// Methods of [`CallError`] for Macula's own crates.
#[doc(hidden)]
pub trait CallErrorInternals {
    /// Converts a failure from the wire. `timeout` is that of the caller.
    fn from_wire(failure: CallFailure, timeout: Duration) -> Self;

    /// Converts the error to its wire type.
    fn to_wire(&self) -> CallFailure;
}

impl CallErrorInternals for CallError {
    fn from_wire(failure: CallFailure, timeout: Duration) -> Self {
        let CallFailure { code, text, len, max } = failure;
        match code.as_str() {
            code::BUSY => Self::Refused(CallRefusal::Busy(text)),
            code::OVERLOADED => Self::Refused(CallRefusal::Overloaded(text)),
            code::FAILED => Self::Failed(text),
            code::FORBIDDEN => Self::Refused(CallRefusal::Forbidden(text)),
            code::NOT_SERVED => Self::Unavailable(Unavailability::NotServed(text)),
            code::ABSENT => Self::Unavailable(Unavailability::Absent(text)),
            code::EXPIRED => Self::TimedOut { within: timeout },
            code::PANIC => Self::RemotePanic,
            code::TOO_LARGE if text == "question" => Self::TooLarge { what: "question", len, max },
            code::TOO_LARGE => Self::TooLarge { what: "answer", len, max },
            code::UNSUPPORTED => Self::Unsupported(text),
            code::NOT_UNDERSTOOD => Self::NotUnderstood(text),
            code::UNSENT => Self::Interrupted(Interruption::Unsent),
            _ => Self::Interrupted(Interruption::Dropped),
        }
    }

    fn to_wire(&self) -> CallFailure {
        let (code, text) = match self {
            Self::Refused(CallRefusal::Busy(text)) => (code::BUSY, text.clone()),
            Self::Refused(CallRefusal::Overloaded(text)) => (code::OVERLOADED, text.clone()),
            Self::Refused(CallRefusal::Forbidden(text)) => (code::FORBIDDEN, text.clone()),
            Self::Failed(text) => (code::FAILED, text.clone()),
            Self::Unavailable(Unavailability::NotServed(name)) => (code::NOT_SERVED, name.clone()),
            Self::Unavailable(Unavailability::Absent(reason)) => (code::ABSENT, reason.clone()),
            Self::Unavailable(other) => (code::ABSENT, other.to_string()),
            Self::TimedOut { .. } => (code::EXPIRED, String::new()),
            Self::RemotePanic => (code::PANIC, String::new()),
            Self::TooLarge { what, .. } => (code::TOO_LARGE, (*what).to_owned()),
            Self::InvalidName(reason) => (code::UNSUPPORTED, reason.to_string()),
            Self::Unsupported(text) => (code::UNSUPPORTED, text.clone()),
            Self::Interrupted(Interruption::Unsent) => (code::UNSENT, String::new()),
            Self::Interrupted(_) => (code::DROPPED, String::new()),
            Self::NotUnderstood(text) => (code::NOT_UNDERSTOOD, text.clone()),
        };
        let (len, max) = match self {
            Self::TooLarge { len, max, .. } => (*len, *max),
            _ => (0, 0),
        };
        CallFailure { code: code.to_owned(), text, len, max }
    }
}

impl From<ConnectError> for CallError {
    fn from(error: ConnectError) -> Self {
        Self::Unavailable(match error {
            ConnectError::NoAddress => Unavailability::NoAddress,
            ConnectError::BackingOff { retry_in } => Unavailability::BackingOff { retry_in },
            ConnectError::Full { live, high } => Unavailability::Full { live, high },
            ConnectError::Failed { why: reason } => Unavailability::Unreachable(reason),
            ConnectError::NotReady(reason) => Unavailability::NotReady(reason.to_owned()),
            other => Unavailability::Unreachable(other.to_string()),
        })
    }
}

impl From<SendFrameError> for CallError {
    /// Returns the error for a request that was not sent.
    fn from(error: SendFrameError) -> Self {
        match error {
            SendFrameError::Closed(closed) => Self::unsent(&closed),
            SendFrameError::Encode(error) => Self::Unsupported(error.to_string()),
            error @ SendFrameError::Full { .. } => {
                Self::Refused(CallRefusal::Busy(error.to_string()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CallError, CallErrorInternals as _, CallRefusal, Interruption, Unavailability};
    use std::time::Duration;

    #[test]
    fn call_errors_round_trip_over_the_wire() {
        let within = Duration::from_secs(5);
        let told = [
            CallError::Refused(CallRefusal::Busy("full".to_owned())),
            CallError::Refused(CallRefusal::Overloaded("3 run".to_owned())),
            CallError::Refused(CallRefusal::Forbidden("no role".to_owned())),
            CallError::Failed("no such player".to_owned()),
            CallError::Unavailable(Unavailability::NotServed("a/b".to_owned())),
            CallError::Unavailable(Unavailability::Absent("not running".to_owned())),
            CallError::TimedOut { within },
            CallError::Interrupted(Interruption::Dropped),
            CallError::Interrupted(Interruption::Unsent),
            CallError::RemotePanic,
            CallError::TooLarge { what: "question", len: 9, max: 8 },
            CallError::TooLarge { what: "answer", len: 9, max: 8 },
            CallError::Unsupported("a map".to_owned()),
            CallError::NotUnderstood("too deep".to_owned()),
        ];
        for error in told {
            assert_eq!(CallError::from_wire(error.to_wire(), within), error);
        }
        let absent = CallError::Unavailable(Unavailability::Stopped);
        let told = CallError::from_wire(absent.to_wire(), within);
        assert!(matches!(told, CallError::Unavailable(Unavailability::Absent(_))), "{told:?}");
    }

    #[test]
    fn may_have_run_is_false_for_refused_requests() {
        let too_large = |what| CallError::TooLarge { what, len: 9, max: 8 };
        assert!(!too_large("question").may_have_run());
        assert!(too_large("answer").may_have_run());
        assert!(!CallError::Refused(CallRefusal::Busy(String::new())).may_have_run());
        assert!(CallError::TimedOut { within: Duration::ZERO }.may_have_run());
    }

    #[test]
    fn call_error_names_the_part_that_is_too_large() {
        for (what, part) in [("question", "request"), ("answer", "response"), ("item", "item")] {
            let text = format!("the {part} has 9 bytes, and must have at most 8");
            assert_eq!(CallError::too_large(what, 9, 8).to_string(), text);
        }
    }
}
