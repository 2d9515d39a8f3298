//! Worker of one queue on one node, as a state machine without IO.
//!
//! A worker has one pull in flight. Each pull renews the lease of all claims, brings results, and asks for as many jobs as
//! there are free slots. An idle worker also has a parked call, whose reply says that a job can start.
//! While the whole queue is idle, the worker [rests](crate::rest) and sends neither.
//! Between the pulls for a long job, another parked call *watches* for its cancellation, also while all slots are busy.
//!
//! # Invariants
//!
//! 1. A claim is in `running` or in `results`, never in both. Each pull names all of them, and so gives back any other claim.
//! 2. No owner takes a claim back before [`Timer::Lease`]. At that time the running jobs are cancelled.
//! 3. A result is sent until a reply has closed its claim.
//! 4. Each [`Output::Run`] takes a slot, and only [`Input::Freed`] returns it.
//! 5. A cancelled attempt has no result. So the next pull gives its job back, and no owner counts it.
//!    Two kinds of claims end with [`AttemptEnd::Lost`] instead. A revoked one has to be named until its job has ended. One
//!    whose lease has *lapsed* here has to be counted, because its job may be what blocks this worker.
//!
//! # Safety of the lease
//!
//! Owners count a worker's silence, at most one second in each second, and take its claims back when the count exceeds the
//! lease. So [`Timer::Lease`] is right if owners that count all the time cannot get there earlier. Two events move it:
//!
//! - **A reply to a pull.** The count was zero after the sending of the pull. That gives four fifths of the lease.
//! - **A renewal of the [hold](WorkerLease)**, which a worker takes when a reply is overdue. Beyond [`UNCHECKED_SILENCE_S`],
//!   an owner counts a second only after a linearizable read has found no hold. So the count has stood still since the hold
//!   was written, and the time that was left then is still left at the sending of the renewal.
//!
//! A worker that is cut off from the owner and the voters gets neither, and stops in time. Voters without a quorum look the
//! same to the worker, so it stops then too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::machine::Machine;
use macula_platform_entity::Error;

use crate::limits::{RESULTS_LEN, STANDBY_TTL, UNCHECKED_SILENCE_S, ceil_ms};
use crate::record::JobClaim;
use crate::rows::JobEntry;
use crate::wire::{AttemptEnd, JobPull, PullReply};
use crate::worker_lease::WorkerLease;

/// Longest time between two pulls.
pub(crate) const PULL_INTERVAL: Duration = Duration::from_secs(2);

/// Longest time between two declarations.
pub(crate) const DECLARE_INTERVAL: Duration = Duration::from_secs(10);

/// Time after which a failed request is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Time for which a result waits for those of other running jobs.
const LINGER: Duration = Duration::from_millis(1);

/// Time after a reply at which a worker watches for cancellations. Pulls bring them too, so short jobs cost no further call.
const WATCH_DELAY: Duration = Duration::from_millis(25);

/// Limits of the time between two requests for the hold. Between them, it is a quarter of the time that a renewal gives.
const HOLD_INTERVAL_MIN: Duration = Duration::from_millis(500);
const HOLD_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// Time for which a worker keeps its hold for results alone. Other workers may reach an owner that this one does not.
const RESULT_HOLD: Duration = Duration::from_secs(60);

/// Time that cancelled handlers have to end in a stop.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(3);

/// Time in which a stop gives jobs back.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Time in which a worker without claims tells the owner of its stop.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(100);

