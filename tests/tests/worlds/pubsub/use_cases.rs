//! Common uses without other faults: wildcards over three nodes, a subscriber that joins late, and
//! a client that vanishes.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use macula_core::topic::Topic;
use macula_infra::dht::validation::space;
use macula_infra::pubsub::{
    Event, Message, PubSub, PublishOptions, PublishOutcome, SubscribeOptions, Subscription,
};
use macula_infra::remote::{CallError, Unavailability};
use macula_tests::world::{Faults, Incarnation, Log, LogEvent, Scenario, View, World};
use test_needs::needs;
use tokio::sync::watch;

/// Interval of polling for an expected state.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time at which the client vanishes.
const VANISHES_AT: Duration = Duration::from_secs(8);

/// Maximum duration of a run. Longer than provider records last.
const TIMEOUT: Duration = Duration::from_secs(400);

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Observation {
    /// A subscriber has received a message: its topic, its payload, and whether it was replayed.
    Got(String, String, bool),
    /// A message was accepted for this number of subscribers.
    Accepted(usize),
    /// The directory has the subscriber, and the provider of the procedure.
    Found,
    /// The procedure has answered.
    Responded,
    /// The procedure has no provider any more, and callers get that error.
    NoProvider,
    /// The publisher knows of no subscribers any more.
    NoSubscribers,
    /// The directory has no entry any more.
    Forgotten,
    /// All that was published has ended.
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Wildcards,
    Late,
    Vanishing,
}

#[derive(Clone)]
struct UseCase {
    kind: Kind,
    /// Current stage, which one node sets and another waits for.
    stage: Arc<watch::Sender<usize>>,
}

impl UseCase {
    fn new(kind: Kind) -> Self {
        Self { kind, stage: Arc::new(watch::Sender::new(0)) }
    }

    async fn reached(&self, stage: usize) {
        self.stage.subscribe().wait_for(|reached| *reached >= stage).await.unwrap();
    }

    async fn wildcards(&self, incarnation: &Incarnation<Observation>) {
        match incarnation.index {
            0 => {
                let topics = ["room.7.chat", "room.7.chat.old", "room.8.chat", "room.7.files"];
                let counts = [2, 1, 2, 1];
                for (name, count) in topics.into_iter().zip(counts) {
                    has_subscribers(incarnation, name, count).await;
                }
                for number in 0..20 {
                    for name in topics {
                        publish(incarnation, name, number, PublishOptions::at_least_once()).await;
                    }
                }
                all_ended(incarnation).await;
            }
            1 => read(incarnation, subscribe(incarnation, "room.*.chat", &<_>::default())).await,
            _ => read(incarnation, subscribe(incarnation, "room.**", &<_>::default())).await,
        }
    }

    async fn late(&self, incarnation: &Incarnation<Observation>) {
        match incarnation.index {
            0 => {
                let kept = PublishOptions { keep: true, ..PublishOptions::at_least_once() };
                for number in 0..10 {
                    publish(incarnation, "news", number, kept).await;
                }
                self.stage.send_replace(1);
                has_subscribers(incarnation, "news", 1).await;
                for number in 10..20 {
                    publish(incarnation, "news", number, kept).await;
                }
                all_ended(incarnation).await;
            }
            1 => {
                self.reached(1).await;
                let options = SubscribeOptions::default().with_last(5);
                read(incarnation, subscribe(incarnation, "news", &options)).await;
            }
            _ => {}
        }
    }

