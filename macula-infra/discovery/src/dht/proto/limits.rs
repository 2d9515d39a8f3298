//! Rate limits and penalties of peers.
//!
//! Each peer has a token bucket, and pays for each operation with its
//! [cost](crate::dht::wire::KademliaRpc::cost). A peer that lies, or repeatedly exceeds its rate,
//! collects penalty points, which decay with time. A peer with too many points is ignored for a
//! while, and longer each time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_core::rate_limit::{FullTablePolicy, PeerRateLimiter, TokenRate};
use macula_core::settings::{DAY, HOUR, InvalidValue, Settings as _, check_range, ms, secs};

use super::requests::Misbehaviour;
use crate::dht::signed::ContentRejected;

/// Time without requests after which a peer is forgotten, unless it was ever ignored.
const IDLE_MAX: Duration = HOUR;

macula_core::settings! {
    /// Limits for requests of other nodes.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Config in "limits." {
        /// Rate limit of one peer, in lookups in the routing table a second. Beyond it, the node
        /// responds that it is busy.
        pub rate_per_s: u32 = 20_000, 1..=1_000_000;
        /// Maximum burst of one peer, in lookups in the routing table.
        pub burst: u32 = 40_000, 1..=10_000_000;
        /// Maximum number of peers whose rates and penalties are remembered.
        pub peers_max: usize = 4_096, 1..=1_000_000, internal;
        /// Number of penalty points with which a peer is ignored.
        pub demerits_max: u32 = 100, 1..=1_000_000, internal;
        /// Time after which one penalty point is removed.
        pub pardon_every: Duration = secs(6), ms(1)..=HOUR, internal;
        /// Time for which a peer is ignored that sends invalid data or too many requests. Doubles
        /// each further time, up to `ignored_max`.
        pub ignored_for: Duration = secs(600), secs(1)..=DAY * 30;
        /// Maximum time for which a peer is ignored.
        pub ignored_max: Duration = DAY, secs(1)..=DAY * 30;
    }
}

impl Config {
    pub(super) const fn rate(&self) -> TokenRate {
        TokenRate { per_s: self.rate_per_s, burst: self.burst }
    }

    /// Checks that the values are in range and consistent.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()?;
        check_range("limits.ignored_for", self.ignored_for, secs(1), self.ignored_max)
    }
}

/// Misbehaviour for which a peer is penalized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DhtPenaltyReason {
    /// The peer exceeded its rate limit.
    Flood,
    /// The peer sent data that cannot be decoded.
    Malformed,
    /// The peer's response does not match the request.
    WrongResponse,
    /// The peer sent a record or provider with an invalid signature, or one that belongs under
    /// another key.
    Forged,
    /// The peer returned a record that has expired, or is older than that of others. Nodes that
    /// were unreachable for a while do so, too.
    Stale,
}

impl DhtPenaltyReason {
    /// Returns true if no honest node commits the offence. A node that was unreachable may return stale
    /// records.
    #[must_use]
    pub const fn is_deliberate(self) -> bool {
        !matches!(self, Self::Stale)
    }

    /// Returns the penalty points.
    #[must_use]
    pub const fn penalty(self) -> u32 {
        match self {
            Self::Flood | Self::Stale => 1,
            Self::Malformed => 20,
            Self::WrongResponse => 25,
            Self::Forged => 50,
        }
    }

    /// Returns the offence of sending a refused record, if any. Clocks may differ, and a newer
    /// record may arrive first, but no honest node sends one that is never valid.
    #[must_use]
    pub const fn of(refusal: &ContentRejected) -> Option<Self> {
        match refusal {
            ContentRejected::Forged | ContentRejected::WrongKey { .. } => Some(Self::Forged),
            ContentRejected::Malformed(_)
            | ContentRejected::OtherRealm
            | ContentRejected::Oversized(_)
            | ContentRejected::TooManyAddresses { .. } => Some(Self::Malformed),
            ContentRejected::FromTheFuture { .. }
            | ContentRejected::Expired { .. }
            | ContentRejected::LivesTooLong { .. }
            | ContentRejected::Invalid(_)
            | ContentRejected::SequenceTooHigh { .. }
            | ContentRejected::Forbidden(_) => None,
        }
    }

    /// Returns the offence of a refused response. Expired data counts too: no node must store it.
    #[must_use]
    pub const fn of_refused_response(refusal: &ContentRejected) -> Option<Self> {
        match refusal {
            ContentRejected::Expired { .. } => Some(Self::Stale),
            other => Self::of(other),
        }
    }

    /// Returns the offence of an invalid response.
    #[must_use]
    pub const fn of_misbehaviour(misbehaviour: Misbehaviour) -> Self {
        match misbehaviour {
            Misbehaviour::Malformed => Self::Malformed,
            Misbehaviour::UnknownRequest
            | Misbehaviour::WrongPeer
            | Misbehaviour::WrongCount { .. }
            | Misbehaviour::WrongKind => Self::WrongResponse,
        }
    }
}

/// Admission decision for an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum DhtAdmission {
    /// The operation is executed.
    Admitted,
    /// The peer exceeds its rate limit.
    Busy {
        /// Time until enough tokens are available.
        retry_in: Duration,
    },
    /// The peer is ignored.
    Ignored {
        /// Remaining time.
        left: Duration,
    },
}

#[derive(Debug)]
struct DhtPeerQuota {
    penalty_points: u32,
    decayed_at: Instant,
    ignored_until: Option<Instant>,
    times_ignored: u32,
    seen_at: Instant,
}

