//! The mailbox of an actor, and the phase of its incarnation. The [record](super::record) has this state behind one lock.
//!
//! # Invariants
//!
//! 1. An accepted message is in exactly one place: in `queue`, in `stash`, among the postponed messages of the
//!    incarnation, or in its handler. It leaves these only through its handler, or as a counted dead letter.
//! 2. `queue` is for the current incarnation, and is empty without one. `stash` is for the next, and has only messages of
//!    handles. Both are in the order of arrival, and all of `stash` is newer than the messages of handles in `queue`.
//! 3. The phase becomes `Ended` in the step that finds nothing left to do. So a stop accepts no message that it misses.
//! 4. No method drops a message, because a drop runs code of the program. Methods return them instead.

use std::collections::VecDeque;
use std::task::Waker;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::blocking::current_actor;
use crate::exit::ExitReason;
use crate::forward::is_in_actor_task;
use crate::mailbox::{Mailbox, Overflow, WhileRestarting};
use crate::record::{Availability, ChildStatus};
use crate::stop_signal::{CHAIN_STEPS_MAX, FinishTime, StopSignal};

use super::message::{ActorEnvelope, EnvelopeOrigin};

/// Number of messages for which an idle actor keeps memory after a burst.
const IDLE_QUEUE_LEN_MAX: usize = 64;

pub(super) type Envelopes<M> = VecDeque<ActorEnvelope<M>>;

enum IncarnationPhase {
    Absent,
    Starting,
    Running,
    Finishing(Box<FinishingWork>),
    /// The actor begins no further handler. Its state and its tasks may still exist.
    Ended,
}

struct FinishingWork {
    time: FinishTime,
    reason: ExitReason,
    /// Value of [`ActorEnvelope::steps`] for the message in the handler.
    steps: u32,
}

/// State of an actor that its messages start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DemandState {
    /// The supervisor does not list the actor.
    Dormant,
    /// A start was requested for the messages in the stash.
    Requested,
    /// The supervisor runs or restarts the actor.
    Active,
    /// The actor stops by itself. New messages start it again after its removal.
    Retiring,
}

/// Decision about a message of a handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageAdmission {
    Queue,
    /// A handler sends to its own actor. It could wait for capacity only in vain.
    Own {
        steps: u32,
    },
    /// The message takes the place of the oldest one.
    Displace,
    Stash,
    /// The message is stashed, and the sender has to start the actor.
    Start,
    Full {
        capacity: usize,
    },
    Unavailable,
}

/// Next action of an incarnation.
pub(super) enum MailboxStep<M> {
    Handle(ActorEnvelope<M>),
    /// Wait for a wake-up, or for a timer.
    Idle,
    /// Wait for a wake-up, or for the deadline of the stop.
    WaitUntil(Instant),
    Stop(ExitReason),
    /// Wait for the kill, which is on its way.
    Halt,
}

/// Number of messages in one place.
#[derive(Default)]
struct MessageCount {
    all: usize,
    of_handles: usize,
    of_sources: usize,
}

/// Numbers of the tasks from which a stop expects further messages.
#[derive(Default)]
pub(super) struct OwnedTasks {
    pub(super) pipes: usize,
    pub(super) sources: usize,
}

pub(super) struct ActorMailbox<M> {
    pub(super) status: ChildStatus,
    /// Configuration of the current incarnation, with overrides.
    pub(super) config: Mailbox,
    phase: IncarnationPhase,
    /// Number of the incarnation's actor in ractor.
    pub(super) pid: Option<u64>,
    demand: Option<DemandState>,
    queue: Envelopes<M>,
    /// Number of the messages of handles in `queue`.
    queued_by_handles: usize,
    postponed: MessageCount,
    stash: Envelopes<M>,
    pub(super) tasks: OwnedTasks,
    /// Waker of the actor's task, while that waits.
    pub(super) waker: Option<Waker>,
    /// Sender of the incarnation's stop signal, once some code has asked for that.
    stop_signal: Option<watch::Sender<bool>>,
}

/// Accepting messages.
impl<M> ActorMailbox<M> {
    pub(super) fn new(config: Mailbox, is_on_demand: bool) -> Self {
        let presence = if is_on_demand { Availability::Down } else { Availability::Unborn };
        let mut status = ChildStatus::new();
        status.presence = presence;

        Self {
            status,
            config: config.capacity(config.capacity.max(1)),
            phase: IncarnationPhase::Absent,
            pid: None,
            demand: is_on_demand.then_some(DemandState::Dormant),
            queue: VecDeque::new(),
            queued_by_handles: 0,
            postponed: MessageCount::default(),
            stash: VecDeque::new(),
            tasks: OwnedTasks::default(),
            waker: None,
            stop_signal: None,
        }
    }

