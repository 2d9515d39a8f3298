//! Removal of the jobs of deleted entities.
//!
//! A job is *erased* from the moment at which the queue has the request of its entity: it does not start, sends no report, and
//! is cancelled if it runs. A pass over all tables then removes such jobs, a few pages in each request. Deletions that arrive
//! during a pass share the next one.
//!
//! The pass misses no job, because an erased job moves only to a later table of [`PASS_TABLES`]. Results come first: an
//! erased job leaves none.
//!
//! A *receipt* tells the entity that its request has arrived, or that its jobs are gone. A deletion is `Queued` until a pass
//! begins, and `InPass` from then on. The *window* is the first ready rows, in memory, and knows which jobs workers have claimed.

use std::collections::VecDeque;

use macula_platform_entity::{
    ERASURE_RECEIPT, EntityAddress, EntityMessage, ErasureReceipt, Error, InboxOrigin, RowPage,
    check_name,
};

use super::cancellation::notify_workers;
use super::lifecycle::discard;
use super::retention::{erase_results, erased_range};
use super::step::{OwnerStep, StepProgress, StepStop, TxnReader};
use super::txn::{FoundJob, QueueTxn};
use super::view::TableRange;
use crate::record::{ErasedEntities, ErasurePhase, JobErasures, PrefixErasure, SenderErasure};
use crate::rows::{self, decode_jobs, encode};
use crate::status::{JobPosition, JobState};

const PASS_TABLES: [(JobState, &str); 4] = [
    (JobState::Dead, rows::DEAD),
    (JobState::Blocked, rows::BLOCKED),
    (JobState::Delayed, rows::DELAYED),
    (JobState::Ready, rows::READY),
];

/// Maximum number of deletions in the record, which each request writes. Further ones wait as messages.
const ERASURES_MAX: usize = 1_024;

/// Maximum number of deletions of prefixes in the record.
const PREFIXES_MAX: usize = 32;

/// Maximum length of the prefix and the kinds of one of them, in bytes.
const SELECTION_LEN_MAX: usize = 4 << 10;

const PAGE_ROWS: usize = 64;

/// Maximum number of pages that one request reads, while workers wait.
const PAGES_MAX: usize = 8;

/// Part of a pass that fits into one request.
#[derive(Default)]
pub(super) struct ErasureOperation {
    /// Deletion that this request has brought.
    origin: Option<InboxOrigin>,
    /// Erased jobs of the last page that do not run.
    found: VecDeque<JobPosition>,
    pages: usize,
}

/// Result of the request to erase the jobs of a prefix.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PrefixAdmission {
    Accepted,
    /// The record has too many such deletions now.
    RecordFull,
}

/// Next step of a pass.
pub(super) enum ErasureStep {
    /// Removes the first job that a page has shown; `None` if that job has moved since.
    Remove(Option<Box<FoundJob>>),
    /// Removes the erased results of a page.
    EraseResults(RowPage),
    /// Looks for erased jobs in a page. The pass goes on at `next` once the page has none.
    Search { state: JobState, page: RowPage, next: Option<String> },
    /// Passes an empty table, and goes on at this cursor.
    Skip(Option<String>),
    /// Confirms a deletion of the last pass, or begins the next pass.
    Conclude,
    /// Leaves the rest to a later request, if anything is left.
    Stop,
}

impl ErasureOperation {
    /// Erases all jobs that an entity has sent so far.
    pub(super) fn begin(txn: &mut QueueTxn, origin: InboxOrigin) -> Result<Self, Error> {
        let senders = &mut txn.record.erasures.senders;
        if senders.len() >= ERASURES_MAX {
            return Err(Error::Overloaded(format!(
                "the queue {:?} first removes the jobs of {ERASURES_MAX} other deleted entities",
                txn.name()
            )));
        }

        let erasure = SenderErasure {
            last_id: txn.record.last_id,
            stamp: origin.stamp,
            phase: ErasurePhase::Queued,
        };
        senders.insert(origin.sender.clone(), erasure);
        notify_workers(txn);
        Ok(Self { origin: Some(origin), ..Self::default() })
    }

