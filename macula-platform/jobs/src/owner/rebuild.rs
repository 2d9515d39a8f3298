//! Rebuild of a queue from the rows that can be decoded.
//!
//! An undecodable row does not tell how many jobs it had, or which keys they held. So the rebuild derives the counts, the
//! cursors and the rows of the keys from all other jobs. One commit takes a limited number of rows. Each request therefore
//! reads the whole queue and corrects as much as fits, and the operator's node repeats it until nothing is left.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use macula_platform_entity::Error;

use super::lifecycle::give_turns;
use super::txn::{QueueTxn, ReadyWindow, lower_to};
use crate::record::QueueRecord;
use crate::rows::{self, JobDigest, JobEntry, KeyTurns, decode, decode_jobs, encode};
use crate::status::JobState;
use crate::wire::RebuildReply;

/// Number of rows that are read at a time.
const PAGE_ROWS: usize = 256;

/// Content of a queue beside its counts.
#[derive(Default)]
struct QueueSurvey {
    undecodable: BTreeSet<String>,
    turns: BTreeMap<String, SurveyedKey<KeyTurns>>,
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

pub(super) async fn rebuild(txn: &mut QueueTxn) -> Result<RebuildReply, Error> {
    let survey = QueueSurvey::read(txn).await?;
    let deleted = survey.delete_undecodable(txn);

    // The window may have passed over rows that only this release can decode.
    txn.window = ReadyWindow::default();
    txn.load().await?;
    survey.correct_keys(txn).await?;

    // The warning stays if the operator's node does not get to the end.
    let has_more = !txn.has_capacity();
    if !has_more {
        txn.record.undecodable_rows.clear();
    }
    Ok(RebuildReply { deleted, has_more })
}

impl QueueSurvey {
    /// Reads all rows, and sets the counts and the cursors of the record.
    async fn read(txn: &mut QueueTxn) -> Result<Self, Error> {
        let record = &mut txn.record;
        record.counts.clear();
        record.bytes = 0;
        record.first_row = 0;
        record.next_delayed = None;
        record.next_expiry = None;

        // A read needs a prefix, and the letters also cover the tables of later releases.
        let mut survey = Self::default();
        for prefix in ('a'..='z').map(String::from) {
            let mut from = prefix.clone();
            loop {
                let page = txn.rows.range(&prefix, &from, PAGE_ROWS).await?;
                for (row, value) in &page.rows {
                    if survey.add_row(record, row, value).is_none() {
                        survey.undecodable.insert(row.clone());
                    }
                }
                match page.rows.last() {
                    Some((last, _)) if page.has_more => from = rows::after(last),
                    _ => break,
                }
            }
        }
        Ok(survey)
    }

    /// Counts a row. Returns `None` if the row cannot be decoded, or its table is unknown.
    fn add_row(&mut self, record: &mut QueueRecord, row: &str, value: &[u8]) -> Option<()> {
        if let Some(key) = row.strip_prefix(rows::TURNS) {
            let stored = KeyTurns::decode(row, value).ok()?;
            self.turns.entry(key.to_owned()).or_default().stored = stored;
        } else if let Some(key) = row.strip_prefix(rows::UNIQUE) {
            let stored = decode(row, value).ok()?;
            self.unique.entry(key.to_owned()).or_default().stored = Some(stored);
        } else if row.starts_with(rows::ONCE) {
            decode::<(u64, u64)>(row, value).ok()?;
        } else if row.starts_with(rows::EXPIRY) {
            lower_to(&mut record.next_expiry, row);
            self.expiries.insert(rows::once_of_expiry(row), row.to_owned());
            JobDigest::decode(row, value).ok()?;
        } else {
            let (state, _) = rows::JOB_TABLES.into_iter().find(|(_, it)| row.starts_with(it))?;
            if state == JobState::Ready {
                record.end_row = record.end_row.max(rows::number_of(row).checked_add(1)?);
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
        let turns = &mut self.turns.entry(key).or_default().derived;
        if state != JobState::Blocked {
            turns.active += 1;
        } else if let Some(number) = rows::blocked_number(row) {
            // The rows of a key are read in the order of their numbers.
            if turns.first == turns.end {
                turns.first = number;
            }
            turns.end = number.saturating_add(1);
        }
    }

    /// Deletes as many undecodable rows as the commit takes, and returns their number.
    fn delete_undecodable(&self, txn: &mut QueueTxn) -> u64 {
        let mut deleted = 0;
        for row in &self.undecodable {
            if !txn.has_capacity() {
                break;
            }
            tracing::info!(queue = txn.name, row, "deleting an undecodable row of a queue");
            deleted += 1;

            // A row of the index only loses its digest, because its key of `once` still has to expire.
            txn.rows.set(row.clone(), row.starts_with(rows::EXPIRY).then(Bytes::new));
            // The expiry of a deleted key would end the next use of that key too early.
            if let Some(expiry) = self.expiries.get(row) {
                txn.rows.set(expiry.clone(), None);
            }
        }
        deleted
    }

    /// Corrects as many keys as the commit takes. If it takes any, no undecodable row is left.
    async fn correct_keys(self, txn: &mut QueueTxn) -> Result<(), Error> {
        for (key, SurveyedKey { stored, derived }) in self.unique {
            if stored != derived && txn.has_capacity() {
                txn.rows.set(rows::unique(&key), derived.as_ref().map(encode));
            }
        }

        for (key, SurveyedKey { stored, derived }) in self.turns {
            // The stored range may be wider, because an operator can delete blocked jobs.
            let covers_blocked = derived.first == derived.end
                || (stored.first <= derived.first && derived.end <= stored.end);
            let is_right = covers_blocked && stored.active == derived.active && stored.active > 0;
            if !is_right && txn.has_capacity() {
                give_turns(txn, &key, KeyTurns { unknown: stored.unknown, ..derived }, 1).await?;
            }
        }
        Ok(())
    }
}

fn count_job(record: &mut QueueRecord, state: JobState, row: &str, job: &JobEntry) {
    record.count(state, 1);
    record.bytes += job.len() as u64;
    record.last_id = record.last_id.max(job.id);
    if state == JobState::Delayed {
        lower_to(&mut record.next_delayed, row);
    }
}
