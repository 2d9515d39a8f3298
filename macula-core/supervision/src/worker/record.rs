//! The record of a worker in the tree, with its mailbox.
//!
//! A message of a handle waits in one of three places:
//!
//! - In ractor's mailbox, by default. There it keeps its order with all other messages.
//! - In the [`WorkerQueue`] of the incarnation, after a transfer, or if the mailbox has to take messages back.
//! - In the stash, between two incarnations.
//!
//! Each accepted message is handled, or is counted as a dead letter. Messages are dropped without the lock, because a drop
//! runs code of the program.

use std::collections::VecDeque;
use std::mem::discriminant;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use ractor::{ActorCell, ActorStatus, MessagingErr, SpawnErr};
use tokio::sync::{Notify, oneshot};

use crate::blocking::current_actor;
use crate::context::{SharedTreeContext, TreePosition};
use crate::event::DeadLetterReason;
use crate::exit::ExitReason;
use crate::mailbox::{Mailbox, MailboxStats, Overflow, SendError, WhileRestarting, drop_message};
use crate::path::Path;
use crate::proto::{ChildFate, FailureRow, StopPlan};
use crate::record::{
    Availability, ChildRecord, ChildStatus, LastExit, NameSlot, WorkerLoad, release_name, wait_for,
};
use crate::wake_up::ActorWaker;

use super::activity::WorkerActivity;
use super::options::MessageOptions;
use super::queue::{MailboxEntry, PendingSenders, QueueStep, WorkerQueue};
use super::sent::{ExpectedMessages, MailboxSender, Recount, SentMessages};

/// Way by which a message comes to the mailbox.
pub(super) enum SendRoute {
    Handle,
    /// A handle whose caller waits for the end of the handler. An accepted message takes the channel.
    WithReceipt(Option<oneshot::Sender<()>>),
    /// A sender that cannot be told of a refusal. Its messages are kept beyond the capacity, and until the next start.
    StableReference,
}

/// Senders write this state for each message, so it shares no cache line with the fields that the actor reads.
#[repr(align(64))]
struct WorkerRecordState<M> {
    status: ChildStatus,
    /// Configuration of the current incarnation, with overrides.
    mailbox: Mailbox,
    /// Incarnation whose remaining messages are still to be counted.
    open_incarnation: Option<u64>,
    /// Actor that has started, and has not failed or stopped.
    cell: Option<ActorCell>,
    /// True if handles send to `queue`, and not to ractor's mailbox.
    uses_queue: bool,
    /// Messages in ractor's mailbox that are not in the actor's batch yet.
    sent: SentMessages<M>,
    /// Number of messages that handles have sent to ractor's mailbox, in all incarnations.
    sent_count: u64,
    /// Value of [`ActorCounts::taken`] when it was last read.
    taken_seen: u64,
    recount: Recount,
    queue: WorkerQueue<M>,
    stash: VecDeque<MailboxEntry<M>>,
    /// Actors behind the stable references.
    references: Vec<ActorCell>,
    /// True once the log has a line about a single dropped message, since the last start.
    has_logged_drop: bool,
    name: Weak<NameSlot>,
    last_exit: LastExit,
    /// Last incarnation that has ended in a handler, and the variant of that message.
    failed_message: Option<(u64, String)>,
    stats: MailboxStats,
}

impl<M> WorkerRecordState<M> {
    /// Returns the number of messages that use the capacity, if so many have left ractor's mailbox.
    fn waiting(&self, taken: u64) -> usize {
        let sent = usize::try_from(self.sent_count.saturating_sub(taken)).unwrap_or(usize::MAX);
        sent + self.queue.used() + self.stash.len()
    }

    /// Returns true if the running incarnation takes a message. During a stop, that is only one that continues accepted work.
    fn accepts(&self, route: &SendRoute) -> bool {
        let Some(cell) = &self.cell else { return false };
        if cell.get_status() >= ActorStatus::Draining {
            return false;
        }

        // Once a reference has passed on what it had at the stop, its messages are for the next incarnation, if one follows.
        let is_reference = matches!(route, SendRoute::StableReference);
        let is_for_this_one = self.queue.senders.references > 0 || !self.expects_start();
        self.status.presence == Availability::Up
            || (is_reference && is_for_this_one)
            || current_actor() == Some(cell.get_id().pid())
    }

