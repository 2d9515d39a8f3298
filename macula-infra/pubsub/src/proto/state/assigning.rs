//! Assignment of jobs to members of their queue groups, and the ends of deliveries.
//!
//! A job that its member does not handle goes to another member, and remains the same delivery. If
//! a lost member may have received the job, that delivery ends as lost with its node, and a new one
//! starts. A group that loses its last member is *vacant* for a while, and its jobs wait.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::identity::NodeId;

use super::super::super::message::{DeadLetter, DeliveryOutcome, DropReason};
use super::super::api::Output;
use super::super::flow::QueuedDelivery;
use super::super::message::{DeliveryFailure, DeliveryTarget, InterestKey};
use super::super::sender::SessionState;
use super::super::stored::MessageRun;
use super::super::subscribers::HandOff;
use super::super::topics::Recipients;
use super::{PubSubState, Timer};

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

impl PubSubState {
    /// Ends deliveries that their subscribers are done with. Failed jobs get another attempt.
    pub(super) fn settle(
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

    /// Queues a job again that a node has not handled, or ends it after its last attempt.
    fn retry_job(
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
