//! Options for advertising and calling a procedure.

use std::time::Duration;

use bytes::Bytes;
use macula_core::settings::secs;
use macula_core::wire::{Limits, from_body, to_body};
use serde::{Deserialize, Serialize};

use super::proto::balance::Balance;
use crate::remote::Headers;

/// The longest metadata of a procedure, in bytes.
pub const METADATA_LEN_MAX: usize = 512;

/// Maximum length of a provider's description in the directory, in bytes.
const DESCRIPTION_LEN_MAX: usize = 1_024;

macula_core::settings! {
    /// Options for advertising a procedure.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Options {
        /// True if a request may be handled more than once. Callers may then retry after a failure, and
        /// try a second provider when the first is slow.
        pub idempotent: bool = false;
        /// Maximum number of calls handled at the same time, at least one. An actor handles one.
        /// One calling node has at most seven eighths of the places, and gets no more than an eighth
        /// while calls of other nodes wait. If handlers of the procedure make calls themselves, each depth of nested
        /// calls has this number of places, and its own queue.
        pub concurrency_max: usize = 256;
        /// Maximum number of queued calls. Further ones are refused as overloaded. In a full queue, a
        /// call of a node below its share, an eighth, replaces one of the node with the most calls. For
        /// an actor, the limit of its mailbox applies.
        pub queue_max: usize = 1_024;
        /// Metadata of this provider for callers, at most [`METADATA_LEN_MAX`] bytes.
        pub metadata: Bytes = Bytes::new();
    }
}

macula_core::settings! {
    /// Options for calling a procedure.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct CallOptions {
        /// Timeout of the whole call. A call made by a handler has at most the remaining time of the
        /// call that it answers. For a stream, the limit of its opening and of the time without progress.
        pub within: Duration = secs(5);
        /// Headers of the request.
        pub headers: Headers = Headers::default();
        /// Load balancing over the providers.
        pub balance: Balance = Balance::PowerOfTwo;
        /// Maximum number of providers that are tried, one after the other. Providers that are not reached, no longer
        /// serve the procedure or cannot decode the request do not count.
        pub attempts_max: usize = 3;
        /// True if a slow call is also sent to a second provider. Slow means longer than 95 % of the
        /// recent calls, or than a second while few were made. Applies only if all providers are
        /// idempotent. A call with a [`Balance::Sticky`] key goes to a second provider only if the first is silent.
        pub hedges: bool = true;
    }
}

/// Description of a provider in the directory. The type only ever gains fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Description {
    #[serde(default)]
    pub(super) idempotent: bool,
    #[serde(default)]
    pub(super) metadata: Bytes,
}

impl Description {
    /// Encodes the description. Returns `None` if it is too long.
    pub(super) fn encode(&self) -> Option<Bytes> {
        to_body(self, DESCRIPTION_LEN_MAX).ok()
    }

    /// Decodes the description of a provider. If it cannot be decoded, the provider counts as not
    /// idempotent.
    pub(super) fn decode(bytes: &[u8]) -> Self {
        from_body(bytes, &Limits::for_body(DESCRIPTION_LEN_MAX)).unwrap_or_default()
    }
}

/// Sets an option, unless the value is its default.
pub(super) fn set_unless_default<T: PartialEq>(option: &mut T, value: T, default: &T) {
    if value != *default {
        *option = value;
    }
}

#[cfg(test)]
mod tests {
    use super::Description;
    use bytes::Bytes;
    use data_encoding::HEXLOWER;

    #[test]
    fn provider_description_encoding_is_stable() {
        let said = Description { idempotent: true, metadata: Bytes::from_static(b"eu") };
        let bytes = said.encode().unwrap();
        insta::assert_snapshot!(HEXLOWER.encode(&bytes));
        assert_eq!(Description::decode(&bytes), said);
        for nonsense in [&b""[..], b"\xff", b"hello", &[0xc6; 2000]] {
            assert_eq!(Description::decode(nonsense), Description::default());
        }
    }
}
