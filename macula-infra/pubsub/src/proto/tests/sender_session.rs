//! Capacity, probes, interests and replay requests at the publisher's end of a session.

use std::sync::Arc;

use macula_core::clock::{Clock as _, TokioClock};

use super::super::Config;
use super::super::ids::{FLOWS, SessionId, SubId};
use super::super::message::InterestState::{Gone, Open, Paused};
use super::super::message::{
    FlowReceipt, InterestEntry, InterestState, InterestUpdate, ReplayRequest, Window,
};
use super::super::sender::{REPLAYS_WAITING_MAX, SenderSession, SessionState};
use super::scripted::{FIRST, flow, flow_report, interest};
use super::send_queue::{BATCH_LEN, UNLIMITED, delivery, with_receipts};
use super::world::ms;
use crate::message::Replay;

fn session() -> SenderSession {
    SenderSession::new(SessionId(1), TokioClock.now(), Config::default())
}

fn entry(pattern: &str, state: InterestState) -> InterestEntry {
    InterestEntry::new(interest(pattern, None), state)
}

fn update(
    sender: &mut SenderSession,
    version: u64,
    replaced: &[&str],
    entry: InterestEntry,
) -> bool {
    let replaced = replaced.iter().copied().map(Arc::from).collect();
    let (entries, forbidden) = (vec![entry], Vec::new());
    let update = InterestUpdate { version, replaced, entries, has_more: false, forbidden };
    sender.update_interests(update, |_, _, _| {})
}

pub(super) fn replay(sub: u64) -> ReplayRequest {
    ReplayRequest::new(SubId(sub), "a.*".parse().unwrap(), Replay::default(), 1)
}

#[test]
fn sender_accepts_run_as_far_as_queue_has_capacity() {
    let config = Config { queue_messages_max: 5, queue_len_max: 1_000, ..Config::default() };
    for (count, len, accepted) in
        [(1, 700, Some(3)), (1, 701, Some(1)), (1, 1_000, None), (3, 100, Some(2)), (5, 100, None)]
    {
        let mut sender = SenderSession::new(SessionId(1), TokioClock.now(), config);
        sender.flow(flow()).unwrap().push(delivery(0, count, len));
        assert_eq!(sender.capacity_for(&delivery(9, 3, 100).run), accepted, "{count} of {len}");
    }
}

#[test]
fn sender_has_credit_only_while_open_and_within_window() {
    let (mut sender, window) = (session(), Window { messages: 1, ..UNLIMITED });
    assert!(sender.open(FIRST, window, &[]) && sender.has_credit(flow()));
    sender.restart_handshake(sender.since);
    assert!(!sender.has_credit(flow()));
    sender.flow(flow()).unwrap().push(delivery(0, 1, 100));
    assert!(sender.open(FIRST, window, &[]) && !sender.has_credit(flow()));
}

#[test]
fn sender_has_full_batch_only_within_one_flow() {
    let mut sender = session();
    sender.flows().iter_mut().for_each(|flow| flow.push(delivery(0, 1, BATCH_LEN / 2)));
    assert_eq!((sender.outstanding(), sender.has_full_batch()), (FLOWS, false));
    sender.flow(flow()).unwrap().push(delivery(1, 1, BATCH_LEN / 2));
    assert!(sender.has_full_batch());
}

#[test]
fn sender_probes_less_often_as_messages_arrive_and_end() {
    let mut sender = session();
    sender.open(FIRST, UNLIMITED, &[]);
    sender.flow(flow()).unwrap().push(delivery(0, 2, 100));
    sender.batch(sender.since, &mut Vec::new()).unwrap();
    let receipt = FlowReceipt { position: 0, count: 2, failure: None };
    for (report, expected) in [
        (flow_report(1, 0), (2, false, ms(500))),
        (flow_report(2, 0), (2, false, ms(2_000))),
        (with_receipts(2, &[]), (2, true, ms(2_000))),
        (with_receipts(2, &[receipt]), (0, true, ms(15_000))),
    ] {
        assert!(sender.report(&[report], &mut Vec::new()));
        assert_eq!((sender.outstanding(), sender.is_delivered(), sender.probe_after()), expected);
    }
}

