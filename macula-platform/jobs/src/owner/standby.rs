//! Workers with free slots, and the spreading of jobs over them.
//!
//! A commit that makes jobs ready also *reserves* them: it stores claims for the next pulls of the workers with the fewest jobs.
//! Such a pull then needs no write. A pull that chooses its own jobs leaves the other workers their share.
//!
//! # Invariants
//!
//! 1. In the record, a reservation is a claim like any other. So the next owner assumes that its job runs.
//! 2. A pull gives back only the claims of earlier pulls, and those for which it has no slots.
//! 3. Only the activation that has made a reservation ends it early, and only if the pull for it has not arrived. No worker can
//!    know of that job, so no attempt counts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;

use super::cancellation::is_revoked;
use super::txn::QueueTxn;
use super::window::NextJob;
use crate::limits::{BATCH_LEN, STANDBY_TTL};
use crate::record::{JobClaim, QueueRecord, WorkerEntry};
use crate::status::JobState;
use crate::wire::{JobPull, check_lease};

/// Maximum number of workers on standby. Further ones get the jobs for which these have no slots.
const STANDBY_MAX: usize = 1_024;

/// Time after which the next request ends a reservation. While claims exist, the reminder makes a request in each second.
const RESERVATION_TTL: Duration = Duration::from_millis(250);

/// Time without jobs after which workers may rest that are no longer on standby.
const QUIET_MIN: Duration = Duration::from_secs(STANDBY_TTL.as_secs() / 2);

/// Time in which these workers wake up and pull. Meanwhile no worker gets a second job.
const WAKE_TIME: Duration = Duration::from_millis(50);

/// Time in which workers on standby pull their share.
const RIVAL_TIME: Duration = Duration::from_millis(10);

/// Workers that have pulled from this activation.
#[derive(Default)]
pub(super) struct StandbyWorkers {
    workers: BTreeMap<u64, StandbyWorker>,
    /// Time of the last request that has found or left work.
    busy_at: Option<Instant>,
    waking_until: Option<Instant>,
}

/// Worker as of its last pull.
struct StandbyWorker {
    serial: u64,
    pulled_at: Instant,
    lease_s: u64,
    node: Option<NodeId>,
    /// Number of its free and its busy slots.
    slots: usize,
    /// Time of the first reservation for its next pull, and the length of all reserved jobs.
    reserved_at: Option<Instant>,
    reserved_len: usize,
}

/// Competitors of a pull for the ready jobs.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PullRivals {
    count: usize,
    claims: usize,
    free_slots: usize,
    /// Time in which further ones may appear.
    waking: Option<Duration>,
}

impl PullRivals {
    /// Returns the number of jobs that a worker with so many claims may take. Rivals may be gone, so a pull gets at least one.
    pub(super) fn share(self, txn: &mut QueueTxn, claims: usize) -> usize {
        // A count that is too low must not stop the queue.
        let ready = usize::try_from(txn.record.count_of(JobState::Ready)).unwrap_or(usize::MAX);
        let unclaimed = ready.saturating_sub(txn.record.running()).max(1);
        let startable = unclaimed.min(txn.record.capacity(txn.now_ms()));

        if self.waking.is_some() {
            return startable.min(usize::from(claims == 0));
        }
        let even_load = (startable + claims + self.claims).div_ceil(self.count + 1);
        let surplus = startable.saturating_sub(self.free_slots);
        even_load.saturating_sub(claims).max(surplus).max(1).min(startable)
    }

    /// Returns the time for which a worker leaves the other ready jobs to its rivals.
    pub(super) fn pause(self) -> Option<Duration> {
        self.waking.or_else(|| (self.count > 0).then_some(RIVAL_TIME))
    }
}

