//! Congestion control by the algorithm of the configuration.
//!
//! The QUIC library has one type for each algorithm, and would compile its whole protocol for each of them.

use s2n_quic::provider::congestion_controller::{Bbr, Cubic, Endpoint};
use s2n_quic_core::random;
use s2n_quic_core::recovery::congestion_controller::{PathInfo, Publisher};
use s2n_quic_core::recovery::{CongestionController, RttEstimator};
use s2n_quic_core::time::Timestamp;

use super::config::Congestion;

type CubicState = <Cubic as Endpoint>::CongestionController;

type BbrState = <Bbr as Endpoint>::CongestionController;

/// Congestion control of one path.
#[derive(Debug, Clone)]
pub(super) enum PathCongestion {
    Cubic(CubicState),
    /// Boxed, because the state is large.
    Bbr(Box<BbrState>),
}

/// Congestion control of all paths of an endpoint.
#[derive(Debug)]
pub(super) struct EndpointCongestion(pub(super) Congestion);

impl Endpoint for EndpointCongestion {
    type CongestionController = PathCongestion;

    fn new_congestion_controller(&mut self, path: PathInfo<'_>) -> PathCongestion {
        match self.0 {
            Congestion::Cubic => {
                PathCongestion::Cubic(Cubic::default().new_congestion_controller(path))
            }
            Congestion::Bbr => {
                PathCongestion::Bbr(Box::new(Bbr::default().new_congestion_controller(path)))
            }
        }
    }
}

/// Calls a method of the algorithm.
macro_rules! forward {
    ($path:expr, $state:ident => $call:expr) => {
        match $path {
            PathCongestion::Cubic($state) => $call,
            PathCongestion::Bbr($state) => $call,
        }
    };
}

impl CongestionController for PathCongestion {
    /// Only BBR has some. All paths of a connection have the same algorithm.
    type PacketInfo = Option<<BbrState as CongestionController>::PacketInfo>;

    fn congestion_window(&self) -> u32 {
        forward!(self, state => state.congestion_window())
    }

    fn bytes_in_flight(&self) -> u32 {
        forward!(self, state => state.bytes_in_flight())
    }

    fn is_congestion_limited(&self) -> bool {
        forward!(self, state => state.is_congestion_limited())
    }

    fn requires_fast_retransmission(&self) -> bool {
        forward!(self, state => state.requires_fast_retransmission())
    }

    fn on_packet_sent<Pub: Publisher>(
        &mut self,
        at: Timestamp,
        bytes: usize,
        app_limited: Option<bool>,
        rtt: &RttEstimator,
        publisher: &mut Pub,
    ) -> Self::PacketInfo {
        match self {
            Self::Cubic(state) => {
                state.on_packet_sent(at, bytes, app_limited, rtt, publisher);
                None
            }
            Self::Bbr(state) => Some(state.on_packet_sent(at, bytes, app_limited, rtt, publisher)),
        }
    }

    fn on_rtt_update<Pub: Publisher>(
        &mut self,
        sent: Timestamp,
        now: Timestamp,
        rtt: &RttEstimator,
        publisher: &mut Pub,
    ) {
        forward!(self, state => state.on_rtt_update(sent, now, rtt, publisher));
    }

    fn on_ack<Pub: Publisher>(
        &mut self,
        sent: Timestamp,
        bytes: usize,
        newest: Self::PacketInfo,
        rtt: &RttEstimator,
        random: &mut dyn random::Generator,
        at: Timestamp,
        publisher: &mut Pub,
    ) {
        match self {
            Self::Cubic(state) => state.on_ack(sent, bytes, (), rtt, random, at, publisher),
            Self::Bbr(state) => {
                let newest = newest.expect("BBR has the information of each sent packet");
                state.on_ack(sent, bytes, newest, rtt, random, at, publisher);
            }
        }
    }

    fn on_packet_lost<Pub: Publisher>(
        &mut self,
        bytes: u32,
        packet: Self::PacketInfo,
        is_persistent: bool,
        is_new_burst: bool,
        random: &mut dyn random::Generator,
        at: Timestamp,
        publisher: &mut Pub,
    ) {
        match self {
            Self::Cubic(state) => {
                state.on_packet_lost(bytes, (), is_persistent, is_new_burst, random, at, publisher);
            }
            Self::Bbr(state) => {
                let packet = packet.expect("BBR has the information of each sent packet");
                state.on_packet_lost(
                    bytes,
                    packet,
                    is_persistent,
                    is_new_burst,
                    random,
                    at,
                    publisher,
                );
            }
        }
    }

    fn on_explicit_congestion<Pub: Publisher>(
        &mut self,
        ce_count: u64,
        at: Timestamp,
        publisher: &mut Pub,
    ) {
        forward!(self, state => state.on_explicit_congestion(ce_count, at, publisher));
    }

    fn on_mtu_update<Pub: Publisher>(&mut self, max_data_size: u16, publisher: &mut Pub) {
        forward!(self, state => state.on_mtu_update(max_data_size, publisher));
    }

    fn on_packet_discarded<Pub: Publisher>(&mut self, bytes: usize, publisher: &mut Pub) {
        forward!(self, state => state.on_packet_discarded(bytes, publisher));
    }

    fn earliest_departure_time(&self) -> Option<Timestamp> {
        forward!(self, state => state.earliest_departure_time())
    }

    fn send_quantum(&self) -> Option<usize> {
        forward!(self, state => state.send_quantum())
    }
}

#[cfg(test)]
mod tests;
