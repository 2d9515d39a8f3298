//! Streams of events that clients follow over the socket and over HTTP.
//!
//! A client that [follows](ExtendedRequest::Follow) a request gets an id with the events, and continues after the last
//! one when it connects again. If the stream cannot continue there, it reports a gap.

use std::collections::VecDeque;
use std::sync::Arc;

use macula_infra::pubsub::{Replay, SubscribeOptions, Subscription};
use macula_platform::election::observation::Observation;
use serde_json::{Value, json};

use super::context::NodeContext;
use super::handlers::kv::watch::KeyChangeStream;
use super::handlers::{crdt, election};
use super::limits::StreamPermit;
use super::request::{
    AdminRequest, ExtendedRequest, Request, RequestFailure, StreamItem, invalid_event_id,
};
use super::topics;
use crate::telemetry::{EventLog, Numbered};

/// First id of a stream that cannot continue. A client that names it has been connected before.
const NO_POSITION: &str = "0";

/// Gap of a subscription that is opened again.
const MESSAGES_MISSED: &str =
    "messages that were published since the last connection may have been missed";

/// Gap of a watch of replicated keys that is opened again.
const CHANGES_MISSED: &str =
    "changes since the last connection may have been missed: read the keys again";

/// A stream of events. What it follows ends when it is dropped.
pub(super) struct EventStream {
    source: Source,
    /// True if the client gets ids and notices.
    has_notices: bool,
    /// Notice that precedes the first event.
    gap: Option<StreamItem>,
    _permit: StreamPermit,
}

enum Source {
    Messages(Subscription),
    Keys(KeyChangeStream),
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
    fn open(
        log: &EventLog,
        after: Option<u64>,
        last_id: Option<&str>,
    ) -> Result<(StreamItem, Self), RequestFailure> {
        let resumed = last_id.map(|id| id.parse().map_err(|_no_number| invalid_event_id(id)));
        let last = resumed.transpose()?.or(after).unwrap_or_else(|| log.last());
        let first = StreamItem::message(json!({ "after": last })).with_id(last);
        Ok((first, Self { log: log.clone(), last, waiting: VecDeque::new() }))
    }

    async fn next(&mut self) -> StreamItem {
        loop {
            if let Some(event) = self.waiting.pop_front() {
                self.last = event.sequence;
                let data = serde_json::to_value(&*event).unwrap_or_default();
                return StreamItem::message(data).with_id(event.sequence);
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
        request: AdminRequest,
        permit: StreamPermit,
    ) -> Result<(Value, Self), RequestFailure> {
        let (request, last_id, has_notices) = match request {
            AdminRequest::Basic(request) => (request, None, false),
            AdminRequest::Extended(ExtendedRequest::Follow { request, last_event_id }) => {
                (request, last_event_id.filter(|id| !id.is_empty()), true)
            }
            AdminRequest::Extended(_) => return Err(no_events()),
        };
        let (first, source) = Source::open(about, request, last_id.as_deref(), has_notices).await?;
        let gap = last_id.and_then(|_id| source.gap_of_resumption()).map(StreamItem::gap);
        let stream = Self { source, has_notices, gap, _permit: permit };
        Ok((stream.json(first), stream))
    }

    /// Returns the next event or notice, or `None` if there will be none.
    pub(super) async fn next(&mut self) -> Option<Result<Value, RequestFailure>> {
        if let Some(gap) = self.gap.take() {
            return Some(Ok(self.json(gap)));
        }
        loop {
            match self.source.next().await? {
                Ok(item) if item.notice.is_some() && !self.has_notices => {}
                next => return Some(next.map(|item| self.json(item))),
            }
        }
    }

    fn json(&self, item: StreamItem) -> Value {
        if self.has_notices { item.into_json() } else { item.data }
    }
}

impl Source {
    async fn open(
        NodeContext { mesh, agreement, crdts, events, .. }: &NodeContext,
        request: Request,
        last_id: Option<&str>,
        has_notices: bool,
    ) -> Result<(StreamItem, Self), RequestFailure> {
        Ok(match request {
            Request::Subscribe { pattern, group, last, retained } => {
                let replay = Replay { last, within: None, retained };
                let options = SubscribeOptions { group, replay, ..SubscribeOptions::default() };
                let (first, subscription) = topics::subscribe(mesh, &pattern, &options)?;
                (StreamItem::message(first).with_id(NO_POSITION), Self::Messages(subscription))
            }
            Request::KvWatch { prefix, after } => {
                let kv = agreement.kv.for_new_user();
                let opening = KeyChangeStream::open(&kv, prefix, after, last_id, has_notices);
                let (first, changes) = Box::pin(opening).await?;
                (first, Self::Keys(changes))
            }
            Request::CrdtWatch { bucket, prefix } => {
                let (first, changes) = Box::pin(crdt::watch(crdts, bucket, prefix)).await?;
                (StreamItem::message(first).with_id(NO_POSITION), Self::Replicas(changes))
            }
            Request::ElectionObserve { name } => {
                let (first, observation) = election::observe(&agreement.elections, &name, last_id)?;
                (first, Self::Leader(observation))
            }
            Request::ElectionCampaign { name, ttl_ms } => {
                let (first, campaign) = election::campaign(&agreement.elections, &name, ttl_ms)?;
                (StreamItem::message(first), Self::Campaign(campaign))
            }
            Request::Events { after } => {
                let (first, events) = NodeEvents::open(events, after, last_id)?;
                (first, Self::Node(events))
            }
            _ => return Err(no_events()),
        })
    }

    /// Returns what a client may have missed when it connects again. `None` if the source continues where it was.
    const fn gap_of_resumption(&self) -> Option<&'static str> {
        match self {
            Self::Messages(_) => Some(MESSAGES_MISSED),
            Self::Replicas(_) => Some(CHANGES_MISSED),
            Self::Keys(_) | Self::Leader(_) | Self::Campaign(_) | Self::Node(_) => None,
        }
    }

    async fn next(&mut self) -> Option<Result<StreamItem, RequestFailure>> {
        match self {
            Self::Messages(subscription) => {
                let message = topics::told(subscription.next().await?);
                let id = message.get("sequence").map(Value::to_string);
                Some(Ok(StreamItem { id, ..StreamItem::message(message) }))
            }
            Self::Keys(changes) => Some(changes.next().await),
            Self::Replicas(changes) => changes.next().await,
            Self::Leader(observation) => Some(election::next(observation).await),
            Self::Campaign(campaign) => campaign.next().await.map(Ok),
            Self::Node(events) => Some(Ok(events.next().await)),
        }
    }
}

fn no_events() -> RequestFailure {
    RequestFailure::wrong("this request has a single response and no events")
}
