//! Owner of a queue, as a state machine without IO. The [entity](crate::behavior) of the queue drives it.
//!
//! Each request is one [transaction](txn) over the record and the rows. The transaction loads the first ready rows, runs the
//! [operation] of the request in steps, and ends with one commit or one error.
//!
//! The *record* is the state of the queue's entity, and the jobs are in rows beside it. The *window* is the first ready rows, in
//! memory. A *flush* adds the changed ready rows to the writes, and refills the window. A *pull* is the request of a worker, and a
//! *claim* its right to a job. Workers with free slots are on *standby*, and a *reservation* is a claim that the owner makes for
//! one of them unasked. A *wide* commit has more rows than usual. The *senders* are the kinds of the entities whose jobs the queue
//! has.
//!
//! # Invariants of a request
//!
//! 1. At most one request is open. That request waits for one read, or for one timeout.
//! 2. A [step] reads first, and changes afterwards. Its read phase cannot change anything, and its change phase cannot read.
//! 3. If a change needs further rows, the step leaves the rest as [follow-ups](follow_up). All of those end before the next
//!    step begins, so each step finds every job in a row, and sees the true size of the commit.
//! 4. A commit is bounded: a batch is checked as a whole, and other loops ask [`QueueTxn::has_capacity`]. Only the [rebuild]
//!    by an operator reads a whole queue.
//! 5. The host may discard any commit. So the cached record and rows are used only if the next request brings the same
//!    state, and each write of a row changes that state by its `version`.
//!
//! # Invariants of a commit
//!
//! These are true as long as all rows can be decoded. The simulated worlds check them in `tests/audit.rs`.
//!
//! 1. Each job is in exactly one row. The record has the number of the jobs in each table, and the sum of their sizes.
//!    `retries` counts the delayed jobs before its cursor that have failed.
//! 2. All ready rows are in `first_row..end_row`. Each claim names a job in such a row, and no job has two claims.
//! 3. `ready_since_ms` is set exactly if a ready job has no claim.
//! 4. The row of a key counts its ready and delayed jobs. A key with a blocked job has at least one of those.
//! 5. No delayed row is before `next_delayed`, and no expiry before `next_expiry`. While either exists, or an
//!    [outranked](inheritance) job, the reminder is set.
//! 6. Each row of `once` has one row in the index of expiries, and each row of `unique` has a job with that key.
//! 7. The index names the row of each job and result, and nothing else. While [it is built](indexing), entries may be missing.
//! 8. Unless their pass runs, the [senders] have the kind of the entity of each job and result.

mod admission;
mod cache;
mod cancellation;
mod census;
mod claims;
mod clearing;
mod declaration;
mod early_cancels;
mod erasure;
mod follow_up;
mod idle;
mod indexing;
mod inheritance;
mod lifecycle;
mod lookup;
mod losses;
mod moves;
mod notices;
mod operation;
mod passes;
mod rebuild;
mod removal;
mod repair;
mod retention;
mod sections;
mod senders;
mod standby;
mod step;
mod ticks;
mod timer;
mod txn;
mod uniqueness;
mod view;
mod window;

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use macula_core::machine::Machine;
use macula_platform_entity::{Error, RowPage, TurnActions, TurnWakes};

use crate::compat;
use crate::record::QueueRecord;
use crate::rows::{JOB_TABLES, decode, encode};
use crate::wire::Request;
use cache::KeyRowCache;
use declaration::DeclarationTimes;
use follow_up::FollowUp;
pub(crate) use notices::JobNotice;
use operation::QueueOperation;
use standby::StandbyWorkers;
use step::{StepProgress, StepRunner, StepStop};
use timer::SilenceCounter;
use txn::{FinishedTxn, QueueTxn, ReportAccess, RequestFacts};
pub(crate) use view::{QueueRows, TableRange};
use window::ReadyWindow;

pub(crate) struct Input {
    /// Time of the wall clock, in milliseconds since the Unix epoch.
    pub(crate) now_ms: u64,
    pub(crate) event: Event,
}

