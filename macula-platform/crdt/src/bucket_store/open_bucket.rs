//! Bucket that this node holds, with its waiting callers and its subscribers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use parking_lot::Mutex;
use tokio::sync::{broadcast, oneshot};

use super::disk::BucketFile;
use super::outputs::ReplicaOutputs;
use crate::bucket::{Bucket, KeyDelta};
use crate::elements::{
    ElementIndex, ElementIndexes, INDEXED_WEIGHT_MIN, Normalize, SharedElementIndex,
};
use crate::error::Error;
use crate::replication::{
    BucketWriteBatch, Event, Input, Output, Replica, UpdateFailure, UpdateOutcome,
};
use macula_platform_storage::media::StoreError;

/// Time to wait for the result of a replica beyond its own timeout.
pub(super) const RESULT_GRACE: Duration = Duration::from_secs(2);

/// Receiver of changes, each with a flag that is true for local ones.
pub(crate) type ChangeReceiver = broadcast::Receiver<(Arc<KeyDelta>, bool)>;

type OperationResult = Result<UpdateOutcome, UpdateFailure>;

/// Replica, with its waiting callers and its subscribers.
pub(crate) struct OpenBucket {
    name: Arc<str>,
    disk: Option<BucketFile>,
    outputs: Arc<ReplicaOutputs>,
    changes: broadcast::Sender<(Arc<KeyDelta>, bool)>,
    /// True while the replica is adopted, so that a request finds that out without the lock.
    is_adopted: AtomicBool,
    state: Mutex<OpenBucketState>,
}

struct OpenBucketState {
    replica: Replica,
    /// Callers that wait for the result of a request, by its ticket.
    waiting: BTreeMap<u64, oneshot::Sender<OperationResult>>,
    /// Time of the next timer.
    timer: Option<Instant>,
    /// Reason why the bucket is no longer served.
    closed: Option<String>,
    /// True if a read has waited in vain for the data of other nodes.
    has_load_failed: bool,
    indexes: ElementIndexes,
}

impl OpenBucket {
    pub(super) fn new(
        name: Arc<str>,
        replica: Replica,
        disk: Option<BucketFile>,
        outputs: Arc<ReplicaOutputs>,
        changes_len_max: usize,
    ) -> Self {
        let (changes, _) = broadcast::channel(changes_len_max.max(1));
        let is_adopted = replica.inviter().is_some().into();
        let state = OpenBucketState {
            replica,
            waiting: BTreeMap::new(),
            timer: None,
            closed: None,
            has_load_failed: false,
            indexes: ElementIndexes::default(),
        };
        Self { name, disk, outputs, changes, is_adopted, state: Mutex::new(state) }
    }

    pub(super) const fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Waits until the replica has the data of the other nodes. If that fails, the call still
    /// succeeds if `has_local_data` is true.
    pub(crate) async fn load(
        self: &Arc<Self>,
        timeout: Duration,
        has_local_data: impl Fn(&Bucket) -> bool,
    ) -> Result<(), Error> {
        let is_ready = || {
            let OpenBucketState { replica, has_load_failed, .. } = &*self.state.lock();
            replica.is_loaded() || (*has_load_failed && has_local_data(replica.bucket()))
        };
        if is_ready() {
            return Ok(());
        }

        let loaded =
            self.request(timeout, |ticket| Event::Load { ticket, within: timeout }).await.map(drop);
        if loaded == Err(UpdateFailure::NotLoaded.into())
            && !std::mem::replace(&mut self.state.lock().has_load_failed, true)
        {
            tracing::warn!(
                bucket = &*self.name,
                "the other nodes have not sent the bucket in time: local values may be incomplete, and reads of other keys fail"
            );
        }

        if is_ready() { Ok(()) } else { loaded }
    }

