//! Worker of one queue on one node, as a state machine without IO.
//!
//! A worker has one pull in flight. Each pull renews the lease of all claims, brings results, and asks for as many jobs as
//! there are free slots. A pull also *waits*: the owner keeps its reply back until it has a job or a cancellation for the worker.
//! That is the only way in which an owner wakes a worker. If the worker has news first, it *replaces* the waiting pull.
//! While the whole queue is idle, the worker [rests](crate::rest) and sends no pull.
//!
//! A *claim* is the worker's right to a job. The owner *closes* a claim that it no longer has, *revokes* one whose job will not run
//! again, and *defers* a result whose report has no space in the store. A worker is on *standby* while the owner may reserve jobs
//! for its free slots.
//!
//! # Invariants
//!
//! 1. A claim is in one of `running`, `results` and `deferred`. Each pull names all of them, and so gives back any other claim.
//! 2. No owner takes a claim back before [`Timer::Lease`]. At that time the running jobs are cancelled.
//! 3. A result is sent until a reply has closed its claim.
//! 4. Each [`Output::Run`] takes a slot, and only [`Input::Returned`] or [`Input::Freed`] returns it.
//! 5. A cancelled attempt has no result. So the next pull gives its job back, and no owner counts it.
//!    Two kinds of claims end with [`AttemptEnd::Lost`] instead. A revoked one has to be named until its job has ended. One
//!    whose lease has *lapsed* here has to be counted, because its job may be what blocks this worker.
//! 6. Only the reply to the latest pull counts, and only a waiting pull is replaced. A pull that brings the end of an attempt
//!    waits only if no other attempt runs. So the ends of attempts cannot keep a worker from its replies.
//! 7. With claims, a wait ends a fifth of the lease after the sending of the last pull that has got a reply.
//! 8. Liveness: while a pull is needed, a timer is set that sends it.
//!
//! # Safety of the lease
//!
//! Owners count a worker's silence, at most one second in each second, and take its claims back when the count exceeds the
//! lease. So [`Timer::Lease`] is right if owners that count all the time cannot get there earlier. Two events move it:
//!
//! - **A reply to a pull.** The count was zero after the sending of the pull. That gives four fifths of the lease.
//!   The time for which the pull has waited is part of them.
//! - **A renewal of the [voter lease](WorkerLease)**, which a worker takes when a reply is overdue. Beyond
//!   [`UNCHECKED_SILENCE_S`], an owner counts a second only after a linearizable read has found no such lease. So the count has
//!   stood still since that lease was written, and the time that was left then is still left at the sending of the renewal.
//!
//! A worker that is cut off from the owner and the voters gets neither, and stops in time. Voters without a quorum look the
//! same to the worker, so it stops then too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use macula_core::deadlines::TimerQueue;
use macula_core::machine::Machine;
use macula_platform_entity::Error;

use crate::deferred::{DEFERRAL, DeferredResults};
use crate::limits::{PULL_INTERVAL, RESULTS_LEN, STANDBY_TTL, UNCHECKED_SILENCE_S, ceil_ms};
use crate::record::JobClaim;
use crate::rows::JobEntry;
use crate::wire::{AttemptEnd, DeclareReply, JobPull, PullReply};
use crate::worker_lease::WorkerLease;

/// Longest time between two declarations.
pub(crate) const DECLARE_INTERVAL: Duration = Duration::from_secs(10);

/// Time after which a failed request is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Time for which a pull waits for the results of running jobs.
const LINGER: Duration = Duration::from_millis(1);

/// As [`LINGER`], for a worker without a free slot. Its pull would only wait for cancellations, which short jobs can do without.
const FULL_LINGER: Duration = Duration::from_millis(25);

/// Longest wait of a pull that ends claims. Until its reply, a stop and a drain have to assume that the owner still has them.
const CLOSING_WAIT_MAX: Duration = Duration::from_millis(250);

