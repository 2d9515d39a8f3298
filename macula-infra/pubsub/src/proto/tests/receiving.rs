//! Reports, replay requests and gap notices at the subscriber's end of a session.

use macula_core::identity::NodeId;

use super::super::api::{Input, UnsentMessage};
use super::super::ids::{FlowId, SessionId, SubId};
use super::super::message::{DeliveryTarget, FlowBatch, FlowEntry, SessionMessage};
use super::super::state::receiving::REPORT_AT;
use super::scripted::{
    FIRST, LAST, SECOND, Scripted, WORKERS, ask, flow, for_workers, hello, interest, peer, routed,
};
use super::world::{REALM, ms};
use crate::message::{Event, GapReason, Replay};

/// Returns a node whose subscription has got a batch of messages from the first peer.
fn receiving(capacity: usize, messages: u64) -> Scripted {
    let mut node = Scripted::new();
    node.subscribe_to_feed(None, capacity);
    node.add_publisher(peer(1));
    let entries = (1..=messages).map(|sequence| routed("feed", sequence, DeliveryTarget::PLAIN));
    node.batch(peer(1), entries.collect());
    node
}

/// Takes the reports to the first peer, and returns their received and delivered positions.
fn take_positions(node: &mut Scripted) -> Vec<(u64, u64)> {
    let reports = node.take_sent(peer(1)).into_iter().flat_map(|message| match message {
        SessionMessage::Report { flows, .. } => flows,
        _ => Vec::new(),
    });
    reports.filter(|of| of.flow == flow()).map(|of| (of.received, of.done)).collect()
}

fn take_replays(node: &mut Scripted, to: NodeId) -> usize {
    node.take_sent(to).iter().filter(|sent| matches!(sent, SessionMessage::Replay(_))).count()
}

fn gap_reasons(node: &Scripted) -> Vec<GapReason> {
    let reason = |event: &Event| if let Event::Gap(gap) = event { Some(gap.why) } else { None };
    node.events.iter().filter_map(reason).collect()
}

#[test]
fn report_is_delayed_except_for_single_message_or_full_batch() {
    let full = u64::try_from(REPORT_AT).unwrap();
    for (messages, is_delayed) in [(1, false), (2, true), (full - 1, true), (full, false)] {
        let mut node = receiving(2_000, messages);
        if is_delayed {
            node.wait_silently(peer(1), 2);
        }
        assert_eq!(take_positions(&mut node), [(messages, messages)]);
    }
}

#[test]
fn unsent_report_is_repeated_only_in_its_session() {
    for (session, positions) in [(SessionId(1), vec![(1, 1)]), (SessionId(7), Vec::new())] {
        let mut node = receiving(9, 1);
        node.take_sent(peer(1));
        node.input(Input::Unsent { to: peer(1), session, kind: UnsentMessage::Subscriber });
        node.wait_silently(peer(1), 50);
        assert_eq!(take_positions(&mut node), positions);
    }
}

#[test]
fn blocked_message_is_delivered_and_reported_once_subscriber_reads() {
    let mut node = receiving(1, 3);
    node.consume(5);
    assert_eq!((node.delivered(), take_positions(&mut node)), (vec![Ok(1), Ok(2)], vec![(3, 2)]));
}

#[test]
fn messages_of_batch_reach_only_subscribers_of_their_topics() {
    let mut node = receiving(9, 0);
    let entry = |(topic, sequence)| routed(topic, sequence, DeliveryTarget::PLAIN);
    node.batch(peer(1), [("feed", 1), ("other", 2), ("feed", 3)].map(entry).into());
    assert_eq!(node.delivered(), [Ok(1), Ok(3)]);
}

