//! Addresses of this node, the kind of its NAT, and whether it can be dialled.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::rate_limit::{TokenBucket, TokenRate};
use macula_infra_peers::link::ConnId;
use macula_infra_transport::Side;
use macula_infra_transport::contact::AddressScope;
use macula_infra_transport::overlay::is_overlay;

use super::super::status::{NatKind, Reachability};
use super::super::wire::{Probe, ProbeKind, Report, Token};
use super::api::{Link, Output, Route, UdpPath};
use super::own_addresses::{CheckStage, ObservedAddress, OwnAddresses, ReachabilityCheck};
use super::traversal::{Timer, Traversal};

/// Maximum number of connections whose reports count.
const OBSERVERS_MAX: usize = 8;

/// Time limit for the response to a check.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval of the steps of a check after the response: first the wait for the dial-back, then the probes.
pub(super) const CHECK_STEP: Duration = Duration::from_millis(100);

/// Number of probes to the peer's second port. Their intervals double.
const REFLECTS_MAX: u32 = 4;

/// Rate at which reports of peers count as a change of the network.
const CHANGES: TokenRate = TokenRate { per_s: 1, burst: 8 };

/// Time within which a second peer has to report another address too.
const CONFIRMATION_WINDOW: Duration = Duration::from_secs(5);

/// Delay before a failed check is repeated.
pub(super) const RECHECK_DELAY: Duration = Duration::from_secs(300);

/// Time for which the node uses relays after a member could not dial it.
const RELAY_WANTED_TTL: Duration = Duration::from_secs(3_600);

/// Minimum interval at which a connection over IPv4 is tried.
const IPV4_INTERVAL: Duration = Duration::from_secs(30);

impl Traversal {
    pub(super) fn set_interfaces(&mut self, now: Instant, addresses: Vec<SocketAddr>) {
        let before = self.own.local.replace(addresses);
        if before.is_some() && before != self.own.local {
            self.on_network_change(now);
        } else if before.is_none() {
            self.request_observations();
        }
    }

    pub(super) fn set_mapped(&mut self, now: Instant, address: Option<SocketAddr>) {
        let before = std::mem::replace(&mut self.own.mapped, address);
        if before != address {
            self.own.dialled.retain(|dialled| Some(*dialled) != before);
            self.own.checks.clear();
            self.start_check(now);
        }
    }

    /// Forgets the reports of peers, requests new ones, and tests all paths.
    pub(super) fn on_network_change(&mut self, now: Instant) {
        let OwnAddresses { local, dialled, observations, checks, changed_at, .. } = &mut self.own;
        dialled.retain(|address| local.iter().flatten().any(|local| local == address));
        observations.clear();
        checks.clear();
        *changed_at = Some(now);

        self.out.push_back(Output::NetworkChanged);
        self.out.extend(self.links.all().map(|(conn, _)| Output::Ping(conn)));
        self.request_observations();
        self.forget_failures(now);
    }

    /// Forgets the report on a connection that has ended, and requests others if it was the last one.
    pub(super) fn forget_observation(&mut self, now: Instant, conn: ConnId) {
        let Some(ObservedAddress { link, .. }) = self.own.observations.remove(&conn) else {
            return;
        };
        self.own.checks.retain(|_, check| !check.is_running() || check.observation.link != link);
        self.start_check(now);
        if self.own.observations.is_empty() {
            self.request_observations();
        }
    }

    fn request_observations(&mut self) {
        let observes =
            |link: &Link| matches!(link.route, Route::Udp { .. }) || link.is_own_tunnel();
        let mut links: Vec<_> = self.links.all().filter(|(_, link)| observes(link)).collect();
        // Dialled connections come first, because a check starts only on those.
        links.sort_by_key(|(_, link)| link.side);
        let observe = |(conn, _)| Output::Report { conn, report: Report::Observe };
        self.out.extend(links.into_iter().take(OBSERVERS_MAX).map(observe));
    }

    /// Requests a connection over IPv4 if peers see this node only over IPv6. The addresses of IPv6 are known from the
    /// interfaces, but that of a NAT only from a peer.
    pub(super) fn observe_ipv4(&mut self, now: Instant) {
        let own = &mut self.own;
        if own.local().iter().any(SocketAddr::is_ipv4)
            && own.observations.values().all(|observation| observation.address.is_ipv6())
            && own.ipv4_requested_at.is_none_or(|at| now >= at + IPV4_INTERVAL)
        {
            own.ipv4_requested_at = Some(now);
            self.out.push_back(Output::UseIpv4);
        }
    }

