//! Tests of single rules of the policy, with explicit times.

use std::time::Instant;

use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use macula_core::random::SeededRng;
use macula_infra_transport::DialError;
use macula_infra_transport::overlay::Overlay;

use super::super::dialling::DIAL_MAX;
use super::super::{
    AcquireId, AttemptId, CloseReason, ConnId, DialTarget, Input, Output, Policy, ProtectReason,
};
use super::{Step, address, begin, failed, ms, nodes, policy, tell, wake};
use crate::pool::{AddressBook, Config, ConnectError};

pub(super) fn want(request: u64, peer: NodeId, addresses: &[u16]) -> Step {
    let addresses = addresses.iter().map(|port| address(*port)).collect();
    Input::Acquire { request: AcquireId(request), peer }.at(addresses)
}

pub(super) fn dialed(attempt: u64, conn: u64, peer: NodeId) -> Input {
    let (attempt, conn) = (AttemptId(attempt), ConnId(conn));
    Input::Dialed { attempt, conn, peer, incarnation: 1, relayed: false, tunnel: None }
}

pub(super) fn accepted(conn: u64, peer: NodeId, incarnation: u64) -> Input {
    Input::Accepted { peer, conn: ConnId(conn), incarnation, relayed: false }
}

pub(super) fn dial(attempt: u64, peer: NodeId, port: u16) -> Output {
    Output::Dial {
        attempt: AttemptId(attempt),
        target: DialTarget::Listed(peer),
        address: address(port),
    }
}

fn grant(request: u64, conn: u64) -> Output {
    Output::Grant { request: AcquireId(request), conn: ConnId(conn) }
}

pub(super) fn use_it(peer: NodeId, conn: u64) -> Output {
    Output::Use { peer, conn: ConnId(conn) }
}

fn unuse(peer: NodeId, conn: u64) -> Output {
    Output::Unuse { peer, conn: ConnId(conn) }
}

pub(super) fn retire(conn: u64, unused_since: Instant) -> Output {
    Output::Retire { conn: ConnId(conn), unused_since }
}

pub(super) fn close(conn: u64, reason: CloseReason) -> Output {
    Output::Close { conn: ConnId(conn), reason }
}

pub(super) fn closed(conn: u64, clean: bool) -> Input {
    Input::Closed { conn: ConnId(conn), clean }
}

#[test]
fn concurrent_acquires_share_one_dial() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    assert_eq!(tell(&mut policy, now, want(1, peer, &[1])), [dial(1, peer, 1)]);
    assert_eq!(tell(&mut policy, now, want(2, peer, &[1])), []);
    let outputs = tell(&mut policy, now, dialed(1, 7, peer));
    assert_eq!(outputs, [use_it(peer, 7), grant(1, 7), grant(2, 7)]);
    assert_eq!(tell(&mut policy, now, want(3, peer, &[])), [grant(3, 7)]);
}

#[test]
fn addresses_are_dialled_250_ms_apart() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    assert_eq!(tell(&mut policy, now, want(1, peer, &[1, 2, 3])), [dial(1, peer, 1)]);
    assert_eq!(policy.poll_timeout(), Some((now + ms(250), "race")));
    assert_eq!(wake(&mut policy, now + ms(249)), []);
    assert_eq!(wake(&mut policy, now + ms(250)), [dial(2, peer, 2)]);
    assert_eq!(wake(&mut policy, now + ms(500)), [dial(3, peer, 3)]);
    let outputs = tell(&mut policy, now + ms(510), dialed(2, 7, peer));
    let aborts = [1, 3].map(|attempt| Output::Abort { attempt: AttemptId(attempt) });
    assert_eq!(outputs[..2], aborts);
    assert_eq!(outputs[2..], [use_it(peer, 7), grant(1, 7)]);
    // The loser of the race that wins too late is one too many.
    let late = tell(&mut policy, now + ms(520), dialed(1, 8, peer));
    assert_eq!(late, [Output::Drain { conn: ConnId(8), reason: CloseReason::Duplicate }]);
}

