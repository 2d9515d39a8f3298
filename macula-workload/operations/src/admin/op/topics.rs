//! Operations on topics.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::error_code::ErrorCode;
use macula_core::topic::{Pattern, Topic};
use macula_infra::access::Action;
use macula_infra::pubsub::{
    DeliveryReport, DropReason, Event, PubSub, PublishOptions, PublishOutcome, Qos, Replay,
    SubscribeOptions, SubscriberUncertainty, Subscription,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ValueText, value_bytes};
use crate::admin::context::NodeContext;
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::operation::{Handler, StreamHandler, WITHIN_MAX};
use crate::admin::scope::DataResource;
use crate::admin::stream::{EventSource, NO_POSITION, Resumption, StreamItem};

/// Time limit for capacity in the send queues of a message.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);

/// Time limit for the discovery of subscribers. A node needs less to find its mesh, and the mesh less to detect a hung
/// node.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval of checks whether all subscribers are known.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of topics and of patterns in a response.
const LISTED_MAX: usize = 1_000;

/// Topics that this node publishes to, and its subscriptions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Topics {}

#[derive(Debug, Serialize, JsonSchema)]
pub struct TopicList {
    published: Vec<TopicStatus>,
    subscribed: Vec<String>,
}

/// Numbers of the copies of a topic's messages.
#[derive(Debug, Serialize, JsonSchema)]
struct TopicStatus {
    topic: String,
    accepted: u64,
    delivered: u64,
    expired: u64,
    dropped: u64,
    pending: u64,
}

impl Handler for Topics {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let pubsub = call.node.mesh.pubsub();
        let published = pubsub.topics(LISTED_MAX).into_iter().map(|(topic, report)| TopicStatus {
            topic: topic.to_string(),
            accepted: report.accepted,
            delivered: report.delivered,
            expired: report.expired,
            dropped: report.dropped(),
            pending: report.pending(),
        });
        let subscribed = pubsub.patterns(LISTED_MAX).iter().map(ToString::to_string).collect();
        Ok(TopicList { published: published.collect(), subscribed })
    }
}

/// Publish a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Publish {
    /// The topic.
    pub topic: String,
    /// The message. Without it and without `value_hex`, the message is empty.
    #[serde(default)]
    pub value: String,
    /// The message in hexadecimal, in place of `value`; by default `value` counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_hex: Option<String>,
    /// Wait until all subscribers have the message.
    #[serde(default)]
    pub at_least_once: bool,
    /// Retain the message as the topic's value for later subscribers.
    #[serde(default)]
    pub retain: bool,
    /// Store the message for later subscribers.
    #[serde(default)]
    pub keep: bool,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct PublishResult {
    /// Number of subscribers that the message was sent to.
    pub subscribers: usize,
    /// Number of subscribers that have an at-least-once message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delivered: Option<u64>,
    /// Reason why subscribers may exist.
    #[serde(rename = "doubt")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uncertainty: Option<String>,
}

impl Handler for Publish {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let Self { topic, value, value_hex, at_least_once, retain, keep } = self;
        let payload = value_bytes(value, value_hex.as_deref())?;
        let topic =
            Topic::new(&topic).map_err(|why| RequestFailure::from(why).of_field("topic"))?;
        let pubsub = call.node.mesh.pubsub();

        let deadline = TokioClock.now() + WITHIN_MAX;
        let uncertainty = await_subscribers(pubsub, &topic, at_least_once).await?;

        // Reports count all messages of a topic, so the result of this one is the difference to an earlier report.
        let before = pubsub.delivery_report_of(&topic).unwrap_or_default();
        let qos = if at_least_once { Qos::AtLeastOnce } else { Qos::AtMostOnce };
        let options = PublishOptions { qos, retain, keep, ..PublishOptions::default() };
        let outcome = tokio::time::timeout(
            PUBLISH_TIMEOUT,
            pubsub.send_bytes(&topic, payload).options(options).outcome(),
        )
        .await;
        let outcome = outcome.map_err(|_elapsed| {
            let reason =
                format!("the publish queue had no capacity within {} s", PUBLISH_TIMEOUT.as_secs());
            RequestFailure::new(ErrorCode::Overloaded, reason)
        })?;