#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for each request")]
pub(crate) enum Event {
    /// Opens a request. If another one is still open, the host has given that one up.
    Request(QueueRequest),
    Rows(QueueRows),
    Page(RowPage),
    ReadFailed(Error),
}

#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for each request")]
pub(crate) enum Output {
    /// Asks for [`Event::Rows`] with all of these keys.
    ReadRows(Vec<String>),
    /// Asks for the [`Event::Page`] that the store would have after these writes.
    ReadPage {
        range: TableRange,
        writes: QueueRows,
    },
    Commit(QueueCommit),
    /// Ends the request without any write.
    Refuse(Error),
}

/// Request with all that the host knows about its queue.
pub(crate) struct QueueRequest {
    pub(crate) queue: String,
    pub(crate) request: Request,
    /// False for a message of an entity, and for the reminder.
    pub(crate) is_call: bool,
    /// Encoded record; `None` if the queue has none.
    pub(crate) state: Option<Bytes>,
    pub(crate) is_store_full: bool,
    /// True if the store takes a wide commit.
    pub(crate) may_be_wide: bool,
    /// Number of the messages beside the first one whose jobs the request has.
    pub(crate) further_messages: usize,
    /// Time of the oldest other message to the queue, if the request [needs](QueueOwner::needs_inbox) that.
    pub(crate) waiting_since_ms: Option<u64>,
}

/// Result of a request, which the host stores whole or not at all.
#[derive(Default)]
pub(crate) struct QueueCommit {
    pub(crate) reply: Bytes,
    /// Encoded record, if it has changed.
    pub(crate) state: Option<Bytes>,
    pub(crate) writes: QueueRows,
    pub(crate) actions: TurnActions,
    /// Bytes by which the tenant's use of its quota changes.
    pub(crate) growth: i64,
    /// Length of the jobs and results that the commit deletes.
    pub(crate) freed_len: usize,
    /// True if the commit must leave the reserve of a full store to the workers.
    pub(crate) needs_space: bool,
    pub(crate) wakes: TurnWakes,
    pub(crate) notices: Vec<JobNotice>,
}

pub(crate) struct QueueOwner {
    check_access: ReportAccess,
    phase: OwnerPhase,
    /// Rows that belong to the state of [`OwnerPhase::Cached`].
    cache: KeyRowCache,
    silence: SilenceCounter,
    standby: StandbyWorkers,
    declared: DeclarationTimes,
    output: Option<Output>,
}

#[derive(Default)]
#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for each request")]
enum OwnerPhase {
    /// No request is open, and the last one has left nothing to reuse.
    #[default]
    Empty,
    /// No request is open. The last one has ended with this state, of which the record is the decoded form.
    Cached {
        state: Bytes,
        record: QueueRecord,
        window: ReadyWindow,
    },
    /// The queue has no record. The owner looks for jobs in [`JOB_TABLES`], to tell a new queue from a damaged one.
    Probing {
        request: QueueRequest,
        table_index: usize,
    },
    Open(OpenQueueRequest),
}

struct OpenQueueRequest {
    runner: StepRunner,
    stage: QueueStage,
    began_at: Instant,
    is_call: bool,
    /// Encoded record, and size of the jobs, before the request.
    state_before: Bytes,
    bytes_before: u64,
    /// True if the record is stored even if it has only default values.
    declares_queue: bool,
    /// True if a quota may refuse the commit.
    can_grow: bool,
    is_pull: bool,
}

/// Stages of a transaction, in their order.
enum QueueStage {
    /// Counts the silence of workers, ends old reservations, and makes an operation of the request.
    Begin(Request),
    /// Runs the steps of the operation, until it has a reply.
    Run(QueueOperation),
    /// Reserves ready jobs for the workers on standby.
    Reserve { reply: Bytes },
    /// Writes the kept results, and then the index, which has to name their rows.
    Write { reply: Bytes },
    /// Ends the request, now that the last follow-up is done.
    Commit { reply: Bytes },
}

impl Machine for QueueOwner {
    type Input = Input;
    type Output = Output;

