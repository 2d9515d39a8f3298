//! Wake-ups, which make an actor run without a message of its own type.
//!
//! The mailbox of a worker makes four assumptions about ractor. `tests/assumptions.rs` has a test for each
//! point, and the manifest limits the version.
//!
//! 1. `notify_supervisor` gives an event to the monitors of an actor before it returns.
//! 2. An actor takes a stop before its events, and its events before its messages. ractor documents this.
//! 3. After a handler, the task of an actor takes the next message in the same poll, unless it has no budget left.
//! 4. Only the first `stop` of an actor succeeds, and a `drain` does not count as one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use ractor::{Actor, ActorCell, ActorId, ActorProcessingErr, ActorRef, SpawnErr, SupervisionEvent};

use crate::ractor_features::PlainActor;

/// Number of attempts after which an [`EmptyCheck`] ends, so that an endless flood of messages does not prolong it.
const CHECK_ATTEMPTS_MAX: u32 = 1024;

/// Actors whose events are the wake-ups of one tree. A source wakes one actor at a time, so each thread adds a source.
pub(crate) struct WakeUpSources {
    first: Arc<WakeUpSource>,
    others: Vec<Arc<WakeUpSource>>,
}

impl WakeUpSources {
    pub(crate) async fn start() -> Result<Self, SpawnErr> {
        let mut sources = Self { first: WakeUpSource::start().await?, others: Vec::new() };
        for _ in 1..tokio::runtime::Handle::current().metrics().num_workers() {
            sources.others.push(WakeUpSource::start().await?);
        }
        Ok(sources)
    }

    pub(crate) fn waker(&self, actor: ActorCell) -> ActorWaker {
        let number = usize::try_from(actor.get_id().pid()).unwrap_or_default();
        let source = self.others.get(number % (self.others.len() + 1)).unwrap_or(&self.first);
        ActorWaker { source: Arc::clone(source), actor }
    }

    pub(crate) fn stop(&self) {
        for source in self.others.iter().chain([&self.first]) {
            source.cell.lock().stop(None);
        }
    }
}

struct WakeUpSource {
    id: ActorId,
    cell: Mutex<ActorCell>,
}

impl WakeUpSource {
    async fn start() -> Result<Arc<Self>, SpawnErr> {
        let (actor, _task) = Actor::spawn(None, WakeUpSourceActor, ()).await?;
        Ok(Arc::new(Self { id: actor.get_id(), cell: Mutex::new(actor.get_cell()) }))
    }
}

struct WakeUpSourceActor;

crate::impl_actor!(WakeUpSourceActor);

impl PlainActor for WakeUpSourceActor {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<()>, _: ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }
}

/// Sender of wake-ups to one actor.
#[derive(Clone)]
pub(crate) struct ActorWaker {
    source: Arc<WakeUpSource>,
    pub(crate) actor: ActorCell,
}

impl ActorWaker {
    /// Sends a wake-up, which the actor takes before its next message.
    pub(crate) fn wake(&self) {
        // An event goes to all monitors of the source, so the lock makes this actor the only one.
        let source = self.source.cell.lock();
        self.actor.monitor(source.clone());
        source.notify_supervisor(SupervisionEvent::ActorStarted(source.clone()));
        self.actor.unmonitor(source.clone());
    }

    /// Returns true for an event of the source. The start or end of the source itself can be an additional wake-up.
    pub(crate) fn has_sent(&self, event: &SupervisionEvent) -> bool {
        event.actor_id() == Some(self.source.id)
    }
}

/// Check that ractor's mailbox is empty, which has no length to read.
///
/// The actor returns to ractor, and a new task wakes it again. A thread runs one task at a time. So if that task runs on
/// the actor's thread, the actor's poll has ended, and has taken a message if there was one. Otherwise the attempt shows
/// nothing, and is repeated. The order in which Tokio runs tasks thus decides only about the number of attempts.
///
/// A send that is in progress on another thread hides the later messages from the actor, and so from the check.
#[derive(Default)]
pub(crate) struct EmptyCheck {
    attempts: u32,
    /// Flag that the task of the current attempt sets. `None` if that attempt can show nothing.
    has_poll_ended: Option<Arc<AtomicBool>>,
}

impl EmptyCheck {
    /// Begins an attempt, which ends with a wake-up. The calling handler must return without a further await.
    pub(crate) fn attempt(&mut self, waker: &ActorWaker) {
        let has_poll_ended = Arc::new(AtomicBool::new(false));
        let has_budget = tokio::task::coop::has_budget_remaining();
        self.attempts = self.attempts.saturating_add(1);
        self.has_poll_ended = has_budget.then(|| Arc::clone(&has_poll_ended));

        let thread = std::thread::current().id();
        let waker = waker.clone();
        tokio::spawn(async move {
            has_poll_ended.store(std::thread::current().id() == thread, Ordering::Release);
            waker.wake();
        });
    }

    /// Notes a message or an event. The poll may have ended in its handler, with messages left.
    pub(crate) fn note_input(&mut self) {
        self.has_poll_ended = None;
    }

    pub(crate) fn has_found_empty(&self) -> bool {
        self.has_poll_ended.as_ref().is_some_and(|flag| flag.load(Ordering::Acquire))
    }

    /// Returns true if the mailbox was empty, or further attempts would delay the actor for too long.
    pub(crate) fn is_done(&self) -> bool {
        self.has_found_empty() || self.attempts >= CHECK_ATTEMPTS_MAX
    }
}
