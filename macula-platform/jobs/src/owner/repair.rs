//! Requests of operators to a queue.
//!
//! A *position* is a row and the number of a job in it, and a *cursor* is its text. The *window* is the first ready rows, in
//! memory, and knows which jobs workers have claimed. A *dead letter* is a job that was given up. A *loss* is an attempt whose
//! worker has gone silent.

use macula_platform_entity::Error;

use super::lifecycle::{admit, cancel};
use super::losses::LOST;
use super::step::{OwnerStep, StepProgress, StepStop, TxnReader};
use super::txn::{FoundJob, QueueTxn};
use super::view::TableRange;
use super::{removal, retention};
use crate::history::{JobHistory, JobHistoryEntry, JobHistoryKind};
use crate::rows::{self, BLOCKED, JOB_TABLES, JobEntry, JobFailures, READY, decode_jobs};
use crate::status::{JobPage, JobPosition, JobState, StoredJob};
use crate::wire::{JobChangeReply, JobRepair};

/// Maximum number of rows that a page reads.
const PAGE_ROWS: usize = 256;

const NO_TEXT: &str = "the error is empty, or had no space in the store: see the worker's log";

/// Reads a page of the jobs after a cursor.
pub(super) fn list(
    txn: &TxnReader<'_>,
    state: JobState,
    after: &str,
    max: usize,
) -> Result<JobPage, StepStop> {
    if matches!(state, JobState::Done | JobState::Cancelled) {
        let reason = "jobs that have ended cannot be listed: look for one by its id";
        return Err(Error::Invalid(reason.to_owned()).into());
    }

    // Running jobs have no table: they are the ready ones with a claim.
    let lists_running = state == JobState::Running;
    let table = JOB_TABLES.iter().find(|(of, _)| *of == state).map_or(READY, |(_, table)| table);
    let after = if after.is_empty() { JobPosition::default() } else { parse_cursor(table, after)? };
    // The read begins with the row of the cursor, which may have no further job. A backlog may lie between running jobs.
    let claimed_row = txn.record.next_claimed_row(rows::number_of(&after.row));
    let from = match claimed_row {
        Some(row) if lists_running => rows::numbered(READY, row),
        _ => after.row.clone(),
    };
    let read = txn.page(TableRange::new(table, &from, max.clamp(1, PAGE_ROWS) + 1))?;

    let mut jobs = Vec::new();
    let mut last = after.clone();
    for (key, value) in read.rows {
        let row = rows::number_of(&key);
        if lists_running && !txn.record.has_claims_from(row) {
            return Ok(JobPage { jobs, next: None });
        }
        let Some(mut entries) = txn.decode(&key, &value, decode_jobs) else {
            // The cursor passes the whole row, so that the next page does not stop there again.
            last = JobPosition { row: key, job: u64::MAX };
            continue;
        };

        entries.sort_by_key(|job| job.id);
        for job in entries {
            let position = JobPosition { row: key.clone(), job: job.id };
            if position <= after {
                continue;
            }
            if jobs.len() >= max.max(1) {
                return Ok(JobPage { jobs, next: Some(last.cursor()) });
            }

            last = position;
            let is_running = table == READY && txn.window.is_claimed(row, job.id);
            if is_running == lists_running {
                jobs.push(stored(txn, state, key.clone(), job));
            }
        }
    }
    Ok(JobPage { jobs, next: read.has_more.then(|| last.cursor()) })
}

fn parse_cursor(table: &str, cursor: &str) -> Result<JobPosition, Error> {
    let (job, key) = cursor.split_once('.').unwrap_or_default();
    let is_key = key.starts_with(table) && !key.contains(char::is_control);
    if is_key
        && let Ok(job) = job.parse()
        && let Some((front, number)) = key.rsplit_once('/')
    {
        let separator = if table == BLOCKED { "\t" } else { "/" };
        return Ok(JobPosition { row: [front, number].join(separator), job });
    }

    let reason = format!("{cursor:?} is no cursor of this list: use `next` of the page before");
    Err(Error::Invalid(reason))
}

/// Returns a job as operators see it. The node and the start of a running attempt come from its claim.
pub(super) fn stored(txn: &QueueTxn, state: JobState, row: String, job: JobEntry) -> StoredJob {
    let failures = &job.failures;
    let is_dead = state == JobState::Dead;
    let is_unreported = is_dead && !failures.is_reported;
    let error = match failures.last_error.as_str() {
        _ if job.output().is_some() => None,
        "" if is_dead || job.result.is_some() || failures.errors > 0 || failures.undecoded > 0 => {
            Some(NO_TEXT)
        }
        "" => (failures.losses > 0).then_some(LOST),
        text => Some(text),
    };

    let is_running = state == JobState::Running;
    let attempt =
        if is_running { txn.record.claim_to(rows::number_of(&row), job.id) } else { None };
    let has_ended = is_dead || matches!(state, JobState::Done | JobState::Cancelled);
    let last_node = if has_ended { job.node.as_deref().copied() } else { None };

    StoredJob {
        id: rows::job_id(txn.name(), job.id),
        state,
        attempts: job.attempts(),
        error: error.map(str::to_owned),
        output: job.output().filter(|output| !output.is_empty()).cloned(),
        entity: job.entity().cloned(),
        user: job.user.as_deref().map(str::to_owned),
        report_to: if is_unreported { None } else { job.report.map(|target| target.entity) },
        body: job.body,
        key: job.key,
        priority: job.priority,
        scheduled_ms: Some(job.at_ms),
        due_ms: job.due_ms.unwrap_or(job.at_ms),
        history: job.history.into_entries(),
        node: attempt.and_then(|(_, worker)| worker.node).or(last_node),
        started_ms: attempt
            .and_then(|(claim, worker)| worker.started_ms.get(&claim.serial).copied()),
        is_cancelling: job.is_cancelled && job.result.is_none(),
        position: JobPosition { row, job: job.id },
    }
}

