//! The record of a worker in the tree, with its mailbox.
//!
//! Messages sent through a handle are queued here and not in ractor's mailbox. From the first
//! message on, the actor monitors itself, so that wake-ups arrive on its own supervision port. Each
//! wake-up handles one message, so that ractor's priorities (kill, stop, supervision, messages)
//! hold between any two.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use ractor::pg::GroupChangeMessage;
use ractor::{ActorCell, SupervisionEvent};
use tokio::sync::Notify;

use crate::context::{SharedTreeContext, TreePosition};
use crate::event::DeadLetterReason;
use crate::exit::ExitReason;
use crate::mailbox::{Mailbox, MailboxStats, Overflow, SendError, WhileRestarting, admit};
use crate::path::Path;
use crate::proto::{ChildFate, FailureRow};
use crate::record::{Availability, ChildRecord, ChildStatus, wait_for};

/// After this many messages from the handle, ractor's own mailbox gets a turn.
const FAIR_SHARE: u32 = 32;

struct WorkerRecordState<M> {
    status: ChildStatus,
    queue: VecDeque<M>,
    cell: Option<ActorCell>,
    /// True if the running actor monitors itself. An actor without messages does not need to.
    is_monitored: bool,
    /// True while a wake-up is on its way. It leads to the handling of all queued messages.
    wake_pending: bool,
    handled_in_row: u32,
    waiting_senders: usize,
    /// Last incarnation that has ended with everything that it owned, and its exit reason.
    last_exit: Option<(u64, ExitReason)>,
    stats: MailboxStats,
}

impl<M> WorkerRecordState<M> {
    /// Returns the actor if it runs and no wake-up is on its way. The caller then sends one.
    fn begin_wake(&mut self) -> Option<ActorCell> {
        if self.wake_pending {
            return None;
        }
        let cell = self.cell.clone()?;
        self.wake_pending = true;
        if !self.is_monitored {
            self.is_monitored = true;
            cell.monitor(cell.clone());
        }
        Some(cell)
    }

    /// Removes all but the oldest `kept` messages, and counts them as dead letters.
    fn truncate_queue(&mut self, retained: usize) -> VecDeque<M> {
        let dead = self.queue.split_off(retained.min(self.queue.len()));
        self.stats.dead_letters += dead.len() as u64;
        dead
    }
}

pub(super) struct WorkerRecord<M> {
    pub(super) mailbox: Mailbox,
    pub(super) position: TreePosition,
    state: Mutex<WorkerRecordState<M>>,
    space: Notify,
    change: Notify,
    liveness: AtomicU64,
}

impl<M> WorkerRecord<M> {
    pub(super) fn new(mailbox: Mailbox) -> Self {
        Self {
            mailbox: Mailbox { capacity: mailbox.capacity.max(1), ..mailbox },
            position: TreePosition::default(),
            state: Mutex::new(WorkerRecordState {
                status: ChildStatus::new(),
                queue: VecDeque::new(),
                cell: None,
                is_monitored: false,
                wake_pending: false,
                handled_in_row: 0,
                waiting_senders: 0,
                last_exit: None,
                stats: MailboxStats::default(),
            }),
            space: Notify::new(),
            change: Notify::new(),
            liveness: AtomicU64::new(0),
        }
    }

    pub(super) fn status(&self) -> ChildStatus {
        self.state.lock().status
    }

    pub(super) fn stats(&self) -> MailboxStats {
        let state = self.state.lock();
        MailboxStats { waiting: state.queue.len(), ..state.stats }
    }

    pub(super) fn cell(&self) -> Option<ActorCell> {
        self.state.lock().cell.clone()
    }

