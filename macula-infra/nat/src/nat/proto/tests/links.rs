//! Connections whose paths stall, move, or use TCP.

use macula_core::settings::{ms, secs};
use macula_infra_peers::link::ConnId;
use macula_infra_transport::Side::{Acceptor, Dialler};

use super::super::links::STALL_WINDOW;
use super::super::{Input, Link, Output, Route};
use super::node::{DrivenNode, UDP, address, id, is_offer, link, local};
use crate::nat::NatKind;
use crate::nat::wire::{Report, Signal, Token};

const CONN: ConnId = ConnId(2);
const LEAVE: Option<Output> = Some(Output::Leave(CONN));
const REDIAL: Option<Output> = Some(Output::Redial(CONN));

fn replacement(outputs: Vec<Output>) -> Option<Output> {
    outputs.into_iter().find(|output| matches!(output, Output::Leave(_) | Output::Redial(_)))
}

fn stall_after(node: &mut DrivenNode, delay_ms: u64) -> Option<Output> {
    node.pass(ms(delay_ms));
    replacement(node.tell(Input::Stalled(CONN)))
}

#[test]
fn udp_counts_as_blocked_with_own_tunnel_and_no_public_udp_peer() {
    let mut node = DrivenNode::initiator();
    node.open_link(1, Link { remote: ([10, 0, 0, 1], 1).into(), ..link(1, Dialler, UDP) });
    node.seen_at(1, local());
    let open = |peer: u8, side, route| Input::Opened {
        conn: ConnId(peer.into()),
        link: link(peer, side, route),
    };
    for (input, nat) in [
        (open(2, Acceptor, Route::Tcp), NatKind::None),
        (open(3, Dialler, Route::Tcp), NatKind::UdpBlocked),
        (open(4, Dialler, UDP), NatKind::None),
        (Input::Closed(ConnId(4)), NatKind::UdpBlocked),
        (Input::Closed(ConnId(3)), NatKind::None),
    ] {
        node.tell(input.clone());
        assert_eq!(node.reachability().nat, nat, "{input:?}");
        assert!(nat == NatKind::None || node.reachability().needs_relay);
    }
}

#[test]
fn relay_confirms_only_address_of_direct_connection() {
    let (mut node, token) = (DrivenNode::initiator(), Token(7));
    node.open(1, Acceptor, UDP);
    node.open(2, Acceptor, UDP);
    node.open(3, Acceptor, Route::Relayed);
    let mut ask = |peer, host| {
        node.report(2, Report::Confirm { token, node: id(peer), ip: address(host, 1).ip() })
    };
    assert_eq!(ask(1, 1), [Output::Report { conn: CONN, report: Report::Confirmed { token } }]);
    for (peer, host) in [(1, 2), (3, 3), (4, 4)] {
        assert_eq!(ask(peer, host), [], "peer {peer}");
    }
}

#[test]
fn connection_is_replaced_by_its_dialler_at_second_change_of_address() {
    for (side, route, expected) in
        [(Dialler, UDP, REDIAL), (Dialler, Route::Punched, LEAVE), (Acceptor, UDP, None)]
    {
        let mut node = DrivenNode::initiator();
        node.open(2, side, route);
        let outputs = [1, 1, 2, 2, 3, 3, 4].map(|port| replacement(node.seen(2, port)));
        assert_eq!(outputs, [None, None, None, None, expected, None, None], "{side:?} {route:?}");
    }
}

#[test]
fn stalled_path_is_left_only_if_another_may_work() {
    for (nat, uses_relays, side, expected) in [
        (NatKind::None, false, Dialler, [None, None, None]),
        (NatKind::None, true, Dialler, [None, None, LEAVE]),
        (NatKind::Cone, true, Acceptor, [LEAVE, None, None]),
        (NatKind::Cone, true, Dialler, [REDIAL, None, LEAVE]),
    ] {
        let mut node = DrivenNode::initiator().behind(nat);
        if uses_relays {
            node.tell(Input::Wanted);
        }
        node.open(2, side, UDP);
        let outputs = [0, 1_999, 1].map(|delay_ms| stall_after(&mut node, delay_ms));
        assert_eq!(outputs, expected, "{nat:?} {side:?}");
    }
}

