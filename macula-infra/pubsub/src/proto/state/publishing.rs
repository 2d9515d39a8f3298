//! Publishing: the dispatch of this node's messages to their subscribers.
//!
//! # Jobs of queue groups
//!
//! Assignment of jobs to members of their queue groups.
//!
//! A job that its member does not handle goes to another member, and remains the same delivery. If
//! a lost member may have received the job, that delivery ends as lost with its node, and a new one
//! starts. A group that loses its last member is *vacant* for a while, and its jobs wait.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;
use macula_core::topic::Topic;

use super::super::super::message::{DeliveryOutcome, DropReason, GapReason, PublishOptions, Qos};
use super::super::api::{PublishRequest, QueuedMessage, Weight};
use super::super::broadcast::{BroadcastKey, TopicDeliveryMode};
use super::super::flow::QueuedDelivery;
use super::super::ids::{FlowId, TopicId};
use super::super::message::{
    DeliveryFailure, DeliveryTarget, GROUPS_MAX, InterestKey, MissingMessages, RoutedMessage,
};
use super::super::sender::{SenderSession, SessionState};
use super::super::stored::{MessageRun, StoredMessage};
use super::super::subscribers::{HandOff, MessageOrigin};
use super::super::topics::Recipients;
use super::{PubSubState, Timer};
#[cfg(any(test, feature = "turmoil"))]
use crate::proto::bug::PubSubDefect;

/// Interval of the search for expired messages that wait.
const EXPIRE_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of members that may be lost or stop with a job. The limit ends a job that
/// crashes its members.
pub(crate) const MOVES_MAX: u32 = 16;

/// Maximum number of remembered nodes that have not handled a job.
const AVOIDED_MAX: usize = 16;

/// Delay before the second attempt of a job.
pub(crate) const RETRY_INITIAL: Duration = Duration::from_millis(100);

/// Maximum delay between two attempts of a job.
pub(crate) const RETRY_MAX: Duration = Duration::from_secs(5);

/// Time for which jobs wait for a member after the last one's node has drained or gone. A job that
/// no member can decode waits as long. A deploy replaces a node within this time.
pub(super) const VACANT_AFTER_NODE: Duration = Duration::from_secs(60);

/// Time for which jobs wait for a member after the last subscription was dropped. A supervisor
/// restarts a task within this time.
pub(super) const VACANT_AFTER_DROP: Duration = Duration::from_secs(10);

/// Maximum number of patterns of vacant groups. Beyond it, the next vacancy ends early.
pub(crate) const VACANCIES_MAX: usize = 4_096;

/// Recipients of one message: there are few, or the message is broadcast. A node may have several.
type Targets = Vec<(NodeId, DeliveryTarget)>;

/// Adds one member of a group at a node. The group shares a delivery with others for the same node,
/// as far as they fit.
fn add_group(targets: &mut Targets, node: NodeId, group: &Arc<str>) {
    let fits = |target: &DeliveryTarget| target.groups.len() < GROUPS_MAX;
    match targets.iter_mut().find(|(recipient, target)| *recipient == node && fits(target)) {
        Some((_, target)) => target.groups.push(Arc::clone(group)),
        None => {
            let groups = vec![Arc::clone(group)];
            targets.push((node, DeliveryTarget { groups, ..DeliveryTarget::default() }));
        }
    }
}

/// Removes all targets of one node, and returns them as one.
fn take_target(targets: &mut Targets, node: NodeId) -> Option<DeliveryTarget> {
    let taken = targets.extract_if(.., |(recipient, _)| *recipient == node);
    taken.map(|(_, target)| target).reduce(|mut all, more| {
        all.plain |= more.plain;
        all.groups.extend(more.groups);
        all
    })
}

