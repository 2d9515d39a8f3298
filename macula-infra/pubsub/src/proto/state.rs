//! State machine of a node's pub/sub, which combines all components.
//!
//! | module | responsibility |
//! |---|---|
//! | `publishing` | dispatch of this node's messages to their recipients, and jobs of queue groups |
//! | `sending` | discovery of subscribers, and the publisher's ends of sessions |
//! | `receiving` | the subscriber's ends of sessions, and local subscriptions |
//! | `peers` | nodes that come and go, and gap notices |
//! | `retained_replication` | retained values |
//! | `revocation` | subscriptions of other nodes after a change of the access rules |
//!
//! # Invariants
//!
//! - Each delivery is counted once as accepted, and ends once: delivered, expired or dropped. Between
//!   the two it is in one of `senders`, `jobs`, `unsettled` and `broadcasts`.
//! - A parked message is no delivery yet. It keeps its publish capacity, which makes publishers wait,
//!   and later messages of its topic are parked behind it.
//! - `senders` has no session with this node itself. Local subscriptions get messages directly.
//! - Each input and timeout ends with `emit_changes`, which collects the outputs of the components.
//!   Batches and reports mostly wait in `deferred` until `flush`, so that many inputs share them.
//!
//! # Drain and orderly stop
//!
//! A draining node pauses its queue groups, gives back the jobs that its members have not begun,
//! and offers its retained values to other nodes. Its subscribers finish what they have.

pub(super) mod peers;
pub(super) mod publishing;
pub(super) mod receiving;
mod retained_replication;
mod revocation;
mod sending;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;
use macula_core::topic::Pattern;
use parking_lot::Mutex;

use super::super::message::{DeadLetter, DeliveryOutcome, DeliveryReport, DropReason, GapReason};
use super::api::{Input, Output, PubSubIdentity, Weight};
use super::archive::Archive;
use super::broadcast::{BroadcastOutput, Broadcasts};
use super::flow::QueuedDelivery;
use super::ids::{PublisherIncarnation, SessionId, SubId, Ticket, TopicId};
use super::jobs::{MemberLoads, WaitingJobs};
use super::message::{DeliveryFailure, DeliveryTarget, InterestKey, SessionMessage};
use super::receiver::ReceiverSession;
use super::retained::RetainedReplicas;
use super::sender::{SenderSession, SessionState};
use super::sharding::PrefixShards;
use super::subscribers::Subscribers;
use super::topics::TopicTable;

use peers::{AbsentSubscriber, CrashedSubscriber, KnownPublisher};
pub(crate) use publishing::{RETRY_INITIAL, RETRY_MAX};

/// Reason for refusing a node of another realm, for the node and for the audit log.
pub(crate) const OTHER_REALM: &str = "the node belongs to another realm";

/// Maximum number of sessions as publisher, and as subscriber.
const SESSIONS_MAX: usize = 8_192;

/// Time for which a drain waits until publishers have confirmed all receipts. Further messages may
/// keep some unconfirmed.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// Timer of the state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// Next hello or interest request to a node.
    Retry(NodeId),
    /// Next probe of a subscriber's node.
    Probe(NodeId),
    /// Next report to a publisher.
    Report(NodeId),
    /// Next search for subscribers of a topic.
    Search(TopicId),
    /// End of the first search for subscribers of a topic.
    SearchEnd(TopicId),
    /// Next search for expired messages that wait.
    Expire,
    /// Next update of retained values to the other replicas.
    AnnounceValues,
    /// Next announcement of the clock of retained values.
    AnnounceClock,
    /// Next retained values that a replica has requested beyond its rate.
    SendValues(NodeId),
    /// Next step of the comparison of retained values with a replica.
    Compare(NodeId),
    /// Next delivery of collected retained values.
    DeliverCollected,
    /// End of the next back-off of a job.
    RetryJobs,
    /// Next offer of retained values during a drain.
    OfferValues,
    /// End of a drain's wait for confirmations.
    Drained,
    /// Next check whether a publisher still sends anything.
    Idle(NodeId),
    /// Gap notice for a publisher that has not come back.
    GapNotice(NodeId),
    /// Removal of a node that has not come back from all tables.
    Forget(NodeId),
}

