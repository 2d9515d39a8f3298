//! Searches for subscribers, and nodes that connect, leave and crash.

use macula_core::identity::NodeId;

use super::super::api::{Input, Output, TopicAudience};
use super::super::ids::TopicId;
use super::super::message::{InterestEntry, InterestState, SessionMessage};
use super::super::state::peers::{CRASHED_MAX, REMOVED_MAX};
use super::scripted::{FEED, FIRST, Scripted, ask, hello, interest, many_nodes, peer};
use super::world::ms;
use crate::message::{PublishOptions, Replay, SubscriberUncertainty};

/// Returns a node that has just opened the feed, with this result of each lookup.
fn searching(directory: Option<Vec<NodeId>>) -> Scripted {
    let mut node = Scripted::new();
    node.input(Input::Close { id: FEED });
    (node.directory, node.audience, node.lookups) = (directory, None, 0);
    node.open(FEED, "feed");
    node
}

fn audience(count: usize, uncertainty: Option<SubscriberUncertainty>) -> Option<TopicAudience> {
    Some(TopicAudience { count, vacant: 0, uncertainty })
}

fn new_prefix(prefix: &str) -> SessionMessage {
    SessionMessage::NewPrefixes { prefixes: vec![prefix.into()] }
}

#[test]
fn search_repeats_failed_lookups_and_ends_after_three_seconds() {
    let mut node = searching(None);
    node.wait(ms(249));
    assert_eq!(node.lookups, 2);
    node.wait(ms(1));
    assert_eq!(node.lookups, 4);
    node.wait(ms(2_749));
    assert_eq!(node.audience, None);
    node.wait(ms(1));
    assert_eq!(node.audience, audience(0, Some(SubscriberUncertainty::Unsearched)));
}

#[test]
fn search_holds_messages_until_found_node_has_sent_interests() {
    let mut node = searching(Some(vec![peer(1)]));
    node.publish(1, PublishOptions::default());
    assert_eq!(node.take_sent(peer(1)), [hello(true)]);
    node.welcome(peer(1), FIRST, 9);
    assert_eq!(node.take_sent(peer(1)), [ask(&["", "feed"])]);
    node.wait_silently(peer(1), 1_000);
    assert_eq!((node.take_sent(peer(1)), node.audience), (vec![ask(&["", "feed"])], None));
    node.interests(
        peer(1),
        1,
        vec![InterestEntry::new(interest("feed", None), InterestState::Open)],
    );
    assert_eq!((node.take_sequences(peer(1)), node.audience), (vec![1], audience(1, None)));
}

#[test]
fn search_names_silent_node_until_it_responds() {
    let mut node = searching(Some(vec![peer(1)]));
    node.wait(ms(1_000));
    assert_eq!(
        node.audience,
        audience(0, Some(SubscriberUncertainty::Unanswered { node: peer(1) }))
    );
    node.add_subscriber(peer(1), None, 9);
    assert_eq!(node.audience, audience(1, None));
}

#[test]
fn publisher_gives_up_silent_node_at_first_retry_after_one_minute() {
    let mut node = searching(Some(vec![peer(1)]));
    node.wait(ms(59_999));
    assert_eq!(node.state.sessions(), (1, 0));
    node.wait(ms(5_000));
    assert_eq!(node.state.sessions(), (0, 0));
}

#[test]
fn search_is_suspended_while_nothing_is_published() {
    let mut node = searching(Some(Vec::new()));
    node.publish(1, PublishOptions::default());
    node.wait(ms(59_999));
    assert_eq!((node.lookups, node.others.len()), (4, 0));
    node.wait(ms(1));
    assert_eq!((node.lookups, &node.others), (4, &vec![Output::Dormant { topic: FEED }]));
    node.publish(1, PublishOptions::default());
    assert_eq!(node.lookups, 6);
}

#[test]
fn open_session_requests_prefix_of_new_topic_until_it_closes() {
    let mut node = Scripted::with_subscriber(None, 9);
    node.open(TopicId(2), "other");
    node.receive(peer(1), new_prefix("other"));
    assert_eq!(node.take_sent(peer(1)), [ask(&["other"])]);
    node.input(Input::Close { id: TopicId(2) });
    node.wait_silently(peer(1), 5_000);
}

#[test]
fn crashed_subscriber_makes_audience_uncertain_for_five_minutes() {
    let mut node = Scripted::with_subscriber(None, 9);
    node.input(Input::Gone { node: peer(1) });
    for (after, uncertainty) in
        [(299_999, Some(SubscriberUncertainty::Dead { node: peer(1) })), (1, None)]
    {
        node.wait(ms(after));
        node.input(Input::Search { id: FEED });
        assert_eq!(node.audience, audience(0, uncertainty));
    }
}

#[test]
fn node_that_has_left_is_ignored_in_directory() {
    let mut node = Scripted::with_subscriber(None, 9);
    node.input(Input::Left { node: peer(1) });
    node.input(Input::Gone { node: peer(1) });
    node.input(Input::Found { prefix: "feed".into(), nodes: Some(vec![peer(1)]) });
    assert_eq!((node.audience, node.state.sessions()), (audience(0, None), (0, 0)));
}

#[test]
fn returned_subscriber_is_greeted_without_lookup() {
    let mut node = Scripted::with_subscriber(None, 9);
    node.input(Input::Gone { node: peer(1) });
    node.input(Input::Returned { node: peer(1) });
    assert_eq!(node.take_sent(peer(1)), [hello(true)]);
}

#[test]
fn crashed_node_is_forgotten_after_one_hour() {
    let mut node = Scripted::with_subscriber(None, 9);
    node.hello(peer(1), FIRST);
    node.input(Input::Gone { node: peer(1) });
    node.wait(ms(3_599_999));
    assert_ne!(node.state.peer_entries(), 0);
    node.wait(ms(1));
    assert_eq!(node.state.peer_entries(), 0);
}

#[test]
fn node_limits_remembered_subscriptions_of_crashed_nodes() {
    let departed = REMOVED_MAX + 1;
    let mut node = Scripted::new();
    for crashed in many_nodes(departed) {
        node.handle(Input::Found { prefix: "feed".into(), nodes: Some(vec![crashed]) });
        node.handle(Input::Gone { node: crashed });
    }
    assert_eq!(node.state.peer_entries(), departed + REMOVED_MAX + CRASHED_MAX);
}

#[test]
fn new_connection_gets_prefixes_unless_node_has_session() {
    let mut node = Scripted::new();
    node.subscribe_to_feed(None, 9);
    node.add_publisher(peer(2));
    for (to, sent) in [(peer(1), vec![new_prefix("feed")]), (peer(2), Vec::new())] {
        node.input(Input::Connected { node: to });
        assert_eq!(node.take_sent(to), sent);
    }
}

#[test]
fn new_prefix_is_announced_until_last_connection_ends() {
    let mut node = Scripted::new();
    node.add_publisher(peer(1));
    (0..2).for_each(|_| node.input(Input::Connected { node: peer(1) }));
    for (id, prefix) in [(1, "a"), (2, "b")] {
        node.input(Input::Disconnected { node: peer(1) });
        node.subscribe(id, interest(prefix, None), 9, Replay::default());
    }
    assert_eq!(node.take_sent(peer(1)), [new_prefix("a")]);
    assert_eq!(node.state.subscriptions(), 2);
}
