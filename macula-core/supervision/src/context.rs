//! The context that all actors of one tree share.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, RwLock};
use ractor::{ActorCell, ActorStatus};
use tokio::sync::broadcast;

use crate::clock::{Clock, TokioClock, millis};
use crate::load::LoadMeter;
use crate::path::Path;
use crate::random::SeededRng;
use crate::stopping::{DrainHold, DrainSignal};
use crate::wake_up::WakeUpSources;

use super::event::{CrashReport, DeadLetterReason, Event, TreeEventKind};
use super::exit::ExitReason;
use super::guard::StopReasonMonitor;
use super::overrides::Overrides;
use super::proto::ReportContext;
use super::record::{Availability, ChildStatus};
use super::supervisor::SupervisorRecord;

/// Maximum number of events that a receiver may be behind. A slower one loses the oldest, and
/// learns how many.
const EVENTS_LEN_MAX: usize = 4096;

/// Maximum number of crash reports whose message variants are stored.
const VARIANTS_LEN_MAX: usize = 1024;

/// Number of the next tree.
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// Options of a supervision tree.
#[derive(Debug, Default)]
pub struct TreeOptions {
    /// Policy overrides from the configuration, by path.
    pub overrides: Overrides,
    /// Random number generator for jitter. Default: seeded from the process.
    pub entropy: Option<SeededRng>,
}

/// Connection of a tree to the node that it belongs to.
#[derive(Debug, Default)]
pub struct TreeEnvironment {
    /// Drain of the node.
    pub drain: DrainSignal,
    /// Path of the subtree with the work of the program, for which a drain and a stop wait.
    pub workload: Option<Path>,
    /// Runtime of the program, if the tree starts on another one.
    pub program: Option<tokio::runtime::Handle>,
    /// Table in which the node serves actors to other nodes. A higher crate has its type.
    pub services: Option<Arc<dyn Any + Send + Sync>>,
}

/// Message variant of a published crash report. Programs construct [`Event`] and [`CrashReport`], so neither can get a field.
struct ReportedVariant {
    at_ms: u64,
    path: Path,
    incarnation: u64,
    variant: String,
}

/// Context that all actors of one tree share.
pub(super) struct SharedTreeContext {
    /// Number of the tree, unique in the process.
    pub(super) id: u64,
    pub(super) environment: TreeEnvironment,
    pub(super) stop_reasons: StopReasonMonitor,
    pub(super) wake_ups: Arc<WakeUpSources>,
    /// `None` after the end of the tree, which closes all receivers.
    events: RwLock<Option<broadcast::Sender<Event>>>,
    /// Variants of the latest crash reports, the newest first.
    variants: Mutex<VecDeque<ReportedVariant>>,
    /// Series of a node's metrics. The lock is held for a whole sample, so that samples keep their order.
    pub(super) load_meter: tokio::sync::Mutex<LoadMeter>,
    pub(super) overrides: RwLock<Arc<Overrides>>,
    entropy: Mutex<SeededRng>,
    supervisors: Mutex<BTreeMap<Path, Arc<SupervisorRecord>>>,
    /// Stable references of removed workers that may still have their names in ractor's registry.
    ending_references: Mutex<Vec<ActorCell>>,
    /// True once all children of the root have started.
    is_started: AtomicBool,
    /// True once the creator of the tree has requested its stop, or the tree has ended.
    is_stopping: AtomicBool,
}

impl Debug for SharedTreeContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tree")
    }
}

/// Stops the monitor of stop reasons with the tree, because no caller is left that could wait for
/// an exit.
impl Drop for SharedTreeContext {
    fn drop(&mut self) {
        self.stop_reasons.stop();
        self.wake_ups.stop();
    }
}

impl SharedTreeContext {
    pub(super) async fn new(
        options: TreeOptions,
        environment: TreeEnvironment,
    ) -> Result<Arc<Self>, ExitReason> {
        let wake_ups =
            WakeUpSources::start().await.map_err(|error| ExitReason::from_error(&error))?;
        Ok(Arc::new(Self {
            wake_ups: Arc::new(wake_ups),
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            environment,
            stop_reasons: StopReasonMonitor::start().await,
            events: RwLock::new(Some(broadcast::Sender::new(EVENTS_LEN_MAX))),
            variants: Mutex::default(),
            load_meter: tokio::sync::Mutex::default(),
            overrides: RwLock::new(Arc::new(options.overrides)),
            entropy: Mutex::new(options.entropy.unwrap_or_else(SeededRng::from_process)),
            supervisors: Mutex::new(BTreeMap::new()),
            ending_references: Mutex::default(),
            is_started: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
        }))
    }

    /// Records that the start of the tree has succeeded.
    pub(super) fn set_started(&self) {
        self.is_started.store(true, Ordering::Relaxed);
    }