/// Changes of a topic that its publishers are not notified of yet.
#[derive(Debug, Default)]
struct DeferredTopicReport {
    report: DeliveryReport,
    /// Released publish capacity.
    freed: Weight,
}

/// Work deferred until all current inputs are processed.
#[derive(Debug, Default)]
struct PubSubDeferred {
    /// Time of the first deferred work, if there is any.
    at: Option<Instant>,
    /// Nodes to which messages may be sent.
    senders: BTreeSet<NodeId>,
    /// Publishers that a report is due to.
    receivers: BTreeSet<NodeId>,
    reports: BTreeMap<TopicId, DeferredTopicReport>,
    /// Prefixes that have got their first subscription.
    prefixes: BTreeSet<Arc<str>>,
    /// Patterns of local subscriptions that have begun or ended.
    patterns: BTreeSet<Pattern>,
    /// Set if capacity has become free.
    is_free: bool,
}

/// State machine of a node's pub/sub.
#[derive(Debug)]
pub(crate) struct PubSubState {
    identity: PubSubIdentity,
    /// Incarnation as which this node publishes.
    incarnation: PublisherIncarnation,
    entropy: SeededRng,
    archive: Arc<Mutex<Archive>>,
    topics: TopicTable,
    shards: PrefixShards,
    senders: BTreeMap<NodeId, SenderSession>,
    receivers: BTreeMap<NodeId, ReceiverSession>,
    subscribers: Subscribers,
    broadcasts: Broadcasts,
    replicas: RetainedReplicas,
    /// At-least-once messages that wait for a member of their queue group.
    jobs: WaitingJobs,
    loads: MemberLoads,
    /// Ends of the vacancies of queue groups, and their number.
    vacancies: TimerQueue<InterestKey>,
    vacancy_count: usize,
    /// Messages of this node that local subscribers are not done with.
    unsettled: BTreeMap<Ticket, QueuedDelivery>,
    absent: BTreeMap<NodeId, AbsentSubscriber>,
    known_publishers: BTreeMap<NodeId, KnownPublisher>,
    /// First ticket after the beginning of the drain.
    drain_ticket: Ticket,
    /// Set once the drain has no more to wait for.
    is_drained: bool,
    /// Set once the node stops.
    is_leaving: bool,
    /// Publishers whose messages wait for capacity.
    blocked: BTreeSet<NodeId>,
    /// Removed nodes, and the prefixes in which they had subscriptions.
    removed: BTreeMap<NodeId, Vec<Arc<str>>>,
    /// Number of connections to each node.
    connected: BTreeMap<NodeId, usize>,
    /// Nodes that have left the mesh, and whether gracefully.
    departed: BTreeMap<NodeId, bool>,
    /// Subscriptions of crashed nodes.
    crashed: BTreeMap<NodeId, CrashedSubscriber>,
    deferred: PubSubDeferred,
    /// Buffer for the recipients of a message, reused to avoid allocations.
    targets: Vec<(NodeId, DeliveryTarget)>,
    timers: TimerQueue<Timer>,
    out: VecDeque<Output>,
}

impl PubSubState {
    pub(crate) fn new(
        identity: PubSubIdentity,
        archive: Arc<Mutex<Archive>>,
        mut entropy: SeededRng,
    ) -> Self {
        let is_replica = archive.lock().has_retained();
        Self {
            replicas: RetainedReplicas::new(identity.node, identity.epoch, is_replica),
            shards: PrefixShards::new(identity.node, entropy.split()),
            broadcasts: Broadcasts::new(&identity, entropy.split()),
            subscribers: Subscribers::new(Ticket::first(identity.incarnation)),
            incarnation: identity.incarnation,
            identity,
            entropy,
            archive,
            topics: TopicTable::default(),
            senders: BTreeMap::new(),
            receivers: BTreeMap::new(),
            jobs: WaitingJobs::default(),
            loads: MemberLoads::default(),
            vacancies: TimerQueue::default(),
            vacancy_count: 0,
            unsettled: BTreeMap::new(),
            absent: BTreeMap::new(),
            known_publishers: BTreeMap::new(),
            drain_ticket: Ticket::default(),
            is_drained: false,
            is_leaving: false,
            blocked: BTreeSet::new(),
            removed: BTreeMap::new(),
            connected: BTreeMap::new(),
            departed: BTreeMap::new(),
            crashed: BTreeMap::new(),
            deferred: PubSubDeferred::default(),
            targets: Vec::new(),
            timers: TimerQueue::default(),
            out: VecDeque::new(),
        }
    }

