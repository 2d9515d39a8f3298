//! Messages of one incarnation that wait outside of ractor's mailbox.
//!
//! ractor's mailbox cannot be counted, gives no message back, and does not report that one was handled. This queue does.
//! A *transfer* moves all of ractor's mailbox into the queue, and then adds the messages that were sent to the queue
//! itself. Each wake-up of the actor takes one [`QueueStep`], so a stop or a kill takes effect between any two messages.
//!
//! Invariants:
//!
//! - `transferred` is older than all messages in ractor's mailbox. While it has any, arrivals go to its end.
//! - A message leaves `incoming` only after those that were in ractor's mailbox at its send, unless the actor drains.
//! - While the running actor has a step to take, `is_active` is true: a wake-up is on its way, or follows the handler.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use ractor::ActorStatus;
use tokio::sync::oneshot;
use tracing::Span;

use crate::stop_signal::FinishTime;
use crate::wake_up::{ActorWaker, EmptyCheck};

use super::sent::MailboxSender;

pub(super) struct MailboxEntry<M> {
    pub(super) message: M,
    pub(super) origin: MailboxSender,
    pub(super) span: Span,
    /// Channel that gets a value when the handler has succeeded.
    pub(super) receipt: Option<oneshot::Sender<()>>,
}

impl<M> MailboxEntry<M> {
    pub(super) fn new(message: M, origin: MailboxSender) -> Self {
        Self { message, origin, span: Span::current(), receipt: None }
    }
}

/// Action of the actor after a wake-up.
pub(super) enum QueueStep<M> {
    /// Handle a message, and then call [`WorkerQueue::end_handler`].
    Handle(MailboxEntry<M>),
    /// Pass each message to [`WorkerQueue::transfer`], until the next wake-up.
    Transfer,
    /// Handle messages as they arrive.
    Idle,
    /// Handle messages as they arrive, and wake up at the deadline of the stop.
    WaitUntil(Instant),
    /// Handle the message that asks the actor to stop, and then call [`WorkerQueue::end_handler`].
    AskToStop,
    /// Drop the messages of a chain that a stop has cut, and take the next step.
    Discard(VecDeque<MailboxEntry<M>>),
    Stop,
}

/// State of the message with which a worker is asked to stop itself.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StopMessage {
    None,
    Due,
    Sent,
}

struct GracefulStop {
    time: FinishTime,
    /// Number of transfers in a row that have found messages which the actor may have caused itself.
    rounds: u32,
    message: StopMessage,
}

/// Numbers of the tasks from which a stop expects further messages.
#[derive(Default, Clone, Copy)]
pub(super) struct PendingSenders {
    /// Piped futures.
    pub(super) tasks: usize,
    /// Forwarded sequences, which close themselves at a stop.
    pub(super) sources: usize,
    /// Stable references that may have messages.
    pub(super) references: usize,
}

pub(super) struct WorkerQueue<M> {
    transferred: VecDeque<MailboxEntry<M>>,
    incoming: VecDeque<MailboxEntry<M>>,
    /// Number of messages in both lists that use the capacity.
    used: usize,
    /// `None` until the actor has started.
    waker: Option<ActorWaker>,
    is_active: bool,
    wants_count: bool,
    transfer: Option<EmptyCheck>,
    /// Number of incoming messages that are older than the current attempt of the transfer.
    due: usize,
    stop: Option<Box<GracefulStop>>,
    pub(super) senders: PendingSenders,
}

