//! Begin, end and repetition of the attempts with a relayed peer.

use macula_core::machine::Machine as _;
use macula_core::settings::{HOUR, MINUTE, ms, secs};
use macula_infra_peers::link::{ConnId, NEED_TTL};
use macula_infra_transport::Side::{Acceptor, Dialler};

use super::super::{Input, Output, Route};
use super::node::{DrivenNode, UDP, address, id, is_end, is_offer, link};
use crate::nat::wire::{Report, Signal, Token};
use crate::nat::{Config, NatKind, RelayReason};

fn reason(reason: RelayReason) -> Output {
    Output::Reason { peer: id(2), reason: Some(reason) }
}

fn signal(signal: Signal) -> Output {
    Output::Signal { peer: id(2), signal }
}

/// Returns a node that has sent an offer to peer 2, and the token.
fn offering(nat: NatKind) -> (DrivenNode, Token) {
    let mut node = DrivenNode::initiator().behind(nat);
    let token = node.offer(2);
    (node, token)
}

/// Returns a node that waits for an offer of peer 2.
fn responding() -> DrivenNode {
    let mut node = DrivenNode::responder().behind(NatKind::Cone);
    let reasons = [RelayReason::Idle, RelayReason::Punching].map(reason);
    assert_eq!(node.open(2, Acceptor, Route::Relayed), reasons);
    node
}

fn lose_second_relayed_connection(node: &mut DrivenNode) -> Vec<Output> {
    node.open_link(20, link(2, Acceptor, Route::Relayed));
    node.tell(Input::Closed(ConnId(20)))
}

/// Returns a node whose relayed connection to peer 2 carries only upkeep.
fn idle(node: DrivenNode) -> DrivenNode {
    let mut node = node.behind(NatKind::Cone);
    node.is_busy = false;
    assert_eq!(node.open(2, Acceptor, Route::Relayed), [reason(RelayReason::Idle)]);
    node
}

#[test]
fn node_without_need_begins_no_attempt_even_after_network_change() {
    for mut node in [DrivenNode::initiator(), DrivenNode::responder()].map(idle) {
        let is_signal = |output: &Output| matches!(output, Output::Signal { .. });
        assert_eq!(node.record(HOUR, is_signal), []);
        node.tell(Input::Resumed);
        assert_eq!(node.record(HOUR, is_signal), []);

        let mut outputs = node.tell(Input::Needed(id(2)));
        assert_eq!(outputs.first(), Some(&reason(RelayReason::Punching)));
        outputs.extend(node.pass(secs(3)));
        assert!(outputs.iter().any(is_signal), "the need began no attempt: {outputs:?}");
    }
}

#[test]
fn upkeep_of_unrestricted_mesh_makes_a_few_attempts_and_probes_no_ports() {
    let probes = |output: &Output| matches!(output, Output::Signal { signal: Signal::Offer { candidates, .. }, .. } if candidates.probed.is_some());
    let mut node = idle(DrivenNode::initiator());

    let mut outputs = node.tell(Input::Unrestricted(id(2)));
    outputs.extend(node.pass(NEED_TTL));
    assert!(outputs.iter().any(is_offer) && !outputs.iter().any(probes), "{outputs:?}");
    assert_eq!(node.record(HOUR, is_offer), []);

    assert!(node.tell(Input::Needed(id(2))).iter().any(probes));
}

#[test]
fn node_without_need_takes_part_in_attempt_of_peer() {
    assert!(idle(DrivenNode::initiator()).signal(2, Signal::Retry).iter().any(is_offer));
    let outputs = idle(DrivenNode::responder()).receive_offer(2, Token(7));
    assert!(matches!(outputs.last(), Some(Output::Signal { signal: Signal::Answer { .. }, .. })));
}

#[test]
fn attempts_pause_with_need_and_keep_their_backoff() {
    let (mut node, _) = offering(NatKind::Cone);
    node.is_busy = false;
    let attempts = 1 + node.record(NEED_TTL, is_offer).len();
    assert_eq!(node.record(HOUR, is_offer), []);

    let outputs = node.tell(Input::Needed(id(2)));
    let [Output::Signal { signal: Signal::Offer { failures, .. }, .. }] = outputs[..] else {
        panic!("no offer: {outputs:?}")
    };
    assert_eq!(usize::try_from(failures), Ok(attempts));
}

#[test]
fn node_declines_without_punching_or_without_remote_connection() {
    let disabled = DrivenNode::new(0, Config { punch: false, ..Config::default() }, Vec::new());
    for mut node in [disabled.behind(NatKind::Unknown), DrivenNode::initiator()] {
        assert_eq!(node.open(2, Dialler, Route::Relayed), [reason(RelayReason::Disabled)]);
        assert_eq!(node.signal(2, Signal::Retry), [signal(Signal::Declined)]);
        assert_eq!(node.pass(HOUR), []);
    }
}