    /// Returns the sequence number of the last message.
    pub(crate) const fn sequence(&self) -> u64 {
        self.identity.sequence
    }

    pub(crate) fn subscriptions(&self) -> usize {
        self.subscribers.len()
    }

    /// Returns the number of sessions as publisher and as subscriber.
    pub(crate) fn sessions(&self) -> (usize, usize) {
        (self.senders.len(), self.receivers.len())
    }

    /// Returns the number of messages held for other nodes, and of received messages that are not
    /// delivered.
    #[cfg(test)]
    pub(super) fn held(&self) -> (usize, usize) {
        let parked = self.topics.parked.iter().filter_map(|id| self.topics.get(*id));
        let parked = parked.flat_map(|topic| &topic.parked);
        let parked: usize = parked.map(|(run, _)| run.count()).sum();
        let senders: usize = self.senders.values().map(SenderSession::outstanding).sum();
        let receivers: usize = self.receivers.values().map(ReceiverSession::buffered).sum();
        (parked + senders + self.jobs.count() + self.unsettled.len() + self.out.len(), receivers)
    }

    /// Returns the number of entries in all tables about other nodes and their queue groups.
    #[cfg(test)]
    pub(super) fn peer_entries(&self) -> usize {
        let sessions = self.senders.len() + self.receivers.len() + self.blocked.len();
        let gone = self.removed.len() + self.departed.len() + self.crashed.len();
        let gaps = self.absent.len() + self.known_publishers.len();
        let groups = self.loads.len() + self.vacancy_count + self.topics.vacancies.len();
        sessions + gone + gaps + groups + self.topics.interests.len() + self.connected.len()
    }

    /// Returns the session in which a node publishes to this one.
    #[cfg(test)]
    pub(super) fn session_from(&self, publisher: NodeId) -> Option<SessionId> {
        self.receivers.get(&publisher).map(|receiver| receiver.session)
    }

    #[cfg(test)]
    pub(super) const fn broadcasts(&self) -> &Broadcasts {
        &self.broadcasts
    }

    fn send(&mut self, to: NodeId, session: SessionId, message: SessionMessage) {
        self.out.push_back(Output::Send { to, session, message });
    }

    /// Sets a timer, unless it is running.
    fn start_timer(&mut self, timer: Timer, at: Instant) {
        if self.timers.get(timer).is_none() {
            self.timers.set(timer, at);
        }
    }

    /// Schedules a flush once all current inputs are processed.
    fn flush_soon(&mut self, now: Instant) {
        self.deferred.at.get_or_insert(now);
    }

    /// Schedules another attempt for messages that wait for capacity.
    fn capacity_freed(&mut self, now: Instant) {
        self.deferred.is_free = true;
        self.flush_soon(now);
    }

    /// Schedules the next batches to a subscriber's node.
    fn send_soon(&mut self, now: Instant, node: NodeId) {
        self.deferred.senders.insert(node);
        self.flush_soon(now);
    }

    /// Schedules a report to a publisher's node.
    fn report_at_once(&mut self, now: Instant, node: NodeId) {
        self.deferred.receivers.insert(node);
        self.flush_soon(now);
    }

    /// Returns the report of a topic, to which outcomes can be added.
    fn report(&mut self, topic: TopicId) -> &mut DeliveryReport {
        &mut self.deferred.reports.entry(topic).or_default().report
    }

