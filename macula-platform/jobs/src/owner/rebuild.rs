//! Rebuild of a queue from the rows that can be decoded.
//!
//! An undecodable row does not tell how many jobs it had, or which keys they had. So the rebuild derives the counts, the
//! cursors and the rows of the keys from all other jobs. One commit takes a limited number of rows. Each request therefore
//! reads the whole queue and corrects as much as fits, and the operator's node repeats it until nothing is left.
//!
//! The *survey* is that read. For each key, the survey has the row that is *stored*, and the one that is *derived* from the jobs.
//! The *window* is the first ready rows, in memory. The number of a ready row begins with its *section*, which stands for a
//! priority.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;

use bytes::Bytes;
use macula_platform_entity::{Error, RowPage};

use super::follow_up::{PagePass, UnblockJobs};
use super::step::{OwnerStep, StepProgress, StepStop, TxnReader};
use super::txn::{QueueTxn, lower_to};
use super::view::TableRange;
use super::window::ReadyWindow;
use super::{indexing, inheritance, sections, senders};
use crate::priority::Priority;
use crate::record::QueueRecord;
use crate::rows::{
    self, ActiveJob, JobDigest, JobEntry, JobOnceRow, KeyRow, decode, decode_jobs, encode,
};
use crate::status::JobState;
use crate::waits::RetryCount;
use crate::wire::RebuildReply;

/// Number of rows that are read at a time.
const PAGE_ROWS: usize = 256;

/// Part of a rebuild that fits into one commit.
pub(super) struct RebuildOperation {
    survey: QueueSurvey,
    deleted: u64,
    stage: RebuildStage,
}

/// Stages of such a request, in their order.
enum RebuildStage {
    /// Reads a page with the first prefix: from `from` on, or else from the beginning.
    Survey {
        prefixes: VecDeque<String>,
        from: Option<String>,
    },
    Delete,
    /// Corrects the rows of keys, as far as the commit takes them. If it takes any, no undecodable row is left.
    CorrectUnique,
    CorrectKeys,
}

/// Content of a queue beside its counts.
#[derive(Default)]
struct QueueSurvey {
    undecodable: BTreeSet<String>,
    keys: BTreeMap<String, SurveyedKey<KeyRow>>,
    unique: BTreeMap<String, SurveyedKey<Option<u64>>>,
    /// Row in the index of expiries for each row of `once`.
    expiries: BTreeMap<String, String>,
}

/// Row of a key as it is stored, and as it follows from the jobs.
#[derive(Default)]
struct SurveyedKey<T> {
    stored: T,
    derived: T,
}

impl RebuildOperation {
    /// Resets the counts and the cursors, which the survey sets again.
    pub(super) fn begin(record: &mut QueueRecord) -> Self {
        record.counts.clear();
        record.retries = RetryCount::default();
        record.bytes = 0;
        record.first_row = 0;
        record.next_delayed = None;
        record.next_expiry = None;
        indexing::reset(record);
        senders::reset(record);

        // A read needs a prefix, and the letters also cover the tables of later releases.
        let prefixes = ('a'..='z').map(String::from).collect();
        let stage = RebuildStage::Survey { prefixes, from: None };
        Self { survey: QueueSurvey::default(), deleted: 0, stage }
    }

    fn reply(&self, txn: &mut QueueTxn) -> RebuildReply {
        // The warning stays if the operator's node does not get to the end.
        let has_more = !txn.has_capacity();
        if !has_more {
            txn.record.undecodable_rows.clear();
        }
        RebuildReply { deleted: self.deleted, has_more }
    }
}

impl OwnerStep for RebuildOperation {
    /// Next page of the survey; `None` after the last one.
    type Read = Option<RowPage>;
    type Reply = RebuildReply;

    fn read(&self, txn: &TxnReader<'_>) -> Result<Option<RowPage>, StepStop> {
        let RebuildStage::Survey { prefixes, from } = &self.stage else { return Ok(None) };
        let Some(prefix) = prefixes.front() else { return Ok(None) };
        txn.page(TableRange::new(prefix, from.as_ref().unwrap_or(prefix), PAGE_ROWS)).map(Some)
    }

    /// Does one step of the current stage: surveys a page, deletes the undecodable rows, or corrects rows of keys.
    fn change(
        &mut self,
        txn: &mut QueueTxn,
        page: Option<RowPage>,
    ) -> Result<StepProgress<RebuildReply>, Error> {
        match &mut self.stage {
            RebuildStage::Survey { prefixes, from } => match page {
                Some(page) => {
                    self.survey.add_page(&mut txn.record, &page);
                    *from = rows::after_page(&page);
                    if from.is_none() {
                        prefixes.pop_front();
                    }
                }
                None => self.stage = RebuildStage::Delete,
            },
            RebuildStage::Delete => {
                self.deleted = self.survey.delete_undecodable(txn);
                // The window may have passed over rows that only this release can decode.
                txn.window = ReadyWindow::default();
                txn.flush();
                self.stage = RebuildStage::CorrectUnique;
            }
            RebuildStage::CorrectUnique => {
                for (key, SurveyedKey { stored, derived }) in mem::take(&mut self.survey.unique) {
                    if stored != derived && txn.has_capacity() {
                        txn.set_row(rows::unique(&key), derived.as_ref().map(encode));
                    }
                }
                self.stage = RebuildStage::CorrectKeys;
            }
            RebuildStage::CorrectKeys => {
                let Some((key, row)) = self.survey.keys.pop_first() else {
                    // The index begins with the rest of the commit. The timer completes it.
                    txn.follow_up(PagePass::BuildIndex);
                    return Ok(StepProgress::Done(self.reply(txn)));
                };
                correct_key(txn, key, row);
            }
        }
        Ok(StepProgress::Continue)
    }
}

