//! The supervised actor of pub/sub: runs the state machine, and carries out its outputs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::driver::{
    Effects, InputQueue, InputQueueInternals as _, MachineActor, MachineParts, Wake,
};
use macula_core::identity::NodeId;
use macula_core::metrics::gauge_value;
use macula_core::path::InvalidId;
use macula_core::random::SeededRng;
use macula_core::stopping::{DrainHold, DrainSignal};
use macula_core::supervision::{Start, Worker};
use macula_infra_peers::access::AuthorizerInternals as _;
use macula_infra_peers::actor_inbox::AttachGuard;
use macula_infra_peers::outbound::{ContentKey, FrameSender, OutgoingFrame};
use macula_infra_transport::contact::Contact;
use macula_infra_transport::lane::Lane;
use ractor::Actor;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::client::{ORPHANS_HOLD, PubSub};
use super::message::{DeadLetter, DeliveryReport, DropReason, Priority};
use super::proto::api::{Input, Output, PossibleLoss, PubSubIdentity, ReceivedJob, UnsentMessage};
use super::proto::broadcast::PlumtreeMessage;
use super::proto::event_run::EventRun;
use super::proto::ids::{FlowId, PublisherIncarnation, SessionId, SubId, Ticket};
use super::proto::message::{DeliveryFailure, SessionMessage};
use super::proto::receipt::ReaderReceipt;
use super::proto::retained::ReplicaMessage;
use super::proto::rights::TopicRights;
use super::proto::sharding::CROWDED_AT;
use super::proto::state::PubSubState;
use super::session::{count_refused, rules_changed};
use super::shared::Shared;
use super::subscriber::SubscriberState;
use super::{metrics, wire};

/// Maximum number of queued inputs. Publishers wait if the inbox is full. Input from other nodes is
/// dropped, as the network could drop it.
const INBOX_LEN_MAX: usize = 65_536;

/// Upper bound of the sequence numbers that the actor assigns in one turn.
const TURN_MESSAGES_MAX: u64 = 1 << 32;

/// Maximum number of concurrent prefix lookups.
const LOOKUPS_MAX: usize = 64;

/// Maximum number of concurrent lookups by which a node counts the subscribers at its own keys. No
/// publisher waits for these.
const COUNTS_MAX: usize = 4;

/// Timeout of a directory lookup.
const FIND_TIMEOUT: Duration = Duration::from_secs(10);

/// Components of the actor.
#[expect(missing_debug_implementations, reason = "the parts only go to `worker`")]
pub struct PubSubParts {
    /// Handle that the actor serves.
    pub pubsub: PubSub,
    /// Sender of frames to other nodes.
    pub frames: FrameSender,
    /// Incarnation of the node.
    pub incarnation: u64,
    /// Returns `true` if the node is alone and has no seeds.
    pub is_alone: IsAlone,
}

/// Function that returns `true` if the node is in no mesh and has no seeds to join one.
pub(crate) type IsAlone = Arc<dyn Fn() -> bool + Send + Sync>;

