//! Partitions of one kind of worker, each with a share of the keys. Elixir's `PartitionSupervisor`.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::Mutex as AsyncMutex;

use crate::path::{ChildId, InvalidId};

use super::child::ChildSpec;
use super::error::AdminError;
use super::policy::Strategy;
use super::supervisor::{Supervisor, SupervisorHandle};
use super::worker::{Supervisable, Worker};

/// Maximum number of partitions of one supervisor.
pub const PARTITIONS_MAX: usize = 65_536;

/// Error from creating or resizing partitions.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum PartitionError {
    /// The number is 0, or above [`PARTITIONS_MAX`].
    #[error("the number of partitions must be from 1 to {PARTITIONS_MAX}, found {0}")]
    Count(usize),
    /// The supervisor's id is invalid.
    #[error(transparent)]
    InvalidId(#[from] InvalidId),
    /// A partition could not be started or stopped; those before it were.
    #[error("partition {index}: {source}")]
    Partition {
        /// Index of the partition.
        index: usize,
        /// Underlying error.
        source: AdminError,
    },
}

type WorkerFactory<A> = dyn Fn(usize) -> Worker<A> + Send + Sync;

/// Supervisor of partitions, before its start.
///
/// Each partition is a worker with its number as id. They fail alone (`one_for_one`), and a restart
/// of the supervisor brings back as many as there were last.
///
/// ```
/// # use macula_supervision::{PartitionSupervisor, Supervisor, TreeOptions, Worker};
/// # use ractor::{Actor, ActorProcessingErr, ActorRef};
/// # struct Carts;
/// # impl Actor for Carts {
/// #     type Msg = String;
/// #     type State = ();
/// #     type Arguments = ();
/// #     async fn pre_start(&self, _: ActorRef<String>, (): ()) -> Result<(), ActorProcessingErr> {
/// #         Ok(())
/// #     }
/// # }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let carts = PartitionSupervisor::new("carts", 8, |_index| Worker::unnamed(|| (Carts, ())))?;
/// let (spec, carts) = carts.split();
/// let tree = Supervisor::new("root")?.child(spec).start(TreeOptions::default()).await?;
/// // All messages with the key "ada" go to the same actor, in order.
/// carts.route("ada").send("apple".to_owned()).await?;
/// # tree.stop().await;
/// # Ok(())
/// # }
/// ```
///
/// On a node, import from `macula_workload::supervision`, and call `node.spawn_child(spec)` instead of starting a tree.
pub struct PartitionSupervisor<A: Supervisable> {
    supervisor: Supervisor,
    count: usize,
    make: Arc<WorkerFactory<A>>,
}

impl<A: Supervisable> std::fmt::Debug for PartitionSupervisor<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PartitionSupervisor")
            .field("supervisor", &self.supervisor)
            .field("count", &self.count)
            .finish_non_exhaustive()
    }
}

impl<A: Supervisable> PartitionSupervisor<A> {
    /// Creates a supervisor of `count` partitions. `make` creates each from its number.
    ///
    /// The id that `make` gives its worker is replaced by the number.
    ///
    /// # Errors
    ///
    /// [`PartitionError`] if the count or the id is out of range.
    pub fn new(
        id: impl Into<String>,
        count: usize,
        make: impl Fn(usize) -> Worker<A> + Send + Sync + 'static,
    ) -> Result<Self, PartitionError> {
        check(count)?;
        let supervisor =
            Supervisor::new(id)?.strategy(Strategy::OneForOne).restart_dynamic_children();
        Ok(Self { supervisor, count, make: Arc::new(make) })
    }

    /// Sets the number of restarts allowed in `period`. One more shuts the supervisor down.
    #[must_use]
    pub fn intensity(mut self, intensity: u32, period: std::time::Duration) -> Self {
        self.supervisor = self.supervisor.intensity(intensity, period);
        self
    }

    /// Returns the spec for another supervisor's list, and the handles to the partitions.
    #[must_use]
    pub fn split(self) -> (ChildSpec, Partitions<A>) {
        let mut supervisor = self.supervisor;
        let mut handles = Vec::with_capacity(self.count);
        for index in 0..self.count {
            let (spec, handle) = partition(&*self.make, index);
            supervisor = supervisor.child(spec);
            handles.push(handle);
        }

        let (spec, supervisor) = supervisor.split();
        let shared = Shared {
            supervisor,
            handles: RwLock::new(handles),
            resizing: AsyncMutex::new(()),
            make: self.make,
        };
        (spec, Partitions(Arc::new(shared)))
    }
}

fn partition<A: Supervisable>(make: &WorkerFactory<A>, index: usize) -> (ChildSpec, A::Handle) {
    // Every number is a valid id.
    make(index).id(ChildId::unchecked(&index.to_string())).split()
}

