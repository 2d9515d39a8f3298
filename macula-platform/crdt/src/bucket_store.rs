//! Store of the replicas of all buckets that a node holds. The store outlives the actor.

mod disk;
mod hand_over;
mod loader;
mod members_file;
mod open_bucket;
mod outputs;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock, millis};
use macula_core::identity::NodeId;
use macula_core::random::SeededRng;
use macula_platform_storage::media::{FileStorage, GuardedFolder, StoreError};
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};

use super::config::{BUCKET_LEN_MAX, CrdtConfigError, ReplicationConfig};
use super::error::Error;
use super::metrics;
use super::permissions::OwnRights;
use super::replication::{
    ConsistencyLevel, Event, Replica, ReplicaBudgets, ReplicaParts, SavedBucket, UpdateFailure,
};
use super::state::Kinds;
use disk::BucketFile;
use hand_over::adopted_max;
use loader::BucketLoader;
use members_file::{MembersByBucket, MembersFile, RememberedBucket};
use open_bucket::RESULT_GRACE;

pub(super) use open_bucket::{ChangeReceiver, OpenBucket};
pub(super) use outputs::{BucketFrame, ReplicaOutputs};

/// Identity of a node that holds buckets.
#[derive(Debug)]
pub struct ReplicaOrigin {
    /// The node.
    pub node: NodeId,
    /// A number that no earlier process of the node had: milliseconds since the Unix epoch.
    pub new_life: u64,
    /// Seed of the RNG, different for each process of a realm.
    pub seed: u64,
}

/// Buckets of one node, stored outside the actor that sends their frames.
///
/// An actor that is killed or panics restarts with the same store, so no written data is lost.
/// Requests that concern only this node complete at once, whether the actor runs or not. Clones are
/// the same store.
#[derive(derive_more::Debug, Clone)]
#[debug("BucketStore {{ buckets: {:?}, .. }}", self.buckets())]
pub(super) struct BucketStore(Arc<Shared>);

type Buckets = BTreeMap<Arc<str>, Arc<OpenBucket>>;

/// Buckets that are open from the start: the configured ones, and those on disk.
struct InitialBuckets {
    names: Vec<Arc<str>>,
    /// Buckets among these that the node has left.
    left: Mutex<BTreeSet<Arc<str>>>,
}

impl InitialBuckets {
    fn new(mut names: Vec<Arc<str>>) -> Self {
        names.sort();
        names.dedup();
        Self { names, left: Mutex::default() }
    }

    fn contains(&self, name: &Arc<str>) -> bool {
        self.names.contains(name)
    }

    /// Returns the buckets that the node has not left.
    fn held(&self) -> Vec<Arc<str>> {
        let left = self.left.lock();
        self.names.iter().filter(|name| !left.contains(*name)).cloned().collect()
    }

    fn on_opened(&self, name: &Arc<str>) {
        self.left.lock().remove(name);
    }

    fn on_left(&self, name: &Arc<str>) {
        if self.contains(name) {
            self.left.lock().insert(Arc::clone(name));
        }
    }
}

/// Buckets that the node refuses to open.
struct WithheldBuckets {
    /// Names of the buckets; `*` stands for all.
    names: Vec<String>,
    reason: &'static str,
}

struct Shared {
    settings: ReplicationConfig,
    kinds: Arc<Kinds>,
    node: u64,
    buckets: RwLock<Buckets>,
    loader: BucketLoader,
    outputs: Arc<ReplicaOutputs>,
    /// True once the node has discovered its mesh.
    knows_mesh: AtomicBool,
    /// Held while replicas get the state of the mesh, so that an earlier state cannot arrive last.
    mesh_update: Mutex<()>,
    /// Start number with which buckets are opened.
    start: AtomicU64,
    initial: InitialBuckets,
    withheld: OnceLock<WithheldBuckets>,
    /// File of the members, if the node has one. Locked by threads that may block.
    members_file: OnceLock<Mutex<MembersFile>>,
    /// Members from before the start, of the buckets that are not open yet.
    remembered: Mutex<MembersByBucket>,
    /// True once the node has begun to leave all buckets.
    is_stopping: AtomicBool,
    rng: Mutex<SeededRng>,
    own_rights: OwnRights,
    budgets: ReplicaBudgets,
}

