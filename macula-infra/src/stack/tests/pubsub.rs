//! Topics over several nodes, with real connections between them.

mod handling;
mod slow_links;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::topic::{Pattern, Topic};
use macula_infra_pubsub::{
    DropReason, Event, Message, PAYLOAD_LEN_MAX, PubSub, PublishError, PublishOptions,
    PublishOutcome, SubscribeError, SubscribeOptions, Subscription,
};

use super::Node;
use super::discovery::{POLL_INTERVAL, WITHIN, finds, has_members, joined};

/// Some nodes that know one another.
async fn mesh<const COUNT: usize>() -> [Node; COUNT] {
    let mut nodes = vec![joined(1, None).await];
    for seed in 1..COUNT {
        let seed = u8::try_from(seed + 1).unwrap();
        nodes.push(joined(seed, nodes.first()).await);
    }
    for node in &nodes {
        has_members(node, COUNT - 1).await;
        finds(node, COUNT - 1).await;
    }
    nodes.try_into().ok().unwrap()
}

async fn stop(nodes: impl IntoIterator<Item = Node>) {
    for node in nodes {
        node.root.stop().await;
    }
}

fn of(node: &Node) -> &PubSub {
    node.infra.mesh.pubsub()
}

fn subscribe(node: &Node, pattern: &str, options: &SubscribeOptions) -> Subscription {
    let pattern: Pattern = pattern.parse().unwrap();
    of(node)
        .receive(pattern.as_str())
        .options(options.clone())
        .acknowledge_on_arrival()
        .into_future()
        .into_inner()
        .unwrap()
}

fn topic(text: &str) -> Topic {
    text.parse().unwrap()
}

/// The next message; nothing else may come before it.
async fn next(subscription: &mut Subscription) -> Message {
    let event = tokio::time::timeout(WITHIN, subscription.next()).await.expect("nothing comes");
    match event.unwrap() {
        Event::Message(message) => message,
        other => panic!("{other:?}"),
    }
}

