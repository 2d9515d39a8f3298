//! Dials and connections that wait in a full pool.

use std::time::Instant;

use macula_core::identity::NodeId;

use super::super::{ADOPTED, AcquireId, CloseReason, ConnId, Input, Output, Policy, ProtectReason};
use super::directed::{accepted, close, closed, dial, dialed, drain_as, retire, use_it, want};
use super::{address, begin, ms, nodes, policy, tell, wake};
use crate::pool::config::Config;

fn limit(live: usize) -> Config {
    Config { live_high: live, live_low: live - 1, ..Config::default() }
}

/// Returns a pool that the peers from 1 on have filled, each with the connection of its number.
fn full(live: usize) -> (Policy, Instant, Vec<NodeId>) {
    let (mut policy, now, nodes) = (policy(limit(live)), begin(), nodes(8));
    for (conn, peer) in (1..).zip(&nodes[1..=live]) {
        tell(&mut policy, now, accepted(conn, *peer, 1));
    }
    (policy, now, nodes)
}

#[test]
fn eviction_in_progress_counts_towards_low_watermark() {
    let (mut policy, now, nodes) = full(3);
    assert_eq!(tell(&mut policy, now, want(1, nodes[4], &[1])), [retire(1, now)]);
    assert_eq!(tell(&mut policy, now, want(2, nodes[5], &[2])), []);
    tell(&mut policy, now, Input::Retired { conn: ConnId(1) });
    assert_eq!(tell(&mut policy, now, accepted(6, nodes[6], 1)), []);
    assert_eq!((policy.stats().dialling, policy.stats().waiting), (2, 3));
    assert_eq!(tell(&mut policy, now, closed(1, true)), [dial(1, nodes[4], 1), retire(2, now)]);
}

#[test]
fn eviction_asks_at_most_32_connections_at_once() {
    let (mut policy, now) = (policy(Config { live_low: 0, ..limit(33) }), begin());
    let peers = Vec::from_iter(nodes(36).into_iter().filter(|peer| *peer != policy.local));
    let outputs =
        (1..).zip(peers).map(|(conn, peer)| tell(&mut policy, now, accepted(conn, peer, 1)));
    let outputs = Vec::from_iter(outputs);
    assert_eq!(outputs[33], Vec::from_iter((1..=32).map(|conn| retire(conn, now))));
    assert_eq!(outputs[34], []);
}

#[test]
fn waiting_connection_is_refused_at_its_own_deadline() {
    let (mut policy, now, nodes) = full(1);
    tell(&mut policy, now, accepted(2, nodes[2], 1));
    tell(&mut policy, now + ms(1), accepted(3, nodes[3], 1));
    assert_eq!(wake(&mut policy, now + ms(999)), []);
    assert_eq!(wake(&mut policy, now + ms(1_000)), [close(2, CloseReason::Overloaded)]);
    assert_eq!((policy.stats().overloaded, policy.stats().waiting), (1, 1));
    assert!(tell(&mut policy, now + ms(1_000), closed(1, true)).contains(&use_it(nodes[3], 3)));
}

#[test]
fn waiting_dial_ends_with_its_last_request() {
    let (mut policy, now, nodes) = full(1);
    for (request, peer) in [(1, 2), (2, 3), (3, 3)] {
        tell(&mut policy, now, want(request, nodes[peer], &[1]));
    }
    for request in [1, 2] {
        assert_eq!(tell(&mut policy, now, Input::Cancel { request: AcquireId(request) }), []);
        assert_eq!((policy.stats().dialling, policy.stats().waiting), (1, 1));
    }
    assert!(tell(&mut policy, now, closed(1, true)).contains(&dial(1, nodes[3], 1)));
    // A dial that has begun continues.
    assert_eq!(tell(&mut policy, now, Input::Cancel { request: AcquireId(3) }), []);
}

#[test]
fn waiting_dial_keeps_its_deadline_at_network_change() {
    let (mut policy, now, nodes) = full(1);
    tell(&mut policy, now, want(1, nodes[2], &[1]));
    assert_eq!(tell(&mut policy, now + ms(500), Input::NetworkChanged), []);
    assert!(matches!(wake(&mut policy, now + ms(1_000))[..], [Output::Deny { .. }]));
    assert_eq!((policy.stats().denied, policy.stats().denied_full), (1, 1));
}

#[test]
fn reported_peers_get_only_their_share_of_new_capacity() {
    let (mut policy, now, nodes) = full(1);
    for (request, &peer) in (1..).map(AcquireId).zip(&nodes[2..5]) {
        let addresses = vec![address(1)];
        tell(&mut policy, now, Input::Acquire { request, peer }.at(addresses).unverified(true));
    }
    let larger = Input::Reconfigure(Config { dials_max: 8, ..Config::default() });
    assert_eq!(tell(&mut policy, now, larger), [dial(1, nodes[2], 1), dial(2, nodes[3], 1)]);
}

#[test]
fn connection_takes_no_capacity_if_protected_or_adopted() {
    let (now, nodes) = (begin(), nodes(8));
    let (peer, reason) = (nodes[1], ProtectReason::Pinned);
    let protect = |addresses| Input::Protect { peer, reason }.at(addresses);
    for (inputs, live) in [
        (vec![want(1, peer, &[1]), dialed(1, 1, peer).into()], 1),
        (vec![dialed(ADOPTED.0, 1, peer).into()], 0),
        (vec![accepted(1, peer, 1).into(), protect(vec![])], 0),
        (vec![accepted(1, nodes[2], 1).into(), protect(vec![])], 1),
        (vec![protect(vec![]), dialed(9, 1, peer).into()], 0),
        (
            vec![
                protect(vec![address(1)]),
                Input::Unprotect { peer, reason }.into(),
                dialed(1, 1, peer).into(),
            ],
            0,
        ),
    ] {
        let mut policy = policy(Config::default());
        for input in &inputs {
            tell(&mut policy, now, input.clone());
        }
        assert_eq!(policy.live(), live, "{inputs:?}");
    }
}

#[test]
fn connection_of_aborted_dial_is_used_only_within_capacity() {
    let (mut policy, now, nodes) = (policy(limit(1)), begin(), nodes(8));
    assert_eq!(tell(&mut policy, now, dialed(8, 1, nodes[1])), [use_it(nodes[1], 1)]);
    let outputs = tell(&mut policy, now, dialed(9, 2, nodes[2]));
    assert_eq!(outputs, [drain_as(2, CloseReason::Overloaded)]);
    assert_eq!(policy.stats().overloaded, 1);
}
