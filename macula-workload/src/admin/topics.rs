//! Publishing and subscribing for a client of the socket.

use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::topic::{Pattern, Topic};
use macula_infra::mesh::Mesh;
use macula_infra::pubsub::{
    DeliveryReport, Doubt, DropReason, Event, Gap, Message, PubSub, PublishError, PublishOptions,
    PublishOutcome, Qos, SubscribeError, SubscribeOptions, Subscription,
};
use serde_json::{Value, json};

use super::request::{RequestFailure, WITHIN_MAX};

/// Time limit for capacity in the send queues of a message.
const PUBLISH_WITHIN: Duration = Duration::from_secs(30);

/// Timeout for finding out who subscribes: longer than a node needs to find its mesh, and than the mesh needs to notice
/// that a node hangs.
const CERTAIN_WITHIN: Duration = Duration::from_secs(10);

/// Interval of checks whether all subscribers are known.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Waits until the subscribers of a topic are known: at least one, or all of them if `wants_all`.
/// Returns the doubt that remains.
async fn certain(
    pubsub: &PubSub,
    topic: &Topic,
    wants_all: bool,
) -> Result<Option<Doubt>, RequestFailure> {
    let deadline = TokioClock.now() + CERTAIN_WITHIN;
    loop {
        let subscribers = pubsub.subscribers(topic).await.map_err(RequestFailure::failed)?;
        let doubt = pubsub.doubt(topic);
        let is_known = subscribers > 0 && !wants_all;
        let may_learn_more = doubt.is_some_and(|doubt| doubt.is_temporary());
        if is_known || !may_learn_more || TokioClock.now() >= deadline {
            return Ok(doubt);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// The most topics and patterns of one answer.
const LISTED_MAX: usize = 1_000;

/// The topics that this node publishes to, and the patterns that it subscribes to.
pub(super) fn list(mesh: &Mesh) -> Value {
    let topics = mesh.pubsub().topics(LISTED_MAX).into_iter().map(|(topic, report)| {
        json!({
            "topic": topic.as_str(),
            "accepted": report.accepted,
            "delivered": report.delivered,
            "expired": report.expired,
            "dropped": report.dropped(),
            "pending": report.pending(),
        })
    });
    let patterns = mesh.pubsub().patterns(LISTED_MAX);
    let patterns = patterns.iter().map(|pattern| pattern.as_str());
    json!({ "published": topics.collect::<Vec<_>>(), "subscribed": patterns.collect::<Vec<_>>() })
}

/// Returns the options of a request to publish.
pub(super) fn options(at_least_once: bool, retain: bool, keep: bool) -> PublishOptions {
    let qos = if at_least_once { Qos::AtLeastOnce } else { Qos::AtMostOnce };
    PublishOptions { qos, retain, keep, ..PublishOptions::default() }
}

/// Publishes a message, and returns the number of subscribers that it was sent to.
pub(super) async fn publish(
    mesh: &Mesh,
    topic: &str,
    value: Bytes,
    options: PublishOptions,
) -> Result<Value, RequestFailure> {
    let topic: Topic = topic.parse().map_err(RequestFailure::wrong)?;
    let (is_promised, is_kept) = (options.qos == Qos::AtLeastOnce, options.retain || options.keep);
    let deadline = TokioClock.now() + WITHIN_MAX;
    let doubt = certain(mesh.pubsub(), &topic, is_promised).await?;
    let before = mesh.pubsub().delivery_report(&topic);
    let published = mesh.pubsub().publish(&topic, value, options);
    let published = tokio::time::timeout(PUBLISH_WITHIN, published).await;
    let published = published.map_err(|_elapsed| {
        let within = PUBLISH_WITHIN.as_secs();
        RequestFailure::Failed(format!("the publish queue had no capacity within {within} s"))
    })?;
    let published = published.map_err(|error| match error {
        PublishError::TooLarge { .. } => RequestFailure::wrong(error),
        _ => RequestFailure::failed(error),
    });
    match published? {
        PublishOutcome::Accepted { subscribers } if is_promised => {
            let settled = mesh.pubsub().flush(&topic);
            let settled = tokio::time::timeout_at(deadline.into(), settled).await;
            let now = settled.unwrap_or_else(|_elapsed| mesh.pubsub().delivery_report(&topic));
            let told = outcome(subscribers, &since(now, &before))?;
            // A dead subscriber does not count if there are others.
            match doubt.filter(Doubt::is_temporary) {
                None => Ok(told),
                Some(doubt) => {
                    let delivered =
                        told.get("delivered").and_then(Value::as_u64).unwrap_or_default();
                    Err(RequestFailure::Failed(format!(
                        "{delivered} copies were delivered, but {doubt}"
                    )))
                }
            }
        }
        PublishOutcome::Accepted { subscribers } => Ok(json!({ "subscribers": subscribers })),
        PublishOutcome::NoSubscribers => match doubt {
            Some(doubt) if is_promised => Err(undelivered(doubt, is_kept)),
            // The message is stored for later subscribers. The current ones are not known.
            Some(doubt) if doubt == Doubt::Unsearched => {
                Ok(json!({ "subscribers": 0, "doubt": doubt.to_string() }))
            }
            _ => Ok(json!({ "subscribers": 0 })),
        },
        PublishOutcome::WouldBlock => match mesh.pubsub().doubt(&topic) {
            Some(doubt) => Err(undelivered(doubt, false)),
            None => Err(RequestFailure::failed("the publish queue is full: try again later")),
        },
    }
}

/// Returns the error for a message that reached no subscriber, while the topic may have some.
fn undelivered(doubt: Doubt, is_kept: bool) -> RequestFailure {
    let kept = if is_kept {
        "the message is stored for later subscribers"
    } else {
        "publish the message again later"
    };
    RequestFailure::Failed(format!("no subscriber received the message, and {doubt}; {kept}"))
}

/// Returns the difference between two delivery reports.
fn since(now: DeliveryReport, before: &DeliveryReport) -> DeliveryReport {
    let earlier = |reason| before.dropped.get(reason).copied().unwrap_or_default();
    let dropped =
        now.dropped.iter().map(|(reason, count)| (*reason, count.saturating_sub(earlier(reason))));
    DeliveryReport {
        accepted: now.accepted.saturating_sub(before.accepted),
        delivered: now.delivered.saturating_sub(before.delivered),
        expired: now.expired.saturating_sub(before.expired),
        dropped: dropped.filter(|(_, count)| *count > 0).collect(),
    }
}

/// Returns the outcome of an at-least-once message. The report includes all that the node has
/// published to the topic meanwhile. The outcome is a success if all remaining subscribers have
/// handled the message, unless none has remained.
fn outcome(subscribers: usize, report: &DeliveryReport) -> Result<Value, RequestFailure> {
    let (accepted, delivered, pending) = (report.accepted, report.delivered, report.pending());
    let ends = [("pending", pending), ("expired", report.expired)].into_iter();
    let ends = ends.chain(report.dropped.iter().map(|(reason, count)| (reason.word(), *count)));
    let ends = ends.filter(|(_, count)| *count > 0);
    let words: Vec<String> = ends.clone().map(|(word, count)| format!("{count} {word}")).collect();
    let is_unwanted = |word: &str| delivered > 0 && word == DropReason::Unsubscribed.word();
    if ends.clone().all(|(word, _)| is_unwanted(word)) {
        return Ok(json!({ "subscribers": subscribers, "delivered": delivered }));
    }
    let why = match report.dropped.contains_key(&DropReason::Forbidden) {
        true => ": the access rules of a subscriber's node forbid the message",
        false => "",
    };
    let words = words.join(", ");
    Err(RequestFailure::Failed(format!(
        "{delivered} of {accepted} copies were delivered, {words}{why}"
    )))
}

/// Subscribes to a pattern, and returns it with the subscription.
pub(super) fn subscribe(
    mesh: &Mesh,
    pattern: &str,
    options: &SubscribeOptions,
) -> Result<(Value, Subscription), RequestFailure> {
    let pattern: Pattern = pattern.parse().map_err(RequestFailure::wrong)?;
    let builder = mesh.pubsub().receive(pattern.as_str()).options(options.clone());
    let subscription = builder.into_future().into_inner().map_err(|error| match error {
        SubscribeError::Group { .. } | SubscribeError::Queue { .. } => RequestFailure::wrong(error),
        _ => RequestFailure::failed(error),
    })?;
    Ok((json!({ "subscribed": pattern.as_str() }), subscription))
}

/// Converts an event to JSON for the client. A payload that is not text is in hexadecimal.
pub(super) fn told(event: Event) -> Value {
    match event {
        Event::Message(message) => {
            let Message { topic, payload, publisher, sequence, qos, is_replayed, .. } = message;
            let text = std::str::from_utf8(&payload);
            let (name, text) = match text {
                Ok(text) => ("value", text.to_owned()),
                Err(_no_text) => ("value_hex", data_encoding::HEXLOWER.encode(&payload)),
            };
            json!({
                "topic": topic.as_str(),
                name: text,
                "publisher": publisher.to_string(),
                "sequence": sequence,
                "at_least_once": qos == Qos::AtLeastOnce,
                "replayed": is_replayed,
            })
        }
        Event::Gap(Gap { topic, publisher, count, .. }) => json!({
            "topic": topic.as_str(), "publisher": publisher.to_string(), "missed": count,
        }),
        Event::Refused { publisher } => json!({ "refused_by": publisher.to_string() }),
        // Events of later versions are not shown.
        _ => json!({}),
    }
}
