//! A node that receives messages, replays and retained values at the limits of the protocol.

use super::super::Config;
use super::super::api::{Input, Output, PossibleLoss, UnsentMessage};
use super::super::config::ArchiveLimits;
use super::super::ids::{SessionId, SubId};
use super::super::message::{BATCH_ENTRIES_MAX, DeliveryTarget, SessionMessage};
use super::super::retained::ReplicaMessage;
use super::super::state::peers::{DEPARTED_MAX, TOPICS_MAX};
use super::scripted::{FIRST, LAST, SECOND, Scripted, ask, interest, many_nodes, peer, routed};
use super::world::ms;
use crate::message::{DropReason, Event, Gap, GapReason, PAYLOAD_LEN_MAX, PublishOptions, Replay};

const RETAINED: Replay = Replay { last: None, within: None, retained: true };

fn retaining(len: usize) -> Scripted {
    let mut node = Scripted::new();
    node.publish_long(1, len, PublishOptions { retain: true, ..<_>::default() });
    node
}

fn want(node: &mut Scripted, times: usize) -> Vec<SessionMessage> {
    let (topics, forbidden) = (vec!["feed".parse().unwrap(); times], Vec::new());
    node.receive(peer(1), SessionMessage::Retained(ReplicaMessage::Want { topics, forbidden }));
    node.take_sent(peer(1))
}

#[test]
fn subscriber_rejects_batch_beyond_its_credit() {
    let mut node = Scripted::with(Config { credit_messages: 1, ..Config::default() });
    node.subscribe(1, interest("feed", None), 1_000, Replay::default());
    node.hello(peer(1), FIRST);
    let entries = || (1..).map(|sequence| routed("feed", sequence, DeliveryTarget::PLAIN));
    node.batch(peer(1), entries().take(BATCH_ENTRIES_MAX + 2).collect());
    assert_eq!(node.events, []);
    node.batch(peer(1), entries().take(BATCH_ENTRIES_MAX + 1).collect());
    assert_eq!(node.events.len(), BATCH_ENTRIES_MAX + 1);
    assert_eq!(node.violations, [(peer(1), "sent more than its credit")]);
}

#[test]
fn subscriber_at_session_limit_welcomes_publisher_after_bye_of_another() {
    let mut node = Scripted::new();
    node.hello(peer(1), FIRST);
    many_nodes(8_191).for_each(|from| node.hello(from, FIRST));
    node.hello(peer(2), FIRST);
    assert_eq!(node.take_sent(peer(2)), []);
    node.receive(peer(1), SessionMessage::Bye);
    node.hello(peer(2), FIRST);
    assert!(matches!(node.take_sent(peer(2))[0], SessionMessage::Welcome { .. }));
}

#[test]
fn node_limits_remembered_departures() {
    let mut node = Scripted::new();
    many_nodes(4_100).for_each(|left| node.input(Input::Left { node: left }));
    assert_eq!(node.state.peer_entries(), DEPARTED_MAX);
}

fn gaps(node: &Scripted) -> Vec<&Gap> {
    let gaps = node.events.iter().map(|event| match event {
        Event::Gap(gap) => Some(gap),
        _ => None,
    });
    gaps.flatten().collect()
}

#[test]
fn subscriber_reports_restart_of_publisher_for_topics_beyond_limit_in_one_notice() {
    let mut node = Scripted::new();
    node.subscribe(1, interest("t.*", None), 9_000, Replay::default());
    node.subscribe(2, interest("a", None), 9, Replay::default());
    node.hello(peer(1), FIRST);
    let topics = (1..1_100).map(|number| format!("t.{number}")).chain(["a".to_owned()]);
    let entry = |(topic, sequence): (String, u64)| routed(&topic, sequence, DeliveryTarget::PLAIN);
    node.batch(peer(1), topics.zip(1..).map(entry).collect());

    node.hello(peer(1), SECOND);
    let (wide, named): (Vec<_>, Vec<_>) =
        gaps(&node).into_iter().partition(|gap| gap.covers_other_topics());
    assert_eq!(named.len(), TOPICS_MAX);
    assert!(wide.iter().all(|gap| (gap.from..=gap.to).is_empty()), "{wide:?}");
    assert_eq!(wide.iter().map(|gap| gap.topic.as_str()).collect::<Vec<_>>(), ["t.1025", "a"]);
}

#[test]
fn subscriber_reports_restart_of_publisher_beyond_limit_of_known_publishers() {
    let mut node = Scripted::new();
    node.subscribe_to_feed(None, 9);
    node.hello(peer(1), FIRST);
    node.batch(peer(1), vec![routed("feed", 1, DeliveryTarget::PLAIN)]);
    node.receive(peer(1), SessionMessage::Bye);
    many_nodes(8_191).for_each(|from| node.hello(from, FIRST));

    node.hello(peer(2), FIRST);
    node.batch(peer(2), vec![routed("feed", 1, DeliveryTarget::PLAIN)]);
    node.hello(peer(2), SECOND);
    let notices: Vec<_> = gaps(&node).iter().map(|gap| (gap.publisher, gap.why)).collect();
    assert_eq!(notices, [(peer(1), GapReason::OutOfReach), (peer(2), GapReason::Restarted)]);
}