    /// Ends deliveries that their subscribers are done with. Failed jobs get another attempt.
    fn settle(
        &mut self,
        now: Instant,
        deliveries: impl IntoIterator<Item = (QueuedDelivery, Option<DeliveryFailure>)>,
    ) {
        let mut ended = Vec::new();
        for (mut delivery, failure) in deliveries {
            let handled_at = failure.is_none().then_some(now);
            let node = self.loads.release(&mut delivery, handled_at);
            match failure {
                None => ended.push((delivery, DeliveryOutcome::Delivered)),
                Some(failure) if delivery.is_for_any_member() => {
                    self.retry_job(now, delivery, node, failure);
                }
                Some(DeliveryFailure::Failed(_) | DeliveryFailure::Undecodable) => {
                    let outcome = DeliveryFailure::outcome(failure);
                    delivery.singles().for_each(|single| self.give_up(single, outcome));
                }
                Some(_) => ended.push((delivery, DeliveryFailure::outcome(failure))),
            }
        }

        self.end_deliveries(ended);
        self.capacity_freed(now);
    }

    /// Ends a message that subscribers have not handled, and reports it as a dead letter.
    fn give_up(&mut self, delivery: QueuedDelivery, outcome: DeliveryOutcome) {
        if let DeliveryOutcome::Dropped(reason) = outcome {
            let stored = &delivery.run.stored;
            let origin = self.local_origin(stored.flow());
            let message =
                origin.message(stored.topic.clone(), stored.payload.clone(), stored.sequence);
            let group = delivery.target.groups.first().map(|group| group.to_string());
            self.out.push_back(Output::DeadLetter(Box::new(DeadLetter { message, group, reason })));
        }
        self.end_deliveries([(delivery, outcome)]);
    }

    /// Counts ended deliveries.
    fn end_deliveries(
        &mut self,
        deliveries: impl IntoIterator<Item = (QueuedDelivery, DeliveryOutcome)>,
    ) {
        let ended = deliveries.into_iter().map(|(mut delivery, outcome)| {
            self.loads.release(&mut delivery, None);
            // The outcome of an earlier delivery is unknown.
            let is_unknown = delivery.may_be_delivered && outcome != DeliveryOutcome::Delivered;
            let lost = DeliveryOutcome::Dropped(DropReason::NodeLost);
            let outcome = if is_unknown { lost } else { outcome };
            ((delivery.run.stored.topic_id, outcome), delivery.run.deliveries())
        });

        // Most deliveries are of one topic and end in the same way.
        for same in ended.collect::<Vec<_>>().chunk_by(|(one, _), (next, _)| one == next) {
            let Some(((id, outcome), _)) = same.first().copied() else { continue };
            let count = same.iter().map(|(_, count)| count).sum();
            self.report(id).ended(outcome, count);
        }
    }

    /// Releases the publish capacity of a message.
    fn release(&mut self, topic: TopicId, weight: Weight) {
        let freed = &mut self.deferred.reports.entry(topic).or_default().freed;
        freed.messages += weight.messages;
        freed.cost += weight.cost;
    }

    /// Does the deferred work.
    fn flush(&mut self, now: Instant) {
        self.update_local_recipients(now);

        // Parked messages become jobs, and assigned jobs make room for parked messages.
        while std::mem::take(&mut self.deferred.is_free) {
            self.assign_jobs(now);
            self.retry_parked(now);
        }
        self.loads.forget_idle();
        self.deferred.at = None;

        for node in std::mem::take(&mut self.deferred.senders) {
            self.send_while(now, node, |_| true);
        }
        for node in std::mem::take(&mut self.deferred.receivers) {
            self.notify_publisher(now, node);
        }
        self.announce_prefixes();

        for (topic, DeferredTopicReport { report, freed }) in
            std::mem::take(&mut self.deferred.reports)
        {
            self.out.push_back(Output::Report { topic, report, freed });
        }
    }

    /// Emits the changes of subscriptions, for subscribers and publishers.
    fn emit_changes(&mut self, now: Instant) {
        self.report_settlements(now);
        self.deliver_collected_soon(now);
        self.out.extend(std::iter::from_fn(|| self.subscribers.poll_output()));
        while let Some((interest, state)) = self.subscribers.poll_change() {
            self.local_interest_changed(now, &interest, state);
        }

        self.drive_broadcasts(now);
        self.check_drained(now);
        if !self.deferred.reports.is_empty() {
            self.flush_soon(now);
        }
    }