impl QueueSurvey {
    fn add_page(&mut self, record: &mut QueueRecord, page: &RowPage) {
        for (row, value) in &page.rows {
            if self.add_row(record, row, value).is_none() {
                self.undecodable.insert(row.clone());
            }
        }
    }

    /// Counts a row. Returns `None` if the row cannot be decoded, or its table is unknown.
    fn add_row(&mut self, record: &mut QueueRecord, row: &str, value: &[u8]) -> Option<()> {
        if let Some(key) = row.strip_prefix(rows::KEY) {
            let stored = KeyRow::decode(row, value).ok()?;
            self.keys.entry(key.to_owned()).or_default().stored = stored;
        } else if let Some(key) = row.strip_prefix(rows::UNIQUE) {
            let stored = decode(row, value).ok()?;
            self.unique.entry(key.to_owned()).or_default().stored = Some(stored);
        } else if row.starts_with(rows::ONCE) {
            decode::<JobOnceRow>(row, value).ok()?;
        } else if row.starts_with(rows::EXPIRY) {
            // The row counts before its value is checked, because an undecodable one stays, and only loses its digest.
            lower_to(&mut record.next_expiry, row);
            self.expiries.insert(rows::once_of_expiry(row), row.to_owned());
            JobDigest::decode(row, value).ok()?;
        } else if row.starts_with(rows::RESULT) {
            // The pass that builds the index counts the results.
            decode_jobs(row, value).ok()?;
        } else if !row.starts_with(rows::INDEX) {
            // Only rows of jobs are left. The pages of the index need no check, because all are built again.
            let state = rows::state_of(row)?;
            if state == JobState::Ready {
                let number = rows::number_of(row);
                // `end_row` has to be behind each ready row, which such a number makes impossible.
                if !sections::is_valid(number) {
                    return None;
                }
                record.end_row = sections::end_after(record.end_row, number);
            }
            for job in decode_jobs(row, value).ok()? {
                count_job(record, state, row, &job);
                self.add_keys(state, row, job);
            }
        }
        Some(())
    }

    fn add_keys(&mut self, state: JobState, row: &str, job: JobEntry) {
        if state == JobState::Dead {
            return;
        }
        if let Some(key) = job.unique {
            self.unique.entry(key).or_default().derived = Some(job.id);
        }

        let Some(key) = job.key else { return };
        let derived = &mut self.keys.entry(key).or_default().derived;
        if state != JobState::Blocked {
            derived.active += 1;
            derived.latest = Some(ActiveJob { job: job.id, priority: job.priority });
        } else if let Some(number) = rows::blocked_number(row) {
            // The rows of a key are read in the order of their numbers.
            if derived.first == derived.end {
                derived.first = number;
            }
            derived.end = number.saturating_add(1);
            derived.note_blocked(number, job.priority);
        }
    }

    /// Deletes as many undecodable rows as the commit takes, and returns their number.
    fn delete_undecodable(&self, txn: &mut QueueTxn) -> u64 {
        let mut deleted = 0;
        for row in &self.undecodable {
            if !txn.has_capacity() {
                break;
            }
            tracing::info!(queue = txn.name(), row, "deleting an undecodable row of a queue");
            deleted += 1;

            // A row of the index only loses its digest, because its key of `once` still has to expire.
            txn.set_row(row.clone(), row.starts_with(rows::EXPIRY).then(Bytes::new));
            // The expiry of a deleted key would end the next use of that key too early.
            if let Some(expiry) = self.expiries.get(row) {
                txn.set_row(expiry.clone(), None);
            }
        }
        deleted
    }
}

fn correct_key(txn: &mut QueueTxn, key: String, surveyed: SurveyedKey<KeyRow>) {
    let SurveyedKey { stored, derived } = surveyed;

    // The stored range may be wider, because an operator can delete blocked jobs.
    let covers_blocked = derived.first == derived.end
        || (stored.first <= derived.first && derived.end <= stored.end);
    let is_right = covers_blocked && stored.active == derived.active && stored.active > 0;
    if !is_right && txn.has_capacity() {
        let row = KeyRow { unknown: stored.unknown, ..derived };
        if !row.high.is_empty() {
            inheritance::raise_for(txn, &row, Priority::High);
        } else if !row.normal.is_empty() {
            inheritance::raise_for(txn, &row, Priority::Normal);
        }
        txn.follow_up(UnblockJobs { key, row, active_max: 1 });
    }
}

fn count_job(record: &mut QueueRecord, state: JobState, row: &str, job: &JobEntry) {
    record.count(state, 1);
    record.retries.add(row, job, 1);
    record.bytes += job.len() as u64;
    record.last_id = record.last_id.max(job.order());
    if state == JobState::Delayed {
        lower_to(&mut record.next_delayed, row);
    }
}
