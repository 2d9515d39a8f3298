//! Published messages that are sent, wait, expire or skip a subscriber.

use super::super::Config;
use super::super::api::{Input, PublishRequest, QueuedMessage, Weight};
use super::super::ids::TopicId;
use super::super::message::SessionMessage;
use super::scripted::{FEED, FIRST, Scripted, WORKERS, interest, missing, peer};
use super::world::ms;
use crate::message::{DropReason, Event, GapReason, PublishOptions, Replay};

#[test]
fn weight_is_split_evenly_among_messages() {
    let mut weight = Weight { messages: 5, cost: 35 };
    assert_eq!(weight.take(2), Weight { messages: 2, cost: 14 });
    assert_eq!(weight.take(9), Weight { messages: 3, cost: 21 });
    assert_eq!(weight, Weight::default());
}

#[test]
fn run_is_sent_as_one_entry_unless_topic_has_local_subscriber_or_group() {
    for (local, entries, delivered) in [(None, 1, 0), (Some(None), 3, 3), (Some(WORKERS), 3, 3)] {
        let mut node = Scripted::with_subscriber(None, 9);
        if let Some(group) = local {
            node.subscribe_to_feed(group, 9);
        }
        node.publish(3, PublishOptions::default());
        assert_eq!((node.take_entries(peer(1)).len(), node.events.len()), (entries, delivered));
        assert_eq!((node.state.sequence(), node.freed, node.freed_cost), (3, 3, 3));
    }
}

#[test]
fn messages_of_one_input_keep_their_topics() {
    let mut node = Scripted::new();
    node.open(TopicId(2), "other");
    node.subscribe(1, interest("*", None), 9, Replay::default());
    let weight = Weight { messages: 1, cost: 1 };
    let queued =
        |topic| QueuedMessage { topic, request: <_>::default(), more: <_>::default(), weight };
    node.input(Input::Publish { messages: [FEED, TopicId(2)].map(queued).into() });
    let [Event::Message(first), Event::Message(second)] = &node.events[..] else {
        panic!("{:?}", node.events)
    };
    assert_eq!([first.topic.as_str(), second.topic.as_str()], ["feed", "other"]);
}

#[test]
fn stored_message_reaches_subscribers_that_its_publisher_has_not_seen() {
    let mut node = Scripted::with_subscriber(None, 9);
    node.subscribe_to_feed(None, 9);
    let options = PublishOptions { keep: true, ..PublishOptions::default() };
    let (request, weight) = (PublishRequest { options, ..<_>::default() }, Weight::default());
    let messages = vec![QueuedMessage { topic: FEED, request, more: <_>::default(), weight }];
    node.input(Input::Publish { messages });
    assert_eq!((node.take_sequences(peer(1)), node.delivered()), (vec![1], vec![Ok(1)]));
    assert_eq!((node.report.accepted, node.freed, node.freed_cost), (2, 0, 0));
}

#[test]
fn at_most_once_run_skips_paused_nodes_once_another_would_be_idle() {
    let mut node = Scripted::with_subscriber(None, 0);
    for paused in [peer(2), peer(3)] {
        node.add_subscriber(paused, None, 9);
        node.pause(paused, None);
    }
    node.publish(3, PublishOptions::default());
    assert_eq!(node.report.accepted, 0);
    node.welcome(peer(1), FIRST, 9);
    assert_eq!((node.take_sequences(peer(1)), node.report.accepted), (vec![1, 2, 3], 9));
    assert_eq!(node.take_entries(peer(2)), [missing(1, 3, GapReason::SlowSubscriber)]);
    node.assert_dropped(DropReason::SlowSubscriber, 6);
}

#[test]
fn waiting_message_expires_at_next_check_with_gap_outside_of_groups() {
    for (group, entries, delivered) in
        [(None, vec![missing(1, 1, GapReason::Expired)], Err(1)), (WORKERS, Vec::new(), Ok(1))]
    {
        let mut node = Scripted::with_subscriber(group, 9);
        node.pause(peer(1), group);
        node.subscribe_to_feed(None, 9);
        node.publish(
            1,
            PublishOptions { expiry: Some(ms(250)), ..PublishOptions::at_least_once() },
        );
        node.wait(ms(299));
        assert_eq!(node.report.expired, 0);
        node.wait(ms(1));
        assert_eq!((node.report.expired, node.freed), (1, 1));
        assert_eq!((node.take_entries(peer(1)), node.delivered()), (entries, vec![delivered]));
    }
}

#[test]
fn waiting_message_is_delivered_once_local_subscriber_reads_one() {
    for group in [None, WORKERS] {
        let mut node = Scripted::new();
        node.subscribe_to_feed(group, 4);
        node.publish(4, PublishOptions::default());
        node.publish(1, PublishOptions::at_least_once());
        assert_eq!(node.events.len(), 4);
        node.consume(5);
        assert_eq!(node.delivered(), [1, 2, 3, 4, 5].map(Ok));
    }
}

#[test]
fn broadcast_replaces_direct_delivery_only_for_other_nodes() {
    let mut node = Scripted::with(Config { direct_max: 1, ..Config::default() });
    (1..=2).for_each(|number| node.add_subscriber(peer(number), None, 9));
    node.subscribe_to_feed(None, 9);
    node.publish(3, PublishOptions::default());
    assert!(matches!(node.take_sent(peer(1))[..], [SessionMessage::TreeInvite(_)]));
    assert_eq!((node.delivered(), node.report.accepted), (vec![Ok(1), Ok(2), Ok(3)], 9));
}