/// Returns the pub/sub worker. `entropy` creates the RNG of each incarnation.
///
/// # Errors
///
/// Never: the worker's id is valid.
pub fn worker(
    parts: PubSubParts,
    entropy: impl Fn() -> SeededRng + Send + Sync + 'static,
) -> Result<Worker<impl Actor<Msg = Wake>>, InvalidId> {
    Worker::with("pubsub", move |_: &_| {
        let PubSubParts { pubsub, frames, incarnation, is_alone } = &parts;
        let shared = Arc::clone(&pubsub.0);
        let inbox = InputQueue::batching(INBOX_LEN_MAX);

        let actor = shared.incarnations.fetch_add(1, Ordering::Relaxed) + 1;
        // Skips the sequence numbers that a crashed actor may have used in its last turn.
        let skip = if actor > 1 { TURN_MESSAGES_MAX } else { 0 };
        let node = shared.exceeded.load(Ordering::Relaxed).max(*incarnation);
        let access = shared.access.clone();
        let identity = PubSubIdentity {
            node: shared.node,
            key: shared.access.keypair().clone(),
            incarnation: PublisherIncarnation { node, actor },
            realm: shared.realm,
            sequence: shared.sequence.fetch_add(skip, Ordering::Relaxed) + skip,
            epoch: (TokioClock.now(), TokioClock.since_epoch()),
            config: shared.config,
            rights: TopicRights(Box::new(move |node, action, name| {
                access.allows_any(node, action, name)
            })),
        };

        // A restarted actor needs different session ids.
        let entropy = SeededRng::from_seed(entropy().next_u64().wrapping_add(actor));
        shared.trees.lock().clear();
        let machine = PubSubState::new(identity, Arc::clone(&shared.archive), entropy);

        // Changes of connections and subscriptions are sent under these locks. So the new actor
        // gets each one exactly once: either below, or as a later input.
        let connections = shared.connections.lock();
        let subscribers = shared.subscribers.lock();
        let mut tasks = JoinSet::new();
        tasks.spawn(follow_drain(shared.host.drain.clone(), inbox.clone()));
        tasks.spawn(follow_rules(Arc::clone(&shared), inbox.clone()));
        let (attached, lost) = shared.publishers.restart(|| shared.actor.attach(&inbox));
        // Readers notify the actor only of the first receipt in the queue.
        inbox.push_unbounded(Input::Receipts { queue: shared.receipts.clone() });
        for subscriber in subscribers.values() {
            subscriber.register(&shared.actor);
        }
        drop(subscribers);
        // The rules may have changed while no actor ran.
        shared.apply_rules();
        for (prefix, depth) in shared.depths() {
            inbox.push_unbounded(Input::Announced { prefix, depth: Some(depth) });
        }
        for (&node, &count) in connections.iter() {
            for _ in 0..count {
                inbox.push_unbounded(Input::Connected { node });
            }
        }
        drop(connections);

        shared.reopen(lost);
        shared.publishers.turn.notify_waiters();

        let effects = PubSubEffects {
            shared,
            frames: frames.clone(),
            is_alone: Arc::clone(is_alone),
            events: BTreeMap::new(),
            tasks,
            hold: None,
            orphans: Vec::new(),
            unclaimed: BTreeMap::new(),
            lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
            counts: Arc::new(Semaphore::new(COUNTS_MAX)),
            gauges: TurnGauges::new(),
            _attached: attached,
        };
        let parts = MachineParts::new(machine, effects, TokioClock, inbox);
        Ok(Start::Run(MachineActor::default(), parts))
    })
}

/// Notifies the actor of each beginning and cancellation of a drain.
async fn follow_drain(signal: DrainSignal, inbox: InputQueue<Input>) {
    loop {
        signal.begun().await;
        inbox.push_unbounded(Input::Draining { is_draining: true });
        signal.cancelled().await;
        inbox.push_unbounded(Input::Draining { is_draining: false });
    }
}

/// Returns a task that applies each change of the access rules from now on.
fn follow_rules(shared: Arc<Shared>, inbox: InputQueue<Input>) -> impl Future<Output = ()> {
    let mut changes = shared.access.rule_changes();
    async move {
        while changes.changed().await.is_ok() {
            shared.apply_rules();
            inbox.push_unbounded(rules_changed(&shared.access));
        }
    }
}

/// Handler of the outputs of the state machine.
pub(crate) struct PubSubEffects {
    shared: Arc<Shared>,
    frames: FrameSender,
    is_alone: IsAlone,
    /// Events for subscriptions, delivered at the end of the turn.
    events: BTreeMap<SubId, (Arc<SubscriberState>, Vec<EventRun>)>,
    /// Running directory lookups, and tasks for drains and orphaned jobs, aborted when the actor ends.
    tasks: JoinSet<()>,
    /// Hold of a drain, while the state machine has work for it.
    hold: Option<DrainHold>,
    /// Jobs that this node publishes again at the end of the turn.
    orphans: Vec<ReceivedJob>,
    /// Number of jobs that were dropped in this turn, by their group without members.
    unclaimed: BTreeMap<Option<String>, u64>,
    /// Limit of concurrent lookups for publishers.
    lookups: Arc<Semaphore>,
    /// Limit of concurrent lookups that count subscribers.
    counts: Arc<Semaphore>,
    gauges: TurnGauges,
    _attached: AttachGuard<Input>,
}

