//! Workers with free slots, their wakes, and the spreading of jobs over them.
//!
//! A commit that makes jobs ready also *reserves* them: it stores claims for the workers with the fewest jobs, and wakes their
//! parked pulls. Such a pull runs again, needs no write, and replies with that commit. The claims of a worker without a parked
//! pull are for its next one. A pull that chooses its own jobs leaves the other workers their share.
//!
//! The owner cannot tell whether a reply arrives, so the jobs for a worker that has crashed come back only with its lease. A pull
//! shows that its worker lives, but only while it is *fresh*. After that, the commit *releases* the parked pull without a job, and
//! reserves for the next one. A worker that lives sends that pull during the commit. The reservation of a dead one soon ends.
//!
//! A worker is on *standby* while the owner remembers its free slots. A *pull* is the request of a worker, numbered by its
//! *serial*. A *parked* pull waits at the host until it is woken. A worker *rests*, and sends no pulls, while the queue is idle. A
//! transaction is *flushed* once its ready jobs have rows in the *window*, the first ready rows in memory.
//!
//! # Invariants
//!
//! 1. In the record, a reservation is a claim like any other. So the next owner assumes that its job runs.
//! 2. A pull gives back only the claims of earlier pulls, and those for which it has no slots.
//! 3. Only the activation that has made a reservation ends it early, and only if the pull for it has not run since. A pull is
//!    parked only while it has no claims. So no worker can know of that job, and no attempt counts.
//! 4. While a job can start, each request wakes one parked pull with free slots, and parks none. Only a few stale pulls in a
//!    row do so, because they take no job, and would otherwise wake all the others.
//! 5. Only a change raises the signal of a worker, which is its id. Otherwise parked calls would wake each other without an end.
//! 6. A parked pull gets a claim only while it is fresh.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BinaryHeap};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_platform_entity::TurnWakes;

use super::inheritance;
use super::txn::QueueTxn;
use super::window::NextJob;
use crate::compat;
use crate::limits::{BATCH_LEN, PULL_INTERVAL, STANDBY_TTL};
use crate::record::{JobClaim, QueueRecord, WorkerEntry};
use crate::rows::JobEntry;
use crate::status::JobState;
use crate::wire::{JobPull, check_lease};

/// Maximum number of workers on standby. Further ones get the jobs for which these have no slots.
const STANDBY_MAX: usize = 1_024;

/// Time after its arrival for which a pull is fresh. So a worker makes at most one further request in this time.
const FRESH_TIME: Duration = Duration::from_millis(50);

/// Maximum number of stale pulls in a row that one job wakes. If all their workers have crashed, the job waits for the next pull.
const STALE_WAKES_MAX: usize = 3;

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
    /// Number of the latest requests that were stale pulls.
    stale_count: usize,
}

/// Worker as of its last pull.
struct StandbyWorker {
    serial: u64,
    /// Time of the first turn of that pull.
    pulled_at: Instant,
    /// End of the wait of that pull, if its last turn has parked it. The host ends the wait a moment later.
    parked_until: Option<Instant>,
    lease_s: u64,
    node: Option<NodeId>,
    /// Number of the claims up to which it takes reserved jobs.
    slots: usize,
    reservation: Option<JobReservation>,
}

/// Claims that no pull has collected yet.
#[derive(Clone, Copy)]
struct JobReservation {
    /// Number of the pull that gets them.
    serial: u64,
    /// Time of the first claim.
    at: Instant,
    /// Length of their jobs.
    len: usize,
}

/// Way in which a pull has come to its turn.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum PullArrival {
    #[default]
    Sent,
    /// The pull was parked, and is still fresh. Its worker may have ended in that short time.
    Woken,
    /// The pull was parked for longer, so its worker has to pull again for a job.
    Stale,
    /// A later pull of the worker has arrived, so the worker ignores the reply.
    Replaced,
}

/// Competitors of a pull for the ready jobs.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PullRivals {
    pub(super) arrival: PullArrival,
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
        // A stale pull has not taken its own share.
        if self.arrival == PullArrival::Stale {
            return None;
        }
        self.waking.or_else(|| (self.count > 0).then_some(RIVAL_TIME))
    }
}