    /// Returns the index for one search among the elements of a key.
    pub(crate) fn element_index(&self, key: &Arc<str>, normalize: Normalize) -> SharedElementIndex {
        let mut state = self.state.lock();
        let entries = state.replica.bucket().slot(key).iter();
        if entries.map(|entry| entry.state().weight()).sum::<usize>() < INDEXED_WEIGHT_MIN {
            return ElementIndex::shared(normalize);
        }

        // An index is kept up to date by the reported changes.
        state.replica.set_reports_changes(true);
        state.indexes.get(key, normalize)
    }

    /// Reads the replica.
    pub(crate) fn with_replica<T>(&self, reader: impl FnOnce(&Replica) -> T) -> Result<T, Error> {
        let state = self.state.lock();
        match &state.closed {
            Some(reason) => Err(Error::closed(&self.name, reason)),
            None => Ok(reader(&state.replica)),
        }
    }

    /// Gives access to the replica, even of a closed bucket, for calls that cause no outputs.
    pub(super) fn with_replica_mut<T>(&self, access: impl FnOnce(&mut Replica) -> T) -> T {
        access(&mut self.state.lock().replica)
    }

    /// Records that this node uses the bucket itself, so that no inviter's budget limits it.
    pub(super) fn end_adoption(&self) {
        if self.is_adopted.load(Ordering::Acquire) {
            self.with_replica_mut(Replica::end_adoption);
            self.is_adopted.store(false, Ordering::Release);
            self.outputs.notify_members_change();
        }
    }

    /// Subscribes to all further changes.
    pub(crate) fn subscribe(&self) -> ChangeReceiver {
        let changes = self.changes.subscribe();
        self.state.lock().replica.set_reports_changes(true);
        changes
    }

    /// Returns `true` if the bucket has subscribers.
    pub(super) fn has_subscribers(&self) -> bool {
        self.changes.receiver_count() > 0
    }

    /// Returns the error for writes, if the disk is full.
    fn disk_full(&self) -> Option<Error> {
        let reason = self.disk.as_ref()?.full_reason()?.to_string();
        Some(Error::DiskFull { bucket: Arc::clone(&self.name), why: reason })
    }

    /// Deletes the data of the bucket from disk.
    pub(super) async fn erase(&self) -> Result<(), Error> {
        let Some(disk) = &self.disk else { return Ok(()) };
        let (done, erased) = oneshot::channel();
        // The caller may have stopped waiting.
        disk.submit(&self.name, None, Box::new(|result| drop(done.send(result))));
        match erased.await {
            Ok(result) => result.map(drop).map_err(|reason| Error::closed(&self.name, reason)),
            Err(_gone) => Err(Error::closed(&self.name, "the disk writer has ended")),
        }
    }

    /// Passes an event to the replica.
    pub(crate) fn send_event(self: &Arc<Self>, event: Event) {
        self.handle(event, None);
    }

    /// Passes a request to the replica, and waits for the result.
    pub(crate) async fn request(
        self: &Arc<Self>,
        timeout: Duration,
        event: impl FnOnce(u64) -> Event,
    ) -> Result<UpdateOutcome, Error> {
        let ticket = self.outputs.next_ticket();
        let event = event(ticket);
        if matches!(event, Event::Write { .. })
            && let Some(full) = self.disk_full()
        {
            return Err(full);
        }

        let (done, mut waiting) = oneshot::channel();
        self.handle(event, Some((ticket, done)));

        // A request that waits for neither the disk nor other members has its result already.
        let closed = || self.with_replica(|_| ()).err().unwrap_or(Error::NoAnswer);
        match waiting.try_recv() {
            Ok(result) => return Ok(result?),
            // Awaiting the receiver after this result would panic.
            Err(oneshot::error::TryRecvError::Closed) => return Err(closed()),
            Err(oneshot::error::TryRecvError::Empty) => {}
        }

        let _cancel = CancelGuard { bucket: self, ticket };
        // The replica reports a timeout itself, unless no actor wakes it.
        match tokio::time::timeout(timeout.saturating_add(RESULT_GRACE), waiting).await {
            Ok(Ok(result)) => Ok(result?),
            Ok(Err(_gone)) => Err(closed()),
            Err(_late) => Err(self.disk_full().unwrap_or(Error::NoAnswer)),
        }
    }

