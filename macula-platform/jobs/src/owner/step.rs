//! Steps of a request. A step first reads, and then changes.
//!
//! The read phase stops at a row that the owner lacks, and runs again once the row has arrived. It has only shared references to
//! the transaction and to its own progress, so a second run finds what the first one has found. The change phase runs once.
//! That phase has no access to stored rows, and its error type cannot ask for any.

use std::cell::{Cell, RefCell};
use std::ops::Deref;

use bytes::Bytes;
use macula_platform_entity::{Error, RowPage};

use super::cache::KeyRowCache;
use super::txn::{FoundJob, JobPlace, QueueTxn, RowDecoder};
use super::view::{QueueRows, TableRange};
use crate::rows::{self, INDEX, JobEntry, decode_jobs};
use crate::status::JobState;

/// Work that proceeds in steps, and keeps its progress between them.
pub(super) trait OwnerStep {
    /// Findings of the read phase, from which the change follows.
    type Read;
    type Reply;

    fn read(&self, txn: &TxnReader<'_>) -> Result<Self::Read, StepStop>;

    /// Applies the findings. An error ends the whole request without any write.
    fn change(
        &mut self,
        txn: &mut QueueTxn,
        read: Self::Read,
    ) -> Result<StepProgress<Self::Reply>, Error>;
}

/// State of some work after one of its steps.
#[must_use]
pub(super) enum StepProgress<T> {
    Continue,
    Done(T),
}

/// Reason why a read phase has not come to its end.
pub(super) enum StepStop {
    MissingRows(Vec<String>),
    MissingPage(TableRange),
    /// The phase runs again after a preparation.
    Unprepared(ReadPreparation),
    /// The phase runs again at the timeout of the owner.
    Paused,
    /// The whole request has failed.
    Failed(Error),
}

/// Change of the owner's own bookkeeping that a read needs first.
#[derive(Clone, Copy)]
pub(super) enum ReadPreparation {
    Flush,
    ResetIndex,
    SearchUnindexed,
}

/// Result of reading a row.
pub(super) enum QueueRow<T> {
    Found(T),
    Absent,
    Undecodable,
}

/// Transaction with the stored rows that it has read. Only this type gives a step its phases.
pub(super) struct StepRunner {
    txn: QueueTxn,
    read: QueueRows,
    /// Rows that earlier requests have written.
    cache: KeyRowCache,
    /// Page for which the current step has stopped.
    page: Option<RowPage>,
}

/// Transaction as a read phase sees it: its own writes hide the stored values.
pub(super) struct TxnReader<'a> {
    txn: &'a QueueTxn,
    read: &'a QueueRows,
    cache: &'a KeyRowCache,
    page: Cell<Option<RowPage>>,
    has_taken_page: Cell<bool>,
    /// Rows that the record has to name if the phase comes to its end.
    undecodable: RefCell<Vec<(String, Error)>>,
}

impl<T> StepProgress<T> {
    pub(super) fn map<U>(self, map: impl FnOnce(T) -> U) -> StepProgress<U> {
        match self {
            Self::Continue => StepProgress::Continue,
            Self::Done(reply) => StepProgress::Done(map(reply)),
        }
    }
}

impl From<Error> for StepStop {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl<T: Default> QueueRow<T> {
    /// Returns the value that a request may change and write back; `None` if the row is undecodable.
    pub(super) fn writable(self) -> Option<T> {
        match self {
            Self::Found(value) => Some(value),
            Self::Absent => Some(T::default()),
            Self::Undecodable => None,
        }
    }
}

impl StepRunner {
    pub(super) const fn new(txn: QueueTxn, cache: KeyRowCache) -> Self {
        Self { txn, read: QueueRows::new(), cache, page: None }
    }

    /// Does the next step of some work.
    pub(super) fn run<S: OwnerStep>(
        &mut self,
        work: &mut S,
    ) -> Result<StepProgress<S::Reply>, StepStop> {
        let read = self.query(|txn| work.read(txn))?;
        Ok(work.change(&mut self.txn, read)?)
    }