#[test]
fn subscriber_warns_of_publisher_that_crashes_before_its_first_message() {
    let unheard = vec![(peer(1), PossibleLoss::FirstMessages)];
    let warnings = |prefix: &str, is_heard: bool, end: fn(&mut Scripted)| {
        let mut node = Scripted::new();
        node.subscribe_to_feed(None, 9);
        node.hello(peer(1), FIRST);
        node.receive(peer(1), ask(&[prefix]));
        if is_heard {
            node.batch(peer(1), vec![routed("feed", 1, DeliveryTarget::PLAIN)]);
        }
        end(&mut node);
        node.warnings()
    };
    let crash = |node: &mut Scripted| node.input(Input::Gone { node: peer(1) });
    assert_eq!(warnings("feed", false, crash), unheard);
    assert_eq!(warnings("feed", false, |node| node.hello(peer(1), SECOND)), unheard);

    assert_eq!(warnings("feed", true, crash), []);
    assert_eq!(warnings("other", false, crash), []);
    let stop = |node: &mut Scripted| {
        node.input(Input::Left { node: peer(1) });
        node.input(Input::Gone { node: peer(1) });
    };
    assert_eq!(warnings("feed", false, stop), []);
}

#[test]
fn draining_member_passes_on_job_of_stopped_publisher_only_for_single_group() {
    for (groups, orphans) in [(vec!["a".into()], 1), (vec!["a".into(), "b".into()], 0)] {
        let mut node = Scripted::new();
        node.subscribe(1, interest("feed", Some("a")), 9, Replay::default());
        node.hello(peer(1), FIRST);
        node.batch(peer(1), vec![routed("feed", 1, DeliveryTarget { groups, ..<_>::default() })]);
        node.input(Input::Draining { is_draining: true });
        node.others.clear();
        node.input(Input::Left { node: peer(1) });
        assert!(matches!(node.others[..], [Output::Recall { from: SubId(1), .. }]));
        node.input(Input::Unsubscribe { id: SubId(1) });
        assert_eq!(
            node.others.iter().filter(|of| matches!(of, Output::Orphan(_))).count(),
            orphans
        );
    }
}

#[test]
fn replay_of_restarted_publisher_may_have_lower_sequence_numbers() {
    let mut node = Scripted::new();
    node.subscribe(1, interest("feed", None), 9, LAST);
    for (incarnation, sequence) in [(FIRST, 7), (SECOND, 1)] {
        node.hello(peer(1), incarnation);
        node.batch(peer(1), vec![routed("feed", sequence, DeliveryTarget::one(SubId(1)))]);
    }
    assert_eq!(node.delivered(), [Ok(7), Ok(1)]);
}

#[test]
fn replay_is_limited_by_bytes_of_topic_and_of_subscription() {
    let kept = ArchiveLimits { topic_len_max: 2_000_000, ..<_>::default() };
    let mut node = Scripted::with(Config { kept, ..Config::default() });
    for _ in 0..5 {
        node.publish_long(
            1,
            600_000,
            PublishOptions { keep: true, ..PublishOptions::at_least_once() },
        );
    }
    node.subscribe(1, interest("feed", None), 9, LAST);
    assert_eq!(node.delivered(), [Ok(3), Ok(4)]);
    node.consume(600_000);
    assert_eq!(node.delivered(), [Ok(3), Ok(4), Err(1)]);
    assert_eq!(node.report.dropped[&DropReason::SlowSubscriber], 1);
}

#[test]
fn retained_value_without_version_ranks_below_any_other() {
    for (mut node, latest) in [(Scripted::new(), 7), (retaining(5), 1)] {
        node.subscribe(1, interest("feed", None), 9, RETAINED);
        node.hello(peer(1), FIRST);
        node.batch(peer(1), vec![routed("feed", 7, DeliveryTarget::one(SubId(1)))]);
        node.wait(ms(1_000));
        assert_eq!(node.delivered(), [Ok(latest)]);
    }
}

#[test]
fn replica_sends_value_once_for_each_request_and_within_rate_of_receiver() {
    let mut node = retaining(PAYLOAD_LEN_MAX);
    assert_eq!(want(&mut node, 20).len(), 1);
    assert_eq!((0..100).map(|_| want(&mut node, 1).len()).sum::<usize>(), 14);
    node.wait(ms(1_000));
    assert_eq!(node.take_sent(peer(1)).len(), 1, "the waiting requests get one response");
}

#[test]
fn replica_compares_values_again_after_failed_send() {
    let mut node = retaining(5);
    let responses = |node: &mut Scripted| {
        node.receive(
            peer(1),
            SessionMessage::Retained(ReplicaMessage::Announce { at: <_>::default() }),
        );
        node.take_sent(peer(1)).len()
    };
    assert_eq!((responses(&mut node), responses(&mut node)), (1, 0));
    node.input(Input::Unsent {
        to: peer(1),
        session: SessionId::NONE,
        kind: UnsentMessage::Retained,
    });
    assert_eq!(responses(&mut node), 1);
}

#[test]
fn drain_ends_after_five_seconds_when_no_peer_takes_retained_values() {
    let mut node = retaining(5);
    node.input(Input::Connected { node: peer(1) });
    node.input(Input::Draining { is_draining: true });
    node.wait(ms(4_999));
    assert!(node.state.holds_drain());
    node.wait(ms(1));
    assert!(!node.state.holds_drain());
}
