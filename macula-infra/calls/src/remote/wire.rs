//! Wire format of calls. Wire types are separate from domain types, and only ever gain fields.

use std::borrow::Cow;

use macula_core::supervision::ExitReason;
use macula_core::wire::{HeaderFlags, MessageKind};
use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;

use super::headers::Headers;

/// Maximum length of an urgent request, in bytes. A longer one would delay the other frames of the control lane.
pub(super) const URGENT_LEN_MAX: usize = 4 << 10;

/// The first of the kinds of frames that belong to calls.
pub const FIRST_KIND: u8 = 0x10;

/// Request: the body is a [`CallRequest`].
pub const CALL: MessageKind = MessageKind(0x10);
/// Response: the body is the response itself.
pub const REPLY: MessageKind = MessageKind(0x11);
/// Error in place of a response: the body is a [`CallFailure`].
pub const FAILURE: MessageKind = MessageKind(0x12);
/// Cancellation of a request by the caller.
pub const CANCEL: MessageKind = MessageKind(0x13);
/// Request to monitor a served actor: the body is a [`MonitorRequest`].
pub const MONITOR: MessageKind = MessageKind(0x14);
/// Confirmation of a monitor: the body is a [`MonitorConfirmation`].
pub const MONITORING: MessageKind = MessageKind(0x15);
/// Removal of a monitor.
pub const DEMONITOR: MessageKind = MessageKind(0x16);
/// End of a monitored actor: the body is a [`MonitorNotification`].
pub const DOWN: MessageKind = MessageKind(0x17);
/// Beginning or end of the sender's drain: the body is a [`DrainNotice`]. The peer confirms it with an empty [`REPLY`].
pub const DRAIN: MessageKind = MessageKind(0x18);

/// The frame holds only metadata, and the body follows on the same stream.
pub const BULK: HeaderFlags = HeaderFlags(1);

/// Request to a served actor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallRequest<'a> {
    /// Name under which the actor is served.
    pub to: &'a str,
    /// Timeout of the caller in milliseconds.
    pub within_ms: u64,
    /// Body of the request. Empty if the body is on a stream of its own.
    #[serde(borrow)]
    pub body: &'a Bytes,
    /// Length of a body on its own stream, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bulk_len: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headers: Option<Cow<'a, Headers>>,
    /// Number of handlers that wait for this call, each for the next one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub depth: Option<u8>,
}

/// Notice whether the sender drains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainNotice {
    pub is_draining: bool,
}

/// Metadata of a response on its own stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BulkReply {
    pub bulk_len: u64,
}

/// Error in place of a response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallFailure {
    /// Code from the list below. An unknown code counts as an interruption.
    pub code: String,
    /// Details, for people.
    #[serde(default)]
    pub text: String,
    /// Length that was too large, in bytes.
    #[serde(default)]
    pub len: u64,
    /// Maximum length, in bytes.
    #[serde(default)]
    pub max: u64,
}

impl CallFailure {
    /// Upper bound of the bytes that an encoded failure has beside its text.
    const OVERHEAD_LEN: usize = 128;

    /// Cuts the text so that the failure fits into a frame. The error of a handler can quote its whole input.
    pub(crate) fn within(self, frame_len_max: usize) -> Self {
        let text_len_max = frame_len_max.saturating_sub(Self::OVERHEAD_LEN);
        if self.text.len() <= text_len_max {
            return self;
        }

        let text = macula_core::escape::truncated(&self.text, text_len_max).into_owned();
        Self { text, ..self }
    }
}

/// Values of [`CallFailure::code`].
pub mod code {
    pub const BUSY: &str = "busy";
    pub const OVERLOADED: &str = "overloaded";
    pub const FAILED: &str = "failed";
    pub const FORBIDDEN: &str = "forbidden";
    pub const NOT_SERVED: &str = "not_served";
    pub const ABSENT: &str = "absent";
    pub const EXPIRED: &str = "expired";
    pub const PANIC: &str = "panic";
    pub const DROPPED: &str = "dropped";
    pub const TOO_LARGE: &str = "too_large";
    pub const UNSUPPORTED: &str = "unsupported";
    pub const NOT_UNDERSTOOD: &str = "not_understood";
    pub const UNSENT: &str = "unsent";
}