#[test]
fn next_address_is_dialled_at_once_after_failure() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    tell(&mut policy, now, want(1, peer, &[1, 2]));
    let error = DialError::Twin { address: address(1) };
    let reason = ConnectError::Failed { why: error.to_string() };
    let outputs =
        tell(&mut policy, now + ms(5), Input::DialFailed { attempt: AttemptId(1), error });
    assert_eq!(outputs, [dial(2, peer, 2)]);
    let outputs = tell(&mut policy, now + ms(9), failed(2));
    assert_eq!(outputs, [Output::Deny { request: AcquireId(1), reason }]);
}

#[test]
fn dial_fails_when_another_node_responds() {
    let (mut policy, now, nodes) = (policy(Config::default()), begin(), nodes(8));
    tell(&mut policy, now, want(1, nodes[1], &[1]));
    let outputs = tell(&mut policy, now + ms(5), dialed(1, 7, nodes[2]));
    let reason = ConnectError::Failed {
        why: format!("node {} responded at {}", nodes[2].short(), address(1)),
    };
    // The node that answered becomes a regular peer.
    assert_eq!(outputs, [Output::Deny { request: AcquireId(1), reason }, use_it(nodes[2], 7)]);
    assert_eq!(policy.stats().dialling, 0);
    let outputs = tell(&mut policy, now + ms(100), want(2, nodes[1], &[1]));
    assert_eq!(outputs, [dial(2, nodes[1], 1)]);
    // With another address to try, the dial goes on there.
    tell(&mut policy, now + ms(200), want(3, nodes[3], &[2, 3]));
    let outputs = tell(&mut policy, now + ms(210), dialed(3, 8, nodes[4]));
    assert_eq!(outputs, [dial(4, nodes[3], 3), use_it(nodes[4], 8)]);
}

#[test]
fn silent_dial_ends_after_timeout() {
    let config = Config { dials_max: 1, ..Config::default() };
    let (mut policy, now, nodes) = (policy(config), begin(), nodes(8));
    tell(&mut policy, now, want(1, nodes[1], &[1]));
    assert_eq!(tell(&mut policy, now + ms(10), want(2, nodes[2], &[2])), []);
    let end = now + DIAL_MAX;
    assert_eq!(wake(&mut policy, end - ms(1)), []);
    let outputs = wake(&mut policy, end);
    let (deny, reason) =
        (AcquireId(1), ConnectError::Failed { why: "the dial has timed out".to_owned() });
    let over = [Output::Abort { attempt: AttemptId(1) }, Output::Deny { request: deny, reason }];
    assert_eq!(outputs[..2], over);
    assert_eq!(outputs[2..], [dial(2, nodes[2], 2)]);
    assert_eq!(policy.stats().dial_failures, 1);
}