#[test]
fn responder_requests_offer_once_after_three_seconds() {
    let mut node = responding();
    assert_eq!(lose_second_relayed_connection(&mut node), []);
    assert_eq!(node.signal(2, Signal::Retry), []);
    assert_eq!(node.record(MINUTE, |_| true), [(3_000, signal(Signal::Retry))]);
}

#[test]
fn responder_leaves_repetition_to_initiator() {
    let mut node = responding();
    node.receive_offer(2, Token(7));
    assert_eq!(node.wait_for(is_end), (2_500, Output::Ended(Err(RelayReason::NoResponse))));
    assert_eq!(node.pass(MINUTE), []);
}

#[test]
fn responder_ignores_offer_with_token_in_use() {
    let mut node = responding();
    node.open(3, Acceptor, Route::Relayed);
    node.receive_offer(2, Token(7));
    assert_eq!(node.receive_offer(2, Token(7)), []);
    assert_eq!(node.receive_offer(3, Token(7)), []);
}

#[test]
fn responder_answers_eight_offers_at_once_and_then_one_in_four_seconds() {
    let mut node = responding();
    for token in 1..=8 {
        assert_ne!(node.receive_offer(2, Token(token)), []);
    }
    node.pass(ms(3_999));
    assert_eq!(node.receive_offer(2, Token(9)), []);
    node.pass(ms(1));
    assert_ne!(node.receive_offer(2, Token(9)), []);
}

#[test]
fn attempt_limit_of_peer_outlasts_its_relayed_connections() {
    let (mut responder, mut initiator) = (responding(), offering(NatKind::Cone).0);
    let (mut answers, mut offers) = (0, 1);
    for token in 0..30 {
        answers += usize::from(!responder.receive_offer(2, Token(token)).is_empty());
        for node in [&mut responder, &mut initiator] {
            node.tell(Input::Closed(ConnId(2)));
            offers += node.open(2, Acceptor, Route::Relayed).into_iter().filter(is_offer).count();
        }
    }
    assert_eq!((answers, offers), (8, 8));
    assert_eq!(initiator.wait_for(is_offer).0, 4_000);
    initiator.offer(3);
}

#[test]
fn initiator_accepts_only_first_answer_to_its_offer() {
    let (mut node, token) = offering(NatKind::None);
    node.round_trip = secs(1);
    assert_eq!(node.receive_offer(2, Token(7)), []);
    assert_eq!(node.answer(2, Token(7), NatKind::Cone), []);
    assert_eq!(node.answer(2, token, NatKind::Cone), [signal(Signal::Opened { token })]);
    assert_eq!(node.answer(2, token, NatKind::Cone), []);
}

#[test]
fn refusal_of_peer_fails_only_open_offer() {
    let ((mut node, _), why) = (offering(NatKind::Cone), RelayReason::Declined);
    assert_eq!(node.signal(2, Signal::Declined), [reason(why), Output::Ended(Err(why))]);
    assert_eq!(node.signal(2, Signal::Declined), [reason(why)]);
}

#[test]
fn unanswered_offer_is_repeated_with_growing_timeout_and_backoff() {
    let (mut node, _) = offering(NatKind::Unknown);
    let timeouts_s = [3, 6, 9, 12].into_iter().chain([15; 8]);
    for (timeout_s, backoff_s) in timeouts_s.zip([1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600])
    {
        assert_eq!(node.wait_for(is_end).0, timeout_s * 1_000);
        let (delay_ms, _) = node.wait_for(is_offer);
        let jittered = backoff_s * 800..backoff_s * 1_200;
        assert!(jittered.contains(&delay_ms), "{delay_ms} ms for a backoff of {backoff_s} s");
    }
}

#[test]
fn failed_attempt_names_its_obstacle_and_counts_unless_probing_was_postponed() {
    use NatKind::{Cone, Symmetric, UdpBlocked};

    for (own, theirs, why, counted) in [
        (Cone, Cone, RelayReason::NoResponse, 1),
        (Cone, UdpBlocked, RelayReason::UdpBlocked, 1),
        (Symmetric, Symmetric, RelayReason::BothSymmetric, 1),
        (Cone, Symmetric, RelayReason::SymmetricNat, 0),
        (Symmetric, Cone, RelayReason::SymmetricNat, 0),
    ] {
        let (mut node, token) = offering(own);
        node.answer(2, token, theirs);
        assert_eq!(node.wait_for(is_end).1, Output::Ended(Err(why)));
        let (_, offer) = node.wait_for(is_offer);
        let Output::Signal { signal: Signal::Offer { failures, .. }, .. } = offer else {
            unreachable!()
        };
        assert_eq!(failures, counted, "{why:?}");
    }
}

