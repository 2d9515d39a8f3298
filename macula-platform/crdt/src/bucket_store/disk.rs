//! Persistent storage of buckets: one file for all, in which each row has a checksum.
//!
//! Writes of several buckets that arrive while the file is busy are committed together.

use std::collections::VecDeque;
use std::sync::Arc;

use macula_platform_storage::checksummed::{open_bytes, seal_bytes};
use macula_platform_storage::media::{DatabaseFile, FileStorage, Pause, StoreError};
use parking_lot::Mutex;
use redb::{ReadTransaction, ReadableTable as _, TableDefinition, TableError, WriteTransaction};

use crate::replication::{BucketWriteBatch, Checkpoint, SavedBucket};

/// The name of the file.
const FILE: &str = "crdt.redb";

type BucketRow<'a> = TableDefinition<'a, (&'static str, &'static str), &'static [u8]>;

/// States, by bucket and key.
const ROWS: BucketRow<'_> = TableDefinition::new("rows");

/// Other data of a bucket, by name.
const METADATA: BucketRow<'_> = TableDefinition::new("facts");

/// Changes since the last checkpoint, by bucket and number.
const LOG: TableDefinition<'_, (&str, u64), &[u8]> = TableDefinition::new("log");

const GROUP: &str = "group";
const CONTEXT: &str = "context";

/// Callback that receives the result of a write.
pub(super) type WriteCallback = Box<dyn FnOnce(Result<u64, Arc<StoreError>>) + Send>;

struct BucketWrite {
    bucket: Arc<str>,
    /// Batch to write, or `None` to delete all data of the bucket.
    batch: Option<BucketWriteBatch>,
    on_written: WriteCallback,
}

/// Open file of the durable buckets. Clones share it.
#[derive(Clone)]
pub(super) struct BucketFile(Arc<Inner>);

struct Inner {
    store: DatabaseFile,
    queue: Mutex<BucketWriteQueue>,
}

#[derive(Default)]
struct BucketWriteQueue {
    jobs: VecDeque<BucketWrite>,
    is_busy: bool,
    /// Error of the write after which no further one is made.
    failure: Option<String>,
    /// Reason why writes are suspended, if the disk is full.
    full_reason: Option<Arc<str>>,
}

/// Free space in bytes that is required before writes to a full disk resume.
const FREE_LEN_MIN: usize = 1 << 20;

/// Returns the bytes that the checksum of a row covers besides its body.
fn checked_key(table: &str, bucket: &str, key: &[u8]) -> Vec<u8> {
    let len = u32::try_from(bucket.len()).unwrap_or(u32::MAX);
    [table.as_bytes(), &len.to_be_bytes(), bucket.as_bytes(), key].concat()
}

impl BucketFile {
    /// Opens the file, and verifies all of its pages.
    pub(super) fn open(storage: &dyn FileStorage) -> Result<Self, StoreError> {
        let store = DatabaseFile::open(storage, FILE)?;
        // Only a new file is written, so existing data can be read from a full disk.
        let is_new = store.read(|read| match read.open_table(METADATA) {
            Ok(_) => Ok(false),
            Err(TableError::TableDoesNotExist(_)) => Ok(true),
            Err(error) => Err(error.into()),
        })?;

        if is_new {
            store.write(create_tables)?;
        }
        Ok(Self(Arc::new(Inner { store, queue: Mutex::default() })))
    }

    /// Returns all data of a bucket.
    pub(super) fn load(&self, bucket: &str) -> Result<SavedBucket, StoreError> {
        self.0.store.read(|read| read_bucket(read, bucket))
    }