/// Input of a worker. A reply is `None` if its request has failed.
#[derive(Debug)]
pub(crate) enum Input {
    /// Time until the next tick, in milliseconds.
    Declared(Option<u64>),
    Pulled(Option<PullReply>),
    Woken(Option<()>),
    /// True if the owner has revoked a claim.
    Watched(Option<bool>),
    Ended(JobClaim, AttemptEnd),
    /// A handler has returned. A blocking one may do so long after its time limit.
    Freed,
    Held(Result<WorkerLease, Error>),
    /// A rest begins or ends. During a rest, the queue has no job that can start.
    Rest(bool),
    Drain(bool),
    /// An actor that the worker needs has started.
    DependencyStarted,
    DependencyEnded,
    Stop,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for each job")]
pub(crate) enum Output {
    Declare,
    /// The reply is of no use after this time.
    Pull(JobPull, Duration),
    /// Parks a call for the worker with this id.
    Wait(u64),
    Run(JobClaim, JobEntry),
    /// The text is the cause.
    Cancel(JobClaim, String),
    /// Ends an attempt whose job will not run again. The claim lasts until the attempt has ended.
    Revoke(JobClaim),
    /// Watches these claims of the worker with this id.
    Watch(u64, Vec<JobClaim>),
    /// Takes a hold for the worker with this id.
    TakeHold(u64),
    RenewHold(WorkerLease),
    ReleaseHold(WorkerLease),
    Stopped,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The claims are no longer safe.
    Lease,
    /// The reply to a pull is overdue.
    Hold,
    /// A stop gives back the jobs whose handlers have not ended.
    Abandon,
    Declare,
    Pull,
    Watch,
    Stop,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum PullerPhase {
    #[default]
    Running,
    Draining,
    Stopping,
}

#[derive(Debug, Default)]
struct HoldProgress {
    taken: Option<WorkerLease>,
    /// Time for which the claims are safe after a renewal of that hold.
    time_left: Duration,
    /// Time at which the request in flight was sent.
    sent_at: Option<Instant>,
    /// Error of the last request.
    error: Option<Error>,
}

#[derive(Debug, Default)]
pub(crate) struct JobPuller {
    id: u64,
    lease: Duration,
    /// Number of slots in which no handler runs.
    slots: usize,
    /// Number of the actors that the worker needs, and that do not run.
    missing_dependencies: usize,
    /// True once the queue knows the limits of this node.
    is_declared: bool,
    /// Time until which the owner may reserve jobs for this worker.
    standby_until: Option<Instant>,
    /// True if the worker has begun or ceased to take jobs since its last pull.
    has_changed: bool,
    phase: PullerPhase,
    serial: u64,
    /// Time at which the pull in flight was sent.
    sent_at: Option<Instant>,
    /// True if another pull has to follow that one at once.
    pulls_again: bool,
    /// True if the owner has claims of this worker, as of its last reply.
    has_claims: bool,
    /// Number of claims in the last pull, until it has a reply. Such a pull may have got further claims.
    unanswered_claims: Option<usize>,
    is_parked: bool,
    is_resting: bool,
    running: BTreeSet<JobClaim>,
    /// Running claims that the owner has revoked.
    revoked: BTreeSet<JobClaim>,
    /// Running claims whose attempts [`Timer::Lease`] has cancelled.
    lapsed: BTreeSet<JobClaim>,
    is_watching: bool,
    results: BTreeMap<JobClaim, AttemptEnd>,
    /// Time at which the last attempt has ended.
    ended_at: Option<Instant>,
    hold: HoldProgress,
    timers: TimerQueue<Timer>,
    outputs: VecDeque<Output>,
}

impl JobPuller {
    pub(crate) fn new(id: u64, lease: Duration, slots: usize, dependencies: usize) -> Self {
        Self {
            id,
            lease,
            slots,
            missing_dependencies: dependencies,
            outputs: [Output::Declare].into(),
            ..Self::default()
        }
    }

    pub(crate) const fn has_claims(&self) -> bool {
        self.has_claims
    }

    /// Returns the time after a pull for which its claims are safe. The rest of the lease is the margin for clocks.
    fn safe_time(&self) -> Duration {
        self.lease * 4 / 5
    }

    fn free_slots(&self) -> usize {
        let takes_jobs = self.phase == PullerPhase::Running && self.missing_dependencies == 0;
        if takes_jobs { self.slots } else { 0 }
    }

    /// Returns true if a pull would neither bring nor get anything.
    fn rests(&self) -> bool {
        let has_work = self.has_claims || !self.running.is_empty() || !self.results.is_empty();
        self.is_resting && !has_work && !self.has_changed && self.unanswered_claims.is_none()
    }

    fn end_rest(&mut self, now: Instant) {
        // The rest stands for pulls with a reply, so a stop waits for the next one. No claim exists that this could prolong.
        if self.rests() {
            self.timers.set(Timer::Lease, now + self.safe_time());
        }
        self.is_resting = false;
        self.pull_by(now);
    }