impl StandbyWorkers {
    /// Notes the arrival of a pull, and returns its rivals.
    pub(super) fn note_pull(&mut self, txn: &QueueTxn, pull: &JobPull, now: Instant) -> PullRivals {
        let known = self.workers.get(&pull.worker);
        if known.is_none_or(|known| known.serial < pull.serial) {
            self.workers.remove(&pull.worker);
            if self.workers.len() < STANDBY_MAX && can_stand_by(txn, pull) {
                self.workers.insert(pull.worker, StandbyWorker::new(pull, now));
            }
        }

        let mut rivals = PullRivals { waking: self.waking(now), ..PullRivals::default() };
        for (id, worker) in self.workers.iter().filter(|(id, _)| **id != pull.worker) {
            let claims = claim_count(&txn.record, *id);
            if claims < worker.slots {
                rivals.count += 1;
                rivals.claims += claims;
                rivals.free_slots = rivals.free_slots.saturating_add(worker.slots - claims);
            }
        }
        rivals
    }

    /// Begins a request: takes back the jobs that were not collected in time, and forgets silent workers.
    pub(super) fn expire(&mut self, txn: &mut QueueTxn, now: Instant) {
        if has_work(&txn.record) {
            self.busy_at = Some(now);
        }

        let mut has_returned_jobs = false;
        self.workers.retain(|id, worker| match worker.reserved_at {
            None => now < worker.pulled_at + STANDBY_TTL,
            Some(at) if now < at + RESERVATION_TTL => true,
            // The host may discard this commit, so the worker stays until a request finds its claims gone.
            Some(_) => {
                worker.slots = 0;
                let had_claims = take_back(txn, *id, worker.serial + 1);
                has_returned_jobs |= had_claims;
                had_claims
            }
        });

        // More workers may have gone with that one, and the jobs must not wait for each. So all have to pull again first.
        if has_returned_jobs {
            txn.record.remove_idle_workers();
            for (id, worker) in &mut self.workers {
                worker.slots = 0;
                txn.signals.raised.push(job_signal(*id));
            }
        }
    }

    /// Ends a request: notes whether it ends a quiet time.
    pub(super) fn note_work(&mut self, record: &QueueRecord, now: Instant) {
        if has_work(record) && self.busy_at.replace(now).is_none_or(|at| now >= at + QUIET_MIN) {
            self.waking_until = Some(now + WAKE_TIME);
        }
    }

    /// Reserves the next jobs of a flushed transaction.
    pub(super) fn reserve(&mut self, txn: &mut QueueTxn, now: Instant) {
        // A reservation that ends unused would have used up the rate.
        let has_rate = txn.record.options.rate_max.is_some();
        if txn.record.ready_since_ms.is_none() || txn.saves_space() || has_rate {
            return;
        }

        let claims_max = if self.waking(now).is_some() { 1 } else { usize::MAX };
        let mut free_slots = 0_usize;
        let mut by_load = BinaryHeap::new();
        for (id, worker) in &self.workers {
            let claims = claim_count(&txn.record, *id);
            let is_overdue = txn.record.workers.get(id).is_some_and(WorkerEntry::is_overdue);
            if !is_overdue && claims < claims_max && worker.has_space(claims) {
                free_slots = free_slots.saturating_add(worker.slots - claims);
                by_load.push(Reverse((claims, worker.pulled_at, *id)));
            }
        }

        let count = free_slots.min(txn.record.capacity(txn.now_ms()));
        let jobs: Vec<_> = txn.next_jobs().take(count).collect();
        let mut takers = Vec::with_capacity(jobs.len());
        while takers.len() < jobs.len()
            && let Some(Reverse((claims, pulled_at, id))) = by_load.pop()
        {
            takers.push(id);
            let has_space =
                self.workers.get(&id).is_some_and(|worker| worker.has_space(claims + 1));
            if has_space && claims + 1 < claims_max {
                by_load.push(Reverse((claims + 1, pulled_at, id)));
            }
        }

        // Each worker gets adjacent jobs, because a row that workers share is written again for the results of each.
        takers.sort_unstable();
        let mut jobs = jobs.into_iter();
        for id in takers {
            if let Some(worker) = self.workers.get_mut(&id)
                && worker.reserved_len < BATCH_LEN
                && let Some(next) = jobs.next()
                && !worker.reserve(txn, id, next, now)
            {
                break;
            }
        }
    }