    /// Sends a packet to the peers whose reports count. They report a new address by themselves.
    pub(super) fn ping_observers(&mut self) {
        self.out.extend(self.own.observations.keys().copied().map(Output::Ping));
    }

    pub(super) fn add_observation(
        &mut self,
        now: Instant,
        conn: ConnId,
        link: Link,
        address: SocketAddr,
    ) {
        let Route::Udp { socket, port } = link.route else { return };
        if AddressScope::of(address) != AddressScope::Network || is_overlay(address) {
            return;
        }

        if link.side == Side::Acceptor && self.own.local().contains(&address) {
            self.own.observations.remove(&conn);
            return self.own.add_dialled(address);
        }

        let earlier = self.own.observations.get(&conn);
        if earlier.is_some_and(|observation| observation.address != address) {
            self.on_address_moved(now, link.peer);
        }

        let observations = &mut self.own.observations;
        // The relay may be the only peer outside of the LAN.
        let is_new =
            observations.values().all(|observation| observation.address.ip() != address.ip());
        let max = if is_new { 2 * OBSERVERS_MAX } else { OBSERVERS_MAX };
        if observations.len() < max || observations.contains_key(&conn) {
            observations.insert(conn, ObservedAddress { link, socket, port, address });
        }

        // An address that is on no interface is only a claim, until a second peer has dialled it.
        let has_dialled_it = |observation: &&ObservedAddress| {
            observation.link.side == Side::Acceptor && observation.address == address
        };
        if link.side == Side::Acceptor && self.own.peers(has_dialled_it) > 1 {
            self.own.add_dialled(address);
        }
        self.start_check(now);
    }

    /// Handles the report of a peer that the address of this node has changed. Of several peers, two have
    /// to report that.
    fn on_address_moved(&mut self, now: Instant, peer: NodeId) {
        let changes = self.own.changes.get_or_insert_with(|| TokenBucket::full(now, CHANGES));
        if changes.take(now, CHANGES, 1).is_err() {
            return;
        }
        let before = self.own.moved.replace((peer, now));
        let is_confirmed =
            before.is_some_and(|(other, at)| other != peer && now < at + CONFIRMATION_WINDOW);
        if is_confirmed || self.own.peers(|_| true) == 1 {
            self.own.moved = None;
            self.on_network_change(now);
        } else {
            self.ping_observers();
        }
    }

    /// Starts the check of an observed address that has none, unless one is running.
    fn start_check(&mut self, now: Instant) {
        let own = &self.own;
        if own.local.is_none() || own.checks.len() >= OBSERVERS_MAX || own.is_checking() {
            return;
        }

        let is_due = |(_, observation): &(&ConnId, &ObservedAddress)| {
            observation.link.side == Side::Dialler
                && !own.checks.contains_key(&observation.address.ip())
                && (observation.port.is_some() || !own.local().contains(&observation.address))
        };
        let Some((&conn, &observation)) = own.observations.iter().find(is_due) else { return };

        let ip = observation.address.ip();
        let claimed = self.me.advertised.iter().chain(&own.mapped).chain(own.local());
        let claimed = claimed.copied().find(|address| address.ip() == ip);
        let dialled = match observation.port {
            // The socket does not listen.
            None => None,
            // Some NATs forward all ports, or the operator has forwarded that of the socket.
            Some(port) if claimed.is_none() && self.me.advertised.is_empty() => {
                Some(SocketAddr::new(ip, port))
            }
            Some(_) => claimed,
        };

        let token = self.token();
        let check = ReachabilityCheck {
            token,
            observation,
            dialled,
            is_dialled_back: false,
            reflected: None,
            stage: CheckStage::Requested,
        };
        self.own.checks.insert(ip, check);
        self.timers.set(Timer::Check, now + CHECK_TIMEOUT);
        self.timers.set(Timer::Recheck, now + RECHECK_DELAY);
        self.report(conn, Report::Check { token, port: dialled.map(|address| address.port()) });
    }

    /// Handles a dial-back. One peer can forge it, so an address that only peers name needs two, if there are as many.
    pub(super) fn on_dial_back(&mut self, token: Token) {
        let Some(check) = self.own.check_with(token) else { return };
        check.is_dialled_back = true;
        let Some(address) = check.dialled else { return };

        let own = &self.own;
        let is_known = own.local().contains(&address)
            || own.mapped == Some(address)
            || self.me.advertised.contains(&address);
        let witnesses = own.peers(|observation| observation.address.ip() == address.ip());
        let witnesses_min = own.peers(|_| true).min(2);
        if is_known || witnesses >= witnesses_min {
            self.own.add_dialled(address);
        }
    }

