//! Wire format of streams. Wire types are separate from domain types, and only ever gain fields.
//!
//! The opener assigns the id of a stream. The other side may use the same id for a stream of its
//! own, so its frames carry the flag [`BACK`].

use std::borrow::Cow;

use macula_core::wire::{HeaderFlags, MessageKind};
use serde::{Deserialize, Serialize};

use crate::remote::{CallFailure, Headers};
use crate::rpc::proto::flow::CreditGrant;

/// The first of the kinds of frames that belong to streams.
pub const FIRST_KIND: u8 = 0x40;

/// Request for a stream: the body is a [`StreamOpenRequest`].
pub const OPEN: MessageKind = MessageKind(0x40);
/// Item of the stream: the body is the item itself.
pub const ITEM: MessageKind = MessageKind(0x41);
/// Further credit: the body is a [`CreditGrant`]. The first one accepts the stream. An empty one reports progress.
pub const CREDIT: MessageKind = MessageKind(0x42);
/// The opener has finished sending.
pub const FINISH: MessageKind = MessageKind(0x43);
/// End of the stream, from the side that serves it: the body is a [`StreamEnd`].
pub const END: MessageKind = MessageKind(0x44);
/// The opener has cancelled the stream.
pub const RESET: MessageKind = MessageKind(0x45);

/// A frame from the side that serves the stream.
pub const BACK: HeaderFlags = HeaderFlags(1);

/// Request for a stream to a procedure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamOpenRequest<'a> {
    /// Name under which the procedure is served.
    pub to: &'a str,
    /// Timeout of the caller for the whole stream, in milliseconds.
    pub within_ms: u64,
    /// Time without progress after which the caller ends the stream, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_ms: Option<u64>,
    /// Number of handlers that wait for this stream, each for the next one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub depth: Option<u8>,
    /// Initial credit of the other side.
    pub credit: CreditGrant,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headers: Option<Cow<'a, Headers>>,
}

/// End of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamEnd {
    /// Error of a failed stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<CallFailure>,
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use super::{CreditGrant, StreamEnd, StreamOpenRequest};
    use crate::remote::{CallError, CallErrorInternals as _, Headers};
    use crate::rpc::proto::flow::WINDOW;
    use data_encoding::HEXLOWER;
    use macula_core::wire::{Limits, from_body, to_body};
    use proptest::prelude::*;
    use serde::Serialize;

    fn golden<T: Serialize>(message: &T) -> String {
        HEXLOWER.encode(&to_body(message, 4096).unwrap())
    }

    #[test]
    fn stream_message_encodings_are_stable() {
        let headers = Headers::default().with("traceparent", "00-1-2-3").unwrap();
        let open = StreamOpenRequest {
            to: "!game.match",
            within_ms: 5000,
            idle_ms: None,
            depth: None,
            credit: WINDOW,
            headers: None,
        };
        let failure = CallError::Failed("no such player".to_owned()).to_wire();
        let all = [
            golden(&open),
            golden(&StreamOpenRequest { headers: Some(Cow::Owned(headers)), ..open }),
            golden(&CreditGrant { items: 32, bytes: 70_000 }),
            golden(&StreamEnd { failure: None }),
            golden(&StreamEnd { failure: Some(failure) }),
        ];
        insta::assert_snapshot!(all.join("\n"));
    }

    proptest! {
        #[test]
        fn decoding_random_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let limits = Limits::default();
            drop(from_body::<StreamOpenRequest<'_>>(&bytes, &limits));
            drop(from_body::<CreditGrant>(&bytes, &limits));
            drop(from_body::<StreamEnd>(&bytes, &limits));
        }
    }
}