    const fn expects_start(&self) -> bool {
        matches!(self.status.presence, Availability::Restarting | Availability::Unborn)
    }

    /// Returns the number of messages of handles that are kept for the next incarnation, or `None` if there is no stash.
    const fn stash_capacity(&self) -> Option<usize> {
        match self.mailbox.absence {
            WhileRestarting::Stash(max) if self.expects_start() => Some(max),
            _ => None,
        }
    }

    /// Moves the messages for the next incarnation into the stash, and returns all others.
    fn stash_rest(&mut self) -> VecDeque<MailboxEntry<M>> {
        // Only messages of handles are stashed. The others, such as timers, are meant for this incarnation.
        let capacity = self.stash_capacity();
        let mut queue = std::mem::replace(&mut self.queue, WorkerQueue::new());
        let (mut waiting, mut dead): (VecDeque<_>, VecDeque<_>) =
            std::iter::from_fn(|| queue.pop())
                .partition(|queued| queued.origin.is_handle() && capacity.is_some());
        waiting.append(&mut self.stash);

        for queued in waiting {
            let has_room = capacity.is_some_and(|capacity| self.stash.len() < capacity);
            if has_room || (queued.origin == MailboxSender::Reference && self.expects_start()) {
                self.stash.push_back(queued);
            } else {
                dead.push_back(queued);
            }
        }
        dead
    }

    fn refuse_as_unavailable(&mut self, message: M) -> SendError<M> {
        self.status.close(self.status.incarnation);
        self.stats.unavailable += 1;
        SendError::Unavailable { message, presence: self.status.presence }
    }

    const fn refuse_as_full(&mut self, message: M, capacity: usize) -> SendError<M> {
        self.stats.refused += 1;
        SendError::Full { message, capacity }
    }

    fn accept(&mut self, message: M, route: &mut SendRoute) -> MailboxEntry<M> {
        self.stats.accepted += 1;
        let mut queued = MailboxEntry::new(message, MailboxSender::Handle);
        match route {
            SendRoute::Handle => {}
            SendRoute::WithReceipt(receipt) => queued.receipt = receipt.take(),
            SendRoute::StableReference => queued.origin = MailboxSender::Reference,
        }
        queued
    }

    /// Ends the stable references, and returns them. Their remaining messages become dead letters.
    fn end_references(&mut self) -> Vec<ActorCell> {
        for reference in &self.references {
            // The program may have stopped the reference.
            reference.drain().ok();
        }
        std::mem::take(&mut self.references)
    }
}

impl<M> Drop for WorkerRecordState<M> {
    fn drop(&mut self) {
        self.end_references();
    }
}

/// Counts that the actor updates for each message, in a cache line apart from the state that senders update.
#[derive(Default)]
#[repr(align(64))]
struct ActorCounts {
    /// Messages of handles that have left ractor's mailbox, in all incarnations.
    taken: AtomicU64,
    waiting_senders: AtomicUsize,
    activity: WorkerActivity,
}

pub(crate) struct WorkerRecord<M> {
    pub(super) options: MessageOptions<M>,
    pub(super) position: TreePosition,
    state: Mutex<WorkerRecordState<M>>,
    space: Notify,
    change: Notify,
    counts: ActorCounts,
}

impl<M> WorkerRecord<M> {
    pub(super) fn new(options: MessageOptions<M>) -> Self {
        Self {
            state: Mutex::new(WorkerRecordState {
                status: ChildStatus::new(),
                mailbox: options.mailbox,
                open_incarnation: None,
                cell: None,
                uses_queue: false,
                sent: SentMessages::new(),
                sent_count: 0,
                taken_seen: 0,
                recount: Recount::default(),
                queue: WorkerQueue::new(),
                stash: VecDeque::new(),
                references: Vec::new(),
                has_logged_drop: false,
                name: Weak::new(),
                last_exit: LastExit::default(),
                failed_message: None,
                stats: MailboxStats::default(),
            }),
            options,
            position: TreePosition::default(),
            space: Notify::new(),
            change: Notify::new(),
            counts: ActorCounts::default(),
        }
    }

    pub(super) fn status(&self) -> ChildStatus {
        self.state.lock().status
    }

    pub(super) fn mailbox_in_effect(&self) -> Mailbox {
        self.state.lock().mailbox
    }

