//! Tests that neither one peer nor reported peers take the capacity of others.

use std::time::Instant;

use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;

use super::super::connections::TOO_MANY_UNVERIFIED;
use super::super::{AcquireId, CloseReason, ConnId, Input, Output, Policy};
use super::{Step, address, begin, ms, nodes, policy, tell, wake};
use crate::pool::{Config, ConnectError};

fn want(request: u64, peer: NodeId, ports: u16, is_unverified: bool) -> Step {
    let addresses = (1..=ports).map(address).collect();
    Input::Acquire { request: AcquireId(request), peer }.at(addresses).unverified(is_unverified)
}

fn accepted(conn: u64, peer: NodeId) -> Input {
    Input::Accepted { peer, conn: ConnId(conn), incarnation: 1, relayed: false }
}

/// Returns the peers of the addresses that were dialled.
fn dialled(outputs: &[Output]) -> Vec<NodeId> {
    let dialled = |output: &Output| match output {
        Output::Dial { target, .. } => target.peer(),
        _ => None,
    };
    outputs.iter().filter_map(dialled).collect()
}

#[test]
fn peer_with_eight_connections_loses_oldest_for_another() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    for conn in 1..=8 {
        let outputs = tell(&mut policy, now, accepted(conn, peer));
        assert!(
            !outputs.iter().any(|output| matches!(output, Output::Close { .. })),
            "{outputs:?}"
        );
    }
    for conn in 9..=20 {
        let outputs = tell(&mut policy, now, accepted(conn, peer));
        let oldest = Output::Close { conn: ConnId(conn - 8), reason: CloseReason::Surplus };
        assert!(outputs.contains(&oldest), "{outputs:?}");
        tell(&mut policy, now, Input::Closed { conn: ConnId(conn - 8), clean: true });
    }
    assert_eq!((policy.stats().live, policy.stats().surplus), (8, 12));
}

#[test]
fn replaced_connections_take_no_capacity_from_other_peers() {
    let config = Config { live_high: 3, live_low: 2, ..Config::default() };
    let (mut policy, now, nodes) = (policy(config), begin(), nodes(8));
    // One peer connects again and again, and its operations in flight keep the old connections open.
    for conn in 1..=8 {
        tell(&mut policy, now, accepted(conn, nodes[1]));
    }
    assert_eq!(policy.live(), 1);
    tell(&mut policy, now, accepted(9, nodes[2]));
    assert_eq!(dialled(&tell(&mut policy, now, want(1, nodes[3], 1, false))), [nodes[3]]);
    // At the limit, the peer still replaces its connection, and no other peer is evicted for it.
    let outputs = tell(&mut policy, now, accepted(10, nodes[1]));
    assert!(outputs.contains(&Output::Use { peer: nodes[1], conn: ConnId(10) }), "{outputs:?}");
    assert!(!outputs.iter().any(|output| matches!(output, Output::Retire { .. })), "{outputs:?}");
}

/// Requests connections to all of these peers.
fn want_all(
    policy: &mut Policy,
    now: Instant,
    peers: &[NodeId],
    is_unverified: bool,
) -> Vec<NodeId> {
    let first = policy.stats().granted + policy.stats().denied + 100 * u64::from(is_unverified);
    let numbered = (first..).zip(peers);
    let outputs =
        numbered.map(|(request, peer)| tell(policy, now, want(request, *peer, 4, is_unverified)));
    dialled(&outputs.flatten().collect::<Vec<_>>())
}

#[test]
fn reported_peers_take_at_most_half_of_all_dials() {
    let config = Config { dials_max: 8, ..Config::default() };
    let (mut policy, now, nodes) = (policy(config), begin(), nodes(20));
    // A quarter of 8 dials is for reported peers, each at two addresses at once.
    assert_eq!(want_all(&mut policy, now, &nodes[1..17], true), nodes[1..3]);
    for after in [250, 500, 750] {
        wake(&mut policy, now + ms(after));
    }
    assert_eq!(policy.attempts.len(), 4, "of 8 attempts");
    assert_eq!(want_all(&mut policy, now + ms(900), &nodes[17..], false), nodes[17..]);
    // The others are told to try again, and not that the pool is full.
    let outputs = wake(&mut policy, now + ms(1_000));
    let denied = |output: &&Output| matches!(output, Output::Deny { reason, .. } if *reason == TOO_MANY_UNVERIFIED);
    assert_eq!(outputs.iter().filter(denied).count(), 14, "{outputs:?}");
}

#[test]
fn reported_peer_evicts_no_connection() {
    let config = Config { live_high: 1, live_low: 0, ..Config::default() };
    let (mut policy, now, nodes) = (policy(config), begin(), nodes(8));
    tell(&mut policy, now, accepted(1, nodes[1]));
    assert_eq!(tell(&mut policy, now, want(1, nodes[2], 1, true)), []);
    let reason = ConnectError::Full { live: 1, high: 1 };
    assert_eq!(
        wake(&mut policy, now + ms(1_000)),
        [Output::Deny { request: AcquireId(1), reason }]
    );
    // The peer itself may connect, and is then dialled like any other.
    let outputs = tell(&mut policy, now + ms(1_000), accepted(2, nodes[2]));
    assert!(matches!(outputs[..], [Output::Retire { conn: ConnId(1), .. }]), "{outputs:?}");
    assert!(policy.poll_output().is_none());
}