#[test]
fn failed_peer_is_redialled_with_exponential_backoff() {
    let (mut policy, mut now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    for (attempt, wait) in [(1, 50), (2, 100), (3, 200), (4, 400)] {
        assert_eq!(tell(&mut policy, now, want(attempt, peer, &[1])), [dial(attempt, peer, 1)]);
        tell(&mut policy, now, failed(attempt));
        let until = now + ms(wait);
        let reason = ConnectError::BackingOff { retry_in: ms(1) };
        let outputs = tell(&mut policy, until - ms(1), want(100 + attempt, peer, &[1]));
        assert_eq!(outputs, [Output::Deny { request: AcquireId(100 + attempt), reason }]);
        now = until;
    }
    assert!(policy.health(peer).unwrap() < 0.5);
    tell(&mut policy, now, accepted(9, peer, 1));
    assert_eq!(tell(&mut policy, now, want(50, peer, &[])), [grant(50, 9)]);
}

#[test]
fn full_pool_evicts_least_recently_used_connection() {
    let config = Config { live_high: 3, live_low: 2, ..Config::default() };
    let (mut policy, now, nodes) = (policy(config), begin(), nodes(8));
    for (number, peer) in (1..=3).zip(&nodes[1..]) {
        tell(&mut policy, now + ms(number), accepted(number, *peer, 1));
    }
    // The policy takes the first connection for the least recently used, but it was in use.
    let outputs = tell(&mut policy, now + ms(10), want(1, nodes[4], &[1]));
    assert_eq!(outputs, [retire(1, now + ms(1))]);
    let busy = Input::Busy { conn: ConnId(1), last_used: now + ms(9) };
    assert_eq!(tell(&mut policy, now + ms(10), busy), [retire(2, now + ms(2))]);
    let outputs = tell(&mut policy, now + ms(11), Input::Retired { conn: ConnId(2) });
    assert_eq!(outputs, [unuse(nodes[2], 2)]);
    assert_eq!(tell(&mut policy, now + ms(20), closed(2, true)), [dial(1, nodes[4], 1)]);
    assert_eq!(policy.stats().evicted, 1);
}

#[test]
fn full_pool_evicts_connections_of_unhealthy_peers_first() {
    let config = Config { live_high: 3, live_low: 2, ..Config::default() };
    let (mut policy, now, nodes) = (policy(config), begin(), nodes(8));
    // The last of the three is lost young again and again.
    for number in 0..4 {
        tell(&mut policy, now + ms(number), accepted(10 + number, nodes[3], 1));
        tell(&mut policy, now + ms(number), closed(10 + number, false));
    }
    assert!(policy.health(nodes[3]).unwrap() < 0.5);
    assert_eq!(policy.stats().unhealthy, 1);
    assert!(policy.health(nodes[2]).is_none());
    for (number, peer) in (1..=3).zip(&nodes[1..]) {
        tell(&mut policy, now + ms(10 + number), accepted(number, *peer, 1));
    }
    let outputs = tell(&mut policy, now + ms(20), want(1, nodes[4], &[1]));
    assert_eq!(outputs, [retire(3, now + ms(13))]);
    // The connection was in use, so the least recently used one is next.
    let busy = Input::Busy { conn: ConnId(3), last_used: now + ms(19) };
    assert_eq!(tell(&mut policy, now + ms(20), busy), [retire(1, now + ms(11))]);
}

#[test]
fn full_pool_reports_number_of_connections() {
    let config = Config { live_high: 1, live_low: 0, ..Config::default() };
    let (mut policy, now, nodes) = (policy(config), begin(), nodes(8));
    tell(&mut policy, now, accepted(1, nodes[1], 1));
    assert_eq!(tell(&mut policy, now, want(1, nodes[2], &[1])), [retire(1, now)]);
    let busy = Input::Busy { conn: ConnId(1), last_used: now };
    let reason = ConnectError::Full { live: 1, high: 1 };
    let outputs = tell(&mut policy, now, busy);
    assert_eq!(outputs, [Output::Deny { request: AcquireId(1), reason }]);
    // An incoming connection is refused by closing it.
    assert_eq!(
        tell(&mut policy, now, accepted(2, nodes[3], 1)),
        [close(2, CloseReason::Overloaded)]
    );
}

#[test]
fn protected_peer_ignores_pool_limit_and_is_redialled() {
    let config = Config { live_high: 1, live_low: 0, ..Config::default() };
    let (mut policy, now, nodes) = (policy(config), begin(), nodes(8));
    tell(&mut policy, now, accepted(1, nodes[1], 1));
    let protect = |reason| Input::Protect { peer: nodes[2], reason }.at(vec![address(1)]);
    assert_eq!(tell(&mut policy, now, protect(ProtectReason::Voter)), [dial(1, nodes[2], 1)]);
    tell(&mut policy, now, dialed(1, 2, nodes[2]));
    let later = now + ms(600_000);
    assert!(!wake(&mut policy, later).contains(&retire(2, now)), "idle, and kept");
    let outputs = tell(&mut policy, later, closed(2, false));
    assert_eq!(outputs, [unuse(nodes[2], 2), dial(2, nodes[2], 1)]);
    tell(&mut policy, later, failed(2));
    assert_eq!(wake(&mut policy, later + ms(50)), [dial(3, nodes[2], 1)]);
    tell(&mut policy, later, Input::Unprotect { peer: nodes[2], reason: ProtectReason::Voter });
    tell(&mut policy, later, failed(3));
    assert_eq!(wake(&mut policy, later + ms(60_000)), []);
}

#[test]
fn idle_connection_is_closed() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    tell(&mut policy, now, accepted(1, peer, 1));
    assert_eq!(wake(&mut policy, now + ms(89_999)), []);
    assert_eq!(wake(&mut policy, now + ms(90_000)), [retire(1, now)]);
    let used = now + ms(80_000);
    tell(&mut policy, now + ms(90_000), Input::Busy { conn: ConnId(1), last_used: used });
    assert_eq!(wake(&mut policy, used + ms(90_000)), [retire(1, used)]);
    tell(&mut policy, used + ms(90_000), Input::Retired { conn: ConnId(1) });
    // The peer may have begun an operation at that moment, which has a lifetime to complete.
    let slow = used + ms(90_000 + 3_600_000);
    assert_eq!(wake(&mut policy, slow - ms(1)), []);
    assert_eq!(wake(&mut policy, slow), [close(1, CloseReason::Slow)]);
}

