//! Signals of congestion, with each algorithm.

use std::net::SocketAddr;

use num_rational::Ratio;
use s2n_quic::provider::congestion_controller::Endpoint as _;
use s2n_quic_core::event::builder::{BbrState, SlowStartExitCause};
use s2n_quic_core::inet::SocketAddress;
use s2n_quic_core::path::Config as MtuConfig;
use s2n_quic_core::recovery::CongestionController as _;
use s2n_quic_core::recovery::bandwidth::{Bandwidth, RateSample};
use s2n_quic_core::recovery::congestion_controller::{PathInfo, Publisher};
use s2n_quic_core::time::{Clock as _, NoopClock};

use super::EndpointCongestion;
use crate::Congestion;

struct NoEvents;

impl Publisher for NoEvents {
    fn on_slow_start_exited(&mut self, _: SlowStartExitCause, _: u32) {}
    fn on_delivery_rate_sampled(&mut self, _: RateSample) {}
    fn on_pacing_rate_updated(&mut self, _: Bandwidth, _: u32, _: Ratio<u64>) {}
    fn on_bbr_state_changed(&mut self, _: BbrState) {}
}

#[test]
fn path_enters_recovery_after_congestion_mark() {
    let address = SocketAddress::from(SocketAddr::from(([127, 0, 0, 1], 1)));
    for algorithm in [Congestion::Cubic, Congestion::Bbr] {
        let info = PathInfo::new(&MtuConfig::default(), &address);
        let mut path = EndpointCongestion(algorithm).new_congestion_controller(info);
        assert!(!path.requires_fast_retransmission(), "{algorithm:?} starts in recovery");

        path.on_explicit_congestion(1, NoopClock.get_time(), &mut NoEvents);

        // A recovery period begins with one packet beyond the window (RFC 9002, section 7.3.2).
        assert!(path.requires_fast_retransmission(), "{algorithm:?} has ignored the mark");
    }
}
