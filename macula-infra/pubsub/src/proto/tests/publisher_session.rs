//! A publisher whose subscribers refuse, restart or fail, and whose topics close.

use super::super::Config;
use super::super::api::{Input, UnsentMessage};
use super::super::ids::{SubId, TopicId};
use super::super::message::{
    DeliveryFailure, FlowReport, GROUPS_MAX, InterestEntry, InterestState, SessionMessage,
};
use super::super::state::publishing::VACANCIES_MAX;
use super::super::subscribers::SubscriberCapacity;
use super::scripted::{FEED, FIRST, SECOND, Scripted, flow_report, interest, peer};
use super::world::ms;
use crate::message::{DropReason, PublishOptions, Replay, SubscriberUncertainty};

fn publisher(group: Option<&str>, credit: u32, messages: u32) -> Scripted {
    let mut node = Scripted::with_subscriber(group, credit);
    node.publish(messages, PublishOptions::at_least_once());
    node
}

#[test]
fn publisher_ends_messages_and_stays_silent_after_refusal() {
    let mut node = publisher(None, 1, 3);
    node.input(Input::Disconnected { node: peer(1) });
    assert_eq!(node.take_sequences(peer(1)), [1]);
    node.receive(peer(1), SessionMessage::Refused { reason: "another realm".to_owned() });
    assert_eq!(node.report.dropped, [(DropReason::NodeLost, 1), (DropReason::Forbidden, 2)].into());
    assert_eq!(node.audience.unwrap().count, 0);
    node.wait(ms(120_000));
    assert_eq!(node.take_sent(peer(1)), []);
}

#[test]
fn publisher_moves_jobs_to_another_member_after_restart_of_node() {
    let mut node = publisher(Some("workers"), 1, 2);
    node.add_subscriber(peer(2), Some("workers"), 9);
    let session = node.sessions[&peer(1)];
    node.welcome(peer(1), SECOND, 9);
    assert_ne!(node.sessions[&peer(1)], session);
    assert_eq!(node.take_sequences(peer(2)), [1, 2]);
    node.assert_dropped(DropReason::NodeLost, 1);
}

#[test]
fn publisher_rejects_report_of_messages_that_were_not_sent() {
    for (received, done) in [(3, 2), (1, 2)] {
        let mut node = publisher(None, 9, 2);
        node.reported(peer(1), flow_report(received, done));
        assert_eq!(node.violations, [(peer(1), "reported messages that were not sent")]);
        assert_eq!(node.report.pending(), 2);
    }
}

#[test]
fn publisher_resends_only_missing_end_of_run() {
    let mut node = publisher(None, 9, 5);
    assert_eq!(node.take_sequences(peer(1)), [1, 2, 3, 4, 5]);
    node.reported(peer(1), FlowReport { again: true, ..flow_report(2, 0) });
    assert_eq!(node.take_sequences(peer(1)), [3, 4, 5]);
}

#[test]
fn publisher_holds_messages_until_next_welcome_after_failed_send() {
    let mut node = publisher(None, 9, 1);
    let (to, session) = (peer(1), node.sessions[&peer(1)]);
    node.input(Input::Unsent { to, session, kind: UnsentMessage::Publisher });
    node.publish(1, PublishOptions::at_least_once());
    assert_eq!(node.take_sequences(to), [1]);
    node.wait(ms(100));
    assert!(matches!(node.take_sent(to)[..], [SessionMessage::Hello { is_new: false, .. }]));
    node.welcome(to, FIRST, 9);
    assert_eq!(node.take_sequences(to), [2]);
}

#[test]
fn job_is_not_repeated_when_expired_or_forbidden() {
    let mut node = publisher(Some("workers"), 9, 2);
    node.fail(0, DeliveryFailure::Expired);
    node.fail(1, DeliveryFailure::Forbidden);
    node.wait(ms(10_000));
    assert_eq!((node.take_sequences(peer(1)), node.report.expired), (vec![1, 2], 1));
    node.assert_dropped(DropReason::Forbidden, 1);
}

#[test]
fn job_fails_after_seventeen_interruptions() {
    let mut node = publisher(Some("workers"), 9, 1);
    for position in 0..17 {
        let is_sent = (0..60).any(|_| {
            node.wait(ms(100));
            node.take_sequences(peer(1)) == [1]
        });
        assert!(is_sent, "attempt {position} is missing");
        node.fail(position, DeliveryFailure::Interrupted);
    }
    node.assert_dropped(DropReason::Failed, 1);
}