    /// Marks the begin or the end of a handler: the count is odd while one runs.
    pub(super) fn tick_liveness(&self) {
        // Only one actor writes, so a plain addition loses nothing.
        self.liveness
            .store(self.liveness.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
    }

    /// Prepares the record for a start at a position in a tree.
    pub(super) fn prepare(&self, path: &Path, tree: &Arc<SharedTreeContext>) {
        self.position.set(path, tree);
        // The last incarnation may have ended in the middle of a handler.
        if self.liveness.load(Ordering::Relaxed) % 2 == 1 {
            self.tick_liveness();
        }
    }

    /// Returns the number of messages that may be queued at the moment, and the policy for further
    /// ones. `None` if the child accepts no messages.
    const fn capacity(&self, presence: Availability) -> Option<(usize, Overflow)> {
        match (presence, self.mailbox.absence) {
            (Availability::Up, _) => Some((self.mailbox.capacity, self.mailbox.overflow)),
            (Availability::Restarting | Availability::Unborn, WhileRestarting::Stash(max)) => {
                Some((max, Overflow::Refuse))
            }
            _ => None,
        }
    }

    pub(super) fn send(&self, message: M) -> Result<(), SendError<M>> {
        let mut state = self.state.lock();
        let presence = state.status.presence;
        let Some((capacity, overflow)) = self.capacity(presence) else {
            state.stats.unavailable += 1;
            return Err(SendError::Unavailable { message, presence });
        };
        let displaced = match admit(&mut state.queue, message, capacity, overflow) {
            Ok(displaced) => displaced,
            Err(message) => {
                state.stats.refused += 1;
                return Err(SendError::Full { message, capacity });
            }
        };
        state.stats.accepted += 1;
        state.stats.dead_letters += u64::from(displaced.is_some());
        let sleeping = state.begin_wake();
        drop(state);
        if let Some(cell) = sleeping {
            wake(&cell);
        }
        self.discard(displaced, DeadLetterReason::Overflow);
        Ok(())
    }

    /// Waits until a message is taken out, or the child starts or stops.
    pub(super) async fn wait_capacity(&self) {
        let _waiting = WaitingSender::new(self);
        let (change, space) = (self.change.notified(), self.space.notified());
        tokio::pin!(change, space);
        change.as_mut().enable();
        space.as_mut().enable();
        if !self.has_capacity() {
            tokio::select! {
                () = change => {}
                () = space => {}
            }
        }
    }

    /// Returns `false` if the next message would be refused for lack of capacity.
    fn has_capacity(&self) -> bool {
        let state = self.state.lock();
        self.capacity(state.status.presence).is_none_or(|(max, _)| state.queue.len() < max)
    }

    /// Waits until the child runs in a later incarnation than `incarnation`, and returns that one,
    /// or `None` if the child will not run.
    pub(super) async fn wait_started(&self, incarnation: u64) -> Option<u64> {
        wait_for(&self.change, || match self.status() {
            ChildStatus { presence: Availability::Up, incarnation: current, .. }
                if current > incarnation =>
            {
                Some(Some(current))
            }
            ChildStatus { presence: Availability::Down | Availability::Gone, .. } => Some(None),
            _ => None,
        })
        .await
    }

    /// Waits until an incarnation has ended with everything that it owned, and returns the exit
    /// reason. Returns `None` if a later one has ended since, or if there will be no such
    /// incarnation.
    pub(super) async fn wait_exit(&self, incarnation: u64) -> Option<ExitReason> {
        wait_for(&self.change, || {
            let state = self.state.lock();
            match &state.last_exit {
                Some((last, reason)) if *last == incarnation => return Some(Some(reason.clone())),
                Some((last, _)) if *last > incarnation => return Some(None),
                Some(_) | None => {}
            }
            let ChildStatus { presence, incarnation: last, .. } = state.status;
            (presence == Availability::Gone && last < incarnation).then_some(None)
        })
        .await
    }

    /// Drops messages that were accepted and never handled, and publishes their number.
    ///
    /// The caller holds no lock: a reply port in a message may wake its caller right here. A
    /// message that panics in its drop must not prevent the notification of the actor's end.
    fn discard(&self, messages: impl IntoIterator<Item = M>, reason: DeadLetterReason) {
        let mut count = 0;
        for message in messages {
            count += 1;
            if catch_unwind(AssertUnwindSafe(|| drop(message))).is_err() {
                tracing::error!("a message panicked while it was dropped");
            }
        }
        if count > 0
            && let Some((path, tree)) = self.position.with_tree()
        {
            tree.report_dead_letters(path, count, reason);
        }
    }

    /// Marks the actor as ready for messages.
    pub(super) fn open(&self, cell: &ActorCell, incarnation: u64) {
        let mut state = self.state.lock();
        state.status.open(incarnation);
        state.cell = Some(cell.clone());
        // Messages may have been kept for this incarnation.
        let sleeping = if state.queue.is_empty() { None } else { state.begin_wake() };
        drop(state);
        if let Some(cell) = sleeping {
            wake(&cell);
        }
        self.change.notify_waiters();
    }

    /// Returns the next message for the actor, which has just been woken.
    pub(super) fn take(&self) -> Option<M> {
        let mut state = self.state.lock();
        let message = state.queue.pop_front();
        let has_waiting_senders = state.waiting_senders > 0;
        let more = !state.queue.is_empty();
        state.wake_pending = more;
        state.handled_in_row = if more { state.handled_in_row + 1 } else { 0 };
        let yields = state.handled_in_row >= FAIR_SHARE;
        if yields {
            state.handled_in_row = 0;
        }
        let cell = if more { state.cell.clone() } else { None };
        drop(state);
        match cell {
            // A wake-up from another task leaves a gap in which ractor looks into its own mailbox.
            Some(cell) if yields => drop(tokio::spawn(async move { wake(&cell) })),
            Some(cell) => wake(&cell),
            None => {}
        }
        if has_waiting_senders {
            self.space.notify_one();
        }
        message
    }
}

/// Sender that waits for capacity, counted while it does.
struct WaitingSender<'a, M>(&'a WorkerRecord<M>);

