//! Results of NAT traversal, for programs and operators.

use std::net::SocketAddr;

use macula_core::identity::NodeId;
use serde::{Deserialize, Serialize};

/// Kind of network between a node and its peers (RFC 4787, section 4.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NatKind {
    /// No NAT: peers see an address of the node's machine.
    None,
    /// A NAT with one public port for all peers.
    Cone,
    /// A NAT with another public port for each peer.
    Symmetric,
    /// A NAT of which only one peer has seen one port.
    Unclassified,
    /// The node reaches other machines only over TCP.
    UdpBlocked,
    /// No node on another machine has reported an address.
    #[default]
    #[serde(other)]
    Unknown,
}

impl NatKind {
    /// All kinds.
    pub(super) const ALL: [Self; 6] = [
        Self::None,
        Self::Cone,
        Self::Symmetric,
        Self::Unclassified,
        Self::UdpBlocked,
        Self::Unknown,
    ];

    /// Returns the name in JSON and in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Cone => "cone",
            Self::Symmetric => "symmetric",
            Self::Unclassified => "unclassified",
            Self::UdpBlocked => "udp_blocked",
            Self::Unknown => "unknown",
        }
    }

    /// Returns true behind a NAT.
    pub(super) const fn translates(self) -> bool {
        matches!(self, Self::Cone | Self::Symmetric | Self::Unclassified)
    }

    /// Returns true if the node is behind a NAT, or may be: without UDP, no peer can report that.
    pub(super) const fn may_translate(self) -> bool {
        self.translates() || matches!(self, Self::UdpBlocked)
    }
}

/// Way in which other nodes reach this one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Reachability {
    /// Kind of the node's network.
    pub nat: NatKind,
    /// Addresses of this node as its peers see them.
    pub observed: Vec<SocketAddr>,
    /// Address that the router forwards to this node.
    pub mapped: Option<SocketAddr>,
    /// Addresses at which a peer has reached this node without a probe from here. The node announces them.
    pub verified: Vec<SocketAddr>,
    /// True if the node has found that some peers cannot dial it.
    pub needs_relay: bool,
}

/// Path of the connection to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerPath {
    /// Kind of the path.
    pub kind: PathKind,
    /// Relay that carries the connection.
    pub relay: Option<NodeId>,
    /// Reason why the path is not direct over UDP.
    pub reason: Option<RelayReason>,
}

/// Kind of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum PathKind {
    /// To an address at which one of the nodes listens.
    Direct,
    /// Within a private network of both machines.
    Lan,
    /// Through NATs or firewalls that probes have opened.
    Punched,
    /// Over TCP, to a peer that is a relay.
    Tcp,
    /// Through a relay that this node reaches over UDP.
    RelayedUdp,
    /// Through a relay that this node reaches over TCP.
    RelayedTcp,
}

impl PathKind {
    /// All kinds.
    pub(super) const ALL: [Self; 6] =
        [Self::Direct, Self::Lan, Self::Punched, Self::Tcp, Self::RelayedUdp, Self::RelayedTcp];

    /// Returns the name in JSON and in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Lan => "lan",
            Self::Punched => "punched",
            Self::Tcp => "tcp",
            Self::RelayedUdp => "relayed_udp",
            Self::RelayedTcp => "relayed_tcp",
        }
    }
}

/// Reason why a connection is not direct.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RelayReason {
    /// The first attempt has not ended.
    Punching,
    /// The node has `nat.punch = false`, or only loopback connections.
    Disabled,
    /// The peer does not take part now.
    Declined,
    /// The peer runs a release without hole punching.
    Unsupported,
    /// UDP does not pass the network of one of the nodes.
    UdpBlocked,
    /// Both nodes are behind symmetric NATs.
    BothSymmetric,
    /// Either node is behind a symmetric NAT, and its ports were not probed.
    SymmetricNat,
    /// No probe got a response.
    NoResponse,
    /// A probe got a response, but the handshake failed.
    HandshakeFailed,
    /// The last direct path stopped carrying data.
    Stalled,
    /// No program has used the connection, so the nodes have not looked for a direct path.
    Idle,
}

impl RelayReason {
    /// Returns the name in JSON and in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Punching => "punching",
            Self::Disabled => "disabled",
            Self::Declined => "declined",
            Self::Unsupported => "unsupported",
            Self::UdpBlocked => "udp_blocked",
            Self::BothSymmetric => "both_symmetric",
            Self::SymmetricNat => "symmetric_nat",
            Self::NoResponse => "no_response",
            Self::HandshakeFailed => "handshake_failed",
            Self::Stalled => "stalled",
            Self::Idle => "idle",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RelayReason;

    #[test]
    fn relay_reasons_have_their_documented_names() {
        for (reason, name) in [
            (RelayReason::Punching, "punching"),
            (RelayReason::Disabled, "disabled"),
            (RelayReason::Declined, "declined"),
            (RelayReason::Unsupported, "unsupported"),
            (RelayReason::UdpBlocked, "udp_blocked"),
            (RelayReason::BothSymmetric, "both_symmetric"),
            (RelayReason::SymmetricNat, "symmetric_nat"),
            (RelayReason::NoResponse, "no_response"),
            (RelayReason::HandshakeFailed, "handshake_failed"),
            (RelayReason::Stalled, "stalled"),
            (RelayReason::Idle, "idle"),
        ] {
            assert_eq!(reason.name(), name);
        }
    }
}
