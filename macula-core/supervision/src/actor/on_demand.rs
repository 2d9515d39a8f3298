//! Actors that are started by their first request, one for each key.
//!
//! A key has one record for as long as a handle or the supervisor refers to it. The lock of that record decides between a
//! request and the stop of an idle actor, so no request is lost between the two.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::child::ChildSpec;
use crate::error::AdminError;
use crate::path::{ChildId, InvalidId};
use crate::policy::{Backoff, Restart};
use crate::record::Availability;
use crate::supervisor::{StartedChild, Supervisor, SupervisorHandle};
use crate::worker::{ActorCallError, Worker};

use super::handle::ActorHandle;
use super::launch::TypedActor;
use super::record::{ActorRecord, DemandStarter};

/// Immediate restarts of one actor in [`RESTART_PERIOD`].
const RESTARTS_MAX: u32 = 5;

const RESTART_PERIOD: Duration = Duration::from_secs(10);

/// Delay of further restarts.
const RESTART_BACKOFF: Backoff =
    Backoff::exponential(Duration::from_secs(1), Duration::from_secs(30));

/// Shortest idle time. An actor that waits for a future checks for idleness at this interval.
const IDLE_TIMEOUT_MIN: Duration = Duration::from_millis(1);

type MakeWorker<A> = dyn Fn(&str) -> Worker<A> + Send + Sync;

/// Supervisor that starts an actor for a key when a request needs it, before its start.
///
/// ```
/// use std::time::Duration;
///
/// use macula_supervision::actor::OnDemand;
/// use macula_supervision::{Supervisor, TreeOptions, actor};
///
/// #[derive(Default)]
/// struct Room {
///     members: Vec<String>,
/// }
///
/// #[actor]
/// impl Room {
///     async fn join(&mut self, member: String) -> usize {
///         self.members.push(member);
///         self.members.len()
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let rooms = OnDemand::new("rooms", 10_000, |_name| Room::unnamed_worker())?;
/// let (spec, rooms) = rooms.idle_timeout(Duration::from_secs(300)).split();
/// let tree = Supervisor::new("root")?.child(spec).start(TreeOptions::default()).await?;
///
/// assert_eq!(rooms.get("blue")?.join("ada".into()).await?, 1); // starts `rooms/blue`
/// assert_eq!(rooms.get("blue")?.join("bob".into()).await?, 2);
/// # tree.stop().await;
/// # Ok(())
/// # }
/// ```
///
/// The actors fail alone. One that fails more than 5 times in 10 s is restarted with a delay of 1 s to 30 s, unless its
/// worker has another policy. One that has stopped, or has failed to start, is started by the next request.
#[doc(alias("Registry", "DynamicSupervisor", "get_or_start", "passivation"))]
pub struct OnDemand<A: TypedActor> {
    supervisor: Supervisor,
    make: Box<MakeWorker<A>>,
    idle_timeout: Option<Duration>,
}

impl<A: TypedActor> OnDemand<A> {
    /// Creates a supervisor of at most `actors_max` running actors. `make` returns the worker for a key, which becomes its id.
    ///
    /// # Errors
    ///
    /// [`InvalidId`] if the id is invalid.
    pub fn new(
        id: impl Into<String>,
        actors_max: usize,
        make: impl Fn(&str) -> Worker<A> + Send + Sync + 'static,
    ) -> Result<Self, InvalidId> {
        let supervisor = Supervisor::dynamic(id, actors_max)?
            .intensity(RESTARTS_MAX, RESTART_PERIOD)
            .intensity_per_child()
            .backoff(RESTART_BACKOFF);
        Ok(Self { supervisor, make: Box::new(make), idle_timeout: None })
    }

    /// Stops an actor gracefully after this time without a request of a handle or a stream. By default none is stopped.
    ///
    /// Timers do not keep an actor running. Piped futures, postponed requests and callers that wait for a late reply do.
    /// The next request gets a new state. If the stop fails, that is reported, but starts no further incarnation.
    #[must_use]
    pub fn idle_timeout(self, timeout: Duration) -> Self {
        Self { idle_timeout: Some(timeout.max(IDLE_TIMEOUT_MIN)), ..self }
    }

    /// Returns the spec for another supervisor's list, and the handle to the actors.
    #[must_use]
    pub fn split(self) -> (ChildSpec, OnDemandHandle<A>) {
        let Self { supervisor, make, idle_timeout } = self;
        let (spec, supervisor) = supervisor.split();
        let actors = KeyedActors { supervisor, make, idle_timeout, records: Mutex::default() };
        (spec, OnDemandHandle(Arc::new(actors)))
    }
}

impl<A: TypedActor> Debug for OnDemand<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OnDemand")
            .field("supervisor", &self.supervisor)
            .field("idle_timeout", &self.idle_timeout)
            .finish_non_exhaustive()
    }
}

/// Handle to the actors of an [`OnDemand`]. Clones refer to the same actors.
pub struct OnDemandHandle<A: TypedActor>(Arc<KeyedActors<A>>);

