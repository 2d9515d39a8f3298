//! Single attempts, and other nodes at the addresses of peers.

use macula_core::identity::NodeId;
use macula_core::settings::DAY;
use macula_infra_transport::tls::PeerVerifyError;
use macula_infra_transport::{DialError, SocketId};

use super::super::DialTarget::{self, Anyone, Moved, Punched, Udp};
use super::super::policy::STOPPING;
use super::super::{ADOPTED, AcquireId, AttemptId, ConnId, DialAttempt, Input, Output};
use super::directed::{accepted, closed, dial, dialed, retire, use_it, want};
use super::{address, begin, failed, ms, nodes, policy, tell, wake};
use crate::pool::{AddressBook, Config, ConnectError};

fn single(request: u64, target: DialTarget) -> Input {
    Input::Dial(DialAttempt { address: address(1), target, request: Some(AcquireId(request)) })
}

fn started(attempt: u64, target: DialTarget) -> Output {
    Output::Dial { attempt: AttemptId(attempt), target, address: address(1) }
}

fn other_node(expected: NodeId, found: NodeId) -> Input {
    let refusal = PeerVerifyError::WrongNode { expected, found };
    Input::DialFailed {
        attempt: AttemptId(1),
        error: DialError::Refused { address: address(1), refusal },
    }
}

#[test]
fn attempts_of_all_kinds_share_one_limit() {
    let (now, nodes) = (begin(), nodes(8));
    for target in [Anyone, Udp(nodes[1]), Punched(nodes[1], SocketId(1))] {
        let mut policy = policy(Config { dials_max: 1, ..Config::default() });
        tell(&mut policy, now, want(1, nodes[2], &[2]));
        assert_eq!(tell(&mut policy, now, single(2, target)), []);
        assert_eq!(tell(&mut policy, now, failed(1))[1..], [started(2, target)]);
        assert_eq!(tell(&mut policy, now, want(3, nodes[3], &[3])), []);
        let reason = ConnectError::Failed { why: DialError::Down.to_string() };
        let denied = Output::Deny { request: AcquireId(2), reason };
        assert_eq!(tell(&mut policy, now, failed(2)), [denied, dial(3, nodes[3], 3)]);
    }
}

#[test]
fn queued_attempt_ends_with_its_request_or_with_stop() {
    let (mut policy, now) = (policy(Config { dials_max: 1, ..Config::default() }), begin());
    (1..=3).for_each(|request| drop(tell(&mut policy, now, single(request, Anyone))));
    tell(&mut policy, now, Input::Cancel { request: AcquireId(2) });
    let denied = Output::Deny { request: AcquireId(3), reason: STOPPING };
    assert_eq!(tell(&mut policy, now, Input::Stop), [denied]);
}

#[test]
fn connection_to_seed_waits_for_capacity() {
    let config = Config { live_high: 1, live_low: 0, ..Config::default() };
    let (mut policy, now, nodes) = (policy(config), begin(), nodes(8));
    tell(&mut policy, now, accepted(1, nodes[1], 1));
    tell(&mut policy, now, single(1, Anyone));
    let granted = Output::Grant { request: AcquireId(1), conn: ConnId(2) };
    assert_eq!(tell(&mut policy, now, dialed(1, 2, nodes[2])), [retire(1, now)]);
    assert_eq!(tell(&mut policy, now, closed(1, true))[1..], [use_it(nodes[2], 2), granted]);
    assert_eq!((policy.live(), policy.stats().accepted), (1, 1));
}

#[test]
fn tunnel_is_redialled_over_udp_at_growing_intervals_and_once_at_a_time() {
    let config = Config { idle_ttl: DAY, ..Config::default() };
    let (mut policy, mut now, peer) = (policy(config), begin(), nodes(8)[1]);
    let (attempt, conn, tunnel) = (ADOPTED, ConnId(1), Some(address(1)));
    tell(
        &mut policy,
        now,
        Input::Dialed { attempt, conn, peer, incarnation: 1, relayed: false, tunnel },
    );
    for (attempt, wait) in (1..).zip([250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000]) {
        tell(&mut policy, now, failed(attempt - 1));
        now += ms(wait);
        assert_eq!(wake(&mut policy, now - ms(1)), []);
        assert_eq!(wake(&mut policy, now), [started(attempt, Udp(peer))]);
    }
    now += ms(30_000);
    assert_eq!(wake(&mut policy, now), []);
    assert!(tell(&mut policy, now, dialed(8, 2, peer)).contains(&use_it(peer, 2)));
    assert_eq!(wake(&mut policy, now + ms(600_000)), []);
}

#[test]
fn known_node_is_dialled_at_address_of_another_peer_unless_connected() {
    let (now, peer, found) = (begin(), nodes(8)[1], nodes(8)[2]);
    for add in [AddressBook::add_seed, AddressBook::add_hint, AddressBook::add_member] {
        for expected in [Some(started(2, Moved(found))), None] {
            let mut policy = policy(Config::default());
            add(&policy.book, peer, &[address(1)]);
            add(&policy.book, found, &[address(2)]);
            if expected.is_none() {
                tell(&mut policy, now, accepted(1, found, 1));
            }
            tell(&mut policy, now, want(1, peer, &[]));
            assert_eq!(&tell(&mut policy, now, other_node(peer, found))[1..], expected.as_slice());
        }
    }
}

#[test]
fn unknown_node_is_dialled_only_at_configured_address() {
    let (now, peer, found) = (begin(), nodes(8)[1], nodes(8)[2]);
    for (configured, expected) in [(1, Some(started(2, Anyone))), (2, None)] {
        let mut policy = policy(Config::default());
        tell(&mut policy, now, want(1, peer, &[1]));
        policy.book.add(peer, [address(configured)]);
        assert_eq!(&tell(&mut policy, now, other_node(peer, found))[1..], expected.as_slice());
    }
}

#[test]
fn node_with_address_of_peer_dials_that_peer_at_its_own_former_address() {
    let (mut policy, now, nodes) = (policy(Config::default()), begin(), nodes(8));
    policy.book.set_former(vec![address(2)]);
    tell(&mut policy, now, want(1, nodes[1], &[1]));
    assert_eq!(tell(&mut policy, now, other_node(nodes[1], nodes[0])), [dial(2, nodes[1], 2)]);
}

#[test]
fn punched_path_is_dialled_before_earlier_attempts() {
    let (mut policy, now) = (policy(Config { dials_max: 1, ..Config::default() }), begin());
    let punched = Punched(nodes(8)[1], SocketId(1));
    for (request, target) in [(1, Anyone), (2, Anyone), (3, punched)] {
        tell(&mut policy, now, single(request, target));
    }
    assert_eq!(tell(&mut policy, now, failed(1))[1..], [started(3, punched)]);
}
