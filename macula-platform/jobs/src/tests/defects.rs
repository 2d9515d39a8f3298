//! Wrapper of a queue's entity, which observes its record, and plants bugs in its requests and its state.

use macula_core::network::BoxedFuture;
use macula_core::supervision::Backoff;
use macula_platform_entity::{EntityBehavior, EntityInstance, EntityTurn, Error, TurnOutcome};

use super::program::{Probe, wall_ms};
use crate::QueueBehavior;
use crate::compat::CapabilityFlag;
use crate::record::{JobClaim, QueueRecord};
use crate::rows::{RESULT, decode, encode, job_id};
use crate::wire::{AttemptEnd, EndedJobsReply, EnqueueReply, PullReply, Request};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueueDefect {
    /// A new owner does not know which jobs run.
    ForgetsClaims,
    /// A new owner does not know the recent starts.
    ForgetsRate,
    /// A new owner fires the last tick again.
    RepeatsTick,
    /// The owner takes jobs back before their worker has cancelled them.
    ShortensLease,
    /// A job that has snoozed counts as done.
    DropsSnoozed,
    /// A delayed job does not stay active for its key.
    DelaysWithoutKey,
    /// A delay is rounded down to seconds.
    RoundsDelayDown,
    /// A job with a key sends no report.
    OmitsReport,
    /// A job without a report does not note its entity.
    ForgetsSender,
    /// The owner does not notice that a lost worker has returned.
    ForgetsLostWorkers,
    /// The result of a cancelled job says that it has failed.
    MislabelsCancelled,
    /// The end of a job wakes no wait.
    HidesEnds,
    /// A reservation wakes no parked pull.
    LosesSignals,
    /// A job that is not reserved wakes no parked pull.
    LosesWakes,
    /// The owner parks no pull, and replies like one of release 0.4.0.
    PreviousRelease,
}

