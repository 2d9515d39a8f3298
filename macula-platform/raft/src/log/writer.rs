//! Writes the changes of a log to disk: together, and in order.
//!
//! The writer has a thread of its own, so a write wakes one thread on its way to the disk, and one on its way back.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use macula_platform_storage::media::{Pause, StoreError};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{mpsc, oneshot};

use super::record::LogRecord;
use super::segment::{ALLOCATION_LEN, FILE};
use super::shared::SharedLog;
use crate::{metrics, timer};

/// Name of the thread. Linux shows 15 bytes.
const THREAD_NAME: &str = "macula-raft-log";

/// Maximum number of writes that wait for the disk. Further ones wait for capacity.
pub(super) const WRITES_MAX: usize = 4_096;

/// Free space in bytes that a commit needs beside its entries.
const MARGIN_LEN: usize = ALLOCATION_LEN + (64 << 10);

/// Size of the entries in a commit in bytes, which the last write may exceed. Readers read whole commits.
const COMMIT_LEN: usize = 4 << 20;

/// Sender for the result of a write.
pub(super) type OnWritten = oneshot::Sender<Result<(), StoreError>>;

/// Write that waits for the disk.
pub(super) struct PendingLogWrite {
    /// Commit index that has changed since the previous write. It is only a hint, and needs no write of its own.
    pub(super) hint: Option<LogRecord>,
    pub(super) record: LogRecord,
    /// Channel for the result, if the caller waits.
    pub(super) done: Option<OnWritten>,
}

/// Place where the writer runs.
#[derive(Debug, Clone, Copy)]
enum WriterHost {
    /// A thread of its own, which may block.
    Thread,
    /// A task, on a runtime with one thread. The clock and the order of events of a simulation belong to that thread.
    Task,
}

impl WriterHost {
    /// Runs work that waits for the disk. Returns `None` after a panic.
    async fn block<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        match self {
            Self::Thread => catch_unwind(AssertUnwindSafe(work)).ok(),
            Self::Task => macula_core::threads::spawn_blocking(work).await.ok(),
        }
    }

    async fn sleep(self, delay: Duration) {
        match self {
            // The thread may outlast the runtime, and so its timers.
            Self::Thread => std::thread::sleep(delay),
            Self::Task => tokio::time::sleep(delay).await,
        }
    }
}

/// Starts the writer, which runs until the log is dropped.
pub(super) fn start(
    log: Arc<SharedLog>,
    writes: mpsc::Receiver<PendingLogWrite>,
) -> Result<(), StoreError> {
    let runtime = Handle::current();
    if runtime.runtime_flavor() == RuntimeFlavor::CurrentThread {
        runtime.spawn(run(WriterHost::Task, log, writes));
        return Ok(());
    }

    // The thread would keep the locks of the files beyond the end of the runtime, so a task of the runtime closes them.
    let mut closer = LogCloser(Arc::downgrade(&log));
    let (running, ended) = oneshot::channel::<()>();
    runtime.spawn(async move {
        ended.await.ok();
        closer.disarm();
    });

    let write = move || {
        let _running = running;
        runtime.block_on(run(WriterHost::Thread, log, writes));
    };
    match std::thread::Builder::new().name(THREAD_NAME.to_owned()).spawn(write) {
        Ok(_detached) => Ok(()),
        Err(error) => {
            Err(StoreError::Io { file: FILE, why: format!("cannot start its thread: {error}") })
        }
    }
}

/// Closes the files of a log when it is dropped.
struct LogCloser(Weak<SharedLog>);

impl LogCloser {
    fn disarm(&mut self) {
        self.0 = Weak::new();
    }
}

impl Drop for LogCloser {
    fn drop(&mut self) {
        if let Some(log) = self.0.upgrade() {
            log.give_up();
            log.close();
        }
    }
}

/// Returns the records of a batch, in their order.
fn records(batch: &[PendingLogWrite]) -> impl Iterator<Item = &LogRecord> + Clone {
    batch.iter().flat_map(|write| write.hint.iter().chain([&write.record]))
}

