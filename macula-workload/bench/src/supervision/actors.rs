//! The actors that are measured. All are as small as an actor can be.

use std::sync::Arc;
use std::time::Instant;

use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::actor;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort, SupervisionEvent};
use tokio::sync::{Notify, mpsc};

/// Actor that panics on its message, and reports its starts to a channel.
pub(super) struct Fragile;

pub(super) struct Crash;

impl Actor for Fragile {
    type Msg = Crash;
    type State = ();
    type Arguments = mpsc::Sender<(ActorRef<Crash>, Instant)>;

    async fn pre_start(
        &self,
        myself: ActorRef<Crash>,
        started: Self::Arguments,
    ) -> Result<(), ActorProcessingErr> {
        started.try_send((myself, TokioClock.now()))?;
        Ok(())
    }

    #[expect(clippy::panic, reason = "the panic is what is measured")]
    async fn handle(
        &self,
        _myself: ActorRef<Crash>,
        _message: Crash,
        _state: &mut (),
    ) -> Result<(), ActorProcessingErr> {
        panic!("crash")
    }
}

/// As [`Fragile`], with `#[actor]`.
pub(super) struct TypedFragile;

#[actor]
impl TypedFragile {
    #[start]
    pub(super) fn start(started: mpsc::Sender<Instant>) -> anyhow::Result<Self> {
        started.try_send(TokioClock.now())?;
        Ok(Self)
    }

    #[expect(clippy::panic, reason = "the panic is what is measured")]
    pub(super) async fn crash(&self) {
        panic!("crash");
    }
}

/// Plain ractor's way: a parent that logs the failure of its child, and spawns the child again.
pub(super) struct Respawner;

impl Actor for Respawner {
    type Msg = ();
    type State = mpsc::Sender<(ActorRef<Crash>, Instant)>;
    type Arguments = Self::State;

    async fn pre_start(
        &self,
        myself: ActorRef<()>,
        started: Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        drop(Actor::spawn_linked(None, Fragile, started.clone(), myself.get_cell()).await?);
        Ok(started)
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<()>,
        event: SupervisionEvent,
        started: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        if let SupervisionEvent::ActorFailed(child, reason) = event {
            tracing::error!(supervisor = %myself.get_id(), offender = %child.get_id(), %reason, "child failed");
            drop(Actor::spawn_linked(None, Fragile, started.clone(), myself.get_cell()).await?);
        }
        Ok(())
    }
}

/// Actor that counts casts, answers calls, and notifies at a given count.
pub(super) struct CountingActor;

pub(super) enum CountingMessage {
    Count,
    Echo(u64, RpcReplyPort<u64>),
}

/// State of [`CountingActor`], and by itself the same actor with `#[actor]`.
pub(super) struct CastCount {
    count: u64,
    /// Count at which `done` is notified, and counting begins again.
    target: u64,
    done: Arc<Notify>,
}

#[actor]
impl CastCount {
    #[start]
    pub(super) const fn new(target: u64, done: Arc<Notify>) -> Self {
        Self { count: 0, target, done }
    }

    fn add_one(&mut self) {
        self.count += 1;
        if self.count == self.target {
            self.count = 0;
            self.done.notify_one();
        }
    }

    pub(super) async fn count(&mut self) {
        self.add_one();
    }

    pub(super) async fn echo(&self, number: u64) -> u64 {
        number
    }
}

impl Actor for CountingActor {
    type Msg = CountingMessage;
    type State = CastCount;
    type Arguments = (u64, Arc<Notify>);

    async fn pre_start(
        &self,
        _myself: ActorRef<CountingMessage>,
        (target, done): Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        Ok(CastCount::new(target, done))
    }

    async fn handle(
        &self,
        _myself: ActorRef<CountingMessage>,
        message: CountingMessage,
        state: &mut CastCount,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            CountingMessage::Count => state.add_one(),
            CountingMessage::Echo(number, port) => drop(port.send(number)),
        }
        Ok(())
    }
}

/// A child that does nothing.
pub(super) struct NoopActor;

impl Actor for NoopActor {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _myself: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }
}

/// As [`NoopActor`], with `#[actor]`.
#[derive(Default)]
pub(super) struct TypedNoop;

#[actor]
impl TypedNoop {
    async fn ping(&self) {}
}

/// Parent of raw children that starts them on request, and ignores their exits.
pub(super) struct Parent;

pub(super) enum ParentMsg {
    /// Start a child, and reply when it has started.
    Start(RpcReplyPort<()>),
}

impl Actor for Parent {
    type Msg = ParentMsg;
    type State = ();
    type Arguments = ();

    async fn pre_start(
        &self,
        _myself: ActorRef<ParentMsg>,
        (): (),
    ) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        myself: ActorRef<ParentMsg>,
        ParentMsg::Start(done): ParentMsg,
        _state: &mut (),
    ) -> Result<(), ActorProcessingErr> {
        drop(Actor::spawn_linked(None, NoopActor, (), myself.get_cell()).await?);
        drop(done.send(()));
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _myself: ActorRef<ParentMsg>,
        _event: SupervisionEvent,
        _state: &mut (),
    ) -> Result<(), ActorProcessingErr> {
        Ok(())
    }
}
