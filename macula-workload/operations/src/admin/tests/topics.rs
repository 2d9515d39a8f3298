//! Admin operations on topics.

use std::time::Duration;

use macula_workload::pubsub::{SubscribeOptions, SubscriberUncertainty};
use macula_workload::test::{self, LocalMesh};
use macula_workload::{ErrorCode, Node};
use serde_json::json;

use super::{Answer, ask, assert_fails, next_with};
use crate::admin::stream::{Resumption, StreamItem};
use crate::tests::{congest, context_of, node_with};

async fn publish(node: &Node, keep: bool) -> Answer {
    let fields = json!({ "topic": "news", "value": "a", "at_least_once": true, "keep": keep });
    ask(node, "publish", fields).await
}

#[test]
fn publish_is_counted_and_fails_once_its_subscriber_is_dead() -> test::Result {
    LocalMesh::simulated(2).run(async |mesh| {
        let node = mesh.node(0);
        let mut news = mesh.node(1).pubsub().receive("news").await?;
        tokio::spawn(async move { while news.next().await.is_some() {} });
        mesh.until(
            async || node.pubsub().subscriber_count("news").await.unwrap(),
            |count| *count == 1,
        )
        .await?;
        assert_eq!(publish(&node, false).await, Ok(json!({ "subscribers": 1, "delivered": 1 })));
        let counts = json!([{
            "topic": "news", "accepted": 1, "delivered": 1, "expired": 0, "dropped": 0, "pending": 0
        }]);
        assert_eq!(ask(&node, "topics", json!({})).await.unwrap()["published"], counts);
        mesh.crash(1).await;
        let dead = Some(SubscriberUncertainty::Dead { node: mesh.id(1) });
        mesh.until(async || node.pubsub().uncertainty("news"), |reason| *reason == dead).await?;
        assert_fails(
            publish(&node, false).await,
            ErrorCode::Unavailable,
            "dead; publish the message again",
        );
        assert_fails(publish(&node, true).await, ErrorCode::Failed, "dead; the message is stored");
        Ok(())
    })
}

#[tokio::test(start_paused = true)]
async fn publish_is_unavailable_until_the_mesh_is_found() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let node =
        node_with(&format!("nat.tcp = false\nmesh.seeds = ['{}']", silent.local_addr().unwrap()))
            .await;
    assert_fails(publish(&node, false).await, ErrorCode::Unavailable, "has not finished yet");
}

#[tokio::test(start_paused = true)]
async fn publish_is_overloaded_while_the_queue_stays_full() {
    let node = Node::start().await.unwrap();
    let _subscription = congest(&node, "news").await;
    assert_fails(publish(&node, false).await, ErrorCode::Overloaded, "no capacity within 30 s");
}

#[tokio::test(start_paused = true)]
async fn subscription_counts_the_messages_that_a_slow_client_missed() {
    const SENT: u64 = 20;
    let node = Node::start().await.unwrap();
    let options = SubscribeOptions { queue_len: 1, ..SubscribeOptions::default() };
    let news = node.pubsub().receive("news").options(options).await.unwrap();
    // The publisher waits for a slow subscriber, unless another one would be idle.
    let mut fast = node.pubsub().receive("news").await.unwrap();
    for number in 0..SENT {
        node.pubsub().send("news", &number).await.unwrap();
        fast.next().await.unwrap();
    }
    let permit = context_of(&node).limits.socket_stream(false).unwrap();
    let (_first, mut events) =
        Resumption::new(None, false).begin(StreamItem::event(&()), None, news, permit);
    let (mut received, mut missed) = (0, 0);
    while received + missed < SENT {
        let event = next_with(&mut events, "topic").await.unwrap();
        assert_eq!(
            json!([event["topic"], event["publisher"]]),
            json!(["news", node.id().to_string()])
        );
        match event["missed"].as_u64() {
            Some(count) => missed += count,
            None => received += 1,
        }
    }
    assert!(missed > 0 && received + missed == SENT, "{received} received, {missed} missed");
}

#[tokio::test(start_paused = true)]
async fn subscription_marks_gap_that_covers_other_topics() {
    let node = Node::start().await.unwrap();
    let options = SubscribeOptions { queue_len: 1, ..SubscribeOptions::default() };
    let slow = node.pubsub().receive("news.*").options(options).await.unwrap();
    let mut fast = node.pubsub().receive("news.*").await.unwrap();
    for number in 0..100 {
        node.pubsub().send(&format!("news.{number}"), &number).await.unwrap();
        fast.next().await.unwrap();
    }

    let permit = context_of(&node).limits.socket_stream(false).unwrap();
    let (_first, mut events) =
        Resumption::new(None, false).begin(StreamItem::event(&()), None, slow, permit);
    let mut marks = Vec::new();
    while !(marks.contains(&true) && marks.contains(&false)) {
        let gap = tokio::time::timeout(Duration::from_secs(60), next_with(&mut events, "missed"));
        marks.push(gap.await.unwrap().unwrap()["covers_other_topics"] == true);
    }
}