impl<M> WorkerQueue<M> {
    pub(super) fn new() -> Self {
        Self {
            transferred: VecDeque::new(),
            incoming: VecDeque::new(),
            used: 0,
            waker: None,
            is_active: false,
            wants_count: false,
            transfer: None,
            due: 0,
            stop: None,
            senders: PendingSenders::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.transferred.len() + self.incoming.len()
    }

    pub(super) const fn used(&self) -> usize {
        self.used
    }

    /// Returns true from a request for a count until the end of its transfer.
    pub(super) const fn is_counting(&self) -> bool {
        self.wants_count
    }

    pub(super) fn stop_deadline(&self) -> Option<Instant> {
        self.stop.as_ref().map(|stop| stop.time.deadline)
    }

    /// Returns the time for the accepted work, during a stop that has some.
    pub(super) fn finish_limit(&self) -> Option<Duration> {
        self.stop.as_ref().map(|stop| stop.time.limit).filter(|limit| !limit.is_zero())
    }

    /// Returns true if a stop has reached its deadline.
    pub(super) fn gives_up(&self) -> bool {
        self.stop.as_ref().is_some_and(|stop| stop.time.is_over())
    }

    /// Returns true while a stop leaves time for further items of sequences.
    pub(super) fn takes_items(&self) -> bool {
        self.stop.as_ref().is_some_and(|stop| stop.time.takes_work(self.senders.tasks > 0))
    }

    /// Returns true if the actor has got its stop message, or should have.
    pub(super) fn awaits_own_stop(&self) -> bool {
        self.stop.as_ref().is_some_and(|stop| stop.message != StopMessage::None)
    }

    /// Begins the delivery to the actor.
    pub(super) fn open(&mut self, waker: ActorWaker) {
        self.waker = Some(waker);
        if !self.incoming.is_empty() {
            self.wake();
        }
    }

    /// Makes the actor take a step before its next message.
    pub(super) fn wake(&mut self) {
        if !self.is_active
            && let Some(waker) = &self.waker
        {
            self.is_active = true;
            waker.wake();
        }
    }

    pub(super) fn request_count(&mut self) {
        self.wants_count = true;
        self.wake();
    }

    pub(super) fn request_stop(&mut self, limit: Duration, has_message: bool) {
        let message = if has_message { StopMessage::Due } else { StopMessage::None };
        self.stop =
            Some(Box::new(GracefulStop { time: FinishTime::from_now(limit), rounds: 0, message }));
        // An attempt that has begun may have missed messages that are older than the stop.
        self.note_input();
        self.wake();
    }

    /// Adds a message that was sent to this queue.
    pub(super) fn push(&mut self, queued: MailboxEntry<M>) {
        self.used += usize::from(queued.origin.uses_capacity());
        self.incoming.push_back(queued);
        self.wake();
    }

    /// Adds a message from ractor's mailbox.
    pub(super) fn transfer(&mut self, queued: MailboxEntry<M>) {
        self.used += usize::from(queued.origin.uses_capacity());
        self.transferred.push_back(queued);
        self.note_input();
    }

    /// Notes that ractor's mailbox may have messages, whatever the current attempt of a transfer finds.
    pub(super) fn note_input(&mut self) {
        if let Some(check) = &mut self.transfer {
            check.note_input();
        }
    }

    /// Removes the oldest message of a handle.
    pub(super) fn remove_oldest(&mut self) -> Option<MailboxEntry<M>> {
        let oldest = [&mut self.transferred, &mut self.incoming].into_iter().find_map(|list| {
            let position = list.iter().position(|queued| queued.origin.uses_capacity())?;
            list.remove(position)
        })?;
        self.used -= 1;
        Some(oldest)
    }

    /// Removes the next message, without regard to ractor's mailbox.
    pub(super) fn pop(&mut self) -> Option<MailboxEntry<M>> {
        let next = self.transferred.pop_front().or_else(|| self.incoming.pop_front())?;
        self.used -= usize::from(next.origin.uses_capacity());
        Some(next)
    }

    /// Returns the action for a wake-up.
    pub(super) fn step(&mut self) -> QueueStep<M> {
        let gives_up = self.gives_up();

        // A draining actor ends when ractor's mailbox is empty, so that mailbox has to come last.
        let status = self.waker.as_ref().map(|waker| waker.actor.get_status());
        if status == Some(ActorStatus::Draining) && !gives_up {
            self.transfer = None;
            self.wants_count = false;
            self.is_active = self.len() > 0;
            let idle = self.stop_deadline().map_or(QueueStep::Idle, QueueStep::WaitUntil);
            return self.pop().map_or(idle, QueueStep::Handle);
        }

        // A stop that gives up makes one more transfer, so that all lost messages are counted.
        let needs_messages = self.transferred.is_empty() && self.has_work();
        match &self.transfer {
            Some(check) if check.is_done() => self.end_transfer(),
            Some(_) => return self.attempt_transfer(),
            None if self.wants_count || gives_up || needs_messages => {
                return self.attempt_transfer();
            }
            None => return self.next_transferred(),
        }

        if gives_up {
            return QueueStep::Stop;
        }
        self.step_of_stop().unwrap_or_else(|| self.next_transferred())
    }

    /// Continues after the handler of a step. Returns true if arriving messages still have to be transferred.
    pub(super) fn end_handler(&mut self) -> bool {
        self.is_active = false;
        if self.has_work() {
            self.wake();
        }
        !self.transferred.is_empty()
    }

    fn has_work(&self) -> bool {
        self.len() > 0 || self.wants_count || self.stop.is_some()
    }

    fn attempt_transfer(&mut self) -> QueueStep<M> {
        if let Some(waker) = &self.waker {
            self.transfer.get_or_insert_default().attempt(waker);
        }
        self.due = self.incoming.len();
        QueueStep::Transfer
    }

    fn end_transfer(&mut self) {
        self.transfer = None;
        self.wants_count = false;
        let due = self.due.min(self.incoming.len());
        self.transferred.extend(self.incoming.drain(..due));
    }

    fn next_transferred(&mut self) -> QueueStep<M> {
        if self.transferred.is_empty() && !self.incoming.is_empty() {
            return self.attempt_transfer();
        }
        self.is_active = !self.transferred.is_empty();
        self.pop().map_or(QueueStep::Idle, QueueStep::Handle)
    }

    /// Returns the action of a stop after a transfer, or `None` if a message comes first.
    fn step_of_stop(&mut self) -> Option<QueueStep<M>> {
        let is_empty = self.len() == 0;
        let has_handle_messages = self.transferred.iter().any(|queued| queued.origin.is_handle());
        let PendingSenders { tasks, sources, references } = self.senders;
        let stop = self.stop.as_mut()?;

        // The first round has the messages to the `ActorRef` that are older than the stop.
        let has_older_messages =
            has_handle_messages || references + sources > 0 || (stop.rounds == 0 && !is_empty);
        if stop.message == StopMessage::Due && !has_older_messages {
            stop.message = StopMessage::Sent;
            return Some(QueueStep::AskToStop);
        }

        if is_empty {
            // A later message begins a new chain.
            stop.rounds = 1;
            if tasks + sources + references == 0 && stop.message == StopMessage::None {
                return Some(QueueStep::Stop);
            }
            self.is_active = false;
            return Some(QueueStep::WaitUntil(stop.time.deadline));
        }

        let is_expected = references + sources > 0 || stop.message == StopMessage::Sent;
        stop.rounds = stop.rounds.saturating_add(u32::from(!is_expected));
        if stop.time.continues_chain(stop.rounds, tasks > 0) {
            return None;
        }
        self.cut_chain()
    }

    /// Ends a chain of the actor's messages to itself. The results of work that has begun are still handled.
    fn cut_chain(&mut self) -> Option<QueueStep<M>> {
        let is_result = |queued: &MailboxEntry<M>| queued.origin == MailboxSender::Sequence;
        let has_results = self.transferred.iter().chain(&self.incoming).any(is_result);
        if !has_results && self.senders.tasks + self.senders.sources == 0 {
            return Some(QueueStep::Stop);
        }

        let (results, chain): (VecDeque<_>, VecDeque<_>) =
            std::mem::take(&mut self.transferred).into_iter().partition(is_result);
        self.transferred = results;
        self.used -= chain.iter().filter(|queued| queued.origin.uses_capacity()).count();
        (!chain.is_empty()).then_some(QueueStep::Discard(chain))
    }
}