impl<'a, M> WaitingSender<'a, M> {
    fn new(record: &'a WorkerRecord<M>) -> Self {
        record.state.lock().waiting_senders += 1;
        Self(record)
    }
}

impl<M> Drop for WaitingSender<'_, M> {
    fn drop(&mut self) {
        self.0.state.lock().waiting_senders -= 1;
    }
}

/// Wakes an actor that monitors itself, by an event about no group of actors.
fn wake(cell: &ActorCell) {
    let (scope, group) = (String::new(), String::new());
    let change = GroupChangeMessage::Join(scope, group, Vec::new());
    cell.notify_supervisor(SupervisionEvent::ProcessGroupChanged(change));
}

/// Returns `true` for the event that wakes an actor.
pub(super) const fn is_wake_up(event: &SupervisionEvent) -> bool {
    matches!(
        event,
        SupervisionEvent::ProcessGroupChanged(GroupChangeMessage::Join(scope, _, actors))
            if scope.is_empty() && actors.is_empty()
    )
}

impl<M: Send + 'static> ChildRecord for WorkerRecord<M> {
    fn status(&self) -> ChildStatus {
        self.state.lock().status
    }

    fn store_failures(&self, failures: FailureRow) {
        self.state.lock().status.failures = Some(failures);
    }

    fn close(&self, incarnation: u64) {
        let mut state = self.state.lock();
        if !state.status.close(incarnation) {
            return;
        }
        let cell = state.cell.take().filter(|_| state.is_monitored);
        state.is_monitored = false;
        state.wake_pending = false;
        let retained = match self.mailbox.absence {
            WhileRestarting::Stash(max) if state.status.presence == Availability::Restarting => max,
            WhileRestarting::Stash(_) | WhileRestarting::FailFast | WhileRestarting::Wait(_) => 0,
        };
        let dead = state.truncate_queue(retained);
        drop(state);
        if let Some(cell) = cell {
            cell.unmonitor(cell.clone());
        }
        self.discard(dead, DeadLetterReason::Ended);
        self.change.notify_waiters();
    }

    fn store_exit(&self, incarnation: u64, reason: &ExitReason) {
        let mut state = self.state.lock();
        // The next incarnation may have ended meanwhile.
        if state.last_exit.as_ref().is_none_or(|(last, _)| *last < incarnation) {
            state.last_exit = Some((incarnation, reason.clone()));
        }
        drop(state);
        self.change.notify_waiters();
    }

    fn set_next_state(&self, next: ChildFate) {
        let mut state = self.state.lock();
        if !state.status.set_next_state(next) {
            return;
        }
        let dead = state.truncate_queue(if next == ChildFate::Restarting { usize::MAX } else { 0 });
        drop(state);
        self.discard(dead, DeadLetterReason::Ended);
        self.change.notify_waiters();
    }

    fn liveness_count(&self) -> u64 {
        self.liveness.load(Ordering::Relaxed)
    }

    fn last_queued(&self, tree: u64) -> Option<u64> {
        let MailboxStats { waiting, accepted, .. } = self.stats();
        let is_in_tree = || self.position.with_tree().is_some_and(|(_, own)| own.id == tree);
        (waiting > 0 && is_in_tree()).then_some(accepted)
    }

    fn has_handled(&self, number: u64) -> bool {
        let state = self.state.lock();
        let taken = state.stats.accepted - state.queue.len() as u64;
        let is_busy = state.cell.is_some() && self.liveness_count() % 2 == 1;
        taken > number || (taken == number && !is_busy)
    }
}