    /// Returns the number of messages that use the capacity.
    fn waiting(&self, state: &WorkerRecordState<M>) -> usize {
        state.waiting(self.counts.taken.load(Ordering::SeqCst))
    }

    /// Returns the number of messages that are known to wait, from any sender.
    fn len(&self, state: &WorkerRecordState<M>) -> usize {
        self.waiting(state) + state.queue.len() - state.queue.used()
    }

    pub(super) fn stats(&self) -> MailboxStats {
        let state = self.state.lock();
        MailboxStats { waiting: self.waiting(&state), ..state.stats }
    }

    pub(super) fn cell(&self) -> Option<ActorCell> {
        self.state.lock().cell.clone()
    }

    pub(super) const fn activity(&self) -> &WorkerActivity {
        &self.counts.activity
    }

    pub(super) fn queue(&self) -> MappedMutexGuard<'_, WorkerQueue<M>> {
        MutexGuard::map(self.state.lock(), |state| &mut state.queue)
    }

    /// Returns true if messages to the `ActorRef` are work of the program, which is finished at a stop and counted at a
    /// loss. The node's own actors get only timers and wake-ups that way.
    pub(super) fn owns_all_messages(&self) -> bool {
        self.options.has_messages
            && self.position.with_tree().is_some_and(|(path, tree)| tree.is_of_program(&path))
    }

    /// Prepares the record for a start at a position in a tree.
    pub(super) fn prepare(&self, path: &Path, tree: &Arc<SharedTreeContext>, incarnation: u64) {
        self.position.set(path, tree);
        self.activity().reset();
        let mailbox = tree.overrides.read().mailbox(path, self.options.mailbox);

        let mut state = self.state.lock();
        state.mailbox = mailbox.capacity(mailbox.capacity.max(1));
        state.open_incarnation = Some(incarnation);
    }

    /// Marks the actor as ready for messages.
    pub(super) fn open(&self, waker: ActorWaker, incarnation: u64) {
        let mut state = self.state.lock();
        state.status.open(incarnation);
        state.cell = Some(waker.actor.clone());
        state.has_logged_drop = false;

        // An override may have ended the stashing, and no new message must overtake the stash.
        state.uses_queue = state.mailbox.takes_back() || !state.stash.is_empty();
        for stashed in std::mem::take(&mut state.stash) {
            state.queue.push(stashed);
        }
        state.queue.open(waker);

        drop(state);
        self.change.notify_waiters();
    }

    /// Marks the actor as not running for new messages. [`close`](ChildRecord::close) counts the remaining ones.
    pub(super) fn refuse_messages(&self, incarnation: u64) {
        let mut state = self.state.lock();
        state.cell = None;
        state.status.close(incarnation);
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
        let capacity = if state.accepts(&SendRoute::Handle) {
            Some(state.mailbox.capacity)
        } else {
            state.stash_capacity()
        };
        capacity.is_none_or(|capacity| self.waiting(&state) < capacity)
    }

    pub(super) fn wake_sender(&self) {
        if self.counts.waiting_senders.load(Ordering::SeqCst) > 0 {
            self.space.notify_one();
        }
    }

    /// Waits until the child runs in a later incarnation than `incarnation`, and returns that one,
    /// or `None` if the child will not run.
    pub(super) async fn wait_started(&self, incarnation: u64) -> Option<u64> {
        wait_for(&self.change, || self.status().start_after(incarnation)).await
    }

    /// As [`wait_started`](Self::wait_started), but also waits while only a request can start the child.
    pub(super) async fn wait_revived(&self, incarnation: u64) -> Option<u64> {
        wait_for(&self.change, || self.position.revival(self.status(), incarnation)).await
    }

    /// Waits until an incarnation has ended with everything that it owned.
    pub(super) async fn wait_exit(&self, incarnation: u64) -> Option<ExitReason> {
        wait_for(&self.change, || {
            let state = self.state.lock();
            state.last_exit.of(incarnation, &state.status)
        })
        .await
    }

    /// Waits until the running incarnation is requested to stop.
    pub(super) async fn wait_stopping(&self) {
        wait_for(&self.change, || self.queue().stop_deadline()).await;
    }

    /// Notes that the actor has taken a message from ractor's mailbox, and handles it at once.
    pub(super) fn note_taken(&self, expected: &mut ExpectedMessages<M>, message: &M) {
        if expected.batch.is_empty() {
            std::mem::swap(&mut expected.batch, &mut self.state.lock().sent);
        }
        if expected.remove(message) == MailboxSender::Handle {
            self.counts.taken.fetch_add(1, Ordering::SeqCst);
            self.wake_sender();
        }
    }

    /// Returns the action for a wake-up.
    pub(super) fn step(&self) -> QueueStep<M> {
        let mut state = self.state.lock();
        let has_sent_messages = state.sent_count > self.counts.taken.load(Ordering::SeqCst);
        if has_sent_messages && state.queue.stop_deadline().is_some() {
            state.queue.note_input();
        }
        // The stash of the start has been delivered, so no new message can overtake it.
        if state.queue.len() == 0 {
            state.uses_queue = state.mailbox.takes_back();
        }
        state.queue.step()
    }

    /// Moves a message from ractor's mailbox to the queue.
    pub(super) fn transfer(&self, expected: &mut ExpectedMessages<M>, message: M) {
        let mut state = self.state.lock();
        if expected.batch.is_empty() {
            std::mem::swap(&mut expected.batch, &mut state.sent);
        }

        let origin = expected.remove(&message);
        if origin == MailboxSender::Handle {
            self.counts.taken.fetch_add(1, Ordering::SeqCst);
        }
        state.recount.was_needed |= origin == MailboxSender::Ambiguous;
        state.queue.transfer(MailboxEntry::new(message, origin));
    }

    /// Sends the item of a sequence, past the capacity. The channel gets a value when its handler has succeeded.
    pub(super) fn send_item(&self, message: M) -> oneshot::Receiver<()> {
        let (receipt, handled) = oneshot::channel();
        let mut state = self.state.lock();
        if state.open_incarnation.is_some() {
            let queued = MailboxEntry::new(message, MailboxSender::Sequence);
            state.queue.push(MailboxEntry { receipt: Some(receipt), ..queued });
        } else {
            drop(state);
            self.discard_one(message, DeadLetterReason::Ended);
        }
        handled
    }

    /// Notes that a sender of one kind has sent all that a stop has to wait for.
    pub(super) fn end_sender(&self, kind: fn(&mut PendingSenders) -> &mut usize) {
        let mut queue = self.queue();
        let count = kind(&mut queue.senders);
        // The end of the incarnation resets the count.
        *count = count.saturating_sub(1);
        if *count == 0 && queue.stop_deadline().is_some() {
            queue.note_input();
            queue.wake();
        }
    }

    /// Returns the stable reference with a name, or without one. `spawn` starts its actor if there is none.
    pub(super) fn reference(
        &self,
        name: Option<&str>,
        spawn: impl FnOnce() -> Result<ActorCell, SpawnErr>,
    ) -> Result<ActorCell, SpawnErr> {
        let has_ended = self.has_ended_for_good();
        let mut state = self.state.lock();
        state.references.retain(|actor| actor.get_status() < ActorStatus::Draining);
        if let Some(known) =
            state.references.iter().find(|actor| actor.get_name().as_deref() == name)
        {
            return Ok(known.clone());
        }

        let actor = spawn()?;
        state.references.push(actor.clone());
        if has_ended {
            state.end_references();
        }
        Ok(actor)
    }

    fn has_ended_for_good(&self) -> bool {
        self.position.has_ended_for_good(self.status().presence)
    }

    pub(super) fn store_failed_message(&self, incarnation: u64, variant: String) {
        self.state.lock().failed_message = Some((incarnation, variant));
    }

    /// Drops one of possibly very many messages. Only the first one of an incarnation is logged.
    pub(super) fn discard_one<T>(&self, message: T, reason: DeadLetterReason) {
        let mut state = self.state.lock();
        state.stats.dead_letters += 1;
        let is_first = !std::mem::replace(&mut state.has_logged_drop, true);
        drop(state);

        drop_message(message);
        self.position.report_dead_letter(reason, is_first);
    }

    /// Drops messages that a stop gives up.
    pub(super) fn discard_all(&self, dead: VecDeque<MailboxEntry<M>>) {
        self.discard_rest(self.state.lock(), dead, 0);
    }

    /// Drops the messages that are left at an end, and reports them with the `lost` ones that ractor drops.
    fn discard_rest(
        &self,
        mut state: MutexGuard<'_, WorkerRecordState<M>>,
        dead: VecDeque<MailboxEntry<M>>,
        lost: u64,
    ) {
        let count = dead.len() as u64 + lost;
        state.stats.dead_letters += count;
        let has_references = !state.references.is_empty() && state.open_incarnation.is_none();
        let name = (state.status.presence == Availability::Gone).then(|| state.name.clone());
        drop(state);

        dead.into_iter().for_each(drop_message);
        self.position.report_dead_letters(count);

        name.iter().for_each(release_name);
        if has_references && self.has_ended_for_good() {
            let references = self.state.lock().end_references();
            if let Some((_, tree)) = self.position.with_tree() {
                tree.note_ending_references(references);
            }
        }
        self.change.notify_waiters();
    }
}

