//! Attempts to punch a hole, from the offer to the dial.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::identity::{NodeId, keyed_digest};
use macula_infra_peers::link::NEED_TTL;
use macula_infra_transport::SocketId;
use macula_infra_transport::contact::{AddressScope, is_public};
use macula_infra_transport::overlay::is_overlay;

use super::super::status::{NatKind, RelayReason};
use super::super::wire::{Candidates, Probe, ProbeKind, Report, Signal, Token};
use super::api::{Output, UdpPath};
use super::attempt::{AttemptStage, PunchAttempt, ROUNDS};
use super::pair_state::Penalty;
use super::port_state::{PortProbeRun, PortRole};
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
/// Maximum number of addresses that a node offers, and that it pings of an offer.
const CANDIDATES_MAX: usize = 10;
/// Maximum number of these with one IP address.
const PER_IP_MAX: usize = 2;
/// Maximum number of further paths on which pings of the peer have arrived.
const LEARNED_MAX: usize = 4;
/// Maximum number of pongs in one attempt.
pub(super) const PONGS_MAX: u32 = 600;
/// Interval of the pings on learned paths, after the rounds.
const LEARNED_INTERVAL: Duration = Duration::from_millis(400);
/// Time limit of an attempt without port probing, beside its round trips.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Time limit of a dial. The handshake timeout usually ends it earlier.
const DIAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum round-trip time that prolongs an attempt.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(5);
/// Number of sockets that the side behind the symmetric NAT opens.
pub(super) const SOCKETS: usize = 256;
/// Maximum number of ports that the other side pings in one attempt.
pub(super) const PROBES_MAX: u32 = 2_000;
/// Number of ports that are pinged together, and the interval of that.
const PROBES_AT_ONCE: u32 = 4;
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Lowest port that is pinged. NATs do not choose the system ports below it.
pub(super) const PORT_MIN: u16 = 1_024;
/// Number of the ports from there on.
const PORTS: u32 = 64_512;
/// Distance between consecutive ports. It has no divisor in common with their number, so none is pinged twice.
const PORT_STRIDE: u32 = 39_869;
/// Time that the usual pings have first.
const HEAD_START: Duration = Duration::from_millis(300);
/// Hop limit of the first pings from the sockets, and the time until they ping without one.
const OPENING_HOPS: u8 = 5;
const REOPEN_DELAY: Duration = Duration::from_secs(3);

/// Returns the addresses that may be pinged: a few of single machines elsewhere.
fn usable(addresses: impl IntoIterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut usable: Vec<SocketAddr> = Vec::new();
    for address in addresses {
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        let alike = usable.iter().filter(|other| other.ip() == address.ip()).count();
        let is_remote = AddressScope::of(address) == AddressScope::Network && !is_overlay(address);
        if is_remote
            && alike < PER_IP_MAX
            && usable.len() < CANDIDATES_MAX
            && !usable.contains(&address)
        {
            usable.push(address);
        }
    }
    usable
}

/// Returns a rank that is higher for a network whose addresses change more often. Only a dialler can move.
const fn mobility(nat: NatKind) -> u8 {
    match nat {
        NatKind::None | NatKind::Unknown => 0,
        NatKind::Cone | NatKind::Unclassified | NatKind::UdpBlocked => 1,
        NatKind::Symmetric => 2,
    }
}

/// Returns true if one of the addresses is public, and of the same family as another address.
fn has_public_like(addresses: &[SocketAddr], other: SocketAddr) -> bool {
    addresses.iter().any(|address| address.is_ipv4() == other.is_ipv4() && is_public(*address))
}

