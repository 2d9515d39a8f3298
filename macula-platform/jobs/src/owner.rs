//! Entity of a queue. Each request is one [transaction](txn) over the record and the rows, and does a bounded amount of work.
//!
//! Only the [rebuild] by an operator reads a whole queue.

mod claims;
mod declaration;
mod lifecycle;
mod rebuild;
mod repair;
mod timer;
mod txn;

use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock, millis};
use macula_core::network::BoxedFuture;
use macula_core::supervision::Backoff;
use macula_platform_entity::{
    EntityBehavior, EntityInstance, EntityRuntime, EntityTurn, Error, JobActions, OwnRows,
    RowActions, TurnOutcome,
};

use crate::record::QueueRecord;
use crate::rows::{JOB_TABLES, decode, encode};
use crate::wire::Request;
use declaration::DeclarationTimes;
use txn::{QueueTxn, ReadyWindow};

/// Handlers of the kind whose entities are queues.
#[derive(derive_more::Debug)]
#[debug("QueueBehavior")]
pub struct QueueBehavior(pub EntityRuntime);

impl EntityBehavior for QueueBehavior {
    fn instantiate(&self) -> Box<dyn EntityInstance> {
        let (entities, declared) = (self.0.clone(), DeclarationTimes::default());
        Box::new(QueueOwner { entities, cached: None, counted_at: None, declared })
    }

    /// Returns short delays, because a job of an entity waits in this way while the queue is full.
    fn backoff(&self) -> Backoff {
        Backoff::exponential(Duration::from_millis(10), Duration::from_secs(2))
    }
}

struct QueueOwner {
    entities: EntityRuntime,
    /// State after the last request, and its decoded form. The host may have discarded that state.
    cached: Option<(Bytes, QueueRecord, ReadyWindow)>,
    /// Time at which the silence of the workers was last counted.
    counted_at: Option<Instant>,
    declared: DeclarationTimes,
}

impl EntityInstance for QueueOwner {
    fn handle(&mut self, job: EntityTurn) -> BoxedFuture<'_, Result<TurnOutcome, Error>> {
        Box::pin(self.transact(job))
    }
}

impl QueueOwner {
    async fn transact(&mut self, mut job: EntityTurn) -> Result<TurnOutcome, Error> {
        let (name, is_call) = (job.address.id().to_owned(), job.is_call());
        let request = decode::<Request>("", &job.message.body);
        let (Ok(mut request), Some(mut rows)) = (request, job.rows.take()) else {
            return Err(Error::Unsupported(format!(
                "the owner of the queue {name:?} does not know this request"
            )));
        };
        admit(&request, &job, rows.is_store_full)?;
        rows.is_store_full |= request.saves_space().is_some_and(|saves| *saves);

        let is_stored = job.state.is_some();
        let (record, window) = match self.cached.take() {
            Some((state, record, window)) if job.state.as_ref() == Some(&state) => (record, window),
            _ => (read_record(&job, &request, &rows).await?, ReadyWindow::default()),
        };
        let before = job.state.unwrap_or_else(|| encode(&QueueRecord::default()));
        let declares_queue = !is_stored && matches!(request, Request::Declare(_));
        // Quotas refuse only calls, because the job in a message was stored before. So were the jobs that a rebuild counts.
        let can_grow = is_call && !matches!(request, Request::Rebuild);

        let (now, bytes) = (TokioClock.now(), record.bytes);
        let mut txn = QueueTxn {
            entities: self.entities.clone(),
            name,
            now_ms: millis(TokioClock.since_epoch()),
            record,
            window,
            rows: *rows,
            actions: JobActions::default(),
            reports: (0, 0),
            added_len: 0,
            is_stored,
        };
        txn.load().await?;
        let next_count = timer::count_silence(&mut txn, &mut self.counted_at, now);
        let parks = matches!(request, Request::Wait);
        let reply = self.execute(&mut txn, request, is_call, now).await?;
        txn.flush().await?;
        let wakes = txn.record.ready_since_ms.is_some() && txn.record.capacity(txn.now_ms) > 0;
        timer::set_reminder(&mut txn, next_count)?;

        let QueueTxn { mut record, window, rows, mut actions, mut added_len, .. } = txn;
        record.version += u64::from(rows.written().0 > 0);
        let state = record.unknown.encode_with(&record);
        let has_changed = declares_queue || state != before;
        if has_changed && !is_stored {
            added_len += state.len();
        }

        // If a quota refuses the growth, a worker repeats its call without any.
        let growth = (record.bytes + added_len as u64).cast_signed() - bytes.cast_signed();
        let growth = if can_grow { growth } else { growth.min(0) };
        actions.rows = Some(Box::new(RowActions { rows, growth, parks, wakes }));
        self.cached = Some((state.clone(), record, window));
        Ok(TurnOutcome { reply, state: has_changed.then_some(state), actions })
    }