/// Gauges that each turn sets.
struct TurnGauges {
    subscriptions: ::metrics::Gauge,
    archive_bytes: ::metrics::Gauge,
    senders: ::metrics::Gauge,
    receivers: ::metrics::Gauge,
}

impl TurnGauges {
    fn new() -> Self {
        Self {
            subscriptions: ::metrics::gauge!(metrics::SUBSCRIPTIONS),
            archive_bytes: ::metrics::gauge!(metrics::ARCHIVE_BYTES),
            senders: ::metrics::gauge!(metrics::SESSIONS, "end" => "publisher"),
            receivers: ::metrics::gauge!(metrics::SESSIONS, "end" => "subscriber"),
        }
    }
}

fn warn_of_loss(node: NodeId, loss: PossibleLoss) {
    let node = node.short();
    match loss {
        PossibleLoss::Deletions => tracing::warn!(
            node,
            "deleted retained values can return with a node that was away for more deletions than this node remembers: restart that node, or delete the values again. To remember more, raise `kept_topics_max` and `kept_len_max`"
        ),
        PossibleLoss::FirstMessages => tracing::warn!(
            node,
            "lost a publisher before its first message arrived: subscriptions may have missed messages without a gap notice"
        ),
    }
}

/// Returns the lane of a flow.
fn lane_of(flow: FlowId) -> Lane {
    match flow.priority() {
        Priority::Urgent | Priority::High => Lane::PubsubHigh,
        Priority::Normal => Lane::PubsubNormal,
        Priority::Low => Lane::PubsubLow,
    }
}

/// Returns the lane of a message.
fn lane(message: &SessionMessage) -> Lane {
    match message {
        SessionMessage::Batch(batch) => lane_of(batch.flow),
        SessionMessage::Report { .. } | SessionMessage::Interest(_) | SessionMessage::Replay(_) => {
            Lane::PubsubHigh
        }
        SessionMessage::TreeMessage { tree, .. } => lane_of(tree.flow()),
        _ => Lane::Control,
    }
}

/// Returns the identity of a message that can be long, and that is repeated until it has arrived.
fn content(session: SessionId, message: &SessionMessage) -> Option<ContentKey> {
    match message {
        // A repeated batch may have further entries, and is then no copy.
        SessionMessage::Batch(batch) => {
            let count: usize = batch.entries.iter().map(|entry| entry.count()).sum();
            Some(ContentKey::of((session, batch.flow, batch.first, count)))
        }
        SessionMessage::TreeMessage {
            tree,
            message: PlumtreeMessage::Gossip { sequence, .. },
            ..
        } => Some(ContentKey::of((tree, sequence))),
        SessionMessage::Retained(ReplicaMessage::Value(value)) => {
            Some(ContentKey::of((&value.topic, value.at, value.by, value.is_offered)))
        }
        _ => None,
    }
}

impl PubSubEffects {
    fn send(&self, to: NodeId, session: SessionId, message: &SessionMessage) {
        let (kind, body) = match wire::encode(message) {
            Ok(encoded) => encoded,
            Err(error) => return tracing::error!(%error, "failed to encode a pub/sub message"),
        };

        let unsent_kind = UnsentMessage::of(message);
        let actor = self.shared.actor.clone();
        let unsent = Box::new(move || {
            actor.send_unbounded(Input::Unsent { to, session, kind: unsent_kind });
        });

        let content = content(session, message);
        let frame =
            OutgoingFrame { lane: lane(message), kind, id: session.0, body, content, unsent };
        self.frames.send(&Contact::new(to, []), frame);
        if message.has_publications() {
            self.frames.pool().mark_needed(to);
        }
    }

    /// Updates the state and the new events of a subscription, unless it has ended meanwhile.
    fn update(&mut self, to: SubId, update: impl FnOnce(&SubscriberState, &mut Vec<EventRun>)) {
        if !self.events.contains_key(&to) {
            let subscriber = self.shared.subscribers.lock().get(&to).cloned();
            let Some(subscriber) = subscriber else { return };
            self.events.insert(to, (subscriber, Vec::new()));
        }

        if let Some((subscriber, events)) = self.events.get_mut(&to) {
            update(subscriber, events);
        }
    }