impl PubSubState {
    pub(super) fn publish(&mut self, now: Instant, messages: Vec<QueuedMessage>) {
        self.flush_soon(now);
        self.update_local_recipients(now);

        // Most messages are of the topic of the one before.
        let mut last: Option<(TopicId, Option<Topic>)> = None;
        for QueuedMessage { topic: id, mut request, more, weight } in messages {
            if last.as_ref().is_none_or(|(last_id, _)| *last_id != id) {
                last = Some((id, self.use_topic(now, id)));
            }

            let Some(name) = last.as_ref().and_then(|(_, name)| name.clone()) else {
                // The topic was closed meanwhile, which does not happen while publishers use it.
                let dropped = DeliveryOutcome::Dropped(DropReason::Unsubscribed);
                self.report(id).accepted_and_ended(dropped, weight.messages);
                self.release(id, weight);
                continue;
            };

            let group = request.group.take();
            let stored = self.store(now, id, name, request);
            // `store` has numbered the first message. The others of the run take the next numbers.
            self.identity.sequence += u64::try_from(more.len()).unwrap_or_default();
            let run = MessageRun::new(stored, more.into());

            if let Some(group) = group {
                self.add_job(now, run, group);
                self.release(id, weight);
            } else if self.is_only_stored(id, weight) {
                self.count_published(now, &run, 1);
            } else {
                self.send_or_park(now, run, weight);
            }
        }
    }

    /// Returns true if a message is stored and not sent. A publisher that sees no subscriber queues its message without
    /// weight. If a subscriber has come since, its replay lacks the message, so the message is sent.
    fn is_only_stored(&self, id: TopicId, weight: Weight) -> bool {
        weight == Weight::default()
            && self.topics.get(id).is_none_or(|topic| topic.recipients.len() == 0)
    }

    /// Returns the name of a topic that is published to, and resumes the search for its
    /// subscribers.
    fn use_topic(&mut self, now: Instant, id: TopicId) -> Option<Topic> {
        let topic = self.topics.get_mut(id)?;
        topic.is_used = true;
        let name = topic.name.clone();
        if topic.is_dormant {
            self.search_again(now, id);
        }
        Some(name)
    }

    /// Gives a message its sequence number, and puts it into the archive if its options ask for that.
    fn store(
        &mut self,
        now: Instant,
        topic_id: TopicId,
        topic: Topic,
        request: PublishRequest,
    ) -> Arc<StoredMessage> {
        let PublishRequest { payload, options, trace, .. } = request;
        let PublishOptions { qos, priority, expiry, retain, keep } = options;

        self.identity.sequence += 1;
        let version = retain.then(|| Box::new(self.next_version(now, &topic)));
        let stored = Arc::new(StoredMessage {
            topic_id,
            topic,
            payload,
            sequence: self.identity.sequence,
            qos,
            priority,
            until: expiry.and_then(|expiry| now.checked_add(expiry)),
            at: now,
            version,
            trace,
        });

        if retain || keep {
            self.archive.lock().insert(&stored, retain, keep);
        }
        stored
    }

    /// Counts the first messages of a run, whose recipients are decided.
    fn count_published(&mut self, now: Instant, run: &MessageRun, count: usize) {
        if let Some(topic) = self.topics.get_mut(run.stored.topic_id) {
            topic.progress.add(now, run, count);
        }
    }

    /// Sends a run as far as possible, and parks the rest.
    fn send_or_park(&mut self, now: Instant, run: MessageRun, weight: Weight) {
        let id = run.stored.topic_id;
        // A message must not overtake parked ones, and waits until the subscribers are known.
        let is_behind = self.topics.parked.contains(&id) || self.topics.unknown.contains(&id);
        let left = if is_behind { Some((run, weight)) } else { self.send_run(now, run, weight) };
        let Some((run, weight)) = left else { return };

        if run.stored.until.is_some() {
            self.expire_soon(now);
        }
        if let Some(topic) = self.topics.get_mut(id) {
            topic.parked.push_back((run, weight));
            self.topics.parked.insert(id);
        }
    }

    /// Sends messages as far as there is capacity. Returns those that have to wait.
    fn send_run(
        &mut self,
        now: Instant,
        mut run: MessageRun,
        mut weight: Weight,
    ) -> Option<(MessageRun, Weight)> {
        loop {
            let count = self.dispatch(now, &run);
            if count == 0 {
                return Some((run, weight));
            }

            self.count_published(now, &run, count);
            self.release(run.stored.topic_id, weight.take(count));
            if !run.skip(count) {
                return None;
            }
        }
    }

    /// Sends waiting messages, as far as there is capacity.
    pub(super) fn retry_parked(&mut self, now: Instant) {
        let parked = self.topics.parked.difference(&self.topics.unknown);
        for id in parked.copied().collect::<Vec<_>>() {
            self.retry_topic(now, id);
        }
    }

