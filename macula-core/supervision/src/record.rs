//! Records of children in the tree, which outlive the children's incarnations.

use std::any::Any;
use std::pin::pin;
use std::sync::Weak;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

pub use super::availability::Availability;
use super::exit::ExitReason;
use super::mailbox::Mailbox;
use super::proto::{ChildFate, FailureRow, StopKind, StopPlan};

/// Status that every record has, of a worker as of a supervisor.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChildStatus {
    pub(super) presence: Availability,
    /// The current or last incarnation.
    pub(super) incarnation: u64,
    /// Consecutive failures, for the next incarnation of the supervisor.
    pub(super) failures: Option<FailureRow>,
    /// True if the running child leaves the list when it ends.
    removed_at_exit: bool,
}

impl ChildStatus {
    pub(super) const fn new() -> Self {
        Self {
            presence: Availability::Unborn,
            incarnation: 0,
            failures: None,
            removed_at_exit: false,
        }
    }

    /// Marks the start of an incarnation.
    pub(super) const fn open(&mut self, incarnation: u64) {
        self.presence = Availability::Up;
        self.incarnation = incarnation;
        self.removed_at_exit = false;
    }

    /// Marks the end of an incarnation. Returns `false` if that incarnation is not running.
    pub(super) fn close(&mut self, incarnation: u64) -> bool {
        if self.presence != Availability::Up || self.incarnation != incarnation {
            return false;
        }
        self.presence =
            if self.removed_at_exit { Availability::Gone } else { Availability::Restarting };
        true
    }

    /// Marks the begin of a requested stop, from which on handles reach this incarnation no more.
    pub(super) fn begin_stop(&mut self, kind: StopKind) {
        self.close(self.incarnation);
        if kind == StopKind::Final && self.presence == Availability::Restarting {
            self.presence = Availability::Down;
        }
    }

    /// Returns the outcome of a wait for a start after `incarnation`, once it is known: the running one, or `None`.
    pub(super) const fn start_after(&self, incarnation: u64) -> Option<Option<u64>> {
        match self.presence {
            Availability::Up if self.incarnation > incarnation => Some(Some(self.incarnation)),
            Availability::Down | Availability::Gone => Some(None),
            Availability::Unborn | Availability::Up | Availability::Restarting => None,
        }
    }

    /// Sets the next state of the child. Returns `false` if the child still runs.
    pub(super) fn set_next_state(&mut self, next: ChildFate) -> bool {
        if self.presence == Availability::Up {
            self.removed_at_exit = next == ChildFate::Gone;
            return false;
        }

        self.presence = match next {
            ChildFate::Restarting => Availability::Restarting,
            ChildFate::Down => Availability::Down,
            ChildFate::Gone => Availability::Gone,
        };
        true
    }
}

/// Last incarnation of a worker that has ended with everything that it owned, and its exit reason.
#[derive(Default)]
pub(super) struct LastExit(Option<Box<(u64, ExitReason)>>);

impl LastExit {
    pub(super) fn store(&mut self, incarnation: u64, reason: &ExitReason) {
        // The next incarnation may have ended meanwhile.
        if self.0.as_ref().is_none_or(|last| last.0 < incarnation) {
            self.0 = Some(Box::new((incarnation, reason.clone())));
        }
    }

    /// Returns the outcome of a wait for the exit of an incarnation, once it is known.
    ///
    /// The outcome is `None` if a later incarnation has ended since, or if there will be no such incarnation.
    pub(super) fn of(&self, incarnation: u64, status: &ChildStatus) -> Option<Option<ExitReason>> {
        match self.0.as_deref() {
            Some((last, reason)) if *last == incarnation => Some(Some(reason.clone())),
            Some((last, _)) if *last > incarnation => Some(None),
            Some(_) | None => (status.presence == Availability::Gone
                && status.incarnation < incarnation)
                .then_some(None),
        }
    }
}

/// Registration of a worker's name, which its spec owns. The record ends it when the worker is removed, because clones
/// of the spec may live on.
pub(crate) type NameSlot = Mutex<Option<Box<dyn Any + Send>>>;

/// Ends the registration of a removed worker. Call this without the lock of its record.
pub(super) fn release_name(slot: &Weak<NameSlot>) {
    let registration = slot.upgrade().and_then(|slot| slot.lock().take());
    drop(registration);
}

/// Load of a worker at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WorkerLoad {
    /// Number of messages that are known to wait, by any reference.
    pub(crate) mailbox_len: usize,
    pub(crate) capacity: usize,
    /// Number of messages whose handlers have begun, in all incarnations.
    pub(crate) handled: u64,
    /// Time for which the current handler has run.
    pub(crate) busy_for: Option<Duration>,
}

/// Record of a child in the tree, independent of the child's type.
pub(crate) trait ChildRecord: Any + Send + Sync {
    fn status(&self) -> ChildStatus;

    /// Stores the consecutive failures for the next incarnation of the supervisor.
    fn store_failures(&self, failures: FailureRow);

    /// Makes a worker finish its work, and then stop. Returns false if ractor has to stop the actor.
    fn stop_gracefully(&self, _plan: StopPlan) -> bool {
        false
    }

    /// Notes the name that a worker releases when it is removed.
    fn note_name(&self, _slot: Weak<NameSlot>) {}

    /// Kills a worker in its handler, so that it still counts its messages. Returns false if ractor has to kill the actor.
    fn abort_handler(&self) -> bool {
        false
    }

    /// Marks the end of an incarnation, or of its failed start.
    fn close(&self, incarnation: u64);

    /// Stores the exit reason of an incarnation that has ended with everything that it owned.
    fn store_exit(&self, _incarnation: u64, _reason: &ExitReason) {}

    fn set_next_state(&self, next: ChildFate);

    /// Returns the liveness count, which is odd while a handler runs. A supervisor has none: its
    /// turns are short and never wait.
    fn liveness_count(&self) -> u64 {
        0
    }

    /// Returns the mailbox that the code gives a worker, without overrides.
    fn mailbox(&self) -> Option<Mailbox> {
        None
    }

    /// Returns the load of a worker.
    fn load(&self) -> Option<WorkerLoad> {
        None
    }

    /// Makes a worker count the messages to its `ActorRef` before its next handler.
    fn request_count(&self) {}

    /// Returns the variant of the message in whose handler an incarnation has failed, or was killed.
    fn failed_message(&self, _incarnation: u64) -> Option<String> {
        None
    }

    /// Returns true from a request for a count until the worker has counted.
    fn is_counting(&self) -> bool {
        false
    }

    /// Returns true for a worker of the tree with this id.
    fn is_worker_of(&self, _tree: u64) -> bool {
        false
    }

    /// Returns the number of the last queued message, if the child has one.
    fn last_queued(&self) -> Option<u64> {
        None
    }

    /// Returns true if all messages up to this number are handled, or are dead letters.
    fn has_handled(&self, _number: u64) -> bool {
        true
    }
}

/// Waits until `check` returns a value. It is called at once, and again after each change.
pub(super) async fn wait_for<T>(change: &Notify, mut check: impl FnMut() -> Option<T>) -> T {
    loop {
        // The waiter registers before the check, so that no change after the check is missed.
        let mut changed = pin!(change.notified());
        changed.as_mut().enable();
        if let Some(value) = check() {
            return value;
        }
        changed.await;
    }
}
