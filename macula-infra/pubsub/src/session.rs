//! Frames of pub/sub over one connection.

use std::mem::size_of;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use macula_core::topic::Topic;
use macula_core::wire::{Frame, Limits};
use macula_infra_calls::trace;
use macula_infra_peers::access::{Action, Principal, ProtectedResource};
use macula_infra_peers::link::{ConnectionHandler, PeerConnection, ProtocolHandler, unsupported};
use macula_infra_peers::outbound::read_long_body;
use macula_infra_transport::Closed;
use macula_infra_transport::lane::{BodyReader, Lane};
use macula_infra_transport::memory::{MemoryPermit, MemoryPurpose};

use super::client::PubSub;
use super::proto::api::Input;
use super::proto::ids::SessionId;
use super::proto::message::{FlowEntry, InterestState, RoutedMessage, SessionMessage};
use super::proto::retained::ReplicaMessage;
use super::proto::state::OTHER_REALM;
use super::shared::Shared;
use super::{metrics, wire};

/// Maximum ratio of a message's size in memory to its encoded size. Batches are counted separately.
const SIZE_RATIO_MAX: usize = 4;

/// Handler of pub/sub frames for all connections.
#[derive(Debug, Clone)]
pub struct PubSubService(pub PubSub);

impl ProtocolHandler for PubSubService {
    fn first_kind(&self) -> u8 {
        wire::FIRST_KIND
    }

    fn open(&self, link: &Arc<PeerConnection>) -> Arc<dyn ConnectionHandler> {
        let shared = Arc::clone(&self.0.0);
        let is_participant = is_participant(&shared, link);
        if is_participant {
            shared.connected(link.node());
        }
        Arc::new(PubSubLinkHandler { shared, is_participant })
    }
}

/// Receiver of the pub/sub frames of one connection.
#[derive(Debug)]
struct PubSubLinkHandler {
    shared: Arc<Shared>,
    /// Set if the peer is trusted and of this realm. Frames of other peers are ignored.
    is_participant: bool,
}

impl PubSubLinkHandler {
    /// Processes a frame, if there is memory for it. Frames of other realms are only audited, with their
    /// action and topic. Those of untrusted peers are ignored.
    ///
    /// The actor's inbox counts inputs, and one input may hold a message of 1 MiB. So each message holds
    /// its memory until the actor has processed it. A message without memory is dropped, as the network
    /// could drop it. Sessions and broadcasts detect the loss and send the message again.
    fn receive(
        &self,
        link: &PeerConnection,
        frame: &Frame,
        body: &[u8],
        limits: &Limits,
        permit: Option<MemoryPermit>,
    ) {
        if !self.is_participant && self.shared.access.is_of_this_realm(link.peer()) {
            return;
        }
        let take = || link.memory().try_take(MemoryPurpose::Message, body.len()).ok();
        let Some(mut permit) = permit.or_else(take) else { return count_refused("no_room") };
        let message = wire::decode(frame.kind, body, limits);
        if !self.is_participant {
            let (action, name) = message.as_ref().map_or((Action::Publish, ""), audit_subject);
            return self.shared.access.audit_denial(link.node(), action, name, OTHER_REALM);
        }
        match message {
            Ok(mut message) => {
                if permit.resize(size(&message, body.len())).is_err() {
                    return count_refused("no_room");
                }
                authorize(&self.shared, link, &mut message);
                trace_arrival(&message);
                let (from, session, permit) = (link.node(), SessionId(frame.id), Some(permit));
                self.shared.actor.send(Input::Received { from, session, message, permit });
            }
            Err(error) => {
                count_refused("malformed");
                tracing::warn!(peer = link.node().short(), %error, "dropped invalid pub/sub message");
            }
        }
    }
}

/// Estimates the size of a message in memory.
fn size(message: &SessionMessage, bytes: usize) -> usize {
    match message {
        // Many short messages take fewer bytes on the wire than in memory.
        SessionMessage::Batch(batch) => {
            let count: usize = batch.entries.iter().map(FlowEntry::count).sum();
            bytes + count * size_of::<FlowEntry>()
        }
        _ => bytes.saturating_mul(SIZE_RATIO_MAX),
    }
}

/// Records the arrival of messages in their traces.
fn trace_arrival(message: &SessionMessage) {
    // After `tracing::enabled!`, a layer whose filter has refused the level would drop the thread's next event.
    if tracing::level_filters::LevelFilter::current() < tracing::Level::DEBUG {
        return;
    }
    let SessionMessage::Batch(batch) = message else { return };
    for entry in &batch.entries {
        if let FlowEntry::Message(RoutedMessage { topic, trace: Some(trace), .. }) = entry {
            let span = tracing::debug_span!(
                "receive",
                otel.kind = "consumer",
                %topic,
                trace = trace::id(trace)
            );
            trace::continues(&span, Some(trace));
            span.in_scope(|| tracing::debug!("received"));
        }
    }
}

