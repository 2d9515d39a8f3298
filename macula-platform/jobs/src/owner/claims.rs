//! Claims of workers: their beginning, their results, and their loss.
//!
//! A *claim* is a worker's right to a job, and has the *serial* of the pull that gets it. A *pull* names the claims that the worker
//! holds, brings results, and asks for jobs. A *reserved* job was claimed for a pull before that pull ran. The *rivals* are the
//! other workers with free slots. A *parked* pull waits at the host until it is woken, and soon becomes *stale*. The *window* is
//! the first ready rows, in memory, and a *flush* writes and refills it. A *wide* request may write more rows than usual.
//!
//! A *loss* is an attempt whose worker has gone silent, and a *lapse* one that the worker has cancelled at the end of its lease. A
//! *suspect* is a job whose losses may be crashes. A job is *revoked* if it is cancelled or its entity is deleted.

use std::cmp::Ordering;
use std::collections::{BTreeSet, VecDeque};
use std::mem;
use std::time::Duration;

use macula_core::identity::NodeId;
use macula_core::random::SeededRng;
use macula_core::supervision::Backoff;
use macula_platform_entity::{CallParking, Error};

use super::cancellation::{end_revoked, is_revoked};
use super::follow_up::SetAside;
use super::inheritance;
use super::lifecycle::{dead_letter, finish};
use super::losses;
use super::moves::prefetch_keys;
use super::notices::JobNotice;
use super::standby::{PullArrival, PullRivals};
use super::step::{OwnerStep, StepProgress, StepStop, TxnReader};
use super::txn::QueueTxn;
use super::window::{NextJob, ReadyWindow};
use crate::history::{JobHistoryEntry, JobHistoryKind};
use crate::limits::{BATCH_LEN, LOSSES_MAX, ceil_ms};
use crate::record::{JobClaim, WorkerEntry};
use crate::rows::{self, JobEntry, LastPull};
use crate::wire::{AttemptEnd, JobPull, PullReply, check_body, check_lease};

/// Numbers of the results whose rows are read together, in a narrow and in a wide request. Each row may have a long job.
const PREFETCHED: usize = 32;
const WIDE_PREFETCHED: usize = 128;

/// Shortest delay before another attempt, in milliseconds.
const DELAY_MIN_MS: u64 = 10;

/// Delays of a job that workers cannot decode. A worker of another version may take it meanwhile.
const UNDECODED_BACKOFF: Backoff =
    Backoff::exponential(Duration::from_millis(100), Duration::from_secs(60));

/// Number of such delays after which the job is a dead letter. They last about an hour.
const UNDECODED_MAX: u32 = 70;

/// Delay that separates the jobs which are suspected of ending their process.
const SUSPECT_BACKOFF: Backoff =
    Backoff { jitter: 0.9, ..Backoff::exponential(Duration::from_secs(3), Duration::from_secs(3)) };

/// Pull of a worker: the owner takes its state, and gives it jobs. A pull that has got jobs gets the same ones again.
pub(super) struct PullOperation {
    pull: JobPull,
    /// Claims that the pull names. After the results, only those are left that the worker no longer has.
    closed: BTreeSet<JobClaim>,
    /// Claims whose results wait for space in the store.
    deferred: Vec<JobClaim>,
    stage: PullStage,
    pub(super) rivals: PullRivals,
}

/// Stages of a pull, in their order.
enum PullStage {
    /// Stores the result with this index.
    Settle {
        index: usize,
    },
    /// Chooses the jobs for the free slots.
    Choose,
    /// Claims the next chosen job. `reply_len` is the length of the claimed ones.
    Claim {
        chosen: VecDeque<NextJob>,
        reply_len: usize,
    },
    Reply,
}

