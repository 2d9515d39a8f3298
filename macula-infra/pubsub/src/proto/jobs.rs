//! Jobs at their publisher's node: at-least-once messages for queue groups.
//!
//! A job waits here until a member of its group has capacity. A node gets a few jobs for each of its
//! members, and further ones as it reports receipts. The number grows while jobs are finished
//! quickly. So a slow member hoards none, and a fast one does not wait for the network.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use super::flow::QueuedDelivery;
use super::ids::{FlowId, TopicId};

/// Number of waiting jobs, and their length in bytes, from which a topic's publishers wait.
const TOPIC_BACKLOG_MAX: JobBacklog = JobBacklog { count: 8_192, len: 16 << 20 };

/// Number of waiting jobs of all topics, and their length in bytes, from which publishers wait.
const BACKLOG_MAX: JobBacklog = JobBacklog { count: 65_536, len: 64 << 20 };

/// Minimum number of unfinished jobs that a member may have.
const WINDOW_MIN: u32 = 2;

/// Maximum number of unfinished jobs that a member may have.
const WINDOW_MAX: u32 = 2_048;

/// Time from assignment to receipt below which a member gets more jobs at a time.
const QUICK_LATENCY_MAX: Duration = Duration::from_millis(500);

/// Number of lost members from which a job is suspected of crashing them. A node gets one such job
/// at a time, so that a crash is not counted against other suspects.
const SUSPECT_MOVES: u32 = 4;

fn is_suspect(job: &QueuedDelivery) -> bool {
    job.attempts.as_ref().is_some_and(|attempts| attempts.moves >= SUSPECT_MOVES)
}

/// Number and length of waiting jobs.
#[derive(Debug, Clone, Copy, Default)]
struct JobBacklog {
    count: usize,
    len: usize,
}

impl JobBacklog {
    const fn is_below(self, max: Self) -> bool {
        self.count < max.count && self.len < max.len
    }
}

/// Key of the jobs that wait for the same members.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct JobQueueKey {
    topic: TopicId,
    flow: FlowId,
    groups: Vec<Arc<str>>,
    avoided: Vec<NodeId>,
}

/// Waiting jobs.
#[derive(Debug, Default)]
pub(crate) struct WaitingJobs {
    /// Jobs that wait for a member, by ascending sequence numbers. No queue is empty.
    queues: BTreeMap<JobQueueKey, VecDeque<QueuedDelivery>>,
    /// Jobs that wait for the end of a back-off.
    delayed: BTreeMap<Instant, Vec<QueuedDelivery>>,
    topics: BTreeMap<TopicId, JobBacklog>,
    all: JobBacklog,
}

impl WaitingJobs {
    /// Returns the number of jobs.
    pub(crate) const fn count(&self) -> usize {
        self.all.count
    }

    /// Returns `true` if jobs of a topic wait.
    pub(crate) fn has(&self, id: TopicId) -> bool {
        self.topics.contains_key(&id)
    }

    /// Returns `true` if a topic may have another new job. Jobs that come back always fit, and so
    /// does the first one of a topic: other topics do not stop it.
    pub(crate) fn has_capacity(&self, id: TopicId) -> bool {
        let Some(backlog) = self.topics.get(&id) else { return true };
        backlog.is_below(TOPIC_BACKLOG_MAX) && self.all.is_below(BACKLOG_MAX)
    }

    /// Queues a job among those of its topic and group.
    pub(crate) fn push(&mut self, job: QueuedDelivery) {
        self.add_to_backlog(&job);
        self.enqueue(job);
    }

    /// Queues a job that waits for a member only from a later time on.
    pub(crate) fn delay(&mut self, job: QueuedDelivery, until: Instant) {
        self.add_to_backlog(&job);
        self.delayed.entry(until).or_default().push(job);
    }

    fn enqueue(&mut self, job: QueuedDelivery) {
        let stored = &job.run.stored;
        let key = JobQueueKey {
            topic: stored.topic_id,
            flow: stored.flow(),
            groups: job.target.groups.clone(),
            avoided: job
                .attempts
                .as_ref()
                .map(|attempts| attempts.avoided.clone())
                .unwrap_or_default(),
        };

        let queue = self.queues.entry(key).or_default();
        let index = queue.partition_point(|other| other.run.stored.sequence < stored.sequence);
        queue.insert(index, job);
    }

    fn add_to_backlog(&mut self, job: &QueuedDelivery) {
        for backlog in [self.topics.entry(job.run.stored.topic_id).or_default(), &mut self.all] {
            backlog.count += 1;
            backlog.len += job.len();
        }
    }

    fn remove_from_backlog(&mut self, job: &QueuedDelivery) {
        let id = job.run.stored.topic_id;
        for backlog in self.topics.get_mut(&id).into_iter().chain([&mut self.all]) {
            backlog.count -= 1;
            backlog.len -= job.len();
        }
        if self.topics.get(&id).is_some_and(|backlog| backlog.count == 0) {
            self.topics.remove(&id);
        }
    }