    /// Records that the stop of the tree was requested.
    pub(super) fn set_stopping(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    fn is_workload(&self, path: &Path) -> bool {
        self.environment.workload.as_ref().is_some_and(|workload| workload.contains(path))
    }

    /// Makes a drain wait for a job at a path, if the path belongs to the workload.
    pub(super) fn hold_drain(&self, path: &Path) -> Option<DrainHold> {
        self.is_workload(path).then(|| self.environment.drain.hold(path.as_str()))
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Notes stable references that are ending. ractor frees a name only in the task of its actor.
    pub(super) fn note_ending_references(&self, references: Vec<ActorCell>) {
        let mut ending = self.ending_references.lock();
        ending.extend(references);
        ending.retain(|actor| {
            actor.get_name().is_some() && actor.get_status() != ActorStatus::Stopped
        });
    }

    /// Waits until the references that are ending now have freed their names.
    pub(super) async fn wait_for_ending_references(&self) {
        let ending = self.ending_references.lock().clone();
        for reference in ending {
            // A wait without a time limit cannot fail.
            reference.wait(None).await.ok();
        }
    }

    /// Returns false for the actors of a node's lower tiers.
    pub(super) fn is_of_program(&self, path: &Path) -> bool {
        self.environment.workload.is_none() || self.is_workload(path)
    }

    /// Logs the messages that are left at the end of an actor. Those of a node's own actors are only events.
    fn log_dead_letters(&self, path: &Path, count: u64) {
        if !self.is_of_program(path) {
            return;
        }

        if self.is_stopping() {
            tracing::warn!(%path, count, "dropped queued messages of an actor at the stop");
        } else {
            tracing::warn!(
                %path,
                count,
                "dropped queued messages of an actor that has ended; `WhileRestarting::Stash` keeps those of handles over a restart"
            );
        }
    }

    /// Logs the first of the messages that are dropped one by one.
    fn log_first_dead_letter(&self, path: &Path, reason: DeadLetterReason) {
        if !self.is_of_program(path) {
            return;
        }

        match reason {
            DeadLetterReason::Overflow => tracing::warn!(
                %path,
                "dropped a message, because the actor is too slow or the caller has given up; further ones of this incarnation are only counted"
            ),
            DeadLetterReason::Ended => tracing::warn!(
                %path,
                "dropped a message to an actor that is not running; further ones are only counted until its next start"
            ),
        }
    }

    /// Returns true for a failure that ends the start of the tree. The caller of the start gets the reason.
    fn ends_start(&self, report: &CrashReport) -> bool {
        report.context == ReportContext::StartError
            && report.offender.incarnation == 1
            && !self.is_started.load(Ordering::Relaxed)
    }

    pub(super) fn split_entropy(&self) -> SeededRng {
        self.entropy.lock().split()
    }

    /// Returns a receiver of events. After the end of the tree, it is closed from the start.
    pub(super) fn subscribe(&self) -> broadcast::Receiver<Event> {
        let events = self.events.read();
        events.as_ref().map_or_else(|| broadcast::channel(1).1, broadcast::Sender::subscribe)
    }

    pub(super) fn has_subscribers(&self) -> bool {
        self.events.read().as_ref().is_some_and(|events| events.receiver_count() > 0)
    }

    pub(super) fn publish(&self, path: Path, incarnation: u64, what: TreeEventKind) {
        let events = self.events.read();
        if let Some(events) = events.as_ref().filter(|events| events.receiver_count() > 0) {
            let at_ms = millis(TokioClock.since_epoch());
            // All receivers may have been dropped.
            drop(events.send(Event { at_ms, path, incarnation, what }));
        }
    }

    /// Logs and publishes a crash report, with the variant of the message that the child was handling.
    pub(super) fn report(&self, report: CrashReport, variant: Option<String>) {
        if self.ends_start(&report) {
            tracing::debug!(
                offender = %report.offender.path,
                reason = %report.reason,
                "the start of the tree failed"
            );
        } else {
            tracing::error!(
                supervisor = %report.supervisor,
                context = %report.context,
                offender = %report.offender.path,
                incarnation = report.offender.incarnation,
                message_variant = variant.as_deref(),
                reason = %report.reason,
                "child failed"
            );
            // The panic hook has printed a panic.
            if !matches!(report.reason, ExitReason::Panic { .. }) {
                print_without_log(format_args!("{report}"));
            }
            if let Some(variant) = &variant {
                print_without_log(format_args!("{} was handling {variant}", report.offender.path));
            }
        }

        let path = report.offender.path.clone();
        let incarnation = report.offender.incarnation;
        let events = self.events.read();
        let Some(events) = events.as_ref().filter(|events| events.receiver_count() > 0) else {
            return;
        };
        let at_ms = millis(TokioClock.since_epoch());

        // The variant is stored first, because a receiver may ask for it at once.
        if let Some(variant) = variant {
            let mut variants = self.variants.lock();
            variants.truncate(VARIANTS_LEN_MAX - 1);
            variants.push_front(ReportedVariant {
                at_ms,
                path: path.clone(),
                incarnation,
                variant,
            });
        }
        drop(events.send(Event { at_ms, path, incarnation, what: TreeEventKind::Report(report) }));
    }

    /// Returns the message variant of an event that is a crash report.
    pub(super) fn message_variant(&self, event: &Event) -> Option<String> {
        let Event { at_ms, path, incarnation, what: TreeEventKind::Report(_) } = event else {
            return None;
        };
        let variants = self.variants.lock();
        let reported = variants.iter().find(|reported| {
            reported.at_ms == *at_ms
                && reported.incarnation == *incarnation
                && reported.path == *path
        });
        reported.map(|reported| reported.variant.clone())
    }

    /// Releases everything after the end of the root.
    pub(super) fn close(&self) {
        self.stop_reasons.stop();
        self.wake_ups.stop();
        *self.events.write() = None;

        let supervisors = std::mem::take(&mut *self.supervisors.lock());
        for supervisor in supervisors.values() {
            supervisor.release();
        }
        // Dropped without the lock, because a supervisor's record may hold the last reference to
        // the tree.
        drop(supervisors);
    }

    pub(super) fn add_supervisor(&self, path: Path, supervisor: Arc<SupervisorRecord>) {
        self.supervisors.lock().insert(path, supervisor);
    }

    pub(super) fn remove_supervisor(&self, path: &Path) {
        self.supervisors.lock().remove(path);
    }

    pub(super) fn supervisors(&self) -> Vec<Arc<SupervisorRecord>> {
        self.supervisors.lock().values().cloned().collect()
    }

    #[cfg(test)]
    pub(super) fn supervisor_paths(&self) -> Vec<Path> {
        self.supervisors.lock().keys().cloned().collect()
    }

    pub(super) fn supervisor(&self, path: &Path) -> Option<Arc<SupervisorRecord>> {
        self.supervisors.lock().get(path).cloned()
    }
}

/// Prints a failure to standard error if the program has no log that could show it.
#[expect(clippy::print_stderr, reason = "tests capture the output of this macro")]
pub fn print_without_log(failure: std::fmt::Arguments<'_>) {
    if !tracing::dispatcher::has_been_set() {
        // The macro panics if standard error is closed.
        drop(std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| eprintln!("{failure}"))));
    }
}

