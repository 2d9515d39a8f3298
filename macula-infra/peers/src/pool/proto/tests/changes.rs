//! Changes of the configuration and of the network, the stop, and repeated inputs.

use macula_core::identity::NodeId;

use super::super::{ADOPTED, AttemptId, CloseReason, ConnId, Input, Output};
use super::directed::{dial, want};
use super::{begin, ms, nodes, policy, tell, wake};
use crate::pool::config::Config;

fn accepted(conn: u64, peer: NodeId) -> Input {
    Input::Accepted { peer, conn: ConnId(conn), incarnation: 1, relayed: false }
}

fn one_connection() -> Config {
    Config { live_high: 1, live_low: 0, ..Config::default() }
}

#[test]
fn reconfiguration_applies_idle_timeout_to_open_connections() {
    let (mut policy, now) = (policy(Config::default()), begin());
    tell(&mut policy, now, accepted(1, nodes(8)[1]));
    let config = Config { idle_ttl: ms(2_000), ..Config::default() };
    assert_eq!(tell(&mut policy, now + ms(500), Input::Reconfigure(config)), []);
    assert_eq!(wake(&mut policy, now + ms(1_999)), []);
    let retire = Output::Retire { conn: ConnId(1), unused_since: now };
    assert_eq!(wake(&mut policy, now + ms(2_000)), [retire]);
}

#[test]
fn reconfiguration_with_higher_limits_starts_waiting_dial() {
    let (now, nodes) = (begin(), nodes(8));
    let few_connections = Config { live_high: 2, live_low: 1, ..Config::default() };
    for config in [few_connections, Config { dials_max: 1, ..Config::default() }] {
        let mut policy = policy(config);
        tell(&mut policy, now, accepted(1, nodes[1]));
        tell(&mut policy, now, want(1, nodes[2], &[1]));
        tell(&mut policy, now, want(2, nodes[3], &[2]));
        let outputs = tell(&mut policy, now, Input::Reconfigure(Config::default()));
        assert_eq!(outputs, [dial(2, nodes[3], 2)]);
    }
}

#[test]
fn network_change_restarts_running_dial() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    tell(&mut policy, now, want(1, peer, &[1]));
    let abort = Output::Abort { attempt: AttemptId(1) };
    assert_eq!(tell(&mut policy, now, Input::NetworkChanged), [abort, dial(2, peer, 1)]);
}

#[test]
fn stopping_policy_closes_waiting_and_new_connections() {
    let (mut policy, now, nodes) = (policy(one_connection()), begin(), nodes(8));
    let close = |conn| Output::Close { conn: ConnId(conn), reason: CloseReason::Stopping };
    tell(&mut policy, now, accepted(1, nodes[1]));
    tell(&mut policy, now, accepted(2, nodes[2]));
    let outputs = tell(&mut policy, now, Input::Stop);
    assert!(outputs.contains(&close(2)) && !outputs.contains(&close(1)), "{outputs:?}");
    assert_eq!(tell(&mut policy, now, accepted(3, nodes[3])), [close(3)]);
}

#[test]
fn idle_timeout_does_not_repeat_pending_eviction() {
    let (mut policy, now, nodes) = (policy(one_connection()), begin(), nodes(8));
    let idle_at = now + one_connection().idle_ttl;
    tell(&mut policy, now, accepted(1, nodes[1]));
    let retire = Output::Retire { conn: ConnId(1), unused_since: now };
    assert_eq!(tell(&mut policy, idle_at - ms(1), accepted(2, nodes[2])), [retire]);
    assert_eq!(wake(&mut policy, idle_at), []);
}

#[test]
fn policy_ignores_second_report_of_connection() {
    let (mut policy, now, nodes) = (policy(Config::default()), begin(), nodes(8));
    tell(&mut policy, now, accepted(1, nodes[1]));
    let (before, conn, peer) = (policy.stats(), ConnId(1), nodes[2]);
    let dialled = Input::Dialed {
        attempt: ADOPTED,
        conn,
        peer,
        incarnation: 1,
        relayed: false,
        tunnel: None,
    };
    for input in [accepted(1, peer), dialled] {
        assert_eq!(tell(&mut policy, now, input), []);
        assert_eq!(policy.stats(), before);
    }
}

#[test]
fn full_peer_table_forgets_oldest_unconnected_peer() {
    let (mut policy, now) = (policy(Config { peers_max: 16, ..Config::default() }), begin());
    let mut peers = nodes(18);
    peers.retain(|peer| *peer != nodes(8)[0]);
    peers.reverse();
    tell(&mut policy, now, accepted(1, peers[0]));
    for (number, peer) in (1..).zip(&peers[1..]) {
        tell(&mut policy, now + ms(number), want(number, *peer, &[]));
    }
    let forgotten: Vec<_> = peers.iter().filter(|peer| policy.health(**peer).is_none()).collect();
    assert_eq!(forgotten, [&peers[1]]);
}