impl QueueDefect {
    fn change_request(self, request: &mut Request) {
        match (self, request) {
            (Self::DropsSnoozed, Request::Pull(pull)) => {
                let snoozed =
                    pull.results.iter_mut().filter(|it| matches!(it.1, AttemptEnd::Snoozed(_)));
                snoozed.for_each(|it| it.1 = AttemptEnd::Done(encode(&"")));
            }
            (Self::PreviousRelease, Request::Pull(pull)) => {
                pull.waits_in_pulls = CapabilityFlag::absent();
                pull.wait_ms = 0;
                pull.replaces = None;
            }
            (_, Request::Enqueue(jobs)) => {
                for new in jobs {
                    match (self, &mut new.delay_ms) {
                        (Self::DelaysWithoutKey, Some(_)) => new.job.key = None,
                        (Self::RoundsDelayDown, Some(delay_ms)) => *delay_ms -= *delay_ms % 1_000,
                        (Self::OmitsReport, _) if new.job.key.is_some() => new.job.report = None,
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }

    fn change_outcome(self, request: &[u8], outcome: &mut TurnOutcome) {
        if self == Self::HidesEnds && *request == encode(&Request::LastEnd) {
            outcome.reply = encode(&0);
        }
        if self == Self::PreviousRelease
            && matches!(decode("a request", request), Ok(Request::Pull(_)))
        {
            let mut reply: PullReply = decode("a reply", &outcome.reply).unwrap();
            reply.parks_pulls = CapabilityFlag::absent();
            reply.closed.extend(&reply.revoked);
            outcome.reply = encode(&reply);
        }
        match (self, &mut outcome.actions.rows) {
            (Self::LosesSignals, Some(rows)) => {
                rows.wakes.signals.clear();
                rows.wakes.releases.clear();
            }
            (Self::LosesWakes, Some(rows)) => rows.wakes.wakes_one = false,
            _ => {}
        }
        if self != Self::MislabelsCancelled {
            return;
        }

        // The row keeps its length, so that the audit finds nothing.
        let flag = b"is_cancelled\xc3";
        for (key, value) in outcome.actions.rows.iter_mut().flat_map(|rows| &mut rows.writes) {
            if let Some(value) = value.as_mut().filter(|_| key.starts_with(RESULT)) {
                let mut row = value.to_vec();
                while let Some(at) = row.windows(flag.len()).position(|it| it == flag) {
                    row[at + flag.len() - 1] = 0xc2;
                }
                *value = row.into();
            }
        }
    }

    fn change_loaded(self, record: &mut QueueRecord) {
        match self {
            Self::ShortensLease => record.workers.values_mut().for_each(|it| it.lease_s = 1),
            Self::ForgetsClaims => record.workers.clear(),
            Self::ForgetsLostWorkers => record.lost_workers.clear(),
            Self::ForgetsRate => record.starts.clear(),
            Self::RepeatsTick => record.schedules.iter_mut().for_each(|it| it.next_ms -= 1_000),
            _ => {}
        }
    }
}

#[derive(Debug)]
pub(super) struct WatchedQueue(pub(super) QueueBehavior, pub(super) Probe);

impl EntityBehavior for WatchedQueue {
    fn instantiate(&self) -> Box<dyn EntityInstance> {
        Box::new(WatchedOwner { owner: self.0.instantiate(), probe: self.1.clone(), is_new: true })
    }

    fn backoff(&self) -> Backoff {
        self.0.backoff()
    }
}

struct WatchedOwner {
    owner: Box<dyn EntityInstance>,
    probe: Probe,
    is_new: bool,
}

impl WatchedOwner {
    fn note_request(&self, job: &EntityTurn) {
        self.probe.lock().questions += usize::from(job.message.body.starts_with(b"\x81\xa5ended"));
        if job.is_call()
            && let Some(calls) = &mut self.probe.lock().calls
        {
            calls.push(job.message.body.clone());
        }
    }
}

impl EntityInstance for WatchedOwner {
    fn handle(&mut self, mut job: EntityTurn) -> BoxedFuture<'_, Result<TurnOutcome, Error>> {
        Box::pin(async move {
            self.note_request(&job);
            let defect = self.probe.lock().defect;
            if let Some(defect) = defect {
                // A later attempt takes no further messages, which would miss the defect.
                job.attempt += 1;
                let mut request = decode("a request", &job.message.body)?;
                defect.change_request(&mut request);
                job.message.body = request.message().body;
                if defect == QueueDefect::ForgetsSender && matches!(request, Request::Enqueue(_)) {
                    job.origin = None;
                }
                let applies = self.is_new
                    || matches!(
                        defect,
                        QueueDefect::ShortensLease | QueueDefect::ForgetsLostWorkers
                    );
                if let Some(state) = job.state.as_mut().filter(|_| applies) {
                    let mut record = decode("the record", state)?;
                    defect.change_loaded(&mut record);
                    *state = encode(&record);
                }
            }
            let (before, queue, now_ms) = (job.state.clone(), job.address.clone(), wall_ms());
            let is_producer = job.is_call() && job.message.body.starts_with(b"\x81\xa7enqueue");
            let is_store_full = job.rows.as_ref().is_some_and(|rows| rows.is_store_full);
            let request = job.message.body.clone();
            let saves_space = decode::<Request>("a request", &request)
                .is_ok_and(|mut it| it.saves_space().is_some_and(|saves| *saves));
            let replaced = match decode("a request", &request) {
                Ok(Request::Pull(pull)) => pull.replaces,
                _ => None,
            };
            let mut outcome = self.owner.handle(job).await?;
            if let Some(defect) = defect {
                defect.change_outcome(&request, &mut outcome);
            }
            if self.probe.lock().omits_running && request.starts_with(b"\x81\xa5ended") {
                let reply: EndedJobsReply = decode("a reply", &outcome.reply)?;
                outcome.reply = encode(&EndedJobsReply { running: None, ..reply });
            }
            let Some(after) = &outcome.state else { return Ok(outcome) };
            let (after, mut seen) =
                (decode::<QueueRecord>("the record", after)?, self.probe.lock());
            (self.is_new, seen.bytes.1) = (false, seen.bytes.1.max(after.bytes));
            seen.may_drop_results |= is_store_full
                || saves_space
                || after.retention.results_len > after.options.bytes_max;
            if is_producer
                && after.last_id >= decode::<EnqueueReply>("a reply", &outcome.reply)?.first_id
            {
                seen.bytes.0 = seen.bytes.0.max(after.bytes);
            }
            if let Some(before) = before.filter(|_| after.options.rate_max.is_some()) {
                let mut before = decode::<QueueRecord>("the record", &before)?.workers;
                for (id, worker) in after.workers {
                    let earlier = &before.entry(id).or_default().claims;
                    for claim in worker.claims.difference(earlier) {
                        let is_inherited = replaced
                            .is_some_and(|serial| earlier.contains(&JobClaim { serial, ..*claim }));
                        if is_inherited {
                            continue;
                        }
                        // The owner reads the clock only after it has asked for the voter leases of silent workers.
                        let claimed_ms =
                            worker.started_ms[&claim.serial].min(wall_ms()).max(now_ms);
                        seen.claimed_ms.insert(job_id(queue.id(), claim.job), claimed_ms);
                    }
                }
            }
            Ok(outcome)
        })
    }
}