    /// Writes the file again if the next start would not find it.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        self.0.store.check()
    }

    /// Returns the buckets that have data.
    pub(super) fn buckets(&self) -> Result<Vec<Arc<str>>, StoreError> {
        self.0.store.read(stored_buckets)
    }

    /// Queues a batch for writing, or without one the deletion of all data of a bucket. Must be called within a Tokio
    /// runtime.
    pub(super) fn submit(
        &self,
        bucket: &Arc<str>,
        batch: Option<BucketWriteBatch>,
        on_written: WriteCallback,
    ) {
        let mut queue = self.0.queue.lock();
        queue.jobs.push_back(BucketWrite { bucket: Arc::clone(bucket), batch, on_written });
        let was_busy = std::mem::replace(&mut queue.is_busy, true);
        drop(queue);
        if !was_busy {
            tokio::spawn(self.clone().run());
        }
    }

    /// Returns the reason why writes fail until a restart.
    pub(super) fn failure(&self) -> Option<String> {
        self.0.queue.lock().failure.clone()
    }

    /// Returns the reason why writes are suspended, if the disk is full.
    pub(super) fn full_reason(&self) -> Option<Arc<str>> {
        self.0.queue.lock().full_reason.clone()
    }

    /// Writes until the queue is empty. Retries a full disk until it has space.
    async fn run(self) {
        let mut pause = Pause::default();
        loop {
            let disk = self.clone();
            // A panic drops the callbacks, which the waiting callers treat as a failure.
            let is_done = macula_core::threads::spawn_blocking(move || disk.write_queued()).await;
            if is_done.unwrap_or(true) {
                return;
            }
            pause.wait().await;
        }
    }

    /// Writes the queued jobs in groups until none is left. Returns `false` if the disk is full.
    fn write_queued(&self) -> bool {
        if self.full_reason().is_some() && self.0.store.probe(FREE_LEN_MIN).is_err() {
            return false;
        }

        loop {
            let (jobs, has_failed) = {
                let mut queue = self.0.queue.lock();
                if queue.jobs.is_empty() {
                    queue.is_busy = false;
                    return true;
                }
                (std::mem::take(&mut queue.jobs), queue.failure.is_some())
            };

            // After a failed write, the content of the file is unknown.
            let written = if has_failed {
                Err(StoreError::Failed { file: FILE })
            } else {
                self.0.store.write(|write| jobs.iter().try_for_each(|job| write_job(write, job)))
            };
            if let Err(error) = &written
                && error.is_retryable()
            {
                self.wait_for_space(jobs, error);
                return false;
            }

            if let Err(error) = &written {
                tracing::error!(%error, "failed to write replicated data to disk");
                self.0.queue.lock().failure.get_or_insert_with(|| error.to_string());
            } else if self.0.queue.lock().full_reason.take().is_some() {
                tracing::info!("the disk takes writes again, wrote the waiting replicated data");
            }

            let error = written.err().map(Arc::new);
            for BucketWrite { batch, on_written, .. } in jobs {
                let ticket = batch.map_or(0, |batch| batch.ticket);
                on_written(error.clone().map_or(Ok(ticket), Err));
            }
        }
    }

    /// Queues jobs again, before those that came meanwhile. A job that is on disk already can be
    /// written again: its records are joined when they are read.
    fn wait_for_space(&self, mut jobs: VecDeque<BucketWrite>, error: &StoreError) {
        let mut queue = self.0.queue.lock();
        jobs.append(&mut queue.jobs);
        queue.jobs = jobs;
        if queue.full_reason.is_none() {
            tracing::error!(%error, "writes of replicated data wait until the disk takes them");
        }
        queue.full_reason = Some(error.to_string().into());
    }
}

fn create_tables(write: &WriteTransaction) -> Result<(), StoreError> {
    write.open_table(ROWS)?;
    write.open_table(METADATA)?;
    write.open_table(LOG)?;
    Ok(())
}

fn stored_buckets(read: &ReadTransaction) -> Result<Vec<Arc<str>>, StoreError> {
    let mut buckets: Vec<Arc<str>> = Vec::new();
    for row in read.open_table(METADATA)?.iter()? {
        let (at, _) = row?;
        let (bucket, _) = at.value();
        if buckets.last().is_none_or(|last| **last != *bucket) {
            buckets.push(bucket.into());
        }
    }
    Ok(buckets)
}

fn read_bucket(read: &ReadTransaction, bucket: &str) -> Result<SavedBucket, StoreError> {
    let verify = |table: &str, key: &[u8], row: &[u8]| {
        let what = format!("{table} of {bucket:?}, {}", String::from_utf8_lossy(key));
        open_bytes(&what, &checked_key(table, bucket, key), row).map(<[u8]>::to_vec)
    };

    let mut saved = SavedBucket::default();
    let metadata = read.open_table(METADATA)?;
    for (name, to) in [(GROUP, &mut saved.group), (CONTEXT, &mut saved.context)] {
        let row = metadata.get((bucket, name))?;
        *to = row.map(|row| verify("facts", name.as_bytes(), row.value())).transpose()?;
    }

    for row in read.open_table(ROWS)?.range((bucket, "")..(&*next_name(bucket), ""))? {
        let (at, row) = row?;
        let (_bucket, key) = at.value();
        saved.rows.push(verify("rows", key.as_bytes(), row.value())?);
    }

    for row in read.open_table(LOG)?.range((bucket, 0)..=(bucket, u64::MAX))? {
        let (at, row) = row?;
        let (_bucket, number) = at.value();
        saved.records.push(verify("log", &number.to_be_bytes(), row.value())?);
    }
    Ok(saved)
}

/// Returns the least name that sorts after that of a bucket.
fn next_name(bucket: &str) -> String {
    format!("{bucket}\0")
}

