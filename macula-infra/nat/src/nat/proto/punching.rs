//! Steps of an attempt: the addresses of both sides, the rounds of pings, and the dial.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_core::identity::{NodeId, keyed_digest};
use macula_infra_transport::contact::{AddressScope, is_public};
use macula_infra_transport::overlay::is_overlay;

use super::super::status::NatKind;
use super::super::wire::{Candidates, Probe, ProbeKind, Token};
use super::api::{Output, UdpPath};
use super::attempt::{AttemptStage, PunchAttempt, ROUNDS};
use super::port_state::PortRole;
use super::traversal::{Timer, Traversal};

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
    pub(super) fn begin_rounds(
        &mut self,
        now: Instant,
        peer: NodeId,
        token: Token,
        mut theirs: Candidates,
        round_trip: Duration,
    ) {
        let is_initiator = self.is_initiator(peer);
        let attempt = self.pairs.get_mut(&peer).and_then(|pair| pair.attempt.as_mut());
        let Some(attempt) = attempt
            .filter(|attempt| attempt.token == token && attempt.stage == AttemptStage::Offered)
        else {
            return;
        };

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

    pub(super) fn continue_rounds(&mut self, at: Instant, peer: NodeId, token: Token) {
        if self
            .attempt_of(token)
            .is_some_and(|(other, attempt)| other == peer && attempt.round == 1)
        {
            self.timers.set(Timer::Round(peer), at);
        }
    }

    pub(super) fn round_due(&mut self, now: Instant, peer: NodeId) {
        let Some(attempt) = self.pairs.get_mut(&peer).and_then(|pair| pair.attempt.as_mut()) else {
            return;
        };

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
