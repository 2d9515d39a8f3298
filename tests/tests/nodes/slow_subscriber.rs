//! Slow subscriber beside a fast one, over real connections. The publisher is notified, the fast
//! subscriber misses nothing, and the memory of the process does not grow.
//!
//! `MACULA_SLOW_MESSAGES=1000000 cargo test --release -p macula-tests slow_subscriber -- --include-ignored`
//! runs it with as many messages. The system reports the memory of the whole process, so this file
//! has only one test. Where the system reports none, the test says that it ran without.

use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::topic::{Pattern, Topic};
use macula_infra::pubsub::{
    DeliveryReport, DropReason, Event, PublishOptions, PublishOutcome, SubscribeOptions,
    Subscription,
};
use macula_tests::nodes::{Wait, config_with_seed, start_node};
use macula_tests::seeds::print_uncaptured;
use macula_workload::identity::EphemeralRealm;
use macula_workload::{Config, Node};
use test_needs::needs;

/// Default number of messages.
const MESSAGES: u64 = 100_000;

/// Length of a message in bytes. All messages together would exceed the allowed memory by far.
const LEN: usize = 1_024;

/// Queue length of the slow subscriber, in messages.
const QUEUE_LEN: usize = 64;

/// Maximum growth of memory after the first fifth of the messages, in KiB.
const GROWTH_MAX_KIB: u64 = 16 * 1_024;

/// Number of messages that are retained on purpose, to show that the measurement detects them.
const HOARD: usize = 40_000;

/// Maximum time without progress, on a machine that is busy with other things.
const WAIT: Wait = Wait::LONG;

fn topic() -> Topic {
    "feed".parse().unwrap()
}

/// Returns the resident memory of this process in KiB.
fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

fn subscribe(node: &Node, options: &SubscribeOptions) -> Subscription {
    let pattern: Pattern = "feed".parse().unwrap();
    node.mesh()
        .pubsub()
        .receive(pattern.as_str())
        .options(options.clone())
        .acknowledge_on_arrival()
        .into_future()
        .into_inner()
        .unwrap()
}

async fn has_subscribers(node: &Node, count: usize) {
    let is_reached = async || node.mesh().pubsub().subscriber_count(&topic()).await == Ok(count);
    WAIT.until(&format!("the topic has {count} subscribers"), is_reached).await;
}

/// Returns the delivery report after all deliveries have ended.
async fn ended(node: &Node) -> DeliveryReport {
    let report = || node.mesh().pubsub().delivery_report_of(&topic()).unwrap();
    WAIT.until("all deliveries end", async || report().pending() == 0).await;
    report()
}

async fn publish_all(node: &Node, count: u64, subscribers: usize) {
    let (topic, payload) = (topic(), Bytes::from(vec![7; LEN]));
    for _ in 0..count {
        let options = PublishOptions::default();
        let publishing =
            node.mesh().pubsub().send_bytes(&topic, payload.clone()).options(options).outcome();
        let published = WAIT.run("the message is accepted", publishing).await;
        assert_eq!(published, Ok(PublishOutcome::Accepted { subscribers }));
    }
}

#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
fn rate(count: u64, took: Duration) -> f64 {
    count as f64 / took.as_secs_f64()
}

/// Reads `count` messages.
async fn read_each(mut subscription: Subscription, count: u64) {
    for _ in 0..count {
        let event = WAIT.run("a message arrives", subscription.next()).await;
        assert!(matches!(event, Some(Event::Message(_))), "{event:?}");
    }
}

/// Reads `count` messages, and returns the resident memory at each fifth of them.
async fn read_all(mut quick: Subscription, slow: &Subscription, count: u64) -> Vec<u64> {
    let mut sizes = Vec::new();
    for number in 1..=count {
        match WAIT.run("a message arrives", quick.next()).await {
            Some(Event::Message(message)) => assert_eq!(message.payload.len(), LEN),
            other => panic!("the fast subscriber received {other:?}"),
        }
        assert!(slow.len() <= QUEUE_LEN);
        if number % (count / 5) == 0 {
            sizes.push(resident_kib());
        }
    }
    sizes
}

fn growth(sizes: &[u64]) -> u64 {
    sizes.iter().max().unwrap() - sizes.first().unwrap()
}

