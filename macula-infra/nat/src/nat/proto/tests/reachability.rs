//! Conclusions of a node from the reports and checks of its peers.

use std::net::SocketAddr;

use macula_core::settings::{ms, secs};
use macula_infra_peers::link::ConnId;
use macula_infra_transport::Side::{Acceptor, Dialler};
use macula_infra_transport::SocketId;
use macula_infra_transport::overlay::Overlay;

use super::super::reachability::{CHECK_STEP, CHECK_TIMEOUT, RECHECK_DELAY};
use super::super::{Input, Link, Output, Route, UdpPath};
use super::node::{DrivenNode, UDP, address, check_in, id, is_probe, link, local};
use crate::nat::wire::{Probe, ProbeKind, Report};
use crate::nat::{Config, NatKind};

/// Route over a second socket, at which the node does not listen.
const OUTGOING: Route = Route::Udp { socket: SocketId(1), port: None };

fn observe(conn: u64) -> Output {
    Output::Report { conn: ConnId(conn), report: Report::Observe }
}

#[test]
fn nat_is_classified_by_dials_from_one_socket_to_two_addresses() {
    let second = link(2, Dialler, UDP);
    for (link, seen, nat) in [
        (second, address(100, 1), NatKind::Cone),
        (second, address(100, 2), NatKind::Symmetric),
        (second, address(101, 2), NatKind::Unclassified),
        (Link { side: Acceptor, ..second }, address(100, 2), NatKind::Unclassified),
        (Link { route: OUTGOING, ..second }, address(100, 2), NatKind::Unclassified),
        (Link { remote: address(1, 1), ..second }, address(100, 2), NatKind::Unclassified),
    ] {
        let mut node = DrivenNode::initiator();
        node.add_observer(1, address(100, 1));
        node.open_link(2, link);
        node.seen_at(2, seen);
        assert_eq!(node.reachability().nat, nat, "{link:?} sees {seen}");
    }
}

#[test]
fn nat_keeps_its_kind_beside_unclassified_address() {
    let mut node = DrivenNode::initiator().behind(NatKind::Cone);
    node.open(2, Acceptor, UDP);
    node.seen_at(2, address(101, 1));
    assert_eq!(node.reachability().nat, NatKind::Cone);
}

#[test]
fn nat_keeps_its_kind_after_network_change_until_check_ends() {
    let mut node = DrivenNode::initiator().behind(NatKind::Symmetric);
    node.tell(Input::Resumed);
    assert_eq!(node.reachability().nat, NatKind::Symmetric);
    node.seen(1, 5);
    node.pass(ms(9_999));
    assert_eq!(node.reachability().nat, NatKind::Symmetric);
    node.pass(ms(1));
    assert_eq!(node.reachability().nat, NatKind::Unclassified);
}

#[test]
fn observed_addresses_prefer_public_nat_and_own_dials() {
    let (mut node, private) = (DrivenNode::initiator(), SocketAddr::from(([10, 0, 0, 1], 1)));
    node.add_observer(1, local());
    node.add_observer(2, private);
    node.add_observer(3, address(100, 1));
    node.open(4, Acceptor, UDP);
    node.seen(4, 2);
    assert_eq!(node.reachability().observed, [address(100, 1), private, local()]);
}

#[test]
fn report_of_loopback_or_overlay_address_is_ignored() {
    for seen in [([127, 0, 0, 1], 1).into(), Overlay::address_of(id(0))] {
        assert_eq!(DrivenNode::initiator().add_observer(1, seen), []);
    }
}

#[test]
fn ninth_observer_counts_only_with_new_ip_address() {
    let mut node = DrivenNode::initiator();
    for peer in 1..=8 {
        node.add_observer(peer, address(100, 1));
    }
    assert_eq!(node.add_observer(9, address(100, 2)), []);
    node.add_observer(10, address(101, 1));
    assert_eq!(node.reachability().observed, [address(100, 1), address(101, 1)]);
}