/// Returns the number of a node in buckets: the first 8 bytes of its id.
#[must_use]
pub fn number_of(node: NodeId) -> u64 {
    let first = node.as_bytes().first_chunk().copied();
    u64::from_be_bytes(first.unwrap_or_default())
}

/// Checks the name of a bucket.
///
/// # Errors
///
/// [`Error::NoBucket`], [`Error::BucketTooLong`].
pub(super) fn check_name(name: &str) -> Result<(), Error> {
    match name.len() {
        0 => Err(Error::NoBucket { key: name.into() }),
        1..=BUCKET_LEN_MAX => Ok(()),
        len => Err(Error::BucketTooLong { len, len_max: BUCKET_LEN_MAX }),
    }
}

impl BucketStore {
    /// Creates a store without buckets. If a folder is set, opens its file and verifies all of it.
    ///
    /// # Errors
    ///
    /// [`CrdtConfigError`]. A damaged file is reported when a bucket in it is used.
    pub(super) fn new(
        settings: ReplicationConfig,
        kinds: Kinds,
        origin: ReplicaOrigin,
    ) -> Result<Self, CrdtConfigError> {
        let storage = settings.folder.clone().map(|path| GuardedFolder::new(path, 0));
        Self::with_storage(
            settings,
            kinds,
            origin,
            storage.as_ref().map(|folder| folder as &dyn FileStorage),
        )
    }

    /// Creates a store whose file is in the given storage.
    pub(super) fn with_storage(
        settings: ReplicationConfig,
        kinds: Kinds,
        origin: ReplicaOrigin,
        storage: Option<&dyn FileStorage>,
    ) -> Result<Self, CrdtConfigError> {
        settings.check()?;
        let loader = BucketLoader::new(storage);

        let mut initial: Vec<Arc<str>> =
            settings.hold.iter().map(|name| Arc::from(name.as_str())).collect();
        initial
            .extend(loader.stored_buckets().into_iter().filter(|name| settings.is_durable(name)));

        Ok(Self(Arc::new(Shared {
            budgets: ReplicaBudgets::new(&settings.bucket, adopted_max(&settings)),
            settings,
            kinds: Arc::new(kinds),
            node: number_of(origin.node),
            buckets: RwLock::default(),
            loader,
            outputs: Arc::default(),
            knows_mesh: AtomicBool::new(false),
            mesh_update: Mutex::default(),
            start: AtomicU64::new(origin.new_life),
            initial: InitialBuckets::new(initial),
            withheld: OnceLock::new(),
            members_file: OnceLock::new(),
            remembered: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            rng: Mutex::new(SeededRng::from_seed(origin.seed)),
            own_rights: OwnRights::default(),
        })))
    }

    pub(super) fn settings(&self) -> &ReplicationConfig {
        &self.0.settings
    }

    /// Returns the rights of this node itself.
    pub(super) fn own_rights(&self) -> &OwnRights {
        &self.0.own_rights
    }

    /// Returns the outputs of all replicas.
    pub(super) fn outputs(&self) -> &ReplicaOutputs {
        &self.0.outputs
    }

    /// Returns the names of the open buckets.
    pub(super) fn buckets(&self) -> Vec<Arc<str>> {
        self.0.buckets.read().keys().cloned().collect()
    }

    fn open_buckets(&self) -> Vec<Arc<OpenBucket>> {
        self.0.buckets.read().values().cloned().collect()
    }

    /// Reads the members of the last run from a file, and stores them there from now on.
    pub(super) fn remember_members_in(&self, path: PathBuf) {
        let file = MembersFile::open(path);
        self.0.remembered.lock().clone_from(&file.saved);
        drop(self.0.members_file.set(Mutex::new(file)));
    }

    /// Refuses to open these buckets from now on. Only the first call has an effect.
    pub(super) fn withhold(&self, names: Vec<String>, reason: &'static str) {
        drop(self.0.withheld.set(WithheldBuckets { names, reason }));
    }