    /// Delivers the events of this turn.
    fn deliver(&mut self) {
        for (subscriber, mut events) in std::mem::take(&mut self.events).into_values() {
            if !subscriber.acknowledges.load(Ordering::Relaxed) {
                events.iter_mut().for_each(|run| self.acknowledge(subscriber.id, run));
            }
            if let Some(freed) = subscriber.push(events) {
                self.shared.actor.send_unbounded(Input::Consumed { id: subscriber.id, freed });
            }
        }
    }

    /// Reports messages as delivered, in place of their reader.
    fn acknowledge(&self, sub: SubId, run: &mut EventRun) {
        if let Some(ticket) = run.ticket.take() {
            let count = u64::try_from(run.count()).unwrap_or(u64::MAX);
            self.shared.receipt(ReaderReceipt { sub, ticket, count, failure: None });
        }
    }

    /// Removes the tasks that have ended, which a `JoinSet` keeps until they are joined.
    fn remove_ended_tasks(&mut self) {
        while self.tasks.try_join_next().is_some() {}
    }

    /// Publishes the orphaned jobs of this turn again. A drain and a stop wait for that.
    fn adopt_jobs(&mut self) {
        let jobs = std::mem::take(&mut self.orphans);
        if jobs.is_empty() {
            return;
        }

        self.remove_ended_tasks();
        let hold = self.shared.host.drain.hold(ORPHANS_HOLD);
        let pubsub = PubSub(Arc::clone(&self.shared));
        self.tasks.spawn(async move {
            for job in jobs {
                pubsub.adopt(job).await;
            }
            drop(hold);
        });
    }

    /// Gives back the jobs of a subscription that its reader has not taken.
    fn recall(&mut self, sub: SubId, tickets: &[Ticket]) {
        // A job can be recalled only from the queue, so the events of this turn go there first.
        self.deliver();
        let subscriber = self.shared.subscribers.lock().get(&sub).cloned();
        let Some(subscriber) = subscriber else { return };
        let (tickets, freed) = subscriber.recall(tickets);

        let failure = Some(DeliveryFailure::Returned);
        for ticket in tickets {
            self.shared.receipt(ReaderReceipt { sub, ticket, count: 1, failure });
        }
        self.shared.actor.send_unbounded(Input::Consumed { id: sub, freed });
    }

    fn dead_letter(&mut self, letter: DeadLetter) {
        let DeadLetter { message, group, reason } = &letter;
        // A group without members loses all its jobs at once.
        if *reason == DropReason::Unsubscribed {
            *self.unclaimed.entry(group.clone()).or_default() += 1;
        } else {
            let topic = &message.topic;
            let sequence = message.sequence;
            let reason = reason.name();
            tracing::warn!(%topic, sequence, group, reason, "gave up a message that no subscriber handled");
        }

        self.shared.add_dead_letter(letter);
    }

    fn find(&mut self, prefix: Arc<str>, max: usize, inbox: &InputQueue<Input>) {
        self.remove_ended_tasks();

        let directory = Arc::clone(&self.shared.directory);
        let inbox = inbox.clone();
        let is_alone = Arc::clone(&self.is_alone);
        let is_for_publisher = max > CROWDED_AT;
        let limit = Arc::clone(if is_for_publisher { &self.lookups } else { &self.counts });

        self.tasks.spawn(async move {
            // The semaphore is never closed.
            let _permit = limit.acquire().await;
            let found = tokio::time::timeout(FIND_TIMEOUT, directory.find(&prefix, max)).await;
            let nodes = match found {
                Ok(Ok(found)) => Some(found.into_iter().map(|provider| provider.node).collect()),
                // A node without a mesh has no other subscribers, so the lookup is complete.
                Ok(Err(_error)) if is_alone() => Some(Vec::new()),
                Ok(Err(error)) => {
                    tracing::debug!(%prefix, %error, "subscriber lookup failed");
                    None
                }
                Err(_elapsed) => None,
            };

            inbox.push_unbounded(Input::Found { prefix, nodes });
        });
    }
}

