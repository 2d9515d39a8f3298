//! Pings and pongs of one attempt.

use std::net::SocketAddr;

use macula_core::settings::{ms, secs};
use macula_infra_peers::link::ConnId;
use macula_infra_transport::Side;
use macula_infra_transport::overlay::Overlay;

use super::super::punching::PONGS_MAX;
use super::super::{Input, Output, Route, UdpPath};
use super::node::{DrivenNode, UDP, address, id, is_end, is_probe, local};
use crate::nat::NatKind;
use crate::nat::wire::{Candidates, Probe, ProbeKind, Report, Signal, Token};

fn hops_of(output: &Output) -> Option<u8> {
    let Output::Probe { hops, .. } = output else { panic!("no probe: {output:?}") };
    *hops
}

fn targets(outputs: &[Output]) -> Vec<SocketAddr> {
    let target = |output: &Output| match output {
        Output::Probe { path, .. } => Some(path.remote),
        _ => None,
    };
    outputs.iter().filter_map(target).collect()
}

#[test]
fn attempt_pings_ten_distinct_remote_addresses_and_two_of_each_host() {
    let mut node = DrivenNode::initiator().behind(NatKind::Cone);
    node.round_trip = secs(1);
    let token = node.offer(2);
    let mut addresses = vec![local(), ([127, 0, 0, 1], 1).into(), Overlay::address_of(id(2))];
    addresses.extend([0, 1, 1, 2, 3].map(|port| address(2, port)));
    addresses.extend((3..=11).map(|host| address(host, 1)));
    let candidates = Candidates { addresses, ..Candidates::default() };
    let mut expected = vec![address(2, 1), address(2, 2)];
    expected.extend((3..=10).map(|host| address(host, 1)));
    assert_eq!(targets(&node.signal(2, Signal::Answer { token, candidates })), expected);
}

#[test]
fn initiator_raises_hop_limit_in_rounds_paced_by_round_trip() {
    let mut node = DrivenNode::initiator().behind(NatKind::Cone);
    node.round_trip = ms(200);
    let token = node.offer(2);
    assert_eq!(hops_of(&node.answer(2, token, NatKind::Cone)[0]), Some(2));
    assert_eq!(node.signal(2, Signal::Opened { token }), []);
    let pings = node.record(secs(3), is_probe);
    let pings = Vec::from_iter(pings.iter().map(|(at, ping)| (*at, hops_of(ping))));
    assert_eq!(pings[..2], [(100, Some(3)), (150, Some(5))]);
    assert_eq!(pings[2..], [200, 300, 500, 900, 1_700].map(|at| (at, None)));
    // The attempt has 2.5 seconds and four round trips.
    assert_eq!(node.wait_for(is_end).0, 300);
}

#[test]
fn responder_raises_hop_limit_once_initiator_has_opened_its_nat() {
    let (mut node, token) = (DrivenNode::responder().behind(NatKind::Cone), Token(7));
    node.open(2, Side::Acceptor, Route::Relayed);
    assert_eq!(hops_of(&node.receive_offer(2, token)[0]), Some(2));
    assert_eq!(node.pass(secs(1)), []);
    assert_eq!(node.signal(2, Signal::Opened { token: Token(8) }), []);
    assert_eq!(hops_of(&node.signal(2, Signal::Opened { token })[0]), Some(3));
    assert_eq!(node.signal(2, Signal::Opened { token }), []);
    assert!(!node.dials_after_pong());
}

#[test]
fn side_with_less_stable_address_dials_and_otherwise_initiator() {
    for (own, theirs, dials) in [
        (NatKind::None, NatKind::Cone, false),
        (NatKind::Cone, NatKind::None, true),
        (NatKind::Cone, NatKind::Cone, true),
        (NatKind::Cone, NatKind::Symmetric, false),
        (NatKind::Symmetric, NatKind::Cone, true),
    ] {
        let mut node = DrivenNode::initiator().behind(own);
        let token = node.offer(2);
        node.answer(2, token, theirs);
        assert_eq!(node.dials_after_pong(), dials, "{own:?} with {theirs:?}");
    }
}

/// Returns a node in an attempt with a peer behind a cone NAT, and a ping of that peer.
fn pinging(nat: NatKind) -> (DrivenNode, Probe) {
    let mut node = DrivenNode::initiator().behind(nat);
    let token = node.offer(2);
    node.answer(2, token, NatKind::Cone);
    (node, Probe { kind: ProbeKind::Ping, token, nonce: 9 })
}

