//! Replicated state machine of a member, and its snapshots.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use macula_platform_storage::checksummed::Damage;
use macula_platform_storage::media::{Pause, StoreError};
use openraft::entry::RaftPayload as _;
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot, StorageIOError};
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::watch;

use super::bootstrap::Beginning;
use super::log::LogStore;
use super::meter::ThresholdMeter;
use super::pace::entries_len;
use super::snapshots::{self, SnapshotReader, Snapshots};
use super::types::{LogId, RaftEntry, SnapshotMeta, StorageError, StoredMembership, Types};

/// Deterministic state: the same commands in the same order have the same result on each member.
///
/// The state has no clock and no randomness. Clones are cheap: each snapshot is made of a clone, while
/// the state changes further.
pub trait ReplicatedState: Debug + Default + Clone + Send + Sync + 'static {
    /// Applies the command of the entry at an index, and returns its result.
    fn apply(&mut self, index: u64, command: &Bytes) -> Bytes;

    /// Applies a command for whose result no caller of this member waits.
    fn apply_unanswered(&mut self, index: u64, command: &Bytes) {
        drop(self.apply(index, command));
    }

    /// Returns true if something on this member waits for the effect of a command that is not committed yet, such as a
    /// watch. Otherwise a follower may apply the command only with the next entries, or the next heartbeat.
    ///
    /// The result is no part of the replicated state, and may differ between members. A waiter that comes later calls
    /// [`request_commit`](super::ConsensusNode::request_commit).
    #[doc(hidden)]
    fn is_awaited(&self, _command: &Bytes) -> bool {
        true
    }

    /// Returns by how much the numbers that the state has issued exceed the indexes of its entries. A new
    /// [beginning](Beginning) lies beyond these numbers.
    fn index_offset(&self) -> u64 {
        0
    }

    /// Records that the entries up to this index have no further command.
    fn skip_to(&mut self, index: u64);

    /// Starts a cluster of its own, in which nothing is known of the time before.
    fn begin(&mut self, at: Beginning) {
        self.skip_to(at.index);
    }

    /// Continues the same cluster at a later index. Entries up to that index may have been lost.
    fn resume(&mut self, at: Beginning) {
        self.skip_to(at.index);
    }

    /// Returns the approximate size of the state in bytes. If it falls, a snapshot returns the space.
    fn len_hint(&self) -> u64 {
        0
    }

    /// Returns an estimate of the size of a snapshot in bytes, which is rather too high.
    fn snapshot_len_hint(&self) -> u64 {
        self.len_hint()
    }

    /// Encodes the state in chunks, each of at most [`CHUNK_LEN_MAX`](super::snapshots::CHUNK_LEN_MAX) bytes.
    fn chunks(&self) -> Box<dyn Iterator<Item = Bytes> + Send + '_>;

    /// Decodes a state from its chunks.
    ///
    /// # Errors
    ///
    /// The reason why the chunks are not valid.
    fn restore(chunks: &mut dyn Iterator<Item = Bytes>) -> Result<Self, String>;
}

/// State machine of this member. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct StateMachineStore<R>(Arc<Shared<R>>);

#[derive(Debug)]
struct Shared<R> {
    snapshots: Snapshots,
    /// The log whose entries are applied.
    log: Option<LogStore>,
    state: RwLock<Applied<R>>,
    index: watch::Sender<u64>,
    applied_len: ThresholdMeter,
}

#[derive(Debug, Clone, Default)]
struct Applied<R> {
    state: R,
    last: Option<LogId>,
    membership: StoredMembership,
}

impl<R: ReplicatedState> Applied<R> {
    /// Applies an entry. Returns its result if a caller gets it, and no bytes otherwise.
    fn apply(&mut self, entry: RaftEntry, is_answered: bool) -> Bytes {
        let index = entry.log_id.index;
        self.last = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Normal(command) if is_answered => {
                return self.state.apply(index, &command.0);
            }
            EntryPayload::Normal(command) => self.state.apply_unanswered(index, &command.0),
            EntryPayload::Blank => self.state.skip_to(index),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                self.state.skip_to(index);
            }
        }
        Bytes::new()
    }
}