    /// Opens a request, or continues the open one with the result of its read. An error ends the request and drops the cached record.
    fn handle(&mut self, now: Instant, Input { now_ms, event }: Input) {
        let handled = match (event, mem::take(&mut self.phase)) {
            (Event::Request(request), last) => self.accept(request, last, now, now_ms),
            (Event::Page(page), OwnerPhase::Probing { request, table_index }) => {
                if page.rows.is_empty() {
                    self.probe(request, table_index + 1, now, now_ms)
                } else {
                    // A new record would number its rows from zero, and so overwrite these jobs.
                    self.open_damaged(request, "is missing", now, now_ms)
                }
            }
            (Event::Page(page), OwnerPhase::Open(mut open)) => {
                open.runner.add_page(page);
                self.advance(open, now)
            }
            (Event::Rows(rows), OwnerPhase::Open(mut open)) => {
                open.runner.add_rows(rows);
                self.advance(open, now)
            }
            (Event::ReadFailed(error), _) => Err(error),
            (Event::Rows(_) | Event::Page(_), phase) => {
                debug_assert!(false, "no request has asked for this read");
                self.phase = phase;
                Ok(())
            }
        };

        if let Err(error) = handled {
            self.output = Some(Output::Refuse(error));
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        let is_due = self.poll_timeout().is_some_and(|(until, _)| until <= now);
        if is_due
            && let OwnerPhase::Open(open) = mem::take(&mut self.phase)
            && let Err(error) = self.advance(open, now)
        {
            self.output = Some(Output::Refuse(error));
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.output.take()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let OwnerPhase::Open(open) = &self.phase else { return None };
        let QueueStage::Run(operation) = &open.stage else { return None };
        Some((operation.paused_until()?, "early reminder"))
    }
}

impl QueueOwner {
    pub(crate) fn new(check_access: ReportAccess) -> Self {
        Self {
            check_access,
            phase: OwnerPhase::Empty,
            cache: KeyRowCache::default(),
            silence: SilenceCounter::default(),
            standby: StandbyWorkers::default(),
            declared: DeclarationTimes::default(),
            output: None,
        }
    }

    /// Returns the workers whose leases at the voters a request needs. An activation has any once a second at most.
    pub(crate) fn overdue_workers(
        &self,
        now: Instant,
        state: Option<&[u8]>,
        request: &Request,
    ) -> Vec<u64> {
        let may_count =
            self.silence.may_count(now) && !matches!(request, Request::Idle(_) | Request::LastEnd);
        if !may_count {
            return Vec::new();
        }
        let Some(state) = state else { return Vec::new() };
        let Ok(mut record) = decode::<QueueRecord>("the record", state) else { return Vec::new() };

        if let Request::Pull(pull) = request {
            record.workers.remove(&pull.worker);
        }
        record.workers.retain(|_, worker| worker.is_overdue() && !worker.is_lost());
        record.workers.into_keys().collect()
    }

    /// Returns true if a message or the reminder has to know whether other messages wait, because these may have a cancelled job.
    pub(crate) fn needs_inbox(state: Option<&[u8]>, request: &Request) -> bool {
        match (request, state) {
            (Request::Cancel { .. }, None) => true,
            (Request::Timer, Some(state)) => decode::<QueueRecord>("the record", state)
                .is_ok_and(|record| early_cancels::may_have_marks(&record)),
            _ => false,
        }
    }

    /// Sets the workers that are known to have no such lease, for the next request.
    pub(crate) fn set_without_lease(&mut self, workers: BTreeSet<u64>) {
        self.silence.without_lease = workers;
    }

    /// Finds the record with which a request begins.
    fn accept(
        &mut self,
        request: QueueRequest,
        last: OwnerPhase,
        now: Instant,
        now_ms: u64,
    ) -> Result<(), Error> {
        if let Err(error) = request.check() {
            // Producers keep trying while the store is full, and must not cost the workers their window.
            if matches!(last, OwnerPhase::Cached { .. }) {
                self.phase = last;
            }
            return Err(error);
        }

        if let Some(reply) = self.followed_reply(&request, now, now_ms) {
            if matches!(last, OwnerPhase::Cached { .. }) {
                self.phase = last;
            }
            let commit = QueueCommit { reply, ..QueueCommit::default() };
            self.output = Some(Output::Commit(commit));
            return Ok(());
        }

        if let OwnerPhase::Cached { state, record, window } = last
            && request.state == Some(state)
        {
            return self.open(request, record, window, now, now_ms);
        }

        self.cache = KeyRowCache::default();
        let record = match request.state.as_deref().map(QueueRecord::decode) {
            Some(Ok(record)) => record,
            Some(Err(_)) => return self.open_damaged(request, "cannot be decoded", now, now_ms),
            None if request.only_waits() => QueueRecord::default(),
            None => return self.probe(request, 0, now, now_ms),
        };
        self.open(request, record, ReadyWindow::default(), now, now_ms)
    }

    /// Returns the reply to a request that nodes follow. Such a request must change nothing, so it opens no transaction.
    fn followed_reply(&self, request: &QueueRequest, now: Instant, now_ms: u64) -> Option<Bytes> {
        let state = request.state.as_deref();
        match &request.request {
            Request::Idle(own) => {
                Some(encode(&idle::reply(state, own.as_ref(), &self.declared, now, now_ms)))
            }
            Request::LastEnd => {
                let record =
                    state.and_then(|state| decode::<QueueRecord>("the record", state).ok());
                Some(encode(&record.map(|record| record.retention.last_end)))
            }
            _ => None,
        }
    }

    /// Asks for the first row of a table of jobs. After the last table, the queue is known to be new.
    fn probe(
        &mut self,
        request: QueueRequest,
        table_index: usize,
        now: Instant,
        now_ms: u64,
    ) -> Result<(), Error> {
        if let Some((_, table)) = JOB_TABLES.get(table_index) {
            let range = TableRange::new(table, table, 1);
            self.output = Some(Output::ReadPage { range, writes: QueueRows::new() });
            self.phase = OwnerPhase::Probing { request, table_index };
            return Ok(());
        }

        request.check_without_queue()?;
        self.open(request, QueueRecord::default(), ReadyWindow::default(), now, now_ms)
    }

    /// Handles a request to a queue whose record is undecodable or lost. Only a rebuild replaces that record.
    fn open_damaged(
        &mut self,
        request: QueueRequest,
        damage: &str,
        now: Instant,
        now_ms: u64,
    ) -> Result<(), Error> {
        if !matches!(request.request, Request::Rebuild) {
            let name = request.queue;
            return Err(Error::Undecodable(format!(
                "the record of the queue {name:?} {damage}, and its jobs are kept: see `macula job rebuild --help`"
            )));
        }

        // The limits and the claims are lost with the record, and the queue may have been paused. So no job starts yet.
        let record = QueueRecord { is_paused: true, ..QueueRecord::default() };
        self.open(request, record, ReadyWindow::default(), now, now_ms)
    }

    /// Begins the transaction of a request.
    fn open(
        &mut self,
        request: QueueRequest,
        record: QueueRecord,
        window: ReadyWindow,
        now: Instant,
        now_ms: u64,
    ) -> Result<(), Error> {
        // The deletion of a prefix asks each queue that has a record.
        let is_erasure = matches!(request.request, Request::ErasePrefix(_) | Request::IsErased(_));
        if record.is_removed() && !request.only_waits() && !is_erasure {
            request.check_without_queue()?;
        }

        let QueueRequest {
            queue,
            mut request,
            is_call,
            state,
            may_be_wide,
            further_messages,
            is_store_full,
            waiting_since_ms,
        } = request;
        // A worker sets this flag when it repeats a request that the quota has refused.
        let is_over_quota = request.saves_space().is_some_and(|saves| *saves);
        let is_wide = may_be_wide && suits_wide_commit(&request, &record);

        // A rebuild looks for rows that differ from what the owner has written.
        if matches!(request, Request::Rebuild) {
            self.cache = KeyRowCache::default();
        }

        let facts = RequestFacts {
            check_access: Arc::clone(&self.check_access),
            name: queue,
            now_ms,
            is_stored: state.is_some(),
            waiting_since_ms,
            is_store_full,
            is_over_quota,
            is_clearing: matches!(request, Request::Clear),
            is_wide,
            further_messages,
        };
        let mut txn = QueueTxn::new(facts, record, window);
        // `commit` keeps the versions of the index and of the senders in line with that of the rows. If one differs, an owner has
        // written rows without keeping that part, which is then derived again.
        if txn.record.index.version != txn.record.version {
            indexing::reset(&mut txn.record);
        }
        senders::check(&mut txn.record);
        // The first step finds a complete window.
        txn.flush();

        let open = OpenQueueRequest {
            began_at: now,
            is_call,
            state_before: state.unwrap_or_else(|| encode(&QueueRecord::default())),
            bytes_before: txn.record.bytes,
            declares_queue: !txn.is_stored() && matches!(request, Request::Declare(_)),
            // Quotas refuse only calls, because the job in a message was stored before. So were the jobs that a rebuild counts.
            can_grow: is_call && !matches!(request, Request::Rebuild),
            is_pull: matches!(request, Request::Pull(_)),
            stage: QueueStage::Begin(request),
            runner: StepRunner::new(txn, mem::take(&mut self.cache)),
        };
        self.advance(open, now)
    }

    /// Runs a request until it has ended, or has to wait.
    fn advance(&mut self, mut open: OpenQueueRequest, now: Instant) -> Result<(), Error> {
        self.output = loop {
            match self.step(&mut open, now) {
                Ok(StepProgress::Continue) => {}
                Ok(StepProgress::Done(reply)) => return self.commit(open, reply),
                Err(StepStop::Failed(error)) => return Err(error),
                Err(StepStop::Unprepared(preparation)) => {
                    operation::prepare(open.runner.change(), preparation);
                }
                Err(StepStop::Paused) => break None,
                Err(StepStop::MissingRows(keys)) => break Some(Output::ReadRows(keys)),
                Err(StepStop::MissingPage(range)) => {
                    break Some(Output::ReadPage { range, writes: open.runner.writes().clone() });
                }
            }
        };
        self.phase = OwnerPhase::Open(open);
        Ok(())
    }

    /// Completes the follow-ups of the last step, and does the next one. The last step returns the reply.
    fn step(
        &mut self,
        open: &mut OpenQueueRequest,
        now: Instant,
    ) -> Result<StepProgress<Bytes>, StepStop> {
        let runner = &mut open.runner;
        operation::complete_follow_ups(runner)?;

        match &mut open.stage {
            QueueStage::Begin(request) => {
                // The stage ends here, so nothing sees the placeholder.
                let request = mem::replace(request, Request::Empty);
                open.stage = QueueStage::Run(self.begin(open, request, now)?);
            }
            QueueStage::Run(operation) => {
                if let StepProgress::Done(reply) =
                    operation.step(runner, &mut self.declared, now)?
                {
                    // Reservations see only the jobs that have a row in the window.
                    runner.change().flush();
                    open.stage = QueueStage::Reserve { reply };
                }
            }
            QueueStage::Reserve { reply } => {
                let txn = runner.change();
                self.standby.note_work(&txn.record, now);

                // A reservation saves a commit only if it joins one that is needed anyway.
                if !open.is_pull && !txn.writes().is_empty() {
                    self.standby.reserve(txn, now);
                }
                txn.flush();
                open.stage = QueueStage::Write { reply: mem::take(reply) };
            }
            QueueStage::Write { reply } => {
                let txn = runner.change();
                retention::write_results(txn);
                txn.follow_up(FollowUp::WriteIndex);
                open.stage = QueueStage::Commit { reply: mem::take(reply) };
            }
            QueueStage::Commit { reply } => return Ok(StepProgress::Done(mem::take(reply))),
        }
        Ok(StepProgress::Continue)
    }

    /// Does the work with which each request begins, and returns its operation.
    fn begin(
        &mut self,
        open: &mut OpenQueueRequest,
        request: Request,
        now: Instant,
    ) -> Result<QueueOperation, Error> {
        let txn = open.runner.change();
        self.silence.count(txn, open.began_at);
        let rivals = match &request {
            Request::Pull(pull) => Some(self.standby.note_pull(txn, pull, now)),
            _ => None,
        };
        self.standby.note_arrival(rivals.map(|rivals| rivals.arrival));
        self.standby.expire(txn, now);

        let mut operation = QueueOperation::begin(txn, request, open.is_call, now)?;
        if let (QueueOperation::Pull(pull), Some(rivals)) = (&mut operation, rivals) {
            pull.rivals = rivals;
        }
        Ok(operation)
    }

    /// Ends a request: plans its wakes and the reminder, emits its commit, and caches the record for the next request.
    fn commit(&mut self, open: OpenQueueRequest, reply: Bytes) -> Result<(), Error> {
        let (mut txn, cache) = open.runner.finish();
        self.standby.offer_startable(&mut txn);
        if open.is_pull {
            self.standby.note_parking(&txn.wakes);
        }
        timer::set_reminder(&mut txn, self.silence.time_to_next(open.began_at))?;

        // A queue without work keeps no rows in memory.
        if !txn.record.workers.is_empty() || txn.wakes.wakes_one {
            self.cache = cache;
            self.cache.update(txn.writes());
        }

        let is_stored = txn.is_stored();
        let FinishedTxn { mut record, window, writes, actions, wakes, notices, tally } =
            txn.finish();
        let mut added_len = tally.added_len;
        if !writes.is_empty() {
            // Invariant 5 of a request: changed rows need a changed state.
            record.version += 1;
            record.index.version = record.version;
        }
        senders::finish(&mut record);
        let state = record.unknown.encode_with(&record);
        let has_changed = open.declares_queue || state != open.state_before;
        if has_changed && !is_stored {
            added_len += state.len();
        }

        // If a quota refuses the growth, a worker repeats its call without any.
        let bytes_after = record.bytes + added_len as u64;
        let growth = bytes_after.cast_signed() - open.bytes_before.cast_signed();
        self.output = Some(Output::Commit(QueueCommit {
            reply,
            state: has_changed.then(|| state.clone()),
            writes,
            actions,
            growth: if open.can_grow { growth } else { growth.min(0) },
            freed_len: tally.freed_len,
            needs_space: tally.needs_space,
            wakes,
            notices,
        }));
        self.phase = OwnerPhase::Cached { state, record, window };
        Ok(())
    }
}

impl QueueRequest {
    /// Returns true for the requests of workers, which may wait for a queue that does not exist, and then write nothing.
    const fn only_waits(&self) -> bool {
        matches!(
            self.request,
            Request::Pull(_) | Request::WaitAs(_) | Request::Timer | Request::Empty
        )
    }

    /// Refuses the requests that need a queue which exists.
    fn check_without_queue(&self) -> Result<(), Error> {
        let creates_queue = matches!(self.request, Request::Enqueue(_) | Request::Declare(_));
        // A deleted entity also needs the receipt of a queue that was removed. That request leaves no record.
        let is_erasure = matches!(self.request, Request::Erase(_));
        // The host would repeat a refused message for ever.
        let is_late_cancel = !self.is_call && matches!(self.request, Request::Cancel { .. });
        if creates_queue || is_erasure || is_late_cancel {
            return Ok(());
        }

        let name = &self.queue;
        Err(Error::Invalid(format!("the cluster has no queue {name:?}: see `macula job list`")))
    }

    /// Refuses the requests that need no look at the record.
    fn check(&self) -> Result<(), Error> {
        if self.is_call {
            compat::check_caller(&self.queue, &self.request)?;
        }

        let Request::Enqueue(jobs) = &self.request else { return Ok(()) };
        if self.is_call && self.is_store_full {
            let name = &self.queue;
            return Err(Error::Full(format!(
                "the entity store is full, so the queue {name:?} only works off its jobs"
            )));
        }
        if self.is_call && jobs.iter().any(|new| new.job.report.is_some()) {
            return Err(Error::Forbidden("only the job of an entity can have a report".to_owned()));
        }
        Ok(())
    }
}

fn suits_wide_commit(request: &Request, record: &QueueRecord) -> bool {
    match request {
        Request::Enqueue(_) => true,
        Request::Pull(_) => record.index.changes_len() < indexing::BEHIND_LEN,
        // Other requests delete rows of any size, and a commit may replace only so many bytes.
        _ => false,
    }
}
