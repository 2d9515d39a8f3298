//! Work of one request, by its kind. An operation keeps its progress, so that it can stop for a read between any two steps.

use std::time::Instant;

use bytes::Bytes;
use macula_platform_entity::Error;

use super::admission::EnqueueOperation;
use super::cancellation::{self, CancelOperation};
use super::claims::PullOperation;
use super::clearing::ClearOperation;
use super::declaration::{DeclarationTimes, unset_option};
use super::erasure::{ErasureOperation, erase_prefix};
use super::lookup;
use super::rebuild::RebuildOperation;
use super::repair::{self, ChangeOperation};
use super::retention::PurgeOperation;
use super::standby::job_signal;
use super::timer::TimerOperation;
use super::txn::QueueTxn;
use super::view::StepStop;
use crate::rows::encode;
use crate::status::JobState;
use crate::wire::{JobRepair, Request};

pub(super) enum QueueOperation {
    Enqueue(EnqueueOperation),
    Pull(PullOperation),
    Clear(ClearOperation),
    Timer(TimerOperation),
    List {
        state: JobState,
        after: String,
        jobs_max: usize,
    },
    Change(ChangeOperation),
    Cancel(CancelOperation),
    Get(u64),
    ChangeOne(JobRepair, u64),
    Ended(Vec<u64>),
    Purge(PurgeOperation),
    Rebuild(RebuildOperation),
    Erase(ErasureOperation),
    /// The request has needed no row, and has this reply.
    Done(Bytes),
}

impl QueueOperation {
    /// Does the part of a request that comes before its first read.
    pub(super) fn begin(
        txn: &mut QueueTxn,
        request: Request,
        is_call: bool,
        declared: &mut DeclarationTimes,
        now: Instant,
    ) -> Result<Self, Error> {
        Ok(match request {
            Request::Enqueue(jobs) => Self::Enqueue(EnqueueOperation::begin(txn, jobs, is_call)?),
            Request::Pull(pull) => Self::Pull(PullOperation::begin(txn, pull)?),
            Request::Watch { worker, running } => {
                Self::Done(encode(&cancellation::watch(txn, worker, &running)))
            }
            Request::WaitAs(worker) => {
                txn.signals.awaited = Some(job_signal(worker));
                Self::Done(encode(&()))
            }
            Request::Cancel { job } => Self::Cancel(CancelOperation { job, is_call }),
            Request::Clear => Self::Clear(ClearOperation::begin(txn)),
            Request::Timer if !is_call => Self::Timer(TimerOperation::Begin),
            Request::List(state, after, jobs_max) => Self::List { state, after, jobs_max },
            Request::Change(repair, jobs) => Self::Change(ChangeOperation::new(repair, jobs)),
            Request::Get(number) => Self::Get(number),
            Request::ChangeOne(repair, number) => Self::ChangeOne(repair, number),
            Request::Ended(numbers) => Self::Ended(numbers),
            Request::Purge => {
                repair::check_removable(txn)?;
                Self::Purge(PurgeOperation::new(&txn.record))
            }
            Request::Rebuild => Self::Rebuild(RebuildOperation::begin(&mut txn.record)),
            Request::Erase(origin) => Self::Erase(ErasureOperation::begin(txn, origin)?),
            Request::ErasePrefix(entities) => Self::Done(encode(&erase_prefix(txn, entities)?)),
            Request::IsErased(entities) => {
                let is_erased =
                    txn.record.erasures.prefixes.iter().all(|it| it.entities != entities);
                Self::Done(encode(&is_erased))
            }
            Request::Declare(declaration) => {
                let wait_ms = declared.declare(txn, declaration, now)?;
                Self::Done(encode(&wait_ms))
            }
            Request::Status => Self::Done(encode(&txn.record.status(txn.name.clone()))),
            Request::Pause(is_paused) => {
                txn.record.is_paused = is_paused;
                Self::Done(encode(&()))
            }
            Request::Unset(option) => {
                unset_option(txn, &option)?;
                Self::Done(encode(&()))
            }
            Request::Remove | Request::RemoveUnhosted => {
                repair::remove(txn, matches!(request, Request::Remove))?;
                Self::Done(encode(&()))
            }
            // The owner replies to these requests without a transaction.
            Request::SearchInbox { .. } | Request::Idle(_) | Request::LastEnd => {
                Self::Done(encode(&()))
            }
            // Only the reminder may fire the timer, and no caller.
            Request::Timer | Request::Empty => Self::Done(encode(&())),
        })
    }

    /// Does one step. The last step returns the encoded reply.
    pub(super) fn step(
        &mut self,
        txn: &mut QueueTxn,
        now: Instant,
    ) -> Result<Option<Bytes>, StepStop> {
        Ok(match self {
            Self::Enqueue(enqueue) => enqueue.step(txn)?.as_ref().map(encode),
            Self::Pull(pull) => pull.step(txn)?.as_ref().map(encode),
            Self::Clear(clear) => clear.step(txn)?.as_ref().map(encode),
            Self::Timer(timer) => timer.step(txn, now)?.as_ref().map(encode),
            Self::List { state, after, jobs_max } => {
                Some(encode(&repair::list(txn, *state, after, *jobs_max)?))
            }
            Self::Change(change) => change.step(txn)?.as_ref().map(encode),
            Self::Cancel(cancel) => Some(encode(&cancel.step(txn)?)),
            Self::Get(number) => Some(encode(&lookup::get(txn, *number)?)),
            Self::ChangeOne(repair, number) => {
                Some(encode(&lookup::change(txn, *repair, *number)?))
            }
            Self::Ended(numbers) => Some(encode(&lookup::ended(txn, numbers)?)),
            Self::Purge(purge) => Some(encode(&purge.step(txn)?)),
            Self::Rebuild(rebuild) => rebuild.step(txn)?.as_ref().map(encode),
            Self::Erase(erasure) => erasure.step(txn)?.as_ref().map(encode),
            Self::Done(reply) => Some(std::mem::take(reply)),
        })
    }

    pub(super) const fn paused_until(&self) -> Option<Instant> {
        match self {
            Self::Timer(TimerOperation::Pause { until }) => Some(*until),
            _ => None,
        }
    }
}