    /// Returns the signals for the workers that have jobs to collect. Each request raises them, because a wait may come late.
    pub(super) fn signals(&self) -> impl Iterator<Item = u64> {
        let reserved = self.workers.iter().filter(|(_, worker)| worker.reserved_at.is_some());
        reserved.map(|(id, _)| job_signal(*id))
    }

    fn waking(&self, now: Instant) -> Option<Duration> {
        self.waking_until.filter(|until| now < *until).map(|until| until - now)
    }
}

impl StandbyWorker {
    const fn new(pull: &JobPull, now: Instant) -> Self {
        Self {
            serial: pull.serial,
            pulled_at: now,
            lease_s: pull.lease_s,
            node: pull.node,
            slots: pull.slots.saturating_add(pull.held.len()),
            reserved_at: None,
            reserved_len: 0,
        }
    }

    const fn has_space(&self, claims: usize) -> bool {
        claims < self.slots && self.reserved_len < BATCH_LEN
    }

    /// Claims a job for the next pull. Returns false if the start of that job changes its row, which only a pull does.
    fn reserve(&mut self, txn: &mut QueueTxn, id: u64, next: NextJob, now: Instant) -> bool {
        let claim = JobClaim { row: next.row, job: next.job, serial: self.serial + 1 };
        if is_revoked(txn, claim) {
            return false;
        }
        let Some(job) = txn.window.get(claim.row, claim.job) else { return false };
        if job.unique.is_some() || job.failures.losses > 0 {
            return false;
        }

        job.is_claimed = true;
        self.reserved_len += job.encoded_len();
        self.reserved_at.get_or_insert(now);

        // The record gets all that the pull would write.
        let now_ms = txn.now_ms();
        let entry = txn.record.workers.entry(id).or_insert_with(|| WorkerEntry {
            serial: self.serial,
            lease_s: self.lease_s,
            node: self.node,
            ..WorkerEntry::default()
        });
        entry.claims.insert(claim);
        entry.started_ms.insert(claim.serial, now_ms);
        txn.record.counted_ms.get_or_insert(now_ms);
        txn.record.overtaken = next.overtaken;
        true
    }
}

/// Returns the signal that ends a worker's wait for jobs. The id itself is the signal of its cancellations.
pub(super) const fn job_signal(worker: u64) -> u64 {
    !worker
}

/// Returns true if a pull has free slots, and the record knows of no later one.
fn can_stand_by(txn: &QueueTxn, pull: &JobPull) -> bool {
    let is_latest = txn.record.workers.get(&pull.worker).is_none_or(|stored| {
        stored.serial <= pull.serial && stored.claims.iter().all(|it| it.serial <= pull.serial)
    });
    let is_valid = pull.serial < u64::MAX && check_lease(txn.name(), pull.lease_s).is_ok();
    pull.slots > 0 && is_latest && is_valid
}

/// Ends the claims for one pull. Returns true if there were any.
fn take_back(txn: &mut QueueTxn, worker: u64, serial: u64) -> bool {
    let Some(worker) = txn.record.workers.get_mut(&worker) else { return false };
    let count_before = worker.claims.len();

    // A cancelled job ends with its claim, which only a pull or the lease can do.
    let is_cancelled =
        |claim: JobClaim| txn.window.find(claim.row, claim.job).is_some_and(|job| job.is_cancelled);
    let ended =
        worker.claims.extract_if(.., |claim| claim.serial == serial && !is_cancelled(*claim));
    for claim in Vec::from_iter(ended) {
        txn.window.set_claimed(claim, false);
    }
    worker.claims.len() < count_before
}

fn claim_count(record: &QueueRecord, worker: u64) -> usize {
    record.workers.get(&worker).map_or(0, |worker| worker.claims.len())
}

/// Returns true if no worker can rest.
fn has_work(record: &QueueRecord) -> bool {
    (record.ready_since_ms.is_some() && !record.is_paused) || !record.workers.is_empty()
}