impl<M: ractor::Message> WorkerRecord<M> {
    /// Sends a message, and waits for nothing.
    pub(super) fn try_send(&self, message: M, route: &mut SendRoute) -> Result<(), SendError<M>> {
        let mut locked = self.state.lock();
        let state = &mut *locked;

        // The count of taken messages only grows, so an old value can only make the mailbox look
        // fuller. The actor's cache line is read only in that case.
        let Mailbox { capacity, overflow, .. } = state.mailbox;
        if state.waiting(state.taken_seen) >= capacity {
            state.taken_seen = self.counts.taken.load(Ordering::SeqCst);
        }
        let is_full = state.waiting(state.taken_seen) >= capacity;

        // ractor's send checks the actor's status. A second look would cost a cache line that the actor writes.
        let uses_queue = state.uses_queue || matches!(route, SendRoute::WithReceipt(_));
        let is_plain_send = !is_full && !uses_queue && state.status.presence == Availability::Up;
        let actor = match &state.cell {
            Some(actor) if is_plain_send || state.accepts(route) => actor,
            _ => return self.stash(locked, message, route),
        };
        let can_refuse = !matches!(route, SendRoute::StableReference);
        if is_full && can_refuse && overflow != Overflow::DropOldest {
            return Err(state.refuse_as_full(message, capacity));
        }

        if uses_queue {
            let displaces = is_full && overflow == Overflow::DropOldest;
            let displaced = if displaces { state.queue.remove_oldest() } else { None };
            let queued = state.accept(message, route);
            state.queue.push(queued);
            drop(locked);
            if let Some(displaced) = displaced {
                self.discard_one(displaced.message, DeadLetterReason::Overflow);
            }
            return Ok(());
        }

        let variant = discriminant(&message);
        if let Err(MessagingErr::SendErr(message)) = actor.send_message(message) {
            return self.stash(locked, message, route);
        }
        state.sent.push(variant);
        state.sent_count += 1;
        state.stats.accepted += 1;
        if state.recount.note_sent(capacity) {
            state.queue.request_count();
        }
        Ok(())
    }

