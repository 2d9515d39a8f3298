//! A node and a peer with a relayed connection: when they make an attempt, and what follows from its end.

use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;

use super::super::status::{NatKind, RelayReason};
use super::super::wire::{Candidates, Signal, Token};
use super::api::Output;
use super::attempt::{AttemptStage, PunchAttempt};
use super::pair_state::Penalty;
use super::traversal::{Timer, Traversal};

/// Minimum interval between the attempts with one peer.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(250);

/// Time limit for an answer, and time after which the node with the greater id asks for an offer.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay after the first failed attempt. Each further one is twice as long.
const RETRY_INITIAL: Duration = Duration::from_secs(1);

/// Maximum delay between attempts.
const RETRY_MAX: Duration = Duration::from_secs(600);

/// Maximum delay after an attempt in which no ports were probed, although that was needed.
const POSTPONED_MAX: Duration = Duration::from_secs(60);

/// Minimum lifetime of a punched path that has worked.
const PATH_LIFETIME_MIN: Duration = Duration::from_secs(30);

impl Traversal {
    /// Returns the running attempt with a peer.
    pub(super) fn attempt(&self, peer: NodeId) -> Option<&PunchAttempt> {
        self.pairs.get(&peer)?.attempt.as_ref()
    }

    /// Returns true if this node makes the offers to a peer: the node with the smaller id does.
    pub(super) fn is_initiator(&self, other: NodeId) -> bool {
        self.me.node < other
    }

    fn set_reason(&mut self, peer: NodeId, reason: RelayReason) {
        self.out.push_back(Output::Reason { peer, reason: Some(reason) });
    }

    fn signal(&mut self, peer: NodeId, signal: Signal) {
        self.out.push_back(Output::Signal { peer, signal });
    }

    pub(super) fn on_relayed_connection(&mut self, now: Instant, peer: NodeId) {
        self.pairs.entry(peer).or_default().is_unsupported = false;

        let refusal = self.refusal(now, peer);
        self.set_reason(peer, refusal.unwrap_or(RelayReason::Punching));
        if refusal.is_none() {
            self.observe_ipv4(now);
        }

        let wait = if self.is_initiator(peer) { Duration::ZERO } else { SIGNAL_TIMEOUT };
        self.schedule_if_idle(now + wait, peer);
    }

    pub(super) fn on_direct_connection(&mut self, now: Instant, peer: NodeId) {
        if self.end_attempt(peer).is_some_and(|attempt| attempt.stage != AttemptStage::Offered) {
            self.out.push_back(Output::Ended(Ok(())));
        }
        self.schedule(now + SIGNAL_TIMEOUT, peer);
    }

    /// Schedules an attempt with a peer, unless one is running.
    pub(super) fn schedule_if_idle(&mut self, at: Instant, peer: NodeId) {
        if self.attempt(peer).is_none() {
            self.schedule(at, peer);
        }
    }

    /// Begins an attempt again after one of two relayed connections has ended: its signals may have been lost.
    pub(super) fn on_signals_lost(&mut self, now: Instant, peer: NodeId) {
        if self.is_initiator(peer) && self.pairs.get(&peer).is_some_and(|pair| !pair.is_dialling())
        {
            self.schedule(now, peer);
        }
    }

    pub(super) fn remove_pair(&mut self, peer: NodeId) {
        self.end_attempt(peer);
        self.timers.clear(Timer::Attempt(peer));
        if self.pairs.remove(&peer).is_some() {
            self.out.push_back(Output::Reason { peer, reason: None });
        }
    }

    /// Sets the time of the next attempt, within the limits.
    fn schedule(&mut self, at: Instant, peer: NodeId) {
        let Some(pair) = self.pairs.get(&peer).filter(|pair| !pair.is_unsupported) else { return };
        let paced = pair.begun_at.map(|begun| begun + ATTEMPT_INTERVAL);
        let penalised = self.penalties.get(&peer).map(|penalty| penalty.until);
        let at = [paced, penalised].into_iter().flatten().fold(at, Instant::max);
        self.timers.set(Timer::Attempt(peer), at);
    }

    /// Returns why this node takes part in no attempt with a peer now.
    fn refusal(&self, now: Instant, peer: NodeId) -> Option<RelayReason> {
        if !self.config.punch || !self.is_active() {
            return Some(RelayReason::Disabled);
        }
        let is_penalised = self.penalties.get(&peer).is_some_and(|penalty| penalty.until > now);
        is_penalised.then_some(RelayReason::Stalled)
    }