    /// Returns the number of messages that wait, from any sender.
    pub(super) fn len(&self) -> usize {
        self.queue.len() + self.postponed.all + self.stash.len()
    }

    /// Returns the number of messages that the actor has still to look at.
    pub(super) fn queued_len(&self) -> usize {
        self.queue.len()
    }

    /// Returns true if the calling code is a handler of this actor.
    pub(super) fn is_own_handler(&self) -> bool {
        self.is_own_code() && !is_in_actor_task()
    }

    fn is_own_code(&self) -> bool {
        self.pid.is_some() && self.pid == current_actor()
    }

    /// Decides about a message of a handle, which the calling code sends.
    #[inline]
    pub(super) fn admission(&self, has_condition: bool) -> MessageAdmission {
        // Postponed messages must not keep out the request that would release them.
        let postponed = if has_condition { self.postponed.of_handles } else { 0 };
        let is_full = self.queued_by_handles + postponed >= self.config.capacity;
        if !is_full && matches!(self.phase, IncarnationPhase::Running) {
            return MessageAdmission::Queue;
        }
        self.rare_admission(is_full)
    }

    fn rare_admission(&self, is_full: bool) -> MessageAdmission {
        if self.is_own_handler() {
            return self
                .own_steps()
                .map_or(MessageAdmission::Unavailable, |steps| MessageAdmission::Own { steps });
        }

        // A task of the actor continues accepted work, so a stop takes its messages too.
        let is_open = matches!(self.phase, IncarnationPhase::Running)
            || (self.is_live() && self.is_own_code());
        if is_open {
            // If postponed messages fill the mailbox, a queued one may be the request that releases them.
            let can_displace = self.config.overflow == Overflow::DropOldest
                && self.queued_by_handles >= self.config.capacity;
            return match (is_full, can_displace) {
                (false, _) => MessageAdmission::Queue,
                (true, true) => MessageAdmission::Displace,
                (true, false) => MessageAdmission::Full { capacity: self.config.capacity },
            };
        }

        if self.demand == Some(DemandState::Dormant) {
            return MessageAdmission::Start;
        }
        if !self.expects_start() {
            return MessageAdmission::Unavailable;
        }

        let waiting = self.queued_by_handles + self.postponed.of_handles + self.stash.len();
        match self.stash_capacity() {
            Some(capacity) if waiting < capacity => MessageAdmission::Stash,
            Some(capacity) => MessageAdmission::Full { capacity },
            None => MessageAdmission::Unavailable,
        }
    }

    const fn is_live(&self) -> bool {
        !matches!(self.phase, IncarnationPhase::Absent | IncarnationPhase::Ended)
    }

    const fn expects_start(&self) -> bool {
        matches!(self.status.presence, Availability::Unborn | Availability::Restarting)
    }

    /// Returns the number of messages that are kept for the next incarnation, or `None` if there is no stash.
    const fn stash_capacity(&self) -> Option<usize> {
        match (self.demand, self.config.absence) {
            (Some(DemandState::Requested | DemandState::Retiring), _) => Some(self.config.capacity),
            (_, WhileRestarting::Stash(max)) if self.expects_start() => Some(max),
            _ => None,
        }
    }

    /// Returns [`ActorEnvelope::steps`] for a message of the running handler, or `None` if the actor takes none.
    pub(super) fn own_steps(&self) -> Option<u32> {
        match &self.phase {
            IncarnationPhase::Starting | IncarnationPhase::Running => Some(0),
            IncarnationPhase::Finishing(work) => {
                let steps = work.steps + 1;
                work.time.continues_chain(steps, self.tasks.pipes > 0).then_some(steps)
            }
            IncarnationPhase::Absent | IncarnationPhase::Ended => None,
        }
    }

    /// As [`own_steps`](Self::own_steps), for a piped future. That is work of the running handler, so it has one more step
    /// than a message. Only a chain of pipes is cut.
    pub(super) fn pipe_steps(&self) -> Option<u32> {
        match &self.phase {
            IncarnationPhase::Finishing(work) => {
                (work.steps <= CHAIN_STEPS_MAX).then_some(work.steps + 1)
            }
            _ => self.own_steps(),
        }
    }

    /// Adds a message for the current incarnation, or returns it if that has ended.
    #[inline]
    pub(super) fn push(&mut self, envelope: ActorEnvelope<M>) -> Option<ActorEnvelope<M>> {
        if !self.is_live() {
            return Some(envelope);
        }
        self.queued_by_handles += usize::from(envelope.is_from_handle());
        self.queue.push_back(envelope);
        None
    }