/// Returns `true` if messages are exchanged with a peer.
fn is_participant(shared: &Shared, link: &PeerConnection) -> bool {
    link.peer().trusted && shared.access.is_of_this_realm(link.peer())
}

/// Applies the access rules to a message from a peer. Publications without permission are marked.
/// Forbidden subscriptions are removed, and the peer is notified.
fn authorize(shared: &Shared, link: &PeerConnection, message: &mut SessionMessage) {
    let subject = Principal::peer(link.peer());
    let is_forbidden = |action, pattern: &str| {
        let resource = ProtectedResource::Dotted(pattern);
        let is_forbidden = shared.access.authorize(subject, action, resource).is_err();
        if is_forbidden {
            count_refused("forbidden");
        }
        is_forbidden
    };
    match message {
        SessionMessage::Batch(batch) => {
            // Most messages of a batch are of one topic, which is checked once.
            let mut last: Option<(Topic, bool)> = None;
            for entry in &mut batch.entries {
                let FlowEntry::Message(message) = entry else { continue };
                let known = last.take().filter(|(topic, _)| *topic == message.topic);
                let (topic, forbidden) = known.unwrap_or_else(|| {
                    (message.topic.clone(), is_forbidden(Action::Publish, message.topic.as_str()))
                });
                message.is_forbidden = forbidden;
                last = Some((topic, forbidden));
            }
        }
        SessionMessage::Interest(update) => {
            let entries = update.entries.iter_mut();
            for entry in entries.filter(|entry| entry.state != InterestState::Gone) {
                if is_forbidden(Action::Subscribe, entry.pattern.as_str()) {
                    entry.state = InterestState::Gone;
                    update.forbidden.push(entry.pattern.clone());
                }
            }
        }
        SessionMessage::TreeInvite(invite) => {
            invite.is_forbidden = is_forbidden(Action::Publish, invite.topic.as_str());
        }
        SessionMessage::TreeMessage { tree, is_forbidden: forbidden, .. } => {
            // Tree members receive the messages, so they need the right to subscribe. The publisher
            // does not. A tree of an unknown topic has no members yet.
            let topic = shared.trees.lock().get(tree).cloned();
            let may = |topic: Topic| !is_forbidden(Action::Subscribe, topic.as_str());
            *forbidden = link.node() != tree.publisher && !topic.is_some_and(may);
        }
        SessionMessage::Retained(ReplicaMessage::Want { topics, forbidden }) => {
            let topics = topics.iter();
            let denied = topics.filter(|topic| is_forbidden(Action::Subscribe, topic.as_str()));
            *forbidden = denied.cloned().collect();
        }
        SessionMessage::Retained(ReplicaMessage::Value(value)) => {
            value.is_forbidden = is_forbidden(Action::Publish, value.topic.as_str());
        }
        SessionMessage::Replay(request)
            if is_forbidden(Action::Subscribe, request.pattern.as_str()) =>
        {
            (request.last, request.age_max_ms, request.retained) = (None, None, false);
        }
        _ => {}
    }
}

/// Returns the action that a message requests, and the topic or prefix if the message contains one.
fn audit_subject(message: &SessionMessage) -> (Action, &str) {
    fn first<T>(all: &[T], name: impl FnOnce(&T) -> &str) -> &str {
        all.first().map(name).unwrap_or_default()
    }
    match message {
        SessionMessage::InterestRequest { prefixes } => {
            (Action::Publish, first(prefixes, |prefix| prefix))
        }
        SessionMessage::TreeInvite(invite) => (Action::Publish, invite.topic.as_str()),
        SessionMessage::Batch(batch) => {
            let topic = batch.entries.iter().find_map(|entry| match entry {
                FlowEntry::Message(message) => Some(message.topic.as_str()),
                _ => None,
            });
            (Action::Publish, topic.unwrap_or_default())
        }
        SessionMessage::Forbidden { patterns } => {
            (Action::Publish, first(patterns, |pattern| pattern.as_str()))
        }
        SessionMessage::Retained(ReplicaMessage::Value(value)) => {
            (Action::Publish, value.topic.as_str())
        }
        SessionMessage::Retained(ReplicaMessage::Want { topics, .. }) => {
            (Action::Subscribe, first(topics, |topic| topic.as_str()))
        }
        SessionMessage::NewPrefixes { prefixes } => {
            (Action::Subscribe, first(prefixes, |prefix| prefix))
        }
        SessionMessage::Interest(update) => {
            (Action::Subscribe, first(&update.entries, |entry| entry.pattern.as_str()))
        }
        SessionMessage::Replay(request) => (Action::Subscribe, request.pattern.as_str()),
        SessionMessage::Welcome { .. }
        | SessionMessage::Report { .. }
        | SessionMessage::Reset
        | SessionMessage::Refused { .. } => (Action::Subscribe, ""),
        _ => (Action::Publish, ""),
    }
}

