//! Entity of a queue: it reads the clock and the store for the [owner](crate::owner).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock, millis};
use macula_core::machine::Machine as _;
use macula_core::network::BoxedFuture;
use macula_core::supervision::Backoff;
use macula_platform_entity::{
    CommitHook, EntityBehavior, EntityInstance, EntityRuntime, EntityRuntimeInternals as _,
    EntityTurn, Error, OwnRows, RowActions, TurnOutcome,
};

use crate::arrival;
use crate::batch::JobBatchSize;
use crate::owner::{
    Event, Input, JobNotice, Output, QueueCommit, QueueOwner, QueueRequest, QueueRows, TableRange,
};
use crate::queue_kind::QUEUE_KIND;
use crate::rows::{decode, encode};
use crate::wire::Request;
use crate::worker_lease::WorkerLease;

/// Handlers of the kind whose entities are queues.
#[derive(derive_more::Debug)]
#[debug("QueueBehavior")]
pub struct QueueBehavior(pub EntityRuntime);

impl EntityBehavior for QueueBehavior {
    fn instantiate(&self) -> Box<dyn EntityInstance> {
        let entities = self.0.clone();
        let owner = QueueOwner::new(Arc::new(move |address| entities.check_access(address)));
        Box::new(QueueInstance { owner, further_max: usize::MAX, entities: self.0.clone() })
    }

    /// Returns short delays, because a job of an entity waits in this way while the queue is full.
    fn backoff(&self) -> Backoff {
        Backoff::exponential(Duration::from_millis(10), Duration::from_secs(2))
    }
}

struct QueueInstance {
    owner: QueueOwner,
    /// Number of further messages that a turn may take. A queue that is nearly full would refuse each large batch again.
    further_max: usize,
    entities: EntityRuntime,
}

impl EntityInstance for QueueInstance {
    fn handle(&mut self, turn: EntityTurn) -> BoxedFuture<'_, Result<TurnOutcome, Error>> {
        Box::pin(self.run_or_split(turn))
    }
}

impl QueueInstance {
    /// Handles a turn. Messages that fail together are tried one by one, so that only the one at fault waits.
    async fn run_or_split(&mut self, mut turn: EntityTurn) -> Result<TurnOutcome, Error> {
        if turn.attempt == 1 && turn.further_messages().next().is_some() {
            let rows = turn.rows.clone();
            if let Ok(outcome) = self.run(&mut turn, self.further_max).await {
                self.further_max = self.further_max.saturating_mul(2);
                return Ok(outcome);
            }
            self.further_max = 1;
            turn.rows = rows;
        }
        self.run(&mut turn, 0).await
    }

    async fn run(
        &mut self,
        turn: &mut EntityTurn,
        further_max: usize,
    ) -> Result<TurnOutcome, Error> {
        let queue = turn.address.id().to_owned();
        let request = decode::<Request>("", &turn.message.body);
        let (Ok(mut request), Some(mut rows)) =
            (request, turn.rows.take().map(Arc::unwrap_or_clone))
        else {
            return Err(Error::Unsupported(format!(
                "the owner of the queue {queue:?} does not know this request"
            )));
        };
        if let Some(origin) = &turn.origin {
            request.set_origin(&turn.message.name, origin);
        }
        let is_wide = rows.may_be_wide();
        let further_handled = add_further_jobs(&mut request, turn, further_max, is_wide);

        match &mut request {
            Request::SearchInbox { job, from } => {
                let found = Box::pin(arrival::search(&rows, &turn.address, *job, from)).await?;
                return Ok(TurnOutcome { reply: encode(&found), ..TurnOutcome::default() });
            }
            Request::Remove => {
                let has_host = Box::pin(self.entities.has_host(QUEUE_KIND)).await?;
                if !has_host {
                    request = Request::RemoveUnhosted;
                }
            }
            _ => {}
        }

        let mut waiting_since_ms = None;
        if !turn.is_call() && QueueOwner::needs_inbox(turn.state.as_deref(), &request) {
            let own = turn.origin.as_deref();
            waiting_since_ms = Box::pin(arrival::oldest_ms(&rows, &turn.address, own)).await?;
        }

        let now = TokioClock.now();
        let overdue = self.owner.overdue_workers(now, turn.state.as_deref(), &request);
        let without_lease = if overdue.is_empty() {
            BTreeSet::new()
        } else {
            Box::pin(WorkerLease::missing(&self.entities, overdue)).await
        };
        self.owner.set_without_lease(without_lease);

        self.send(Event::Request(QueueRequest {
            queue,
            request,
            is_call: turn.is_call(),
            state: turn.state.clone(),
            may_be_wide: is_wide,
            further_messages: further_handled,
            is_store_full: rows.is_store_full,
            waiting_since_ms,
        }));
        let mut commit = self.drive(&mut rows).await?;

        write(&mut rows, commit.writes);
        commit.actions.rows = Some(Box::new(RowActions {
            growth: commit.growth,
            freed_len: commit.freed_len,
            needs_space: commit.needs_space,
            wakes: commit.wakes,
            on_commit: log_hook(commit.notices),
            is_wide,
            further_handled,
            ..rows.into_actions()
        }));
        Ok(TurnOutcome { reply: commit.reply, state: commit.state, actions: commit.actions })
    }