    /// Tells the owner of the free slots, also during a rest.
    fn announce(&mut self, now: Instant) {
        if self.is_declared {
            self.has_changed = true;
            self.pull_by(now);
        }
    }

    /// Returns true if the owner may have claims of this worker, for which a stop waits.
    fn may_have_claims(&self) -> bool {
        // A pull without a reply may have got claims. A stop waits for them, unless the owner seems to be out of reach.
        let expects_reply = self.serial == 1 || self.timers.get(Timer::Lease).is_some();
        self.has_claims || (self.unanswered_claims.is_some() && expects_reply)
    }

    fn stop(&mut self, now: Instant) {
        self.phase = PullerPhase::Stopping;
        self.cancel_all("its worker stops");
        self.timers.set(Timer::Abandon, now + CANCEL_TIMEOUT);
        self.timers.set(Timer::Stop, now + STOP_TIMEOUT);

        // Without a last pull, the owner would reserve a job for this worker, and that job would be late.
        self.standby_until.take_if(|until| *until <= now);
        if self.standby_until.is_some() || self.sent_at.is_some() {
            self.announce(now);
        }
    }

    /// Ends the stop of a worker without claims, as soon as the owner knows of it.
    fn leave(&mut self, now: Instant) {
        if self.standby_until.is_none() {
            self.outputs.push_back(Output::Stopped);
        } else if let Some(until) = self.timers.get(Timer::Stop) {
            self.timers.set(Timer::Stop, until.min(now + LEAVE_TIMEOUT));
        }
    }

    fn pull_by(&mut self, at: Instant) {
        if self.timers.get(Timer::Pull).is_none_or(|set| at < set) {
            self.timers.set(Timer::Pull, at);
        }
    }

    fn pull(&mut self, now: Instant) {
        self.pulls_again = self.sent_at.is_some();
        // A worker that has never pulled has no claims. Without slots, it has nothing to ask for either.
        let is_unused = self.serial == 0 && self.free_slots() == 0;
        if self.pulls_again || is_unused || self.rests() {
            return;
        }

        // Results that do not fit into this pull are only named, so that their claims last.
        let mut held = Vec::from_iter(self.running.iter().copied());
        let mut results = Vec::new();
        let mut len = 0;
        for (claim, result) in &self.results {
            if len < RESULTS_LEN {
                results.push((*claim, result.clone()));
            } else {
                held.push(*claim);
            }
            len += result.len();
        }
        let unsent_results = self.results.len() - results.len();

        self.serial += 1;
        self.has_changed = false;
        self.sent_at = Some(now);
        self.unanswered_claims = Some(held.len() + results.len());

        let pull = JobPull {
            worker: self.id,
            serial: self.serial,
            lease_s: ceil_ms(self.lease).div_ceil(1_000),
            held,
            results,
            // Each unsent result counts against the slots, so that results do not pile up behind new claims.
            slots: self.free_slots().saturating_sub(unsent_results),
            ..JobPull::default()
        };
        self.outputs.push_back(Output::Pull(pull, self.safe_time()));
    }