impl Drop for PubSubEffects {
    fn drop(&mut self) {
        // A turn that was cut off by a panic has reported them as delivered.
        self.deliver();
    }
}

impl Effects<PubSubState> for PubSubEffects {
    fn apply(&mut self, _now: Instant, output: Output, inbox: &InputQueue<Input>) {
        match output {
            Output::Send { to, session, message } => self.send(to, session, &message),
            Output::TakeMessages => {
                let queue = &self.shared.publishers.queue;
                if queue.take(|messages| inbox.push_unbounded(Input::Publish { messages })) {
                    inbox.push_unbounded(Input::MessagesQueued);
                }
            }
            Output::Deliver { to, events: new } => {
                self.update(to, |_, events| match events.len() {
                    0 => *events = new,
                    _ => events.extend(new),
                });
            }
            Output::Find { prefix, max } => self.find(prefix, max, inbox),
            Output::Announce { prefix, depth } => self.shared.set_depth(&prefix, depth),
            Output::Subscribers { topic, audience } => {
                self.shared.publishers.set_subscribers(topic, audience);
            }
            Output::Dormant { topic } => self.shared.publishers.set_dormant(topic),
            // At the limit of topics, the value is served once its topic is published to.
            Output::Adopted { topic } => drop(self.shared.publishers.open(&topic)),
            Output::Recall { from, tickets } => self.recall(from, &tickets),
            Output::Orphan(job) => self.orphans.push(job),
            Output::DeadLetter(letter) => self.dead_letter(*letter),
            Output::Report { topic, report, freed } => {
                count_outcomes(&report);
                self.shared.publishers.add_report(topic, &report, freed);
            }
            Output::Replayed { to, publisher, replayed } => {
                self.update(to, |subscriber, _| subscriber.set_replayed(publisher, replayed));
            }
            Output::PendingGaps { to, gaps } => {
                self.update(to, |subscriber, _| subscriber.set_gaps(gaps));
            }
            Output::Tree { id, topic } => {
                let mut trees = self.shared.trees.lock();
                match topic {
                    Some(topic) => drop(trees.insert(id, topic)),
                    None => drop(trees.remove(&id)),
                }
            }
            Output::Warning { node, loss } => warn_of_loss(node, loss),
            Output::Misbehaved { peer, reason } => {
                count_refused("offence");
                if self.frames.may_log(peer) {
                    tracing::warn!(
                        peer = peer.short(),
                        why = reason,
                        "peer violated the pub/sub protocol"
                    );
                }
            }
        }
    }

    fn observe(&mut self, state: &PubSubState) {
        self.adopt_jobs();
        if state.holds_drain() != self.hold.is_some() {
            self.hold = state.holds_drain().then(|| self.shared.host.drain.hold("pubsub"));
        }

        self.deliver();
        for (group, count) in std::mem::take(&mut self.unclaimed) {
            tracing::warn!(group, count, "dropped the jobs of a queue group that has no member");
        }

        self.shared.has_handed_over.store(state.has_handed_over(), Ordering::Release);
        self.shared.sequence.store(state.sequence(), Ordering::Relaxed);
        self.shared.publishers.turn.notify_waiters();

        let (senders, receivers) = state.sessions();
        let archive_bytes = self.shared.archive.lock().len();
        self.gauges.subscriptions.set(gauge_value(state.subscriptions()));
        self.gauges.archive_bytes.set(gauge_value(archive_bytes));
        self.gauges.senders.set(gauge_value(senders));
        self.gauges.receivers.set(gauge_value(receivers));
    }
}

/// Counts ended deliveries.
fn count_outcomes(report: &DeliveryReport) {
    let dropped = report.dropped.iter().map(|(reason, count)| (reason.name(), *count));
    let others = [("delivered", report.delivered), ("expired", report.expired)];
    for (outcome, count) in others.into_iter().chain(dropped).filter(|(_, count)| *count > 0) {
        ::metrics::counter!(metrics::COPIES, "outcome" => outcome).increment(count);
    }
}