    /// Adds a message for the next incarnation. A dormant actor then counts as requested.
    pub(super) fn push_for_next(&mut self, envelope: ActorEnvelope<M>) {
        self.stash.push_back(envelope);
        if self.demand == Some(DemandState::Dormant) {
            self.demand = Some(DemandState::Requested);
            self.status.presence = Availability::Restarting;
        }
    }

    pub(super) fn remove_oldest(&mut self) -> Option<ActorEnvelope<M>> {
        let position = self.queue.iter().position(ActorEnvelope::is_from_handle)?;
        self.queued_by_handles -= 1;
        self.queue.remove(position)
    }
}

/// Delivering messages.
impl<M> ActorMailbox<M> {
    /// Returns the next action of the incarnation. If that is a wait, `waker` ends it.
    #[inline]
    pub(super) fn step(&mut self, waker: &Waker) -> MailboxStep<M> {
        let wait = match &mut self.phase {
            IncarnationPhase::Running => MailboxStep::Idle,
            IncarnationPhase::Finishing(work) => {
                // A source whose item is postponed sends no further one.
                let has_open_source = self.tasks.sources > self.postponed.of_sources;
                let is_done = self.queue.is_empty() && self.tasks.pipes == 0 && !has_open_source;
                if is_done || work.time.is_over() {
                    let reason = work.reason.clone();
                    self.phase = IncarnationPhase::Ended;
                    return MailboxStep::Stop(reason);
                }
                work.steps = self.queue.front().map_or(0, |envelope| envelope.steps);
                MailboxStep::WaitUntil(work.time.deadline)
            }
            IncarnationPhase::Absent | IncarnationPhase::Starting | IncarnationPhase::Ended => {
                return MailboxStep::Halt;
            }
        };

        if let Some(envelope) = self.queue.pop_front() {
            self.queued_by_handles -= usize::from(envelope.is_from_handle());
            return MailboxStep::Handle(envelope);
        }
        self.queue.shrink_to(IDLE_QUEUE_LEN_MAX);
        self.waker = Some(waker.clone());
        wait
    }

    pub(super) const fn has_postponed(&self) -> bool {
        self.postponed.all > 0
    }

    /// Counts a message that the incarnation has set aside.
    pub(super) fn note_postponed(&mut self, envelope: &ActorEnvelope<M>) {
        self.postponed.all += 1;
        self.postponed.of_handles += usize::from(envelope.is_from_handle());
        self.postponed.of_sources += usize::from(envelope.is_from_source());
    }

    /// Takes a postponed message back, as the next one.
    pub(super) fn resume(&mut self, envelope: ActorEnvelope<M>) {
        let of_handles = usize::from(envelope.is_from_handle());
        self.postponed.all -= 1;
        self.postponed.of_handles -= of_handles;
        self.postponed.of_sources -= usize::from(envelope.is_from_source());
        self.queued_by_handles += of_handles;
        self.queue.push_front(envelope);
    }
}

/// Starts and stops.
impl<M> ActorMailbox<M> {
    pub(super) fn begin_start(&mut self, config: Mailbox) {
        debug_assert!(matches!(self.phase, IncarnationPhase::Absent), "incarnations overlap");
        self.phase = IncarnationPhase::Starting;
        self.config = config.capacity(config.capacity.max(1));
    }

    /// Marks the actor as ready for messages. Those that it has sent to itself in its start come first.
    pub(super) fn open(&mut self, incarnation: u64) {
        self.phase = IncarnationPhase::Running;
        self.status.open(incarnation);
        self.demand = self.demand.map(|_| DemandState::Active);
        self.queued_by_handles += self.stash.len();
        self.queue.extend(std::mem::take(&mut self.stash));
    }

    pub(super) const fn is_running(&self) -> bool {
        matches!(self.phase, IncarnationPhase::Running)
    }

    /// Returns true while a stop leaves time for further items of streams.
    pub(super) fn takes_items(&self) -> bool {
        matches!(&self.phase, IncarnationPhase::Finishing(work) if work.time.takes_work(self.tasks.pipes > 0))
    }

    pub(super) fn stop_signal(&mut self) -> StopSignal {
        let is_requested =
            !matches!(self.phase, IncarnationPhase::Starting | IncarnationPhase::Running);
        StopSignal::of(self.stop_signal.get_or_insert_with(|| watch::Sender::new(is_requested)))
    }

