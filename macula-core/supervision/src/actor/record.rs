//! The record of an actor in the tree: its [mailbox](super::mailbox) behind one lock, and the waits for it.
//!
//! Senders, the actor and its supervisor share nothing else, and each decision is one step under that lock. Wake-ups, drops
//! of messages and reports follow after the lock.

use std::pin::pin;
use std::sync::Weak;
use std::task::Waker;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::context::TreePosition;
use crate::event::DeadLetterReason;
use crate::exit::ExitReason;
use crate::mailbox::{Mailbox, MailboxStats, SendError, drop_message};
use crate::proto::{ChildFate, FailureRow, StopKind, StopPlan};
use crate::record::{
    Availability, ChildRecord, ChildStatus, LastExit, NameSlot, WorkerLoad, release_name, wait_for,
};
use crate::worker::{ActorCallError, WorkerActivity, WorkerLifecycle, supervisor_of};

use super::mailbox::{ActorMailbox, Envelopes, MailboxStep, MessageAdmission, count_dead_letters};
use super::message::{ActorEnvelope, ActorMessage, EnvelopeOrigin, SenderSpan};

/// Means to start an actor on demand.
pub(super) trait DemandStarter: Send + Sync {
    /// Returns the availability of the supervisor if it starts no children.
    fn check(&self) -> Result<(), Availability>;

    /// Waits until the supervisor starts children, or will not run again.
    fn wait_supervisor(&self) -> BoxFuture<'_, ()>;

    /// Requests the start, without waiting. Reports a failure to [`ActorRecord::fail_start`].
    fn start(&self);

    /// Returns the time without a request after which the actor stops.
    fn idle_timeout(&self) -> Option<Duration>;
}

pub(super) struct ActorRecordState<M> {
    pub(super) mailbox: ActorMailbox<M>,
    /// Incarnation whose remaining messages are still to be counted.
    open_incarnation: Option<u64>,
    stats: MailboxStats,
    waiting_senders: usize,
    /// True once the log has a line about a single dropped message, since the last start.
    has_logged_drop: bool,
    /// Last incarnation that has ended in a handler, and the method of that handler.
    failed_method: Option<(u64, &'static str)>,
    last_exit: LastExit,
    name: Weak<NameSlot>,
}

type LockedRecord<'a, M> = MutexGuard<'a, ActorRecordState<M>>;

pub(super) struct ActorRecord<M> {
    /// Configuration from the code.
    declared: Mailbox,
    pub(super) position: TreePosition,
    pub(super) starter: Option<Box<dyn DemandStarter>>,
    pub(super) activity: WorkerActivity,
    state: Mutex<ActorRecordState<M>>,
    /// Notified when a message has left the mailbox.
    space: Notify,
    /// Notified when the actor has started, begins to stop, or has ended.
    change: Notify,
}

/// Methods for senders.
impl<M: ActorMessage> ActorRecord<M> {
    pub(super) fn new(declared: Mailbox, starter: Option<Box<dyn DemandStarter>>) -> Self {
        let state = ActorRecordState {
            mailbox: ActorMailbox::new(declared, starter.is_some()),
            open_incarnation: None,
            stats: MailboxStats::default(),
            waiting_senders: 0,
            has_logged_drop: false,
            failed_method: None,
            last_exit: LastExit::default(),
            name: Weak::new(),
        };
        Self {
            declared,
            position: TreePosition::default(),
            starter,
            activity: WorkerActivity::default(),
            state: Mutex::new(state),
            space: Notify::new(),
            change: Notify::new(),
        }
    }

    pub(super) fn lock(&self) -> LockedRecord<'_, M> {
        self.state.lock()
    }

    pub(super) fn stats(&self) -> MailboxStats {
        let state = self.lock();
        MailboxStats { waiting: state.mailbox.len(), ..state.stats }
    }

    /// Sends the request of a handle, and waits for nothing. Only an accepted request is made a message.
    pub(super) fn try_send<R>(
        &self,
        request: R,
        has_condition: bool,
        into_message: impl FnOnce(R) -> M,
    ) -> Result<(), SendError<R>> {
        let span = SenderSpan::current();
        let mut state = self.lock();
        let admission = state.mailbox.admission(has_condition);

        let absence = match (admission, &self.starter) {
            (MessageAdmission::Unavailable, _) => Some(state.mailbox.status.presence),
            (MessageAdmission::Start | MessageAdmission::Stash, Some(starter)) => {
                starter.check().err()
            }
            _ => None,
        };
        if let Some(presence) = absence {
            state.stats.unavailable += 1;
            return Err(SendError::Unavailable { message: request, presence });
        }
        if let MessageAdmission::Full { capacity } = admission {
            state.stats.refused += 1;
            // The mailbox may be full of postponed calls whose callers have gone. The actor removes those when it wakes.
            wake_actor(state);
            return Err(SendError::Full { message: request, capacity });
        }

        self.accept(
            state,
            admission,
            ActorEnvelope::new(into_message(request), EnvelopeOrigin::Handle, span),
        );
        Ok(())
    }