    pub(super) fn disk_failure(&self) -> Option<String> {
        self.0.loader.failure()
    }

    /// Writes the files again that the next start would not find. Waits for the disk.
    pub(super) fn check_files(&self) -> Result<(), StoreError> {
        if let Some(file) = self.0.members_file.get() {
            file.lock().restore();
        }
        self.0.loader.check_file()
    }

    /// Forgets a remembered bucket that cannot be opened.
    pub(super) fn forget_remembered(&self, name: &str) {
        self.0.remembered.lock().remove(name);
    }

    fn members_to_remember(&self) -> MembersByBucket {
        let mut all = self.0.remembered.lock().clone();
        for bucket in self.open_buckets() {
            let others = bucket.with_replica(Replica::members_to_remember).unwrap_or_default();
            let inviter = bucket.with_replica_mut(|replica| replica.inviter());
            let is_adopted_on_disk = inviter.is_some() && self.0.settings.is_durable(bucket.name());
            if !others.members.is_empty() || is_adopted_on_disk {
                all.insert(Arc::clone(bucket.name()), RememberedBucket { others, inviter });
            }
        }
        all
    }

    /// Stores the current members, or the `last` ones before the node ends.
    pub(super) async fn save_members(&self, last: Option<MembersByBucket>) {
        if self.0.members_file.get().is_none() {
            return;
        }

        let store = self.clone();
        let save = move || {
            let Some(mut file) = store.0.members_file.get().map(Mutex::lock) else { return };
            let is_final = last.is_some();
            // A node that stops leaves its buckets, and has to remember the members from before
            // that.
            if is_final || !store.is_stopping() {
                file.save(last.unwrap_or_else(|| store.members_to_remember()));
                file.is_final |= is_final;
            }
        };
        drop(macula_core::threads::spawn_blocking(save).await);
    }

    /// Returns a bucket if it is open.
    pub(super) fn get(&self, bucket: &str) -> Option<Arc<OpenBucket>> {
        self.0.buckets.read().get(bucket).cloned()
    }

    /// Opens a bucket for the use of this node. An adopted bucket becomes its own.
    pub(super) async fn open(&self, name: &Arc<str>) -> Result<Arc<OpenBucket>, Error> {
        let bucket = self.hold(name, None).await?;
        bucket.end_adoption();
        Ok(bucket)
    }

    /// Opens a bucket, with its data from disk if it is stored there. The access rules of this node must
    /// allow its use. The inviter counts only for a bucket that is new on this node.
    pub(super) async fn hold(
        &self,
        name: &Arc<str>,
        inviter: Option<u64>,
    ) -> Result<Arc<OpenBucket>, Error> {
        self.own_rights().check_bucket(name)?;
        if let Some(bucket) = self.get(name) {
            return Ok(bucket);
        }

        check_name(name)?;
        if self.is_stopping() {
            return Err(UpdateFailure::Leaving.into());
        }

        if let Some(WithheldBuckets { names, reason }) = self.0.withheld.get()
            && names.iter().any(|withheld| withheld == "*" || **withheld == **name)
        {
            return Err(Error::closed(name, reason));
        }

        if !self.0.settings.is_durable(name) {
            // Another caller may have opened the bucket since the check above.
            let buckets = self.0.buckets.write();
            if let Some(bucket) = buckets.get(name) {
                return Ok(Arc::clone(bucket));
            }
            self.check_capacity(name, &buckets)?;
            // No other replica has this start number, since this one ends only with the bucket.
            let replica = self.new_replica(name, None, inviter)?;
            return Ok(self.insert(buckets, name, replica, None));
        }

        let store = self.clone();
        let name = Arc::clone(name);
        let opened = macula_core::threads::spawn_blocking(move || store.load(&name, inviter)).await;
        opened.unwrap_or(Err(Error::NoAnswer))
    }