    /// Closes the sources, and lets the actor finish its work. A second stop can only shorten the first.
    ///
    /// Without a `reason`, that of the stop in progress stays.
    pub(super) fn finish(&mut self, limit: Duration, reason: Option<ExitReason>) {
        let time = FinishTime::from_now(limit);
        match &mut self.phase {
            IncarnationPhase::Running => {
                let reason = reason.unwrap_or(ExitReason::Shutdown);
                self.phase =
                    IncarnationPhase::Finishing(Box::new(FinishingWork { time, reason, steps: 0 }));
            }
            IncarnationPhase::Finishing(work) => {
                if let Some(reason) = reason {
                    work.reason = reason;
                }
                if time.deadline < work.time.deadline {
                    work.time = time;
                }
            }
            IncarnationPhase::Absent | IncarnationPhase::Starting | IncarnationPhase::Ended => {}
        }

        if let Some(signal) = &self.stop_signal {
            signal.send_replace(true);
        }
    }

    /// Makes new messages wait for a further start, if the actor is one on demand. Returns true for such an actor.
    pub(super) fn retire(&mut self) -> bool {
        self.demand = self.demand.map(|_| DemandState::Retiring);
        self.demand.is_some()
    }

    /// Returns true if the actor runs, and has no message or future to wait for.
    pub(super) fn is_idle(&self) -> bool {
        self.is_running() && self.len() == 0 && self.tasks.pipes == 0
    }

    /// Lets the incarnation begin no further handler.
    pub(super) fn halt(&mut self) {
        if self.is_live() {
            self.phase = IncarnationPhase::Ended;
            self.status.close(self.status.incarnation);
        }
    }

    /// Marks the end of the incarnation, with all that it owned. Returns the messages that no later one gets.
    pub(super) fn close(&mut self) -> Envelopes<M> {
        debug_assert_eq!(self.postponed.all, 0, "the incarnation has kept its postponed messages");
        self.halt();
        self.phase = IncarnationPhase::Absent;
        self.pid = None;
        self.waker = None;
        self.stop_signal = None;

        let capacity = self.stash_capacity().unwrap_or(0);
        let queue = std::mem::take(&mut self.queue);
        let (mut kept, mut dead): (Envelopes<M>, Envelopes<M>) =
            queue.into_iter().partition(|envelope| envelope.is_from_handle() && self.keeps_queue());
        self.queued_by_handles = 0;
        kept.append(&mut self.stash);
        dead.extend(kept.drain(capacity.min(kept.len())..));
        self.stash = kept;
        dead
    }

    /// Returns true if the next incarnation gets the messages that this one has left.
    ///
    /// A retiring actor passes no message on, because that would start the actor again at once, perhaps without end.
    fn keeps_queue(&self) -> bool {
        matches!(self.config.absence, WhileRestarting::Stash(_))
            && self.demand != Some(DemandState::Retiring)
    }

    /// Applies the supervisor's decision about an actor without an incarnation.
    pub(super) fn settle(&mut self) -> MailboxSettlement<M> {
        let mut settlement = MailboxSettlement { dead: VecDeque::new(), needs_start: false };
        if !matches!(self.phase, IncarnationPhase::Absent) || self.expects_start() {
            return settlement;
        }

        let is_removed = self.status.presence == Availability::Gone;
        match self.demand {
            // The decision is about an earlier start, and the next one is on its way.
            Some(DemandState::Requested) => self.status.presence = Availability::Restarting,
            Some(DemandState::Retiring) if !is_removed => {}
            Some(DemandState::Retiring) if !self.stash.is_empty() => {
                self.demand = Some(DemandState::Requested);
                self.status.presence = Availability::Restarting;
                settlement.needs_start = true;
            }
            Some(_) if is_removed => settlement.dead = self.become_dormant(),
            Some(_) | None => settlement.dead = std::mem::take(&mut self.stash),
        }
        settlement
    }

    /// Handles the failure of a requested start. Returns the messages that have waited for it.
    pub(super) fn fail_start(&mut self) -> Envelopes<M> {
        if self.demand == Some(DemandState::Requested) {
            self.become_dormant()
        } else {
            VecDeque::new()
        }
    }

    fn become_dormant(&mut self) -> Envelopes<M> {
        self.demand = Some(DemandState::Dormant);
        self.status.presence = Availability::Down;
        std::mem::take(&mut self.stash)
    }
}

/// Consequences of the supervisor's decision.
pub(super) struct MailboxSettlement<M> {
    pub(super) dead: Envelopes<M>,
    /// True if messages have arrived for an actor on demand during its stop.
    pub(super) needs_start: bool,
}

/// Returns the number of dead letters among dropped messages. The message of a timer is none: the timer simply ends.
pub(super) fn count_dead_letters<M>(dropped: &Envelopes<M>) -> u64 {
    dropped.iter().filter(|envelope| !matches!(envelope.origin, EnvelopeOrigin::Timer(_))).count()
        as u64
}