#[test]
fn replaced_connection_finishes_in_flight_work() {
    let config = Config { idle_ttl: ms(86_400_000), ..Config::default() };
    let (mut policy, now, peer) = (policy(config), begin(), nodes(8)[1]);
    tell(&mut policy, now, want(1, peer, &[1]));
    tell(&mut policy, now, dialed(1, 1, peer));
    let expires = policy.poll_timeout().unwrap().0;
    let drain = |conn, reason| Output::Drain { conn: ConnId(conn), reason };
    assert_eq!(wake(&mut policy, expires), [drain(1, CloseReason::Lifetime), unuse(peer, 1)]);
    // A duplicate has as long.
    tell(&mut policy, expires, accepted(2, peer, 1));
    tell(&mut policy, expires, accepted(3, peer, 1));
    assert_eq!(wake(&mut policy, expires + ms(3_599_999)), []);
    let closed = wake(&mut policy, expires + ms(3_600_000));
    assert_eq!(closed, [close(1, CloseReason::Slow), close(2, CloseReason::Slow)]);
}

#[test]
fn draining_is_limited_to_ten_seconds_after_eviction_or_stop() {
    let config = Config { live_high: 2, live_low: 2, ..Config::default() };
    let (mut policy, now, nodes) = (policy(config), begin(), nodes(8));
    tell(&mut policy, now, accepted(1, nodes[1], 1));
    tell(&mut policy, now, accepted(2, nodes[2], 1));
    // The first connection is evicted, and the peer drains the second.
    tell(&mut policy, now + ms(1), want(1, nodes[3], &[1]));
    tell(&mut policy, now + ms(1), Input::Retired { conn: ConnId(1) });
    tell(&mut policy, now + ms(2), Input::Draining { conn: ConnId(2) });
    let due = now + ms(10_001);
    assert!(!wake(&mut policy, due - ms(1)).contains(&close(1, CloseReason::Slow)));
    assert_eq!(wake(&mut policy, due), [close(1, CloseReason::Slow)]);
    tell(&mut policy, due, Input::Stop);
    assert_eq!(wake(&mut policy, due + ms(9_999)), []);
    assert_eq!(wake(&mut policy, due + ms(10_000)), [close(2, CloseReason::Slow)]);
}

#[test]
fn peer_has_limited_number_of_draining_connections() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    for conn in 1..=7 {
        tell(&mut policy, now, accepted(conn, peer, 1));
    }
    let closed = wake(&mut policy, now + ms(10_000));
    assert_eq!(closed, [close(5, CloseReason::Slow), close(6, CloseReason::Slow)]);
}

#[test]
fn old_connection_of_protected_peer_is_replaced_without_gap() {
    let config = Config { idle_ttl: ms(86_400_000), ..Config::default() };
    let (mut policy, now, nodes) = (policy(config), begin(), nodes(8));
    let reason = ProtectReason::Pinned;
    let addresses = vec![address(1)];
    tell(&mut policy, now, Input::Protect { peer: nodes[1], reason }.at(addresses));
    tell(&mut policy, now, dialed(1, 1, nodes[1]));
    let old = now + ms(3_960_000);
    assert_eq!(wake(&mut policy, old), [dial(2, nodes[1], 1)]);
    let outputs = tell(&mut policy, old, dialed(2, 2, nodes[1]));
    let drain = Output::Drain { conn: ConnId(1), reason: CloseReason::Lifetime };
    assert_eq!(outputs, [drain, unuse(nodes[1], 1), use_it(nodes[1], 2)]);
}