    /// Returns the end of the next back-off.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.delayed.keys().next().copied()
    }

    /// Ends the back-offs that are due. Returns the queues, by priority and then the oldest first.
    pub(crate) fn due_queues(&mut self, now: Instant) -> Vec<JobQueueKey> {
        while let Some(due) = self.delayed.first_entry().filter(|due| *due.key() <= now) {
            due.remove().into_iter().for_each(|job| self.enqueue(job));
        }

        let mut queues: Vec<_> = self.queues.iter().collect();
        queues
            .sort_by_key(|(key, jobs)| (key.flow, jobs.front().map(|job| job.run.stored.sequence)));
        queues.into_iter().map(|(key, _)| key.clone()).collect()
    }

    /// Takes the oldest job of a queue.
    pub(crate) fn pop(&mut self, key: &JobQueueKey) -> Option<QueuedDelivery> {
        let queue = self.queues.get_mut(key)?;
        let job = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(key);
        }

        self.remove_from_backlog(&job);
        Some(job)
    }

    /// Removes and returns the jobs that meet a condition.
    pub(crate) fn take_if(
        &mut self,
        mut condition: impl FnMut(&QueuedDelivery) -> bool,
    ) -> Vec<QueuedDelivery> {
        let mut taken = Vec::new();
        self.queues.retain(|_, queue| {
            let mut jobs = Vec::from(std::mem::take(queue));
            taken.extend(jobs.extract_if(.., |job| condition(job)));
            *queue = jobs.into();
            !queue.is_empty()
        });
        self.delayed.retain(|_, jobs| {
            taken.extend(jobs.extract_if(.., |job| condition(job)));
            !jobs.is_empty()
        });

        taken.iter().for_each(|job| self.remove_from_backlog(job));
        taken
    }
}

/// Unfinished jobs of a node's members of one group.
#[derive(Debug, Clone, Copy)]
struct MemberLoad {
    open: u32,
    /// Number of unfinished jobs that each member may have.
    window: u32,
    /// Number of unfinished jobs that may have crashed other members.
    suspects: u32,
}

impl Default for MemberLoad {
    fn default() -> Self {
        Self { open: 0, window: WINDOW_MIN, suspects: 0 }
    }
}

/// Unfinished jobs by node and group.
#[derive(Debug, Default)]
pub(crate) struct MemberLoads(BTreeMap<(NodeId, Arc<str>), MemberLoad>);

impl MemberLoads {
    /// Returns the load of a node with some members in thousandths of a job for each, and whether
    /// the node may get a job.
    pub(crate) fn load(
        &self,
        node: NodeId,
        group: &Arc<str>,
        members: u32,
        job: &QueuedDelivery,
    ) -> (u64, bool) {
        let load = self.0.get(&(node, Arc::clone(group))).copied().unwrap_or_default();
        let open = u64::from(load.open);
        let members = u64::from(members.max(1));
        let has_capacity = open < u64::from(load.window) * members;
        let is_second_suspect = load.suspects > 0 && is_suspect(job);
        (open * 1_000 / members, has_capacity && !is_second_suspect)
    }

    /// Records that a node gets a job.
    pub(crate) fn assign(&mut self, now: Instant, node: NodeId, job: &mut QueuedDelivery) {
        let Some(group) = job.target.groups.first() else { return };
        let load = self.0.entry((node, Arc::clone(group))).or_default();
        load.open += 1;
        load.suspects += u32::from(is_suspect(job));
        job.attempts.get_or_insert_default().assigned = Some((node, now));
    }

    /// Records that a job's node is done with it, and returns that node. `handled_at` is the time
    /// of a receipt without a failure.
    pub(crate) fn release(
        &mut self,
        job: &mut QueuedDelivery,
        handled_at: Option<Instant>,
    ) -> Option<NodeId> {
        let (node, since) = job.attempts.as_mut()?.assigned.take()?;
        let load = self.0.get_mut(&(node, Arc::clone(job.target.groups.first()?)))?;

        let is_quick = handled_at.is_some_and(|at| at < since + QUICK_LATENCY_MAX);
        let window = if is_quick { load.window + 1 } else { load.window - 1 };
        load.open -= 1;
        load.window = window.clamp(WINDOW_MIN, WINDOW_MAX);
        load.suspects -= u32::from(is_suspect(job));
        Some(node)
    }

    /// Removes the nodes without unfinished jobs.
    pub(crate) fn forget_idle(&mut self) {
        self.0.retain(|_, load| load.open > 0);
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::flow::QueuedDelivery;
    use super::super::ids::TopicId;
    use super::super::stored::StoredMessage;
    use super::super::tests::scripted::stored;
    use super::{BACKLOG_MAX, TOPIC_BACKLOG_MAX, WaitingJobs};

    fn job(topic: u64, len: usize) -> QueuedDelivery {
        let stored = StoredMessage { topic_id: TopicId(topic), ..stored("a", 1, len) };
        QueuedDelivery::new(Arc::new(stored), <_>::default())
    }

    /// Queues jobs while their topic has capacity, and returns their number.
    fn fill(jobs: &mut WaitingJobs, topic: u64, len: usize) -> usize {
        let (one, before) = (job(topic, len), jobs.count());
        while jobs.has_capacity(TopicId(topic)) {
            jobs.push(one.clone());
        }
        jobs.count() - before
    }

    #[test]
    fn waiting_jobs_are_limited_in_number_and_bytes() {
        let mut jobs = WaitingJobs::default();
        assert_eq!(fill(&mut jobs, 0, 1 << 20), TOPIC_BACKLOG_MAX.len >> 20);
        assert_eq!(fill(&mut jobs, 1, 0), TOPIC_BACKLOG_MAX.count);
        (2..9).for_each(|topic| assert!(fill(&mut jobs, topic, 0) > 1));
        assert_eq!(jobs.count(), BACKLOG_MAX.count);
        assert_eq!(fill(&mut jobs, 9, 0), 1, "other topics stop the first job of a topic");
        assert_eq!(jobs.take_if(|_| true).len(), BACKLOG_MAX.count + 1);
        assert!(jobs.queues.is_empty() && jobs.topics.is_empty() && jobs.all.len == 0);
    }
}