/// Rate limits and penalties of the known peers.
#[derive(Debug)]
pub struct Limits {
    config: Config,
    /// Token buckets of some of `peers`. A bucket is removed with its peer, so this table is never full.
    rates: PeerRateLimiter<NodeId>,
    peers: BTreeMap<NodeId, DhtPeerQuota>,
    /// Peers in order of their last activity, least recent first.
    order: BTreeSet<(Instant, NodeId)>,
}

impl Limits {
    /// Creates limits without known peers.
    #[must_use]
    pub const fn new(config: Config) -> Self {
        let rates = PeerRateLimiter::new(config.rate(), config.peers_max, FullTablePolicy::Evict);
        Self { config, rates, peers: BTreeMap::new(), order: BTreeSet::new() }
    }

    /// Decides on an operation of a peer, which pays its cost.
    pub fn admit(&mut self, now: Instant, id: NodeId, cost: u32) -> DhtAdmission {
        if let Some(left) = self.ignored(now, id) {
            return DhtAdmission::Ignored { left };
        }

        // The operation counts as activity of the peer.
        self.quota_mut(now, id);
        match self.rates.take(now, id, cost) {
            Ok(()) => DhtAdmission::Admitted,
            Err(retry_in) => {
                self.penalize(now, id, DhtPenaltyReason::Flood);
                DhtAdmission::Busy { retry_in }
            }
        }
    }

    /// Penalizes a peer. Returns true if the peer is ignored from now on.
    pub fn penalize(&mut self, now: Instant, id: NodeId, offence: DhtPenaltyReason) -> bool {
        let config = self.config;
        let peer = self.quota_mut(now, id);
        peer.penalty_points = peer.penalty_points.saturating_add(offence.penalty());
        if peer.penalty_points < config.demerits_max || peer.ignored_until.is_some() {
            return false;
        }

        peer.times_ignored = peer.times_ignored.saturating_add(1);
        let wait = exponential_delay(config.ignored_for, config.ignored_max, peer.times_ignored);
        peer.ignored_until = Some(now + wait);
        peer.penalty_points = 0;
        true
    }

    /// Returns the time for which a peer is still ignored; `None` if it is not ignored.
    #[must_use]
    pub fn ignored(&self, now: Instant, id: NodeId) -> Option<Duration> {
        let until = self.peers.get(&id)?.ignored_until?;
        Some(until.saturating_duration_since(now)).filter(|left| !left.is_zero())
    }

    /// Returns the current penalty points of a peer.
    #[must_use]
    pub fn penalty_points(&self, now: Instant, id: NodeId) -> u32 {
        self.peers
            .get(&id)
            .map_or(0, |peer| peer.penalty_points.saturating_sub(self.decayed_points(now, peer)))
    }

    /// Returns the number of known peers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.peers.len()
    }

    /// Returns true if no peer is known.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    fn decayed_points(&self, now: Instant, peer: &DhtPeerQuota) -> u32 {
        let interval = self.config.pardon_every.as_millis().max(1);
        let past = now.saturating_duration_since(peer.decayed_at).as_millis();
        u32::try_from(past / interval).unwrap_or(u32::MAX)
    }

    /// Returns the state of a peer, updated to `now`.
    fn quota_mut(&mut self, now: Instant, id: NodeId) -> &mut DhtPeerQuota {
        match self.peers.get(&id) {
            Some(peer) => {
                self.order.remove(&(peer.seen_at, id));
            }
            None => self.evict_if_full(now),
        }
        self.order.insert((now, id));

        let decayed_points = self.peers.get(&id).map_or(0, |peer| self.decayed_points(now, peer));
        let peer = self.peers.entry(id).or_insert_with(|| DhtPeerQuota {
            penalty_points: 0,
            decayed_at: now,
            ignored_until: None,
            times_ignored: 0,
            seen_at: now,
        });

        peer.penalty_points = peer.penalty_points.saturating_sub(decayed_points);
        // Advance by whole intervals, so that the rest of an interval counts for the next point.
        peer.decayed_at += self.config.pardon_every.saturating_mul(decayed_points);
        peer.ignored_until = peer.ignored_until.filter(|until| *until > now);
        peer.seen_at = now;
        peer
    }

    fn remove(&mut self, (seen_at, id): (Instant, NodeId)) {
        self.order.remove(&(seen_at, id));
        self.peers.remove(&id);
        self.rates.remove(&id);
    }

    /// Removes idle peers. A peer that was ever ignored is remembered for twice `ignored_max`.
    fn forget_idle(&mut self, now: Instant) {
        let idle = |seen_at: &Instant| now.saturating_duration_since(*seen_at);
        let is_over = |(seen_at, id): &&(Instant, NodeId)| {
            let was_ignored = self.peers.get(id).is_some_and(|peer| peer.times_ignored > 0);
            !was_ignored || idle(seen_at) >= self.config.ignored_max * 2
        };
        let over = self.order.iter().take_while(|(seen_at, _)| idle(seen_at) >= IDLE_MAX);
        for entry in over.filter(is_over).copied().collect::<Vec<_>>() {
            self.remove(entry);
        }
    }

    /// Removes the least recently seen peer, if possible one that is not ignored.
    fn evict_if_full(&mut self, now: Instant) {
        self.forget_idle(now);
        if self.peers.len() < self.config.peers_max.max(1) {
            return;
        }

        let harmless = |id: &NodeId| self.ignored(now, *id).is_none();
        let longest = self.order.iter().find(|(_, id)| harmless(id)).or_else(|| self.order.first());
        if let Some(entry) = longest.copied() {
            self.remove(entry);
        }
    }
}

#[cfg(test)]
mod tests;