#[test]
fn crossing_dials_keep_connection_of_node_with_smaller_id() {
    let (now, nodes) = (begin(), nodes(8));
    let config = Config::default();
    let mut smaller =
        Policy::new(nodes[0], config.clone(), AddressBook::default(), SeededRng::from_seed(1));
    let mut greater =
        Policy::new(nodes[1], config, AddressBook::default(), SeededRng::from_seed(1));
    tell(&mut smaller, now, want(1, nodes[1], &[1]));
    tell(&mut greater, now, want(1, nodes[0], &[1]));
    tell(&mut smaller, now, dialed(1, 1, nodes[1]));
    // The smaller one goes on with its own.
    assert_eq!(tell(&mut smaller, now, accepted(2, nodes[1], 1)), []);
    tell(&mut greater, now, dialed(1, 1, nodes[0]));
    let outputs = tell(&mut greater, now, accepted(2, nodes[0], 1));
    let drain = Output::Drain { conn: ConnId(1), reason: CloseReason::Duplicate };
    assert_eq!(outputs, [drain, unuse(nodes[0], 1), use_it(nodes[0], 2)]);
}

#[test]
fn redial_by_peer_replaces_earlier_connection() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    tell(&mut policy, now, accepted(1, peer, 1));
    let outputs = tell(&mut policy, now + ms(1), accepted(2, peer, 1));
    let drain = Output::Drain { conn: ConnId(1), reason: CloseReason::Duplicate };
    assert_eq!(outputs, [unuse(peer, 1), drain, use_it(peer, 2)]);
    tell(&mut policy, now + ms(2), closed(1, true));
    let outputs = tell(&mut policy, now + ms(2), accepted(3, peer, 2));
    assert_eq!(outputs, [close(2, CloseReason::Stale), unuse(peer, 2), use_it(peer, 3)]);
    assert_eq!(
        tell(&mut policy, now + ms(3), accepted(4, peer, 1)),
        [close(4, CloseReason::Stale)]
    );
}

#[test]
fn connection_of_leaving_peer_is_not_reused() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    tell(&mut policy, now, accepted(1, peer, 1));
    assert_eq!(tell(&mut policy, now, Input::Draining { conn: ConnId(1) }), [unuse(peer, 1)]);
    assert_eq!(tell(&mut policy, now, want(1, peer, &[1])), [dial(1, peer, 1)]);
}

#[test]
fn cancelled_acquire_gets_no_response() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    tell(&mut policy, now, want(1, peer, &[1]));
    tell(&mut policy, now, Input::Cancel { request: AcquireId(1) });
    assert_eq!(tell(&mut policy, now, dialed(1, 1, peer)), [use_it(peer, 1)]);
}

#[test]
fn stop_denies_pending_acquires_and_drains_connections() {
    let (mut policy, now, nodes) = (policy(Config::default()), begin(), nodes(8));
    tell(&mut policy, now, accepted(1, nodes[1], 1));
    tell(&mut policy, now, want(1, nodes[2], &[1]));
    let outputs = tell(&mut policy, now, Input::Stop);
    let deny = |request| Output::Deny {
        request: AcquireId(request),
        reason: ConnectError::NotReady("the node is stopping"),
    };
    assert!(outputs.contains(&deny(1)));
    assert!(outputs.contains(&Output::Abort { attempt: AttemptId(1) }));
    assert!(outputs.contains(&Output::Drain { conn: ConnId(1), reason: CloseReason::Stopping }));
    assert_eq!(tell(&mut policy, now, want(2, nodes[1], &[1])), [deny(2)]);
}

