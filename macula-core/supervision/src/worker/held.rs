//! Messages that wait outside of ractor's mailbox.
//!
//! ractor's mailbox never gives a message back. So a worker that stashes messages, or drops the oldest ones, holds them
//! here. Each message is delivered by a wake-up on the actor's supervision port, so a stop or a kill takes effect
//! between any two.
//!
//! The supervision port has priority over ractor's mailbox. So the mailbox gets a *turn* before each batch of held
//! messages. The turn ends when the actor has found the mailbox empty, has taken an item that a sequence sent during the
//! turn, or has taken [`TURN_LEN_MAX`] messages.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Wake, Waker};

use futures_util::FutureExt as _;
use ractor::pg::GroupChangeMessage;
use ractor::{Actor, ActorCell, ActorProcessingErr, ActorRef, SupervisionEvent};

/// Maximum number of messages in a turn, so that an actor that keeps sending to itself handles held messages too.
const TURN_LEN_MAX: u32 = 64;

/// State of the delivery to the running incarnation.
#[derive(Debug, Clone, Copy)]
enum Delivery {
    /// No message is held, or the actor does not run.
    Idle,
    /// A wake-up is on its way, and so many messages follow without a turn.
    Batch(usize),
    /// ractor's mailbox has its turn, and the actor has taken so many messages in it. `items` of sequences are older
    /// than the turn.
    Turn { batch_len: usize, taken: u32, items: usize },
}

/// Position in a turn. The position becomes invalid when the actor takes a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TurnPosition(u64);

pub(super) struct HeldQueue<M> {
    pub(super) queue: VecDeque<M>,
    /// Number of the last messages that are for the next incarnation, because they came while this one was ending.
    late: usize,
    delivery: Delivery,
    position: TurnPosition,
    /// Actor whose events wake the running incarnation.
    source: Option<ActorCell>,
}

impl<M> HeldQueue<M> {
    pub(super) const fn new() -> Self {
        Self {
            queue: VecDeque::new(),
            late: 0,
            delivery: Delivery::Idle,
            position: TurnPosition(0),
            source: None,
        }
    }

    /// Begins the delivery to an incarnation.
    pub(super) fn open(&mut self, actor: &ActorCell) {
        self.source = wake_up_source();
        if let Some(source) = &self.source {
            actor.monitor(source.clone());
        }
        assert!(self.source.is_some(), "the first poll of a start reaches `pre_start`");

        self.late = 0;
        self.wake(0);
    }

    /// Ends the delivery, and removes all but the oldest `kept` messages.
    pub(super) fn close(&mut self, kept: usize) -> VecDeque<M> {
        self.source = None;
        self.delivery = Delivery::Idle;
        self.queue.split_off(kept.min(self.queue.len()))
    }

    /// Wakes an idle actor for a message that was added to the queue.
    pub(super) fn deliver(&mut self, is_running: bool) {
        if !is_running {
            self.late += 1;
        } else if matches!(self.delivery, Delivery::Idle) {
            self.wake(0);
        }
    }

    /// Returns the message for a wake-up, or begins a turn. A draining actor would end in the turn, so it gets none.
    /// `items` of sequences wait in ractor's mailbox.
    pub(super) fn take(&mut self, is_draining: bool, items: usize) -> Option<M> {
        let Delivery::Batch(len) = self.delivery else { return None };
        if len == 0 && !is_draining {
            self.position.0 += 1;
            self.delivery = Delivery::Turn { batch_len: self.queue.len(), taken: 0, items };
            return None;
        }

        let message = self.queue.pop_front();
        self.wake(len.saturating_sub(1));
        message
    }

    /// Notes that the actor has taken a message from ractor's mailbox.
    pub(super) const fn note_direct_message(&mut self, is_item: bool) {
        if let Delivery::Turn { taken, items, .. } = &mut self.delivery {
            // An item that a sequence has sent during the turn uses up the whole turn.
            let is_new_item = is_item && *items == 0;
            *taken += if is_new_item { TURN_LEN_MAX } else { 1 };
            if is_item {
                *items = items.saturating_sub(1);
            }
            self.position.0 += 1;
        }
    }

    /// Returns the position if a turn continues after a handler.
    pub(super) fn continue_turn(&mut self, is_draining: bool) -> Option<TurnPosition> {
        let Delivery::Turn { taken, .. } = self.delivery else { return None };
        if taken < TURN_LEN_MAX && !is_draining {
            return Some(self.position);
        }

        self.end_turn(self.position);
        None
    }

    /// Ends the turn, unless the actor has taken a message since `position`.
    pub(super) fn end_turn(&mut self, position: TurnPosition) {
        if let Delivery::Turn { batch_len, .. } = self.delivery
            && position == self.position
        {
            self.wake(batch_len);
        }
    }

    fn wake(&mut self, batch_len: usize) {
        self.delivery = Delivery::Idle;
        let has_deliverable = self.queue.len() > self.late;
        if has_deliverable && let Some(source) = &self.source {
            self.delivery = Delivery::Batch(batch_len);
            let change = GroupChangeMessage::Join(String::new(), String::new(), Vec::new());
            source.notify_supervisor(SupervisionEvent::ProcessGroupChanged(change));
        }
    }
}

/// Returns `true` for a wake-up: an event about no group of actors.
pub(super) const fn is_wake_up(event: &SupervisionEvent) -> bool {
    matches!(
        event,
        SupervisionEvent::ProcessGroupChanged(GroupChangeMessage::Join(scope, _, actors))
            if scope.is_empty() && actors.is_empty()
    )
}

/// Calls a function after the current poll of this task. By then ractor has looked into the actor's mailbox.
///
/// Tokio defers the waker of a task that yields until the poll has ended. Another task could run before that.
pub(super) fn after_poll(function: impl Fn() + Send + Sync + 'static) {
    struct Callback<F>(F);

    impl<F: Fn() + Send + Sync + 'static> Wake for Callback<F> {
        fn wake(self: Arc<Self>) {
            (self.0)();
        }
    }

    let waker = Waker::from(Arc::new(Callback(function)));
    let _pending = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
}

/// Returns an actor that never runs. ractor sends supervision events only from an actor to all its monitors, so the
/// monitors of a worker would see wake-ups that came from the worker itself.
fn wake_up_source() -> Option<ActorCell> {
    let cell = Arc::new(OnceLock::new());
    let start = Actor::spawn(None, WakeUpSource(Arc::clone(&cell)), ());
    // A task without a budget would not reach `pre_start` in one poll.
    drop(tokio::task::coop::unconstrained(start).now_or_never());
    cell.get().cloned()
}

struct WakeUpSource(Arc<OnceLock<ActorCell>>);

impl Actor for WakeUpSource {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, myself: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
        self.0.get_or_init(|| myself.get_cell());
        std::future::pending().await
    }
}
