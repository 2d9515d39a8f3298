//! Error of a request for a connection.

use std::time::Duration;

/// Reason why there is no connection to a peer now. Nothing was sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// No address of the peer is known.
    #[error("no address of the node is known: set `mesh.seeds`, or add the node to `[peers]`")]
    NoAddress,
    /// Recent attempts to connect to the peer failed, and the backoff has not ended.
    #[error("recent connection attempts failed; next attempt in {}", macula_core::clock::format_duration(*.retry_in))]
    BackingOff {
        /// Time until the next attempt.
        retry_in: Duration,
    },
    /// The pool is full, and no connection can be evicted.
    #[error(
        "the maximum number of connections is reached ({live} open, `pool.live_high` is {high})"
    )]
    Full {
        /// Current number of connections.
        live: usize,
        /// Maximum number of connections.
        high: usize,
    },
    /// No address of the peer led to a connection.
    #[error("{why}")]
    Failed {
        /// Reason of the last failure.
        why: String,
    },
    /// The pool cannot respond now.
    #[error("{0}")]
    NotReady(&'static str),
}