        match outcome? {
            PublishOutcome::Accepted { subscribers } if at_least_once => {
                let settled =
                    tokio::time::timeout_at(deadline.into(), pubsub.flush_topic(&topic)).await;
                let after = settled.unwrap_or_else(|_elapsed| pubsub.delivery_report_of(&topic));
                let report = report_since(after.unwrap_or_default(), &before);
                check_delivery(&report, uncertainty)?;
                Ok(PublishResult {
                    subscribers,
                    delivered: Some(report.delivered),
                    uncertainty: None,
                })
            }
            PublishOutcome::Accepted { subscribers } => {
                Ok(PublishResult { subscribers, delivered: None, uncertainty: None })
            }
            PublishOutcome::NoSubscribers => match uncertainty {
                Some(uncertainty) if at_least_once => {
                    Err(undelivered_error(uncertainty, retain || keep))
                }
                uncertainty => {
                    let uncertainty = uncertainty
                        .filter(|reason| *reason == SubscriberUncertainty::Unsearched)
                        .map(|reason| reason.to_string());
                    Ok(PublishResult { subscribers: 0, delivered: None, uncertainty })
                }
            },
            PublishOutcome::WouldBlock => {
                // The publish has waited for capacity, so its subscribers were unknown. The search may have ended since.
                let uncertainty =
                    pubsub.uncertainty(&topic).unwrap_or(SubscriberUncertainty::Unsearched);
                Err(undelivered_error(uncertainty, false))
            }
        }
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Name(Action::Publish, &self.topic)]
    }
}

/// Waits until at least one subscriber of a topic is known, or all if `wants_all`. Returns the reason why others may
/// exist.
async fn await_subscribers(
    pubsub: &PubSub,
    topic: &Topic,
    wants_all: bool,
) -> Result<Option<SubscriberUncertainty>, RequestFailure> {
    let deadline = TokioClock.now() + DISCOVERY_TIMEOUT;
    loop {
        let has_enough = pubsub.subscriber_count(topic).await? > 0 && !wants_all;
        let uncertainty = pubsub.uncertainty(topic);
        let may_find_more = uncertainty.is_some_and(|reason| reason.is_temporary());
        if has_enough || !may_find_more || TokioClock.now() >= deadline {
            return Ok(uncertainty);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the error for a message that reached no subscriber, while the topic may have some.
fn undelivered_error(uncertainty: SubscriberUncertainty, is_stored: bool) -> RequestFailure {
    let (code, next) = match is_stored {
        true => (ErrorCode::Failed, "the message is stored for later subscribers"),
        false => (ErrorCode::Unavailable, "publish the message again later"),
    };
    RequestFailure::new(
        code,
        format!("no subscriber received the message, and {uncertainty}; {next}"),
    )
}

/// Returns the difference between two delivery reports.
fn report_since(now: DeliveryReport, before: &DeliveryReport) -> DeliveryReport {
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

/// Checks that all remaining subscribers have handled an at-least-once message, and that some have remained. The report
/// includes all that the node has published to the topic meanwhile.
fn check_delivery(
    report: &DeliveryReport,
    uncertainty: Option<SubscriberUncertainty>,
) -> Result<(), RequestFailure> {
    let DeliveryReport { accepted, delivered, expired, dropped } = report;
    let undelivered = [("pending", report.pending()), ("expired", *expired)].into_iter();
    let undelivered =
        undelivered.chain(dropped.iter().map(|(reason, count)| (reason.name(), *count)));
    let undelivered: Vec<_> = undelivered.filter(|(_, count)| *count > 0).collect();

    let is_harmless = |label: &str| *delivered > 0 && label == DropReason::Unsubscribed.name();
    let reason = if undelivered.iter().all(|(label, _)| is_harmless(label)) {
        // A dead subscriber does not count if there are others.
        let Some(uncertainty) = uncertainty.filter(SubscriberUncertainty::is_temporary) else {
            return Ok(());
        };
        format!("{delivered} copies were delivered, but {uncertainty}")
    } else {
        let undelivered: Vec<_> =
            undelivered.iter().map(|(label, count)| format!("{count} {label}")).collect();
        let cause = match dropped.contains_key(&DropReason::Forbidden) {
            true => ": the access rules of a subscriber's node forbid the message",
            false => "",
        };
        format!(
            "{delivered} of {accepted} copies were delivered, {}{cause}",
            undelivered.join(", ")
        )
    };
    Err(RequestFailure::new(ErrorCode::Failed, reason))
}

/// Messages of the topics that a pattern matches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Subscribe {
    /// The pattern, such as `game.*`.
    pub pattern: String,
    /// Queue group: each message goes to one of its subscribers; by default none.
    pub group: Option<String>,
    /// Stored messages of each topic to send first; by default none.
    pub last: Option<u32>,
    /// Send the retained message of each topic first.
    #[serde(default)]
    pub retained: bool,
}

#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct SubscriptionBegin {
    subscribed: String,
}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub(crate) enum SubscriptionEvent {
    Message(TopicMessage),
    Gap(MissedMessages),
    Refused(PublisherRefusal),
}

#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct TopicMessage {
    topic: String,
    #[serde(flatten)]
    value: ValueText,
    publisher: String,
    sequence: u64,
    at_least_once: bool,
    replayed: bool,
}

#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct MissedMessages {
    topic: String,
    publisher: String,
    /// Number of the messages; 0 if it is unknown.
    missed: u64,
    /// True if messages of any topic of the subscription may be missing.
    covers_other_topics: bool,
}