    /// Repeats the checks that have failed: a datagram may have been lost, or a firewall opened.
    pub(super) fn recheck_due(&mut self, now: Instant) {
        self.own
            .checks
            .retain(|_, check| !check.has_failed() && check.stage != CheckStage::NoResponse);
        self.start_check(now);
    }

    /// Continues with the result of an earlier state machine of this node.
    pub fn resume(&mut self, now: Instant, reachability: Reachability) {
        // The reason may have been a member that cannot dial this node.
        if reachability.needs_relay {
            self.on_relay_wanted(now);
        }
        self.own.dialled.clone_from(&reachability.verified);
        self.own.current = reachability;
    }

    pub(super) fn on_checked(&mut self, now: Instant, token: Token, port: Option<u16>) {
        if let Some(check) =
            self.own.check_with(token).filter(|check| check.stage == CheckStage::Requested)
        {
            check.stage = port
                .map_or(CheckStage::NoResponse, |port| CheckStage::Reflecting { port, sent: 0 });
            // The dial-back may arrive after this response.
            let wait = if check.dialled.is_some() { CHECK_STEP } else { Duration::ZERO };
            self.timers.set(Timer::Check, now + wait);
        }
    }

    pub(super) fn on_reflected(&mut self, now: Instant, token: Token, address: SocketAddr) {
        if let Some(check) = self.own.check_with(token) {
            check.reflected = Some(address);
            check.stage = CheckStage::Done;
            self.start_check(now);
        }
    }

    pub(super) fn check_due(&mut self, now: Instant) {
        let OwnAddresses { checks, local, .. } = &mut self.own;
        if let Some(check) = checks.values_mut().find(|check| check.is_running()) {
            let ObservedAddress { link, socket, address, .. } = check.observation;
            let is_translated = !local.iter().flatten().any(|local| *local == address);
            match check.stage {
                CheckStage::Reflecting { port, sent } if is_translated && sent < REFLECTS_MAX => {
                    check.stage = CheckStage::Reflecting { port, sent: sent + 1 };
                    let path = UdpPath {
                        socket: Some(socket),
                        ..UdpPath::to((link.remote.ip(), port).into())
                    };
                    let probe = Probe { kind: ProbeKind::Reflect, token: check.token, nonce: 0 };
                    self.out.push_back(Output::Probe { path, probe, hops: None });
                    return self.timers.set(Timer::Check, now + CHECK_STEP * (1 << sent));
                }
                CheckStage::Requested => check.stage = CheckStage::NoResponse,
                _ => check.stage = CheckStage::Done,
            }
        }
        self.start_check(now);
    }

    pub(super) fn on_relay_wanted(&mut self, now: Instant) {
        self.own.is_wanted = true;
        self.timers.set(Timer::Wanted, now + RELAY_WANTED_TTL);
    }

    /// Ends the use of relays, unless connections have needed them.
    pub(super) fn wanted_due(&mut self, now: Instant) {
        self.own.is_wanted = false;
        if self.links.all().any(|(_, link)| matches!(link.route, Route::Relayed | Route::Punched)) {
            self.on_relay_wanted(now);
        }
    }

    /// Reports the reachability if it has changed. Without reports of peers, the last result holds.
    pub(super) fn update_reachability(&mut self, now: Instant) {
        let own = &self.own;
        let nat = match own.nat() {
            _ if self.links.is_udp_blocked() => NatKind::UdpBlocked,
            NatKind::Unknown => own.current.nat,
            // The check after a change of the network has not ended.
            NatKind::Unclassified if own.current.nat.translates() && own.is_checking() => {
                own.current.nat
            }
            nat => nat,
        };

        let is_hidden =
            nat == NatKind::UdpBlocked || (nat.translates() && self.me.advertised.is_empty());
        // Without reports, only a peer that has dialled an address of this machine decides.
        let is_undecided =
            if own.observations.is_empty() { !own.is_dialled_locally() } else { own.is_checking() };
        let needs_relay = is_hidden
            || own.is_wanted
            || own.checks.values().any(ReachabilityCheck::has_failed)
            || (own.current.needs_relay && is_undecided);

        let reachability = Reachability {
            nat,
            observed: own.observed(),
            mapped: own.mapped,
            verified: own.dialled.clone(),
            needs_relay: needs_relay && !self.me.is_relay,
        };
        if reachability != own.current {
            self.own.current = reachability.clone();
            self.out.push_back(Output::Reachability(reachability));
            self.on_addresses_changed(now);
        }
    }
}