const fn check(count: usize) -> Result<(), PartitionError> {
    if count == 0 || count > PARTITIONS_MAX {
        return Err(PartitionError::Count(count));
    }
    Ok(())
}

struct Shared<A: Supervisable> {
    supervisor: SupervisorHandle,
    handles: RwLock<Vec<A::Handle>>,
    /// Resizes are made one after the other.
    resizing: AsyncMutex<()>,
    make: Arc<WorkerFactory<A>>,
}

/// Handles to the partitions. Clones refer to the same partitions.
pub struct Partitions<A: Supervisable>(Arc<Shared<A>>);

impl<A: Supervisable> Clone for Partitions<A> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<A: Supervisable> std::fmt::Debug for Partitions<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Partitions")
            .field("supervisor", &self.0.supervisor)
            .field("len", &self.len())
            .finish()
    }
}

impl<A: Supervisable> Partitions<A> {
    /// Returns the number of partitions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.handles.read().len()
    }

    /// Returns `false`, because there is always a partition.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the partition of a key. The result changes only with the number of partitions.
    ///
    /// # Panics
    ///
    /// Never: there is always a partition.
    #[must_use]
    pub fn route<K: Hash + ?Sized>(&self, key: &K) -> A::Handle {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);

        let handles = self.0.handles.read();
        let index = jump(hasher.finish(), handles.len());
        #[expect(
            clippy::indexing_slicing,
            reason = "a jump lands below the length, which is not 0"
        )]
        handles[index].clone()
    }

    /// Returns the partition with a number.
    #[must_use]
    pub fn get(&self, index: usize) -> Option<A::Handle> {
        self.0.handles.read().get(index).cloned()
    }

    /// Returns the supervisor of the partitions.
    #[must_use]
    pub fn supervisor(&self) -> &SupervisorHandle {
        &self.0.supervisor
    }

    /// Changes the number of partitions.
    ///
    /// About one key in `count` moves for each partition that is added or removed. Workers must
    /// move the state of such keys themselves. New partitions receive keys once they run. Removed
    /// ones are stopped after the last key was routed to them.
    ///
    /// # Errors
    ///
    /// [`PartitionError`]; partitions that were already added or removed stay so.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some partitions may have been added or removed.
    pub async fn resize(&self, count: usize) -> Result<(), PartitionError> {
        check(count)?;
        let _resizing = self.0.resizing.lock().await;

        while self.len() < count {
            let index = self.len();
            let (spec, handle) = partition(&*self.0.make, index);
            let mut started = self.0.supervisor.start_child(spec.clone()).await;
            if let Err(AdminError::AlreadyStarted(_) | AdminError::AlreadyPresent(_)) = &started {
                // The partition was left by a cancelled resize.
                started = match self.remove(index).await {
                    Ok(()) => self.0.supervisor.start_child(spec).await,
                    Err(error) => Err(error),
                };
            }
            started.map_err(|source| PartitionError::Partition { index, source })?;
            self.0.handles.write().push(handle);
        }

        while self.len() > count {
            // The handle is removed first, so that no further key is routed to the partition.
            let popped = self.0.handles.write().pop();
            drop(popped);
            let index = self.len();
            self.remove(index)
                .await
                .map_err(|source| PartitionError::Partition { index, source })?;
        }
        Ok(())
    }

    async fn remove(&self, index: usize) -> Result<(), AdminError> {
        let id = ChildId::new(index.to_string())?;
        self.0.supervisor.terminate_child(id.clone()).await?;
        match self.0.supervisor.delete_child(id).await {
            // A temporary partition has left the list by being terminated.
            Ok(()) | Err(AdminError::NotFound(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Jump consistent hash (Lamping and Veach, "A Fast, Minimal Memory, Consistent Hash Algorithm",
/// 2014): few keys move when the number of buckets changes.
fn jump(mut key: u64, buckets: usize) -> usize {
    let mut bucket = 0_u64;
    let mut next = 0_u64;
    while next < buckets as u64 {
        bucket = next;
        key = key.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
        let scale = 1_u64 << 31;
        next = (bucket + 1).saturating_mul(scale) / ((key >> 33) + 1);
    }
    usize::try_from(bucket).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::jump;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn jump_hash_keeps_key_or_moves_it_to_new_bucket(key: u64, buckets in 1_usize..200) {
            let (before, after) = (jump(key, buckets), jump(key, buckets + 1));
            prop_assert!(before < buckets);
            prop_assert!(after == before || after == buckets);
        }
    }

    #[test]
    fn jump_hash_distributes_keys_evenly() {
        let mut counts = [0_u32; 10];
        for key in 0..10_000_u64 {
            counts[jump(key.wrapping_mul(0x9E37_79B9_7F4A_7C15), 10)] += 1;
        }
        assert!(counts.iter().all(|&count| (850..1150).contains(&count)), "{counts:?}");
    }
}
