//! A running tree, as its creator and tools see it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, join};
use futures_util::stream::{BoxStream, unfold};
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};

use crate::clock::{Clock as _, TokioClock, millis};
use crate::context::SharedTreeContext;
use crate::error::{AdminError, TreeRunError};
use crate::event::{Event, TreeEventKind};
use crate::exit::ExitReason;
use crate::guard::records_below;
use crate::load::{ActorLoad, LoadMeter, LoadSeries};
use crate::os::StopSignals;
use crate::overrides::{Overrides, PolicyValue};
use crate::path::{ChildId, Path};
use crate::policy::{ChildKind, Restart, Strategy};
use crate::proto::{ChildState, LifecycleChange, Target};
use crate::record::Availability;
use crate::watchdog::StopWatchdog;

use super::handle::SupervisorHandle;
use super::reservation::TASK_POLICY;
use super::{machine, sample};

/// Timeout for the response of one supervisor to a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of rounds of [`RunningTreeInternals::flush_mailboxes`].
const FLUSH_ROUNDS_MAX: u32 = 4;

/// Interval at which [`RunningTreeInternals::flush_mailboxes`] checks the mailboxes.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Time for which a flush waits for counts. A count follows the running handler, and that of a listener never ends.
const FLUSH_COUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time in which further signals count as the same request. `timeout` signals both a process and its group.
const SIGNAL_REPEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Time for which code may still block a thread after the end of the tree, or after its child was reported as stuck.
const BLOCKED_EXIT_DELAY: Duration = Duration::from_secs(10);

/// Running supervision tree. The tree runs until it is [stopped](Self::stop), even if this value is
/// dropped.
#[derive(Debug)]
pub struct RunningTree {
    pub(super) handle: SupervisorHandle,
    pub(super) tree: Arc<SharedTreeContext>,
    pub(super) ended: watch::Receiver<Option<ExitReason>>,
}

impl RunningTree {
    /// Returns the root supervisor.
    #[must_use]
    pub const fn handle(&self) -> &SupervisorHandle {
        &self.handle
    }

