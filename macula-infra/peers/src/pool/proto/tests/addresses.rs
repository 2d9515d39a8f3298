//! Addresses that become known while a peer is dialled.

use std::net::SocketAddr;
use std::time::Instant;

use macula_core::identity::NodeId;
use macula_infra_transport::overlay::Overlay;

use super::super::{
    AcquireId, AttemptId, ConnId, DialTarget, Input, Output, Policy, ProtectReason,
};
use super::directed::{dial, want};
use super::{address, begin, failed, ms, nodes, policy, tell, wake};
use crate::link::NEED_TTL;
use crate::pool::config::Config;

#[test]
fn running_dial_takes_further_addresses() {
    let (now, peer) = (begin(), nodes(8)[1]);
    let addresses = vec![address(1), address(2)];
    let inputs = [
        want(2, peer, &[1, 2]),
        Input::Learned { peer }.at(addresses.clone()),
        Input::Protect { peer, reason: ProtectReason::Relay }.at(addresses),
    ];
    for input in inputs {
        let mut policy = policy(Config::default());
        assert_eq!(tell(&mut policy, now, want(1, peer, &[1])), [dial(1, peer, 1)]);
        assert_eq!(tell(&mut policy, now + ms(10), input.clone()), []);
        assert_eq!(wake(&mut policy, now + ms(260)), [dial(2, peer, 2)], "after {input:?}");
        assert_eq!(tell(&mut policy, now + ms(300), input), []);
        assert_eq!(wake(&mut policy, now + ms(900)), [], "an address was dialled twice");
    }
}

#[test]
fn running_dial_tries_at_most_eight_addresses() {
    let (mut policy, mut now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    let mut outputs = Vec::new();
    for port in 1..20 {
        outputs.extend(tell(&mut policy, now, want(port.into(), peer, &[port])));
        now += ms(250);
        outputs.extend(wake(&mut policy, now));
    }
    let expected: Vec<Output> = (1..=8).map(|port| dial(u64::from(port), peer, port)).collect();
    assert_eq!(outputs, expected);
}

#[test]
fn protected_peer_is_dialled_at_its_latest_addresses() {
    let (mut policy, now, peer) = (policy(Config::default()), begin(), nodes(8)[1]);
    let learned = |port| Input::Learned { peer }.at(vec![address(port)]);
    assert_eq!(tell(&mut policy, now, Input::Learned { peer }), []);
    assert_eq!(policy.peers_len(), 0, "a peer that is not needed was stored");
    let protect = Input::Protect { peer, reason: ProtectReason::Pinned }.at(Vec::new());
    assert_eq!(tell(&mut policy, now, protect), []);
    assert_eq!(tell(&mut policy, now, learned(1)), [dial(1, peer, 1)]);
    tell(&mut policy, now, failed(1));
    assert_eq!(tell(&mut policy, now, learned(2)), [], "the backoff has ended early");
    assert_eq!(wake(&mut policy, now + ms(50)), [dial(2, peer, 2)]);
}

fn public() -> SocketAddr {
    SocketAddr::from(([192, 0, 2, 1], 1))
}

fn dial_public(attempt: u64, peer: NodeId) -> Output {
    Output::Dial {
        attempt: AttemptId(attempt),
        target: DialTarget::Listed(peer),
        address: public(),
    }
}

#[test]
fn dial_gives_relayed_address_more_time_only_before_later_address() {
    let (now, peer) = (begin(), nodes(8)[1]);
    for (is_known, can_punch, delay_ms) in
        [(true, true, 2_000), (false, true, 2_000), (false, false, 250)]
    {
        let mut policy = policy(Config::default());
        policy.book.set_verified(peer, Some(&[Overlay::address_of(peer)]));
        policy.book.set_can_punch(peer, can_punch);
        policy.book.add_hint(peer, is_known.then(public).as_slice());
        tell(&mut policy, now, want(1, peer, &[]));
        policy.book.add_hint(peer, &[public()]);
        tell(&mut policy, now, Input::Learned { peer });
        assert_eq!(wake(&mut policy, now + ms(delay_ms - 1)), []);
        assert_eq!(wake(&mut policy, now + ms(delay_ms)), [dial_public(2, peer)]);
    }
}

#[test]
fn dial_of_reported_public_address_waits_once_for_record() {
    let (mut policy, now, nodes) = (policy(Config::default()), begin(), nodes(8));
    let (silent, peer) = (nodes[1], nodes[2]);
    for (request, node) in [(1, silent), (2, peer), (3, silent)] {
        policy.book.add_hint(node, &[public()]);
        assert_eq!(tell(&mut policy, now + ms(request), want(request, node, &[])), []);
    }
    policy.book.set_verified(peer, Some(&[public()]));
    assert_eq!(tell(&mut policy, now + ms(9), Input::Learned { peer }), [dial_public(1, peer)]);
    assert_eq!(wake(&mut policy, now + ms(2_000)), []);
    assert_eq!(wake(&mut policy, now + ms(2_001)), [dial_public(2, silent)]);
    tell(&mut policy, now + ms(2_001), failed(2));
    assert_eq!(tell(&mut policy, now + ms(2_100), want(4, silent, &[])), [dial_public(3, silent)]);
}

/// Returns a policy that is connected to a relay, and knows a member that uses one. The member's other addresses
/// are a private one and its router.
fn policy_beside_other_site(now: Instant, peer: NodeId) -> Policy {
    let mut policy = policy(Config::default());
    let relay = nodes(8)[7];
    tell(&mut policy, now, Input::Protect { peer: relay, reason: ProtectReason::Relay });
    let accepted = Input::Accepted { peer: relay, conn: ConnId(9), incarnation: 1, relayed: false };
    tell(&mut policy, now, accepted);
    policy.book.set_verified(peer, Some(&[address(1), Overlay::address_of(peer)]));
    policy.book.add_hint(peer, &[public()]);
    policy
}

#[test]
fn dial_for_upkeep_tries_only_relayed_address_until_program_waits_for_it() {
    let (now, peer) = (begin(), nodes(8)[1]);
    let mut policy = policy_beside_other_site(now, peer);
    let relayed = Output::Dial {
        attempt: AttemptId(1),
        target: DialTarget::Listed(peer),
        address: Overlay::address_of(peer),
    };
    let upkeep = Input::AcquireForUpkeep { request: AcquireId(1), peer };
    assert_eq!(tell(&mut policy, now, upkeep), [relayed]);
    assert_eq!(wake(&mut policy, now + ms(3_000)), []);

    tell(&mut policy, now + ms(3_000), want(2, peer, &[]));
    assert_eq!(wake(&mut policy, now + ms(3_250)), [dial(2, peer, 1)]);
    assert_eq!(wake(&mut policy, now + ms(3_500)), [dial_public(3, peer)]);
}

#[test]
fn relayed_connection_is_upgraded_at_private_address_only_while_program_needs_it() {
    let (mut now, peer, conn) = (begin(), nodes(8)[1], ConnId(1));
    let mut policy = policy_beside_other_site(now, peer);
    tell(&mut policy, now, Input::Accepted { peer, conn, incarnation: 1, relayed: true });
    for _ in 0..20 {
        now += ms(1_000);
        assert_eq!(wake(&mut policy, now), []);
    }

    tell(&mut policy, now, Input::Needed { conn });
    assert_eq!(wake(&mut policy, now + ms(1_000)), [dial(1, peer, 1)]);
    tell(&mut policy, now + ms(1_000), failed(1));
    assert_eq!(wake(&mut policy, now + NEED_TTL), []);
}
