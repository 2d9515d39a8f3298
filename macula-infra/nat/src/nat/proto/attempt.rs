//! State of one attempt to punch a hole.

use std::time::Duration;

use super::super::wire::{Candidates, Token};
use super::api::UdpPath;

/// Hop limit of each round, and the time until the next one in milliseconds.
pub(super) const ROUNDS: [(Option<u8>, u64); 8] = [
    (Some(2), 0),
    (Some(3), 20),
    (Some(5), 20),
    (None, 100),
    (None, 200),
    (None, 400),
    (None, 800),
    (None, 400),
];

/// Running attempt.
#[derive(Debug)]
pub(super) struct PunchAttempt {
    pub(super) token: Token,
    pub(super) stage: AttemptStage,
    pub(super) own: Candidates,
    pub(super) theirs: Candidates,
    /// Number of failed attempts before, as the offer has it.
    pub(super) failures: u32,
    /// True if this side dials.
    pub(super) dials: bool,
    pub(super) round: usize,
    /// Minimum time between rounds. The two sides may begin that much apart.
    pub(super) round_min: Duration,
    pub(super) learned: Vec<UdpPath>,
    pub(super) pongs: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AttemptStage {
    Offered,
    Pinging,
    Dialling,
}

impl PunchAttempt {
    pub(super) fn new(token: Token, own: Candidates, failures: u32) -> Self {
        Self {
            token,
            stage: AttemptStage::Offered,
            own,
            theirs: Candidates::default(),
            failures,
            dials: false,
            round: 0,
            round_min: Duration::ZERO,
            learned: Vec::new(),
            pongs: 0,
        }
    }

    /// Returns true while the pings with a hop limit are sent.
    pub(super) fn is_opening(&self) -> bool {
        self.round > 0 && ROUNDS.get(self.round).is_some_and(|(hops, _)| hops.is_some())
    }
}
