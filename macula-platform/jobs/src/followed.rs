//! States of the jobs that this node follows. All followers of one queue share a task, which asks for many jobs in each request.
//!
//! The task has one request in flight, and pauses after it. The owner answers for a job that waits or runs without a read. So
//! the load on a queue depends on the number of nodes with followers, and hardly on the number of followers.
//!
//! A job that waits is asked for at growing intervals, because a busy queue changes far more often than one of its jobs. A queue
//! at rest is followed, and not asked.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_platform_entity::{EncodedFollower, EntityAddress, Error};
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, sleep_until};

use crate::compat;
use crate::limits::AWAITED_JOBS_MAX;
use crate::operator::QueueRef;
use crate::questions::{FollowedState, OpenQuestion, PendingState, StateAnswer, StateQuestion};
use crate::rest::idle_request;
use crate::rows::decode;
use crate::wire::{ClaimedJob, EndedJob, EndedJobsReply, IdleReply, Request, TIMEOUT};

/// Shortest and longest time between two questions for a job. In between, it is a quarter of the time without news.
const INTERVAL_MIN: Duration = Duration::from_millis(5);
const INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Longest pause after a round. Below that, the pause is twice the time of the round, so a slow owner gets fewer requests.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Task that asks one queue.
struct StateWatcher {
    queue: QueueRef,
    to: EntityAddress,
    changed: Arc<Notify>,
    open: Vec<OpenQuestion>,
    /// Follower of the queue, while no job runs or can start.
    rest: Option<EncodedFollower>,
    /// Time before which the task does not look for a rest again.
    next_rest_at: Instant,
}

/// Returns the time between two questions for a job that has had no news for so long.
pub(crate) fn interval(silence: Duration) -> Duration {
    (silence / 4).clamp(INTERVAL_MIN, INTERVAL_MAX)
}

pub(crate) fn ask(queue: &QueueRef, to: &EntityAddress, question: StateQuestion) -> PendingState {
    let (sender, answer) = oneshot::channel();
    let mut all = queue.jobs.0.questions.lock();
    let is_first = !all.contains_key(to);
    let own = all.entry(to.clone()).or_default();
    own.new.push(OpenQuestion { question, is_resting: false, answer: sender });
    let changed = Arc::clone(&own.changed);
    drop(all);

    changed.notify_one();
    if is_first {
        let watcher = StateWatcher {
            queue: queue.clone(),
            to: to.clone(),
            changed: Arc::clone(&changed),
            open: Vec::new(),
            rest: None,
            next_rest_at: TokioClock.now(),
        };
        queue.jobs.0.runtime.spawn(watcher.run());
    }
    PendingState { answer, changed }
}

impl OpenQuestion {
    /// Returns the time between two questions; zero for a question that is asked once.
    fn interval(&self, now: Instant) -> Duration {
        self.question.waiting_since.map_or(Duration::ZERO, |since| interval(now - since))
    }

    /// Returns true if a round takes this question along. Early questions join, so that all come to share their rounds.
    fn joins_round(&self, now: Instant) -> bool {
        !self.is_resting && self.question.ask_at <= now + self.interval(now) / 2
    }
}

impl StateWatcher {
    async fn run(mut self) {
        while self.take_questions().is_some() {
            let began = TokioClock.now();
            if self.next_ask_at().is_some_and(|ask_at| ask_at <= began) {
                Box::pin(self.round(began)).await;
            }

            sleep((2 * (TokioClock.now() - began)).clamp(INTERVAL_MIN, PAUSE_MAX)).await;
            self.until_changed().await;
        }
    }

    /// Takes the new questions, and forgets the withdrawn ones. Returns `None` if none is left, which ends the task.
    fn take_questions(&mut self) -> Option<()> {
        let mut all = self.queue.jobs.0.questions.lock();
        self.open.append(&mut all.get_mut(&self.to)?.new);
        self.open.retain(|open| !open.answer.is_closed());
        if self.open.is_empty() {
            all.remove(&self.to);
            return None;
        }
        Some(())
    }

    fn next_ask_at(&self) -> Option<Instant> {
        self.open.iter().filter(|open| !open.is_resting).map(|open| open.question.ask_at).min()
    }