    fn retry_topic(&mut self, now: Instant, id: TopicId) {
        while let Some(topic) = self.topics.get_mut(id)
            && let Some((run, weight)) = topic.parked.pop_front()
        {
            if run.stored.is_expired(now) {
                self.end_expired(now, &run);
                self.release(id, weight);
            } else if let Some(left) = self.send_run(now, run, weight) {
                if let Some(topic) = self.topics.get_mut(id) {
                    topic.parked.push_front(left);
                }
                return;
            }
        }
        self.topics.parked.remove(&id);
    }

    /// Schedules the search for expired messages.
    pub(super) fn expire_soon(&mut self, now: Instant) {
        self.start_timer(Timer::Expire, now + EXPIRE_INTERVAL);
    }

    /// Ends waiting messages that have expired.
    pub(super) fn expire(&mut self, now: Instant) {
        let mut may_expire = false;
        let expired = self.jobs.take_if(|job| {
            may_expire |= job.run.stored.until.is_some();
            job.run.stored.is_expired(now)
        });

        if may_expire {
            self.expire_soon(now);
        }
        if !expired.is_empty() {
            self.end_deliveries(expired.into_iter().map(|job| (job, DeliveryOutcome::Expired)));
            self.capacity_freed(now);
        }

        for id in self.topics.parked.iter().copied().collect::<Vec<_>>() {
            let Some(topic) = self.topics.get_mut(id) else { continue };
            let parked = std::mem::take(&mut topic.parked).into_iter();
            let (expired, rest): (VecDeque<_>, VecDeque<_>) =
                parked.partition(|(run, _)| run.stored.is_expired(now));
            topic.parked = rest;
            if topic.parked.is_empty() {
                self.topics.parked.remove(&id);
            } else if topic.parked.iter().any(|(run, _)| run.stored.until.is_some()) {
                self.expire_soon(now);
            }

            for (run, weight) in expired {
                self.end_expired(now, &run);
                self.release(id, weight);
            }
        }
    }

    /// Ends a message that expired before any subscriber had capacity. Subscribers are notified of
    /// the gap.
    fn end_expired(&mut self, now: Instant, run: &MessageRun) {
        let id = run.stored.topic_id;
        self.report(id).accepted_and_ended(DeliveryOutcome::Expired, run.deliveries());
        self.count_published(now, run, run.count());
        let Some(topic) = self.topics.get(id) else { return };
        for (node, _) in &Arc::clone(&topic.recipients).plain {
            self.notify_missing(*node, run, GapReason::Expired);
        }
    }

    /// Notifies the subscribers of a node that they miss messages.
    fn notify_missing(&mut self, node: NodeId, run: &MessageRun, reason: GapReason) {
        let id = run.stored.flow();
        if node == self.identity.node {
            self.subscribers
                .notify_missing(self.local_origin(id), &MissingMessages::of(run, reason));
        } else if let Some(flow) = self.flow_to(node, id) {
            flow.record_missing(run, reason);
            self.deferred.senders.insert(node);
        }
    }

    /// Returns `true` if a node can take a message now, for its subscribers in a group or outside
    /// of queue groups.
    pub(super) fn has_capacity(
        &self,
        node: NodeId,
        is_open: bool,
        flow: FlowId,
        recipients: &Recipients,
        group: Option<&str>,
    ) -> bool {
        if node == self.identity.node {
            return self.subscribers.has_capacity(&recipients.local, group);
        }
        is_open && self.senders.get(&node).is_some_and(|sender| sender.has_capacity(flow))
    }

    /// Selects the node that gets an at-most-once message for a group: the least loaded one with
    /// capacity. Nodes with equal load take turns. A draining node is the last resort.
    fn select_member(
        &self,
        recipients: &Recipients,
        group: &str,
        nodes: &[(NodeId, bool)],
        stored: &StoredMessage,
    ) -> Option<NodeId> {
        let count = u64::try_from(nodes.len()).unwrap_or(1).max(1);
        let free = nodes.iter().zip(0_u64..).filter_map(|((node, is_open), index)| {
            let (is_draining, load) = match self.senders.get(node) {
                Some(sender) => (!is_open && sender.members(group) == 0, sender.outstanding()),
                None => (
                    self.subscribers.is_draining(),
                    self.subscribers.backlog(&recipients.local, group),
                ),
            };
            let is_open = *is_open || is_draining;
            let turn = (index + stored.sequence) % count;
            let has_capacity =
                self.has_capacity(*node, is_open, stored.flow(), recipients, Some(group));
            has_capacity.then_some((is_draining, load, turn, *node))
        });
        free.min().map(|(.., node)| node)
    }

