//! The generic actor that drives a [`Machine`] in production.
//!
//! A [`MachineActor`] is a ractor actor whose only message is a wake-up. Inputs go through an [`InputQueue`],
//! which sends one wake-up for any number of inputs. The actor then passes them to the machine,
//! executes the outputs through its [`Effects`], and sleeps until the machine's next deadline.
//! External inputs enter by [`InputQueue::try_push`], whose refusal is the caller's back-pressure.
//!
//! When ractor stops the actor, the machine gets a last input from the effects. The actor then drives
//! the machine until the effects report that it has finished. So an orderly stop needs no help from
//! outside.

mod inbox;

#[doc(hidden)]
pub use inbox::InputQueueInternals;
pub use inbox::{InputQueue, InputQueueFull};

use std::fmt::Debug;
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::task::Context;
use std::time::Instant;

use ractor::{ActorProcessingErr, ActorRef};
use tokio::task::unconstrained;
use tokio::time::{Sleep, sleep_until};

use crate::clock::Clock;
use crate::machine::Machine;
use crate::ractor_features::{LocalMessage, PlainActor};

/// Maximum number of inputs and deadlines in one turn, after which ractor's other ports are served.
const TURN_STEPS_MAX: usize = 256;

/// Executor of a machine's outputs.
pub trait Effects<M: Machine>: Send + 'static {
    /// Carries out one output. Resulting inputs go into `inbox`. The method never waits.
    fn apply(&mut self, now: Instant, output: M::Output, inbox: &InputQueue<M::Input>);

    /// Inspects the machine after each turn, for example to publish statistics.
    fn observe(&mut self, _machine: &M) {}

    /// Returns the input that begins the machine's orderly stop, if it has one.
    fn shutdown_input(&mut self) -> Option<M::Input> {
        None
    }

    /// Returns `true` if the machine has finished, and the actor should stop.
    fn finished(&self) -> bool {
        false
    }
}

/// The message that wakes the actor: an input is queued, or the deadline has passed.
#[derive(Debug, Clone, Copy)]
pub struct Wake;

/// Actor that drives one machine, as the [module](self) describes.
pub struct MachineActor<M, E, C>(MachineActorTypes<M, E, C>);

/// Names the types without holding any of them.
type MachineActorTypes<M, E, C> = PhantomData<fn() -> (M, E, C)>;

impl<M, E, C> Debug for MachineActor<M, E, C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MachineActor")
    }
}

impl<M, E, C> Default for MachineActor<M, E, C> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

/// A state machine with its output handler, clock and input queue.
pub struct MachineParts<M: Machine, E, C> {
    machine: M,
    effects: E,
    clock: C,
    inbox: InputQueue<M::Input>,
    /// Timer whose waker is that of the inbox, so that it needs no task.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<M: Machine + Debug, E, C: Debug> Debug for MachineParts<M, E, C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MachineParts").field("machine", &self.machine).finish_non_exhaustive()
    }
}

impl<M, E, C> MachineParts<M, E, C>
where
    M: Machine,
    M::Input: Send + 'static,
    E: Effects<M>,
    C: Clock,
{
    /// Combines the parts. The inbox may already hold inputs: they are handled first.
    pub fn new(machine: M, effects: E, clock: C, inbox: InputQueue<M::Input>) -> Self {
        Self { machine, effects, clock, inbox, timer: None }
    }

    /// Handles queued inputs and due deadlines, up to the limit of a turn, and schedules the next
    /// turn.
    fn turn(&mut self) {
        // A new machine may already have outputs.
        self.apply_outputs(self.clock.now());

        // Inputs come before deadlines: a timer fires only when no input is left to take.
        for _ in 0..TURN_STEPS_MAX {
            let now = self.clock.now();
            if let Some(input) = self.inbox.pop() {
                self.machine.handle(now, input);
            } else if self.inbox.take_wake_pending() {
                // Inputs that came during the turn have sent no wake-up, so the queue is checked
                // again.
                continue;
            } else {
                let deadline = self.machine.poll_timeout().map(|(at, _reason)| at);
                if deadline.is_none_or(|at| at > now) {
                    self.set_timer(now, deadline);
                    self.effects.observe(&self.machine);
                    return;
                }
                self.machine.handle_timeout(now);
            }
            self.apply_outputs(now);
        }

        // The turn has reached its limit, and work may be left. `wake` sends nothing while a
        // wake-up counts as pending, so that flag is cleared first.
        self.effects.observe(&self.machine);
        self.inbox.take_wake_pending();
        self.inbox.wake();
    }

    fn apply_outputs(&mut self, now: Instant) {
        while let Some(output) = self.machine.poll_output() {
            self.effects.apply(now, output, &self.inbox);
        }
    }

    /// Sets the timer for a deadline. A timer that is too early stays: it costs one idle turn, and
    /// no change for each input.
    fn set_timer(&mut self, now: Instant, deadline: Option<Instant>) {
        let Some(at) = deadline else { return };
        let set_for = self.timer.as_ref().map(|timer| timer.deadline().into_std());
        if set_for.is_some_and(|set_for| now < set_for && set_for <= at) {
            return;
        }

        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(at.into())));
        timer.as_mut().reset(at.into());

        // A task that has used up its budget would not register the waker.
        let waker = self.inbox.waker();
        if pin!(unconstrained(timer)).poll(&mut Context::from_waker(&waker)).is_ready() {
            self.inbox.wake();
        }
    }
}

impl LocalMessage for Wake {}

crate::impl_actor!(
    [M: Machine + Send + 'static, E: Effects<M>, C: Clock] MachineActor<M, E, C>
    where M::Input: Send + 'static
);

impl<M, E, C> PlainActor for MachineActor<M, E, C>
where
    M: Machine + Send + 'static,
    M::Input: Send + 'static,
    E: Effects<M>,
    C: Clock,
{
    type Msg = Wake;
    type State = MachineParts<M, E, C>;
    type Arguments = MachineParts<M, E, C>;

    async fn pre_start(
        &self,
        myself: ActorRef<Wake>,
        driver: Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        driver.inbox.connect(myself);
        // The machine may have outputs and deadlines before anything is put in.
        driver.inbox.wake();
        Ok(driver)
    }

    async fn handle(
        &self,
        myself: ActorRef<Wake>,
        _wake: Wake,
        driver: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        driver.turn();
        if driver.effects.finished() {
            myself.stop(None);
        }
        Ok(())
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<Wake>,
        driver: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        if driver.effects.finished() {
            return Ok(());
        }
        let Some(input) = driver.effects.shutdown_input() else {
            return Ok(());
        };
        driver.inbox.push_unbounded(input);

        // ractor delivers no messages during `post_stop`, so the wake-ups come from the queue
        // itself.
        while !driver.effects.finished() {
            let inbox = driver.inbox.clone();
            inbox.woken().await;
            driver.turn();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
