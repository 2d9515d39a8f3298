//! Network path of a connection, and what can happen to it.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio_util::sync::DropGuard;

/// Time of unacknowledged retransmissions after which a path that delivers nothing is stalled.
const SILENT_MAX: Duration = Duration::from_millis(350);

/// The same for a path on which packets of the peer still arrive.
const ONE_WAY_MAX: Duration = Duration::from_secs(3);

/// Number of a UDP socket of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SocketId(pub u64);

/// Network that carries the packets of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    /// A UDP socket.
    Udp,
    /// Relays.
    Overlay,
    /// A TLS connection over TCP to the peer.
    Tcp,
}

/// Origin of a connection.
#[derive(Debug)]
pub struct ConnectionPath {
    /// Network that carries the datagrams.
    pub carrier: Carrier,
    /// Socket of this node.
    pub socket: SocketId,
    /// Port of the socket, if the node listens there.
    pub listening_port: Option<u16>,
    /// Address of the peer.
    pub(super) remote: SocketAddr,
    /// True if probes have opened the path.
    pub is_punched: bool,
    /// Guards of the tasks and sockets that exist only for this connection.
    pub(super) guards: Vec<DropGuard>,
}

/// Change of the path of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathEvent {
    /// The peer acknowledges nothing. Repeated with each further retransmission.
    Stalled,
    /// Small packets pass, but not those of the size that QUIC requires. Repeated with each further loss.
    MtuTooLow,
    /// The peer has moved to this address.
    Migrated(SocketAddr),
}

/// Callback for the changes of a path. The QUIC library calls it, so it must neither block nor use the connection.
pub(crate) type OnPathEvent = Box<dyn Fn(PathEvent) + Send>;

/// Detector of a path that carries no data, by the retransmissions of QUIC (RFC 9002, section 6.2).
#[derive(Debug, Default)]
pub(super) struct PathStallDetector {
    /// Time of the first retransmission since the last acknowledgement.
    since: Option<Instant>,
}

impl PathStallDetector {
    /// Records an acknowledgement.
    pub(super) const fn reset(&mut self) {
        self.since = None;
    }

    /// Records a retransmission. Returns true if the path is stalled.
    pub(super) fn on_retransmission(&mut self, now: Instant, received_at: Option<Instant>) -> bool {
        let since = *self.since.get_or_insert(now);
        let still_receives = received_at.is_some_and(|at| at > since);
        let limit = if still_receives { ONE_WAY_MAX } else { SILENT_MAX };
        now.saturating_duration_since(since) >= limit
    }
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};

    use super::{ONE_WAY_MAX, PathStallDetector, SILENT_MAX};

    #[test]
    fn path_is_stalled_without_acknowledgements_and_later_if_packets_arrive() {
        let (start, mut stalls) = (TokioClock.now(), PathStallDetector::default());
        assert!(!stalls.on_retransmission(start, Some(start)));
        assert!(stalls.on_retransmission(start + SILENT_MAX, Some(start)));
        assert!(!stalls.on_retransmission(start + SILENT_MAX * 2, Some(start + SILENT_MAX)));
        assert!(stalls.on_retransmission(start + ONE_WAY_MAX, Some(start + ONE_WAY_MAX)));
        stalls.reset();
        assert!(
            !stalls.on_retransmission(start + ONE_WAY_MAX * 2, None),
            "an acknowledgement was ignored"
        );
    }
}