    pub(super) fn attempt_due(&mut self, now: Instant, peer: NodeId) {
        if self.refusal(now, peer).is_some() {
            return;
        }
        // A direct connection makes the attempt needless, but it may end while the relayed one still exists.
        if self.links.of(peer).any(|(_, link)| link.is_udp()) {
            return self.schedule(now + SIGNAL_TIMEOUT, peer);
        }
        if self.me.node > peer {
            return self.signal(peer, Signal::Retry);
        }

        // The peer pings in any case, and must not reach a NAT that this side has yet to open.
        if self.attempt(peer).is_some_and(PunchAttempt::is_opening) {
            return self.schedule(now + ATTEMPT_INTERVAL, peer);
        }
        if let Err(wait) = self.attempt_limit.take(now, peer) {
            return self.schedule(now + wait, peer);
        }

        self.end_attempt(peer);
        let token = self.token();
        let candidates = self.candidates(now);
        let Some(pair) = self.pairs.get_mut(&peer) else { return };
        pair.offered = Some(candidates.clone());
        let failures = pair.failures;
        pair.begun_at = Some(now);
        pair.attempt = Some(PunchAttempt::new(token, candidates.clone(), failures));

        self.attempts.insert(token, peer);
        self.timers.set(Timer::Deadline(peer), now + SIGNAL_TIMEOUT * (1 + failures.min(4)));
        self.signal(peer, Signal::Offer { token, candidates, failures });
    }

    pub(super) fn receive_signal(
        &mut self,
        now: Instant,
        peer: NodeId,
        signal: Signal,
        round_trip: Duration,
    ) {
        let is_initiator = self.is_initiator(peer);
        let Some(pair) = self.pairs.get(&peer) else { return };
        let offered =
            pair.attempt.as_ref().filter(|attempt| attempt.stage == AttemptStage::Offered);
        let offered = offered.map(|attempt| attempt.token);

        match signal {
            Signal::Offer { .. } | Signal::Retry if self.refusal(now, peer).is_some() => {
                self.signal(peer, Signal::Declined);
            }
            Signal::Offer { token, candidates, failures } if !is_initiator => {
                self.accept_offer(
                    now,
                    peer,
                    PunchAttempt::new(token, Candidates::default(), failures),
                    candidates,
                    round_trip,
                );
            }
            Signal::Answer { token, candidates } if offered == Some(token) => {
                self.begin_rounds(now, peer, token, candidates, round_trip);
                self.signal(peer, Signal::Opened { token });
                // The signal needs half a round trip, and both sides continue together.
                self.continue_rounds(now + round_trip / 2, peer, token);
            }
            Signal::Opened { token } if !is_initiator => self.continue_rounds(now, peer, token),
            Signal::Retry if is_initiator && !pair.is_dialling() => {
                if let Some(pair) = self.pairs.get_mut(&peer) {
                    // The addresses of the peer have changed.
                    pair.failures = 0;
                    self.schedule(now, peer);
                }
            }
            Signal::Declined if offered.is_some() => self.fail(now, peer, RelayReason::Declined),
            Signal::Declined => self.set_reason(peer, RelayReason::Declined),
            Signal::Offer { .. }
            | Signal::Answer { .. }
            | Signal::Opened { .. }
            | Signal::Retry => {}
        }
    }

    /// Agrees to an attempt, unless the peer makes them too often.
    fn accept_offer(
        &mut self,
        now: Instant,
        peer: NodeId,
        mut attempt: PunchAttempt,
        theirs: Candidates,
        round_trip: Duration,
    ) {
        if self.attempt_limit.take(now, peer).is_err() || self.attempts.contains_key(&attempt.token)
        {
            return;
        }

        self.end_attempt(peer);
        self.timers.clear(Timer::Attempt(peer));
        attempt.own = self.candidates(now);
        let token = attempt.token;
        let candidates = attempt.own.clone();
        let Some(pair) = self.pairs.get_mut(&peer) else { return };
        pair.begun_at = Some(now);
        pair.offered = Some(candidates.clone());
        pair.attempt = Some(attempt);
        self.attempts.insert(token, peer);

        self.begin_rounds(now, peer, token, theirs, round_trip);
        self.signal(peer, Signal::Answer { token, candidates });
    }

    pub(super) fn on_unsupported(&mut self, peer: NodeId) {
        self.end_attempt(peer);
        self.timers.clear(Timer::Attempt(peer));
        if let Some(pair) = self.pairs.get_mut(&peer) {
            pair.is_unsupported = true;
            self.set_reason(peer, RelayReason::Unsupported);
        }
    }