    /// Returns how many messages of a run can be sent as one: 1, unless all recipients are other
    /// nodes outside of queue groups. Nodes without capacity do not count.
    fn count_sent_as_one(&self, run: &MessageRun, recipients: &Recipients) -> usize {
        if run.count() == 1 || recipients.group_names().next().is_some() {
            return 1;
        }
        let free = |&(node, is_open): &(NodeId, bool)| {
            if node == self.identity.node {
                Some(1)
            } else if is_open {
                self.senders.get(&node)?.capacity_for(run)
            } else {
                None
            }
        };
        recipients.plain.iter().filter_map(free).min().unwrap_or(1)
    }

    /// Returns `true` if a recipient would be idle while a message waits for the others.
    fn is_any_idle(
        &self,
        targets: &[(NodeId, DeliveryTarget)],
        flow: FlowId,
        recipients: &Recipients,
    ) -> bool {
        targets.iter().any(|(node, _)| {
            if *node == self.identity.node {
                self.subscribers.keeps_up(&recipients.local)
            } else {
                self.senders.get(node).is_some_and(|sender| sender.has_credit(flow))
            }
        })
    }

    /// Sends a message, or several of its run, to all subscribers. Returns their number, which is 0
    /// if they have to wait. An at-least-once message waits for all subscribers. Any other waits until
    /// one of them would be idle, and skips those without capacity then. So subscribers that read
    /// equally fast miss nothing, whichever reports first.
    fn dispatch(&mut self, now: Instant, run: &MessageRun) -> usize {
        let stored = &run.stored;
        let id = stored.topic_id;
        let is_at_least_once = stored.qos == Qos::AtLeastOnce;
        if is_at_least_once && !self.jobs.has_capacity(id) {
            return 0;
        }

        let Some(topic) = self.topics.get(id) else { return run.count() };
        let recipients = Arc::clone(&topic.recipients);
        let waits_for_vacant = is_at_least_once && !recipients.vacant.is_empty();
        if recipients.len() == 0 && !waits_for_vacant {
            let dropped = DeliveryOutcome::Dropped(DropReason::Unsubscribed);
            self.report(id).accepted_and_ended(dropped, run.deliveries());
            return run.count();
        }

        let is_sending = || self.senders.values().any(|sender| sender.is_sending(id));
        let key = BroadcastKey { topic: id, flow: stored.flow() };
        let mode = self.broadcasts.mode(now, key, topic, is_sending);
        if mode == TopicDeliveryMode::Waiting {
            return 0;
        }

        let is_broadcast = mode == TopicDeliveryMode::Broadcast;
        let count = if is_broadcast { 1 } else { self.count_sent_as_one(run, &recipients) };
        let part = run.front(count);
        let mut targets = std::mem::take(&mut self.targets);
        let is_sent = self.dispatch_to(now, &part, &recipients, is_broadcast, &mut targets);
        targets.clear();
        self.targets = targets;

        if !is_sent {
            return 0;
        }
        if is_at_least_once {
            for group in recipients.group_names() {
                self.add_job(now, part.clone(), Arc::clone(group));
            }
        }
        count
    }

