//! Frames of pub/sub over one connection.

use std::mem::size_of;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use macula_core::wire::{Frame, Limits, MessageKind};
use macula_infra_calls::trace;
use macula_infra_peers::access::{
    Action, Authorizer, AuthorizerInternals as _, Principal, ProtectedResource,
};
use macula_infra_peers::link::{ConnectionHandler, PeerConnection, ProtocolHandler, SenderRight};
use macula_infra_peers::outbound::read_long_body;
use macula_infra_transport::Closed;
use macula_infra_transport::lane::{BodyReader, Lane};
use macula_infra_transport::memory::{MemoryPermit, MemoryPurpose};

use super::client::PubSub;
use super::proto::api::Input;
use super::proto::ids::SessionId;
use super::proto::message::{FlowEntry, RoutedMessage, SessionMessage};
use super::proto::retained::ReplicaMessage;
use super::proto::rights::{SubscriptionRights, authorize};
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

    fn kinds(&self) -> &'static [(MessageKind, SenderRight)] {
        &wire::KINDS
    }

    fn open(&self, link: &Arc<PeerConnection>) -> Arc<dyn ConnectionHandler> {
        let shared = Arc::clone(&self.0.0);
        let is_participant = link.peer().trusted && shared.access.is_of_this_realm(link.peer());
        if is_participant {
            shared.access.remember(link.peer());
            shared.connected(link.node());
        }
        Arc::new(PubSubLinkHandler { shared, is_participant })
    }
}

/// Receiver of the pub/sub frames of one connection.
#[derive(Debug)]
struct PubSubLinkHandler {
    shared: Arc<Shared>,
    /// Set if the peer is trusted and of this realm. Only such a peer counts as connected.
    is_participant: bool,
}

impl PubSubLinkHandler {
    /// Processes a frame, if there is memory for it.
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
        let take = || link.memory().try_take(MemoryPurpose::Message, body.len()).ok();
        let Some(mut permit) = permit.or_else(take) else { return count_refused("no_room") };

        let mut message = match wire::decode(frame.kind, body, limits) {
            Ok(message) => message,
            Err(error) => {
                count_refused("malformed");
                if link.may_log() {
                    tracing::warn!(peer = link.node().short(), %error, "dropped invalid pub/sub message");
                }
                return;
            }
        };
        if permit.resize(size(&message, body.len())).is_err() {
            return count_refused("no_room");
        }

        let is_interest = matches!(message, SessionMessage::Interest(_));
        let changes = is_interest.then(|| self.shared.access.rule_changes());
        self.authorize(link, &mut message);
        if let SessionMessage::Refused { reason } = &message
            && link.may_log()
        {
            tracing::warn!(
                peer = link.node().short(),
                why = reason,
                "peer refused the messages of this node"
            );
        }

        if message.has_publications() {
            link.mark_needed();
        }
        trace_arrival(&message);
        self.shared.actor.send(Input::Received {
            from: link.node(),
            session: SessionId(frame.id),
            message,
            permit: Some(permit),
        });

        // If the rules have changed since the check, the actor may have applied the change before it got these interests.
        if changes.is_some_and(|changes| changes.has_changed().unwrap_or(false)) {
            self.shared.actor.send(rules_changed(&self.shared.access));
        }
    }

    /// Applies the access rules to a message, and audits the denials.
    fn authorize(&self, link: &PeerConnection, message: &mut SessionMessage) {
        let shared = &self.shared;
        let peer = Principal::peer(link.peer());
        let is_forbidden = |action, name: &str| {
            let decided = shared.access.authorize(peer, action, ProtectedResource::Dotted(name));
            decided.inspect_err(|_| count_refused("forbidden")).is_err()
        };
        authorize(link.node(), message, is_forbidden, |tree| {
            shared.trees.lock().get(&tree).cloned()
        });
    }
}

/// Returns the input that makes the actor check the subscriptions of other nodes again.
pub(super) fn rules_changed(access: &Authorizer) -> Input {
    let access = access.clone();
    let rights = SubscriptionRights(Box::new(move |node, pattern| {
        access.allows(node, Action::Subscribe, ProtectedResource::Dotted(pattern.as_str()))
    }));
    Input::RulesChanged { rights }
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
        self.receive(link, &frame, &frame.body, link.limits(), None);
    }

    fn bulk(
        self: Arc<Self>,
        link: Arc<PeerConnection>,
        header: Frame,
        body: BodyReader,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if let Some((body, permit)) = read_long_body(&link, &header, body, wire::LEN_MAX).await
            {
                self.receive(&link, &header, &body, &Limits::for_body(wire::LEN_MAX), Some(permit));
            }
        })
    }

    /// Audits a frame of another realm, with its action and topic.
    fn refused(&self, link: &PeerConnection, frame: &Frame) {
        if !self.shared.access.is_of_this_realm(link.peer()) {
            let message = wire::decode(frame.kind, &frame.body, link.limits());
            let (action, name) = message.as_ref().map_or((Action::Publish, ""), audit_subject);
            self.shared.access.audit_denial(link.node(), action, name, OTHER_REALM);
        }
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