    /// Keeps a message for the next incarnation, if the mailbox is configured so.
    #[cold]
    fn stash(
        &self,
        mut locked: MutexGuard<'_, WorkerRecordState<M>>,
        message: M,
        route: &mut SendRoute,
    ) -> Result<(), SendError<M>> {
        let state = &mut *locked;

        // Only ractor knows of a drain, a stop or a kill by the `ActorRef`.
        state.status.close(state.status.incarnation);
        match state.stash_capacity() {
            _ if matches!(route, SendRoute::StableReference) && state.expects_start() => {}
            Some(capacity) if self.waiting(state) < capacity => {}
            Some(capacity) => return Err(state.refuse_as_full(message, capacity)),
            None => return Err(state.refuse_as_unavailable(message)),
        }

        let queued = state.accept(message, route);
        state.stash.push_back(queued);

        // Only a stable reference can exceed the limits, and only this policy can keep it within them.
        let len_max = state.stash_capacity().unwrap_or(0).max(state.mailbox.capacity);
        let displaces =
            state.mailbox.overflow == Overflow::DropOldest && state.stash.len() > len_max;
        let displaced = if displaces { state.stash.pop_front() } else { None };
        drop(locked);
        if let Some(displaced) = displaced {
            self.discard_one(displaced.message, DeadLetterReason::Overflow);
        }
        Ok(())
    }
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

impl<M: ractor::Message> ChildRecord for WorkerRecord<M> {
    fn status(&self) -> ChildStatus {
        self.state.lock().status
    }