impl PullOperation {
    /// Renews the lease of the worker, and takes back the claims that it has not named.
    pub(super) fn begin(txn: &mut QueueTxn, mut pull: JobPull) -> Result<Self, Error> {
        check_lease(txn.name(), pull.lease_s)?;
        losses::note_pull(txn, pull.worker, pull.serial);
        let ended = pull.results.iter().map(|(claim, _)| claim);
        let named: BTreeSet<_> = pull.held.iter().chain(ended).copied().collect();

        // A pull that has got no job yet may get some in each of its turns.
        let worker = worker_of(txn, &pull);
        let has_jobs = worker.claims.iter().any(|claim| claim.serial == pull.serial);
        let is_repeated = pull.serial < worker.serial || (pull.serial == worker.serial && has_jobs);
        if is_repeated {
            return Ok(Self::new(pull, &named - &worker.claims, PullStage::Reply));
        }

        let was_silent = mem::take(&mut worker.silent_s) > 0;
        worker.lease_s = pull.lease_s;
        worker.node = pull.node;
        let inherited = inherit_claims(worker, &pull);
        let returned = returned_claims(worker, &pull, &named);

        // A pull that only collects or waits can be repeated without harm. So its serial is not stored, and it needs no commit.
        let changes_claims = inherited > 0 || !returned.is_empty() || !pull.results.is_empty();
        if changes_claims || was_silent {
            worker.serial = pull.serial;
        }

        for claim in returned {
            // The end of a cancelled job writes rows, and so counts as one of the results.
            if txn.window.find(claim.row, claim.job).is_some_and(|job| job.is_cancelled) {
                pull.results.push((claim, AttemptEnd::Lost));
            } else {
                worker_of(txn, &pull).claims.remove(&claim);
                inheritance::unclaim(txn, claim);
            }
        }
        Ok(Self::new(pull, named, PullStage::Settle { index: 0 }))
    }

    fn new(pull: JobPull, closed: BTreeSet<JobClaim>, stage: PullStage) -> Self {
        Self { pull, closed, deferred: Vec::new(), stage, rivals: PullRivals::default() }
    }

    /// Chooses the next ready jobs, up to the free slots of the worker and its share among the rivals. Nothing is claimed yet.
    fn choose(&self, txn: &mut QueueTxn) -> PullStage {
        // Results that wait must not pile up behind new claims. The worker itself limits the deferred ones.
        let open = &worker_of(txn, &self.pull).claims;
        let unstored = self.pull.results.iter().filter(|(claim, _)| open.contains(claim)).count();
        let unsettled = unstored - self.deferred.len();
        let reserved =
            Vec::from_iter(open.iter().copied().filter(|it| it.serial == self.pull.serial));
        // Claims with this serial are reserved or taken over from a replaced pull. The reply has their jobs, so they use slots and
        // bytes.
        let slots = self.pull.slots.saturating_sub(unsettled + reserved.len());
        let claims = open.len();

        let count = slots.min(self.rivals.share(txn, claims));
        let reserved = reserved.iter().filter_map(|claim| txn.window.find(claim.row, claim.job));
        let reply_len = reserved.map(JobEntry::encoded_len).sum();

        let mut chosen: VecDeque<_> = txn.next_jobs().take(count).collect();
        match self.rivals.arrival {
            PullArrival::Sent => {}
            // A worker that has ended during the wait costs its jobs a loss. So a job that has one goes only to a new pull.
            PullArrival::Woken => {
                let has_losses = |next: &NextJob| {
                    txn.window.find(next.row, next.job).is_some_and(|job| job.failures.losses > 0)
                };
                chosen.truncate(chosen.iter().position(has_losses).unwrap_or(count));
            }
            // The jobs are for the next pull. The worker has already sent that, or has to show that it lives.
            PullArrival::Replaced | PullArrival::Stale => chosen.clear(),
        }
        PullStage::Claim { chosen, reply_len }
    }

    /// Returns the jobs that are claimed for this pull, and the news about the claims that the pull has named.
    fn reply(&self, txn: &mut QueueTxn) -> PullReply {
        txn.record.remove_idle_workers();
        // The list of lost workers serves only to void the losses of stored jobs.
        let has_jobs = txn.record.bytes > 0;
        if !has_jobs {
            txn.record.lost_workers.clear();
        }

        let now_ms = txn.now_ms();
        let mut jobs = Vec::new();
        if let Some(worker) = txn.record.workers.get_mut(&self.pull.worker) {
            // Operators see since when each job runs.
            worker.note_starts(now_ms);
            for claim in worker.claims.iter().filter(|claim| claim.serial == self.pull.serial) {
                if let Some(job) = txn.window.get(claim.row, claim.job) {
                    let keeps_output = txn.record.options.result_ttl_ms > 0;
                    jobs.push((*claim, JobEntry { keeps_output, ..job.clone() }));
                }
            }
        }

        // The owner keeps a revoked claim while the worker names it.
        let open = self.pull.held.iter().copied().filter(|claim| !self.closed.contains(claim));
        let mut revoked: BTreeSet<_> = open.filter(|claim| is_revoked(txn, *claim)).collect();
        let closed = Vec::from_iter(self.closed.iter().copied());

        // A job may be cancelled before its worker has got it. The next pull gives such a job back.
        let unsent = jobs
            .extract_if(.., |(_, job)| job.is_cancelled || txn.record.erasures.of(job).is_some());
        revoked.extend(unsent.map(|(claim, _)| claim));

        // While ready jobs are kept for others, no pull of this worker would wait.
        let leaves_jobs = jobs.len() < self.pull.slots
            && txn.window.unclaimed().next().is_some()
            && txn.record.capacity(txn.now_ms()) > 0;
        let pause = if leaves_jobs { self.rivals.pause() } else { None };
        PullReply {
            closed,
            jobs,
            pause_ms: pause.map(ceil_ms),
            revoked,
            deferred: self.deferred.clone(),
            ..PullReply::default()
        }
    }