#[test]
fn stall_counts_as_new_after_its_window() {
    let window_ms = u64::try_from(STALL_WINDOW.as_millis()).unwrap();
    for (delay_ms, expected) in [(window_ms - 1, LEAVE), (window_ms, REDIAL)] {
        let mut node = DrivenNode::initiator().behind(NatKind::Cone);
        node.open(2, Dialler, UDP);
        stall_after(&mut node, 0);
        assert_eq!(stall_after(&mut node, delay_ms), expected);
    }
}

#[test]
fn stalled_path_is_left_at_once_within_15_seconds_of_network_change() {
    for (delay_ms, expected) in [(14_999, LEAVE), (15_000, None)] {
        let mut node = DrivenNode::initiator();
        node.open(2, Dialler, UDP);
        node.tell(Input::Resumed);
        assert_eq!(stall_after(&mut node, delay_ms), expected);
    }
}

#[test]
fn stalled_path_is_left_at_once_for_later_connection() {
    for (conns, expected) in [([2, 3], LEAVE), ([1, 2], None)] {
        let mut node = DrivenNode::initiator();
        for conn in conns {
            node.open_link(conn, link(2, Dialler, UDP));
        }
        assert_eq!(stall_after(&mut node, 0), expected);
    }
}

fn relayed_node() -> DrivenNode {
    let mut node = DrivenNode::initiator().behind(NatKind::Unknown);
    node.offer(2);
    node
}

/// Lets a punched path stall at an age. Returns the milliseconds until the next offer.
fn penalty_ms(node: &mut DrivenNode, age_ms: u64) -> u128 {
    node.open_link(20, link(2, Dialler, Route::Punched));
    node.pass(ms(age_ms));
    if node.tell(Input::Stalled(ConnId(20))).iter().any(is_offer) {
        return 0;
    }
    let declined = Output::Signal { peer: id(2), signal: Signal::Declined };
    assert_eq!(node.signal(2, Signal::Retry), [declined], "the peer shortened the penalty");
    node.wait_for(is_offer).0
}

#[test]
fn penalty_grows_until_punched_path_lasts_30_seconds() {
    let mut node = relayed_node();
    let ages_ms = [1_000, 1_000, 1_000, 29_999, 30_000, 1_000, 1_000];
    let penalties = ages_ms.map(|age_ms| penalty_ms(&mut node, age_ms));
    assert_eq!(penalties, [0, 4_000, 8_000, 16_000, 0, 0, 4_000]);
}

#[test]
fn penalty_is_forgotten_after_ten_minutes() {
    for (age_ms, expected) in [(999, 4_000), (1_000, 0)] {
        let mut node = relayed_node();
        penalty_ms(&mut node, 1_000);
        node.pass(secs(599));
        assert_eq!(penalty_ms(&mut node, age_ms), expected);
    }
}

#[test]
fn penalty_ignores_stalls_after_network_change() {
    let mut node = relayed_node();
    node.tell(Input::Resumed);
    assert_eq!([1_000; 3].map(|age_ms| penalty_ms(&mut node, age_ms)), [0; 3]);
}

#[test]
fn connection_over_udp_is_closed_once_if_its_mtu_is_too_low() {
    for (route, closes) in
        [(UDP, true), (Route::Punched, true), (Route::Tcp, false), (Route::Relayed, false)]
    {
        let mut node = DrivenNode::initiator().behind(NatKind::None);
        node.open(2, Acceptor, route);
        let closed =
            [0; 2].map(|_| node.tell(Input::MtuTooLow(CONN)).contains(&Output::Close(CONN)));
        assert_eq!(closed, [closes, false], "{route:?}");
    }
}