    fn finish_pull(&mut self, now: Instant, reply: Option<PullReply>) {
        let Some((sent_at, PullReply { mut closed, jobs, pause_ms, revoked, .. })) =
            self.sent_at.take().zip(reply)
        else {
            return self.timers.set(Timer::Pull, now + RETRY_DELAY);
        };

        // An owner of release 0.4.0 lists the revoked claims as closed too.
        closed.retain(|claim| !revoked.contains(claim));
        for claim in revoked {
            if !self.running.contains(&claim) {
                self.pulls_again = true;
            } else if self.revoked.insert(claim) {
                self.outputs.push_back(Output::Revoke(claim));
            }
        }

        // The owner still holds each claim that the pull has named and the reply has not closed.
        let named_claims = self.unanswered_claims.take().unwrap_or(0);
        let has_open_claims = closed.len() < named_claims;
        self.has_claims = has_open_claims || !jobs.is_empty();

        // After a change, the last pull may have offered slots that the worker no longer has.
        let is_on_standby = self.free_slots() > 0 || self.has_changed;
        self.standby_until = is_on_standby.then(|| now + STANDBY_TTL);

        self.renew_lease(now, sent_at);
        for claim in closed {
            self.results.remove(&claim);
            if self.running.contains(&claim) {
                let cause = "the queue has taken the job back";
                self.outputs.push_back(Output::Cancel(claim, cause.to_owned()));
            }
        }

        // The next pull gives back the jobs that do not start.
        let count = if now < sent_at + self.safe_time() { self.free_slots() } else { 0 };
        let is_urgent =
            self.pulls_again || self.has_changed || jobs.len() > count || !self.results.is_empty();
        self.timers.set(Timer::Pull, sent_at + PULL_INTERVAL.min(self.lease / 5));
        if is_urgent {
            self.pull_by(if jobs.is_empty() { now } else { now + LINGER });
        }

        for (claim, job) in jobs.into_iter().take(count) {
            self.slots -= 1;
            self.running.insert(claim);
            self.outputs.push_back(Output::Run(claim, job));
        }
        if !self.running.is_empty() {
            self.timers.set(Timer::Watch, now + WATCH_DELAY);
        }

        if let Some(pause_ms) = pause_ms {
            self.pull_by(now + Duration::from_millis(pause_ms).min(PULL_INTERVAL));
        } else if !is_urgent && self.free_slots() > 0 && !self.is_parked {
            self.is_parked = true;
            self.outputs.push_back(Output::Wait(self.id));
        }
    }

    fn watch(&mut self) {
        // The reply to either request sets the timer again.
        if self.is_watching || self.sent_at.is_some() {
            return;
        }

        let claims = Vec::from_iter(self.running.difference(&self.revoked).copied());
        if !claims.is_empty() {
            self.is_watching = true;
            self.outputs.push_back(Output::Watch(self.id, claims));
        }
    }

    fn finish_watch(&mut self, now: Instant, has_revoked: Option<bool>) {
        self.is_watching = false;
        match has_revoked {
            Some(true) => self.pull_by(now),
            // A signal and the time limit give the same reply. Another watch tells them apart, and needs no write.
            Some(false) => self.timers.set(Timer::Watch, now + WATCH_DELAY),
            // After a failure, the next watch waits for the reply to a pull.
            None => {}
        }
    }

    /// Cancels all attempts. Their claims are held until they have ended, because a handler may finish its work unaware.
    fn cancel_all(&mut self, cause: &str) {
        self.outputs
            .extend(self.running.iter().map(|claim| Output::Cancel(*claim, cause.to_owned())));
    }

    fn end_lease(&mut self) {
        // A stop has cancelled the attempts before, and counts nothing.
        if self.phase != PullerPhase::Stopping {
            self.lapsed.clone_from(&self.running);
        }

        let detail = self.hold.error.take().map_or_else(
            || "this node is too slow, or the voters do not respond".to_owned(),
            |error| error.to_string(),
        );
        self.cancel_all(&format!(
            "neither the queue nor the voters have renewed the lease: {detail}"
        ));
    }

    fn extend_lease(&mut self, until: Instant) {
        if self.timers.get(Timer::Lease).is_none_or(|set| set < until) {
            self.timers.set(Timer::Lease, until);
        }
    }

    /// Applies the reply to a pull to the lease and the hold.
    fn renew_lease(&mut self, now: Instant, sent_at: Instant) {
        self.extend_lease(sent_at + self.safe_time());
        self.hold.error = None;

        // While replies are slow, the hold stays: a new one would cost the voters three writes for each pull.
        let slow_reply = self.lease / 10;
        if !self.has_claims || now < sent_at + slow_reply {
            self.release_hold();
        }
        if self.has_claims {
            self.timers.set(Timer::Hold, sent_at + self.lease / 5 + slow_reply);
        }
    }

    fn request_hold(&mut self, now: Instant) {
        // The job of a cancelled attempt loses nothing if another worker takes it.
        let has_result = self.results.values().any(|end| !matches!(end, AttemptEnd::Lost));
        let has_recent_result =
            has_result && self.ended_at.is_some_and(|at| now < at + RESULT_HOLD);
        let has_work = !self.running.is_empty() || has_recent_result;
        if !has_work {
            self.release_hold();
        } else if self.hold.sent_at.is_none() {
            self.hold.sent_at = Some(now);
            self.outputs.push_back(match self.hold.taken {
                Some(hold) => Output::RenewHold(hold),
                None => Output::TakeHold(self.id),
            });
        }
    }