/// Limits of the time between two requests for the voter lease. Between them, it is a quarter of the time that a renewal gives.
const VOTER_INTERVAL_MIN: Duration = Duration::from_millis(500);
const VOTER_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// Time for which a worker keeps its voter lease for results alone. Other workers may reach an owner that this one does not.
const RESULT_LEASE_MAX: Duration = Duration::from_secs(60);

/// Time that cancelled handlers have to end in a stop.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(3);

/// Time in which a stop gives jobs back.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Time in which a worker without claims tells the owner of its stop.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(100);

/// Time after a pull with free slots in which a stop still gives back the jobs that this pull may have got.
const GIVE_BACK_TIMEOUT: Duration = Duration::from_millis(500);

/// Input of a worker. A reply is `None` if its request has failed.
#[derive(Debug)]
pub(crate) enum Input {
    Declared(Option<DeclareReply>),
    Pulled {
        serial: u64,
        reply: Option<PullReply>,
    },
    /// An attempt has ended together with its handler.
    Returned(JobClaim, AttemptEnd),
    /// An attempt has ended, and its blocking handler still has the slot.
    Ended(JobClaim, AttemptEnd),
    /// Such a handler has returned, which may be long after its time limit.
    Freed,
    VoterLease(Result<WorkerLease, Error>),
    Queue(QueueActivity),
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
    /// Sends a pull with this time limit, in place of one that is in flight.
    Pull(JobPull, Duration),
    Run(JobClaim, JobEntry),
    /// The text is the cause.
    Cancel(JobClaim, String),
    /// Ends an attempt whose job will not run again. The claim lasts until the attempt has ended.
    Revoke(JobClaim),
    /// Takes a voter lease for the worker with this id.
    TakeVoterLease(u64),
    RenewVoterLease(WorkerLease),
    ReleaseVoterLease(WorkerLease),
    Stopped,
}

/// State of the whole queue, as far as the worker knows it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum QueueActivity {
    #[default]
    Busy,
    /// No job runs or can start, and the worker will learn when that changes.
    Idle,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The claims are no longer safe.
    Lease,
    /// The reply to a pull is overdue.
    VoterLease,
    /// A stop gives back the jobs whose handlers have not ended.
    Abandon,
    Declare,
    /// The deferred results are sent again.
    Deferral,
    Pull,
    /// The reply to a waiting pull is late.
    Late,
    Stop,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum PullerPhase {
    #[default]
    Running,
    Draining,
    Stopping,
}

/// Progress of the latest pull.
#[derive(Debug, Clone, Copy, Default)]
enum PullProgress {
    /// No job runs before the queue knows the limits of this node.
    #[default]
    Undeclared,
    /// The worker has never pulled.
    Unused,
    InFlight(SentPull),
    /// The pull has no reply, and may have got claims.
    Failed,
    Answered(SentPull),
}

#[derive(Debug, Clone, Copy)]
struct SentPull {
    at: Instant,
    /// Time for which the owner may keep the reply back.
    wait: Duration,
    /// Number of the claims that the pull names.
    claims: usize,
    load: PullerLoad,
}

/// Numbers of which the owner has to learn each change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PullerLoad {
    free_slots: usize,
    running: usize,
}

/// State of the claim of a running attempt. It only moves down this list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ClaimState {
    Open,
    /// [`Timer::Lease`] has cancelled the attempt.
    Lapsed,
    /// The job will not run again. The owner keeps the claim until the attempt has ended.
    Revoked,
    /// The owner has taken the job back.
    Closed,
}