    /// Opens a bucket with its data from disk. The other buckets are available meanwhile.
    fn load(&self, name: &Arc<str>, inviter: Option<u64>) -> Result<Arc<OpenBucket>, Error> {
        let turn = self.0.loader.wait_for_turn(name);
        if let Some(bucket) = self.get(name) {
            return Ok(bucket);
        }

        self.check_capacity(name, &self.0.buckets.read())?;
        let (disk, saved) = turn.load()?;

        let replica = self.new_replica(name, Some(saved), inviter)?;

        // Buckets in memory may have been opened while the disk was read.
        let buckets = self.0.buckets.write();
        self.check_capacity(name, &buckets)?;
        Ok(self.insert(buckets, name, replica, Some(disk)))
    }

    fn check_capacity(&self, name: &Arc<str>, buckets: &Buckets) -> Result<(), Error> {
        let buckets_max = self.0.settings.buckets_max;
        if buckets.len() >= buckets_max {
            return Err(Error::BucketsMax { bucket: Arc::clone(name), buckets_max });
        }
        Ok(())
    }

    fn new_replica(
        &self,
        name: &Arc<str>,
        saved: Option<SavedBucket>,
        inviter: Option<u64>,
    ) -> Result<Replica, Error> {
        let parts = ReplicaParts {
            config: self.0.settings.bucket,
            kinds: Arc::clone(&self.0.kinds),
            node: self.0.node,
            life: self.0.start.load(Ordering::Relaxed),
            seed: self.0.rng.lock().next_u64(),
            saved,
        };
        let mut replica = Replica::new(parts).map_err(|error| Error::closed(name, error))?;
        replica.budgets = self.0.budgets.clone();
        if !self.adopt(name, &mut replica, inviter) {
            return Err(Error::closed(name, "the inviter has no budget left"));
        }
        Ok(replica)
    }

    fn insert(
        &self,
        mut buckets: RwLockWriteGuard<'_, Buckets>,
        name: &Arc<str>,
        replica: Replica,
        disk: Option<BucketFile>,
    ) -> Arc<OpenBucket> {
        let outputs = Arc::clone(&self.0.outputs);
        let len_max = self.0.settings.changes_len_max;
        let bucket = OpenBucket::new(Arc::clone(name), replica, disk, outputs, len_max);
        let bucket = Arc::new(bucket);

        // No caller may find a replica that assumes it is the only member.
        bucket.send_event(Event::KnowsMesh(false));
        let remembered = self.0.remembered.lock().get(name).cloned();
        bucket.send_event(Event::Remembered(remembered.unwrap_or_default().others));

        buckets.insert(Arc::clone(name), Arc::clone(&bucket));
        drop(buckets);
        self.forget_remembered(name);
        self.0.initial.on_opened(name);

        let _in_order = self.0.mesh_update.lock();
        bucket.send_event(Event::Near(self.0.outputs.reachable()));
        bucket.send_event(Event::KnowsMesh(self.knows_mesh()));
        bucket
    }

    /// Returns `true` if a bucket is about to be opened. Peers then get no response that it is not
    /// held.
    fn is_opening(&self, bucket: &str) -> bool {
        self.0.loader.is_loading(bucket) || self.initial().iter().any(|name| **name == *bucket)
    }

    /// Leaves a bucket once enough other members have the data of this node, and deletes it from
    /// disk.
    pub(super) async fn leave(
        &self,
        name: &Arc<str>,
        level: ConsistencyLevel,
        timeout: Duration,
    ) -> Result<(), Error> {
        let Some(bucket) = self.get(name) else { return Ok(()) };
        bucket.request(timeout, |ticket| Event::Leave { ticket, level, within: timeout }).await?;
        self.remove(name, &bucket).await
    }