    /// Sends a run to its recipients. Returns `false`, with nothing sent, if the run has to wait.
    /// `targets` is an empty buffer.
    fn dispatch_to(
        &mut self,
        now: Instant,
        run: &MessageRun,
        recipients: &Recipients,
        is_broadcast: bool,
        targets: &mut Targets,
    ) -> bool {
        let stored = &run.stored;
        let id = stored.topic_id;
        let flow = stored.flow();
        let local = self.identity.node;
        let broadcast = if is_broadcast { self.broadcasts.get(id, flow) } else { None };

        let is_direct =
            |node| node == local || broadcast.is_none_or(|broadcast| broadcast.is_direct(node));
        let mut slow = Vec::new();
        for &(node, is_open) in recipients.plain.iter().filter(|(node, _)| is_direct(*node)) {
            if self.has_capacity(node, is_open, flow, recipients, None) {
                targets.push((node, DeliveryTarget::PLAIN));
            } else {
                slow.push(node);
            }
        }

        let mut unserved = 0;
        // At-least-once messages for queue groups become jobs.
        if stored.qos == Qos::AtMostOnce {
            for (group, nodes) in &recipients.groups {
                match self.select_member(recipients, group, nodes, stored) {
                    Some(node) => add_group(targets, node, group),
                    None => unserved += 1,
                }
            }
        }

        let skips = unserved > 0 || !slow.is_empty();
        let may_skip = stored.qos == Qos::AtMostOnce
            && (is_broadcast || self.is_any_idle(targets, flow, recipients));
        if skips && !may_skip {
            return false;
        }

        // Local subscribers come first: only they can still make the message wait, and no other
        // node may have it by then.
        if let Some(target) = take_target(targets, local) {
            match self.deliver_local(stored, target, recipients) {
                HandOff::Waiting(_) => return false,
                HandOff::Ended(failure) => {
                    self.report(id).ended(DeliveryFailure::outcome(failure), 1);
                }
                HandOff::Queued(ticket) => {
                    let delivery = QueuedDelivery::new(Arc::clone(stored), DeliveryTarget::PLAIN);
                    self.unsettled.insert(ticket, delivery);
                }
            }
            self.report(id).accepted += 1;
        }

        if is_broadcast {
            let deliveries = self.broadcasts.publish(now, stored);
            self.report(id).accepted += deliveries;
        }
        for (node, target) in targets.drain(..) {
            self.accept(now, node, QueuedDelivery::new(run.clone(), target));
        }

        let skipped = unserved + u64::try_from(slow.len()).unwrap_or(u64::MAX);
        let dropped = skipped * run.deliveries();
        self.report(id).accepted += dropped;
        if !planted!(self.identity.config.bug, PubSubDefect::ForgetsTheSlow) {
            let slow = DeliveryOutcome::Dropped(DropReason::SlowSubscriber);
            self.report(id).ended(slow, dropped);
        }

        for node in slow {
            self.notify_missing(node, run, GapReason::SlowSubscriber);
        }
        true
    }

    /// Accepts a delivery, and puts it into the queue for a node.
    pub(super) fn accept(&mut self, now: Instant, node: NodeId, delivery: QueuedDelivery) {
        self.report(delivery.run.stored.topic_id).accepted += delivery.run.deliveries();
        self.queue(now, node, delivery);
    }

    /// Puts an accepted delivery into the queue for a node.
    pub(super) fn queue(&mut self, now: Instant, node: NodeId, delivery: QueuedDelivery) {
        let Some(flow) = self.flow_to(node, delivery.run.stored.flow()) else {
            return self
                .end_deliveries([(delivery, DeliveryOutcome::Dropped(DropReason::NodeGone))]);
        };
        flow.push(delivery);
        if flow.has_one_more_batch() {
            self.send_while(now, node, SenderSession::has_full_batch);
        }
        self.send_soon(now, node);
    }

    /// Returns the origin of this node's own messages.
    pub(super) const fn local_origin(&self, flow: FlowId) -> MessageOrigin {
        MessageOrigin { publisher: self.identity.node, incarnation: self.incarnation, flow }
    }

    /// Delivers a message to local subscribers.
    pub(super) fn deliver_local(
        &mut self,
        stored: &Arc<StoredMessage>,
        target: DeliveryTarget,
        recipients: &Recipients,
    ) -> HandOff {
        let origin = self.local_origin(stored.flow());
        let message = RoutedMessage::new(&Arc::clone(stored).into(), target);
        self.subscribers.deliver(origin, message, &recipients.local)
    }
}

