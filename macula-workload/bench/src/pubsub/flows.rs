//! A topic that is published to as fast as its subscribers read, or at a steady rate.

use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::topic::Topic;
use macula_workload::pubsub::{Event, PubSub, PublishOptions, PublishOutcome, Subscription};
use tokio::task::JoinSet;

use super::{BODY_LEN, rate};

/// Maximum time until the subscribers are known.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time that a reader waits for one message. On an overloaded machine, the others may
/// declare a starved node dead, and its messages never arrive.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of messages that a publisher at a steady rate publishes before it yields.
const BURST_MAX: usize = 256;

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Feed {
    pubsub: PubSub,
    topic: Topic,
    subscriptions: Vec<Subscription>,
}

impl Feed {
    /// Waits until the subscribers are known.
    pub(super) async fn new(
        pubsub: PubSub,
        topic: &str,
        subscriptions: Vec<Subscription>,
    ) -> anyhow::Result<Self> {
        let topic: Topic = topic.parse()?;
        let known = async {
            while pubsub.subscriber_count(&topic).await? < subscriptions.len() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            anyhow::Ok(())
        };
        let known = tokio::time::timeout(DISCOVERY_TIMEOUT, known).await;
        known.context("not all subscribers were discovered in time")??;
        Ok(Self { pubsub, topic, subscriptions })
    }

    /// Publishes `count` messages, and waits until all subscribers have read them. Returns the
    /// deliveries per second, at all subscribers together.
    pub(super) async fn run(
        &mut self,
        count: usize,
        options: PublishOptions,
    ) -> anyhow::Result<f64> {
        let begin = TokioClock.now();
        let mut readers = JoinSet::new();
        let audience = self.subscriptions.len();
        for mut subscription in self.subscriptions.drain(..) {
            readers.spawn(async move {
                for read in 0..count {
                    // A message that is already there needs no timeout.
                    if let Some(event) = subscription.try_next() {
                        payload(Some(event))?;
                        continue;
                    }
                    let message = tokio::time::timeout(READ_TIMEOUT, subscription.next()).await;
                    let message = message.with_context(|| {
                        format!("only {read} of {count} messages arrived in time")
                    })?;
                    payload(message)?;
                    tokio::task::coop::consume_budget().await;
                }
                anyhow::Ok(subscription)
            });
        }

        let pubsub = self.pubsub.clone();
        let topic = self.topic.clone();
        let publisher = tokio::spawn(async move {
            let payload = Bytes::from(vec![7; BODY_LEN]);
            for _ in 0..count {
                let published =
                    pubsub.send_bytes(&topic, payload.clone()).options(options).outcome().await?;
                let is_accepted = matches!(published, PublishOutcome::Accepted { .. });
                anyhow::ensure!(is_accepted, "{published:?}");
            }
            anyhow::Ok(())
        });

        if let Err(error) = publisher.await? {
            // If all subscriptions have ended, the readers know the reason.
            while let Some(ended) = readers.try_join_next() {
                drop(ended??);
            }
            return Err(error);
        }
        while let Some(subscription) = readers.join_next().await {
            self.subscriptions.push(subscription??);
        }
        let took = TokioClock.now() - begin;
        Ok(rate(count * audience, took.as_secs_f64()))
    }

    /// Publishes `count` messages at a rate. Returns the rate that was reached, and the latency of each
    /// message in microseconds.
    pub(super) async fn latencies(
        &mut self,
        count: usize,
        per_second: f64,
    ) -> anyhow::Result<(f64, Vec<f64>)> {
        let begin = TokioClock.now();
        let mut subscription = self.subscriptions.pop().context("the topic has no subscriber")?;
        let reader = tokio::spawn(async move {
            let mut took = Vec::with_capacity(count);
            for _ in 0..count {
                let event = match subscription.try_next() {
                    None => subscription.next().await,
                    event => event,
                };
                let payload = payload(event)?;
                let sent = payload.first_chunk::<8>().map_or(0, |sent| u64::from_le_bytes(*sent));
                let now = TokioClock.now() - begin;
                took.push((now - Duration::from_nanos(sent)).as_secs_f64() * 1e6);
            }
            anyhow::Ok((subscription, took))
        });

        let pubsub = self.pubsub.clone();
        let topic = self.topic.clone();
        // The publisher is a task that yields between the messages that are due. Timers count milliseconds, and
        // would cause bursts of a thousand messages. A thread of its own would compete with those of the runtime
        // for the cores, and the result would be the time slice of the operating system.
        let publisher = tokio::spawn(async move {
            let mut sent = 0;
            while sent < count {
                // The first eight bytes are the time of sending, in nanoseconds since `begin`.
                let now = TokioClock.now() - begin;
                let mut payload = vec![7; BODY_LEN];
                payload.splice(..8, u64::try_from(now.as_nanos())?.to_le_bytes());
                let payload = Bytes::from(payload);

                let end = count.min(sent + BURST_MAX);
                while sent < end && rate(sent, now.as_secs_f64()) < per_second {
                    // If the message is not accepted, its reader reports the loss.
                    let _published = pubsub.send_bytes(&topic, payload.clone()).outcome().await?;
                    sent += 1;
                }
                tokio::task::yield_now().await;
                // This thread never sleeps, and the nodes have threads of their own.
                std::thread::yield_now();
            }
            anyhow::Ok(())
        });

        publisher.await??;
        let (subscription, took) = reader.await??;
        self.subscriptions.push(subscription);
        Ok((rate(count, (TokioClock.now() - begin).as_secs_f64()), took))
    }
}

fn payload(event: Option<Event>) -> anyhow::Result<Bytes> {
    match event {
        Some(Event::Message(message)) => Ok(message.payload),
        other => anyhow::bail!("expected a message, got {other:?}"),
    }
}