    /// Notes the erased jobs of a page, and passes the page if it has none. The work ends if the pass waits for a worker.
    fn search(
        &mut self,
        txn: &mut QueueTxn,
        state: JobState,
        page: &RowPage,
        next: Option<String>,
    ) -> StepProgress<()> {
        self.pages += 1;
        let mut has_running = false;
        for (key, value) in &page.rows {
            for job in txn.decode(key, value, decode_jobs).unwrap_or_default() {
                let Some(erasure) = txn.record.erasures.of(&job) else { continue };
                // A running job cannot be removed. The pass waits for it only if this pass is to confirm its deletion.
                if state == JobState::Ready && txn.window.is_claimed(rows::number_of(key), job.id) {
                    has_running |= erasure.phase == ErasurePhase::InPass;
                } else {
                    self.found.push_back(JobPosition { row: key.clone(), job: job.id });
                }
            }
        }
        // The cursor stays, so the page is read again after the next steps have removed these jobs.
        if !self.found.is_empty() {
            return StepProgress::Continue;
        }

        // A job keeps its claim until its attempt has ended, so that the next job of its key does not run beside it.
        if has_running {
            txn.record.erasures.waits_for_worker = true;
            return StepProgress::Done(());
        }
        txn.record.erasures.cursor = next;
        StepProgress::Continue
    }

    /// Ends the work of this request.
    fn stop(&mut self, txn: &mut QueueTxn) -> Result<StepProgress<()>, Error> {
        if txn.record.erasures.is_empty() {
            txn.record.erasures = JobErasures::default();
        }

        // The entity drops all reports until its first receipt, so that cannot wait for the end of the pass.
        if let Some(InboxOrigin { sender, stamp }) = self.origin.take()
            && txn.record.erasures.senders.contains_key(&sender)
        {
            send_receipt(txn, sender, ErasureReceipt { stamp, is_complete: false })?;
        }
        Ok(StepProgress::Done(()))
    }
}

impl OwnerStep for ErasureOperation {
    type Read = ErasureStep;
    type Reply = ();

    fn read(&self, txn: &TxnReader<'_>) -> Result<ErasureStep, StepStop> {
        if txn.record.erasures.is_empty() || !txn.has_capacity() {
            return Ok(ErasureStep::Stop);
        }

        if let Some(position) = self.found.front() {
            txn.prefetch(self.found.iter().take(PAGE_ROWS).map(|it| it.row.clone()))?;
            let found = txn.find_job(&position.row, position.job)?;
            return Ok(ErasureStep::Remove(found.map(Box::new)));
        }

        match &txn.record.erasures.cursor {
            None => Ok(ErasureStep::Conclude),
            Some(_) if self.pages >= PAGES_MAX => Ok(ErasureStep::Stop),
            Some(cursor) => read_page(txn, cursor),
        }
    }

    /// Does one step of the pass, and moves the cursor in the record, at which a later request goes on.
    fn change(&mut self, txn: &mut QueueTxn, step: ErasureStep) -> Result<StepProgress<()>, Error> {
        txn.record.erasures.waits_for_worker = false;
        match step {
            ErasureStep::Remove(found) => {
                self.found.pop_front();
                if let Some(found) = found {
                    let state = found.state();
                    let job = txn.take(*found);
                    discard(txn, state, job);
                }
            }
            ErasureStep::EraseResults(page) => {
                let next = erase_results(txn, &page);
                self.pages += usize::from(next.is_some());
                txn.record.erasures.cursor = next.or_else(|| Some(rows::DEAD.to_owned()));
            }
            ErasureStep::Search { state, page, next } => {
                if matches!(self.search(txn, state, &page, next), StepProgress::Done(())) {
                    return self.stop(txn);
                }
            }
            ErasureStep::Skip(next) => txn.record.erasures.cursor = next,
            ErasureStep::Conclude => conclude(txn)?,
            ErasureStep::Stop => return self.stop(txn),
        }
        Ok(StepProgress::Continue)
    }
}

