//! Comparison of a queue's record with its rows.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::program::Order;
use crate::JobState;
use crate::index::groups;
use crate::priority::Priority;
use crate::record::QueueRecord;
use crate::rows::{self, JobEntry, KeyRow, decode};

pub(super) const RECORD: &str = "state/macula-jobs/tasks";
pub(super) const OWN_ROWS: &str = "due/macula-jobs/rows/tasks\t";

/// Returns an error with this text unless the condition holds.
macro_rules! require {
    ($holds:expr, $($text:tt)+) => {
        ($holds).then_some(()).ok_or_else(|| format!($($text)+))?
    };
}
pub(super) use require;

/// Content of the store.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    pub(super) record: QueueRecord,
    pub(super) rows: BTreeMap<String, Bytes>,
    pub(super) orders: Order,
    pub(super) messages: usize,
}

impl Snapshot {
    pub(super) fn new(all: BTreeMap<String, Bytes>) -> Self {
        let mut snapshot = Self::default();
        for (key, value) in all {
            snapshot.messages +=
                usize::from(key.starts_with("inbox/") || key.starts_with("outbox/"));
            if key == RECORD {
                snapshot.record = decode(&key, &value).unwrap();
            } else if let Some(key) = key.strip_prefix(OWN_ROWS) {
                snapshot.rows.insert(key.to_owned(), value);
            } else if key.starts_with("state/order/") {
                let Order { placed, reports } = decode(&key, &value).unwrap();
                snapshot.orders.placed.extend(placed);
                snapshot.orders.reports.extend(reports);
            }
        }
        snapshot
    }

    fn table(&self, table: &'static str) -> impl Iterator<Item = (&String, &Bytes)> {
        self.rows.iter().filter(move |(key, _)| key.starts_with(table))
    }

    pub(super) fn jobs(&self, table: &'static str) -> impl Iterator<Item = (&String, JobEntry)> {
        self.table(table).flat_map(|(key, value)| {
            decode::<Vec<JobEntry>>(key, value).unwrap().into_iter().map(move |job| (key, job))
        })
    }

    /// Checks that the counts, cursors and claims fit the rows, and that each row has a purpose.
    pub(super) fn audit(&self) -> Result<(), String> {
        let (record, mut ids, mut bytes) = (&self.record, BTreeSet::new(), 0);
        let (mut needed, mut active) = (BTreeSet::new(), BTreeMap::<_, usize>::new());
        for (state, table) in [
            (JobState::Ready, rows::READY),
            (JobState::Delayed, rows::DELAYED),
            (JobState::Blocked, rows::BLOCKED),
            (JobState::Dead, rows::DEAD),
        ] {
            let mut count = 0;
            for (key, job) in self.jobs(table) {
                require!(ids.insert(job.id), "the job {} is stored twice", job.id);
                require!(
                    job.order() <= record.last_id && record.last_id < rows::ENTITY_NUMBERS.start,
                    "{job:?} is out of order: {record:?}"
                );
                require!(
                    !job.is_cancelled || state == JobState::Ready,
                    "{key} has a cancelled job"
                );
                (count, bytes) = (count + 1, bytes + job.len() as u64);
                needed.extend(
                    job.unique.as_deref().map(rows::unique).into_iter().chain([key.clone()]),
                );
                if let Some(key) = job.key.filter(|_| state != JobState::Dead) {
                    *active.entry(rows::key_row(&key)).or_default() +=
                        usize::from(state != JobState::Blocked);
                }
            }
            require!(count == record.count_of(state), "{table} has {count} jobs: {record:?}");
        }
        require!(bytes == record.bytes, "the jobs have {bytes} bytes: {record:?}");
        for (key, count) in active {
            let turns = self.rows.get(&key).map(|row| decode::<KeyRow>(&key, row).unwrap());
            require!(
                count > 0 && turns.as_ref().is_some_and(|it| it.active == count),
                "{key} has {count} active jobs: {turns:?}"
            );
            needed.insert(key);
        }
        for (key, value) in self.table("once/") {
            let (_, until_ms): (u64, u64) = decode(key, value).unwrap();
            needed
                .extend([key.clone(), rows::expiry(until_ms, key.strip_prefix("once/").unwrap())]);
        }
        needed
            .extend(self.table(rows::INDEX).chain(self.table(rows::RESULT)).map(|it| it.0.clone()));
        self.audit_index()?;
        self.audit_senders()?;
        let wrong = &needed ^ &self.rows.keys().cloned().collect();
        require!(wrong.is_empty(), "rows are missing or left over: {wrong:?}");
        self.audit_retries()?;
        self.audit_positions()
    }