    /// Passes an event to the replica. The caller with the ticket gets the result.
    fn handle(
        self: &Arc<Self>,
        event: Event,
        caller: Option<(u64, oneshot::Sender<OperationResult>)>,
    ) {
        let wall = TokioClock.since_epoch();
        let now = TokioClock.now();
        let mut state = self.state.lock();
        if state.closed.is_some() {
            return;
        }

        if let Event::Cancel(ticket) = event {
            state.waiting.remove(&ticket);
        }
        state.waiting.extend(caller);

        state.replica.handle(now, Input { wall, event });
        self.apply_outputs(&mut state);
    }

    /// Fires the timers of the replica that are due.
    pub(super) fn wake(self: &Arc<Self>, now: Instant) {
        let mut state = self.state.lock();
        state.timer = None;
        if state.closed.is_none() {
            state.replica.handle_timeout(now);
            self.apply_outputs(&mut state);
        }
    }

    /// Carries out the outputs of the replica.
    fn apply_outputs(self: &Arc<Self>, state: &mut OpenBucketState) {
        while let Some(output) = state.replica.poll_output() {
            match output {
                Output::Send { to, frame } => self.outputs.send(to, &self.name, frame),
                Output::Persist(batch) => self.persist(batch),
                Output::Done { ticket, result } => {
                    if let Some(done) = state.waiting.remove(&ticket) {
                        // The caller may have stopped waiting.
                        drop(done.send(result));
                    }
                }
                Output::Skewed(skew) => {
                    self.outputs.log_skew(skew, state.replica.config().skew_ms_max);
                }
                Output::Changed { change, is_local } => {
                    state.indexes.record_change(&change);
                    let has_subscribers = self.changes.send((change, is_local)).is_ok();
                    if !has_subscribers && state.indexes.is_empty() {
                        state.replica.set_reports_changes(false);
                    }
                }
            }
        }

        if state.replica.take_members_change() {
            self.outputs.notify_members_change();
        }
        if state.replica.take_isolation() {
            let others = state.replica.members_to_remember().members.into_iter();
            let members: Vec<_> = others.map(|node| NodeId::short_of(node.to_be_bytes())).collect();
            tracing::warn!(
                bucket = &*self.name,
                ?members,
                "no other member of the bucket is reachable: reads at the level `local` lack their data until one returns"
            );
        }
        for eviction in state.replica.take_evictions() {
            self.outputs.report_eviction(&self.name, eviction);
        }

        if let Some((at, _)) = state.replica.poll_timeout()
            && state.timer.is_none_or(|timer| at < timer)
        {
            state.timer = Some(at);
            self.outputs.set_timer(&self.name, at);
        }
    }

    fn persist(self: &Arc<Self>, batch: BucketWriteBatch) {
        let Some(disk) = &self.disk else { return };
        let bucket = Arc::clone(self);
        let on_written = move |written: Result<u64, Arc<StoreError>>| match written {
            Ok(ticket) => bucket.send_event(Event::Written(ticket)),
            Err(error) => bucket.close(error.to_string()),
        };
        disk.submit(&self.name, Some(batch), Box::new(on_written));
    }

    /// Stops serving the bucket, because its data on disk is unknown or about to be deleted.
    pub(super) fn close(&self, reason: String) {
        let mut state = self.state.lock();
        state.waiting.clear();
        state.closed = Some(reason);
    }
}

/// Guard that cancels a request when it is dropped.
struct CancelGuard<'a> {
    bucket: &'a Arc<OpenBucket>,
    ticket: u64,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        self.bucket.send_event(Event::Cancel(self.ticket));
    }
}