/// Reads the page at the cursor of the pass.
fn read_page(txn: &TxnReader<'_>, cursor: &str) -> Result<ErasureStep, StepStop> {
    if cursor.starts_with(rows::RESULT) {
        return Ok(match erased_range(&txn.record, cursor) {
            Some(range) => ErasureStep::EraseResults(txn.page(range)?),
            None => ErasureStep::Skip(Some(rows::DEAD.to_owned())),
        });
    }

    let mut tables = PASS_TABLES.into_iter().skip_while(|(_, it)| !cursor.starts_with(*it));
    let current = tables.next();
    let next_table = tables.next().map(|(_, table)| table.to_owned());
    match current {
        Some((state, table)) if txn.record.count_of(state) > 0 => {
            // The page has to show the ready jobs that this request has added or removed.
            txn.require_flush()?;
            let page = txn.page(TableRange::new(table, cursor, PAGE_ROWS))?;
            let next = rows::after_page(&page).or(next_table);
            Ok(ErasureStep::Search { state, page, next })
        }
        _ => Ok(ErasureStep::Skip(next_table)),
    }
}

/// Confirms one deletion of the last pass, which is complete because no pass runs. After the last one, the next pass begins.
fn conclude(txn: &mut QueueTxn) -> Result<(), Error> {
    let erasures = &mut txn.record.erasures;
    erasures.prefixes.retain(|it| it.erasure.phase != ErasurePhase::InPass);
    let complete = erasures.senders.extract_if(.., |_, it| it.phase == ErasurePhase::InPass).next();
    if let Some((sender, SenderErasure { stamp, .. })) = complete {
        return send_receipt(txn, sender, ErasureReceipt { stamp, is_complete: true });
    }

    erasures.senders.values_mut().for_each(|it| it.phase = ErasurePhase::InPass);
    for prefix in &mut erasures.prefixes {
        prefix.erasure.phase = ErasurePhase::InPass;
    }
    erasures.cursor = Some(rows::RESULT.to_owned());
    Ok(())
}

/// Erases all jobs that some entities have sent so far. The timer runs the pass.
pub(super) fn erase_prefix(
    txn: &mut QueueTxn,
    entities: ErasedEntities,
) -> Result<PrefixAdmission, Error> {
    check_name("the prefix", &entities.prefix)?;
    if encode(&entities).len() > SELECTION_LEN_MAX {
        return Err(Error::Invalid("the deletion names too many kinds".to_owned()));
    }

    let prefixes = &mut txn.record.erasures.prefixes;
    // A repeated deletion joins the first one, or a pass that outlasts its time limit would never end.
    if prefixes.iter().any(|it| it.entities == entities) {
        return Ok(PrefixAdmission::Accepted);
    }
    if prefixes.len() >= PREFIXES_MAX {
        return Ok(PrefixAdmission::RecordFull);
    }

    let erasure =
        SenderErasure { last_id: txn.record.last_id, stamp: 0, phase: ErasurePhase::Queued };
    prefixes.push(PrefixErasure { entities, erasure });
    notify_workers(txn);
    Ok(PrefixAdmission::Accepted)
}

fn send_receipt(
    txn: &mut QueueTxn,
    to: EntityAddress,
    receipt: ErasureReceipt,
) -> Result<(), Error> {
    // The store would refuse the whole commit. The entity ends its wait by itself.
    if txn.check_access(&to).is_err() {
        return Ok(());
    }
    txn.tell(to, EntityMessage { name: ERASURE_RECEIPT.to_owned(), body: encode(&receipt) })
}
