//! The record of a worker in the tree, with its mailbox.
//!
//! Messages of handles go straight into ractor's mailbox, so they keep their order with all other
//! messages, and the record only counts them. Only a mailbox that has to take messages back holds
//! them itself.

use std::any::Any;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use parking_lot::{Mutex, MutexGuard};
use ractor::{ActorCell, ActorRef, ActorStatus};
use tokio::sync::{Notify, oneshot};

use crate::context::{SharedTreeContext, TreePosition};
use crate::event::{DeadLetterReason, TreeEventKind};
use crate::exit::ExitReason;
use crate::mailbox::{Mailbox, MailboxStats, Overflow, SendError, WhileRestarting, admit};
use crate::path::Path;
use crate::proto::{ChildFate, FailureRow};
use crate::record::{Availability, ChildRecord, ChildStatus, wait_for};

use super::held::{HeldQueue, after_poll};
use super::sent::{CountedSender, SentMessages};

/// Senders write this state for each message, so it shares no cache line with the fields that the actor reads.
#[repr(align(64))]
struct WorkerRecordState<M> {
    status: ChildStatus,
    /// Messages that are not in the actor's batch yet.
    sent: SentMessages<M>,
    /// Value of [`ActorCounts::taken`] when it was last read.
    taken_seen: u64,
    held: Option<Box<HeldQueue<M>>>,
    cell: Option<ActorCell>,
    /// True once the log has a message about an overflow in this incarnation.
    has_overflowed: bool,
    /// Last incarnation that has ended with everything that it owned, and its exit reason.
    last_exit: Option<(u64, ExitReason)>,
    stats: MailboxStats,
}

impl<M> WorkerRecordState<M> {
    /// Returns true if the actor takes no further messages, although it may still handle earlier ones.
    fn is_ending(&self) -> bool {
        self.cell.as_ref().is_some_and(|cell| cell.get_status() >= ActorStatus::Draining)
    }

    const fn refuse_as_unavailable(&mut self, message: M) -> SendError<M> {
        self.stats.unavailable += 1;
        SendError::Unavailable { message, presence: self.status.presence }
    }
}

/// Counts that the actor updates for each message, in a cache line apart from the state that senders update.
#[derive(Default)]
#[repr(align(64))]
struct ActorCounts {
    /// Accepted messages that have left ractor's mailbox, in all incarnations.
    taken: AtomicU64,
    liveness: AtomicU64,
    waiting_senders: AtomicUsize,
}

pub(super) struct WorkerRecord<M> {
    pub(super) mailbox: Mailbox,
    pub(super) position: TreePosition,
    state: Mutex<WorkerRecordState<M>>,
    space: Notify,
    change: Notify,
    counts: ActorCounts,
}

impl<M> WorkerRecord<M> {
    pub(super) fn new(mailbox: Mailbox) -> Self {
        Self {
            mailbox: Mailbox { capacity: mailbox.capacity.max(1), ..mailbox },
            position: TreePosition::default(),
            state: Mutex::new(WorkerRecordState {
                status: ChildStatus::new(),
                sent: SentMessages::default(),
                held: mailbox.takes_back().then(|| Box::new(HeldQueue::new())),
                cell: None,
                taken_seen: 0,
                has_overflowed: false,
                last_exit: None,
                stats: MailboxStats::default(),
            }),
            space: Notify::new(),
            change: Notify::new(),
            counts: ActorCounts::default(),
        }
    }

    pub(super) fn status(&self) -> ChildStatus {
        self.state.lock().status
    }

    /// Returns the number of messages of handles that the actor has not taken.
    fn waiting(&self, state: &WorkerRecordState<M>) -> usize {
        if let Some(held) = &state.held {
            return held.queue.len();
        }

        let taken = self.counts.taken.load(Ordering::SeqCst);
        usize::try_from(state.stats.accepted.saturating_sub(taken)).unwrap_or(usize::MAX)
    }

    pub(super) fn stats(&self) -> MailboxStats {
        let state = self.state.lock();
        MailboxStats { waiting: self.waiting(&state), ..state.stats }
    }

    pub(super) fn cell(&self) -> Option<ActorCell> {
        self.state.lock().cell.clone()
    }

    /// Marks the begin or the end of a handler: the count is odd while one runs.
    pub(super) fn tick_liveness(&self) {
        // Only one actor writes, so a plain addition loses nothing.
        let count = self.counts.liveness.load(Ordering::Relaxed);
        self.counts.liveness.store(count.wrapping_add(1), Ordering::Relaxed);
    }