    /// Returns the wait of a pull whose reply has no news.
    fn parking(&self, txn: &QueueTxn, reply: &PullReply) -> Option<CallParking> {
        let pull = &self.pull;
        // Jobs that are reserved for the next pull must not wait for the end of this one.
        let has_successor = self.rivals.arrival == PullArrival::Replaced
            || txn.record.workers.get(&pull.worker).is_some_and(|worker| {
                worker.serial > pull.serial
                    || worker.claims.iter().any(|it| it.serial > pull.serial)
            });
        if pull.wait().is_zero() || has_successor || reply.has_news(pull) {
            return None;
        }
        Some(CallParking { signal: pull.worker, takes_any: pull.slots > 0, wait: pull.wait() })
    }
}

/// Returns true if the result of an open claim has to wait, because its report may need space that the store lacks.
fn defers(txn: &QueueTxn, pull: &JobPull, claim: JobClaim, result: &AttemptEnd) -> bool {
    let is_open =
        || txn.record.workers.get(&pull.worker).is_some_and(|it| it.claims.contains(&claim));
    if !pull.defers_reports || !is_open() {
        return false;
    }
    let Some(job) = txn.window.find(claim.row, claim.job) else { return false };

    // Only the end of a job is reported.
    let runs_again = match result {
        _ if job.is_cancelled => false,
        AttemptEnd::Snoozed(_) => true,
        AttemptEnd::Failed(_) => job.failures.errors + 1 < txn.record.options.attempts_max,
        _ => false,
    };
    // The job of a deleted entity ends without a report, and the deletion waits for that.
    job.report.is_some() && !runs_again && txn.record.erasures.of(job).is_none()
}

/// Gives a pull the claims of the one that it replaces, so that their jobs count only once against the rate. Returns their number.
fn inherit_claims(worker: &mut WorkerEntry, pull: &JobPull) -> usize {
    let is_replaced = |claim: &JobClaim| Some(claim.serial) == pull.replaces;
    let inherited = Vec::from_iter(worker.claims.extract_if(.., is_replaced));
    worker.claims.extend(inherited.iter().map(|claim| JobClaim { serial: pull.serial, ..*claim }));
    inherited.len()
}

/// Returns the claims that a pull gives back.
fn returned_claims(
    worker: &WorkerEntry,
    pull: &JobPull,
    named: &BTreeSet<JobClaim>,
) -> Vec<JobClaim> {
    // The worker cannot name the jobs that are reserved for this pull. A late copy also meets those of later pulls.
    let reserved = worker.claims.iter().filter(|claim| claim.serial == pull.serial).count();
    let is_returned = |claim: &JobClaim| match claim.serial.cmp(&pull.serial) {
        Ordering::Less => !named.contains(claim),
        Ordering::Equal => reserved > pull.slots,
        Ordering::Greater => false,
    };
    worker.claims.iter().copied().filter(is_returned).collect()
}

impl OwnerStep for PullOperation {
    /// The follow-ups of the results find their rows, which the read phase only fetches together.
    type Read = ();
    type Reply = PullReply;

    fn read(&self, txn: &TxnReader<'_>) -> Result<(), StepStop> {
        match self.stage {
            PullStage::Settle { index } => prefetch_results(txn, &self.pull, index),
            PullStage::Choose | PullStage::Claim { .. } | PullStage::Reply => Ok(()),
        }
    }

