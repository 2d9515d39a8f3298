//! One state machine with inputs written by hand.

use macula_core::settings::{HOUR, ms, secs};
use macula_infra_peers::link::ConnId;
use macula_infra_transport::{Side, SocketId};

use super::super::port_state::PortRole;
use super::super::{Input, Output, Route, UdpPath};
use super::node::{DrivenNode, UDP, address, candidates, id};
use crate::nat::wire::{Probe, ProbeKind, Report};
use crate::nat::{NatKind, RelayReason};

#[test]
fn traversal_makes_no_offer_to_older_peer_until_it_reconnects() {
    let mut node = DrivenNode::initiator();
    let peer = id(2);
    node.open(1, Side::Dialler, UDP);
    assert_eq!(node.tell(Input::Unsupported(peer)), []);
    let first = node.offer(2);
    let reason = Some(RelayReason::Unsupported);
    assert_eq!(node.tell(Input::Unsupported(peer)), [Output::Reason { peer, reason }]);
    node.tell(Input::Resumed);
    assert_eq!(node.pass(HOUR), []);
    node.tell(Input::Closed(ConnId(2)));
    assert_ne!(node.offer(2), first);
}

#[test]
fn traversal_fails_attempt_whose_dial_never_ends() {
    let mut node = DrivenNode::initiator();
    node.open(1, Side::Dialler, UDP);
    let token = node.offer(2);
    node.answer(2, token, NatKind::None);
    let pong = (0..20).flat_map(|_| node.pass(ms(100))).find_map(|output| match output {
        Output::Probe { path, probe, .. } => {
            Some(Input::Probe { path, probe: Probe { kind: ProbeKind::Pong, ..probe } })
        }
        _ => None,
    });
    assert!(matches!(node.tell(pong.unwrap())[..], [Output::Dial { .. }]));
    assert_eq!(node.pass(secs(59)), []);
    assert!(node.pass(secs(1)).contains(&Output::Ended(Err(RelayReason::HandshakeFailed))));
}

#[test]
fn traversal_probes_ports_of_one_peer_at_a_time() {
    let mut node = DrivenNode::initiator();
    node.open(1, Side::Dialler, UDP);
    node.seen(1, 1);
    let offers = [2, 3].map(|peer| (peer, node.offer(peer)));
    let begins = offers.map(|(peer, token)| {
        let outputs = node.answer(peer, token, NatKind::Symmetric);
        outputs.iter().any(|output| matches!(output, Output::AskRelay { .. }))
    });
    assert_eq!(begins, [true, false]);
    let sockets = vec![SocketId(5)];
    let unused = Input::SocketsOpened { token: offers[1].1, sockets: sockets.clone() };
    assert_eq!(node.tell(unused), [Output::CloseSockets(sockets)]);
}

#[test]
fn traversal_takes_unclassified_nat_for_symmetric_after_failure() {
    let (unclassified, cone) = (candidates(1, NatKind::Unclassified), candidates(2, NatKind::Cone));
    for is_initiator in [false, true] {
        assert_eq!(PortRole::of(&unclassified, &cone, 0, is_initiator), None);
        assert_eq!(PortRole::of(&unclassified, &cone, 1, is_initiator), Some(PortRole::Opener));
        assert_eq!(PortRole::of(&cone, &unclassified, 1, is_initiator), Some(PortRole::Prober));
    }
}

#[test]
fn traversal_leaves_stalled_tunnel_only_as_dialler() {
    for side in [Side::Dialler, Side::Acceptor] {
        let (mut node, conn) = (DrivenNode::initiator(), ConnId(1));
        node.open(1, side, Route::Tcp);
        assert_eq!(node.tell(Input::Stalled(conn)), []);
        node.pass(secs(2));
        let leaves = node.tell(Input::Stalled(conn)).contains(&Output::Leave(conn));
        assert_eq!(leaves, side == Side::Dialler);
    }
}

#[test]
fn traversal_keeps_requested_relays_only_while_connections_need_them() {
    for (route, is_needed) in [(UDP, false), (Route::Relayed, true), (Route::Punched, true)] {
        let mut node = DrivenNode::initiator();
        node.open(1, Side::Acceptor, UDP);
        let report = Report::Observed { address: address(200, 7_400) };
        node.tell(Input::Report { conn: ConnId(1), report });
        node.tell(Input::Wanted);
        node.open(2, Side::Acceptor, route);
        node.pass(HOUR - ms(1));
        assert!(node.reachability().needs_relay);
        node.pass(ms(1));
        assert_eq!(node.reachability().needs_relay, is_needed, "{route:?}");
    }
}

#[test]
fn traversal_verifies_address_that_two_peers_have_dialled() {
    let mut node = DrivenNode::initiator();
    for (peer, port, verified) in [(1, 1, None), (2, 2, None), (3, 1, Some(address(100, 1)))] {
        node.open(peer, Side::Acceptor, UDP);
        node.seen(peer, port);
        assert_eq!(node.reachability().verified, verified.as_slice());
    }
}

#[test]
fn traversal_verifies_forwarded_port_unless_other_peer_disagrees() {
    for (host, verified) in [(100, Some(address(100, 7_400))), (101, None)] {
        let mut node = DrivenNode::initiator();
        node.open(1, Side::Dialler, UDP);
        node.open(2, Side::Dialler, UDP);
        let outputs = node.seen(1, 1);
        let Output::Report { report: Report::Check { token, .. }, .. } = outputs[0] else {
            panic!("no check: {outputs:?}")
        };
        let report = Report::Observed { address: address(host, 1) };
        node.tell(Input::Report { conn: ConnId(2), report });
        assert_eq!(node.tell(Input::Mapped(None)), [], "an unchanged mapping restarted the check");
        let probe = Probe { kind: ProbeKind::DialBack, token, nonce: 0 };
        node.tell(Input::Probe { path: UdpPath::to(address(1, 2)), probe });
        assert_eq!(node.reachability().verified, verified.as_slice());
    }
}

#[test]
fn traversal_believes_change_of_address_only_from_two_observers() {
    let mut node = DrivenNode::initiator();
    for peer in 1..=9 {
        node.open(peer, Side::Dialler, UDP);
        node.seen(peer, 1);
    }
    // The node pings its eight observers, but not as often as one peer reports changes.
    for port in 2..=10 {
        let outputs = node.seen(1, port);
        let pings = outputs.iter().filter(|output| matches!(output, Output::Ping(_))).count();
        assert_eq!(pings, if port < 10 { 8 } else { 0 }, "port {port}");
        assert!(!outputs.contains(&Output::NetworkChanged));
    }
    node.pass(secs(1));
    assert!(node.seen(2, 10).contains(&Output::NetworkChanged));
}