/// Checks that an at-least-once publisher is told that the queue is full, and can go on once it has
/// capacity.
async fn check_backpressure(one: &Node, mut slow: Subscription) {
    has_subscribers(one, 1).await;
    let (payload, at_least_once) = (Bytes::from(vec![7; LEN]), PublishOptions::at_least_once());
    let mut accepted = 0_u64;
    let full = async {
        loop {
            match one
                .mesh()
                .pubsub()
                .send_bytes(&topic(), payload.clone())
                .options(at_least_once)
                .try_send()
                .unwrap()
            {
                PublishOutcome::Accepted { .. } => accepted += 1,
                PublishOutcome::WouldBlock => break,
                PublishOutcome::NoSubscribers => panic!("it subscribes"),
            }
        }
    };
    WAIT.run("the queue is full", full).await;
    print_uncaptured(&format!(
        "beside one that reads nothing {accepted} promised messages are taken"
    ));
    let mut got = 0;
    while got < accepted {
        match WAIT.run("a message arrives", slow.next()).await {
            Some(Event::Message(message)) => {
                got += u64::from(message.qos == at_least_once.qos);
            }
            Some(Event::Gap(gap)) => assert_eq!(gap.topic, topic()),
            other => panic!("the slow subscriber received {other:?}"),
        }
    }
    let topic = topic();
    let again = one.mesh().pubsub().send_bytes(&topic, payload).options(at_least_once).outcome();
    let again = WAIT.run("the message is accepted", again).await;
    assert_eq!(again, Ok(PublishOutcome::Accepted { subscribers: 1 }));
}

#[needs(procfs)]
#[tokio::test(flavor = "multi_thread")]
async fn slow_subscriber_neither_grows_memory_nor_delays_others() {
    if macula_tests::process::ran_alone() {
        return;
    }
    let configured =
        std::env::var("MACULA_SLOW_MESSAGES").ok().and_then(|text| text.trim().parse().ok());
    let count: u64 = configured.unwrap_or(MESSAGES);
    let realm = EphemeralRealm::new().unwrap();
    let one = start_node(&realm, Config::default()).await;
    let two = start_node(&realm, config_with_seed(&one)).await;
    let three = start_node(&realm, config_with_seed(&one)).await;
    // The first part runs without the slow subscriber, to print both rates. A test has no time
    // limits.
    let alone_count = count / 5;
    let only = subscribe(&three, &SubscribeOptions::default());
    has_subscribers(&one, 1).await;
    let begin = TokioClock.now();
    tokio::join!(read_each(only, alone_count), publish_all(&one, alone_count, 1));
    let alone = TokioClock.now() - begin;
    assert_eq!(ended(&one).await.delivered, alone_count);
    has_subscribers(&one, 0).await;
    let short = SubscribeOptions { queue_len: QUEUE_LEN, ..SubscribeOptions::default() };
    let (slow, quick) = (subscribe(&two, &short), subscribe(&three, &SubscribeOptions::default()));
    has_subscribers(&one, 2).await;
    let begin = TokioClock.now();
    let (sizes, ()) = tokio::join!(read_all(quick, &slow, count), publish_all(&one, count, 2));
    let beside = TokioClock.now() - begin;
    print_uncaptured(&format!(
        "the quick subscriber reads {:.0} messages a second, and {:.0} if there is no other",
        rate(count, beside),
        rate(alone_count, alone),
    ));
    let report = ended(&one).await;
    let grown = growth(&sizes);
    print_uncaptured(&format!(
        "{count} messages of {LEN} bytes: {sizes:?} KiB in memory, {grown} more"
    ));
    let all = alone_count + count * 2;
    assert_eq!(report.accepted, all);
    let slowed = report.dropped.get(&DropReason::SlowSubscriber).copied().unwrap_or_default();
    assert!(slowed >= count - u64::try_from(QUEUE_LEN).unwrap(), "{report:?}");
    assert_eq!(report.delivered + slowed, all, "{report:?}");
    has_subscribers(&one, 1).await;
    check_backpressure(&one, slow).await;
    assert!(grown <= GROWTH_MAX_KIB, "{grown} KiB more: {sizes:?}");
    // The measurement detects retained messages.
    let before = resident_kib();
    let hoard: Vec<Vec<u8>> = (0..HOARD).map(|_| vec![7; LEN]).collect();
    let kept = resident_kib().saturating_sub(before);
    assert!(kept > GROWTH_MAX_KIB, "{} messages take {kept} KiB", hoard.len());
    for node in [one, two, three] {
        node.shutdown().await.unwrap();
    }
}