    /// Does one step of the current stage: stores one result, chooses the jobs, claims one of them, or replies.
    fn change(&mut self, txn: &mut QueueTxn, (): ()) -> Result<StepProgress<PullReply>, Error> {
        match &mut self.stage {
            PullStage::Settle { index } => {
                if let Some((claim, result)) = self.pull.results.get(*index) {
                    *index += 1;
                    // A result that is deferred or does not fit keeps its claim, so the worker sends it again.
                    if defers(txn, &self.pull, *claim, result) {
                        self.deferred.push(*claim);
                    } else if txn.has_capacity() && worker_of(txn, &self.pull).claims.remove(claim)
                    {
                        if matches!(result, AttemptEnd::Undecodable(_)) {
                            txn.record.forget_start(self.pull.worker, *claim);
                        }
                        settle(txn, *claim, result, self.pull.node)?;
                    }
                } else {
                    let worker = worker_of(txn, &self.pull);
                    worker.deferred = self.pull.deferred_count.saturating_add(self.deferred.len());
                    self.closed.retain(|claim| !worker.claims.contains(claim));
                    // The results may have unblocked jobs, which enter the window only when they get a row.
                    txn.flush();
                    self.stage = PullStage::Choose;
                }
            }
            PullStage::Choose => self.stage = self.choose(txn),
            PullStage::Claim { chosen, reply_len } => {
                if *reply_len < BATCH_LEN
                    && let Some(NextJob { row, job, overtaken }) = chosen.pop_front()
                    && let claim = (JobClaim { row, job, serial: self.pull.serial })
                    && let Some(job_len) = offer(txn, &mut self.pull, claim)?
                {
                    *reply_len += job_len;
                    txn.record.overtaken = overtaken;
                } else {
                    self.stage = PullStage::Reply;
                }
            }
            PullStage::Reply => {
                let reply = self.reply(txn);
                txn.wakes.parking = self.parking(txn, &reply);
                return Ok(StepProgress::Done(reply));
            }
        }
        Ok(StepProgress::Continue)
    }
}

/// Result of the search for a job whose worker is lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimRecovery {
    Recovered,
    NoneLeft,
}

/// Takes back one job of a worker whose lease has ended.
pub(super) fn recover_one(txn: &mut QueueTxn) -> Result<ClaimRecovery, Error> {
    let mut lost = txn.record.workers.iter_mut().filter(|(_, worker)| worker.is_lost());
    let first = lost.find_map(|(id, worker)| Some((worker.claims.pop_first()?, *id, worker)));
    let Some((claim, id, worker)) = first else { return Ok(ClaimRecovery::NoneLeft) };
    let pull = LastPull { worker: id, serial: worker.serial };
    let node = worker.node;

    if txn.window.find(claim.row, claim.job).is_none() {
        log_missing_job(txn, claim);
    } else if is_revoked(txn, claim) {
        end_revoked(txn, claim)?;
    } else {
        count_loss(txn, claim, pull, node)?;
    }
    Ok(ClaimRecovery::Recovered)
}

/// Counts a silent worker against its job.
fn count_loss(
    txn: &mut QueueTxn,
    claim: JobClaim,
    pull: LastPull,
    node: Option<NodeId>,
) -> Result<(), Error> {
    let now_ms = txn.now_ms();
    let saves_space = txn.saves_space();
    let job = claimed_job(&mut txn.window, claim);
    let attempt = job.attempts().saturating_add(1);

    // A loss is void once its worker pulls again, because the job has then crashed no process. `review` applies that to the earlier
    // losses, and `lost_by` and `note_lost` allow it for this one.
    losses::review(&mut job.failures, &txn.record, now_ms);
    job.failures.losses += 1;
    if !saves_space {
        job.history.push(JobHistoryEntry::new(now_ms, JobHistoryKind::Lost, node, None));
        job.failures.lost_by.push(pull);
        job.failures.lost_ms = Some(now_ms);
        // The field takes its space now, because the next claim may meet a full store.
        job.failures.attempts_min.get_or_insert(0);
        losses::note_lost(&mut txn.record, pull);
    }
    let losses = job.failures.losses;
    let is_suspect = job.is_suspect();
    txn.notices.push(JobNotice::TakenBack {
        job: rows::job_id(txn.name(), claim.job),
        attempt,
        worker: pull.worker,
        losses,
        is_suspect,
    });

    offer_again(txn, claim, losses::LOST)
}

/// Counts an attempt that its worker has cancelled at the end of the lease.
fn count_lapse(txn: &mut QueueTxn, claim: JobClaim, node: Option<NodeId>) -> Result<(), Error> {
    let now_ms = txn.now_ms();
    let saves_space = txn.saves_space();
    let job = claimed_job(&mut txn.window, claim);
    losses::review(&mut job.failures, &txn.record, now_ms);
    losses::count_lapse(&mut job.failures);
    if !saves_space {
        job.history.push(JobHistoryEntry::new(now_ms, JobHistoryKind::Lost, node, None));
        job.failures.lost_ms = Some(now_ms);
    }

    offer_again(txn, claim, losses::LAPSED)
}

