//! Diversity: limits of the number of nodes of one network in a routing table.
//!
//! Node ids cost nothing, addresses do. So the nodes of one address prefix can only fill a small
//! part of a bucket and of a table. See Marcus, Heilman and Goldberg, *Low-Resource Eclipse Attacks
//! on Ethereum's Peer-to-Peer Network*, IACR ePrint 2018/236.

use std::net::{IpAddr, Ipv4Addr};

use macula_core::settings::{InvalidValue, Settings as _};

use super::peer::KeyedContact;

/// Network of an address: the first 24 bits (IPv4) or 48 bits (IPv6). An internet provider assigns
/// about that range to one customer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NetworkPrefix {
    /// The first 24 bits.
    V4([u8; 3]),
    /// The first 48 bits.
    V6([u8; 6]),
}

macula_core::settings! {
    /// Maximum numbers of nodes with the same network prefix.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Limits in "table." {
        /// Maximum number of nodes of one network in a bucket. A network is a prefix of 24 bits
        /// (IPv4) or 48 bits (IPv6). Increase this limit for a mesh within one public network.
        pub bucket_max: usize = 2, 1..=64, key "prefix_bucket_max";
        /// Maximum number of nodes of one network in the whole table.
        pub table_max: usize = 10, 1..=5_120, key "prefix_table_max";
        /// If true, the limits of a network also apply to loopback, private and link-local
        /// addresses. If false, a mesh can run on one machine or behind one router. A full bucket
        /// then still admits `prefix_bucket_max` nodes of each host.
        pub private: bool = false, false..=true, key "prefix_private";
    }
}

impl Limits {
    /// Checks that the values are in range.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()
    }

    /// Returns the prefix under which a peer counts: that of its first address, at which it was
    /// reached. `None` if the peer does not count.
    #[must_use]
    pub fn prefix(&self, peer: &KeyedContact) -> Option<NetworkPrefix> {
        let ip = peer.address()?.ip().to_canonical();
        (self.private || !is_private(ip)).then(|| NetworkPrefix::of(ip))
    }
}

impl NetworkPrefix {
    /// Returns the prefix of an address.
    #[must_use]
    pub fn of(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(ip) => {
                let [a, b, c, _] = ip.octets();
                Self::V4([a, b, c])
            }
            IpAddr::V6(ip) => {
                let [a, b, c, d, e, f, ..] = ip.octets();
                Self::V6([a, b, c, d, e, f])
            }
        }
    }
}

/// Returns true for an address with a local meaning only (RFC 1918, 3927, 4193, 4291, 6598).
fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            ip.is_loopback() || ip.is_private() || ip.is_link_local() || is_shared(ip)
        }
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}

/// Returns true for an address in 100.64.0.0/10, which carriers and overlay networks use
/// internally.
const fn is_shared(ip: Ipv4Addr) -> bool {
    let [a, b, ..] = ip.octets();
    a == 100 && b & 0xc0 == 64
}