fn read_state<R: ReplicatedState>(reader: &SnapshotReader) -> Result<R, StoreError> {
    let mut failure = None;
    let mut chunks = (0..reader.chunks()).map_while(|at| match reader.chunk(at) {
        Ok(chunk) => Some(chunk),
        Err(error) => {
            failure = Some(error);
            None
        }
    });
    let state = R::restore(&mut chunks);

    // A failed read ends the chunks early, and the rest may look like a valid state.
    if let Some(error) = failure {
        return Err(error);
    }
    let invalid = |why| Damage::Meaning { what: "the snapshot".to_owned(), why };
    state.map_err(|why| StoreError::Damaged { file: snapshots::FILE, damage: invalid(why) })
}

impl<R: ReplicatedState> StateMachineStore<R> {
    /// Opens the state of the current snapshot. Entries must be on the disk of the log, if there is
    /// one, before they are applied.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if it cannot be read.
    pub(super) fn open(snapshots: Snapshots, log: Option<LogStore>) -> Result<Self, StoreError> {
        let applied = match snapshots.current() {
            Some((meta, reader)) => Applied {
                state: read_state(&reader)?,
                last: meta.last_log_id,
                membership: meta.last_membership,
            },
            None => Applied::default(),
        };
        let (index, _) = watch::channel(applied.last.map_or(0, |last| last.index));
        let state = RwLock::new(applied);
        let applied_len = ThresholdMeter::default();
        Ok(Self(Arc::new(Shared { snapshots, log, state, index, applied_len })))
    }

    /// Returns the current state. No entry is applied while the guard exists.
    pub(super) fn state(&self) -> impl std::ops::Deref<Target = R> + '_ {
        RwLockReadGuard::map(self.0.state.read(), |applied| &applied.state)
    }

    /// Returns a receiver of the last applied index.
    pub(super) fn applied(&self) -> watch::Receiver<u64> {
        self.0.index.subscribe()
    }

    /// Returns the size of the entries that were applied since the start, in bytes.
    pub(super) fn applied_len(&self) -> &ThresholdMeter {
        &self.0.applied_len
    }

    /// Returns true if something on this member waits for one of these entries. The member itself waits for a new leader's
    /// first entry, and for a change of the members.
    pub(super) fn awaits_any(&self, entries: &[RaftEntry]) -> bool {
        // A long apply must not delay the frames of the leader, and a needless notice does no harm.
        let Some(applied) = self.0.state.try_read() else { return true };

        entries.iter().any(|entry| match &entry.payload {
            EntryPayload::Normal(command) => applied.state.is_awaited(&command.0),
            EntryPayload::Blank | EntryPayload::Membership(_) => true,
        })
    }

    pub(super) fn snapshots(&self) -> &Snapshots {
        &self.0.snapshots
    }

    /// Returns the state as it would be if all entries of the log were committed.
    pub(super) async fn state_with_uncommitted(&self, log: &LogStore) -> Result<R, StoreError> {
        let mut applied = self.0.state.read().clone();
        let from = applied.last.map_or(0, |last| last.index + 1);
        for entry in log.entries_from(from).await? {
            drop(applied.apply(entry, false));
        }
        Ok(applied.state)
    }

    /// Applies all entries, and continues with a snapshot at a later index, if the member is the only
    /// voter. `next` returns the new starting point for the last index. openraft must not run yet.
    pub(super) async fn skip_if_alone(
        &self,
        log: &LogStore,
        next: impl FnOnce(u64) -> Beginning + Send + 'static,
    ) -> Result<(), StoreError> {
        let mut applied = self.0.state.read().clone();
        let entries = log.entries_from(applied.last.map_or(0, |last| last.index + 1)).await?;
        let newest = entries.iter().rev().find_map(|entry| entry.get_membership());
        let voters = newest.unwrap_or_else(|| applied.membership.membership()).voter_ids();
        if !voters.eq([log.member()]) {
            return Ok(());
        }

        let machine = self.clone();
        let skipped = self.0.snapshots.spawn(move || {
            // Each entry on the disk of a single voter is committed.
            for entry in entries {
                drop(applied.apply(entry, false));
            }
            let Some(last) = applied.last else { return Ok(()) };
            let at = next(last.index + applied.state.index_offset());
            applied.state.resume(at);
            applied.last = Some(LogId::new(last.leader_id, at.index));

            build(&applied, &machine.0.snapshots)?;
            *machine.0.state.write() = applied;
            machine.0.index.send_replace(at.index);
            Ok(())
        });
        let failed = |reason: String| StoreError::Io { file: snapshots::FILE, why: reason };
        skipped.await.map_err(|panic| failed(panic.to_string()))?
    }
}