// A node and a peer with a relayed connection: when they make an attempt, and what follows from its end.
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
        let pair = self.pairs.entry(peer).or_default();
        pair.is_unsupported = false;
        let is_needed = pair.is_needed(now);
        pair.is_deferred = !is_needed;

        let usual = if is_needed { RelayReason::Punching } else { RelayReason::Idle };
        self.set_reason(peer, self.refusal(now, peer).unwrap_or(usual));
        if is_needed {
            self.begin_attempts(now, peer);
        }
    }

    /// Records that a program uses the relayed connection, which is also a reason to probe ports.
    pub(super) fn on_used(&mut self, now: Instant, peer: NodeId) {
        let Some(pair) = self.pairs.get_mut(&peer) else { return };
        let was_used = pair.is_used(now);
        pair.used_until = Some(now + NEED_TTL);

        // The attempts so far have probed no ports, so their backoff says nothing about the next one.
        if !was_used && pair.postponed > 0 {
            pair.postponed = 0;
            pair.is_deferred = true;
        }
        self.on_needed(now, peer);
    }

    /// Records that either node has a reason for a direct path, and resumes the attempts that have waited for that.
    pub(super) fn on_needed(&mut self, now: Instant, peer: NodeId) {
        let Some(pair) = self.pairs.get_mut(&peer) else { return };
        pair.needed_until = Some(now + NEED_TTL);
        if !std::mem::take(&mut pair.is_deferred) {
            return;
        }

        // After a failed attempt, the reason of that failure says more.
        let is_first = pair.begun_at.is_none() && !pair.is_unsupported;
        if is_first && self.refusal(now, peer).is_none() {
            self.set_reason(peer, RelayReason::Punching);
        }
        self.begin_attempts(now, peer);
    }

    fn begin_attempts(&mut self, now: Instant, peer: NodeId) {
        if self.refusal(now, peer).is_none() {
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
        if let Some(pair) = self.pairs.get_mut(&peer).filter(|pair| !pair.is_needed(now)) {
            pair.is_deferred = true;
            return;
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
        let mut candidates = self.candidates(now);
        let Some(pair) = self.pairs.get_mut(&peer) else { return };
        // Probes of hundreds of ports look like an attack, so upkeep is no reason for them.
        candidates.probed = candidates.probed.filter(|_| pair.is_used(now));
        pair.offered = Some(candidates.clone());
        let failures = pair.failures;
        pair.begun_at = Some(now);
        pair.attempt = Some(PunchAttempt::new(token, candidates.clone(), failures));

        self.attempts.insert(token, peer);
        self.timers.set(Timer::Deadline(peer), now + SIGNAL_TIMEOUT * (1 + failures.min(4)));
        self.signal(peer, Signal::Offer { token, candidates, failures });
    }

    /// Handles a signal on the relayed connection. The initiator sends `Offer`, gets `Answer`, and sends
    /// `Opened`. A signal for the other role, or for an earlier attempt, is ignored.
    pub(super) fn receive_signal(
        &mut self,
        now: Instant,
        peer: NodeId,
        signal: Signal,
        round_trip: Duration,
    ) {
        if matches!(signal, Signal::Offer { .. } | Signal::Retry) {
            self.on_needed(now, peer);
        }

        let is_initiator = self.is_initiator(peer);
        let refuses = self.refusal(now, peer).is_some();
        let Some(pair) = self.pairs.get_mut(&peer) else { return };
        let offered =
            pair.attempt.as_ref().filter(|attempt| attempt.stage == AttemptStage::Offered);
        let offered = offered.map(|attempt| attempt.token);

        match signal {
            Signal::Offer { .. } | Signal::Retry if refuses => {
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
                // The addresses of the peer have changed.
                pair.failures = 0;
                self.schedule(now, peer);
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
        // An attempt that needed port probing and got none counts as postponed, with a shorter maximum delay.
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

// Steps of an attempt: the addresses of both sides, the rounds of pings, and the dial.
impl Traversal {
    /// Returns the public address of this node if its NAT keeps the port, while only peers over TCP have seen that NAT.
    fn presumed_address(&self) -> Option<SocketAddr> {
        let local = self.own.local().iter().find(|local| local.is_ipv4())?;
        let presumed = SocketAddr::new(self.links.tunnel_ip()?, local.port());
        (!has_public_like(&self.own.current.observed, presumed)).then_some(presumed)
    }

    /// Returns the addresses of this node for an attempt.
    pub(super) fn candidates(&self, now: Instant) -> Candidates {
        let own = &self.own.current;
        let presumed = self.presumed_address();
        let addresses = own
            .mapped
            .iter()
            .chain(&own.observed)
            .chain(&self.me.advertised)
            .chain(&presumed)
            .chain(self.own.local());

        // Behind a symmetric NAT, each peer that gets the address begins to probe.
        let mut running = self.attempts.values().filter_map(|peer| self.attempt(*peer));
        let is_promised = own.nat == NatKind::Symmetric
            && running.any(|attempt| {
                attempt.stage == AttemptStage::Offered && attempt.own.probed.is_some()
            });
        let agrees = self.config.port_probing && self.ports.is_available(now) && !is_promised;
        let probed = if agrees { own.observed.first().copied() } else { None };
        Candidates { addresses: usable(addresses.copied()), nat: own.nat, probed }
    }

    /// Sends the first pings, which pass only the nearest router. The others follow once the peer has sent its own.
    fn begin_rounds(
        &mut self,
        now: Instant,
        peer: NodeId,
        token: Token,
        mut theirs: Candidates,
        round_trip: Duration,
    ) {
        let is_initiator = self.is_initiator(peer);
        let attempt = self.pairs.get_mut(&peer).and_then(|pair| pair.attempt.as_mut());
        let attempt = attempt.expect("the caller has found or stored the attempt");
        debug_assert_eq!((attempt.token, attempt.stage), (token, AttemptStage::Offered));

        // Many machines have the same addresses on the bridges of their containers.
        theirs.addresses.retain(|address| !self.own.local().contains(address));
        theirs.addresses = usable(theirs.addresses);
        theirs.probed = usable(theirs.probed).pop();
        // The peer cannot open its NAT for an address that this node has yet to learn, and its router may remember the pings.
        if attempt.failures == 0 && theirs.nat.may_translate() && !attempt.own.nat.translates() {
            let own = &attempt.own.addresses;
            theirs
                .addresses
                .retain(|address| !is_public(*address) || has_public_like(own, *address));
        }

        let role = PortRole::of(&attempt.own, &theirs, attempt.failures, is_initiator);
        attempt.dials = match role {
            // The connection needs the socket that has found a port.
            Some(role) => role == PortRole::Opener,
            None if mobility(attempt.own.nat) == mobility(theirs.nat) => is_initiator,
            None => mobility(attempt.own.nat) > mobility(theirs.nat),
        };

        let target = theirs.probed;
        let round_trip = round_trip.min(ROUND_TRIP_MAX);
        attempt.round_min = round_trip / 4;
        attempt.stage = AttemptStage::Pinging;
        attempt.theirs = theirs;

        let probing_time = match (role, target) {
            (Some(role), Some(target)) => {
                self.begin_port_probing(now + round_trip, peer, token, role, target)
            }
            _ => Duration::ZERO,
        };

        // The first round schedules the second, but that has to wait for `continue_rounds`.
        self.round_due(now, peer);
        self.timers.clear(Timer::Round(peer));
        let time = ATTEMPT_TIMEOUT + probing_time + round_trip * 4;
        self.timers.set(Timer::Deadline(peer), now + time);
    }

    fn continue_rounds(&mut self, at: Instant, peer: NodeId, token: Token) {
        if self
            .attempt_of(token)
            .is_some_and(|(other, attempt)| other == peer && attempt.round == 1)
        {
            self.timers.set(Timer::Round(peer), at);
        }
    }

    pub(super) fn round_due(&mut self, now: Instant, peer: NodeId) {
        let attempt = self.pairs.get_mut(&peer).and_then(|pair| pair.attempt.as_mut());
        let attempt = attempt.expect("the end of an attempt clears the timer of its rounds");

        let round = ROUNDS.get(attempt.round).copied();
        attempt.round += 1;
        let wait = round.map_or(LEARNED_INTERVAL, |(_, wait_ms)| Duration::from_millis(wait_ms));
        self.timers.set(Timer::Round(peer), now + wait.max(attempt.round_min));

        let mut pings: Vec<_> = attempt.learned.iter().map(|path| (*path, None)).collect();
        // Without a NAT there is nothing to open early.
        if let Some((hops, _)) = round
            && (hops.is_none() || attempt.own.nat.may_translate())
        {
            let ignores_limit = planted!(self.bug, super::TraversalDefect::NoHopLimit);
            let hops = if ignores_limit { None } else { hops };
            pings.extend(
                attempt.theirs.addresses.iter().map(|address| (UdpPath::to(*address), hops)),
            );
        }

        let token = attempt.token;
        for (path, hops) in pings {
            self.ping(token, path, hops);
        }
    }

    pub(super) fn ping(&mut self, token: Token, path: UdpPath, hops: Option<u8>) {
        let probe = Probe { kind: ProbeKind::Ping, token, nonce: self.nonce(token, path.remote) };
        self.out.push_back(Output::Probe { path, probe, hops });
    }

    /// Returns a number that only the receiver of the pings to an address knows. The peer knows the token, and could
    /// forge the source of a pong.
    fn nonce(&self, token: Token, remote: SocketAddr) -> u64 {
        let hash = keyed_digest(&self.me.secret, format!("{} {remote}", token.0).as_bytes());
        hash.first_chunk().map_or(0, |first| u64::from_be_bytes(*first))
    }

    /// Returns the attempt with a token and its peer, but only while its pings are sent.
    fn attempt_of(&mut self, token: Token) -> Option<(NodeId, &mut PunchAttempt)> {
        let peer = *self.attempts.get(&token)?;
        let attempt = self.pairs.get_mut(&peer)?.attempt.as_mut()?;
        (attempt.stage == AttemptStage::Pinging).then_some((peer, attempt))
    }

    /// Handles a ping. The acceptor responds. The dialler pings its source, which a symmetric NAT may have chosen.
    pub(super) fn on_ping(&mut self, path: UdpPath, ping: Probe) {
        let Some((_, attempt)) = self.attempt_of(ping.token) else { return };
        if attempt.dials {
            if attempt.learned.len() < LEARNED_MAX && !attempt.learned.contains(&path) {
                attempt.learned.push(path);
                self.ping(ping.token, path, None);
            }
        } else if attempt.pongs < PONGS_MAX {
            attempt.pongs += 1;
            let probe = Probe { kind: ProbeKind::Pong, ..ping };
            self.out.extend([Output::Invite(path), Output::Probe { path, probe, hops: None }]);
        }
    }

    pub(super) fn on_pong(
        &mut self,
        now: Instant,
        path: UdpPath,
        Probe { token, nonce, .. }: Probe,
    ) {
        let is_genuine = nonce == self.nonce(token, path.remote)
            || planted!(self.bug, super::TraversalDefect::TrustsAnyPong);
        if !is_genuine {
            return;
        }

        let Some((peer, attempt)) = self.attempt_of(token) else { return };
        if attempt.dials {
            attempt.stage = AttemptStage::Dialling;
            self.timers.clear(Timer::Round(peer));
            self.timers.set(Timer::Deadline(peer), now + DIAL_TIMEOUT);
            self.out.push_back(Output::Dial { peer, token, path });
            self.end_port_probing(token);
        }
    }
}

// The birthday method against a symmetric NAT: many sockets on one side, and pings to random ports from the other.
impl Traversal {
    /// Asks the relay whether the peer has its address. Returns the time that the probing needs.
    fn begin_port_probing(
        &mut self,
        at: Instant,
        peer: NodeId,
        token: Token,
        role: PortRole,
        target: SocketAddr,
    ) -> Duration {
        if self.ports.running.is_some() {
            return Duration::ZERO;
        }

        let confirmation_token = self.token();
        let begins_at = at + HEAD_START;
        let first = u32::try_from(self.entropy.gen_range(PORTS.into())).unwrap_or(0);
        self.ports.running = Some(PortProbeRun {
            token,
            role,
            target,
            confirmation_token: Some(confirmation_token),
            begins_at,
            sockets: Vec::new(),
            first,
            sent: 0,
        });

        let report = Report::Confirm { token: confirmation_token, node: peer, ip: target.ip() };
        self.out.push_back(Output::AskRelay { peer, report });
        if planted!(self.bug, super::TraversalDefect::ProbesUnconfirmed) {
            self.on_confirmed(at, confirmation_token);
        }
        PROBE_INTERVAL * (PROBES_MAX / PROBES_AT_ONCE)
    }

    pub(super) fn on_confirmed(&mut self, now: Instant, confirmation_token: Token) {
        if let Some(running) = &mut self.ports.running
            && running.confirmation_token == Some(confirmation_token)
        {
            running.confirmation_token = None;
            self.timers.set(Timer::Ports, running.begins_at.max(now));
        }
    }

    pub(super) fn probe_ports(&mut self, now: Instant) {
        let Some(running) = &mut self.ports.running else { return };
        let PortProbeRun { token, target, first, sent, .. } = *running;
        match running.role {
            PortRole::Opener if running.sockets.is_empty() => {
                self.out.push_back(Output::OpenSockets { token, count: SOCKETS, to: target });
            }
            // A carrier's NAT may be further away than the first pings went.
            PortRole::Opener => self.ping_from_sockets(now, None),
            PortRole::Prober if sent < PROBES_MAX => {
                self.timers.set(Timer::Ports, now + PROBE_INTERVAL);
                if self.ports.budget.take(now, self.ports.rate, PROBES_AT_ONCE).is_ok() {
                    running.sent += PROBES_AT_ONCE;
                    for number in sent..running.sent {
                        let offset = (first + number * PORT_STRIDE) % PORTS;
                        let port = PORT_MIN + u16::try_from(offset).unwrap_or(0);
                        self.ping(token, UdpPath::to((target.ip(), port).into()), None);
                    }
                }
            }
            PortRole::Prober => {}
        }
    }

    pub(super) fn on_sockets_opened(&mut self, now: Instant, token: Token, sockets: Vec<SocketId>) {
        let Some(running) = self.ports.running.as_mut().filter(|running| running.token == token)
        else {
            return self.out.push_back(Output::CloseSockets(sockets));
        };
        if !sockets.is_empty() {
            running.sockets = sockets;
            self.timers.set(Timer::Ports, now + REOPEN_DELAY);
            self.ping_from_sockets(now, Some(OPENING_HOPS));
        }
    }

    fn ping_from_sockets(&mut self, now: Instant, hops: Option<u8>) {
        let Some(running) = &self.ports.running else { return };
        let PortProbeRun { token, target, .. } = *running;
        for socket in running.sockets.clone() {
            if self.ports.budget.take(now, self.ports.rate, 1).is_ok() {
                self.ping(token, UdpPath { socket: Some(socket), ..UdpPath::to(target) }, hops);
            }
        }
    }

    fn end_port_probing(&mut self, token: Token) {
        let Some(PortProbeRun { sockets, .. }) =
            self.ports.running.take_if(|running| running.token == token)
        else {
            return;
        };
        self.timers.clear(Timer::Ports);
        if !sockets.is_empty() && !planted!(self.bug, super::TraversalDefect::LeaksSockets) {
            self.out.push_back(Output::CloseSockets(sockets));
        }
    }
}