/// Frees a job whose loss is counted. A suspect gets the error, and is delayed or given up.
fn offer_again(txn: &mut QueueTxn, claim: JobClaim, error: &str) -> Result<(), Error> {
    if !claimed_job(&mut txn.window, claim).is_suspect() {
        // The job keeps its place. A full store would have no space for an error.
        inheritance::unclaim(txn, claim);
        txn.touch(claim.row);
        return Ok(());
    }

    let mut job = take_claimed_job(txn, claim);
    job.note_error(error);
    retry(txn, job.failures.losses, LOSSES_MAX, SUSPECT_BACKOFF, job)
}

/// Reads the rows for the keys of the next jobs that have ended, if a group of results begins at this index.
fn prefetch_results(txn: &TxnReader<'_>, pull: &JobPull, index: usize) -> Result<(), StepStop> {
    let count = if txn.is_wide() { WIDE_PREFETCHED } else { PREFETCHED };
    if !index.is_multiple_of(count) || !txn.has_capacity() {
        return Ok(());
    }

    let ended = pull.results.iter().skip(index).take(count);
    let keys = ended.filter_map(|(claim, _)| txn.window.find(claim.row, claim.job)?.key.as_deref());
    let keys: Vec<_> = keys.collect();
    prefetch_keys(txn, &keys)
}

/// Logs the end of a claim without a job. The window has the rows of all claims, unless such a row is lost or undecodable.
fn log_missing_job(txn: &QueueTxn, claim: JobClaim) {
    let job = rows::job_id(txn.name(), claim.job);
    tracing::warn!(
        job,
        "ended the claim of a job whose row is damaged: see `macula job rebuild --help`"
    );
}

/// Returns a job that the request has found in the window before.
fn claimed_job(window: &mut ReadyWindow, claim: JobClaim) -> &mut JobEntry {
    window
        .get(claim.row, claim.job)
        .unwrap_or_else(|| unreachable!("{claim:?} has left the window"))
}

/// As [`claimed_job`], and removes the job from its row.
fn take_claimed_job(txn: &mut QueueTxn, claim: JobClaim) -> JobEntry {
    txn.take_ready(claim.row, claim.job)
        .unwrap_or_else(|| unreachable!("{claim:?} has left the window"))
}

fn worker_of<'a>(txn: &'a mut QueueTxn, pull: &JobPull) -> &'a mut WorkerEntry {
    txn.record.workers.entry(pull.worker).or_default()
}

/// Offers a job to the worker. Returns the bytes that this adds to the reply; `None` if the pull gets no further job.
fn offer(txn: &mut QueueTxn, pull: &mut JobPull, claim: JobClaim) -> Result<Option<usize>, Error> {
    if !is_revoked(txn, claim) {
        return Ok(hand_out(txn, pull, claim));
    }
    if !txn.has_capacity() {
        return Ok(None);
    }
    end_revoked(txn, claim)?;
    Ok(Some(0))
}

/// As [`offer`], for a job that may run.
fn hand_out(txn: &mut QueueTxn, pull: &mut JobPull, claim: JobClaim) -> Option<usize> {
    // Most claims change only the record, and so fit into a commit that takes no further row.
    let has_capacity = txn.has_capacity();
    let now_ms = txn.now_ms();
    let job = claimed_job(&mut txn.window, claim);
    let needs_review = job.is_suspect() || !job.failures.lost_by.is_empty();
    let may_write_rows = job.unique.is_some() || needs_review;
    if may_write_rows && !has_capacity {
        return None;
    }

    if needs_review {
        losses::review(&mut job.failures, &txn.record, now_ms);
    }

    // A pull gets at most one suspect. The others are delayed, so that the jobs behind them can start.
    if job.is_suspect() && !mem::take(&mut pull.takes_suspect) {
        let job = take_claimed_job(txn, claim);
        back_off(txn, job, SUSPECT_BACKOFF, 1);
        return Some(0);
    }

    // A loss may be voided later, and the number of attempts must not fall then.
    if !job.failures.lost_by.is_empty() {
        job.failures.attempts_min = Some(job.attempts());
    }
    job.is_claimed = true;
    let job_len = job.encoded_len();

    // A job that has started may miss the change for which a later job is enqueued. So that one is no duplicate.
    if let Some(key) = job.unique.take() {
        let row = rows::unique(&key);
        // The back-off of a tick must not hold up later ticks.
        job.freed = job.schedule.is_none().then(|| key.into());
        txn.set_row(row, None);
        txn.touch(claim.row);
    }

    if needs_review {
        txn.touch(claim.row);
    }

    txn.record.note_start(txn.now_ms());
    let worker = worker_of(txn, pull);
    worker.serial = pull.serial;
    worker.claims.insert(claim);
    Some(job_len)
}