#[test]
fn report_without_receipts_stops_at_first_unfinished_job() {
    let mut node = Scripted::new();
    node.subscribe_to_feed(None, 9);
    node.subscribe(2, interest("feed", WORKERS), 9, Replay::default());
    node.receive(
        peer(1),
        SessionMessage::Hello {
            realm: REALM,
            incarnation: FIRST,
            is_new: true,
            wants_receipts: false,
        },
    );
    node.batch(
        peer(1),
        vec![routed("feed", 1, DeliveryTarget::PLAIN), routed("feed", 2, for_workers())],
    );
    node.wait(ms(2));
    assert_eq!(take_positions(&mut node), [(0, 0), (2, 1)]);
}

#[test]
fn subscriber_resets_unknown_session_and_earlier_incarnation() {
    let mut node = Scripted::new();
    node.receive(peer(1), hello(false));
    assert_eq!(node.take_sent(peer(1)), [SessionMessage::Reset]);
    node.hello(peer(1), SECOND);
    node.take_sent(peer(1));
    node.hello(peer(1), FIRST);
    assert_eq!(node.take_sent(peer(1)), [SessionMessage::Reset]);
}

#[test]
fn silent_publisher_loses_session_and_causes_gap_one_minute_later() {
    let mut node = receiving(9, 1);
    for (after, sessions) in [(599_999, 1), (1, 0), (59_999, 0)] {
        node.wait(ms(after));
        assert_eq!((node.state.sessions(), gap_reasons(&node)), ((0, sessions), Vec::new()));
    }
    node.wait(ms(1));
    assert_eq!(gap_reasons(&node), [GapReason::OutOfReach]);
}

#[test]
fn new_session_causes_gap_for_each_topic_only_after_restart_of_publisher() {
    for (incarnation, gaps) in [(FIRST, 0), (SECOND, 2)] {
        let mut node = Scripted::new();
        node.subscribe(1, interest("*", None), 9, Replay::default());
        node.add_publisher(peer(1));
        node.batch(
            peer(1),
            vec![routed("a", 1, DeliveryTarget::PLAIN), routed("b", 2, DeliveryTarget::PLAIN)],
        );
        node.receive(peer(1), SessionMessage::Bye);
        node.hello(peer(1), incarnation);
        assert_eq!(gap_reasons(&node), vec![GapReason::Restarted; gaps]);
    }
}

#[test]
fn stop_of_publisher_causes_gap_only_if_subscription_is_behind() {
    for (messages, reasons) in [(2, Vec::new()), (3, vec![GapReason::SlowSubscriber])] {
        let mut node = receiving(4, messages);
        node.input(Input::Left { node: peer(1) });
        node.hello(peer(1), SECOND);
        assert_eq!(gap_reasons(&node), reasons);
    }
}

#[test]
fn replay_is_requested_from_publishers_of_prefix_until_complete() {
    let mut node = Scripted::new();
    (1..=2).for_each(|number| node.add_publisher(peer(number)));
    node.receive(peer(1), ask(&["feed"]));
    node.subscribe(1, interest("feed", None), 9, LAST);
    assert_eq!([peer(1), peer(2)].map(|to| take_replays(&mut node, to)), [1, 0]);
    node.receive(peer(1), hello(false));
    assert_eq!(take_replays(&mut node, peer(1)), 1);
    for flow in FlowId::all() {
        let entries = vec![FlowEntry::ReplayEnd(SubId(1))];
        node.receive(
            peer(1),
            SessionMessage::Batch(FlowBatch { flow, first: 0, known: 0, entries }),
        );
    }
    node.receive(peer(1), hello(false));
    assert_eq!(take_replays(&mut node, peer(1)), 0);
}

#[test]
fn long_response_is_paced_in_portions_of_sixteen_messages() {
    let mut node = Scripted::new();
    (0..16).for_each(|id| node.subscribe(id, interest("feed", None), 9, LAST));
    node.add_publisher(peer(1));
    node.receive(peer(1), ask(&["feed"]));
    assert_eq!(node.take_sent(peer(1)).len(), 16);
    node.wait_silently(peer(1), 20);
    assert_eq!(take_replays(&mut node, peer(1)), 1);
}