#[test]
fn dialler_ignores_pong_with_nonce_of_other_address() {
    let (mut node, _) = pinging(NatKind::Cone);
    let (_, Output::Probe { path, probe, .. }) = node.wait_for(is_probe) else { unreachable!() };
    let probe = Probe { kind: ProbeKind::Pong, ..probe };
    assert_eq!(node.tell(Input::Probe { path: UdpPath::to(address(3, 1)), probe }), []);
    let dial = Output::Dial { peer: id(2), token: probe.token, path };
    assert_eq!(node.tell(Input::Probe { path, probe }), [dial]);
}

#[test]
fn dialler_pings_first_four_sources_of_pings() {
    let (mut node, probe) = pinging(NatKind::Cone);
    let paths = [5, 5, 6, 7, 8, 9].map(|port| UdpPath::to(address(2, port)));
    let outputs = paths.map(|path| node.tell(Input::Probe { path, probe })).concat();
    assert_eq!(targets(&outputs), [5, 6, 7, 8].map(|port| address(2, port)));
    assert_eq!(targets(&node.pass(ms(20))), [5, 6, 7, 8, 1].map(|port| address(2, port)));
}

#[test]
fn acceptor_responds_to_limited_pings_of_one_attempt() {
    let (mut node, probe) = pinging(NatKind::None);
    let (path, pong) = (UdpPath::to(address(2, 1)), Probe { kind: ProbeKind::Pong, ..probe });
    let response = [Output::Invite(path), Output::Probe { path, probe: pong, hops: None }];
    for _ in 0..PONGS_MAX {
        assert_eq!(node.tell(Input::Probe { path, probe }), response);
    }
    assert_eq!(node.tell(Input::Probe { path, probe }), []);
}

#[test]
fn first_attempt_without_own_public_address_sends_no_ping_to_nat() {
    let (public, lan) = (address(2, 1), SocketAddr::from(([10, 0, 0, 2], 1)));
    for (nat, failures, expected) in
        [(NatKind::Cone, 0, lan), (NatKind::Cone, 1, public), (NatKind::None, 0, public)]
    {
        let (mut node, token) = (DrivenNode::responder().behind(NatKind::Unknown), Token(7));
        // A public address of IPv6 is of no use to a peer that has only IPv4.
        let interfaces = ["10.0.0.1:1", "[2001:db8::1]:1"];
        node.tell(Input::Interfaces(interfaces.map(|address| address.parse().unwrap()).into()));
        node.open(2, Side::Acceptor, Route::Relayed);
        let candidates = Candidates { addresses: vec![public, lan], nat, probed: None };
        node.signal(2, Signal::Offer { token, candidates, failures });
        node.signal(2, Signal::Opened { token });
        assert_eq!(targets(&[node.wait_for(is_probe).1]), [expected], "{nat:?}, {failures}");
    }
}

/// Returns the addresses of the offer among the outputs.
fn offered(outputs: Vec<Output>) -> Option<Vec<SocketAddr>> {
    outputs.into_iter().find_map(|output| match output {
        Output::Signal { signal: Signal::Offer { candidates, .. }, .. } => {
            Some(candidates.addresses)
        }
        _ => None,
    })
}

#[test]
fn node_that_is_seen_only_over_tcp_offers_that_ip_with_port_of_its_socket() {
    let mut node = DrivenNode::initiator();
    node.open(1, Side::Dialler, Route::Tcp);
    assert_eq!(node.offer_with_candidates(2).1.addresses, [local()]);
    node.pass(secs(1));
    assert_eq!(offered(node.seen(1, 50_000)), Some(vec![address(100, local().port()), local()]));

    node.pass(secs(1));
    assert!(offered(node.open(3, Side::Dialler, UDP)).is_none());
    assert!(offered(node.seen(3, local().port())).is_some(), "the return of UDP began no attempt");

    node.pass(secs(1));
    assert_eq!(offered(node.seen(3, 9)), Some(vec![address(100, 9), local()]));
}

#[test]
fn node_that_is_seen_only_over_tcp_opens_its_nat_with_low_hop_limit() {
    let mut node = DrivenNode::initiator();
    node.open(1, Side::Dialler, Route::Tcp);
    node.seen(1, 50_000);
    let token = node.offer(2);
    assert_eq!(hops_of(&node.answer(2, token, NatKind::UdpBlocked)[0]), Some(2));
}

#[test]
fn acceptor_of_tunnel_reports_address_and_dialler_asks_again_after_network_change() {
    let (conn, report) = (ConnId(1), Report::Observed { address: address(1, 1) });
    let (mut relay, reported) = (DrivenNode::responder(), [Output::Report { conn, report }]);
    assert_eq!(relay.open(1, Side::Acceptor, Route::Tcp), reported);
    assert_eq!(relay.report(1, Report::Observe), reported);

    let mut node = DrivenNode::initiator();
    node.open(1, Side::Dialler, Route::Tcp);
    assert!(node.tell(Input::Resumed).contains(&Output::Report { conn, report: Report::Observe }));
}