    /// Serves the owner until its request has ended.
    async fn drive(&mut self, rows: &mut OwnRows) -> Result<QueueCommit, Error> {
        loop {
            let read = match self.owner.poll_output() {
                Some(Output::Commit(commit)) => return Ok(commit),
                Some(Output::Refuse(error)) => return Err(error),
                Some(Output::ReadRows(keys)) => read_rows(rows, keys).await,
                Some(Output::ReadPage { range, writes }) => {
                    write(rows, writes);
                    read_page(rows, range).await
                }
                None => {
                    let Some((until, _)) = self.owner.poll_timeout() else {
                        unreachable!("an open request waits for a read or for a time");
                    };
                    tokio::time::sleep_until(until.into()).await;
                    self.owner.handle_timeout(TokioClock.now());
                    continue;
                }
            };
            self.send(read.unwrap_or_else(Event::ReadFailed));
        }
    }

    fn send(&mut self, event: Event) {
        let now = TokioClock.now();
        self.owner.handle(now, Input { now_ms: millis(TokioClock.since_epoch()), event });
    }
}

/// Adds the jobs of the next messages to those of the first one, as far as they fit. Returns the number of these messages.
fn add_further_jobs(
    request: &mut Request,
    turn: &EntityTurn,
    count_max: usize,
    is_wide: bool,
) -> usize {
    let Request::Enqueue(jobs) = request else { return 0 };
    let mut size = JobBatchSize::default().with_message(jobs);
    let mut count = 0;
    for (origin, body) in turn.further_messages().take(count_max) {
        let Ok(mut next) = decode::<Request>("", body) else { break };
        next.set_origin(&turn.message.name, &origin);
        let Request::Enqueue(further) = next else { break };

        size = size.with_message(&further);
        if !size.fits(turn.address.id(), is_wide) {
            break;
        }
        jobs.extend(further);
        count += 1;
    }
    count
}

/// Returns the hook that logs the notices of a commit, if it has any.
fn log_hook(notices: Vec<JobNotice>) -> Option<CommitHook> {
    if notices.is_empty() {
        return None;
    }
    Some(CommitHook(Arc::new(move || notices.iter().for_each(JobNotice::log))))
}

async fn read_rows(rows: &mut OwnRows, keys: Vec<String>) -> Result<Event, Error> {
    rows.prefetch(keys.clone()).await?;

    let mut values = QueueRows::new();
    for key in keys {
        let value = rows.read(&key).await?;
        values.insert(key, value);
    }
    Ok(Event::Rows(values))
}

async fn read_page(rows: &OwnRows, range: TableRange) -> Result<Event, Error> {
    rows.range(&range.table, &range.from, range.rows_max).await.map(Event::Page)
}

fn write(rows: &mut OwnRows, writes: QueueRows) {
    for (key, value) in writes {
        rows.set(key, value);
    }
}
