//! Shares of the unfinished handshakes.
//!
//! Unfinished handshakes count against a limit until they time out. So one address
//! has a limited part of that limit. IPv6 addresses cost nothing: a host has a network of 64 bits, and a
//! customer of a provider usually one of 48 bits. Both are counted.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::overlay::is_overlay;

/// Addresses that count as one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Network {
    /// Address of IPv4.
    V4(Ipv4Addr),
    /// The first 64 bits of IPv6 addresses.
    V6(u64),
    /// The first 48 bits of IPv6 addresses.
    Site(u64),
    /// Address of the overlay, which derives from a node id.
    Overlay(Ipv6Addr),
}

impl Network {
    /// Returns the network that counts as the address of a client.
    pub(super) fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(ip) => Self::V4(ip),
            IpAddr::V6(ip) if is_overlay(SocketAddr::new(address, 0)) => Self::Overlay(ip),
            IpAddr::V6(ip) => Self::V6(prefix(ip)),
        }
    }

    /// Returns the larger network that an address is in, if its addresses are cheap.
    fn site_of(address: IpAddr) -> Option<Self> {
        match (Self::of(address), address) {
            (Self::V6(_), IpAddr::V6(ip)) => Some(Self::Site(prefix(ip) >> 16)),
            _ => None,
        }
    }
}

/// Returns the first 64 bits of an address.
fn prefix(ip: Ipv6Addr) -> u64 {
    u64::try_from(ip.to_bits() >> 64).unwrap_or_default()
}

/// Address of a client that begins a handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HandshakeAttempt {
    pub(super) address: IpAddr,
    /// True if the client has proved its address. Other addresses may be forged, and are counted apart,
    /// so that an attacker cannot use up the share of a victim.
    pub(super) is_validated: bool,
}

/// Unfinished handshakes, by the network of the client.
#[derive(Debug)]
pub(super) struct HandshakeTable {
    max: usize,
    /// Part of `max` that one network may have.
    share: usize,
    count: usize,
    /// Number of handshakes, by network and by [`HandshakeAttempt::is_validated`].
    networks: BTreeMap<(Network, bool), usize>,
}

impl HandshakeTable {
    /// Allows `max` handshakes, of which one network has at most one of `parts`, and its site two.
    pub(super) fn new(max: usize, parts: usize) -> Self {
        Self { max, share: (max / parts).max(1), count: 0, networks: BTreeMap::new() }
    }

    /// Returns the number of unfinished handshakes.
    pub(super) const fn count(&self) -> usize {
        self.count
    }

    /// Returns true if no client may begin a handshake.
    pub(super) const fn is_full(&self) -> bool {
        self.count >= self.max
    }

    /// Returns true if the network of an address has its share.
    pub(super) fn is_at_share(&self, attempt: HandshakeAttempt) -> bool {
        let used = |network| self.networks.get(&(network, attempt.is_validated)).copied();
        let site = Network::site_of(attempt.address).and_then(used).unwrap_or(0);
        let own = used(Network::of(attempt.address)).unwrap_or(0);
        own >= self.share || site >= self.share.saturating_mul(2)
    }

    /// Counts a handshake that begins. The address is missing if the library has not reported it.
    pub(super) fn add(&mut self, attempt: Option<HandshakeAttempt>) {
        self.count += 1;
        for key in keys(attempt) {
            *self.networks.entry(key).or_default() += 1;
        }
    }

    /// Removes a handshake that has ended.
    pub(super) fn remove(&mut self, attempt: Option<HandshakeAttempt>) {
        self.count = self.count.saturating_sub(1);
        for key in keys(attempt) {
            let left = self.networks.remove(&key).unwrap_or(0).saturating_sub(1);
            if left > 0 {
                self.networks.insert(key, left);
            }
        }
    }
}

/// Returns the networks under which a handshake is counted.
fn keys(attempt: Option<HandshakeAttempt>) -> impl Iterator<Item = (Network, bool)> {
    attempt.into_iter().flat_map(|HandshakeAttempt { address, is_validated }| {
        let networks = [Some(Network::of(address)), Network::site_of(address)];
        networks.into_iter().flatten().map(move |network| (network, is_validated))
    })
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use macula_core::identity::Keypair;

    use super::{HandshakeAttempt, HandshakeTable};
    use crate::overlay::Overlay;

    fn validated(address: IpAddr) -> HandshakeAttempt {
        HandshakeAttempt { address, is_validated: true }
    }

    /// Begins handshakes from all addresses in turn until none may, and returns their number.
    fn fill(table: &mut HandshakeTable, addresses: impl Iterator<Item = IpAddr> + Clone) -> usize {
        let before = table.count();
        for attempt in addresses.cycle().take(10_000).map(validated) {
            if !table.is_full() && !table.is_at_share(attempt) {
                table.add(Some(attempt));
            }
        }
        table.count() - before
    }

    fn ips(all: impl Iterator<Item = String> + Clone) -> impl Iterator<Item = IpAddr> + Clone {
        all.map(|ip| ip.parse().unwrap())
    }

    #[test]
    fn network_has_limited_part_of_handshakes() {
        let mut table = HandshakeTable::new(800, 8);
        assert_eq!(fill(&mut table, ips((1..2).map(|_| "192.0.2.1".to_owned()))), 100);
        // All addresses of a host count as one.
        let host = ips((0..1_000).map(|host| format!("2001:db8:1:1::{host:x}")));
        assert_eq!(fill(&mut table, host), 100);
        // A site with many networks has twice as much.
        let site = ips((0..1_000).map(|net| format!("2001:db8:2:{net:x}::1")));
        assert_eq!(fill(&mut table, site), 200);
        let others = ips((0..1_000_u32).map(|host| format!("10.0.{}.{}", host / 250, host % 250)));
        assert_eq!(fill(&mut table, others), 400, "the rest is for others");
        assert!(table.is_full());
    }

    #[test]
    fn nodes_behind_relays_have_a_share_each() {
        let mut table = HandshakeTable::new(800, 8);
        let nodes =
            (1..4).map(|seed| Overlay::address_of(Keypair::from_seed([seed; 32]).node_id()));
        let nodes: Vec<IpAddr> = nodes.map(|address| address.ip()).collect();
        assert_eq!(fill(&mut table, nodes.into_iter()), 300);
    }

    #[test]
    fn ended_handshakes_leave_no_trace() {
        let mut table = HandshakeTable::new(8, 8);
        let attempts = ["192.0.2.1", "2001:db8::1", "2001:db8::2"].map(|ip| ip.parse().unwrap());
        let attempts = attempts.map(validated).map(Some).into_iter().chain([None]);
        attempts.clone().for_each(|attempt| table.add(attempt));
        assert_eq!(table.count(), 4);
        attempts.for_each(|attempt| table.remove(attempt));
        assert!(table.networks.is_empty() && table.count() == 0);
    }
}