/// Jobs of queue groups.
impl PubSubState {
    /// Queues a job again that a node has not handled, or ends it after its last attempt.
    pub(super) fn retry_job(
        &mut self,
        now: Instant,
        mut job: QueuedDelivery,
        node: Option<NodeId>,
        failure: DeliveryFailure,
    ) {
        let attempts = job.attempts.get_or_insert_default();
        // Each kind of failure has its own count, which decides the back-off, and its own limit.
        let (back_off_step, is_last) = match failure {
            DeliveryFailure::Returned => return self.wait_for_member(now, job, Duration::ZERO),
            DeliveryFailure::Expired => {
                return self.end_deliveries([(job, DeliveryOutcome::Expired)]);
            }
            DeliveryFailure::Failed(attempts_max) => {
                attempts.failures = attempts.failures.saturating_add(1);
                (attempts.failures, attempts.failures >= attempts_max)
            }
            DeliveryFailure::Undecodable => {
                let (count, since) = attempts.undecoded.get_or_insert((0, now));
                *count += 1;
                (*count, now >= *since + VACANT_AFTER_NODE)
            }
            DeliveryFailure::Interrupted
            | DeliveryFailure::Unsubscribed
            | DeliveryFailure::Slow => {
                attempts.moves += 1;
                (attempts.moves - 1, attempts.moves > MOVES_MAX)
            }
            DeliveryFailure::Forbidden => (0, true),
        };

        if is_last {
            let outcome = match failure {
                DeliveryFailure::Interrupted => DeliveryOutcome::Dropped(DropReason::Failed),
                failure => DeliveryFailure::outcome(Some(failure)),
            };
            return self.give_up(job, outcome);
        }

        if let Some(node) = node
            && attempts.avoided.len() < AVOIDED_MAX
            && let Err(index) = attempts.avoided.binary_search(&node)
        {
            attempts.avoided.insert(index, node);
        }
        self.wait_for_member(now, job, exponential_delay(RETRY_INITIAL, RETRY_MAX, back_off_step));
    }

    /// Queues the jobs among the deliveries to a lost node again. All others end with an outcome.
    pub(super) fn reroute(
        &mut self,
        now: Instant,
        deliveries: impl IntoIterator<Item = QueuedDelivery>,
        outcome: DeliveryOutcome,
    ) {
        let mut ended = Vec::new();
        for mut delivery in deliveries {
            if !delivery.is_for_any_member() {
                ended.push((delivery, outcome));
                continue;
            }

            self.loads.release(&mut delivery, None);
            let attempts = delivery.attempts.get_or_insert_default();
            // A job that was never sent cannot have crashed its member.
            if delivery.may_be_delivered {
                attempts.moves += 1;
            }
            if attempts.moves > MOVES_MAX {
                self.give_up(delivery, outcome);
            } else {
                self.wait_for_member(now, delivery, Duration::ZERO);
            }
        }

        self.end_deliveries(ended);
    }

    /// Accepts a message as a job of a group.
    pub(super) fn add_job(&mut self, now: Instant, run: MessageRun, group: Arc<str>) {
        self.report(run.stored.topic_id).accepted += 1;
        let target = DeliveryTarget { groups: vec![group], ..<_>::default() };
        self.wait_for_member(now, QueuedDelivery::new(run, target), Duration::ZERO);
    }

    /// Queues an accepted job, which is assigned to a member after a delay.
    fn wait_for_member(&mut self, now: Instant, mut job: QueuedDelivery, delay: Duration) {
        // The delivery to the lost node ends, and the next attempt counts as a new one.
        if std::mem::take(&mut job.may_be_delivered) {
            let lost = DeliveryOutcome::Dropped(DropReason::NodeLost);
            self.report(job.run.stored.topic_id).accepted_and_ended(lost, 1);
        }

        if job.run.stored.until.is_some() {
            self.expire_soon(now);
        }
        if delay.is_zero() {
            self.jobs.push(job);
        } else {
            self.jobs.delay(job, now + delay);
        }
        self.capacity_freed(now);
    }

    /// Assigns waiting jobs to members that have capacity.
    pub(super) fn assign_jobs(&mut self, now: Instant) {
        for queue in self.jobs.due_queues(now) {
            while let Some(job) = self.jobs.pop(&queue) {
                if let Err(job) = self.assign(now, job) {
                    // The other jobs of this queue wait for the same members.
                    self.jobs.push(job);
                    break;
                }
            }
        }

        match self.jobs.next_due() {
            Some(at) => self.timers.set(Timer::RetryJobs, at),
            None => self.timers.clear(Timer::RetryJobs),
        }
    }