#[test]
fn number_of_concurrent_dials_is_limited() {
    let config = Config { dials_max: 1, ..Config::default() };
    let (mut policy, now, nodes) = (policy(config), begin(), nodes(8));
    assert_eq!(tell(&mut policy, now, want(1, nodes[1], &[1])), [dial(1, nodes[1], 1)]);
    assert_eq!(tell(&mut policy, now, want(2, nodes[2], &[2])), []);
    let outputs = tell(&mut policy, now, dialed(1, 1, nodes[1]));
    assert_eq!(outputs.last(), Some(&dial(2, nodes[2], 2)));
}

pub(super) fn via_relay(input: Input) -> Input {
    match input {
        Input::Dialed { attempt, conn, peer, incarnation, .. } => {
            Input::Dialed { attempt, conn, peer, incarnation, relayed: true, tunnel: None }
        }
        Input::Accepted { peer, conn, incarnation, .. } => {
            Input::Accepted { peer, conn, incarnation, relayed: true }
        }
        other => other,
    }
}

fn drain(conn: u64) -> Output {
    Output::Drain { conn: ConnId(conn), reason: CloseReason::Duplicate }
}

#[test]
fn direct_connection_replaces_relayed_connection() {
    let config = Config { idle_ttl: ms(3_600_000), ..Config::default() };
    let (mut policy, now, peer) = (policy(config), begin(), nodes(8)[1]);
    tell(&mut policy, now, want(1, peer, &[1]));
    let outputs = tell(&mut policy, now, via_relay(dialed(1, 7, peer)));
    assert_eq!(outputs, [use_it(peer, 7), grant(1, 7)]);
    tell(&mut policy, now, Input::Learned { peer }.at(vec![Overlay::address_of(peer), address(2)]));
    // The direct addresses are dialled with exponential backoff.
    let (mut at, mut attempt) = (now, 1);
    for wait in [1, 2, 4, 8, 16, 30, 30] {
        at += ms(wait * 1_000);
        assert_eq!(wake(&mut policy, at - ms(1)), []);
        attempt += 1;
        assert_eq!(wake(&mut policy, at), [dial(attempt, peer, 2)]);
        assert_eq!(tell(&mut policy, at, failed(attempt)), []);
    }
    assert_eq!(policy.health(peer), Some(1.0), "nobody is to blame");
    at += ms(30_000);
    wake(&mut policy, at);
    let outputs = tell(&mut policy, at, dialed(attempt + 1, 8, peer));
    assert_eq!(outputs, [drain_as(7, CloseReason::Lifetime), unuse(peer, 7), use_it(peer, 8)]);
}

pub(super) fn drain_as(conn: u64, reason: CloseReason) -> Output {
    Output::Drain { conn: ConnId(conn), reason }
}

#[test]
fn relayed_connection_is_drained_when_peer_dials_directly() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    tell(&mut policy, now, want(1, peer, &[1]));
    tell(&mut policy, now, via_relay(dialed(1, 7, peer)));
    let outputs = tell(&mut policy, now + ms(10), accepted(8, peer, 1));
    assert_eq!(outputs, [drain(7), unuse(peer, 7), use_it(peer, 8)]);
    // A late relayed connection of the same dial changes nothing. A later one replaces the direct
    // connection.
    let outputs = tell(&mut policy, now + ms(20), via_relay(accepted(9, peer, 1)));
    assert_eq!(outputs, []);
    let outputs = tell(&mut policy, now + ms(9_000), via_relay(accepted(10, peer, 1)));
    assert_eq!(outputs[..3], [unuse(peer, 8), use_it(peer, 9), drain(8)]);
    assert_eq!(outputs[3..], [unuse(peer, 9), drain(9), use_it(peer, 10)]);
}

#[test]
fn acquire_during_upgrade_to_direct_connection_dials_all_addresses() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    tell(&mut policy, now, via_relay(accepted(7, peer, 1)));
    policy.book.add(peer, [address(2)]);
    wake(&mut policy, now + ms(1_000));
    tell(&mut policy, now + ms(1_100), closed(7, true));
    let outputs = tell(&mut policy, now + ms(1_200), want(1, peer, &[2, 3]));
    assert_eq!(outputs, [Output::Abort { attempt: AttemptId(1) }, dial(2, peer, 2)]);
}