/// Position of a child in a tree, from its first start on. The position does not keep the tree in
/// memory.
#[derive(Default)]
pub(super) struct TreePosition(OnceLock<(Path, Weak<SharedTreeContext>)>);

impl TreePosition {
    /// Sets the position, unless it is set already.
    pub(super) fn set(&self, path: &Path, tree: &Arc<SharedTreeContext>) {
        self.0.get_or_init(|| (path.clone(), Arc::downgrade(tree)));
    }

    pub(super) fn path(&self) -> Option<Path> {
        self.0.get().map(|(path, _)| path.clone())
    }

    /// Returns the path with the tree, while the tree exists.
    pub(super) fn with_tree(&self) -> Option<(Path, Arc<SharedTreeContext>)> {
        let (path, tree) = self.0.get()?;
        Some((path.clone(), tree.upgrade()?))
    }

    /// Returns true for a child of the tree with this id.
    pub(super) fn is_in_tree(&self, tree: u64) -> bool {
        self.with_tree().is_some_and(|(_, own)| own.id == tree)
    }

    /// Returns true if the child with this availability cannot run again.
    pub(super) fn has_ended_for_good(&self, availability: Availability) -> bool {
        match availability {
            Availability::Gone => true,
            Availability::Down => self.with_tree().is_none_or(|(_, tree)| tree.is_stopping()),
            Availability::Unborn | Availability::Up | Availability::Restarting => false,
        }
    }

    /// Returns the outcome of a wait for a start after `incarnation`, which goes on while a request can start the child.
    pub(super) fn revival(&self, status: ChildStatus, incarnation: u64) -> Option<Option<u64>> {
        let started = status.start_after(incarnation)?;
        (started.is_some() || self.has_ended_for_good(status.presence)).then_some(started)
    }

    /// Reports one of possibly very many dropped messages. Only the first one of an incarnation is logged.
    pub(super) fn report_dead_letter(&self, reason: DeadLetterReason, is_first: bool) {
        let Some((path, tree)) = self.with_tree() else { return };
        if is_first {
            tree.log_first_dead_letter(&path, reason);
        }
        tree.publish(path, 0, TreeEventKind::DeadLetters { count: 1, reason });
    }

    /// Reports the messages that were left at the end of the child, if there are any.
    pub(super) fn report_dead_letters(&self, count: u64) {
        if count == 0 {
            return;
        }
        let Some((path, tree)) = self.with_tree() else { return };
        tree.log_dead_letters(&path, count);
        tree.publish(
            path,
            0,
            TreeEventKind::DeadLetters { count, reason: DeadLetterReason::Ended },
        );
    }
}