    /// Prepares the record for a start at a position in a tree.
    pub(super) fn prepare(&self, path: &Path, tree: &Arc<SharedTreeContext>) {
        self.position.set(path, tree);
        // The sequences of the last incarnation may have sent messages after its end.
        self.state.lock().sent = SentMessages::default();
        // The last incarnation may have ended in the middle of a handler.
        if self.counts.liveness.load(Ordering::Relaxed) % 2 == 1 {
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

    pub(super) fn send(&self, message: M) -> Result<(), SendError<M>>
    where
        M: Send + 'static,
    {
        let mut locked = self.state.lock();
        let state = &mut *locked;
        let is_direct = state.held.is_none() && state.status.presence == Availability::Up;
        let actor = match &state.cell {
            Some(actor) if is_direct => actor,
            _ => return self.hold_or_refuse(locked, message),
        };

        // The count of taken messages only grows, so an old value can only make the mailbox look
        // fuller. The actor's cache line is read only in that case.
        let is_full =
            |taken| state.stats.accepted.saturating_sub(taken) >= self.mailbox.capacity as u64;
        if is_full(state.taken_seen) {
            state.taken_seen = self.counts.taken.load(Ordering::SeqCst);
            if is_full(state.taken_seen) {
                return self.hold_or_refuse(locked, message);
            }
        }

        if let Err(message) = state.sent.send(actor, message, CountedSender::Handle) {
            state.status.close(state.status.incarnation);
            return Err(state.refuse_as_unavailable(message));
        }
        state.stats.accepted += 1;
        Ok(())
    }

    /// Handles a message that does not go into ractor's mailbox.
    fn hold_or_refuse(
        &self,
        mut state: MutexGuard<'_, WorkerRecordState<M>>,
        message: M,
    ) -> Result<(), SendError<M>> {
        if state.is_ending() {
            let incarnation = state.status.incarnation;
            state.status.close(incarnation);
        }
        let Some((capacity, overflow)) = self.capacity(state.status.presence) else {
            return Err(state.refuse_as_unavailable(message));
        };

        let is_running = state.status.presence == Availability::Up;
        let admitted = match &mut state.held {
            Some(held) => admit(&mut held.queue, message, capacity, overflow),
            None => Err(message),
        };
        let displaced = match admitted {
            Ok(displaced) => displaced,
            Err(message) => {
                state.stats.refused += 1;
                return Err(SendError::Full { message, capacity });
            }
        };

        if let Some(held) = &mut state.held {
            held.deliver(is_running);
        }
        state.stats.accepted += 1;
        state.stats.dead_letters += u64::from(displaced.is_some());
        drop(state);
        self.discard(displaced, 0, DeadLetterReason::Overflow);
        Ok(())
    }

    /// Waits until a message is taken out, or the child starts or stops.
    pub(super) async fn wait_capacity(&self) {
        // The sender registers before it checks the capacity. So a message that the actor takes
        // either shows in the check, or causes a notification.
        let _waiting = WaitingSender::new(self);
        let change = self.change.notified();
        let space = self.space.notified();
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
        self.capacity(state.status.presence).is_none_or(|(max, _)| self.waiting(&state) < max)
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

    /// Drops messages that were accepted and never handled, and reports them with the `lost` ones that ractor drops.
    ///
    /// The caller holds no lock: a reply port in a message may wake its caller right here. A
    /// message that panics in its drop must not prevent the notification of the actor's end.
    fn discard(
        &self,
        messages: impl IntoIterator<Item = M>,
        lost: usize,
        reason: DeadLetterReason,
    ) {
        let mut count = lost as u64;
        for message in messages {
            count += 1;
            if catch_unwind(AssertUnwindSafe(|| drop(message))).is_err() {
                tracing::error!("a message panicked while it was dropped");
            }
        }

        if count > 0
            && let Some((path, tree)) = self.position.with_tree()
        {
            let is_repeated_overflow = reason == DeadLetterReason::Overflow
                && std::mem::replace(&mut self.state.lock().has_overflowed, true);
            if !is_repeated_overflow {
                tree.log_dead_letters(&path, count, reason);
            }
            tree.publish(path, 0, TreeEventKind::DeadLetters { count, reason });
        }
    }

    /// Marks the actor as ready for messages.
    pub(super) fn open(&self, cell: &ActorCell, incarnation: u64) {
        let mut state = self.state.lock();
        state.status.open(incarnation);
        state.cell = Some(cell.clone());
        state.has_overflowed = false;
        if let Some(held) = &mut state.held {
            held.open(cell);
        }
        drop(state);
        self.change.notify_waiters();
    }

    /// Notes that the actor has taken a message from ractor's mailbox. Returns the channel of a sequence that waits
    /// for the end of the handler.
    pub(super) fn note_taken(
        &self,
        batch: &mut SentMessages<M>,
        message: &M,
    ) -> Option<oneshot::Sender<()>> {
        if batch.len() == 0 {
            std::mem::swap(batch, &mut self.state.lock().sent);
        }

        let origin = batch.remove(message);
        self.note_direct_message(origin.is_some());
        if let CountedSender::Sequence(handled) = origin? {
            return Some(handled);
        }

        self.counts.taken.fetch_add(1, Ordering::SeqCst);
        self.wake_sender();
        None
    }

    fn wake_sender(&self) {
        if self.counts.waiting_senders.load(Ordering::SeqCst) > 0 {
            self.space.notify_one();
        }
    }

    /// Notes that the actor has taken a supervision event, or a message that was not held.
    pub(super) fn note_direct_message(&self, is_item: bool) {
        if self.mailbox.takes_back()
            && let Some(held) = &mut self.state.lock().held
        {
            held.note_direct_message(is_item);
        }
    }

    /// Returns the held message for a wake-up, if one is due.
    pub(super) fn take_held(&self, batch: &SentMessages<M>) -> Option<M> {
        let mut state = self.state.lock();
        let is_draining = state.is_ending();
        let items = batch.len() + state.sent.len();
        let message = state.held.as_mut()?.take(is_draining, items)?;
        self.wake_sender();
        Some(message)
    }

    /// Lets the turn of ractor's mailbox end when the actor finds that mailbox empty.
    pub(super) fn poll_continue_turn(self: &Arc<Self>, context: &mut Context<'_>) -> Poll<()>
    where
        M: Send + 'static,
    {
        // Without a budget, the task would not look into the mailbox.
        drop(ready!(tokio::task::coop::poll_proceed(context)));

        let mut state = self.state.lock();
        let is_draining = state.is_ending();
        let position = state.held.as_mut().and_then(|held| held.continue_turn(is_draining));
        drop(state);

        if let Some(position) = position {
            let record = Arc::clone(self);
            after_poll(move || {
                if let Some(held) = &mut record.state.lock().held {
                    held.end_turn(position);
                }
            });
        }
        Poll::Ready(())
    }
}

/// Sends a message past the limits of the handle, and waits until the actor has handled it. `record` is that of the
/// actor, if it is supervised. Returns `false` if the actor is ending, or the handler has failed.
pub(crate) async fn send_and_wait<M: Send + 'static>(
    record: Option<&dyn ChildRecord>,
    actor: &ActorRef<M>,
    message: M,
) -> bool {
    let Some(record) =
        record.and_then(|record| (record as &dyn Any).downcast_ref::<WorkerRecord<M>>())
    else {
        tokio::task::coop::consume_budget().await;
        return actor.send_message(message).is_ok();
    };

    let (sender, handled) = oneshot::channel();
    let refused = record.state.lock().sent.send(actor, message, CountedSender::Sequence(sender));
    // A refused message is dropped without the lock. Its channel is closed, which ends the wait.
    drop(refused);
    handled.await.is_ok()
}

/// Sender that waits for capacity, counted while it does.
struct WaitingSender<'a, M>(&'a WorkerRecord<M>);

impl<'a, M> WaitingSender<'a, M> {
    fn new(record: &'a WorkerRecord<M>) -> Self {
        record.counts.waiting_senders.fetch_add(1, Ordering::SeqCst);
        Self(record)
    }
}

impl<M> Drop for WaitingSender<'_, M> {
    fn drop(&mut self) {
        self.0.counts.waiting_senders.fetch_sub(1, Ordering::SeqCst);
    }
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
        if state.status.incarnation != incarnation || state.cell.is_none() {
            return;
        }
        state.cell = None;
        state.status.close(incarnation);

        let kept = match self.mailbox.absence {
            WhileRestarting::Stash(max) if state.status.presence == Availability::Restarting => max,
            WhileRestarting::Stash(_) | WhileRestarting::FailFast | WhileRestarting::Wait(_) => 0,
        };
        let dead = state.held.as_mut().map(|held| held.close(kept)).unwrap_or_default();

        // ractor drops the messages in its mailbox. They count as taken, so that the next
        // incarnation has the whole capacity.
        let lost = if state.held.is_some() { 0 } else { self.waiting(&state) };
        state.sent = SentMessages::default();
        self.counts.taken.store(state.stats.accepted, Ordering::SeqCst);
        state.stats.dead_letters += (dead.len() + lost) as u64;
        drop(state);

        self.discard(dead, lost, DeadLetterReason::Ended);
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

        let dead = match &mut state.held {
            Some(held) if next != ChildFate::Restarting => held.close(0),
            _ => VecDeque::new(),
        };
        state.stats.dead_letters += dead.len() as u64;
        drop(state);

        self.discard(dead, 0, DeadLetterReason::Ended);
        self.change.notify_waiters();
    }

    fn liveness_count(&self) -> u64 {
        self.counts.liveness.load(Ordering::Relaxed)
    }

    fn last_queued(&self, tree: u64) -> Option<u64> {
        let MailboxStats { waiting, accepted, .. } = self.stats();
        let is_in_tree = || self.position.with_tree().is_some_and(|(_, own)| own.id == tree);
        (waiting > 0 && is_in_tree()).then_some(accepted)
    }

    fn has_handled(&self, number: u64) -> bool {
        let state = self.state.lock();
        let taken = state.stats.accepted - self.waiting(&state) as u64;
        // The last message that the actor has taken may still be in its handler.
        let is_busy = state.cell.is_some() && self.liveness_count() % 2 == 1;
        taken > number || (taken == number && !is_busy)
    }
}