/// Applies the end of an attempt to its job. The caller has removed the claim from its worker.
fn settle(
    txn: &mut QueueTxn,
    claim: JobClaim,
    result: &AttemptEnd,
    node: Option<NodeId>,
) -> Result<(), Error> {
    if txn.window.find(claim.row, claim.job).is_none() {
        log_missing_job(txn, claim);
        return Ok(());
    }

    // A late follower finds the output by the node, also after a cancellation. A full store has no space for that.
    let keeps_node = txn.record.options.result_ttl_ms > 0 && !txn.saves_space();
    let last_node = if keeps_node { node.map(Box::new) } else { None };

    if is_revoked(txn, claim) {
        claimed_job(&mut txn.window, claim).node = last_node;
        return end_revoked(txn, claim);
    }

    if matches!(result, AttemptEnd::Lost) {
        return count_lapse(txn, claim, node);
    }

    let mut job = take_claimed_job(txn, claim);
    job.node = last_node;
    note_failure(txn, &mut job, result, node);

    // A process has survived a whole run of the handler. A snooze may come before the code that crashes, and has no limit.
    if matches!(result, AttemptEnd::Failed(_) | AttemptEnd::GivenUp(_)) {
        losses::review(&mut job.failures, &txn.record, txn.now_ms());
        losses::void_all(&mut job.failures);
    }

    match result {
        AttemptEnd::Done(output) => {
            if job.report.is_some() || !output.is_empty() {
                check_body("the output of the job", output)?;
            }
            finish(txn, job, Some(output))
        }
        AttemptEnd::GivenUp(error) => {
            job.note_error(error);
            job.failures.errors += 1;
            finish(txn, job, None)
        }
        AttemptEnd::Snoozed(delay_ms) => {
            delay(txn, job, *delay_ms);
            Ok(())
        }
        AttemptEnd::Failed(error) => {
            job.note_error(error);
            job.failures.errors += 1;
            let options = txn.record.options;
            retry(txn, job.failures.errors, options.attempts_max, options.backoff(), job)
        }
        AttemptEnd::Lost => unreachable!("a lapse was counted above"),
        AttemptEnd::Undecodable(error) => {
            job.note_error(error);
            job.failures.undecoded += 1;
            txn.record.undecodable = Some((txn.now_ms(), job.failures.last_error.clone()));
            retry(txn, job.failures.undecoded, UNDECODED_MAX, UNDECODED_BACKOFF, job)
        }
    }
}

/// Adds an attempt to the history of its job, if it has failed.
fn note_failure(txn: &QueueTxn, job: &mut JobEntry, result: &AttemptEnd, node: Option<NodeId>) {
    let (kind, error) = match result {
        AttemptEnd::Failed(error) | AttemptEnd::GivenUp(error) => (JobHistoryKind::Failed, error),
        AttemptEnd::Undecodable(error) => (JobHistoryKind::Undecodable, error),
        AttemptEnd::Done(_) | AttemptEnd::Snoozed(_) | AttemptEnd::Lost => return,
    };
    if !txn.saves_space() {
        job.history.push(JobHistoryEntry::new(txn.now_ms(), kind, node, Some(error)));
    }
}

/// Delays a job for another attempt, or makes it a dead letter if it has failed too often in one way.
fn retry(
    txn: &mut QueueTxn,
    failures: u32,
    failures_max: u32,
    backoff: Backoff,
    job: JobEntry,
) -> Result<(), Error> {
    if failures >= failures_max {
        return dead_letter(txn, job);
    }
    back_off(txn, job, backoff, failures);
    Ok(())
}

fn back_off(txn: &mut QueueTxn, job: JobEntry, backoff: Backoff, failures: u32) {
    let wait = backoff.delay(failures, &mut SeededRng::from_seed(job.id ^ txn.now_ms()));
    delay(txn, job, ceil_ms(wait));
}

fn delay(txn: &mut QueueTxn, job: JobEntry, delay_ms: u64) {
    txn.follow_up(SetAside { job, delay_ms: Some(delay_ms.max(DELAY_MIN_MS)) });
}