#[derive(Debug, Default)]
struct VoterLeaseProgress {
    taken: Option<WorkerLease>,
    /// Time for which the claims are safe after a renewal of that lease.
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
    phase: PullerPhase,
    queue: QueueActivity,
    /// Number of the latest pull.
    serial: u64,
    progress: PullProgress,
    /// Time at which the last pull with a reply was sent.
    renewed_at: Option<Instant>,
    /// Number of the claims that the owner has for this worker, as of that reply.
    open_claims: usize,
    /// Time at which the first pull with free slots since that reply was sent.
    unanswered_since: Option<Instant>,
    running: BTreeMap<JobClaim, ClaimState>,
    results: BTreeMap<JobClaim, AttemptEnd>,
    deferred: DeferredResults,
    /// Time at which the last attempt has ended.
    ended_at: Option<Instant>,
    voter_lease: VoterLeaseProgress,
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
        self.open_claims > 0
    }

    pub(crate) const fn has_pull_in_flight(&self) -> bool {
        matches!(self.progress, PullProgress::InFlight(_))
    }

    /// Returns the time after a pull for which its claims are safe. The rest of the lease is the margin for clocks.
    fn safe_time(&self) -> Duration {
        self.lease * 4 / 5
    }

    /// Returns the time from which the reply to a pull is late.
    fn late_at(&self, sent: SentPull) -> Instant {
        sent.at + sent.wait + self.lease / 10
    }

    fn takes_jobs(&self) -> bool {
        self.phase == PullerPhase::Running && self.missing_dependencies == 0
    }

    fn free_slots(&self) -> usize {
        if self.takes_jobs() && !self.deferred.is_full() { self.slots } else { 0 }
    }

    fn load(&self) -> PullerLoad {
        PullerLoad { free_slots: self.free_slots(), running: self.running.len() }
    }

    fn has_work(&self) -> bool {
        let has_results = !self.results.is_empty() || !self.deferred.is_empty();
        self.has_claims() || !self.running.is_empty() || has_results
    }

    /// Returns true if the owner may count on free slots of this worker, and reserve jobs for them.
    fn is_on_standby(&self, now: Instant) -> bool {
        match self.progress {
            PullProgress::Undeclared | PullProgress::Unused => false,
            PullProgress::InFlight(_) | PullProgress::Failed => true,
            PullProgress::Answered(last) => last.load.free_slots > 0 && now < last.at + STANDBY_TTL,
        }
    }

    /// Returns true if the owner may have claims of this worker, for which a stop waits.
    fn may_have_claims(&self) -> bool {
        // The first pull does not wait. So no other one replaces it, and only its reply lets the worker give its jobs back.
        let awaits_first_reply = self.serial == 1 && self.unanswered_since.is_some();
        self.has_claims() || awaits_first_reply
    }

    /// Returns true if the worker stops, and only has to tell the owner.
    fn is_leaving(&self) -> bool {
        self.phase == PullerPhase::Stopping && !self.may_have_claims()
    }

    fn stop(&mut self, now: Instant) {
        self.phase = PullerPhase::Stopping;
        self.cancel_all("its worker stops");
        self.resend_deferred(now);
        self.timers.set(Timer::Abandon, now + CANCEL_TIMEOUT);
        self.timers.set(Timer::Stop, now + STOP_TIMEOUT);
    }

    /// Ends the stop of a worker without claims, as soon as the owner knows of it.
    fn leave(&mut self, now: Instant) {
        if !self.is_on_standby(now) {
            return self.outputs.push_back(Output::Stopped);
        }

        if self.has_pull_in_flight() && self.needs_pull(now) {
            self.pull_by(now);
        }

        // The last pull gives back what an earlier one has got, and needs no reply for that. An older pull without a reply has
        // become too stale for jobs, or its owner is out of reach.
        let given_back_by = self.unanswered_since.map_or(now, |since| since + GIVE_BACK_TIMEOUT);
        let leave_at = given_back_by.max(now + LEAVE_TIMEOUT);
        if let Some(until) = self.timers.get(Timer::Stop) {
            self.timers.set(Timer::Stop, until.min(leave_at));
        }
    }

    fn pull_by(&mut self, at: Instant) {
        if self.timers.get(Timer::Pull).is_none_or(|set| at < set) {
            self.timers.set(Timer::Pull, at);
        }
    }

    /// Decides whether a pull is sent. Each change of a premise sets a timer, which asks again.
    fn needs_pull(&self, now: Instant) -> bool {
        let has_slots = self.free_slots() > 0;
        match self.progress {
            PullProgress::Undeclared => false,
            PullProgress::Unused => has_slots,
            // A worker that leaves awaits no reply, so its last pull has to give back what this one gets.
            PullProgress::InFlight(sent) if sent.wait.is_zero() => {
                self.is_leaving() && sent.load.free_slots > 0
            }
            // A pull that the client repeats at a new owner would begin its wait again.
            PullProgress::InFlight(sent) => sent.load != self.load() || now >= self.late_at(sent),
            PullProgress::Failed => true,
            PullProgress::Answered(_) if self.has_work() => true,
            PullProgress::Answered(_) if has_slots => self.queue == QueueActivity::Busy,
            // Without this pull, the owner would reserve a job for this worker, and that job would be late.
            PullProgress::Answered(_) => self.is_on_standby(now),
        }
    }

    /// Asserts invariant 8 after a step.
    fn assert_live(&self, now: Instant) {
        let is_planned =
            || [Timer::Pull, Timer::Late].into_iter().any(|it| self.timers.get(it).is_some());
        debug_assert!(
            !self.needs_pull(now) || is_planned(),
            "no timer sends the next pull: {self:?}"
        );
    }

    /// Returns the time for which the next pull may wait at the owner.
    fn allowed_wait(&self, now: Instant, pull: &JobPull) -> Duration {
        let ends_claims = self.open_claims > self.running.len() + self.deferred.len();
        let awaits_news = if self.running.is_empty() {
            // The claims that the pull only names have results. Unless those are deferred, the next pull has to bring them.
            (pull.slots > 0 || pull.defers_reports) && pull.held.len() == self.deferred.len()
        } else {
            // Invariant 6: the owner has no claim whose attempt has ended.
            self.results.is_empty() && !ends_claims
        };
        // At the start and after a failure, the worker has to learn soon whether the queue responds.
        let has_contact = match self.progress {
            PullProgress::Answered(_) => true,
            PullProgress::InFlight(sent) => now < self.late_at(sent),
            PullProgress::Undeclared | PullProgress::Unused | PullProgress::Failed => false,
        };
        if !awaits_news || !has_contact {
            return Duration::ZERO;
        }

        let since = match self.renewed_at {
            Some(renewed_at) if self.has_claims() => renewed_at,
            _ => now,
        };
        let wait_max = if ends_claims { CLOSING_WAIT_MAX } else { PULL_INTERVAL };
        (since + self.lease / 5).saturating_duration_since(now).min(wait_max)
    }

    /// Returns the next pull, with the whole state of the worker.
    fn describe(&self) -> JobPull {
        // Results that do not fit into this pull are only named, so that their claims last.
        let mut held = Vec::from_iter(self.running.keys().copied().chain(self.deferred.claims()));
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

        let ending = self.running.iter().filter(|(_, state)| **state >= ClaimState::Revoked);
        JobPull {
            worker: self.id,
            serial: self.serial + 1,
            lease_s: ceil_ms(self.lease).div_ceil(1_000),
            held,
            results,
            // Each unsent result counts against the slots, so that results do not pile up behind new claims.
            slots: self.free_slots().saturating_sub(unsent_results),
            ending: ending.map(|(claim, _)| *claim).chain(self.deferred.claims()).collect(),
            defers_reports: !self.deferred.is_empty(),
            deferred_count: self.deferred.len(),
            replaces: self.has_pull_in_flight().then_some(self.serial),
            ..JobPull::default()
        }
    }

    /// Sends the next pull if one is needed, in place of one that waits.
    fn pull(&mut self, now: Instant) {
        if !self.needs_pull(now) {
            return;
        }

        let mut pull = self.describe();
        let wait = self.allowed_wait(now, &pull);
        pull.wait_ms = ceil_ms(wait);

        // A pull that replaces a late one keeps its time limit, so that the health check learns of an outage as early.
        let asked_at = match self.progress {
            PullProgress::InFlight(replaced) if now >= self.late_at(replaced) => replaced.at,
            _ => now,
        };
        let time_limit = (asked_at + self.safe_time()).saturating_duration_since(now);

        let claims = pull.held.len() + pull.results.len();
        self.serial = pull.serial;
        if pull.slots > 0 {
            self.unanswered_since.get_or_insert(now);
        }
        let sent = SentPull { at: now, wait, claims, load: self.load() };
        self.progress = PullProgress::InFlight(sent);
        self.outputs.push_back(Output::Pull(pull, time_limit.max(self.lease / 5)));
        if !wait.is_zero() {
            self.timers.set(Timer::Late, self.late_at(sent));
        }
    }

    /// Applies the reply to the latest pull: renews the lease, starts jobs, and plans the next pull. `None` is a failed pull.
    fn finish_pull(&mut self, now: Instant, reply: Option<PullReply>) {
        let PullProgress::InFlight(sent) = self.progress else {
            unreachable!("each pull has one reply");
        };
        self.timers.clear(Timer::Late);
        let Some(mut reply) = reply else {
            self.progress = PullProgress::Failed;
            return self.timers.set(Timer::Pull, now + RETRY_DELAY);
        };
        self.progress = PullProgress::Answered(sent);
        self.unanswered_since = None;
        let has_changed = sent.load != self.load();

        // The owner still has each claim that the pull has named and the reply has not closed.
        self.open_claims = sent.claims.saturating_sub(reply.closed.len()) + reply.jobs.len();
        self.renew_lease(now, sent);
        self.close(&reply.closed);
        self.defer(now, &reply.deferred);
        let unknown_claims = self.revoke(&reply.revoked);

        // The next pull gives back the jobs that do not start.
        // After a reply this late, the owner may be about to take the claims back. Free slots may also have gone since the sending.
        let is_safe = now < sent.at + self.safe_time();
        let started = if is_safe { self.free_slots().min(reply.jobs.len()) } else { 0 };
        for (claim, job) in reply.jobs.drain(..started) {
            self.slots -= 1;
            self.running.insert(claim, ClaimState::Open);
            self.outputs.push_back(Output::Run(claim, job));
        }

        let gives_back = unknown_claims > 0 || !reply.jobs.is_empty();
        let has_news = has_changed || gives_back || !self.results.is_empty();
        // News for the owner leave at once, or after a moment in which jobs that have just started may end and share the pull.
        // Without news, the worker keeps the pause in which the owner leaves the ready jobs to other workers.
        let delay = match reply.pause_ms {
            _ if has_news && started == 0 => Duration::ZERO,
            _ if has_news => LINGER,
            Some(pause_ms) => Duration::from_millis(pause_ms).min(PULL_INTERVAL),
            None if self.free_slots() == 0 && !self.running.is_empty() => FULL_LINGER,
            None if started > 0 => LINGER,
            // An owner may reply at once although it has no job that fits this pull.
            None => (sent.at + LINGER).saturating_duration_since(now),
        };
        self.timers.set(Timer::Pull, now + delay);
    }

    /// Forgets the results of claims that the owner no longer has, and cancels their attempts.
    fn close(&mut self, closed: &[JobClaim]) {
        for claim in closed {
            self.results.remove(claim);
            self.deferred.remove(*claim);
            if let Some(state) = self.running.get_mut(claim) {
                *state = ClaimState::Closed;
                let cause = "the queue has taken the job back";
                self.outputs.push_back(Output::Cancel(*claim, cause.to_owned()));
            }
        }
    }

    /// Keeps results out of the next pulls, because the store has no space for their reports.
    fn defer(&mut self, now: Instant, claims: &[JobClaim]) {
        for claim in claims {
            // A claim without a result is that of a cancelled job which the pull has given back.
            let result = self.results.remove(claim).unwrap_or(AttemptEnd::Lost);
            // A worker that stops gives such a job back. Otherwise the owner would count its silence against the job.
            if self.phase != PullerPhase::Stopping {
                self.deferred.insert(*claim, result);
            }
        }
        if !self.deferred.is_empty() && self.timers.get(Timer::Deferral).is_none() {
            self.timers.set(Timer::Deferral, now + DEFERRAL);
        }
    }

    fn resend_deferred(&mut self, now: Instant) {
        if !self.deferred.is_empty() {
            self.results.extend(self.deferred.take_all());
            self.pull_by(now);
        }
    }

    /// Ends the attempts of revoked claims. Returns the number of those without an attempt, which the next pull has to end.
    fn revoke(&mut self, revoked: &BTreeSet<JobClaim>) -> usize {
        let mut without_attempt = 0;
        for claim in revoked {
            match self.running.get_mut(claim) {
                None if self.deferred.contains(*claim) => {}
                None => without_attempt += 1,
                Some(ClaimState::Revoked | ClaimState::Closed) => {}
                Some(state) => {
                    *state = ClaimState::Revoked;
                    self.outputs.push_back(Output::Revoke(*claim));
                }
            }
        }
        without_attempt
    }

    fn end_attempt(&mut self, now: Instant, claim: JobClaim, result: AttemptEnd) {
        // After `Timer::Abandon`, the worker no longer knows the claim.
        let state = self.running.remove(&claim);
        let has_to_report = matches!(state, Some(ClaimState::Lapsed | ClaimState::Revoked));
        if has_to_report || !matches!(result, AttemptEnd::Lost) {
            self.results.insert(claim, result);
        }

        self.ended_at = Some(now);
        self.pull_by(if self.running.is_empty() { now } else { now + LINGER });
    }

    /// Cancels all attempts. Their claims are held until they have ended, because a handler may finish its work unaware.
    fn cancel_all(&mut self, cause: &str) {
        self.outputs
            .extend(self.running.keys().map(|claim| Output::Cancel(*claim, cause.to_owned())));
    }

    fn end_lease(&mut self) {
        // A stop has cancelled the attempts before, and counts nothing.
        if self.phase != PullerPhase::Stopping {
            for state in self.running.values_mut() {
                *state = ClaimState::Lapsed.max(*state);
            }
        }

        let detail = self.voter_lease.error.take().map_or_else(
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

    /// Applies the reply to a pull to the lease and the voter lease.
    fn renew_lease(&mut self, now: Instant, sent: SentPull) {
        self.renewed_at = Some(sent.at);
        self.extend_lease(sent.at + self.safe_time());
        self.voter_lease.error = None;

        // While replies are slow, the voter lease stays: a new one would cost the voters three writes for each pull.
        if !self.has_claims() || now < self.late_at(sent) {
            self.release_voter_lease();
        }
        if self.has_claims() {
            self.timers.set(Timer::VoterLease, sent.at + self.lease / 5 + self.lease / 10);
        }
    }

    fn request_voter_lease(&mut self, now: Instant) {
        // The job of a cancelled attempt loses nothing if another worker takes it.
        let has_result = self.results.values().any(|end| !matches!(end, AttemptEnd::Lost))
            || !self.deferred.is_empty();
        let has_recent_result =
            has_result && self.ended_at.is_some_and(|at| now < at + RESULT_LEASE_MAX);
        let has_work = !self.running.is_empty() || has_recent_result;
        if !has_work {
            self.release_voter_lease();
        } else if self.voter_lease.sent_at.is_none() {
            self.voter_lease.sent_at = Some(now);
            self.outputs.push_back(match self.voter_lease.taken {
                Some(lease) => Output::RenewVoterLease(lease),
                None => Output::TakeVoterLease(self.id),
            });
        }
    }

    /// Applies the reply of the voters, and plans the next request. A renewal moves `Timer::Lease`, as the module's proof describes.
    fn finish_voter_lease(&mut self, now: Instant, result: Result<WorkerLease, Error>) {
        let Some(sent_at) = self.voter_lease.sent_at.take() else {
            unreachable!("each request to the voters has one reply");
        };
        if self.timers.get(Timer::VoterLease).is_none() {
            let wait = if result.is_ok() { self.voter_lease.time_left / 4 } else { Duration::ZERO };
            self.timers.set(
                Timer::VoterLease,
                sent_at + wait.clamp(VOTER_INTERVAL_MIN, VOTER_INTERVAL_MAX),
            );
        }

        self.voter_lease.error = result.as_ref().err().cloned();
        match result {
            Ok(lease) => self.voter_lease.taken = Some(lease),
            Err(Error::Conflict(_)) => return self.release_voter_lease(),
            Err(_) => return,
        }

        // Only a pull can tell whether claims have outlasted the end of the lease.
        let until = match self.timers.get(Timer::Lease) {
            Some(until) if now < until => until,
            _ => return,
        };
        // For a new voter lease, `time_left` is still zero.
        self.extend_lease(sent_at + self.voter_lease.time_left);

        let left_max = self.lease.saturating_sub(Duration::from_secs(UNCHECKED_SILENCE_S)) * 4 / 5;
        let left = until.saturating_duration_since(now).min(left_max);
        self.voter_lease.time_left = self.voter_lease.time_left.max(left);
    }

    fn release_voter_lease(&mut self) {
        self.voter_lease.time_left = Duration::ZERO;
        self.outputs.extend(self.voter_lease.taken.take().map(Output::ReleaseVoterLease));
    }
}

impl Machine for JobPuller {
    type Input = Input;
    type Output = Output;

    /// Applies an input. Then plans a pull if the worker has begun or ceased to take jobs, and ends a stop that has no claims left.
    fn handle(&mut self, now: Instant, input: Input) {
        let took_jobs = self.takes_jobs();
        match input {
            Input::Declared(reply) => {
                let wait =
                    reply.map_or(4 * RETRY_DELAY, |it| it.tick_delay.unwrap_or(DECLARE_INTERVAL));
                self.timers.set(Timer::Declare, now + wait.min(DECLARE_INTERVAL));
                if reply.is_some() && matches!(self.progress, PullProgress::Undeclared) {
                    self.progress = PullProgress::Unused;
                    self.pull_by(now);
                }
            }
            Input::Pulled { serial, reply } if serial == self.serial => {
                self.finish_pull(now, reply);
            }
            // The pull that has replaced this one gets its jobs.
            Input::Pulled { .. } => {}
            Input::Returned(claim, result) => {
                self.slots += 1;
                self.end_attempt(now, claim, result);
            }
            Input::Ended(claim, result) => self.end_attempt(now, claim, result),
            Input::Freed => {
                self.slots += 1;
                self.pull_by(now + LINGER);
            }
            Input::VoterLease(result) => self.finish_voter_lease(now, result),
            Input::Queue(activity) => {
                self.queue = activity;
                if activity == QueueActivity::Busy {
                    self.pull_by(now);
                }
            }
            Input::DependencyStarted => self.missing_dependencies -= 1,
            Input::DependencyEnded => self.missing_dependencies += 1,
            Input::Drain(_) if self.phase == PullerPhase::Stopping => {}
            Input::Drain(true) => self.phase = PullerPhase::Draining,
            Input::Drain(false) => self.phase = PullerPhase::Running,
            Input::Stop => self.stop(now),
        }

        if took_jobs != self.takes_jobs() {
            self.pull_by(now);
        }
        if self.is_leaving() {
            self.leave(now);
        }
        self.assert_live(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        while let Some(timer) = self.timers.due(now) {
            match timer {
                Timer::Lease => self.end_lease(),
                Timer::VoterLease => self.request_voter_lease(now),
                Timer::Declare => self.outputs.push_back(Output::Declare),
                Timer::Deferral => self.resend_deferred(now),
                Timer::Pull | Timer::Late => self.pull(now),
                Timer::Abandon => {
                    self.running.clear();
                    self.pull(now);
                }
                Timer::Stop => self.outputs.push_back(Output::Stopped),
            }
        }
        self.assert_live(now);
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, _)| (at, "jobs"))
    }
}
