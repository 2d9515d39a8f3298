//! Deadlines of probes, of pings for other members, and of pings of the transport.

use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};

use super::super::GossipBody;
use super::super::health::StallDetector;
use super::super::swim::Timer;
use super::directed::events;
use super::fixture::{LocalNode, alive, bodies, id, ping_to};
use super::{Event, Input, Output, ms, secs};

/// Reports the last packet of member 1.
fn traffic(received_at: Instant, round_trip_ms: u64) -> Input {
    Input::Traffic {
        node: id(1),
        incarnation: 1,
        received_at,
        round_trip: ms(round_trip_ms),
        is_relayed: false,
    }
}

/// Returns a node whose only member has just responded to a probe, and has reported traffic.
fn with_heartbeat() -> LocalNode {
    let mut local = LocalNode::new(1);
    let nonce = ping_to(&local.fire(Timer::Tick), 1).unwrap();
    local.receive(1, GossipBody::Ack { nonce });
    local.input(traffic(local.now, 1));
    local
}

#[test]
fn probe_after_undelivered_message_fails_after_three_response_timeouts() {
    let mut local = LocalNode::new(2);
    let nonce = ping_to(&local.input(Input::Undelivered { to: id(1) }), 1).unwrap();
    assert_eq!(local.advance(ms(299)), []);
    let request = GossipBody::PingReq { nonce, target: id(1), wait: ms(300) };
    assert_eq!(bodies(&local.advance(ms(1)), 2), [request]);
    assert_eq!(events(&local.advance(ms(599))), []);
    assert_eq!(events(&local.advance(ms(1))), [Event::Suspected { node: id(1), life: 1 }]);
    let stats = local.swim.stats();
    assert_eq!([stats.probes, stats.indirect, stats.failed, stats.suspicions], [1; 4]);
}

#[test]
fn probe_measures_round_trip_only_without_retransmission() {
    for (delay, expected) in [(299, Some(ms(299))), (300, None)] {
        let mut local = LocalNode::new(1);
        let nonce = ping_to(&local.input(Input::Disconnected { node: id(1) }), 1).unwrap();
        local.advance(ms(delay));
        local.receive(1, GossipBody::Ack { nonce });
        assert_eq!(local.swim.probe_round_trip(), expected);
    }
}

#[test]
fn indirect_probe_is_extended_by_slow_connection_and_ended_by_later_packet() {
    let mut local = LocalNode::new(1);
    let sent_at = local.now;
    let nonce = ping_to(&local.input(Input::Disconnected { node: id(1) }), 1).unwrap();
    local.advance(ms(300));
    for round_trip_ms in [400, 1] {
        local.input(traffic(sent_at, round_trip_ms));
        assert_eq!(local.due_in(Timer::Probe(nonce)), Some(ms(3 * 800 - 300)));
    }
    local.input(traffic(sent_at + ms(1), 1));
    assert_eq!(events(&local.advance(secs(10))), []);
}

#[test]
fn relay_reports_silent_target_after_requested_wait_of_at_most_ten_seconds() {
    for (wait, due) in [(ms(200), ms(200)), (secs(60), secs(10))] {
        let mut local = LocalNode::new(2);
        local.receive(1, GossipBody::PingReq { nonce: 7, target: id(2), wait });
        assert_eq!(local.advance(due - ms(1)), []);
        assert_eq!(bodies(&local.advance(ms(1)), 1), [GossipBody::Nack { nonce: 7 }]);
    }
}

#[test]
fn heartbeat_replaces_probe_only_with_fresh_report_and_no_queued_updates() {
    let mut local = with_heartbeat();
    assert_eq!(ping_to(&local.fire(Timer::Tick), 1), None);
    assert!(ping_to(&local.fire(Timer::Tick), 1).is_some(), "an old report counted");
    let mut local = with_heartbeat();
    local.gossip(1, vec![alive(1, 1, 1)]);
    assert!(ping_to(&local.fire(Timer::Tick), 1).is_some(), "no probe carried the update");
}

#[test]
fn transport_ping_leads_to_probe_at_its_deadline_unless_packet_arrives() {
    for is_acknowledged in [false, true] {
        let mut local = with_heartbeat();
        let start = local.now;
        local.fire(Timer::Tick);
        assert_eq!(local.input(traffic(start, 1)), [Output::PingTransport { node: id(1) }]);
        local.advance(ms(99));
        let received_at = if is_acknowledged { local.now } else { start };
        assert_eq!(local.input(traffic(received_at, 1)), []);
        assert_eq!(local.advance(ms(1)).is_empty(), is_acknowledged);
        assert_eq!(ping_to(&local.input(traffic(received_at, 1)), 1).is_none(), is_acknowledged);
    }
}

#[test]
fn stall_recovery_shrinks_after_90_seconds_without_break() {
    let (mut stalls, start) = (StallDetector::default(), TokioClock.now());
    for second in 0..=90 {
        let deadline = start + secs(second);
        let now = deadline + ms(100);
        stalls.observe(now, deadline);
        let recovery = if second < 90 { secs(1) } else { ms(100) };
        assert_eq!(stalls.recovering_until(now), Some(now + recovery), "second {second}");
    }
}
