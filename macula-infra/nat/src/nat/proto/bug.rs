//! Bugs that tests plant, to show that the simulation finds them.

/// Bug in NAT traversal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TraversalDefect {
    /// The first pings reach the NAT of the peer.
    NoHopLimit,
    /// Any pong counts, whatever its nonce.
    TrustsAnyPong,
    /// Ports are probed without the confirmation of the relay.
    ProbesUnconfirmed,
    /// The sockets of a failed attempt stay open.
    LeaksSockets,
}