#[test]
fn direct_connection_ends_attempt_and_is_its_success_only_after_answer() {
    for is_answered in [false, true] {
        let (mut node, token) = offering(NatKind::Cone);
        if is_answered {
            node.answer(2, token, NatKind::Cone);
        }
        let outputs = node.open_link(20, link(2, Dialler, UDP));
        assert_eq!(outputs.contains(&Output::Ended(Ok(()))), is_answered);
        assert_eq!(node.record(MINUTE, |_| true), []);
    }
}

#[test]
fn initiator_looks_for_closed_direct_connection_every_three_seconds() {
    for age_s in [1, 4] {
        let (mut node, _) = offering(NatKind::Cone);
        node.open_link(20, link(2, Dialler, UDP));
        assert_eq!(node.record(secs(age_s), is_offer), []);
        assert_eq!(node.tell(Input::Closed(ConnId(20))), []);
        assert_eq!(node.wait_for(is_offer).0, 2_000);
    }
}

#[test]
fn attempts_end_with_last_relayed_connection() {
    let (mut node, _) = offering(NatKind::Unknown);
    assert_eq!(node.tell(Input::Closed(ConnId(2))), [Output::Reason { peer: id(2), reason: None }]);
    assert_eq!(node.pass(HOUR), []);
}

#[test]
fn outdated_attempt_restarts_250_ms_after_its_offer_unless_node_dials() {
    let causes: [fn(&mut DrivenNode) -> Vec<Output>; 4] = [
        lose_second_relayed_connection,
        |node| node.signal(2, Signal::Retry),
        |node| node.tell(Input::Mapped(Some(address(100, 9)))),
        |node| node.add_observer(3, address(100, 2)),
    ];
    for (number, cause) in causes.into_iter().enumerate() {
        let (mut node, _) = offering(NatKind::Cone);
        node.pass(ms(100));
        cause(&mut node);
        assert_eq!(node.wait_for(is_offer).0, 150, "cause {number}");

        let (mut node, token) = offering(NatKind::Cone);
        node.answer(2, token, NatKind::Cone);
        node.record(ms(50), is_offer);
        assert!(node.dials_after_pong());
        cause(&mut node);
        assert_eq!(node.record(secs(5), is_offer), [], "cause {number}");
    }
}

#[test]
fn attempt_continues_if_reachability_changes_but_addresses_do_not() {
    let (mut node, _) = offering(NatKind::None);
    assert!(matches!(node.tell(Input::Wanted)[..], [Output::Reachability(_)]));
    assert_eq!(node.pass(secs(2)), []);
}

#[test]
fn attempt_restarts_only_after_its_pings_with_hop_limit() {
    let (mut node, token) = offering(NatKind::Cone);
    node.round_trip = secs(1);
    node.answer(2, token, NatKind::Cone);
    node.pass(ms(300));
    assert_eq!(node.signal(2, Signal::Retry), []);
    // The last such ping is due 450 ms from now, and the node looks every 250 ms.
    assert_eq!(node.wait_for(is_offer).0, 500);
}

#[test]
fn network_change_ends_backoff_after_250_ms() {
    let (mut node, _) = offering(NatKind::Unknown);
    node.wait_for(is_end);
    node.tell(Input::Resumed);
    assert_eq!(node.wait_for(is_offer).0, 250);
}

#[test]
fn late_inputs_about_an_ended_connection_or_check_change_nothing() {
    let mut node = DrivenNode::initiator().behind(NatKind::Cone);
    let deadline = |node: &DrivenNode| node.machine.poll_timeout().map(|(at, _)| at);
    let before = deadline(&node);

    assert_eq!(node.tell(Input::Migrated { conn: ConnId(9), remote: address(9, 1) }), []);
    assert_eq!(node.report(1, Report::Checked { token: Token(7), port: Some(1) }), []);

    assert_eq!(deadline(&node), before);
}

#[test]
fn attempt_continues_after_failed_dial_or_reflection_with_other_token() {
    let (mut node, _) = offering(NatKind::Cone);
    let reflected = Report::Reflected { token: Token(7), address: address(100, 2) };

    assert_eq!(node.tell(Input::DialFailed(Token(7))), []);
    assert_eq!(node.report(1, reflected), []);

    assert_eq!(node.reachability().nat, NatKind::Cone);
    assert_eq!(node.wait_for(is_end), (3_000, Output::Ended(Err(RelayReason::NoResponse))));
}