#[test]
fn closed_topic_drops_job_that_waits_for_retry() {
    let mut node = publisher(Some("workers"), 9, 1);
    node.fail(0, DeliveryFailure::Failed(5));
    assert_eq!(node.report.pending(), 1);
    node.input(Input::Close { id: FEED });
    node.assert_dropped(DropReason::Unsubscribed, 1);
}

#[test]
fn closed_topic_drops_parked_and_later_messages() {
    let mut node = Scripted::with(Config { queue_len_max: 65_536, ..Config::default() });
    node.add_subscriber(peer(1), None, 0);
    node.publish_long(5, 40_000, PublishOptions::at_least_once());
    assert_eq!(node.freed, 2, "the queue of the session exceeds its bytes");
    node.input(Input::Close { id: FEED });
    node.assert_dropped(DropReason::SlowSubscriber, 3);
    node.publish(4, PublishOptions::at_least_once());
    assert_eq!((node.report.dropped[&DropReason::Unsubscribed], node.freed), (4, 9));
}

#[test]
fn closed_topic_forgets_messages_that_absent_subscriber_missed() {
    for closes in [false, true] {
        let mut node = publisher(None, 9, 1);
        node.input(Input::Gone { node: peer(1) });
        if closes {
            node.input(Input::Close { id: FEED });
            node.open(FEED, "feed");
        }
        node.add_subscriber(peer(1), None, 0);
        node.welcome(peer(1), FIRST, 9);
        let has_gap =
            node.take_sent(peer(1)).iter().any(|sent| matches!(sent, SessionMessage::Batch(_)));
        assert_eq!(has_gap, !closes);
    }
}

#[test]
fn open_topic_keeps_its_name_and_id() {
    let mut node = publisher(None, 9, 1);
    node.audience = None;
    node.open(FEED, "other");
    node.open(TopicId(2), "feed");
    node.publish(1, PublishOptions::at_least_once());
    assert_eq!((node.take_sequences(peer(1)), node.audience), (vec![1, 2], None));
}

#[test]
fn publisher_names_dead_node_that_directory_still_lists() {
    let mut node = Scripted::new();
    node.input(Input::Gone { node: peer(1) });
    node.input(Input::Found { prefix: "feed".into(), nodes: Some(vec![peer(1)]) });
    node.input(Input::Search { id: FEED });
    assert_eq!(
        node.audience.unwrap().uncertainty,
        Some(SubscriberUncertainty::Dead { node: peer(1) })
    );
}

#[test]
fn publisher_limits_vacant_groups() {
    let mut node = publisher(None, 9, 1);
    let entry = |number: u32| {
        InterestEntry::new(interest("jobs", Some(&number.to_string())), InterestState::Open)
    };
    node.interests(peer(1), 2, (0..4_100).map(entry).collect());
    node.input(Input::Gone { node: peer(1) });
    node.open(TopicId(2), "jobs");
    assert_eq!(node.audience.unwrap().vacant, VACANCIES_MAX);
}

#[test]
fn message_reaches_more_local_groups_than_one_target_names() {
    let mut node = Scripted::new();
    node.subscribe(0, interest("feed", None), 9, Replay::default());
    for id in (1..).take(GROUPS_MAX + 1) {
        node.subscribe(id, interest("feed", Some(&format!("g{id}"))), 9, Replay::default());
    }
    node.publish(1, PublishOptions::default());
    assert_eq!(node.delivered(), [Ok(1); GROUPS_MAX + 2]);
}

#[test]
fn at_most_once_message_skips_full_group() {
    let mut node = Scripted::new();
    node.add_subscriber(peer(1), None, 9);
    node.subscribe(1, interest("feed", Some("workers")), 1, Replay::default());
    node.publish(3, PublishOptions::default());
    assert_eq!(node.take_sequences(peer(1)), [1, 2, 3]);
    node.assert_dropped(DropReason::SlowSubscriber, 2);
}

#[test]
fn at_least_once_message_waits_for_slowest_local_subscription() {
    let mut node = Scripted::new();
    node.subscribe(1, interest("feed", None), 1, Replay::default());
    node.subscribe(2, interest("feed", None), 9, Replay::default());
    node.publish(2, PublishOptions::at_least_once());
    assert_eq!(node.delivered(), [1, 1].map(Ok));
    node.input(Input::Consumed {
        id: SubId(1),
        freed: SubscriberCapacity { messages: 1, bytes: 5 },
    });
    assert_eq!(node.delivered(), [1, 1, 2, 2].map(Ok));
}