#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct PublisherRefusal {
    /// Publisher whose access rules forbid the subscription.
    refused_by: String,
}

impl StreamHandler for Subscribe {
    type Begin = SubscriptionBegin;
    type Source = Subscription;

    const GAP: Option<&'static str> =
        Some("messages that were published since the last connection may have been missed");

    async fn open(
        self,
        node: &NodeContext,
        _resumption: &Resumption,
    ) -> Result<(StreamItem<Self::Begin>, Self::Source), RequestFailure> {
        let Self { pattern, group, last, retained } = self;
        let pattern =
            Pattern::new(&pattern).map_err(|why| RequestFailure::from(why).of_field("pattern"))?;

        let replay = Replay { last, within: None, retained };
        let options = SubscribeOptions { group, replay, ..SubscribeOptions::default() };
        let subscription = node.mesh.pubsub().receive(pattern.as_str()).options(options).await?;
        let begin = SubscriptionBegin { subscribed: pattern.to_string() };
        Ok((StreamItem::event(&begin).with_id(NO_POSITION), subscription))
    }

    fn takes_from_others(&self) -> bool {
        self.group.is_some()
    }

    fn resources(&self) -> Vec<DataResource<'_>> {
        vec![DataResource::Name(Action::Subscribe, &self.pattern)]
    }
}

impl EventSource for Subscription {
    type Event = SubscriptionEvent;

    async fn next_item(&mut self) -> Option<Result<StreamItem<Self::Event>, RequestFailure>> {
        loop {
            return Some(Ok(match self.next().await? {
                Event::Message(message) => {
                    StreamItem::event(&SubscriptionEvent::Message(TopicMessage {
                        topic: message.topic.to_string(),
                        value: ValueText::of(&message.payload),
                        publisher: message.publisher.to_string(),
                        sequence: message.sequence,
                        at_least_once: message.qos == Qos::AtLeastOnce,
                        replayed: message.is_replayed,
                    }))
                    .with_id(message.sequence)
                }
                Event::Gap(gap) => StreamItem::event(&SubscriptionEvent::Gap(MissedMessages {
                    topic: gap.topic.to_string(),
                    publisher: gap.publisher.to_string(),
                    missed: gap.count,
                    covers_other_topics: gap.covers_other_topics(),
                })),
                Event::Refused { publisher } => {
                    StreamItem::event(&SubscriptionEvent::Refused(PublisherRefusal {
                        refused_by: publisher.to_string(),
                    }))
                }
                _ => continue,
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivery_fails_with_lost_copies_or_unknown_subscribers() {
        let report = |expired| DeliveryReport {
            accepted: 2 + expired,
            delivered: 2,
            expired,
            dropped: [].into(),
        };
        let failed = |reason| Err(RequestFailure::new(ErrorCode::Failed, reason));
        assert_eq!(check_delivery(&report(0), None), Ok(()));
        assert_eq!(
            check_delivery(&report(1), None),
            failed("2 of 3 copies were delivered, 1 expired")
        );
        assert_eq!(
            check_delivery(&report(0), Some(SubscriberUncertainty::Unsearched)),
            failed("2 copies were delivered, but the lookup of subscribers has not finished yet")
        );
    }
}