    async fn execute(
        &mut self,
        txn: &mut QueueTxn,
        request: Request,
        is_call: bool,
        now: Instant,
    ) -> Result<Bytes, Error> {
        Ok(match request {
            Request::Enqueue(jobs) => {
                let reply = lifecycle::enqueue(txn, jobs, is_call).await?;
                if !is_call && let Some(refusal) = reply.refusals.values().next() {
                    return Err(refusal.error(&txn.name));
                }
                encode(&reply)
            }
            Request::Declare(declared) => encode(&self.declared.declare(txn, declared, now).await?),
            Request::Pull(pull) => encode(&claims::pull(txn, pull).await?),
            Request::Status => encode(&txn.record.status(txn.name.clone())),
            Request::List(state, from, max) => encode(&repair::list(txn, state, &from, max).await?),
            Request::Change(repair, jobs) => encode(&repair::change(txn, repair, jobs).await?),
            Request::Timer if !is_call => encode(&timer::fire(txn).await?),
            Request::Pause(is_paused) => {
                txn.record.is_paused = is_paused;
                encode(&())
            }
            Request::Remove => encode(&repair::remove(txn)?),
            Request::Rebuild => encode(&Box::pin(rebuild::rebuild(txn)).await?),
            Request::Timer | Request::Wait => encode(&()),
        })
    }
}

/// Returns the record with which a request begins. Only a rebuild replaces a record that is undecodable or lost.
async fn read_record(
    job: &EntityTurn,
    request: &Request,
    rows: &OwnRows,
) -> Result<QueueRecord, Error> {
    let name = job.address.id();
    let damage = match (job.state.as_deref().map(QueueRecord::decode), request) {
        (Some(Ok(record)), _) => return Ok(record),
        (Some(Err(_)), _) => "cannot be decoded",
        // Workers may wait for a queue that does not exist, and their requests write nothing.
        (None, Request::Pull(_) | Request::Wait | Request::Timer) => {
            return Ok(QueueRecord::default());
        }
        // A new record would number its rows from zero, and so overwrite these jobs.
        (None, _) if has_jobs(rows).await? => "is missing",
        (None, Request::Enqueue(_) | Request::Declare(_)) => return Ok(QueueRecord::default()),
        (None, _) => {
            let reason = format!("the cluster has no queue {name:?}: see `macula job list`");
            return Err(Error::Invalid(reason));
        }
    };

    if matches!(request, Request::Rebuild) {
        // The limits and the claims are lost with the record, and the queue may have been paused. So no job starts yet.
        return Ok(QueueRecord { is_paused: true, ..QueueRecord::default() });
    }
    Err(Error::Undecodable(format!(
        "the record of the queue {name:?} {damage}, and its jobs are kept: see `macula job rebuild --help`"
    )))
}

async fn has_jobs(rows: &OwnRows) -> Result<bool, Error> {
    for (_, table) in JOB_TABLES {
        if !rows.range(table, table, 1).await?.rows.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Refuses the requests that need no look at the record.
fn admit(request: &Request, job: &EntityTurn, is_store_full: bool) -> Result<(), Error> {
    use Request::Enqueue;
    let name = job.address.id();
    Err(match request {
        Enqueue(_) if job.is_call() && is_store_full => Error::Full(format!(
            "the entity store is full, so the queue {name:?} only works off its jobs"
        )),
        Enqueue(jobs) if job.is_call() && jobs.iter().any(|new| new.job.report.is_some()) => {
            Error::Forbidden("only the job of an entity can have a report".to_owned())
        }
        _ => return Ok(()),
    })
}