    /// Does a step that has only a read phase.
    pub(super) fn query<T>(
        &mut self,
        read: impl Fn(&TxnReader<'_>) -> Result<T, StepStop>,
    ) -> Result<T, StepStop> {
        let reader = TxnReader {
            txn: &self.txn,
            read: &self.read,
            cache: &self.cache,
            page: Cell::new(self.page.take()),
            has_taken_page: Cell::new(false),
            undecodable: RefCell::default(),
        };
        let found = read(&reader)?;

        let TxnReader { page, undecodable, .. } = reader;
        debug_assert!(page.into_inner().is_none(), "a step has not taken the page it asked for");
        for (key, error) in undecodable.into_inner() {
            self.txn.name_undecodable(&key, &error);
        }
        Ok(found)
    }

    /// Returns the transaction for a step that has only a change phase.
    pub(super) const fn change(&mut self) -> &mut QueueTxn {
        &mut self.txn
    }

    pub(super) const fn writes(&self) -> &QueueRows {
        self.txn.writes()
    }

    pub(super) fn add_rows(&mut self, rows: QueueRows) {
        for (key, value) in rows {
            // The pages of the index outlast the request.
            if key.starts_with(INDEX) {
                let page = rows::number_of(&key);
                self.txn.record.index.cached.insert(page, value.unwrap_or_default());
            } else {
                self.read.insert(key, value);
            }
        }
    }

    pub(super) fn add_page(&mut self, page: RowPage) {
        self.page = Some(page);
    }

    pub(super) fn finish(self) -> (QueueTxn, KeyRowCache) {
        (self.txn, self.cache)
    }
}

impl Deref for TxnReader<'_> {
    type Target = QueueTxn;

    fn deref(&self) -> &QueueTxn {
        self.txn
    }
}

impl TxnReader<'_> {
    pub(super) fn value(&self, key: &str) -> Result<Option<Bytes>, StepStop> {
        self.known(key).cloned().ok_or_else(|| StepStop::MissingRows(vec![key.to_owned()]))
    }

    pub(super) fn get<T>(
        &self,
        key: &str,
        decoder: RowDecoder<T>,
    ) -> Result<QueueRow<T>, StepStop> {
        let Some(value) = self.value(key)? else { return Ok(QueueRow::Absent) };
        Ok(self.decode(key, &value, decoder).map_or(QueueRow::Undecodable, QueueRow::Found))
    }

    /// Decodes a row, or has it named for the operator.
    pub(super) fn decode<T>(&self, key: &str, value: &[u8], decoder: RowDecoder<T>) -> Option<T> {
        match decoder(key, value) {
            Ok(decoded) => Some(decoded),
            Err(error) => {
                self.undecodable.borrow_mut().push((key.to_owned(), error));
                None
            }
        }
    }

    /// Asks for several rows at once, so that they take one round trip.
    pub(super) fn prefetch(&self, keys: impl IntoIterator<Item = String>) -> Result<(), StepStop> {
        let unknown = Vec::from_iter(keys.into_iter().filter(|key| self.known(key).is_none()));
        if unknown.is_empty() { Ok(()) } else { Err(StepStop::MissingRows(unknown)) }
    }

    /// Returns a page. Only the last page of a table can be empty.
    ///
    /// Pages are not kept, because a rebuild reads them all. So a step reads one page at most, and after its single rows.
    pub(super) fn page(&self, range: TableRange) -> Result<RowPage, StepStop> {
        let has_taken_page = self.has_taken_page.replace(true);
        debug_assert!(!has_taken_page, "a step has asked for a second page");
        self.page.take().ok_or(StepStop::MissingPage(range))
    }

    /// Ensures that all ready jobs are in rows, so that a page shows them.
    pub(super) fn require_flush(&self) -> Result<(), StepStop> {
        if self.window.unwritten_rows() > 0 {
            return Err(StepStop::Unprepared(ReadPreparation::Flush));
        }
        Ok(())
    }

    /// Finds a job in a row of any table of jobs; `None` also if that row is undecodable.
    pub(super) fn find_job(&self, key: &str, id: u64) -> Result<Option<FoundJob>, StepStop> {
        let Some(state) = rows::state_of(key) else { return Ok(None) };

        // The window is newer than the stored form of its rows, and only it knows the claims.
        let row = rows::number_of(key);
        if state == JobState::Ready && self.window.covers(row) {
            let found = |job: &JobEntry| FoundJob::new(job.clone(), JobPlace::Window(row));
            return Ok(self.window.find(row, id).map(found));
        }

        let QueueRow::Found(jobs) = self.get(key, decode_jobs)? else { return Ok(None) };
        let Some(job) = jobs.iter().find(|job| job.id == id).cloned() else { return Ok(None) };
        Ok(Some(FoundJob::new(job, JobPlace::Stored { state, key: key.to_owned(), jobs })))
    }

    fn known(&self, key: &str) -> Option<&Option<Bytes>> {
        self.txn.writes().get(key).or_else(|| self.read.get(key)).or_else(|| self.cache.get(key))
    }
}