    /// Carries out the outputs of broadcasts.
    fn drive_broadcasts(&mut self, now: Instant) {
        self.broadcasts.sign_all(now);
        while let Some(output) = self.broadcasts.poll_output() {
            match output {
                BroadcastOutput::Actor(output) => self.out.push_back(output),
                BroadcastOutput::Report(topic, report) => {
                    self.report(topic).add(&report);
                    self.capacity_freed(now);
                }
                BroadcastOutput::Direct(node, stored) => {
                    let delivery = QueuedDelivery::new(Arc::new(stored), DeliveryTarget::PLAIN);
                    self.queue(now, node, delivery);
                }
            }
        }
    }
}

/// Drain and orderly stop.
impl PubSubState {
    /// Begins or cancels a drain.
    fn set_draining(&mut self, now: Instant, is_draining: bool) {
        let is_draining = is_draining || self.is_leaving;
        self.capacity_freed(now);
        if is_draining == self.subscribers.is_draining() {
            return;
        }

        self.subscribers.set_draining(is_draining);
        self.restart_drain_wait();
        self.hand_over_values(now, is_draining);
        if is_draining {
            self.recall_jobs();
        }
    }

    /// Begins the stop of the node. Messages that have arrived since a drain are waited for too.
    fn leave(&mut self, now: Instant) {
        self.is_leaving = true;
        self.set_draining(now, true);
        self.restart_drain_wait();
    }

    /// Makes a drain wait for all messages that are queued for subscribers now.
    fn restart_drain_wait(&mut self) {
        self.drain_ticket = self.subscribers.next_ticket();
        self.is_drained = false;
        self.timers.clear(Timer::Drained);
    }

    /// Takes over the jobs of a publisher that has stopped gracefully. This node passes on those that it does not handle.
    fn take_over_jobs(&mut self, publisher: NodeId) {
        self.subscribers.orphan_jobs(publisher);
        if self.subscribers.is_draining() {
            self.recall_jobs();
        }
    }

    /// Gives back the queued jobs that their publishers, or this node, can assign to another member.
    fn recall_jobs(&mut self) {
        let mut recalled: BTreeMap<SubId, Vec<Ticket>> = BTreeMap::new();
        for (sub, ticket, origin) in self.subscribers.unfinished_jobs() {
            let receiver = self.receivers.get_mut(&origin.publisher);
            let flow = receiver.and_then(|receiver| receiver.flow(origin.flow));
            let is_awaited_by_peer = flow.is_some_and(|flow| flow.expects(ticket));
            let is_assigned_here =
                self.subscribers.is_orphan(ticket) || self.unsettled.contains_key(&ticket);
            if is_awaited_by_peer || is_assigned_here {
                recalled.entry(sub).or_default().push(ticket);
            }
        }

        let recall = |(from, tickets)| Output::Recall { from, tickets };
        self.out.extend(recalled.into_iter().map(recall));
    }

    /// Returns `true` if a drain has to wait for pub/sub. Before a drain, the result tells whether
    /// it would have to.
    pub(crate) fn holds_drain(&self) -> bool {
        if self.subscribers.is_draining() {
            return !self.is_drained;
        }
        self.subscribers.first_awaited().is_some()
            || self.subscribers.has_members()
            || self.replicas.is_replica
    }

    /// Ends the wait of a drain once subscribers are done with the messages from before it, and
    /// their publishers know. Later messages, outside of queue groups, could come for ever.
    fn check_drained(&mut self, now: Instant) {
        if !self.subscribers.is_draining() || self.is_drained {
            return;
        }

        let has_unfinished =
            self.subscribers.first_awaited().is_some_and(|ticket| ticket < self.drain_ticket);
        if has_unfinished || !self.replicas.offered.is_empty() {
            return;
        }

        self.is_drained = self
            .receivers
            .values()
            .all(|receiver| !receiver.is_unconfirmed() && !receiver.has_more());
        self.start_timer(Timer::Drained, now + CONFIRM_TIMEOUT);
    }