    /// Assigns a job to a member of its group that has capacity, or ends it.
    ///
    /// # Errors
    ///
    /// The job, if it has to wait.
    fn assign(&mut self, now: Instant, mut job: QueuedDelivery) -> Result<(), QueuedDelivery> {
        let topic = self.topics.get(job.run.stored.topic_id);
        let recipients = topic.map(|topic| Arc::clone(&topic.recipients)).unwrap_or_default();
        if job.run.stored.is_expired(now) {
            self.end_deliveries([(job, DeliveryOutcome::Expired)]);
            return Ok(());
        }
        if !recipients.group_names().any(|group| job.target.groups.contains(group)) {
            self.give_up(job, DeliveryOutcome::Dropped(DropReason::Unsubscribed));
            return Ok(());
        }

        let Some(node) = self.select_for_job(&job, &recipients) else { return Err(job) };
        if node != self.identity.node {
            self.loads.assign(now, node, &mut job);
            self.queue(now, node, job);
            return Ok(());
        }

        match self.deliver_local(&job.run.stored, job.target.clone(), &recipients) {
            HandOff::Waiting(_) => return Err(job),
            HandOff::Queued(ticket) => {
                self.loads.assign(now, node, &mut job);
                self.unsettled.insert(ticket, job);
            }
            HandOff::Ended(failure) => {
                self.end_deliveries([(job, DeliveryFailure::outcome(failure))]);
            }
        }
        Ok(())
    }

    /// Selects the node with the fewest unfinished jobs for each member, if it has capacity. Nodes
    /// with equal load take turns.
    ///
    /// Nodes that have not handled the job, and this node during a drain, get the job only if the
    /// group has no other member.
    fn select_for_job(&self, job: &QueuedDelivery, recipients: &Recipients) -> Option<NodeId> {
        let (group, nodes) =
            recipients.groups.iter().find(|(group, _)| job.target.groups.contains(group))?;
        let local = self.identity.node;
        let stored = &job.run.stored;

        let is_last_resort = |node: &NodeId| {
            (*node == local && self.subscribers.is_draining())
                || job.attempts.as_ref().is_some_and(|attempts| attempts.avoided.contains(node))
        };
        let has_other = nodes.iter().any(|(node, is_open)| *is_open && !is_last_resort(node));

        let count = u64::try_from(nodes.len()).unwrap_or(1).max(1);
        let free = nodes.iter().zip(0_u64..).filter_map(|((node, is_open), index)| {
            let members = match self.senders.get(node) {
                // This node has no session with itself.
                None => recipients.local.members(group),
                Some(sender) if sender.state == SessionState::Open => sender.members(group),
                Some(_) => return None,
            };

            let (load, is_free) = self.loads.load(*node, group, members, job);
            // A node that stops hands out all its jobs, which would be lost with it.
            let is_selectable = (is_free || self.is_leaving)
                && !(has_other && is_last_resort(node))
                && self.has_capacity(*node, *is_open, stored.flow(), recipients, Some(group));
            let turn = (index + stored.sequence) % count;
            is_selectable.then_some((load, turn, *node))
        });

        free.min().map(|(_, _, node)| node)
    }

    /// Keeps the group of an interest that has ended as a recipient of jobs for some time.
    pub(super) fn mark_vacant(&mut self, now: Instant, interest: &InterestKey, time: Duration) {
        let Some(group) = &interest.group else { return };
        let before = self.vacancies.get(interest.clone());
        self.vacancies.set(interest.clone(), before.unwrap_or(now).max(now + time));
        self.topics.vacancies.insert(&interest.pattern, Arc::clone(group));
        self.vacancy_count += usize::from(before.is_none());

        if self.vacancy_count > VACANCIES_MAX
            && let Some((_, next)) = self.vacancies.next()
        {
            self.end_vacancy(now, next);
        }
    }

    /// Ends a vacancy. Jobs of a group that has no member then are dropped.
    pub(super) fn end_vacancy(&mut self, now: Instant, interest: InterestKey) {
        if let Some(group) = &interest.group {
            self.topics.vacancies.remove(&interest.pattern, group);
        }
        self.vacancy_count -= 1;
        self.interest_changed(now, &interest.pattern);
        self.vacancies.clear(interest);
    }
}