impl StandbyWorkers {
    /// Notes the arrival of a pull, and returns its rivals.
    pub(super) fn note_pull(
        &mut self,
        txn: &mut QueueTxn,
        pull: &JobPull,
        now: Instant,
    ) -> PullRivals {
        let arrival = self.update_worker(txn, pull, now);

        let mut rivals = PullRivals { arrival, waking: self.waking(now), ..PullRivals::default() };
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

    /// Replaces the entry of a worker by that of its pull, unless a later pull is known. Returns how the pull has arrived.
    fn update_worker(&mut self, txn: &mut QueueTxn, pull: &JobPull, now: Instant) -> PullArrival {
        let mut worker = StandbyWorker::new(txn, pull, now);
        let Some(known) = self.workers.get_mut(&pull.worker) else {
            // A worker without slots is kept only to recognize the pulls that it replaces.
            let is_needed = worker.slots > 0 || pull.replaces.is_some();
            if is_needed && self.workers.len() < STANDBY_MAX {
                self.workers.insert(pull.worker, worker);
            }
            return PullArrival::Sent;
        };

        let arrival = match pull.serial.cmp(&known.serial) {
            Ordering::Less => return PullArrival::Replaced,
            Ordering::Equal => {
                worker.pulled_at = known.pulled_at;
                if let Some(reservation) = known.reservation
                    && reservation.serial > pull.serial
                {
                    worker.reservation = Some(reservation);
                }
                match known.parked_until {
                    // A worker also repeats a pull that a quota has refused.
                    None => PullArrival::Sent,
                    Some(_) if known.is_fresh(now) => PullArrival::Woken,
                    Some(_) => PullArrival::Stale,
                }
            }
            Ordering::Greater => {
                // The replaced pull leaves the host with its next turn.
                if known.is_parked(now) {
                    txn.wakes.signals.push(pull.worker);
                }
                PullArrival::Sent
            }
        };
        *known = worker;
        arrival
    }

    /// Begins a request: notes whether it is a stale pull.
    pub(super) fn note_arrival(&mut self, pull: Option<PullArrival>) {
        self.stale_count = if pull == Some(PullArrival::Stale) { self.stale_count + 1 } else { 0 };
    }

    /// Ends a request, and keeps invariant 4. Only now is it known whether a job can start that is not reserved.
    pub(super) fn offer_startable(&self, txn: &mut QueueTxn) {
        let can_start =
            txn.record.ready_since_ms.is_some() && txn.record.capacity(txn.now_ms()) > 0;
        txn.wakes.wakes_one = can_start && self.stale_count < STALE_WAKES_MAX;
        if can_start && txn.wakes.parking.is_some_and(|parking| parking.takes_any) {
            txn.wakes.parking = None;
        }
    }

    /// Ends a pull: notes whether the host parks it.
    pub(super) fn note_parking(&mut self, wakes: &TurnWakes) {
        if let Some(parking) = wakes.parking
            && let Some(worker) = self.workers.get_mut(&parking.signal)
        {
            worker.parked_until = Some(worker.pulled_at + parking.wait);
        }
    }

    /// Begins a request: takes back the jobs that were not collected in time, and forgets silent workers.
    pub(super) fn expire(&mut self, txn: &mut QueueTxn, now: Instant) {
        if has_work(&txn.record) {
            self.busy_at = Some(now);
        }

        let mut has_returned_jobs = false;
        self.workers.retain(|id, worker| match worker.reservation {
            None if worker.slots == 0 => now < worker.pulled_at + PULL_INTERVAL,
            None => now < worker.pulled_at + STANDBY_TTL,
            Some(reservation) if now < reservation.at + RESERVATION_TTL => true,
            // The host may discard this commit, so the worker stays until a request finds its claims gone.
            Some(reservation) => {
                worker.slots = 0;
                let had_claims = take_back(txn, *id, reservation.serial) > 0;
                has_returned_jobs |= had_claims;
                had_claims
            }
        });

        // More workers may have gone with that one, and the jobs must not wait for each. So all have to pull again first.
        if has_returned_jobs {
            txn.record.remove_idle_workers();
            for (id, worker) in &mut self.workers {
                worker.slots = 0;
                txn.wakes.signals.push(*id);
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

        // Workers that have rested are about to pull, and must still find jobs.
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
        // Each job counts for the worker with the fewest claims, and among equals for the one with the oldest pull.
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
                && worker.reserved_len() < BATCH_LEN
                && let Some(next) = jobs.next()
            {
                if !is_reservable(txn, &next) {
                    break;
                }
                worker.reserve(txn, id, next, now);
            }
        }
    }

    fn waking(&self, now: Instant) -> Option<Duration> {
        self.waking_until.filter(|until| now < *until).map(|until| until - now)
    }
}

impl StandbyWorker {
    fn new(txn: &QueueTxn, pull: &JobPull, now: Instant) -> Self {
        let slots = pull.slots.saturating_add(pull.held.len());
        Self {
            serial: pull.serial,
            pulled_at: now,
            parked_until: None,
            lease_s: pull.lease_s,
            node: pull.node,
            slots: if can_stand_by(txn, pull) { slots } else { 0 },
            reservation: None,
        }
    }

    fn is_parked(&self, now: Instant) -> bool {
        self.parked_until.is_some_and(|until| now < until)
    }

    fn is_fresh(&self, now: Instant) -> bool {
        now < self.pulled_at + FRESH_TIME
    }

    fn reserved_len(&self) -> usize {
        self.reservation.map_or(0, |reservation| reservation.len)
    }

    fn has_space(&self, claims: usize) -> bool {
        claims < self.slots && self.reserved_len() < BATCH_LEN
    }

    /// Claims a job for the parked pull if that is fresh, or else for the next one.
    fn reserve(&mut self, txn: &mut QueueTxn, id: u64, next: NextJob, now: Instant) {
        let takes_job = self.is_parked(now) && self.is_fresh(now);
        let serial = if takes_job { self.serial } else { self.serial + 1 };
        let reservation =
            self.reservation.get_or_insert(JobReservation { serial, at: now, len: 0 });
        let claim = JobClaim { row: next.row, job: next.job, serial: reservation.serial };

        reservation.len += txn.window.find(claim.row, claim.job).map_or(0, JobEntry::encoded_len);
        txn.window.set_claimed(claim, true);

        // The parked pull either runs again and finds the claim, or ends so that the worker sends the next one.
        let TurnWakes { signals, releases, .. } = &mut txn.wakes;
        let workers = if claim.serial == self.serial { signals } else { releases };
        if workers.last() != Some(&id) {
            workers.push(id);
        }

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
    }
}

/// Returns false if the start of a job changes its row, which only a pull does.
fn is_reservable(txn: &QueueTxn, next: &NextJob) -> bool {
    let Some(job) = txn.window.find(next.row, next.job) else {
        debug_assert!(false, "the next jobs are in the window");
        return false;
    };
    let is_revoked = job.is_cancelled || txn.record.erasures.of(job).is_some();
    !is_revoked && job.unique.is_none() && job.failures.losses == 0
}

/// Returns true if a pull has free slots, and the record knows of no later one.
fn can_stand_by(txn: &QueueTxn, pull: &JobPull) -> bool {
    let is_latest = txn.record.workers.get(&pull.worker).is_none_or(|stored| {
        stored.serial <= pull.serial && stored.claims.iter().all(|it| it.serial <= pull.serial)
    });
    let is_valid = pull.serial < u64::MAX && check_lease(txn.name(), pull.lease_s).is_ok();
    pull.slots > 0 && is_latest && is_valid && compat::may_reserve(pull)
}

/// Ends the claims for one pull. Returns their number.
fn take_back(txn: &mut QueueTxn, worker: u64, serial: u64) -> usize {
    let Some(worker) = txn.record.workers.get_mut(&worker) else { return 0 };

    // A cancelled job ends with its claim, which only a pull or the lease can do.
    let is_cancelled =
        |claim: JobClaim| txn.window.find(claim.row, claim.job).is_some_and(|job| job.is_cancelled);
    let ended =
        worker.claims.extract_if(.., |claim| claim.serial == serial && !is_cancelled(*claim));
    let ended = Vec::from_iter(ended);
    for claim in &ended {
        inheritance::unclaim(txn, *claim);
    }
    ended.len()
}

fn claim_count(record: &QueueRecord, worker: u64) -> usize {
    record.workers.get(&worker).map_or(0, |worker| worker.claims.len())
}

/// Returns true if no worker can rest.
fn has_work(record: &QueueRecord) -> bool {
    (record.ready_since_ms.is_some() && !record.is_paused) || !record.workers.is_empty()
}