impl<A: TypedActor> OnDemandHandle<A> {
    /// Returns the handle to the actor of a key. Each request through it starts the actor if necessary, so it stays valid.
    ///
    /// If that start fails, a call gets [`ActorCallError::StartFailed`] or [`ActorCallError::ChildrenMax`], and a cast is a
    /// dead letter.
    ///
    /// # Errors
    ///
    /// [`InvalidId`] if the key is no valid id.
    pub fn get(&self, key: &str) -> Result<ActorHandle<A>, InvalidId> {
        let id = ChildId::new(key)?;
        let known = self.0.records.lock().get(&id).and_then(Weak::upgrade);
        if let Some(record) = known {
            return Ok(ActorHandle(record));
        }

        // `make` is code of the program, so it runs without the lock. Another caller may be faster meanwhile.
        let created = self.new_record(&id);
        let mut records = self.0.records.lock();
        let entry = records.entry(id).or_default();
        let record = entry.upgrade().unwrap_or_else(|| Arc::clone(&created));
        *entry = Arc::downgrade(&record);
        drop(records);
        Ok(ActorHandle(record))
    }

    /// Returns the supervisor, which lists the running actors by their keys, and stops one on request.
    #[must_use]
    pub fn supervisor(&self) -> &SupervisorHandle {
        &self.0.supervisor
    }

    fn new_record(&self, id: &ChildId) -> Arc<ActorRecord<A::Message>> {
        let mut worker = (self.0.make)(id.as_str()).id(id.clone());
        // Requests take the place of restarts after a normal exit or a failed first start.
        worker.settings.retries_first_start = false;
        if worker.settings.policy.restart == Restart::Permanent {
            worker = worker.restart(Restart::Transient);
        }

        Arc::new_cyclic(|record| {
            let mailbox = worker.settings.mailbox;
            let starter = KeyStarter {
                actors: Arc::clone(&self.0),
                id: id.clone(),
                worker,
                record: Weak::clone(record),
            };
            ActorRecord::new(mailbox, Some(Box::new(starter)))
        })
    }

    #[cfg(test)]
    pub(super) fn known_keys(&self) -> usize {
        self.0.records.lock().len()
    }
}

impl<A: TypedActor> Clone for OnDemandHandle<A> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<A: TypedActor> Debug for OnDemandHandle<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("OnDemandHandle").field(&self.0.supervisor).finish()
    }
}

struct KeyedActors<A: TypedActor> {
    supervisor: SupervisorHandle,
    make: Box<MakeWorker<A>>,
    idle_timeout: Option<Duration>,
    records: Mutex<BTreeMap<ChildId, Weak<ActorRecord<A::Message>>>>,
}

/// Starter of the actor of one key. The record owns it.
struct KeyStarter<A: TypedActor> {
    actors: Arc<KeyedActors<A>>,
    id: ChildId,
    worker: Worker<A>,
    record: Weak<ActorRecord<A::Message>>,
}

impl<A: TypedActor> KeyStarter<A> {
    /// Gives the record its position, and returns the runtime for its start, or else the availability of the supervisor.
    fn prepare_start(
        &self,
        record: &ActorRecord<A::Message>,
    ) -> Result<tokio::runtime::Handle, Availability> {
        let runtime = self.actors.supervisor.starting_runtime()?;

        // Dead letters are reported at the position, also if the supervisor refuses the start.
        let (path, tree) = self.actors.supervisor.position().ok_or(Availability::Down)?;
        record.position.set(&path.join(&self.id), &tree);
        Ok(runtime)
    }
}

impl<A: TypedActor> DemandStarter for KeyStarter<A> {
    fn check(&self) -> Result<(), Availability> {
        self.actors.supervisor.starting_runtime().map(drop)
    }

    fn wait_supervisor(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.actors.supervisor.wait_restart_end())
    }

    fn start(&self) {
        let Some(record) = self.record.upgrade() else { return };
        let runtime = match self.prepare_start(&record) {
            Ok(runtime) => runtime,
            Err(availability) => {
                return record.fail_start(ActorCallError::Unavailable(availability));
            }
        };

        let supervisor = self.actors.supervisor.clone();
        let spec = self.worker.parts.spec(self.worker.settings.clone(), Arc::clone(&record));
        runtime.spawn(async move {
            record.fail_start(match supervisor.start_child(spec).await {
                Ok(StartedChild::Running { .. }) => return,
                Err(AdminError::ChildrenMax(max)) => ActorCallError::ChildrenMax(max),
                Err(AdminError::StartFailed(_)) => ActorCallError::StartFailed,
                Ok(StartedChild::Ignored) | Err(AdminError::ShuttingDown | AdminError::Unavailable) => {
                    ActorCallError::Unavailable(Availability::Down)
                }
                Err(error) => {
                    let path = record.position.path().unwrap_or_default();
                    tracing::error!(%path, %error, "the supervisor refused the start of an actor on demand");
                    ActorCallError::StartFailed
                }
            });
        });
    }

    fn idle_timeout(&self) -> Option<Duration> {
        self.actors.idle_timeout
    }
}

impl<A: TypedActor> Drop for KeyStarter<A> {
    fn drop(&mut self) {
        // The key may have a new record already.
        let mut records = self.actors.records.lock();
        if records.get(&self.id).is_some_and(|record| record.ptr_eq(&self.record)) {
            records.remove(&self.id);
        }
    }
}