    /// Waits until a question is due, comes or goes, or the rest of the queue ends.
    async fn until_changed(&mut self) {
        let ask_at = self.next_ask_at();
        let due = async {
            match ask_at {
                Some(ask_at) => sleep_until(ask_at.into()).await,
                None => pending().await,
            }
        };
        let rest_end = async {
            match &mut self.rest {
                Some(rest) => drop(rest.next_reply(TIMEOUT).await),
                None => pending().await,
            }
        };

        tokio::select! {
            biased;
            () = rest_end => self.end_rest(),
            () = self.changed.notified() => {}
            () = due => {}
        }
    }

    fn end_rest(&mut self) {
        self.rest = None;
        let now = TokioClock.now();
        for open in self.open.iter_mut().filter(|open| open.is_resting) {
            open.is_resting = false;
            open.question.ask_at = now;
        }
    }

    /// Asks for the jobs that are due, and answers their followers.
    async fn round(&mut self, now: Instant) {
        let asked = Vec::from_iter(self.open.extract_if(.., |open| open.joins_round(now)));

        // A job may change before the rest begins. So the rest comes first, and counts only for the questions after it.
        let has_long_wait = asked.iter().any(|open| open.interval(now) == INTERVAL_MAX);
        if has_long_wait && self.rest.is_none() && self.next_rest_at <= now {
            self.next_rest_at = now + INTERVAL_MAX;
            self.rest = self.follow_rest().await;
        }

        let jobs = BTreeSet::from_iter(asked.iter().map(|open| open.question.job));
        let states = self.read_states(&Vec::from_iter(jobs)).await;
        for mut open in asked {
            let state = match &states {
                Ok(states) => states.get(&open.question.job).cloned(),
                Err(error) => Some(Err(error.clone())),
            };

            if state.is_none() && open.question.waiting_since.is_some() {
                open.question.ask_at = now + open.interval(now);
                open.is_resting = self.rest.is_some();
                self.open.push(open);
            } else {
                let state = state.unwrap_or(Ok(FollowedState::Waiting));
                // The follower may have gone meanwhile.
                drop(open.answer.send(StateAnswer { asked_at: now, state }));
            }
        }
    }

    /// Returns a follower of the queue if no job runs or can start.
    async fn follow_rest(&self) -> Option<EncodedFollower> {
        let entities = &self.queue.jobs.0.entities;
        let mut follower = EncodedFollower::new(entities, self.to.clone(), &idle_request(None));
        let reply = follower.next_reply(TIMEOUT).await.ok()?;
        decode::<Option<IdleReply>>("the reply", &reply).ok()?.map(|_| follower)
    }

    /// Returns the states of those jobs that do not wait.
    async fn read_states(
        &self,
        numbers: &[u64],
    ) -> Result<BTreeMap<u64, Result<FollowedState, Error>>, Error> {
        let mut states = BTreeMap::new();
        let mut running_jobs = Some(Vec::new());
        for chunk in numbers.chunks(AWAITED_JOBS_MAX) {
            let mut open = chunk.to_vec();
            loop {
                let EndedJobsReply { jobs, has_more, running } =
                    self.queue.send(Request::Ended(open.clone())).await?;
                for EndedJob { number, job, .. } in jobs {
                    states.insert(number, job.map(FollowedState::from));
                }
                open.retain(|number| !states.contains_key(number));

                match (&mut running_jobs, running) {
                    (Some(all), Some(running)) => all.extend(running),
                    _ => running_jobs = None,
                }
                if !has_more {
                    break;
                }
            }
        }

        let running_jobs = match running_jobs {
            Some(running_jobs) => running_jobs,
            None => compat::running_jobs(&self.queue.jobs.0.entities, &self.to).await?,
        };
        for ClaimedJob { number, node } in running_jobs {
            states.entry(number).or_insert(Ok(FollowedState::Running(node)));
        }
        Ok(states)
    }
}

impl Drop for StateWatcher {
    /// Ends the new questions if the runtime of the node drops the task.
    fn drop(&mut self) {
        let mut all = self.queue.jobs.0.questions.lock();
        if all.get(&self.to).is_some_and(|own| Arc::ptr_eq(&own.changed, &self.changed)) {
            all.remove(&self.to);
        }
    }
}
