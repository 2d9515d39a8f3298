//! Streams of events that clients follow over the socket and over HTTP.

use std::collections::VecDeque;
use std::sync::Arc;

use macula_infra::pubsub::{Replay, SubscribeOptions, Subscription};
use macula_platform::election::observation::Observation;
use macula_platform::kv::Watch;
use serde_json::{Value, json};

use super::context::NodeContext;
use super::handlers::{crdt, election, kv};
use super::limits::StreamPermit;
use super::request::{Request, RequestFailure};
use super::topics;
use crate::telemetry::{EventLog, Numbered};

/// A stream of events. What it follows ends when it is dropped.
pub(super) struct EventStream {
    source: Source,
    _permit: StreamPermit,
}

enum Source {
    Messages(Subscription),
    Keys(Watch),
    Replicas(crdt::BucketChangeStream),
    Leader(Observation),
    Campaign(election::Campaign),
    Node(NodeEvents),
}

/// The events of this node.
struct NodeEvents {
    log: EventLog,
    last: u64,
    waiting: VecDeque<Arc<Numbered>>,
}

impl NodeEvents {
    async fn next(&mut self) -> Value {
        loop {
            if let Some(event) = self.waiting.pop_front() {
                self.last = event.sequence;
                return serde_json::to_value(&*event).unwrap_or_default();
            }
            self.waiting.extend(self.log.next_after(self.last).await);
        }
    }
}

impl EventStream {
    /// Opens the stream of a request, and returns the first response with it.
    ///
    /// # Errors
    ///
    /// [`RequestFailure`]; no stream is open.
    pub(super) async fn open(
        about: &NodeContext,
        request: Request,
        permit: StreamPermit,
    ) -> Result<(Value, Self), RequestFailure> {
        let NodeContext { mesh, agreement, crdts, events, .. } = about;
        let (answer, source) = match request {
            Request::Subscribe { pattern, group, last, retained } => {
                let replay = Replay { last, within: None, retained };
                let options = SubscribeOptions { group, replay, ..SubscribeOptions::default() };
                let (answer, subscription) = topics::subscribe(mesh, &pattern, &options)?;
                (answer, Source::Messages(subscription))
            }
            Request::KvWatch { prefix, after } => {
                let client = agreement.kv.for_new_user();
                let (answer, watch) = Box::pin(kv::watch(&client, prefix, after)).await?;
                (answer, Source::Keys(watch))
            }
            Request::CrdtWatch { bucket, prefix } => {
                let (answer, changes) = Box::pin(crdt::watch(crdts, bucket, prefix)).await?;
                (answer, Source::Replicas(changes))
            }
            Request::ElectionObserve { name } => {
                let (answer, observation) = election::observe(&agreement.elections, &name)?;
                (answer, Source::Leader(observation))
            }
            Request::ElectionCampaign { name, ttl_ms } => {
                let (answer, campaign) = election::campaign(&agreement.elections, &name, ttl_ms)?;
                (answer, Source::Campaign(campaign))
            }
            Request::Events { after } => {
                let last = after.map_or_else(|| events.last(), |after| events.resume(after));
                let log = events.clone();
                let source = NodeEvents { log, last, waiting: VecDeque::new() };
                (json!({ "after": last }), Source::Node(source))
            }
            _ => {
                return Err(RequestFailure::wrong(
                    "this request has a single response and no events",
                ));
            }
        };
        Ok((answer, Self { source, _permit: permit }))
    }

    /// Returns the next event, or `None` if there will be none.
    pub(super) async fn next(&mut self) -> Option<Result<Value, RequestFailure>> {
        match &mut self.source {
            Source::Messages(subscription) => subscription.next().await.map(topics::told).map(Ok),
            Source::Keys(watch) => Some(kv::next(watch).await),
            Source::Replicas(changes) => changes.next().await,
            Source::Leader(observation) => Some(election::next(observation).await),
            Source::Campaign(campaign) => campaign.next().await.map(Ok),
            Source::Node(events) => Some(Ok(events.next().await)),
        }
    }
}