pub(super) fn count_refused(reason: &'static str) {
    ::metrics::counter!(metrics::REFUSED, "reason" => reason).increment(1);
}

impl ConnectionHandler for PubSubLinkHandler {
    fn frame(&self, link: &Arc<PeerConnection>, _lane: Lane, frame: Frame) {
        if wire::KINDS.contains(&frame.kind) {
            self.receive(link, &frame, &frame.body, link.limits(), None);
        } else {
            unsupported(link, &frame);
        }
    }

    fn bulk(
        self: Arc<Self>,
        link: Arc<PeerConnection>,
        header: Frame,
        body: BodyReader,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if !wire::KINDS.contains(&header.kind) {
                return;
            }
            if !self.is_participant {
                return self.receive(&link, &header, &[], link.limits(), None);
            }
            if let Some((body, permit)) = read_long_body(&link, &header, body, wire::LEN_MAX).await
            {
                self.receive(&link, &header, &body, &Limits::for_body(wire::LEN_MAX), Some(permit));
            }
        })
    }

    fn closed(&self, link: &Arc<PeerConnection>, _closed: &Closed) {
        if self.is_participant {
            self.shared.disconnected(link.node());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::mem::size_of;

    use macula_core::identity::Keypair;

    use super::{Action, audit_subject, size};
    use crate::message::{Priority, Qos};
    use crate::proto::broadcast::TreeInvite;
    use crate::proto::ids::{FlowId, SubId};
    use crate::proto::message::{
        FlowBatch, FlowEntry, InterestEntry, InterestKey, InterestState, InterestUpdate,
        ReplayRequest, RoutedMessage, SessionMessage,
    };
    use crate::proto::retained::{ReplicaMessage, RetainedValue};

    #[test]
    fn message_size_has_overhead_of_short_messages() {
        let flow = FlowId::of(Priority::Normal, Qos::AtMostOnce);
        let entries = vec![FlowEntry::ReplayEnd(SubId(1)); 512];
        let batch = SessionMessage::Batch(FlowBatch { flow, first: 0, known: 0, entries });
        assert_eq!(size(&batch, 600), 600 + 512 * size_of::<FlowEntry>());
        assert_eq!(size(&SessionMessage::Bye, 100), 400);
        assert_eq!(size(&SessionMessage::Bye, usize::MAX), usize::MAX);
    }

    #[test]
    fn audit_names_topic_of_refused_publisher() {
        let topic = || "a.b".parse().unwrap();
        let (more, target, version, trace, is_forbidden) = <_>::default();
        let message = RoutedMessage {
            topic: topic(),
            sequence: 1,
            payload: "x".into(),
            more,
            target,
            version,
            trace,
            is_forbidden,
        };
        let entries = vec![FlowEntry::ReplayEnd(SubId(1)), FlowEntry::Message(message)];
        let (number, incarnation, from, lost, contacts) = <_>::default();
        let invite =
            TreeInvite { number, incarnation, topic: topic(), from, lost, contacts, is_forbidden };
        let (at, payload, qos, priority, left_ms, withheld, is_offered) = <_>::default();
        let by = Keypair::from_seed([1; 32]).node_id();
        let value = RetainedValue {
            topic: topic(),
            at,
            by,
            payload,
            qos,
            priority,
            left_ms,
            withheld,
            is_offered,
            is_forbidden,
        };
        let flow = FlowId::of(priority, qos);
        for message in [
            SessionMessage::InterestRequest { prefixes: vec!["a.b".into(), "c".into()] },
            SessionMessage::TreeInvite(invite),
            SessionMessage::Batch(FlowBatch { flow, first: 0, known: 0, entries }),
            SessionMessage::Forbidden { patterns: vec!["a.b".parse().unwrap()] },
            SessionMessage::Retained(ReplicaMessage::Value(value)),
        ] {
            assert_eq!(audit_subject(&message), (Action::Publish, "a.b"), "{message:?}");
        }
    }

    #[test]
    fn audit_names_pattern_of_refused_subscriber() {
        let pattern = || "a.b".parse().unwrap();
        let key = InterestKey { pattern: pattern(), group: None };
        let entries = vec![InterestEntry::new(key, InterestState::Open)];
        let (version, replaced, has_more, forbidden) = <_>::default();
        let update = InterestUpdate { version, replaced, entries, has_more, forbidden };
        let topics = vec!["a.b".parse().unwrap()];
        for message in [
            SessionMessage::Interest(update),
            SessionMessage::Replay(ReplayRequest::new(SubId(1), pattern(), <_>::default(), 1)),
            SessionMessage::Retained(ReplicaMessage::Want { topics, forbidden: Vec::new() }),
        ] {
            assert_eq!(audit_subject(&message), (Action::Subscribe, "a.b"), "{message:?}");
        }
        assert_eq!(audit_subject(&SessionMessage::Reset), (Action::Subscribe, ""));
    }
}