    fn accept(
        &self,
        mut state: LockedRecord<'_, M>,
        admission: MessageAdmission,
        envelope: ActorEnvelope<M>,
    ) {
        state.stats.accepted += 1;
        match admission {
            MessageAdmission::Own { steps } => {
                self.push(state, ActorEnvelope { origin: EnvelopeOrigin::Own, steps, ..envelope });
            }
            MessageAdmission::Displace => {
                let oldest =
                    state.mailbox.remove_oldest().expect("only a full queue displaces a message");
                let error = ActorCallError::Full { capacity: state.mailbox.config.capacity };
                self.push(state, envelope);
                self.discard(oldest.message, error);
            }
            MessageAdmission::Stash => state.mailbox.push_for_next(envelope),
            MessageAdmission::Start => {
                state.mailbox.push_for_next(envelope);
                drop(state);
                self.request_start();
            }
            MessageAdmission::Queue
            | MessageAdmission::Full { .. }
            | MessageAdmission::Unavailable => {
                debug_assert_eq!(
                    admission,
                    MessageAdmission::Queue,
                    "a refused message was accepted"
                );
                self.push(state, envelope);
            }
        }
    }

    /// Adds a message for the current incarnation. After the end of that, the message is a dead letter.
    #[inline]
    pub(super) fn push(&self, mut state: LockedRecord<'_, M>, envelope: ActorEnvelope<M>) {
        let late = state.mailbox.push(envelope);
        let presence = state.mailbox.status.presence;
        wake_actor(state);
        if let Some(late) = late {
            self.discard(late.message, ActorCallError::Unavailable(presence));
        }
    }

    fn request_start(&self) {
        self.starter.as_ref().expect("only an actor on demand needs a start").start();
    }

    /// Waits until a message has left a full mailbox, or the actor has started or stopped.
    pub(super) async fn wait_capacity(&self, has_condition: bool) {
        // The sender registers before it checks the capacity. So a message that the actor takes either shows in the check,
        // or causes a notification.
        let mut space = pin!(self.space.notified());
        let mut change = pin!(self.change.notified());
        space.as_mut().enable();
        change.as_mut().enable();

        let _waiting = BlockedSender::new(self);
        let admission = self.lock().mailbox.admission(has_condition);
        if matches!(admission, MessageAdmission::Full { .. }) {
            tokio::select! {
                biased;
                () = space => {}
                () = change => {}
            }
        }
    }

    /// Waits until the actor runs in a later incarnation, and returns that one, or `None` if the actor will not run.
    pub(super) async fn wait_started(&self, incarnation: u64) -> Option<u64> {
        wait_for(&self.change, || self.status().start_after(incarnation)).await
    }

    /// Waits for the end of the restart for which a message was refused. That may be the restart of the supervisor.
    pub(super) async fn wait_restart_end(&self) {
        match &self.starter {
            Some(starter) if starter.check().is_err() => starter.wait_supervisor().await,
            Some(_) | None => drop(self.wait_started(0).await),
        }
    }

    /// Waits until an incarnation has ended with everything that it owned.
    pub(super) async fn wait_exit(&self, incarnation: u64) -> Option<ExitReason> {
        wait_for(&self.change, || {
            let state = self.lock();
            state.last_exit.of(incarnation, &state.mailbox.status)
        })
        .await
    }
}

/// Methods for the incarnation.
impl<M: ActorMessage> ActorRecord<M> {
    /// Prepares the record for a start, with the overrides of its position.
    pub(super) fn begin_start(&self, incarnation: u64) {
        let config = self.position.with_tree().map_or(self.declared, |(path, tree)| {
            tree.overrides.read().mailbox(&path, self.declared)
        });
        self.activity.reset();

        let mut state = self.lock();
        state.open_incarnation = Some(incarnation);
        state.mailbox.begin_start(config);
    }