#[test]
fn observers_have_to_agree_on_change_within_five_seconds() {
    for (delay_ms, is_believed) in [(4_999, true), (5_000, false)] {
        let mut node = DrivenNode::initiator().behind(NatKind::Cone);
        node.add_observer(2, address(100, 1));
        node.seen(1, 2);
        node.pass(ms(delay_ms));
        assert_eq!(node.seen(2, 2).contains(&Output::NetworkChanged), is_believed);
    }
}

#[test]
fn change_of_interfaces_tests_all_paths_and_asks_dialled_peers_first() {
    let mut node = DrivenNode::initiator();
    node.open(1, Acceptor, UDP);
    node.open(2, Dialler, UDP);
    node.open(3, Dialler, Route::Punched);
    assert_eq!(node.tell(Input::Interfaces(vec![local()])), []);
    let outputs = node.tell(Input::Interfaces(vec![address(201, 7_400)]));
    assert_eq!(outputs[0], Output::NetworkChanged);
    assert_eq!(outputs[1..4], [1, 2, 3].map(|conn| Output::Ping(ConnId(conn))));
    assert_eq!(outputs[4..], [observe(2), observe(1)]);
}

#[test]
fn node_verifies_three_interface_addresses_and_keeps_those_that_remain() {
    let (mut node, own) =
        (DrivenNode::initiator(), [200, 201, 202, 203].map(|host| address(host, 7_400)));
    node.tell(Input::Interfaces(own.to_vec()));
    for (peer, index) in (1..).zip([0, 0, 1, 2, 3]) {
        node.open(peer, Acceptor, UDP);
        node.seen_at(peer, own[index]);
    }
    assert_eq!(node.reachability().nat, NatKind::None);
    assert_eq!(node.reachability().verified, own[..3]);
    node.tell(Input::Interfaces(own[1..].to_vec()));
    assert_eq!(node.reachability().verified, own[1..3]);
}

#[test]
fn known_address_is_verified_by_one_dial_back_although_other_peer_disagrees() {
    let forwarded = address(100, 9);
    let advertising = DrivenNode::new(0, Config::default(), vec![forwarded]);
    let mut mapping = DrivenNode::initiator();
    mapping.tell(Input::Mapped(Some(forwarded)));
    for (mut node, known) in
        [(DrivenNode::initiator(), local()), (advertising, forwarded), (mapping, forwarded)]
    {
        let token = check_in(&node.add_observer(1, known)).unwrap();
        node.add_observer(2, address(101, 1));
        node.dial_back(token);
        assert_eq!(node.reachability().verified, [known]);
    }
}

#[test]
fn end_of_mapping_withdraws_only_mapped_address() {
    let (mut node, mapped) = (DrivenNode::initiator().behind(NatKind::None), address(200, 9));
    let token = check_in(&node.tell(Input::Mapped(Some(mapped)))).unwrap();
    node.dial_back(token);
    assert_eq!(node.reachability().verified, [local(), mapped]);
    node.tell(Input::Mapped(None));
    assert_eq!(node.reachability().verified, [local()]);
}

#[test]
fn checks_run_one_at_a_time_for_eight_addresses() {
    let mut node = DrivenNode::initiator();
    for peer in 1..=9 {
        let check = check_in(&node.add_observer(peer, address(100 + peer, 1)));
        assert_eq!(check.is_some(), peer == 1);
    }
    for peer in 2..=9 {
        assert_eq!(check_in(&node.pass(CHECK_TIMEOUT)).is_some(), peer < 9, "peer {peer}");
    }
}

#[test]
fn check_moves_to_other_observer_only_if_its_connection_closes_while_it_runs() {
    let mut node = DrivenNode::initiator();
    for peer in 1..=4 {
        node.add_observer(peer, address(100, 1));
    }
    assert_eq!(node.tell(Input::Closed(ConnId(4))), []);
    let token = check_in(&node.tell(Input::Closed(ConnId(1)))).unwrap();
    node.report(2, Report::Reflected { token, address: address(100, 1) });
    assert_eq!(node.tell(Input::Closed(ConnId(2))), []);
}