    fn finish_hold(&mut self, now: Instant, result: Result<WorkerLease, Error>) {
        let Some(sent_at) = self.hold.sent_at.take() else { return };
        if self.timers.get(Timer::Hold).is_none() {
            let wait = if result.is_ok() { self.hold.time_left / 4 } else { Duration::ZERO };
            self.timers
                .set(Timer::Hold, sent_at + wait.clamp(HOLD_INTERVAL_MIN, HOLD_INTERVAL_MAX));
        }

        self.hold.error = result.as_ref().err().cloned();
        match result {
            Ok(hold) => self.hold.taken = Some(hold),
            Err(Error::Conflict(_)) => return self.release_hold(),
            Err(_) => return,
        }

        // Only a pull can tell whether claims have outlasted the end of the lease.
        let Some(until) = self.timers.get(Timer::Lease).filter(|until| now < *until) else {
            return;
        };
        // For a new hold, `time_left` is still zero.
        self.extend_lease(sent_at + self.hold.time_left);

        let left_max = self.lease.saturating_sub(Duration::from_secs(UNCHECKED_SILENCE_S)) * 4 / 5;
        let left = until.saturating_duration_since(now).min(left_max);
        self.hold.time_left = self.hold.time_left.max(left);
    }

    fn release_hold(&mut self) {
        self.hold.time_left = Duration::ZERO;
        self.outputs.extend(self.hold.taken.take().map(Output::ReleaseHold));
    }
}

impl Machine for JobPuller {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Declared(wait_ms) => {
                let wait = wait_ms.map_or(4 * RETRY_DELAY, Duration::from_millis);
                self.timers.set(Timer::Declare, now + wait.min(DECLARE_INTERVAL));
                // No job runs before the limits of this node are known to the queue.
                if wait_ms.is_some() {
                    self.is_declared = true;
                    self.pull_by(now);
                }
            }
            Input::Pulled(reply) => self.finish_pull(now, reply),
            Input::Woken(reply) => {
                self.is_parked = false;
                self.pull_by(reply.map_or(now + RETRY_DELAY, |()| now));
            }
            Input::Watched(reply) => self.finish_watch(now, reply),
            Input::Ended(claim, result) => {
                self.running.remove(&claim);
                self.ended_at = Some(now);
                let is_revoked = self.revoked.remove(&claim);
                let has_lapsed = self.lapsed.remove(&claim);
                if is_revoked || has_lapsed || !matches!(result, AttemptEnd::Lost) {
                    self.results.insert(claim, result);
                }
                self.pull_by(if self.running.is_empty() { now } else { now + LINGER });
            }
            Input::Freed => self.slots += 1,
            Input::Held(result) => self.finish_hold(now, result),
            Input::Rest(true) => self.is_resting = true,
            Input::Rest(false) => self.end_rest(now),
            Input::DependencyStarted => {
                self.missing_dependencies -= 1;
                self.announce(now);
            }
            Input::DependencyEnded => {
                self.missing_dependencies += 1;
                self.announce(now);
            }
            Input::Drain(_) if self.phase == PullerPhase::Stopping => {}
            Input::Drain(true) => self.phase = PullerPhase::Draining,
            Input::Drain(false) => self.phase = PullerPhase::Running,
            Input::Stop => self.stop(now),
        }

        if self.phase == PullerPhase::Stopping && !self.may_have_claims() {
            self.leave(now);
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        while let Some(timer) = self.timers.due(now) {
            match timer {
                Timer::Lease => self.end_lease(),
                Timer::Hold => self.request_hold(now),
                Timer::Declare => self.outputs.push_back(Output::Declare),
                Timer::Pull => self.pull(now),
                Timer::Watch => self.watch(),
                Timer::Abandon => {
                    self.running.clear();
                    self.pull(now);
                }
                Timer::Stop => self.outputs.push_back(Output::Stopped),
            }
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, _)| (at, "jobs"))
    }
}