    /// Marks the actor as ready for messages.
    pub(super) fn open(&self, incarnation: u64) {
        let mut state = self.lock();
        state.mailbox.open(incarnation);
        state.has_logged_drop = false;
        drop(state);
        self.change.notify_waiters();
    }

    /// Returns the next action of the incarnation. If that is a wait, `waker` ends it.
    #[inline]
    pub(super) fn step(&self, waker: &Waker) -> MailboxStep<M> {
        let mut state = self.lock();
        let step = state.mailbox.step(waker);
        let frees_capacity =
            matches!(&step, MailboxStep::Handle(envelope) if envelope.is_from_handle());
        if frees_capacity && state.waiting_senders > 0 {
            // Beside postponed messages, the first sender may be one that the free place does not help.
            let has_postponed = state.mailbox.has_postponed();
            drop(state);
            if has_postponed { self.space.notify_waiters() } else { self.space.notify_one() }
        }
        step
    }

    /// Begins a stop that the actor has decided on. `is_due` has the last word, under the lock.
    pub(super) fn begin_own_stop(
        &self,
        reason: ExitReason,
        is_due: impl FnOnce(&ActorMailbox<M>) -> bool,
    ) {
        let mut state = self.lock();
        if !state.mailbox.is_running() || !is_due(&state.mailbox) {
            return;
        }
        let incarnation = state.mailbox.status.incarnation;
        let is_on_demand = state.mailbox.retire();
        state.mailbox.status.begin_stop(StopKind::Graceful);
        state.mailbox.finish(Duration::MAX, Some(reason));
        drop(state);

        // The supervisor knows the time limit, and whether it restarts the actor.
        let Some((supervisor, id)) = supervisor_of(&self.position) else { return };
        if is_on_demand {
            supervisor.note_last_incarnation(&id, incarnation);
        }
        let Some(plan) = supervisor.note_stopping(&id, incarnation) else { return };
        let kind = if is_on_demand { StopKind::Graceful } else { plan.kind };
        self.begin_stop(StopPlan { kind, ..plan }, None);
    }

    /// Begins a stop, or shortens one. Without a `reason`, that of the stop in progress stays.
    fn begin_stop(&self, plan: StopPlan, reason: Option<ExitReason>) {
        let mut state = self.lock();
        state.mailbox.status.begin_stop(plan.kind);
        state.mailbox.finish(plan.finish_within, reason);
        wake_actor(state);
        self.change.notify_waiters();
    }

    /// Takes the postponed messages of an incarnation back, which begins no further handler. `method` is still running.
    pub(super) fn halt(&self, postponed: Envelopes<M>, method: Option<&'static str>) {
        let mut state = self.lock();
        state.mailbox.halt();
        for envelope in postponed.into_iter().rev() {
            state.mailbox.resume(envelope);
        }
        if let Some(failed) = state.open_incarnation.zip(method) {
            state.failed_method = Some(failed);
        }
    }

    /// Tells the callers that wait for the start of an actor on demand that it has failed.
    pub(super) fn fail_start(&self, error: ActorCallError) {
        let mut state = self.lock();
        let dead = state.mailbox.fail_start();
        self.discard_all(state, dead, error);
    }
}

/// Dead letters.
impl<M: ActorMessage> ActorRecord<M> {
    /// Drops one of possibly very many messages, and tells its caller.
    pub(super) fn discard(&self, mut message: M, error: ActorCallError) {
        let is_ended = matches!(error, ActorCallError::Unavailable(_));
        self.count_dead_letter(if is_ended {
            DeadLetterReason::Ended
        } else {
            DeadLetterReason::Overflow
        });
        message.responder().fail(error);
        drop_message(message);
    }

    pub(super) fn count_dead_letter(&self, reason: DeadLetterReason) {
        let mut state = self.lock();
        state.stats.dead_letters += 1;
        let is_first = !std::mem::replace(&mut state.has_logged_drop, true);
        drop(state);
        self.position.report_dead_letter(reason, is_first);
    }

    fn discard_all(
        &self,
        mut state: LockedRecord<'_, M>,
        dead: Envelopes<M>,
        error: ActorCallError,
    ) {
        let count = count_dead_letters(&dead);
        state.stats.dead_letters += count;
        drop(state);

        for mut envelope in dead {
            envelope.message.responder().fail(error);
            drop_message(envelope);
        }
        self.position.report_dead_letters(count);
        self.change.notify_waiters();
    }