/// Request to monitor an actor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MonitorRequest {
    pub to: String,
    /// Incarnation to monitor; `None` for the current one.
    #[serde(default)]
    pub incarnation: Option<u64>,
}

/// Confirmation of a monitor, with the monitored incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MonitorConfirmation {
    pub incarnation: u64,
}

/// Notification that a monitored incarnation has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MonitorNotification {
    pub incarnation: u64,
    /// Kind of the exit reason; `None` if it is no longer known.
    #[serde(default)]
    pub kind: Option<String>,
    /// The reason in words.
    #[serde(default)]
    pub reason: String,
}

impl MonitorNotification {
    /// Returns the notification for an exit reason. `None` if the reason is no longer known.
    pub fn new(incarnation: u64, reason: Option<&ExitReason>) -> Self {
        Self {
            incarnation,
            kind: reason.map(|reason| reason.kind().to_owned()),
            reason: reason.map(ToString::to_string).unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use super::{
        BulkReply, CallFailure, CallRequest, Headers, MonitorConfirmation, MonitorNotification,
        MonitorRequest, code,
    };
    use data_encoding::HEXLOWER;
    use macula_core::wire::{Limits, from_body, to_body};
    use serde::{Deserialize, Serialize};
    use serde_bytes::Bytes;

    fn golden<T: Serialize>(message: &T) -> String {
        HEXLOWER.encode(&to_body(message, 4096).unwrap())
    }

    #[test]
    fn call_message_encodings_are_stable() {
        let to = "workload/scoreboard";
        let body = Bytes::new(&[1, 2, 3]);
        let call =
            CallRequest { to, within_ms: 5000, body, bulk_len: None, headers: None, depth: None };
        let headers = Headers::default().with("traceparent", "00-1-2-3").unwrap();
        let failure =
            CallFailure { code: code::BUSY.to_owned(), text: "full".to_owned(), len: 1, max: 2 };
        let ended = MonitorNotification {
            incarnation: 3,
            kind: Some("panic".to_owned()),
            reason: "oops".to_owned(),
        };
        let all = [
            golden(&call),
            golden(&CallRequest { body: Bytes::new(&[]), bulk_len: Some(1 << 20), ..call.clone() }),
            golden(&BulkReply { bulk_len: 1 << 20 }),
            golden(&failure),
            golden(&MonitorRequest { to: to.to_owned(), incarnation: Some(3) }),
            golden(&MonitorConfirmation { incarnation: 3 }),
            golden(&ended),
            golden(&CallRequest { headers: Some(Cow::Owned(headers)), ..call }),
        ];
        insta::assert_snapshot!(all.join("\n"));
    }

    #[test]
    fn call_messages_are_compatible_with_older_and_newer_versions() {
        #[derive(Serialize, Deserialize)]
        struct NewerCall<'a> {
            to: &'a str,
            within_ms: u64,
            #[serde(borrow)]
            body: &'a Bytes,
            priority: u8,
        }
        #[derive(Serialize)]
        struct OlderFailure {
            code: String,
        }
        let newer = NewerCall { to: "a", within_ms: 1, body: Bytes::new(b"x"), priority: 3 };
        let bytes = to_body(&newer, 4096).unwrap();
        let read: CallRequest<'_> = from_body(&bytes, &Limits::default()).unwrap();
        assert_eq!((read.to, read.within_ms, read.bulk_len), ("a", 1, None));
        let bytes = to_body(&OlderFailure { code: "busy".to_owned() }, 4096).unwrap();
        let read: CallFailure = from_body(&bytes, &Limits::default()).unwrap();
        assert_eq!((read.code.as_str(), read.max), ("busy", 0));
    }
}