    /// Leaves a bucket if it is unused, and returns whether it did. An unused bucket is empty, was
    /// never written here, has no subscribers, and is not configured to be held.
    pub(super) async fn leave_unused(&self, name: &Arc<str>) -> Result<bool, Error> {
        let Some(bucket) = self.get(name) else { return Ok(false) };
        let is_configured = self.0.settings.hold.iter().any(|hold| **hold == **name);
        if is_configured || bucket.has_subscribers() {
            return Ok(false);
        }

        match bucket.request(RESULT_GRACE, |ticket| Event::LeaveUnused { ticket }).await {
            Ok(_left) => self.remove(name, &bucket).await.map(|()| true),
            Err(Error::Failed(UpdateFailure::Used | UpdateFailure::Leaving)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Deletes the data of a bucket after its replica has left.
    async fn remove(&self, name: &Arc<str>, bucket: &OpenBucket) -> Result<(), Error> {
        let has_metrics = !bucket.with_replica_mut(|replica| replica.is_provisional());
        bucket.close("this node is leaving the bucket".to_owned());
        bucket.erase().await?;

        // If the bucket is joined again, the replica must not write as the same incarnation.
        let wall_ms = millis(TokioClock.since_epoch());
        let before = self.0.start.fetch_add(1, Ordering::Relaxed);
        self.0.start.fetch_max(wall_ms.max(before.saturating_add(1)), Ordering::Relaxed);

        self.0.initial.on_left(name);
        self.0.buckets.write().remove(name);
        self.0.outputs.notify_members_change();
        if has_metrics {
            metrics::forget(name);
        }
        Ok(())
    }

    /// Returns the buckets that the node opens without a request.
    pub(super) fn initial(&self) -> Vec<Arc<str>> {
        let remembered: Vec<Arc<str>> = self.0.remembered.lock().keys().cloned().collect();
        let mut initial = self.0.initial.held();
        initial.extend(remembered);
        initial
    }

    /// Records that a node accepts no frames of a bucket.
    pub(super) fn on_declined(&self, node: NodeId, bucket: &str) {
        if let Some(bucket) = self.get(bucket) {
            bucket.send_event(Event::Declined(number_of(node)));
        }
    }

    /// Passes an event to all replicas.
    fn broadcast(&self, event: impl Fn() -> Event) {
        self.open_buckets().iter().for_each(|bucket| bucket.send_event(event()));
    }

    /// Sets the reachable nodes.
    pub(super) fn set_reachable(&self, nodes: &BTreeSet<NodeId>) {
        let nodes: BTreeMap<u64, NodeId> =
            nodes.iter().map(|node| (number_of(*node), *node)).collect();
        let numbers: BTreeSet<u64> = nodes.keys().copied().collect();
        let _in_order = self.0.mesh_update.lock();
        self.0.outputs.set_reachable(nodes);
        self.broadcast(|| Event::Near(numbers.clone()));
    }

    /// Returns `true` if the node has discovered its mesh.
    pub(super) fn knows_mesh(&self) -> bool {
        self.0.knows_mesh.load(Ordering::Acquire)
    }

    /// Sets whether the node has discovered its mesh. The [reachable nodes](Self::set_reachable) are
    /// set before.
    pub(super) fn set_knows_mesh(&self, knows: bool) {
        let _in_order = self.0.mesh_update.lock();
        self.0.knows_mesh.store(knows, Ordering::Release);
        self.broadcast(|| Event::KnowsMesh(knows));
    }

    /// Handles a frame of another node. Returns `true` if the bucket is held here, or about to be.
    /// In the latter case the frame is lost.
    pub(super) fn receive(&self, from: NodeId, name: &str, frame: Bytes) -> bool {
        self.handle(name, Event::Frame { from: number_of(from), frame })
    }

    /// As [`receive`](Self::receive), for a node that may not evict other members.
    pub(super) fn receive_restricted(&self, from: NodeId, name: &str, frame: Bytes) -> bool {
        self.handle(name, Event::RestrictedFrame { from: number_of(from), frame })
    }

    fn handle(&self, name: &str, event: Event) -> bool {
        let Some(bucket) = self.get(name) else { return self.is_opening(name) };
        let is_held = bucket.with_replica(Replica::has_left) != Ok(true);
        if is_held {
            bucket.send_event(event);
            self.report_overflow(bucket);
        }
        is_held
    }

    /// Fires the timer of one replica that is due. Returns `true` if there was one.
    pub(super) fn wake(&self) -> bool {
        let now = TokioClock.now();
        let Some(name) = self.0.outputs.due(now) else { return false };
        if let Some(bucket) = self.get(&name) {
            bucket.wake(now);
        }
        true
    }
}

#[cfg(test)]
mod tests;
