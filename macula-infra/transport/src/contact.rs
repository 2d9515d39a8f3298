//! Contact of a node: its id and addresses, as nodes exchange them about third nodes.
//!
//! A contact is unverified until its node has been dialled: a connection is made only if the node
//! at the address proves the expected identity.

use std::net::{IpAddr, SocketAddr};

use macula_core::identity::NodeId;
use serde::{Deserialize, Serialize};

use crate::overlay::is_overlay;

/// Maximum number of addresses of a contact.
pub const ADDRESSES_MAX: usize = 8;

/// Range in which an address has a meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressScope {
    /// No single node: unspecified, multicast and broadcast addresses, and port 0.
    None,
    /// Single machine: loopback addresses.
    Machine,
    /// Single link: link-local addresses.
    Link,
    /// A network: all other addresses.
    Network,
}

impl AddressScope {
    /// Returns the scope of an address (RFC 6890, RFC 4291).
    pub fn of(address: SocketAddr) -> Self {
        let ip = address.ip().to_canonical();
        let (is_no_node, is_link_local) = match ip {
            IpAddr::V4(ip) => {
                let [first, ..] = ip.octets();
                (first == 0 || ip.is_multicast() || ip.is_broadcast(), ip.is_link_local())
            }
            IpAddr::V6(ip) => {
                (ip.is_unspecified() || ip.is_multicast(), ip.is_unicast_link_local())
            }
        };
        if is_no_node || address.port() == 0 {
            Self::None
        } else if ip.is_loopback() {
            Self::Machine
        } else if is_link_local {
            Self::Link
        } else {
            Self::Network
        }
    }
}

/// Returns true for an address outside of private networks (RFC 1918, RFC 6598, RFC 4193), and of this machine.
pub fn is_public(address: SocketAddr) -> bool {
    let is_private = match address.ip().to_canonical() {
        IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..128, ..]),
        IpAddr::V6(ip) => ip.is_unique_local(),
    };
    !is_private && AddressScope::of(address) == AddressScope::Network
}

/// Node id and addresses of a node, the best address first.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Contact {
    /// Node id.
    pub node: NodeId,
    /// Addresses of the node.
    pub addresses: Vec<SocketAddr>,
}

impl Contact {
    /// Creates a contact with the first [`ADDRESSES_MAX`] of the addresses.
    #[must_use]
    pub fn new(node: NodeId, addresses: impl IntoIterator<Item = SocketAddr>) -> Self {
        Self { node, addresses: addresses.into_iter().take(ADDRESSES_MAX).collect() }
    }

    /// Returns the contact without relayed addresses.
    #[doc(hidden)]
    pub fn without_relayed(&self) -> Self {
        let direct = self.addresses.iter().copied().filter(|address| !is_overlay(*address));
        Self::new(self.node, direct)
    }
}

#[cfg(test)]
mod tests {
    use super::AddressScope;

    #[test]
    fn address_scope_follows_from_kind_of_address() {
        let scope = |address: &str| AddressScope::of(address.parse().unwrap());
        for address in ["10.1.2.3:7400", "192.0.2.7:1", "[fd00::7]:7400", "[2001:db8::1]:7400"] {
            assert_eq!(scope(address), AddressScope::Network, "{address}");
        }
        for address in ["127.0.0.1:7400", "127.8.8.8:1", "[::1]:7400", "[::ffff:127.0.0.1]:7400"] {
            assert_eq!(scope(address), AddressScope::Machine, "{address}");
        }
        for address in ["169.254.1.2:7400", "[fe80::1]:7400", "[::ffff:169.254.1.2]:7400"] {
            assert_eq!(scope(address), AddressScope::Link, "{address}");
        }
        let nobody = ["0.0.0.0:7400", "0.0.0.7:7400", "224.0.0.1:7400", "255.255.255.255:7400"];
        for address in nobody.into_iter().chain(["[::]:7400", "[ff02::1]:7400", "10.1.2.3:0"]) {
            assert_eq!(scope(address), AddressScope::None, "{address}");
        }
    }
}