    /// Returns `true` once a node that stops has nothing more to hand over.
    pub(crate) fn has_handed_over(&self) -> bool {
        let is_delivered =
            |sender: &SenderSession| sender.is_delivered() || sender.state != SessionState::Open;
        self.is_leaving
            && self.deferred.at.is_none()
            && self.is_drained
            && self.unsettled.is_empty()
            && self.jobs.count() == 0
            && self.topics.parked.is_empty()
            && self.senders.values().all(is_delivered)
    }
}

impl Machine for PubSubState {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Open { id, topic, skipped } => self.open(now, id, topic, skipped),
            Input::Refresh { id } => self.refresh(now, id),
            Input::Lost { topic } => self.notify_lost(topic),
            Input::Close { id } => self.close(now, id),
            Input::Search { id } => self.search(now, id),
            Input::MessagesQueued => self.out.push_back(Output::TakeMessages),
            Input::Publish { messages } => self.publish(now, messages),
            Input::Found { prefix, nodes } => self.on_found(now, &prefix, nodes),
            Input::Announced { prefix, depth } => self.shards.on_announced(now, prefix, depth),
            Input::Subscribe { id, spec } => self.subscribe(now, id, *spec),
            Input::Unsubscribe { id } => self.unsubscribe(now, id),
            Input::Consumed { id, freed } => {
                if self.subscribers.on_consumed(id, freed) {
                    self.retry_blocked(now);
                }
            }
            Input::Receipts { queue } => {
                queue.take().into_iter().for_each(|receipt| self.subscribers.receipt(receipt));
            }
            Input::RulesChanged { rights } => self.apply_rules(now, &rights),
            Input::Draining { is_draining } => self.set_draining(now, is_draining),
            Input::Leave => self.leave(now),
            Input::Received { from, session, message, permit } => {
                self.receive(now, from, session, message);
                drop(permit);
            }
            Input::Unsent { to, session, kind } => self.on_unsent(now, to, session, kind),
            Input::Connected { node } => self.on_connected(now, node),
            Input::Disconnected { node } => self.on_disconnected(now, node),
            Input::Gone { node } => self.on_gone(now, node),
            Input::Returned { node } => self.on_returned(now, node),
            Input::Exceeded { incarnation } => self.on_later_incarnation(now, incarnation),
            Input::Left { node } => self.on_departed(now, node, true),
        }

        self.emit_changes(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        if self.deferred.at.is_some_and(|at| at <= now) {
            self.flush(now);
        }

        while let Some(lookup) = self.shards.due(now) {
            self.out.push_back(lookup);
        }
        while let Some(timer) = self.timers.due(now) {
            match timer {
                Timer::Retry(node) => self.advance_handshake(now, node),
                Timer::Probe(node) => self.probe(now, node),
                Timer::Report(node) => self.notify_publisher(now, node),
                Timer::Search(id) => self.search_again(now, id),
                Timer::SearchEnd(id) => self.end_search(now, id),
                Timer::Expire => self.expire(now),
                Timer::AnnounceValues => self.announce_values(),
                Timer::AnnounceClock => self.announce_clock(now),
                Timer::SendValues(node) => self.send_values(now, node),
                Timer::Compare(node) => self.continue_comparison(now, node),
                Timer::DeliverCollected => self.subscribers.deliver_collected(),
                Timer::RetryJobs => self.capacity_freed(now),
                Timer::Drained => self.is_drained = true,
                Timer::OfferValues => self.offer_values(now),
                Timer::Idle(node) => self.check_idle(now, node),
                Timer::GapNotice(node) => self.notify_possible_gap(node, GapReason::OutOfReach),
                Timer::Forget(node) => self.forget(node),
            }
        }
        while let Some(interest) = self.vacancies.due(now) {
            self.end_vacancy(now, interest);
        }

        self.broadcasts.handle_timeout(now, &mut self.subscribers);
        self.emit_changes(now);
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let parts = [
            (self.deferred.at, "flush"),
            (self.timers.next().map(|(at, _)| at), "session"),
            (self.shards.next(), "shards"),
            (self.vacancies.next().map(|(at, _)| at), "vacancy"),
            (self.broadcasts.next_timeout(), "broadcast"),
        ];
        let due = parts.into_iter().filter_map(|(at, reason)| Some((at?, reason)));
        due.min_by_key(|(at, _)| *at)
    }
}