/// Change of the first jobs of a list, as far as the commit takes them. Each step looks at one job.
pub(super) struct ChangeOperation {
    repair: JobRepair,
    jobs: Vec<JobPosition>,
    progress: JobChangeReply,
}

/// Next step of such a change.
pub(super) enum ChangeStep {
    Apply(Box<FoundJob>),
    /// The job has moved, or the repair does not apply to it.
    Skip,
    /// The list has ended, or the commit is full.
    End,
}

impl ChangeOperation {
    pub(super) fn new(repair: JobRepair, jobs: Vec<JobPosition>) -> Self {
        Self { repair, jobs, progress: JobChangeReply::default() }
    }
}

impl OwnerStep for ChangeOperation {
    type Read = ChangeStep;
    type Reply = JobChangeReply;

    fn read(&self, txn: &TxnReader<'_>) -> Result<ChangeStep, StepStop> {
        let Some(position) = self.jobs.get(self.progress.seen) else { return Ok(ChangeStep::End) };
        if rows::state_of(&position.row).is_none() || !txn.has_capacity() {
            return Ok(ChangeStep::End);
        }

        let Some(found) = txn.find_job(&position.row, position.job)? else {
            return Ok(ChangeStep::Skip);
        };
        let refusal = self.repair.refusal(found.state(), found.job().failures.is_reported);
        Ok(if refusal.is_none() { ChangeStep::Apply(Box::new(found)) } else { ChangeStep::Skip })
    }

    fn change(
        &mut self,
        txn: &mut QueueTxn,
        step: ChangeStep,
    ) -> Result<StepProgress<JobChangeReply>, Error> {
        match step {
            ChangeStep::Apply(found) => {
                apply(txn, self.repair, *found)?;
                self.progress.changed += 1;
            }
            ChangeStep::Skip => {}
            ChangeStep::End => return Ok(StepProgress::Done(self.progress)),
        }
        self.progress.seen += 1;
        Ok(StepProgress::Continue)
    }
}

/// Takes a job from its row, and changes it.
pub(super) fn apply(txn: &mut QueueTxn, repair: JobRepair, found: FoundJob) -> Result<(), Error> {
    let state = found.state();
    let job = txn.take(found);
    match repair {
        JobRepair::Retry => retry(txn, state, job),
        JobRepair::Delete => {
            // The errors may quote the content, and a kept result would outlast the deletion.
            let job = JobEntry { history: JobHistory::default(), ..job };
            cancel(txn, state, job, "an operator has deleted the job")?;
        }
    }
    Ok(())
}

fn retry(txn: &mut QueueTxn, state: JobState, mut job: JobEntry) {
    if !txn.saves_space() {
        job.history.push(JobHistoryEntry::new(txn.now_ms(), JobHistoryKind::Retried, None, None));
    }

    if state == JobState::Delayed {
        // A delayed job is still active for its key.
        txn.place(JobEntry { due_ms: None, ..job });
    } else {
        // A dead letter begins again as a new job, whose admission counts its size.
        txn.record.bytes = txn.record.bytes.saturating_sub(job.len() as u64);
        admit(
            txn,
            JobEntry { due_ms: Some(txn.now_ms()), failures: JobFailures::default(), ..job },
        );
    }
}

pub(super) fn remove(txn: &mut QueueTxn, has_nodes: bool) -> Result<(), Error> {
    check_removable(txn)?;
    if retention::has_rows(&txn.record) {
        return Err(Error::Conflict(format!(
            "the queue {:?} still has results or an index: try again",
            txn.name()
        )));
    }

    removal::begin(txn, has_nodes);
    Ok(())
}

/// Checks that a queue has nothing but results.
pub(super) fn check_removable(txn: &QueueTxn) -> Result<(), Error> {
    if !txn.record.unreadable_rows().is_empty() {
        return Err(Error::Conflict(format!(
            "the queue {:?} has rows that cannot be decoded: see `macula job rebuild --help`",
            txn.name()
        )));
    }
    if txn.record.bytes > 0 || txn.record.next_expiry.is_some() {
        return Err(Error::Conflict(format!(
            "the queue {:?} still has jobs, keys of `once` or recent cancellations: delete the jobs, and wait for `once_ttl`, \
             and for 10 minutes after a cancellation by an entity",
            txn.name()
        )));
    }
    if !txn.record.erasures.is_empty() {
        return Err(Error::Conflict(format!(
            "the queue {:?} still has to confirm the deletion of entities: try again in a moment",
            txn.name()
        )));
    }
    Ok(())
}