/// Writes until the log is dropped. Waits while the disk is full. After any other failure, the content of the file
/// is unknown, and nothing more is written.
async fn run(host: WriterHost, log: Arc<SharedLog>, mut writes: mpsc::Receiver<PendingLogWrite>) {
    let commit_writes = ::metrics::histogram!(metrics::COMMIT_WRITES);
    let commit_time = ::metrics::histogram!(metrics::COMMIT);

    let mut received = Vec::new();
    let mut batch = Vec::new();
    let mut has_failed = false;
    while !received.is_empty() || writes.recv_many(&mut received, WRITES_MAX).await > 0 {
        let count = batch_count(&received);
        batch.extend(received.drain(..count));

        if !has_failed {
            let began = timer::now();
            commit_writes.record(macula_core::metrics::real(batch.len() as u64));
            let committed;
            (batch, committed) = commit(host, &log, batch, &writes).await;
            commit_time.record(timer::now() - began);
            match committed {
                Ok(()) => log.on_written(batch.iter().map(|write| &write.record)),
                Err(error) => {
                    tracing::error!(%error, "failed to write the Raft log");
                    has_failed = true;
                    log.on_failed();
                }
            }
        }

        for done in batch.drain(..).filter_map(|write| write.done) {
            let result = if has_failed { Err(StoreError::Failed { file: FILE }) } else { Ok(()) };
            // The caller may have stopped waiting.
            drop(done.send(result));
        }
    }
}

/// Returns how many of the waiting writes go into the next commit: the first in any case.
fn batch_count(waiting: &[PendingLogWrite]) -> usize {
    let mut len = 0;
    let taken = waiting.iter().take_while(|write| {
        let has_capacity = len < COMMIT_LEN;
        len += write.record.len();
        has_capacity
    });
    taken.count()
}

/// Writes a batch to disk, all or nothing, and returns it. Retries while the disk is full or the files are displaced: repeating a write does
/// no harm.
async fn commit(
    host: WriterHost,
    log: &Arc<SharedLog>,
    mut batch: Vec<PendingLogWrite>,
    writes: &mpsc::Receiver<PendingLogWrite>,
) -> (Vec<PendingLogWrite>, Result<(), StoreError>) {
    let len = batch.iter().map(|write| write.record.len()).sum::<usize>() + MARGIN_LEN;
    let mut pause = Pause::default();
    loop {
        log.files.lag().await;
        let shared = Arc::clone(log);
        let written = host.block(move || {
            let committed = shared.files.append(records(&batch));
            (batch, committed)
        });
        let committed;
        // A panic of the library drops the channels of the callers, which then report a failure.
        (batch, committed) = written.await.unwrap_or_else(|| {
            (
                Vec::new(),
                Err(StoreError::Io { file: FILE, why: "the write has panicked".to_owned() }),
            )
        });

        match &committed {
            Err(error) if error.is_retryable() => {
                if log.set_disk_full(Some(error)) {
                    if error.is_full() {
                        tracing::error!(%error, "disk is full, this voter cannot commit entries until there is free space");
                    } else {
                        tracing::error!(%error, "this voter commits no entries, because its next start would not find them");
                    }
                }
            }
            _ => {
                if committed.is_ok() && log.set_disk_full(None) {
                    tracing::info!(
                        "the disk takes writes again, wrote the waiting entries of the Raft log"
                    );
                }
                return (batch, committed);
            }
        }

        let mut has_space = false;
        while !has_space {
            host.sleep(pause.next_delay()).await;
            // A dropped or closed log waits for nothing.
            if writes.is_closed() || log.has_given_up() {
                return (batch, Err(StoreError::Failed { file: FILE }));
            }
            let shared = Arc::clone(log);
            let probed = host.block(move || shared.files.probe(len)).await;
            has_space = matches!(probed, Some(Ok(())));
        }
    }
}