    pub(super) fn deadline_due(&mut self, now: Instant, peer: NodeId) {
        let Some(attempt) = self.attempt(peer) else { return };
        let kinds = [attempt.own.nat, attempt.theirs.nat];
        let reason = match attempt.stage {
            AttemptStage::Dialling => RelayReason::HandshakeFailed,
            _ if kinds.contains(&NatKind::UdpBlocked) => RelayReason::UdpBlocked,
            _ if kinds == [NatKind::Symmetric; 2] => RelayReason::BothSymmetric,
            _ if kinds.contains(&NatKind::Symmetric) && !self.ports.has_begun(attempt.token) => {
                RelayReason::SymmetricNat
            }
            AttemptStage::Offered | AttemptStage::Pinging => RelayReason::NoResponse,
        };

        self.fail(now, peer, reason);
    }

    pub(super) fn on_dial_failed(&mut self, now: Instant, token: Token) {
        if let Some(peer) = self.attempts.get(&token) {
            self.fail(now, *peer, RelayReason::HandshakeFailed);
        }
    }

    fn fail(&mut self, now: Instant, peer: NodeId, reason: RelayReason) {
        self.end_attempt(peer);
        self.set_reason(peer, reason);
        self.out.push_back(Output::Ended(Err(reason)));

        let Some(pair) = self.pairs.get_mut(&peer) else { return };
        // No ports were probed, so the attempt counts as postponed, and its delay has a lower limit.
        let wait = if reason == RelayReason::SymmetricNat && self.config.port_probing {
            pair.postponed = pair.postponed.saturating_add(1);
            exponential_delay(RETRY_INITIAL, POSTPONED_MAX, pair.postponed)
        } else {
            pair.failures = pair.failures.saturating_add(1);
            pair.postponed = 0;
            exponential_delay(RETRY_INITIAL, RETRY_MAX, pair.failures)
        };

        if self.is_initiator(peer) && self.timers.get(Timer::Attempt(peer)).is_none() {
            let jitter = 0.8 + 0.4 * self.entropy.gen_f64();
            self.schedule(now + wait.mul_f64(jitter), peer);
        }
    }

    fn end_attempt(&mut self, peer: NodeId) -> Option<PunchAttempt> {
        let attempt = self.pairs.get_mut(&peer)?.attempt.take()?;
        self.attempts.remove(&attempt.token);
        self.timers.clear(Timer::Round(peer));
        self.timers.clear(Timer::Deadline(peer));
        self.end_port_probing(attempt.token);
        Some(attempt)
    }

    /// Begins new attempts where this node has offered other addresses than it has now.
    pub(super) fn on_addresses_changed(&mut self, now: Instant) {
        let own = self.candidates(now);
        // With the same addresses, a new attempt helps only if a symmetric NAT or a block of UDP has come or gone.
        let obstacle = |candidates: &Candidates| {
            Some(candidates.nat)
                .filter(|nat| matches!(nat, NatKind::Symmetric | NatKind::UdpBlocked))
        };
        let is_current = |offered: &Candidates| {
            offered.addresses == own.addresses && obstacle(offered) == obstacle(&own)
        };

        let outdated = self.pairs.iter().filter(|(peer, pair)| match &pair.offered {
            Some(offered) => !pair.is_dialling() && !is_current(offered),
            None => self.timers.get(Timer::Attempt(**peer)).is_none(),
        });
        let outdated: Vec<NodeId> = outdated.map(|(peer, _)| *peer).collect();
        for peer in outdated {
            self.schedule(now, peer);
        }
    }

    /// Ends all backoffs, after a change of the network.
    pub(super) fn forget_failures(&mut self, now: Instant) {
        self.penalties.clear();
        for pair in self.pairs.values_mut() {
            pair.failures = 0;
        }

        let peers: Vec<NodeId> = self.pairs.keys().copied().collect();
        // The peers report the new addresses first.
        for peer in peers {
            self.schedule(now + ATTEMPT_INTERVAL, peer);
        }
    }

    /// Delays the attempts with a peer whose punched paths stall soon, from the second one on. Some firewalls let
    /// only the first packets of a flow pass, and each stall makes calls wait.
    pub(super) fn penalise(&mut self, now: Instant, peer: NodeId, opened_at: Instant) {
        self.penalties.retain(|_, penalty| now < penalty.until + RETRY_MAX);
        let before = self.penalties.remove(&peer).map_or(0, |penalty| penalty.stalls);
        if now < opened_at + PATH_LIFETIME_MIN {
            let wait = if before == 0 {
                Duration::ZERO
            } else {
                exponential_delay(RETRY_INITIAL * 4, RETRY_MAX, before)
            };
            self.penalties
                .insert(peer, Penalty { stalls: before.saturating_add(1), until: now + wait });
        }
    }
}