    fn store_failures(&self, failures: FailureRow) {
        self.state.lock().status.failures = Some(failures);
    }

    fn stop_gracefully(&self, StopPlan { kind, finish_within }: StopPlan) -> bool {
        if let Some(signal_stop) = &self.options.signal_stop
            && let Some(actor) = self.cell()
        {
            // ractor keeps the first reason, so this comes before the task can end by itself.
            actor.stop(Some("shutdown".to_owned()));
            signal_stop();
            return true;
        }
        if !self.owns_all_messages() {
            return false;
        }

        let mut locked = self.state.lock();
        let state = &mut *locked;
        state.status.begin_stop(kind);
        if state.cell.is_none() {
            return false;
        }

        let has_time = !finish_within.is_zero();
        state.references.retain(|actor| actor.get_status() < ActorStatus::Draining);
        if has_time
            && !state.references.is_empty()
            && let Some((_, tree)) = self.position.with_tree()
        {
            state.queue.senders.references = state.references.len();
            for reference in &state.references {
                tree.wake_ups.waker(reference.clone()).wake();
            }
        }

        state.queue.request_stop(finish_within, has_time && self.options.stop_message.is_some());
        drop(locked);
        self.change.notify_waiters();
        true
    }

    fn note_name(&self, slot: Weak<NameSlot>) {
        self.state.lock().name = slot;
    }

    fn abort_handler(&self) -> bool {
        self.owns_all_messages() && self.activity().abort()
    }

    fn close(&self, incarnation: u64) {
        let mut state = self.state.lock();
        if state.open_incarnation.take_if(|open| *open == incarnation).is_none() {
            return;
        }
        state.cell = None;
        state.status.close(incarnation);
        let dead = state.stash_rest();

        // ractor drops the messages in its mailbox. They count as taken, so that the next
        // incarnation has the whole capacity.
        let lost = state.sent_count - self.counts.taken.swap(state.sent_count, Ordering::SeqCst);
        state.sent = SentMessages::new();
        self.discard_rest(state, dead, lost);
    }

    fn store_exit(&self, incarnation: u64, reason: &ExitReason) {
        self.state.lock().last_exit.store(incarnation, reason);
        self.change.notify_waiters();
    }

    fn set_next_state(&self, next: ChildFate) {
        let mut state = self.state.lock();
        if !state.status.set_next_state(next) {
            return;
        }

        let is_restarting = next == ChildFate::Restarting;
        let dead = if is_restarting { VecDeque::new() } else { std::mem::take(&mut state.stash) };
        self.discard_rest(state, dead, 0);
    }

    fn mailbox(&self) -> Option<Mailbox> {
        Some(self.options.mailbox)
    }

    fn liveness_count(&self) -> u64 {
        self.activity().liveness()
    }

    fn load(&self) -> Option<WorkerLoad> {
        if !self.options.has_messages {
            return None;
        }
        let activity = self.activity();
        let busy_for = self.cell().and_then(|actor| activity.busy_for(actor.get_id().pid()));

        let state = self.state.lock();
        let capacity = state.mailbox.capacity;
        Some(WorkerLoad {
            mailbox_len: self.len(&state),
            capacity,
            handled: activity.handled(),
            busy_for,
        })
    }

    fn request_count(&self) {
        let mut state = self.state.lock();
        if self.options.has_messages && state.cell.is_some() && self.activity().is_busy() {
            state.queue.request_count();
        }
    }

    fn is_counting(&self) -> bool {
        self.queue().is_counting()
    }

    fn failed_message(&self, incarnation: u64) -> Option<String> {
        let (failed, variant) = self.state.lock().failed_message.clone()?;
        (failed == incarnation).then_some(variant)
    }

    fn is_worker_of(&self, tree: u64) -> bool {
        self.position.is_in_tree(tree)
    }

    fn last_queued(&self) -> Option<u64> {
        let len = self.len(&self.state.lock()) as u64;
        (len > 0).then(|| self.activity().handled() + len)
    }

    fn has_handled(&self, number: u64) -> bool {
        let state = self.state.lock();
        // The last message that the actor has taken may still be in its handler.
        let is_busy = state.cell.is_some() && self.activity().is_busy();
        self.activity().handled() > number || (!is_busy && self.len(&state) == 0)
    }
}