#[test]
fn sender_probes_often_while_interest_is_paused() {
    let mut sender = session();
    let steps = [(Paused, 2_000), (Open, 15_000), (Paused, 2_000), (Paused, 2_000), (Gone, 15_000)];
    for (version, (state, interval)) in (1..).zip(steps) {
        assert!(update(&mut sender, version, &[], entry("a", state)));
        assert_eq!(sender.probe_after(), ms(interval), "version {version}");
    }
}

#[test]
fn sender_counts_one_member_of_group_unless_node_reports_otherwise() {
    let mut sender = session();
    for (version, members) in (1..).zip([Some(3), Some(1), Some(0), None]) {
        let group = Some("workers".into());
        update(&mut sender, version, &[], InterestEntry { group, members, ..entry("a", Open) });
        assert_eq!((sender.members("workers"), sender.members("other")), (members.unwrap_or(1), 1));
    }
}

#[test]
fn sender_requests_prefix_until_answered_or_forgotten() {
    let (mut sender, prefixes) = (session(), ["a", "b"].map(Arc::<str>::from));
    assert!(prefixes.iter().all(|prefix| sender.request_prefix(prefix)));
    update(&mut sender, 1, &["a"], entry("a", Open));
    assert_eq!(sender.unanswered(), [&prefixes[1..]]);
    assert!(sender.is_settled(&prefixes[..1]) && !sender.is_settled(&prefixes));
    sender.mark_unanswered();
    sender.forget("b");
    assert_eq!(sender.unanswered(), [&prefixes[..1]]);
    sender.state = SessionState::Refused;
    assert!(sender.has_answered(&prefixes));
}

#[test]
fn sender_stops_waiting_for_interests_after_second_unanswered_hello() {
    let (mut sender, prefixes) = (session(), [Arc::<str>::from("a")]);
    sender.request_prefix(&prefixes[0]);
    assert_eq!((sender.back_off(), sender.is_settled(&prefixes)), (ms(100), false));
    assert_eq!((sender.back_off(), sender.is_settled(&prefixes)), (ms(200), true));
}

#[test]
fn sender_applies_only_complete_list_after_lost_update() {
    let mut sender = session();
    assert!(!update(&mut sender, 2, &[], entry("a", Open)) && sender.misses(2));
    assert!(!update(&mut sender, 3, &["b"], entry("b", Open)) && !sender.misses(3));
    assert_eq!(sender.patterns(9), [interest("b", None).pattern]);
}

#[test]
fn sender_remembers_forbidden_patterns_until_restart() {
    let (mut sender, patterns) = (session(), [interest("a.*", None).pattern]);
    sender.forbid(&patterns);
    assert_eq!(sender.forbidden(), patterns);
    sender.restart(SessionId(2), sender.since);
    assert!(sender.forbidden().is_empty());
}

#[test]
fn sender_requests_interests_again_for_replay_of_unknown_pattern() {
    for (known, requests_again) in [("a.*", false), ("a.**", false), ("a.*.b", true), ("a", true)] {
        let mut sender = session();
        sender.request_prefix(&"a".into());
        update(&mut sender, 1, &["a"], entry(known, Open));
        assert_eq!(sender.queue_replay(replay(1)), requests_again, "{known}");
        assert_eq!(sender.next_replay().is_none(), requests_again, "{known}");
    }
}

#[test]
fn sender_serves_only_dropped_replay_when_requests_are_repeated() {
    let mut sender = session();
    let max = u64::try_from(REPLAYS_WAITING_MAX).unwrap();
    assert!((0..=max).all(|sub| !sender.queue_replay(replay(sub))));
    assert!(!sender.take_dropped_replays());
    assert_eq!(std::iter::from_fn(|| sender.next_replay()).count(), REPLAYS_WAITING_MAX);
    assert_eq!([sender.take_dropped_replays(), sender.take_dropped_replays()], [true, false]);
    sender.queue_replay(replay(0));
    sender.queue_replay(replay(max));
    assert_eq!([sender.next_replay(), sender.next_replay()], [Some(replay(max)), None]);
}