#[test]
fn node_asks_other_peers_after_loss_of_last_observer() {
    let mut node = DrivenNode::initiator().behind(NatKind::Cone);
    node.open(2, Dialler, UDP);
    assert_eq!(node.tell(Input::Closed(ConnId(1)))[0], observe(2));
}

#[test]
fn socket_that_does_not_listen_is_checked_only_behind_nat() {
    for (seen, is_checked) in [(local(), false), (address(100, 1), true)] {
        let mut node = DrivenNode::initiator();
        node.open(1, Dialler, OUTGOING);
        assert_eq!(check_in(&node.seen_at(1, seen)).is_some(), is_checked);
    }
}

#[test]
fn check_probes_second_port_four_times_only_behind_nat() {
    for (seen, times) in [(local(), vec![]), (address(100, 1), vec![100, 200, 400, 800])] {
        let mut node = DrivenNode::initiator();
        let token = check_in(&node.add_observer(1, seen)).unwrap();
        assert_eq!(node.report(1, Report::Checked { token, port: Some(2) }), []);
        let path = UdpPath { socket: Some(SocketId(0)), local: None, remote: address(1, 2) };
        let probe = Probe { kind: ProbeKind::Reflect, token, nonce: 0 };
        let expected = times.into_iter().map(|at| (at, Output::Probe { path, probe, hops: None }));
        assert_eq!(node.record(secs(10), is_probe), Vec::from_iter(expected));
    }
}

#[test]
fn unanswered_check_is_no_failure_and_is_repeated_after_five_minutes() {
    let mut node = DrivenNode::initiator();
    node.add_observer(1, local());
    assert_eq!(node.pass(RECHECK_DELAY - ms(1)), []);
    assert!(check_in(&node.pass(ms(1))).is_some());
    assert_eq!(DrivenNode::initiator().behind(NatKind::None).pass(RECHECK_DELAY), []);
}

#[test]
fn node_keeps_relays_after_failed_check_until_another_succeeds() {
    let mut node = DrivenNode::initiator();
    let token = check_in(&node.add_observer(1, local())).unwrap();
    node.report(1, Report::Checked { token, port: Some(2) });
    node.pass(CHECK_STEP);
    node.tell(Input::Resumed);
    let token = check_in(&node.seen_at(1, local())).unwrap();
    assert!(node.reachability().needs_relay);
    node.dial_back(token);
    node.report(1, Report::Checked { token, port: Some(2) });
    node.pass(CHECK_STEP);
    assert!(!node.reachability().needs_relay);
}

#[test]
fn restarted_machine_continues_with_earlier_reachability() {
    let mut earlier = DrivenNode::initiator();
    earlier.open(1, Acceptor, UDP);
    earlier.seen_at(1, local());
    earlier.tell(Input::Wanted);
    let mut node = DrivenNode::initiator();
    node.machine.resume(node.now, earlier.reachability().clone());
    assert_eq!(node.pass(secs(1)), []);
    assert_eq!(node.reachability(), earlier.reachability());
}

#[test]
fn node_requests_ipv4_every_30_seconds_while_its_ipv4_address_is_unobserved() {
    let ipv6: SocketAddr = "[2001:db8::1]:7400".parse().unwrap();
    for (interfaces, seen, asks) in [
        (vec![local(), ipv6], ipv6, true),
        (vec![local(), ipv6], local(), false),
        (vec![ipv6], ipv6, false),
    ] {
        let mut node = DrivenNode::initiator();
        node.tell(Input::Interfaces(interfaces));
        node.add_observer(1, seen);
        let requests = [(2, 0), (3, 29_999), (4, 1)].map(|(peer, delay_ms)| {
            node.pass(ms(delay_ms));
            node.open(peer, Dialler, Route::Relayed).contains(&Output::UseIpv4)
        });
        assert_eq!(requests, [asks, false, asks]);
    }
}