impl<R: ReplicatedState> RaftSnapshotBuilder<Types> for StateMachineStore<R> {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        let snapshots = self.0.snapshots.clone();
        let built = self.retry_while_full(move |machine| {
            let applied = machine.0.state.read().clone();
            build(&applied, &snapshots)
        });
        built.await.map_err(|error| StorageIOError::write_snapshot(None, &error).into())
    }
}

/// Writes a snapshot of a state to disk. It is not the current one yet.
pub(super) fn write_state<R: ReplicatedState>(
    state: &R,
    snapshots: &Snapshots,
) -> Result<SnapshotReader, StoreError> {
    snapshots.write(&mut state.chunks())
}

fn build<R: ReplicatedState>(
    applied: &Applied<R>,
    snapshots: &Snapshots,
) -> Result<Snapshot<Types>, StoreError> {
    let reader = write_state(&applied.state, snapshots)?;
    let meta = SnapshotMeta {
        last_log_id: applied.last,
        last_membership: applied.membership.clone(),
        snapshot_id: reader.id(),
    };
    reader.install(&meta)?;
    Ok(Snapshot { meta, snapshot: Box::new(reader) })
}

impl<R: ReplicatedState> RaftStateMachine<Types> for StateMachineStore<R> {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let applied = self.0.state.read();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Bytes>, StorageError>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<RaftEntry> = entries.into_iter().collect();
        // The log reports entries to openraft before they are on disk.
        if let (Some(log), Some(last)) = (&self.0.log, entries.last()) {
            let flushed = log.flushed_to(last.log_id.index).await;
            flushed.map_err(|error| StorageIOError::apply(last.log_id, &error))?;
        }

        let len = entries_len(&entries);
        let mut applied = self.0.state.write();
        let replies = entries.into_iter().map(|entry| {
            let proposer = entry.log_id.leader_id.node_id;
            let is_answered = self.0.log.as_ref().is_none_or(|log| log.member() == proposer);
            applied.apply(entry, is_answered)
        });
        let replies = replies.collect();
        let last = applied.last.map_or(0, |last| last.index);
        drop(applied);

        self.0.index.send_replace(last);
        self.0.applied_len.add(len as u64);
        Ok(replies)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotReader>, StorageError> {
        let reader = self.0.snapshots.begin().end();
        reader.map(Box::new).map_err(|error| StorageIOError::write_snapshot(None, &error).into())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        reader: Box<SnapshotReader>,
    ) -> Result<(), StorageError> {
        let owned_meta = meta.clone();
        let installed = self.retry_while_full(move |machine| machine.install(&owned_meta, &reader));
        let installed = installed.await;
        if installed.is_err() {
            self.0.snapshots.fail();
        }
        let signature = Some(meta.signature());
        installed.map_err(|error| StorageIOError::write_snapshot(signature, &error).into())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        let current = self.0.snapshots.current();
        Ok(current.map(|(meta, reader)| Snapshot { meta, snapshot: Box::new(reader) }))
    }
}

impl<R: ReplicatedState> StateMachineStore<R> {
    /// Runs an operation that writes, and waits for the disk. Retries while the disk is full, until
    /// it has free space or the snapshots are closed.
    async fn retry_while_full<T: Send + 'static>(
        &self,
        operation: impl Fn(&Self) -> Result<T, StoreError> + Send + Sync + 'static,
    ) -> Result<T, StoreError> {
        let operation = Arc::new(operation);
        let mut pause = Pause::default();
        loop {
            self.0.snapshots.lag().await;
            let machine = self.clone();
            let operation = Arc::clone(&operation);
            let done = self.0.snapshots.spawn(move || operation(&machine)).await;
            match done {
                Ok(Err(error)) if error.is_retryable() => {
                    tracing::warn!(%error, "a snapshot waits until the disk takes writes");
                    pause.wait().await;
                }
                Ok(done) => return done,
                Err(panic) => {
                    return Err(StoreError::Io { file: snapshots::FILE, why: panic.to_string() });
                }
            }
        }
    }

    fn install(&self, meta: &SnapshotMeta, reader: &SnapshotReader) -> Result<(), StoreError> {
        // First the snapshot is decoded, then stored, then visible to readers.
        let state = read_state(reader)?;
        self.0.snapshots.adopt(reader)?.install(meta)?;
        let membership = meta.last_membership.clone();
        *self.0.state.write() = Applied { state, last: meta.last_log_id, membership };
        self.0.index.send_replace(meta.last_log_id.map_or(0, |last| last.index));
        Ok(())
    }
}
