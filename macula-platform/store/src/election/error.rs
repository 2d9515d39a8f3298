//! Errors of elections.

use macula_core::clock::format_duration;

use super::leadership::FencingToken;
use super::limits::NAME_LEN_MAX;
use crate::kv;

/// Error of an election.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The name is not valid. Nothing was done.
    #[error(
        "{0:?} is not a valid election name: 1 to {NAME_LEN_MAX} bytes are allowed, and no control characters"
    )]
    Name(String),
    /// The TTL is out of its range. Nothing was done.
    #[error("`ttl_ms` must be from 1000 to 3600000, and is {0}")]
    Ttl(u64),
    /// A singleton would have too long to stop. Nothing was done.
    #[error(
        "`shutdown` is {}, and must be at most half of the TTL of {}",
        format_duration(*.shutdown), format_duration(*.ttl)
    )]
    Shutdown {
        /// Configured shutdown time.
        shutdown: std::time::Duration,
        /// The TTL.
        ttl: std::time::Duration,
    },
    /// The node has the maximum number of candidacies. Nothing was done.
    #[error("the node already has {0} candidacies, and no more are allowed")]
    TooMany(usize),
    /// The cluster has not answered, or has rejected the request.
    #[error(transparent)]
    Kv(#[from] kv::Error),
}

/// Error of a token that is not the last one any more. Nothing was done under it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "token {token} is stale: {}",
    .newest.map_or_else(|| "there is no leader".to_owned(), |token| format!("{token} has been seen"))
)]
pub struct Stale {
    /// The token.
    pub token: FencingToken,
    /// A newer token, if one is known. Otherwise there is no leader.
    pub newest: Option<FencingToken>,
}

/// Error of a guarded write.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GuardError {
    /// The writer leads no more. Nothing was done.
    #[error(transparent)]
    Stale(#[from] Stale),
    /// The `otherwise` branch may only read, because it also runs for deposed leaders. Nothing was
    /// done.
    #[error("the `otherwise` branch of a guarded transaction may only contain `get`")]
    Otherwise,
    /// The cluster has not answered, or has rejected the request.
    #[error(transparent)]
    Kv(#[from] kv::Error),
}