/// Waits until a topic has the given number of subscribers.
async fn has_subscribers(node: &Node, topic: &Topic, count: usize) {
    let waiting = async {
        while of(node).subscriber_count(topic).await != Ok(count) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let known = tokio::time::timeout(WITHIN, waiting).await;
    if known.is_err() {
        let now = tokio::time::timeout(WITHIN / 30, of(node).subscriber_count(topic)).await;
        panic!("{topic} has {now:?} subscribers and not {count}");
    }
}

/// Publishes a message that has to be accepted for a subscriber.
async fn accepted(
    pubsub: &PubSub,
    topic: &Topic,
    payload: impl Into<Bytes>,
    options: PublishOptions,
) {
    let published = pubsub.send_bytes(topic, payload).options(options).outcome().await;
    assert!(matches!(published, Ok(PublishOutcome::Accepted { .. })), "{published:?}");
}

/// Waits until all that a node has published has ended.
async fn all_ended(node: &Node) {
    let ended = async {
        while of(node).delivery_report_of_all().pending() > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let report = || of(node).delivery_report_of_all();
    assert!(tokio::time::timeout(WITHIN, ended).await.is_ok(), "{:?}", report());
}

/// The older system's scenario: three patterns, five topics.
#[tokio::test(flavor = "multi_thread")]
async fn wildcard_subscriptions_work_over_three_nodes() {
    let nodes = mesh::<3>().await;
    let [one, two, three] = &nodes;
    let options = SubscribeOptions::default();
    let mut exact = subscribe(two, "sensor.temp.room1", &options);
    let mut star = subscribe(three, "sensor.*.room1", &options);
    let mut rest = subscribe(three, "sensor.**", &options);
    let mut own = subscribe(one, "sensor.**", &options);
    let topics = [
        ("sensor.temp.room1", 3),
        ("sensor.humidity.room1", 2),
        ("sensor.temp.room2", 2),
        ("sensor.temp.room1.extra", 2),
    ];
    for (name, count) in topics {
        has_subscribers(one, &topic(name), count).await;
    }
    let nobody = of(one).send_bytes("other.topic", "x").outcome().await;
    assert_eq!(nobody, Ok(PublishOutcome::NoSubscribers));
    for (name, count) in topics {
        let options = PublishOptions::at_least_once();
        let published = of(one).send_bytes(name, name).options(options).outcome().await;
        assert_eq!(published, Ok(PublishOutcome::Accepted { subscribers: count }));
    }
    all_ended(one).await;
    let got = |subscription: &mut Subscription| {
        let mut got = Vec::new();
        while let Some(Event::Message(message)) = subscription.try_next() {
            assert_eq!(message.payload, message.topic.as_str());
            assert_eq!(message.publisher, one.infra.mesh.node());
            got.push(message.topic.to_string());
        }
        got
    };
    assert_eq!(got(&mut exact), ["sensor.temp.room1"]);
    assert_eq!(got(&mut star), ["sensor.temp.room1", "sensor.humidity.room1"]);
    let all = topics.map(|(name, _)| name);
    assert_eq!(got(&mut rest), all);
    assert_eq!(got(&mut own), all);
    let report = of(one).delivery_report_of("sensor.temp.room1").unwrap();
    assert_eq!((report.delivered, report.dropped()), (report.accepted, 0), "{report:?}");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_subscriber_gets_stored_and_retained_messages() {
    let one = joined(1, None).await;
    let news = topic("news.today");
    for number in 0..10 {
        let options = PublishOptions { keep: true, ..PublishOptions::default() };
        let published =
            of(&one).send_bytes(&news, number.to_string()).options(options).outcome().await;
        assert_eq!(published, Ok(PublishOutcome::NoSubscribers));
    }
    let options = PublishOptions { retain: true, ..PublishOptions::default() };
    let published = of(&one).send_bytes("news.headline", "peace").options(options).outcome().await;
    assert_eq!(published, Ok(PublishOutcome::NoSubscribers));
    let two = joined(2, Some(&one)).await;
    has_members(&two, 1).await;
    let mut last = subscribe(&two, "news.today", &SubscribeOptions::default().with_last(3));
    let mut value = subscribe(&two, "news.*", &SubscribeOptions::default().with_retained());
    for expected in ["7", "8", "9"] {
        let message = next(&mut last).await;
        assert_eq!((&*message.payload, message.is_replayed), (expected.as_bytes(), true));
    }
    assert_eq!(next(&mut value).await.payload, "peace");
    let now = of(&one).send_bytes(&news, "10").outcome().await;
    assert_eq!(now, Ok(PublishOutcome::Accepted { subscribers: 1 }));
    for subscription in [&mut last, &mut value] {
        let message = next(subscription).await;
        assert_eq!((&*message.payload, message.is_replayed), (&b"10"[..], false));
    }
    stop([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn value_sent_by_name_is_decoded_by_its_subscriber() {
    let [one, two] = mesh::<2>().await;
    let mut prices = of(&two).receive("shop.price.*").await.unwrap();
    has_subscribers(&one, &topic("shop.price.tea"), 1).await;
    of(&one).send("shop.price.tea", &(3_u32, "euro")).at_least_once().await.unwrap();
    let message = tokio::time::timeout(WITHIN, prices.next_message()).await.unwrap().unwrap();
    assert_eq!(message.decode::<(u32, String)>(), Ok((3, "euro".to_owned())));
    let wrong = message.decode::<String>().unwrap_err();
    assert!(wrong.to_string().contains("expected type"), "{wrong}");
    let wildcard = of(&one).send("shop.*", &1).await;
    assert!(matches!(wildcard, Err(PublishError::InvalidTopic(_))), "{wildcard:?}");
    let empty = of(&one).receive("").await.err();
    assert!(matches!(empty, Some(SubscribeError::InvalidPattern(_))), "{empty:?}");
    stop([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_end_when_node_stops() {
    let [one, two] = mesh::<2>().await;
    let mut chat = subscribe(&two, "chat", &SubscribeOptions::default());
    has_subscribers(&one, &topic("chat"), 1).await;
    accepted(of(&one), &topic("chat"), "hello", PublishOptions::at_least_once()).await;
    next(&mut chat).await;
    // The report of it comes a moment later.
    all_ended(&one).await;
    two.root.stop().await;
    has_subscribers(&one, &topic("chat"), 0).await;
    all_ended(&one).await;
    let report = of(&one).delivery_report_of("chat").unwrap();
    let known = [DropReason::NodeGone, DropReason::NodeLost, DropReason::Unsubscribed];
    assert!(report.dropped.keys().all(|reason| known.contains(reason)), "{report:?}");
    assert!(report.delivered >= 1, "{report:?}");
    // The next node only drops its subscription.
    let three = joined(3, Some(&one)).await;
    has_members(&three, 1).await;
    let chat = subscribe(&three, "chat", &SubscribeOptions::default());
    has_subscribers(&one, &topic("chat"), 1).await;
    drop(chat);
    has_subscribers(&one, &topic("chat"), 0).await;
    stop([one, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_subscriber_is_notified_of_gaps_and_delays_no_other_subscriber() {
    let nodes = mesh::<3>().await;
    let [one, two, three] = &nodes;
    let short = SubscribeOptions { queue_len: 64, ..SubscribeOptions::default() };
    let mut slow = subscribe(two, "feed", &short);
    let mut quick = subscribe(three, "feed", &SubscribeOptions::default());
    let feed = topic("feed");
    has_subscribers(one, &feed, 2).await;
    all_ended(one).await;
    let before = of(one).delivery_report_of(&feed).unwrap();
    let total: u32 = if cfg!(debug_assertions) { 20_000 } else { 1_000_000 };
    let publisher = of(one).clone();
    let began = TokioClock.now();
    let publishing = tokio::spawn(async move {
        let payload = Bytes::from(vec![0; 128]);
        let (feed, options) = (topic("feed"), PublishOptions::default());
        for _ in 0..total {
            let published =
                publisher.send_bytes(&feed, payload.clone()).options(options).outcome().await;
            assert_eq!(published, Ok(PublishOutcome::Accepted { subscribers: 2 }));
        }
    });
    let (mut got, mut missed) = (0_u64, 0_u64);
    while got + missed < u64::from(total) {
        let event = tokio::time::timeout(WITHIN, quick.next()).await.expect("it stands still");
        match event.unwrap() {
            Event::Message(_) => got += 1,
            Event::Gap(gap) => missed += gap.count,
            other => panic!("unexpected event: {other:?}"),
        }
        assert!(slow.len() <= 64);
    }
    publishing.await.unwrap();
    let took = TokioClock.now() - began;
    println!("{total} messages of 128 bytes in {took:?}, beside a slow subscriber");
    all_ended(one).await;
    let report = of(one).delivery_report_of(&feed).unwrap();
    assert_eq!(report.accepted - before.accepted, u64::from(total) * 2);
    assert!(report.dropped[&DropReason::SlowSubscriber] >= u64::from(total) - 64, "{report:?}");
    assert_eq!(missed, 0, "the quick one has missed some");
    // After reading again, the slow subscriber is notified of the messages that it has missed.
    let mut gap = None;
    while gap.is_none() {
        let event = tokio::time::timeout(WITHIN, slow.next()).await.expect("it is told nothing");
        if let Some(Event::Gap(told)) = event {
            gap = Some(told);
        }
    }
    assert!(gap.is_some_and(|gap| gap.count > 0 && gap.topic == feed));
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_survive_actor_restarts() {
    let [one, two] = mesh::<2>().await;
    let mut orders = subscribe(&two, "orders.*", &SubscribeOptions::default());
    let a = topic("orders.a");
    has_subscribers(&one, &a, 1).await;
    for (round, node) in [&two, &one, &two, &one].into_iter().enumerate() {
        let actor = &node.infra.pubsub;
        let incarnation = actor.incarnation();
        actor.actor_ref().unwrap().kill();
        actor.wait_restarted(incarnation).await;
        has_subscribers(&one, &a, 1).await;
        let text = format!("round {round}");
        let options = PublishOptions::at_least_once();
        accepted(of(&one), &a, text.clone(), options).await;
        // A restart of the publisher's actor is reported as a gap.
        let message = tokio::time::timeout(WITHIN, orders.next_message()).await.unwrap().unwrap();
        assert_eq!(message.payload, text);
        orders.acknowledge();
    }
    all_ended(&one).await;
    stop([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_messages_arrive_in_order() {
    let [one, two] = mesh::<2>().await;
    let mut files = subscribe(&two, "files.**", &SubscribeOptions::default());
    let file = topic("files.a");
    has_subscribers(&one, &file, 1).await;
    let lens = [PAYLOAD_LEN_MAX, 10, 100_000, 1, PAYLOAD_LEN_MAX, 0];
    for len in lens {
        let options = PublishOptions::at_least_once();
        let published = of(&one).send_bytes(&file, vec![7; len]).options(options).outcome().await;
        assert_eq!(published, Ok(PublishOutcome::Accepted { subscribers: 1 }));
    }
    for len in lens {
        assert_eq!(next(&mut files).await.payload.len(), len);
    }
    let long = of(&one).send_bytes(&file, vec![7; PAYLOAD_LEN_MAX + 1]).outcome();
    assert_eq!(long.await, Err(PublishError::TooLarge { len: PAYLOAD_LEN_MAX + 1 }));
    stop([one, two]).await;
}

/// Each of many messages is for one of the members of a group on three nodes.
#[tokio::test(flavor = "multi_thread")]
async fn queue_group_shares_messages() {
    let nodes = mesh::<3>().await;
    let [one, two, three] = &nodes;
    let member = SubscribeOptions::in_group("workers");
    let mut members = [subscribe(two, "jobs", &member), subscribe(three, "jobs", &member)];
    has_subscribers(one, &topic("jobs"), 1).await;
    all_ended(one).await;
    // Both are known when both have got something.
    let both = async {
        let mut known = [false; 2];
        while known.contains(&false) {
            for (member, known) in members.iter_mut().zip(&mut known) {
                *known |= member.try_next().is_some();
            }
            let options = PublishOptions::at_least_once();
            accepted(of(one), &topic("jobs"), "probe", options).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(WITHIN, both).await.expect("one member gets nothing");
    for number in 0..200_u32 {
        let options = PublishOptions::at_least_once();
        accepted(of(one), &topic("jobs"), number.to_string(), options).await;
    }
    let mut got = Vec::new();
    let reading = async {
        while of(one).delivery_report_of_all().pending() > 0 {
            for member in &mut members {
                while let Some(Event::Message(message)) = member.try_next() {
                    got.extend(std::str::from_utf8(&message.payload).unwrap().parse::<u32>());
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(WITHIN, reading).await.expect("messages are pending");
    got.sort_unstable();
    assert_eq!(got, (0..200).collect::<Vec<_>>());
    stop(nodes).await;
}

/// Measures the rate from one publisher to one subscriber, for manual runs in release mode.
#[tokio::test(flavor = "multi_thread")]
async fn one_to_one() {
    let [one, two] = mesh::<2>().await;
    let mut feed = subscribe(&two, "feed", &SubscribeOptions::default());
    has_subscribers(&one, &topic("feed"), 1).await;
    let total: u32 = if cfg!(debug_assertions) { 20_000 } else { 2_000_000 };
    for options in [PublishOptions::default(), PublishOptions::at_least_once()] {
        let publisher = of(&one).clone();
        let began = TokioClock.now();
        let publishing = tokio::spawn(async move {
            let (feed, payload) = (topic("feed"), Bytes::from(vec![1; 128]));
            for _ in 0..total {
                accepted(&publisher, &feed, payload.clone(), options).await;
            }
        });
        let mut got = 0;
        while got < total {
            got += u32::from(next(&mut feed).await.payload.len() == 128);
        }
        publishing.await.unwrap();
        let took = TokioClock.now() - began;
        println!(
            "{total} messages of 128 bytes in {took:?}: {:.0} a second ({:?})",
            f64::from(total) / took.as_secs_f64(),
            options.qos
        );
    }
    all_ended(&one).await;
    let report = of(&one).delivery_report_of("feed").unwrap();
    assert_eq!((report.dropped(), report.delivered), (0, report.accepted), "{report:?}");
    stop([one, two]).await;
}
