//! NAT routers with expiring mappings (RFC 4787).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use macula_core::random::SeededRng;

/// Time after which an unused mapping expires.
pub(super) const MAPPING_TTL: Duration = Duration::from_secs(30);

/// Behaviour of a router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// No NAT, and no filter.
    Public,
    /// One mapping, open to all.
    Full,
    /// One mapping, open to the IP addresses that the host has sent to.
    Address,
    /// One mapping, open to the addresses and ports that the host has sent to.
    Port,
    /// As `Port`, but a flow gets another port if a packet of its peer has arrived first.
    Conntrack,
    /// A random port for each destination.
    Symmetric,
}

impl Kind {
    pub(super) const ALL: [Self; 6] =
        [Self::Public, Self::Full, Self::Address, Self::Port, Self::Conntrack, Self::Symmetric];
}

/// Router in front of one host.
#[derive(Debug)]
pub(super) struct Router {
    pub(super) kind: Kind,
    pub(super) ip: IpAddr,
    /// Public port and last use, by the host's port and the remote address.
    flows: BTreeMap<(u16, SocketAddr), (u16, Instant)>,
    /// Time of the last packet that found no flow, by public port and sender.
    unsolicited: BTreeMap<(u16, SocketAddr), Instant>,
    /// Usual public port of each port of the host.
    ports: BTreeMap<u16, u16>,
}

impl Router {
    pub(super) const fn new(kind: Kind, ip: IpAddr) -> Self {
        Self {
            kind,
            ip,
            flows: BTreeMap::new(),
            unsolicited: BTreeMap::new(),
            ports: BTreeMap::new(),
        }
    }

    /// Forgets all mappings, as a restart does.
    pub(super) fn rebind(&mut self) {
        *self = Self::new(self.kind, self.ip);
    }

    fn expire(&mut self, now: Instant) {
        self.flows.retain(|_, (_, used)| now < *used + MAPPING_TTL);
        self.ports.retain(|port, _| self.flows.keys().any(|(own, _)| own == port));
    }

    /// Returns the public source of an outgoing packet.
    pub(super) fn outbound(
        &mut self,
        now: Instant,
        port: u16,
        to: SocketAddr,
        entropy: &mut SeededRng,
    ) -> SocketAddr {
        if self.kind == Kind::Public {
            return (self.ip, port).into();
        }
        let is_live =
            self.flows.get(&(port, to)).is_some_and(|(_, used)| now < *used + MAPPING_TTL);
        if !is_live && self.flows.len() < 64 {
            self.expire(now);
        }
        let mut random = || u16::try_from(1_024 + entropy.gen_range(64_512)).unwrap();
        let usual = *self.ports.entry(port).or_insert_with(&mut random);
        let collides = self.unsolicited.get(&(usual, to)).is_some_and(|at| now < *at + MAPPING_TTL);
        let public = match self.flows.get(&(port, to)) {
            Some((public, _)) if is_live => *public,
            _ if self.kind == Kind::Symmetric || collides => random(),
            _ => usual,
        };
        self.flows.insert((port, to), (public, now));
        (self.ip, public).into()
    }

    /// Returns the host's port for an incoming packet, unless it is dropped.
    pub(super) fn inbound(&mut self, now: Instant, public: u16, from: SocketAddr) -> Option<u16> {
        let lets_pass = |to: &SocketAddr| match self.kind {
            Kind::Public | Kind::Full => true,
            Kind::Address => to.ip() == from.ip(),
            Kind::Port | Kind::Conntrack | Kind::Symmetric => *to == from,
        };
        let mut flows = self
            .flows
            .iter()
            .filter(|(_, (port, used))| *port == public && now < *used + MAPPING_TTL);
        let port = flows.find(|((_, to), _)| lets_pass(to)).map(|((port, _), _)| *port);
        if port.is_none() && self.kind == Kind::Conntrack {
            self.unsolicited.insert((public, from), now);
        }
        if self.kind == Kind::Public { Some(public) } else { port }
    }
}