fn write_job(write: &WriteTransaction, job: &BucketWrite) -> Result<(), StoreError> {
    let bucket: &str = &job.bucket;
    let mut metadata = write.open_table(METADATA)?;
    let mut log = write.open_table(LOG)?;
    let records = (bucket, 0)..=(bucket, u64::MAX);

    let Some(batch) = &job.batch else {
        for name in [GROUP, CONTEXT] {
            metadata.remove((bucket, name))?;
        }
        log.retain_in(records, |_, _| false)?;
        return remove_states(write, bucket);
    };

    let mut put_metadata = |name: &str, body: &[u8]| {
        let row = seal_bytes(&checked_key("facts", bucket, name.as_bytes()), body);
        metadata.insert((bucket, name), row.as_slice()).map(drop)
    };
    if let Some(group) = &batch.group {
        put_metadata(GROUP, group)?;
    }
    if let Some(checkpoint) = &batch.checkpoint {
        put_metadata(CONTEXT, &checkpoint.context)?;
        log.retain_in(records.clone(), |_, _| false)?;
        put_states(write, bucket, checkpoint)?;
    }

    let last = log.range(records)?.next_back().transpose()?;
    let last = last.map_or(0, |(at, _)| at.value().1);
    for (number, record) in (last + 1..).zip(&batch.records) {
        let row = seal_bytes(&checked_key("log", bucket, &number.to_be_bytes()), record);
        log.insert((bucket, number), row.as_slice())?;
    }
    Ok(())
}

fn put_states(
    write: &WriteTransaction,
    bucket: &str,
    checkpoint: &Checkpoint,
) -> Result<(), StoreError> {
    if checkpoint.replaces_all {
        remove_states(write, bucket)?;
    }
    let mut rows = write.open_table(ROWS)?;
    for (key, row) in &checkpoint.rows {
        match row {
            Some(row) => {
                let row = seal_bytes(&checked_key("rows", bucket, key.as_bytes()), row);
                rows.insert((bucket, &**key), row.as_slice())?;
            }
            None => {
                rows.remove((bucket, &**key))?;
            }
        }
    }
    Ok(())
}

fn remove_states(write: &WriteTransaction, bucket: &str) -> Result<(), StoreError> {
    let mut rows = write.open_table(ROWS)?;
    let mut keys = Vec::new();
    for row in rows.range((bucket, "")..(&*next_name(bucket), ""))? {
        let (at, _) = row?;
        let (_bucket, key) = at.value();
        keys.push(key.to_owned());
    }
    for key in keys {
        rows.remove((bucket, key.as_str()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use macula_platform_storage::harness::faulty::Faulty;
    use tokio::sync::oneshot;

    use super::BucketFile;
    use crate::replication::BucketWriteBatch;
    use crate::tests::until;

    /// Writes a batch with one record, and returns the receiver of its result.
    fn submit(disk: &BucketFile, ticket: u64, len: usize) -> oneshot::Receiver<Option<u64>> {
        let records = vec![vec![7; len]];
        let batch = BucketWriteBatch { ticket, group: None, checkpoint: None, records };
        let (done, receiver) = oneshot::channel();
        let on_written = |result: Result<u64, _>| done.send(result.ok()).unwrap_or_default();
        disk.submit(&Arc::from("bucket"), Some(batch), Box::new(on_written));
        receiver
    }

    #[tokio::test(start_paused = true)]
    async fn disk_writes_queued_batches_once_space_is_free() {
        let storage = Faulty::new(1);
        let disk = BucketFile::open(&storage).unwrap();
        assert_eq!(submit(&disk, 1, 10).await.unwrap(), Some(1));
        storage.fill(true);
        let mut waiting = submit(&disk, 2, 8 << 20);
        until(async || disk.full_reason().is_some()).await;
        assert!(disk.full_reason().unwrap().contains("no space left on the device"));
        assert!(waiting.try_recv().is_err());
        assert_eq!(disk.load("bucket").unwrap().records.len(), 1);
        let last = submit(&disk, 3, 10);
        storage.fill(false);
        assert_eq!((waiting.await.unwrap(), last.await.unwrap()), (Some(2), Some(3)));
        assert_eq!(disk.full_reason(), None);
        assert_eq!(disk.load("bucket").unwrap().records.len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn checkpoint_removes_rows_of_its_own_bucket_only() {
        let disk = BucketFile::open(&Faulty::new(1)).unwrap();
        for (bucket, replaces_all, key, row, expected) in [
            ("b", false, "x", Some("9"), "9"),
            ("a", false, "x", Some("1"), "1"),
            ("a", false, "y", Some("2"), "12"),
            ("a", false, "x", None, "2"),
            ("a", true, "z", Some("3"), "3"),
            ("b", false, "y", None, "9"),
        ] {
            let rows = vec![(key.into(), row.map(Vec::from))];
            let checkpoint = Some(super::Checkpoint { replaces_all, rows, context: Vec::new() });
            let batch =
                BucketWriteBatch { ticket: 1, group: None, checkpoint, records: Vec::new() };
            let (done, written) = oneshot::channel();
            disk.submit(&bucket.into(), Some(batch), Box::new(|result| drop(done.send(result))));
            written.await.unwrap().unwrap();
            assert_eq!(disk.load(bucket).unwrap().rows.concat(), expected.as_bytes());
        }
    }
}