    fn audit_senders(&self) -> Result<(), String> {
        let stored = &self.record.senders;
        if stored.version != self.record.version || stored.cursor.is_some() {
            return Ok(());
        }

        let mut all = stored.clone();
        for table in rows::JOB_TABLES.map(|(_, table)| table).into_iter().chain([rows::RESULT]) {
            for entity in self.jobs(table).filter_map(|(_, job)| job.entity().cloned()) {
                all.insert("tasks", &entity);
            }
        }
        require!(all == *stored, "the jobs are of {all:?}: {stored:?}");
        Ok(())
    }

    /// Checks that the index names the row of each job and result, and that the timer finds the results.
    fn audit_index(&self) -> Result<(), String> {
        let QueueRecord { index, retention, version, timer_ms, .. } = &self.record;
        let mut actual = BTreeMap::new();
        for table in rows::JOB_TABLES.map(|it| it.1).into_iter().chain([rows::RESULT]) {
            for (key, job) in self.jobs(table) {
                let other = actual.insert(job.id, Bytes::from(key.clone()));
                require!(other.is_none(), "the job {} is in {key} and in {other:?}", job.id);
            }
        }
        require!(!index.has_work() || timer_ms.is_some(), "no timer completes {index:?}");
        if index.version != *version || index.is_stale() {
            return Ok(());
        }

        let mut indexed = BTreeMap::new();
        let number = |page: u64, slot: &u8| (page << 8) | u64::from(*slot);
        for (key, value) in self.table(rows::INDEX) {
            let page = rows::number_of(key);
            require!(page < index.end_page && !value.is_empty(), "{key} is left over");
            for group in groups(value).unwrap() {
                let row = Bytes::copy_from_slice(group.row);
                indexed.extend(group.slots.iter().map(|slot| (number(page, slot), row.clone())));
            }
        }
        for (page, changes) in &index.changes {
            indexed.extend(changes.iter().map(|(slot, row)| (number(*page, slot), row.clone())));
        }
        indexed.retain(|_, row| !row.is_empty());
        let wrong = indexed.iter().find(|(job, row)| actual.get(*job) != Some(*row));
        require!(wrong.is_none(), "the index has the wrong entry {wrong:?}");
        if index.cursor.is_some() {
            return Ok(());
        }

        let missing = actual.iter().find(|(job, _)| !indexed.contains_key(*job));
        require!(missing.is_none(), "the index lacks {missing:?}");
        let len: usize = self.table(rows::RESULT).map(|(_, value)| value.len()).sum();
        require!(len as u64 == retention.results_len, "results have {len} bytes: {retention:?}");
        if let Some((first, _)) = self.table(rows::RESULT).next() {
            let is_found = retention.next_result.as_ref().is_some_and(|it| it <= first);
            require!(is_found && timer_ms.is_some(), "no timer finds {first}: {retention:?}");
        }
        Ok(())
    }

    fn audit_retries(&self) -> Result<(), String> {
        let retries = &self.record.retries;
        let is_counted = |row: &String| retries.cursor.as_ref().is_none_or(|cursor| row < cursor);
        let jobs =
            self.jobs(rows::DELAYED).filter(|(row, job)| is_counted(row) && job.has_failed());
        let count = jobs.count() as u64;
        require!(count == retries.count, "{count} jobs wait for a retry: {retries:?}");
        Ok(())
    }

    fn audit_positions(&self) -> Result<(), String> {
        let record = &self.record;
        for (table, cursor) in
            [(rows::DELAYED, &record.next_delayed), (rows::EXPIRY, &record.next_expiry)]
        {
            let Some((first, _)) = self.table(table).next() else { continue };
            require!(
                cursor.as_ref().is_some_and(|it| it <= first) && record.timer_ms.is_some(),
                "no timer finds {first}: {record:?}"
            );
        }
        require!(
            record.outranked.is_empty() || record.timer_ms.is_some(),
            "no timer raises the outranked jobs: {record:?}"
        );
        for (key, job) in self.jobs(rows::READY) {
            let priority = match rows::number_of(key) >> 60 {
                1 => Priority::High,
                2 => Priority::Low,
                _ => Priority::Normal,
            };
            require!(job.priority == priority, "{key} has a job of another priority: {job:?}");
        }
        let mut ready: BTreeSet<_> =
            self.jobs(rows::READY).map(|(key, job)| (rows::number_of(key), job.id)).collect();
        require!(
            ready.iter().all(|(row, _)| (record.first_row..record.end_row).contains(row)),
            "no read finds all of {ready:?}: {record:?}"
        );
        for claim in record.workers.values().flat_map(|worker| &worker.claims) {
            require!(ready.remove(&(claim.row, claim.job)), "{claim:?} has no job of its own");
        }
        require!(ready.is_empty() == record.ready_since_ms.is_none(), "{ready:?} wait: {record:?}");
        Ok(())
    }
}