    async fn vanishing(&self, incarnation: &Incarnation<Observation>) {
        match incarnation.index {
            0 => {
                has_subscribers(incarnation, "chat", 1).await;
                while finds(incarnation, space::SUB, b"chat").await != Some(1)
                    || finds(incarnation, space::NAME, PROCEDURE_NAME).await != Some(1)
                {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                incarnation.record(Observation::Found);
                while call(incarnation).await != Ok(4) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                incarnation.record(Observation::Responded);
                while pubsub(incarnation).subscriber_count("chat").await != Ok(0) {
                    publish(incarnation, "chat", 0, PublishOptions::default()).await;
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                incarnation.record(Observation::NoSubscribers);
                let no_provider =
                    Err(CallError::Unavailable(Unavailability::NoProvider(PROCEDURE.to_owned())));
                while call(incarnation).await != no_provider {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                incarnation.record(Observation::NoProvider);
                while finds(incarnation, space::SUB, b"chat").await != Some(0)
                    || finds(incarnation, space::NAME, PROCEDURE_NAME).await != Some(0)
                {
                    tokio::time::sleep(POLL_INTERVAL * 100).await;
                }
                incarnation.record(Observation::Forgotten);
                all_ended(incarnation).await;
            }
            2 => {
                let subscription = subscribe(incarnation, "chat", &<_>::default());
                let rpc = incarnation.node.mesh().rpc();
                rpc.serve(PROCEDURE, double).scoped().unwrap().keep();
                read(incarnation, subscription).await;
            }
            _ => {}
        }
    }
}

/// Procedure of the client that vanishes; the next constant is its name in the directory.
const PROCEDURE: &str = "double";
const PROCEDURE_NAME: &[u8] = b"rpc/double";

async fn double(number: u64) -> Result<u64, Infallible> {
    Ok(number * 2)
}

async fn call(incarnation: &Incarnation<Observation>) -> Result<u64, CallError> {
    incarnation.node.mesh().rpc().request(PROCEDURE, &2).await
}

fn topic(name: &str) -> Topic {
    name.parse().unwrap()
}

fn pubsub(incarnation: &Incarnation<Observation>) -> PubSub {
    incarnation.node.mesh().pubsub().clone()
}

fn subscribe(
    incarnation: &Incarnation<Observation>,
    pattern: &str,
    options: &SubscribeOptions,
) -> Subscription {
    pubsub(incarnation)
        .receive(pattern)
        .options(options.clone())
        .acknowledge_on_arrival()
        .into_future()
        .into_inner()
        .unwrap()
}

async fn read(incarnation: &Incarnation<Observation>, mut subscription: Subscription) {
    while let Some(event) = subscription.next().await {
        let Event::Message(Message { topic, payload, is_replayed, .. }) = event else {
            panic!("{event:?}");
        };
        let text = String::from_utf8(payload.to_vec()).unwrap();
        incarnation.record(Observation::Got(topic.to_string(), text, is_replayed));
    }
}

async fn has_subscribers(incarnation: &Incarnation<Observation>, name: &str, count: usize) {
    while pubsub(incarnation).subscriber_count(name).await != Ok(count) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the number of providers in the directory under a name.
async fn finds(incarnation: &Incarnation<Observation>, space: &str, name: &[u8]) -> Option<usize> {
    let found = incarnation.node.mesh().dht().entry(space, name).providers(8).await;
    found.ok().map(|found| found.providers.len())
}

async fn publish(
    incarnation: &Incarnation<Observation>,
    name: &str,
    number: usize,
    options: PublishOptions,
) {
    match pubsub(incarnation)
        .send_bytes(name, number.to_string())
        .options(options)
        .outcome()
        .await
        .unwrap()
    {
        PublishOutcome::Accepted { subscribers } => {
            incarnation.record(Observation::Accepted(subscribers));
        }
        PublishOutcome::NoSubscribers => {}
        // A node with announced subscriptions does not respond. With a full queue, the call would
        // have waited.
        PublishOutcome::WouldBlock => {
            assert!(pubsub(incarnation).uncertainty(&topic(name)).is_some());
        }
    }
}

async fn all_ended(incarnation: &Incarnation<Observation>) {
    while pubsub(incarnation).delivery_report_of_all().pending() > 0 {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    incarnation.record(Observation::Done);
}

impl Scenario for UseCase {
    type Observation = Observation;

    async fn run_node(&self, incarnation: Incarnation<Observation>) {
        match self.kind {
            Kind::Wildcards => self.wildcards(&incarnation).await,
            Kind::Late => self.late(&incarnation).await,
            Kind::Vanishing => self.vanishing(&incarnation).await,
        }
    }

    fn healed(&self, view: &View<'_, Observation>) -> bool {
        view.log().read(|log| {
            log.iter().any(|entry| entry.event == LogEvent::Observation(Observation::Done))
        })
    }

    fn check(&self, _log: &Log<Observation>) -> Result<(), String> {
        Ok(())
    }
}

/// Runs a use case, and returns the observations of each node.
fn run(kind: Kind, world: World) -> Vec<(usize, Observation)> {
    let world = world
        .nodes(3)
        .joins()
        .faults(Faults::NONE)
        .healing_max(TIMEOUT)
        .config(macula_tests::world::meet_quickly);
    let run = world.run(&UseCase::new(kind)).unwrap();
    run.log.read(|log| {
        let seen = log.iter().filter_map(|entry| match &entry.event {
            LogEvent::Observation(seen) => Some((entry.node, seen.clone())),
            _ => None,
        });
        seen.collect()
    })
}

fn got_by(seen: &[(usize, Observation)], node: usize) -> Vec<(String, String, bool)> {
    let got = seen.iter().filter_map(|(by, seen)| match seen {
        Observation::Got(topic, text, is_replayed) if *by == node => {
            Some((topic.clone(), text.clone(), *is_replayed))
        }
        _ => None,
    });
    got.collect()
}

#[test]
fn wildcard_subscriptions_match_across_three_nodes() {
    let seen = run(Kind::Wildcards, World::builder(1).storm(Duration::ZERO));
    let expected = |topics: &[&str]| {
        let all = (0..20).flat_map(|number: usize| {
            topics.iter().map(move |name| ((*name).to_owned(), number.to_string(), false))
        });
        all.collect::<Vec<_>>()
    };
    assert_eq!(got_by(&seen, 1), expected(&["room.7.chat", "room.8.chat"]));
    let all = ["room.7.chat", "room.7.chat.old", "room.8.chat", "room.7.files"];
    assert_eq!(got_by(&seen, 2), expected(&all));
}

#[test]
fn late_subscriber_receives_stored_and_new_messages() {
    let seen = run(Kind::Late, World::builder(2).storm(Duration::ZERO));
    let numbers = (5..20).map(|number: usize| ("news".to_owned(), number.to_string(), number < 10));
    assert_eq!(got_by(&seen, 1), numbers.collect::<Vec<_>>());
}

#[needs(slow_tier)]
#[test]
fn subscriptions_and_announcements_end_with_vanished_client() {
    let world = World::builder(3).storm(VANISHES_AT * 2).vanishes(2, VANISHES_AT);
    let seen = run(Kind::Vanishing, world);
    assert!(seen.contains(&(0, Observation::Accepted(1))) && !got_by(&seen, 2).is_empty());
    let position = |of: &Observation| seen.iter().position(|(_, seen)| seen == of).unwrap();
    let order = [
        Observation::Found,
        Observation::Responded,
        Observation::NoSubscribers,
        Observation::NoProvider,
        Observation::Forgotten,
    ];
    assert!(order.iter().map(position).is_sorted());
    let last = seen.iter().rposition(|(_, seen)| matches!(seen, Observation::Got(..))).unwrap();
    assert!(last < position(&Observation::NoSubscribers));
}
