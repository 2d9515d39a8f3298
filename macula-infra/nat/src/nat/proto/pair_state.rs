//! State for each peer with a relayed connection.

use std::time::Instant;

use macula_core::rate_limit::{TokenBucket, TokenRate};

use super::super::wire::Candidates;
use super::attempt::{AttemptStage, PunchAttempt};

/// Rate limit of the attempts that one peer causes: eight at once, and then one in four seconds.
const REQUEST_RATE: TokenRate = TokenRate { per_s: 1, burst: 8 * REQUEST_COST };
const REQUEST_COST: u32 = 4;

/// Peer with a relayed connection.
#[derive(Debug, Default)]
pub(super) struct RelayedPair {
    pub(super) attempt: Option<PunchAttempt>,
    /// Number of consecutive failed attempts.
    pub(super) failures: u32,
    pub(super) begun_at: Option<Instant>,
    /// Rate limiter of the peer's offers, and of its requests for some.
    pub(super) request_limit: Option<TokenBucket>,
    /// Number of consecutive attempts for which a side had no capacity to probe ports.
    pub(super) postponed: u32,
    /// Addresses of this node in the last attempt.
    pub(super) offered: Option<Candidates>,
    pub(super) is_unsupported: bool,
}

/// Delay of the attempts with a peer whose punched paths have stalled soon.
#[derive(Debug, Clone, Copy)]
pub(super) struct Penalty {
    pub(super) stalls: u32,
    pub(super) until: Instant,
}

impl RelayedPair {
    pub(super) fn allows_request(&mut self, now: Instant) -> bool {
        let request_limit =
            self.request_limit.get_or_insert_with(|| TokenBucket::full(now, REQUEST_RATE));
        request_limit.take(now, REQUEST_RATE, REQUEST_COST).is_ok()
    }

    pub(super) fn is_dialling(&self) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.stage == AttemptStage::Dialling)
    }
}
