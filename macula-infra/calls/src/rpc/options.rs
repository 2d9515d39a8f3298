//! Options for advertising and calling a procedure.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::settings::secs;

use crate::names::{Balance, CallPolicy, CallTarget};
use crate::remote::Headers;

/// The longest metadata of a procedure, in bytes.
pub const METADATA_LEN_MAX: usize = 512;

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

impl CallOptions {
    /// Returns the target of a call that begins now. `name` is that under which the procedure is served.
    pub(super) fn target(&self, name: Arc<str>) -> CallTarget {
        CallTarget::new(name, self.within, self.headers.clone())
    }

    pub(super) fn policy(&self) -> CallPolicy {
        CallPolicy {
            balance: self.balance.clone(),
            attempts_max: self.attempts_max,
            hedges: self.hedges,
        }
    }
}

/// Sets an option, unless the value is its default.
pub(crate) fn set_unless_default<T: PartialEq>(option: &mut T, value: T, default: &T) {
    if value != *default {
        *option = value;
    }
}