    /// Applies the status after a change, and drops the messages that no incarnation will get.
    fn settle(&self, mut state: LockedRecord<'_, M>, mut dead: Envelopes<M>) {
        let presence = state.mailbox.status.presence;
        let name = (presence == Availability::Gone).then(|| state.name.clone());
        let mut settlement = state.mailbox.settle();
        dead.append(&mut settlement.dead);
        self.discard_all(state, dead, ActorCallError::Unavailable(presence));

        name.iter().for_each(release_name);
        if settlement.needs_start {
            self.request_start();
        }
    }
}

/// Releases the lock, and wakes the actor if it waits.
#[inline]
pub(super) fn wake_actor<M>(mut state: LockedRecord<'_, M>) {
    let waker = state.mailbox.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// Sender that waits for capacity, counted while it does.
struct BlockedSender<'a, M>(&'a ActorRecord<M>);

impl<'a, M> BlockedSender<'a, M> {
    fn new(record: &'a ActorRecord<M>) -> Self {
        record.state.lock().waiting_senders += 1;
        Self(record)
    }
}

impl<M> Drop for BlockedSender<'_, M> {
    fn drop(&mut self) {
        self.0.state.lock().waiting_senders -= 1;
    }
}

impl<M: ActorMessage> WorkerLifecycle for ActorRecord<M> {
    fn wait_revived(&self, incarnation: u64) -> BoxFuture<'_, Option<u64>> {
        Box::pin(wait_for(&self.change, move || self.position.revival(self.status(), incarnation)))
    }

    fn wait_exit(&self, incarnation: u64) -> BoxFuture<'_, Option<ExitReason>> {
        Box::pin(self.wait_exit(incarnation))
    }
}

impl<M: ActorMessage> ChildRecord for ActorRecord<M> {
    fn status(&self) -> ChildStatus {
        self.lock().mailbox.status
    }

    fn store_failures(&self, failures: FailureRow) {
        self.lock().mailbox.status.failures = Some(failures);
    }

    fn stop_gracefully(&self, plan: StopPlan) -> bool {
        self.begin_stop(plan, Some(ExitReason::Shutdown));
        true
    }

    fn note_name(&self, slot: Weak<NameSlot>) {
        self.lock().name = slot;
    }

    /// ractor sees a kill only when the actor waits, so this keeps the actor from taking further messages until then.
    fn abort_handler(&self) -> bool {
        self.halt(Envelopes::new(), None);
        false
    }

    fn close(&self, incarnation: u64) {
        let mut state = self.lock();
        if state.open_incarnation.take_if(|open| *open == incarnation).is_some() {
            let dead = state.mailbox.close();
            self.settle(state, dead);
        }
    }

    fn store_exit(&self, incarnation: u64, reason: &ExitReason) {
        self.lock().last_exit.store(incarnation, reason);
        self.change.notify_waiters();
    }

    fn set_next_state(&self, next: ChildFate) {
        let mut state = self.lock();
        if state.mailbox.status.set_next_state(next) {
            self.settle(state, Envelopes::new());
        }
    }

    fn liveness_count(&self) -> u64 {
        self.activity.liveness()
    }

    fn mailbox(&self) -> Option<Mailbox> {
        Some(self.declared)
    }

    fn load(&self) -> Option<WorkerLoad> {
        let pid = self.lock().mailbox.pid;
        let busy_for = pid.and_then(|pid| self.activity.busy_for(pid));

        let mailbox = &self.lock().mailbox;
        let capacity = mailbox.config.capacity;
        Some(WorkerLoad {
            mailbox_len: mailbox.len(),
            capacity,
            handled: self.activity.handled(),
            busy_for,
        })
    }

    fn failed_message(&self, incarnation: u64) -> Option<String> {
        let (failed, method) = self.lock().failed_method?;
        (failed == incarnation).then(|| method.to_owned())
    }

    fn is_worker_of(&self, tree: u64) -> bool {
        self.position.is_in_tree(tree)
    }

    fn last_queued(&self) -> Option<u64> {
        let len = self.lock().mailbox.queued_len() as u64;
        (len > 0).then(|| self.activity.handled() + len)
    }

    fn has_handled(&self, number: u64) -> bool {
        let mailbox = &self.lock().mailbox;
        // The last message that the actor has taken may still be in its handler.
        let is_busy = mailbox.pid.is_some() && self.activity.is_busy();
        self.activity.handled() > number || (!is_busy && mailbox.queued_len() == 0)
    }
}
