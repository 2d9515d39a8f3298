//! Probe: an actor whose callbacks follow a script, and a log of its resources and exits.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use macula_core::supervision::event::Event;
use macula_core::supervision::proto::LifecycleChange;
use macula_core::supervision::{
    ExitReason, Handle, RunningTree, Start, Supervisor, TreeEventKind, Worker,
};
use macula_tests::nodes::trees::{ms, start};
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use tokio::sync::broadcast;

/// Log of the events, in order. Clones share the same log.
#[derive(Debug, Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    pub(crate) fn add(&self, line: impl Into<String>) {
        self.0.lock().push(line.into());
    }

    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock())
    }

    pub(crate) fn count(&self, line: &str) -> usize {
        self.0.lock().iter().filter(|other| *other == line).count()
    }
}

/// Behaviour of one phase of an actor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Go,
    Hang,
    Panic,
    Fail,
    Sleep(Duration),
}

impl Step {
    async fn take(self) -> Result<(), ActorProcessingErr> {
        match self {
            Self::Go => {}
            Self::Hang => std::future::pending().await,
            Self::Panic => panic!("a scripted step"),
            Self::Fail => return Err(Outer(Inner).into()),
            Self::Sleep(time) => tokio::time::sleep(time).await,
        }
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the disk is full")]
pub(crate) struct Inner;

#[derive(Debug, thiserror::Error)]
#[error("could not save")]
pub(crate) struct Outer(#[source] pub(crate) Inner);

/// Behaviour of an actor, by its incarnation.
#[derive(Clone, Copy)]
pub(crate) struct Script {
    pub(crate) pre_start: fn(u64) -> Step,
    pub(crate) post_start: fn(u64) -> Step,
    pub(crate) post_stop: fn(u64) -> Step,
}

impl Default for Script {
    fn default() -> Self {
        Self { pre_start: |_| Step::Go, post_start: |_| Step::Go, post_stop: |_| Step::Go }
    }
}

/// Message to an actor.
pub(crate) enum ProbeMessage {
    Note(u32),
    Seen(RpcReplyPort<Vec<u32>>),
    Do(Step),
    /// Takes a step while it holds a reply port.
    Hold(Step, RpcReplyPort<()>),
    /// Ends with a reason of its own.
    End(ExitReason),
    /// Ends through ractor's stop.
    Stop(Option<&'static str>),
    /// Sends notes to itself, past its mailbox.
    Cast(std::ops::Range<u32>),
}

impl Debug for ProbeMessage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Ask")
    }
}

/// Resource that only one incarnation at a time may hold. The log shows if two do.
pub(crate) struct Socket {
    name: String,
    log: Log,
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.log.add(format!("close {}", self.name));
    }
}

pub(crate) struct Probe(Script);

pub(crate) struct ProbeState {
    number: u64,
    seen: Vec<u32>,
    _socket: Socket,
}

impl Actor for Probe {
    type Msg = ProbeMessage;
    type State = ProbeState;
    type Arguments = (String, u64, Log);

    async fn pre_start(
        &self,
        _myself: ActorRef<ProbeMessage>,
        (id, number, log): Self::Arguments,
    ) -> Result<ProbeState, ActorProcessingErr> {
        let name = format!("{id} {number}");
        log.add(format!("open {name}"));
        let socket = Socket { name, log };
        (self.0.pre_start)(number).take().await?;
        Ok(ProbeState { number, seen: Vec::new(), _socket: socket })
    }

    async fn post_start(
        &self,
        _myself: ActorRef<ProbeMessage>,
        state: &mut ProbeState,
    ) -> Result<(), ActorProcessingErr> {
        (self.0.post_start)(state.number).take().await
    }

    async fn handle(
        &self,
        myself: ActorRef<ProbeMessage>,
        message: ProbeMessage,
        state: &mut ProbeState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            ProbeMessage::Note(note) => state.seen.push(note),
            ProbeMessage::Seen(port) => drop(port.send(state.seen.clone())),
            ProbeMessage::Do(step) => step.take().await?,
            ProbeMessage::Hold(step, _port) => step.take().await?,
            ProbeMessage::End(reason) => return Err(reason.into()),
            ProbeMessage::Stop(text) => myself.stop(text.map(ToOwned::to_owned)),
            ProbeMessage::Cast(notes) => {
                for note in notes {
                    myself.cast(ProbeMessage::Note(note))?;
                }
            }
        }
        Ok(())
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<ProbeMessage>,
        state: &mut ProbeState,
    ) -> Result<(), ActorProcessingErr> {
        (self.0.post_stop)(state.number).take().await
    }
}

/// Returns a worker whose starts and ends are logged.
pub(crate) fn scripted(id: &str, log: &Log, script: Script) -> Worker<Probe> {
    let (hook_id, hook_log) = (id.to_owned(), log.clone());
    let (id, log) = (id.to_owned(), log.clone());
    let made = Worker::with(id.clone(), move |context| {
        Ok(Start::Run(Probe(script), (id.clone(), context.incarnation, log.clone())))
    });
    let worker = made.unwrap();
    worker.on_exit(move |reason| hook_log.add(format!("exit {hook_id} {}", reason.kind())))
}

pub(crate) fn worker(id: &str, log: &Log) -> Worker<Probe> {
    scripted(id, log, Script::default())
}

/// Returns a supervisor with a high restart intensity.
pub(crate) fn top() -> Supervisor {
    Supervisor::new("top").unwrap().intensity(1000, Duration::from_secs(1))
}

/// Starts one worker under a supervisor.
pub(crate) async fn start_alone(worker: Worker<Probe>) -> (RunningTree, Handle<ProbeMessage>) {
    let (spec, handle) = worker.split();
    (start(top().child(spec)).await, handle)
}

/// Ends the actor with a message, and waits for its next incarnation.
pub(crate) async fn restart_with(handle: &Handle<ProbeMessage>, end: ProbeMessage) -> u64 {
    let before = handle.incarnation();
    handle.cast(end).unwrap();
    handle.wait_restarted(before).await.unwrap()
}

pub(crate) async fn seen(handle: &Handle<ProbeMessage>) -> Vec<u32> {
    handle.call(ProbeMessage::Seen).await.unwrap()
}

/// Runs all tasks until they are idle.
pub(crate) async fn settle() {
    tokio::time::sleep(ms(1)).await;
}

/// Waits for the first event for which `pick` returns a value.
pub(crate) async fn await_event<T>(
    events: &mut broadcast::Receiver<Event>,
    mut pick: impl FnMut(&Event) -> Option<T>,
) -> T {
    loop {
        let event = events.recv().await.unwrap();
        if let Some(picked) = pick(&event) {
            return picked;
        }
    }
}

/// Returns the exit reason of the next child that ends.
pub(crate) async fn next_end(events: &mut broadcast::Receiver<Event>) -> ExitReason {
    await_event(events, |event| match &event.what {
        TreeEventKind::Life(
            LifecycleChange::Exited { reason } | LifecycleChange::Stopped { reason },
        ) => Some(reason.clone()),
        TreeEventKind::Life(_) | TreeEventKind::Report(_) | TreeEventKind::DeadLetters { .. } => {
            None
        }
    })
    .await
}
