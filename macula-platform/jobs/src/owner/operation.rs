//! Work of one request, by its kind. An operation keeps its progress, so that it can stop for a read between any two steps.
//!
//! A *follow-up* is work that a step has left because it needs further rows. A *flush* adds the changed ready rows to the writes.
//! `parking` makes the host keep the reply back until the call is woken or its wait ends. A claim is *revoked* if its job is
//! cancelled or its entity is deleted.

use std::time::Instant;

use bytes::Bytes;
use macula_platform_entity::Error;
use serde::Serialize;

use super::admission::EnqueueOperation;
use super::cancellation::{CancelOperation, is_revoked};
use super::claims::PullOperation;
use super::clearing::ClearOperation;
use super::declaration::{DeclarationTimes, DeclareStep, unset_option};
use super::erasure::{ErasureOperation, PrefixAdmission, erase_prefix};
use super::follow_up::{FollowUp, PagePass};
use super::indexing::{self, WriteIndex};
use super::lookup::{self, ChangeOneOperation};
use super::rebuild::RebuildOperation;
use super::repair::{self, ChangeOperation};
use super::retention;
use super::step::{OwnerStep, ReadPreparation, StepProgress, StepRunner, StepStop, TxnReader};
use super::timer::TimerOperation;
use super::txn::QueueTxn;
use crate::compat;
use crate::rows::encode;
use crate::status::JobState;
use crate::wire::{QueueDeclaration, Request};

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
    ChangeOne(ChangeOneOperation),
    Declare(QueueDeclaration),
    Ended(Vec<u64>),
    /// The reply tells whether the purge, which is a follow-up, has left any rows.
    Purge,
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
        now: Instant,
    ) -> Result<Self, Error> {
        Ok(match request {
            Request::Enqueue(jobs) => Self::Enqueue(EnqueueOperation::begin(txn, jobs, is_call)?),
            Request::Pull(pull) => Self::Pull(PullOperation::begin(txn, pull)?),
            Request::Watch { worker, running } => {
                let has_revoked = running.iter().any(|claim| is_revoked(txn, *claim));
                txn.wakes.parking = compat::park_watch(worker, has_revoked);
                Self::Done(encode(&has_revoked))
            }
            Request::WaitAs(worker) => {
                txn.wakes.parking = Some(compat::park_wait(worker));
                Self::Done(encode(&()))
            }
            Request::Cancel { job } => Self::Cancel(CancelOperation { job, is_call }),
            Request::Clear => Self::Clear(ClearOperation::begin(txn)),
            Request::Timer if !is_call => Self::Timer(TimerOperation::begin(txn, now)),
            Request::List(state, after, jobs_max) => Self::List { state, after, jobs_max },
            Request::Change(repair, jobs) => Self::Change(ChangeOperation::new(repair, jobs)),
            Request::Get(number) => Self::Get(number),
            Request::ChangeOne(repair, number) => {
                Self::ChangeOne(ChangeOneOperation { repair, number })
            }
            Request::Ended(numbers) => Self::Ended(numbers),
            Request::Purge => {
                repair::check_removable(txn)?;
                retention::purge(txn);
                Self::Purge
            }
            Request::Rebuild => Self::Rebuild(RebuildOperation::begin(&mut txn.record)),
            Request::Erase(origin) => Self::Erase(ErasureOperation::begin(txn, origin)?),
            Request::ErasePrefix(entities) => {
                let is_accepted = erase_prefix(txn, entities)? == PrefixAdmission::Accepted;
                Self::Done(encode(&is_accepted))
            }
            Request::IsErased(entities) => {
                let is_erased =
                    txn.record.erasures.prefixes.iter().all(|it| it.entities != entities);
                Self::Done(encode(&is_erased))
            }
            Request::Declare(declared) => Self::Declare(declared),
            Request::Status => Self::Done(encode(&txn.record.status(txn.name().to_owned()))),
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
        runner: &mut StepRunner,
        times: &mut DeclarationTimes,
        now: Instant,
    ) -> Result<StepProgress<Bytes>, StepStop> {
        match self {
            Self::Enqueue(enqueue) => run(runner, enqueue),
            Self::Pull(pull) => run(runner, pull),
            Self::Clear(clear) => run(runner, clear),
            Self::Timer(timer) => {
                timer.resume(now)?;
                run(runner, timer)
            }
            Self::List { state, after, jobs_max } => {
                query(runner, |txn| repair::list(txn, *state, after, *jobs_max))
            }
            Self::Change(change) => run(runner, change),
            Self::Cancel(cancel) => run(runner, cancel),
            Self::Get(number) => query(runner, |txn| lookup::get(txn, *number)),
            Self::ChangeOne(change) => run(runner, change),
            Self::Declare(declared) => run(runner, &mut DeclareStep { times, declared, now }),
            Self::Ended(numbers) => query(runner, |txn| lookup::ended(txn, numbers)),
            Self::Purge => query(runner, |txn| Ok(retention::has_rows(&txn.record))),
            Self::Rebuild(rebuild) => run(runner, rebuild),
            Self::Erase(erasure) => run(runner, erasure),
            Self::Done(reply) => Ok(StepProgress::Done(std::mem::take(reply))),
        }
    }

    pub(super) const fn paused_until(&self) -> Option<Instant> {
        match self {
            Self::Timer(timer) => timer.paused_until(),
            _ => None,
        }
    }
}

/// Does the follow-ups that the last step has left, in their order.
pub(super) fn complete_follow_ups(runner: &mut StepRunner) -> Result<(), StepStop> {
    while let Some(mut next) = runner.change().next_follow_up() {
        match follow_up_step(runner, &mut next) {
            Ok(StepProgress::Done(())) => {}
            Ok(StepProgress::Continue) => runner.change().follow_up_first(next),
            Err(stop) => {
                runner.change().follow_up_first(next);
                return Err(stop);
            }
        }
    }
    Ok(())
}

fn follow_up_step(
    runner: &mut StepRunner,
    work: &mut FollowUp,
) -> Result<StepProgress<()>, StepStop> {
    match work {
        FollowUp::JoinKey(work) => runner.run(work),
        FollowUp::LeaveKey(work) => runner.run(work),
        FollowUp::UnblockJobs(work) => runner.run(work),
        FollowUp::SetAside(work) => runner.run(work),
        FollowUp::FreeOnce(work) => runner.run(work),
        FollowUp::FreeUnique(work) => runner.run(work),
        FollowUp::PagePass(work) => runner.run(work),
        FollowUp::WriteIndex => runner.run(&mut WriteIndex),
        FollowUp::Flush => {
            runner.change().write_ready_rows();
            Ok(StepProgress::Done(()))
        }
        FollowUp::ResetIndex => {
            let txn = runner.change();
            indexing::reset(&mut txn.record);
            txn.unindexed = None;
            Ok(StepProgress::Done(()))
        }
    }
}

/// Has a preparation done before the step that needs it runs again.
pub(super) fn prepare(txn: &mut QueueTxn, preparation: ReadPreparation) {
    txn.follow_up_first(match preparation {
        ReadPreparation::Flush => FollowUp::Flush,
        ReadPreparation::ResetIndex => FollowUp::ResetIndex,
        ReadPreparation::SearchUnindexed => FollowUp::PagePass(PagePass::SearchUnindexed),
    });
}

fn run(
    runner: &mut StepRunner,
    work: &mut impl OwnerStep<Reply: Serialize>,
) -> Result<StepProgress<Bytes>, StepStop> {
    Ok(runner.run(work)?.map(|reply| encode(&reply)))
}

fn query<T: Serialize>(
    runner: &mut StepRunner,
    read: impl Fn(&TxnReader<'_>) -> Result<T, StepStop>,
) -> Result<StepProgress<Bytes>, StepStop> {
    Ok(StepProgress::Done(encode(&runner.query(read)?)))
}
