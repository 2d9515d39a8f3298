//! Settings of a node's endpoint.

use std::net::SocketAddr;
use std::time::Duration;

use macula_core::settings::{
    GIB, HOUR, InvalidValue, KIB, MIB, MINUTE, Settings as _, check_range, ms, secs,
};
use macula_core::wire::Limits;

use crate::memory::NODE_MIB_MAX;

/// Congestion control algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Congestion {
    /// CUBIC (RFC 9438).
    #[default]
    Cubic,
    /// BBR, version 2.
    Bbr,
}

macula_core::settings! {
    /// Limits before and during handshakes, for all sockets of an endpoint together.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct AdmissionLimits {
        /// Maximum number of connections of the node.
        pub connections_max: usize = 10_000, 1..=1_000_000;
        /// Maximum number of connections from one IP address.
        pub connections_per_address_max: usize = 1_024, 1..=1_000_000;
        /// Number of unfinished handshakes from which on a client has to validate its address first
        /// (QUIC Retry).
        pub handshakes_retry: usize = 256, 0..=1_000_000;
        /// Maximum number of unfinished handshakes. Further ones are refused. One address has at most an
        /// eighth. The addresses of an IPv6 network of 64 bits count as one, and a network of 48 bits has at
        /// most a quarter.
        pub handshakes_max: usize = 2_048, 1..=1_000_000;
        /// Maximum number of attempts per second from one IPv4 address, or from one IPv6 network of 64 bits.
        /// Beyond it, a client has to validate its address. Beyond as many validated attempts, the client gets
        /// no response.
        pub attempts_per_address_per_s: u32 = 256, 1..=1_000_000;
    }
}

macula_core::settings! {
    /// Settings of an endpoint.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Config {
        /// Listen addresses: IPv4 or IPv6 addresses of this machine with a port, such as "192.0.2.7:7400".
        /// `[::]:7400` stands for all addresses, `0.0.0.0:7400` for all IPv4 addresses. Link-local addresses
        /// (fe80::/10) are refused. Port 0 selects a free port. Without an address the node only dials other
        /// nodes.
        pub listen: Vec<SocketAddr> = vec![SocketAddr::from(([127, 0, 0, 1], 0))];
        /// If true, `[::]` accepts connections over IPv6 only. That is always the case if an IPv4
        /// address with the same port is listed too.
        pub ipv6_only: bool = false, false..=true;
        /// Time limit of a handshake.
        pub handshake_timeout: Duration = secs(5), ms(100)..=MINUTE;
        /// Time without received packets after which a connection is lost. A relayed connection waits longer, by as
        /// much as its `keep_alive` is extended.
        pub idle_timeout: Duration = secs(10), ms(500)..=HOUR;
        /// Interval of keep-alive probes on a silent connection. Has to be less than `idle_timeout`. A relayed
        /// connection extends it sixfold, up to 25 s.
        pub keep_alive: Duration = secs(3), ms(100)..=HOUR;
        /// Maximum size of an IP packet, in bytes. The node probes each path for the largest size that
        /// the path carries.
        pub mtu_max: u16 = 1_500, 1_228..=9_216;
        /// Flow-control window of a connection, in bytes. If it is at least `streams_max` times
        /// `stream_window`, no stream can block another.
        pub connection_window: u32 = 33_554_432, 65_536..=1_073_741_824;
        /// Flow-control window of a stream, in bytes.
        pub stream_window: u32 = 2_097_152, 65_536..=1_073_741_824;
        /// Maximum amount of unacknowledged data of a stream, in bytes. This and `stream_window` limit one
        /// transfer to that amount in each round trip.
        pub send_buffer: u32 = 2_097_152, 65_536..=67_108_864;
        /// Maximum number of streams that a peer may have open. Lanes take up to six. The others carry
        /// long bodies, each of which is read into memory.
        pub streams_max: u32 = 16, 8..=10_000;
        /// Congestion control: "cubic" or "bbr".
        pub congestion: Congestion = Congestion::Cubic;
        /// Limits before and during handshakes, for all listen addresses together.
        pub admission: AdmissionLimits = AdmissionLimits::default();
        /// Maximum size of a frame, in bytes. A longer body gets a stream of its own.
        pub frame_len_max: usize = 64 * KIB, KIB..=MIB;
        /// Maximum size of a body, in bytes. Has to be at least `frame_len_max`.
        pub body_len_max: usize = 64 * MIB, KIB..=GIB;
        /// Maximum memory for the data of one other node, over all its connections, in MiB: half for calls with
        /// long bodies, and half for other open calls, unread stream items and queued messages. Further calls
        /// wait shortly, and are then refused as overloaded. Responses that this node has requested have as
        /// much again.
        pub node_memory_mib_max: usize = NODE_MIB_MAX, 8..=1_000_000;
        /// Maximum memory for the data of all other nodes, in MiB. 0 stands for a quarter of the memory of the machine
        /// or its control group, and for up to half of it below 1 GiB. Two bodies of `body_len_max` always fit.
        pub memory_mib_max: usize = 0, 0..=1_000_000;
        /// Maximum amount of data that is queued on a lane, one of the long-lived streams of a
        /// connection, in bytes. Beyond it, senders are refused.
        pub lane_len_max: usize = MIB, 64 * KIB..=64 * MIB;
        /// If true, each frame is written separately, even if others are ready. For benchmarks that
        /// measure what batching gains.
        pub writes_apart: bool = false;
    }
}

/// Limits of the frames, bodies and queues of a connection.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionLimits {
    /// Limits of decoders.
    pub limits: Limits,
    /// Maximum length of a body, in bytes.
    pub body_len_max: usize,
    /// Maximum number of bytes queued on a lane.
    pub lane_len_max: usize,
    /// True if each frame is written separately.
    pub writes_apart: bool,
}

impl Config {
    /// Returns the limits of a connection.
    pub fn connection_limits(&self) -> ConnectionLimits {
        let Self { body_len_max, lane_len_max, writes_apart, .. } = *self;
        ConnectionLimits { limits: self.limits(), body_len_max, lane_len_max, writes_apart }
    }

    /// Validates the values, alone and together.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()?;
        let keep_alive_max = self.idle_timeout.saturating_sub(ms(1));
        check_range("keep_alive", self.keep_alive, ms(100), keep_alive_max)?;
        check_range("body_len_max", self.body_len_max, self.frame_len_max, GIB)
    }

    /// Returns the limits of decoders.
    #[must_use]
    pub const fn limits(&self) -> Limits {
        Limits::for_body(self.frame_len_max)
    }
}

#[cfg(test)]
mod tests {
    use super::Config;
    use crate::lane::{BULKS_MAX, Lane};
    use std::time::Duration;

    #[test]
    fn default_config_is_valid() {
        Config::default().check().unwrap();
    }

    #[test]
    fn connection_window_covers_windows_of_all_streams() {
        let Config { connection_window, stream_window, streams_max, .. } = Config::default();
        assert!(connection_window >= streams_max * stream_window);
        let streams = BULKS_MAX + Lane::ALL.len();
        assert!(usize::try_from(streams_max).unwrap() > streams);
    }

    #[test]
    fn config_rejects_keep_alive_above_idle_timeout() {
        let config = Config { keep_alive: Duration::from_secs(10), ..Config::default() };
        insta::assert_snapshot!(
            config.check().unwrap_err(),
            @"keep_alive is 10s, and has to be 100ms to 9s 999ms"
        );
    }
}
