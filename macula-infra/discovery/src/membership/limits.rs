//! Rate limits of peers, and counters of rejected messages.
//!
//! The cost of a message follows from its length, and is known before the message is decoded. So a
//! flood costs this node no signature verification.

use std::time::Instant;

use macula_core::identity::NodeId;
use macula_core::rate_limit::{FullTablePolicy, PeerRateLimiter, TokenRate};

use super::config::Config;
use super::wire::{InvalidMessage, InvalidPresence};

/// Maximum number of peers with a stored rate limiter.
const PEERS_MAX: usize = 16_384;

/// Number of bytes that cost as much as a message: about the length of a node record.
const UNIT_LEN: usize = 256;

/// Reason why a message was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum GossipRejection {
    /// Sender over its rate limit.
    #[error("the sender exceeded its rate limit")]
    Flood,
    /// Message that cannot be decoded, or has a record without a valid signature.
    #[error(transparent)]
    Invalid(#[from] InvalidMessage),
}

/// Numbers of rejected messages since the node started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RejectedMessages {
    /// Messages over the rate limit of their senders.
    pub flood: u64,
    /// Messages with a node record that its node has not signed.
    pub forged: u64,
    /// Messages that could not be decoded, or exceeded a limit.
    pub malformed: u64,
}

/// Rate limits of peers, and the numbers of rejected messages.
#[derive(Debug)]
pub(super) struct Limits {
    peers: PeerRateLimiter<NodeId>,
    rejected: RejectedMessages,
}

impl Limits {
    pub(super) fn new(config: &Config) -> Self {
        let rate = TokenRate { per_s: config.peer_rate_per_s, burst: config.peer_burst };
        let peers = PeerRateLimiter::new(rate, PEERS_MAX, FullTablePolicy::Evict);
        Self { peers, rejected: RejectedMessages::default() }
    }

    /// Charges a peer for a message of `len` bytes.
    ///
    /// # Errors
    ///
    /// [`GossipRejection::Flood`].
    pub(super) fn admit(
        &mut self,
        now: Instant,
        peer: NodeId,
        len: usize,
    ) -> Result<(), GossipRejection> {
        let cost = u32::try_from(1 + len / UNIT_LEN).unwrap_or(u32::MAX);
        self.peers.take(now, peer, cost).map_err(|_later| GossipRejection::Flood)
    }

    /// Removes the buckets of unknown nodes, and returns the number of the remaining ones.
    pub(super) fn retain(&mut self, is_known: &dyn Fn(NodeId) -> bool) -> usize {
        self.peers.retain(|node| is_known(*node));
        self.peers.peer_count()
    }

    /// Counts a rejection, and returns its metric label.
    pub(super) const fn count(&mut self, rejection: &GossipRejection) -> &'static str {
        match rejection {
            GossipRejection::Flood => {
                self.rejected.flood += 1;
                "flood"
            }
            GossipRejection::Invalid(InvalidMessage::Presence(InvalidPresence::Signature(_))) => {
                self.rejected.forged += 1;
                "forged"
            }
            GossipRejection::Invalid(_) => {
                self.rejected.malformed += 1;
                "malformed"
            }
        }
    }

    pub(super) const fn rejected(&self) -> RejectedMessages {
        self.rejected
    }
}

#[cfg(test)]
mod tests {
    use super::{GossipRejection, Limits, PEERS_MAX, UNIT_LEN};
    use crate::membership::Config;
    use macula_core::clock::{Clock as _, TokioClock};
    use macula_core::identity::{Keypair, NodeId};
    use std::time::Duration;

    fn node(number: u32) -> NodeId {
        let mut seed = [3; 32];
        seed[..4].copy_from_slice(&number.to_be_bytes());
        Keypair::from_seed(seed).node_id()
    }

    #[test]
    fn rate_limit_applies_only_to_flooding_peer() {
        let config = Config { peer_rate_per_s: 10, peer_burst: 100, ..Config::default() };
        let (mut limits, now) = (Limits::new(&config), TokioClock.now());
        let taken = (0..1_000).filter(|_| limits.admit(now, node(1), 40).is_ok()).count();
        assert_eq!(taken, 100);
        assert_eq!(limits.admit(now, node(2), 40), Ok(()));
        // The peer may send again, at its rate. Long messages cost more.
        let later = now + Duration::from_secs(1);
        assert_eq!(limits.admit(later, node(1), 9 * UNIT_LEN - 1), Ok(()));
        assert_eq!(limits.admit(later, node(1), UNIT_LEN), Err(GossipRejection::Flood));
    }

    #[test]
    fn rate_limit_keeps_flooding_peer_when_peer_limit_is_reached() {
        let config = Config { peer_rate_per_s: 1, peer_burst: 2, ..Config::default() };
        let (mut limits, now) = (Limits::new(&config), TokioClock.now());
        let (flooder, late) = (node(0), now + Duration::from_secs(2));
        for number in 1..=u32::try_from(PEERS_MAX).unwrap() {
            limits.admit(now, node(number), 0).unwrap();
        }
        // No bucket is full yet, so a further peer replaces another one.
        limits.admit(now, node(u32::MAX), 0).unwrap();
        assert_eq!(limits.peers.peer_count(), PEERS_MAX);
        while limits.admit(late, flooder, 0).is_ok() {}
        for number in 0..9 {
            limits.admit(late, node(1_000_000 + number), 0).unwrap();
            assert!(limits.peers.peer_count() <= PEERS_MAX);
        }
        assert_eq!(limits.admit(late, flooder, 0), Err(GossipRejection::Flood));
    }
}