    /// Returns all events of the tree from now on. A receiver that is too slow learns how many
    /// events it lost.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.tree.subscribe()
    }

    /// Returns the supervisor at a path.
    #[must_use]
    pub fn supervisor(&self, path: &Path) -> Option<SupervisorHandle> {
        self.tree.supervisor(path).map(SupervisorHandle)
    }

    /// Returns the current state of all actors in the tree.
    pub async fn snapshot(&self) -> TreeNode {
        TreeNode::root(&self.handle).with_children(Arc::clone(&self.tree)).await
    }

    /// Measures the rates of messages for a period, and returns the load of each actor with a mailbox.
    ///
    /// Supervisors and tasks have no entry, nor have the children of a supervisor that does not respond within a second.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost if the future is dropped.
    pub async fn actor_loads(&self, period: Duration) -> BTreeMap<Path, ActorLoad> {
        sample::measure(&self.tree, period).await
    }

    /// Returns a view of the tree that does not keep it in memory.
    #[must_use]
    pub fn observer(&self) -> Observer {
        Observer(Arc::downgrade(&self.tree))
    }

    /// Waits for the end of the tree, and returns the exit reason.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing is lost: the method can be called again.
    pub async fn wait(&self) -> ExitReason {
        let mut ended = self.ended.clone();
        let reason = ended.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        self.tree.wait_for_ending_references().await;
        reason.unwrap_or(ExitReason::Cancelled)
    }

    /// Stops the tree in order and waits for its end.
    pub async fn stop(&self) -> ExitReason {
        self.tree.set_stopping();
        self.handle.stop();
        self.wait().await
    }

    /// Runs the tree until SIGINT or SIGTERM, and then [stops](Self::stop) it in order.
    ///
    /// The process handles these signals from this call on, even before the future is awaited. The future also completes
    /// when another task stops the tree, or when the root shuts down with its significant children.
    ///
    /// The process exits with code 1 if any supervised code blocks a thread for ten seconds after the end of the tree, or
    /// after a child was reported as stuck during the stop. That needs one thread of the runtime that is not blocked.
    ///
    /// # Errors
    ///
    /// [`TreeRunError`]. A second signal kills the tree, unless it follows the first within 0.5 s.
    ///
    /// # Panics
    ///
    /// Outside of a Tokio runtime with IO, such as that of `#[tokio::main]`.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the tree keeps running, or continues its stop. Later signals have no effect.
    pub fn run_until_signal(&self) -> impl Future<Output = Result<(), TreeRunError>> + Send {
        let signals = StopSignals::new();
        async move {
            let signals = signal_stream(signals.map_err(TreeRunError::Signals)?);
            self.run_until(signals, start_watchdog).await
        }
    }

    /// Runs the tree until a signal. Calls `watch_threads` whenever code that still blocks a thread would keep the process running.
    async fn run_until(
        &self,
        mut signals: BoxStream<'static, ()>,
        watch_threads: impl Fn(),
    ) -> Result<(), TreeRunError> {
        let ended = tokio::select! {
            reason = self.wait() => Ok(reason),
            _ = signals.next() => self.stop_unless_signalled(signals, &watch_threads).await,
        };

        watch_threads();
        match ended? {
            ExitReason::Normal | ExitReason::Shutdown | ExitReason::ShutdownWith { .. } => Ok(()),
            failure => Err(TreeRunError::Ended(failure)),
        }
    }

    async fn stop_unless_signalled(
        &self,
        mut signals: BoxStream<'static, ()>,
        watch_threads: &impl Fn(),
    ) -> Result<ExitReason, TreeRunError> {
        let first = TokioClock.now();
        // Completes at the first signal that is no repetition of the first one.
        let second = async {
            while TokioClock.now() < first + SIGNAL_REPEAT_INTERVAL {
                signals.next().await;
            }
        };

        // A child that outlives its kill keeps the tree from ending. The events end with the tree.
        let stuck = for_each_stuck_child(self.events(), watch_threads);

        tokio::select! {
            (reason, ()) = join(self.stop(), stuck) => Ok(reason),
            () = second => {
                self.kill();
                Err(TreeRunError::Aborted)
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn supervisor_paths(&self) -> Vec<Path> {
        self.tree.supervisor_paths()
    }

    /// Kills the root. Its children are killed with it, in no order.
    pub fn kill(&self) {
        if let Some(cell) = self.handle.cell() {
            cell.kill();
        }
    }
}

/// Methods of [`RunningTree`] for the other crates of Macula.
#[doc(hidden)]
pub trait RunningTreeInternals {
    /// Sets the time for which the running workload keeps the order of its stop.
    fn limit_stop_order(&self, limit: Duration);

    /// Begins a stop: waits until the actors of the workload have handled the messages that are queued now.
    ///
    /// Messages that arrive meanwhile get further rounds. The number of rounds is limited, so a steady load ends the
    /// wait too. The caller limits the time.
    fn flush_mailboxes(&self) -> impl Future<Output = ()> + Send;
}

impl RunningTreeInternals for RunningTree {
    fn limit_stop_order(&self, limit: Duration) {
        if let Some(path) = &self.tree.environment.workload
            && let Some(workload) = self.tree.supervisor(path)
            && let Some(machine) = workload.machine()
        {
            machine.lock().set_order_limit(limit);
        }
    }

    async fn flush_mailboxes(&self) {
        self.tree.set_stopping();
        let Some(workload) = &self.tree.environment.workload else { return };

        let mut count_time_left = FLUSH_COUNT_TIMEOUT;
        for _ in 0..FLUSH_ROUNDS_MAX {
            let mut workers = records_below(workload);
            workers.retain(|record| record.is_worker_of(self.tree.id));

            // Messages to an `ActorRef` are known only after a count.
            for worker in &workers {
                worker.request_count();
            }
            while !count_time_left.is_zero() && workers.iter().any(|worker| worker.is_counting()) {
                tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
                count_time_left = count_time_left.saturating_sub(FLUSH_POLL_INTERVAL);
            }

            let mut queued: Vec<_> = workers
                .into_iter()
                .filter_map(|record| Some((record.last_queued()?, record)))
                .collect();
            if queued.is_empty() {
                return;
            }

            while !queued.is_empty() {
                tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
                queued.retain(|(last, record)| !record.has_handled(*last));
            }
        }
    }
}

/// Returns an endless stream with one item for each signal.
fn signal_stream(signals: StopSignals) -> BoxStream<'static, ()> {
    Box::pin(unfold(signals, |mut signals: StopSignals| async move {
        signals.next().await;
        Some(((), signals))
    }))
}

fn start_watchdog() {
    drop(StopWatchdog::start(BLOCKED_EXIT_DELAY));
}

/// Calls a function for each child that is reported as stuck, until the events end.
async fn for_each_stuck_child(mut events: broadcast::Receiver<Event>, function: &impl Fn()) {
    loop {
        match events.recv().await {
            Ok(Event { what: TreeEventKind::Life(LifecycleChange::Stuck), .. }) => function(),
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

/// View of a running tree for tools. A view does not keep the tree in memory, so an actor of the
/// tree can have one.
#[derive(Debug, Clone)]
pub struct Observer(Weak<SharedTreeContext>);

impl Observer {
    /// Returns all events of the tree from now on. A receiver that is too slow learns how many
    /// events it missed. After the end of the tree the stream is closed.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.0.upgrade().map_or_else(|| broadcast::channel(1).1, |tree| tree.subscribe())
    }

    /// Returns the supervisor at a path.
    #[must_use]
    pub fn supervisor(&self, path: &Path) -> Option<SupervisorHandle> {
        self.0.upgrade()?.supervisor(path).map(SupervisorHandle)
    }

    /// Returns the policy in effect for the child at a path, with the source of each value.
    ///
    /// Returns `None` if no running supervisor lists such a child.
    #[must_use]
    pub fn policy(&self, path: &Path) -> Option<Vec<PolicyValue>> {
        let tree = self.0.upgrade()?;
        policy_at(&tree, path)
    }

    /// Replaces the overrides of the tree. Running children continue under their new policies, without a restart.
    ///
    /// A back-off, a start or a stop that has begun keeps its time.
    ///
    /// # Errors
    ///
    /// [`AdminError::Policy`] with the first child that the overrides do not fit, or an error after the end of the tree.
    /// Nothing changed.
    pub fn set_overrides(&self, overrides: Overrides) -> Result<(), AdminError> {
        let tree = self.0.upgrade().ok_or(AdminError::ShuttingDown)?;
        machine::set_overrides(&tree, overrides)
    }

    /// Returns the state of all actors, or `None` after the end of the tree.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost if the future is dropped.
    pub async fn snapshot(&self) -> Option<TreeNode> {
        let tree = self.0.upgrade()?;
        let root = TreeNode::root(&self.supervisor(&Path::root())?);
        Some(root.with_children(tree).await)
    }

    /// Returns the loads as [`RunningTree::actor_loads`] does. A tree that has ended has none.
    pub async fn actor_loads(&self, period: Duration) -> BTreeMap<Path, ActorLoad> {
        let Some(tree) = self.0.upgrade() else { return BTreeMap::new() };
        sample::measure(&tree, period).await
    }

    /// Returns the variant of the message that the child of a crash report was handling, without its content.
    ///
    /// Returns `None` for other events, for a failure outside of a handler, and after 1,024 further crash reports.
    #[must_use]
    pub fn message_variant(&self, event: &Event) -> Option<String> {
        self.0.upgrade()?.message_variant(event)
    }

    /// Adds a sample of the tree to a meter.
    pub(crate) async fn sample(&self, meter: &mut LoadMeter) {
        if let Some(tree) = self.0.upgrade() {
            sample::update(&tree, meter).await;
        }
    }
}

/// Methods of [`Observer`] for the other crates of Macula.
#[doc(hidden)]
pub trait ObserverInternals {
    /// Returns true if a running supervisor lists a child that a path or a pattern fits.
    #[must_use]
    fn lists(&self, pattern: &Path) -> bool;

    /// Takes a sample of the loads, and returns the series of the existing workers by their labels.
    fn load_series(&self) -> BoxFuture<'_, BTreeMap<String, LoadSeries>>;
}

impl ObserverInternals for Observer {
    fn lists(&self, pattern: &Path) -> bool {
        let supervisors = self.0.upgrade().map(|tree| tree.supervisors()).unwrap_or_default();
        supervisors
            .iter()
            .filter_map(|record| record.machine())
            .any(|machine| machine.lock().lists(pattern))
    }

    fn load_series(&self) -> BoxFuture<'_, BTreeMap<String, LoadSeries>> {
        Box::pin(async move {
            let Some(tree) = self.0.upgrade() else { return BTreeMap::new() };
            let mut meter = tree.load_meter.lock().await;
            self.sample(&mut meter).await;
            meter.remove_unused();
            meter.series().clone()
        })
    }
}

/// Actor in a snapshot of the tree, with its children.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TreeNode {
    /// Path of the actor.
    pub path: Path,
    /// Kind of the actor.
    pub kind: ChildKind,
    /// Current state.
    pub state: ChildState,
    /// Condition under which the actor is restarted.
    pub restart: Restart,
    /// The strategy, for a supervisor with a list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strategy: Option<Strategy>,
    /// True for a dynamic supervisor.
    pub dynamic: bool,
    /// Incarnation of the actor.
    pub incarnation: u64,
    /// Number of restarts in the current incarnation of its supervisor.
    pub restarts: u64,
    /// Exit reason of the last incarnation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_exit: Option<ExitReason>,
    /// Time since the start of the current incarnation, in milliseconds. An actor that is starting has it after ten
    /// seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub up_ms: Option<u64>,
    /// Children, in start order.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub children: Vec<Self>,
}

impl TreeNode {
    /// Returns `true` if the actor and all below it are running.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.state == ChildState::Running && self.children.iter().all(Self::is_healthy)
    }

    /// Returns the node at a path.
    #[must_use]
    pub fn find(&self, path: &Path) -> Option<&Self> {
        if self.path == *path {
            return Some(self);
        }
        self.children.iter().find(|child| child.path.contains(path))?.find(path)
    }

    /// Returns the number of actors in this subtree, the actor itself included.
    #[doc(hidden)]
    pub fn len(&self) -> usize {
        1 + self.children.iter().map(Self::len).sum::<usize>()
    }

    /// Returns `false`, because a node always counts itself.
    #[doc(hidden)]
    pub const fn is_empty(&self) -> bool {
        false
    }

    /// Returns the node of a root, without its children.
    fn root(handle: &SupervisorHandle) -> Self {
        let is_up = handle.presence() == Availability::Up;
        Self {
            path: Path::root(),
            kind: ChildKind::Supervisor,
            state: if is_up { ChildState::Running } else { ChildState::Down },
            restart: Restart::Temporary,
            strategy: None,
            dynamic: false,
            incarnation: handle.incarnation(),
            restarts: 0,
            last_exit: None,
            up_ms: None,
            children: Vec::new(),
        }
    }

    /// Requests the children of every supervisor from this node down. A supervisor that does not
    /// respond in time is shown without children.
    fn with_children(self, tree: Arc<SharedTreeContext>) -> BoxFuture<'static, Self> {
        Box::pin(async move {
            let Some(supervisor) = tree.supervisor(&self.path).map(SupervisorHandle) else {
                return self;
            };

            let flags = supervisor.flags();
            let listed = tokio::time::timeout(SNAPSHOT_TIMEOUT, supervisor.which_children()).await;
            let listed = listed.unwrap_or(Err(AdminError::Unavailable)).unwrap_or_default();

            let mut children = Vec::with_capacity(listed.len());
            for info in listed {
                let child = Self {
                    path: self.path.join(&info.id),
                    kind: info.policy.kind,
                    state: info.state,
                    restart: info.policy.restart,
                    strategy: None,
                    dynamic: false,
                    incarnation: info.incarnation,
                    restarts: info.restarts,
                    last_exit: info.last_exit.as_deref().cloned(),
                    up_ms: info.up_for.map(millis),
                    children: Vec::new(),
                };
                children.push(match child.kind {
                    ChildKind::Supervisor => child.with_children(Arc::clone(&tree)).await,
                    ChildKind::Worker => child,
                });
            }

            let strategy = (!supervisor.is_dynamic()).then_some(flags.strategy);
            Self { strategy, dynamic: supervisor.is_dynamic(), children, ..self }
        })
    }
}

/// Returns the policy in effect at a path.
fn policy_at(tree: &SharedTreeContext, path: &Path) -> Option<Vec<PolicyValue>> {
    let machine = |path: &Path| tree.supervisor(path)?.machine();
    let flags = machine(path).map(|machine| machine.lock().flag_values());
    let Some(parent) = path.parent() else { return flags };

    let id = ChildId::unchecked(path.name());
    let supervisor = SupervisorHandle(tree.supervisor(&parent)?);
    let [own, inherited] = if supervisor.task(&Target::Id(id.clone())).is_some() {
        machine(&parent)?.lock().unlisted_values(&id, TASK_POLICY)
    } else {
        machine(&parent)?.lock().child_values(&id)?
    };
    Some([own, flags.unwrap_or_default(), inherited].concat())
}

#[cfg(test)]
mod tests;
