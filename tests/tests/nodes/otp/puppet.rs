//! Puppet: an actor that starts, works and ends as a test says, and a log of its starts and ends.

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use macula_core::supervision::event::TreeEventKind;
use macula_core::supervision::proto::ReportContext;
use macula_core::supervision::{
    Availability, ChildState, Event, ExitReason, Handle, Ignore, Restart, RunningTree, Start,
    StartedChild, Strategy, Supervisor, SupervisorHandle, Target, Worker,
};
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use tokio::sync::broadcast;

/// All strategies.
pub(crate) const STRATEGIES: [Strategy; 3] =
    [Strategy::OneForOne, Strategy::OneForAll, Strategy::RestForOne];

/// All restart types.
pub(crate) const RESTARTS: [Restart; 3] =
    [Restart::Permanent, Restart::Transient, Restart::Temporary];

/// Command for a puppet.
#[derive(Debug)]
pub(crate) enum Command {
    /// Return the current incarnation.
    Ping(RpcReplyPort<u64>),
    /// End with this reason, without a request to stop.
    End(ExitReason),
    /// Panic.
    Panic,
    /// Get killed, and not by the supervisor.
    Kill,
    /// Never come back from the handler.
    Hang,
    /// Take this long, then go on.
    Busy(Duration),
    /// Take this long, then end with this reason.
    BusyThen(Duration, ExitReason),
    /// Remove all outgoing ractor links and monitors.
    Unlink,
}

impl Command {
    /// An abnormal end.
    pub(crate) fn fail() -> Self {
        Self::End(boom())
    }
}

/// An abnormal reason.
pub(crate) fn boom() -> ExitReason {
    ExitReason::Error { message: "boom".to_owned(), causes: Vec::new() }
}

/// Result of a puppet's start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartOutcome {
    /// The puppet runs.
    Run,
    /// The puppet runs, and its start returns this text.
    RunWith(&'static str),
    /// The start function decides that the puppet does not run.
    Ignore,
    /// `pre_start` decides that the puppet does not run.
    IgnoreInside,
    /// The start function fails.
    Fail,
    /// `pre_start` fails.
    FailInside,
    /// `pre_start` panics.
    PanicInside,
}

/// Event in the log.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum LogEntry {
    Up(String),
    End(String, ExitReason),
}

/// The log that all puppets of a test share.
#[derive(Debug, Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<LogEntry>>>);

impl Log {
    /// Returns the ids of the started puppets, in order.
    pub(crate) fn started(&self) -> Vec<String> {
        let lines = self.0.lock();
        lines
            .iter()
            .filter_map(|line| match line {
                LogEntry::Up(id) => Some(id.clone()),
                LogEntry::End(..) => None,
            })
            .collect()
    }

    /// Returns the ids of the ended puppets with their reasons, in order.
    pub(crate) fn ends(&self) -> Vec<(String, ExitReason)> {
        let lines = self.0.lock();
        lines
            .iter()
            .filter_map(|line| match line {
                LogEntry::End(id, reason) => Some((id.clone(), reason.clone())),
                LogEntry::Up(_) => None,
            })
            .collect()
    }

    /// Returns the ids of the ended puppets, in order.
    pub(crate) fn ended(&self) -> Vec<String> {
        self.ends().into_iter().map(|(id, _)| id).collect()
    }

    /// Returns the exit reason of a puppet's last incarnation.
    pub(crate) fn last_end(&self, id: &str) -> Option<ExitReason> {
        self.ends().into_iter().rev().find(|(child, _)| child == id).map(|(_, reason)| reason)
    }

    /// Forgets everything.
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    fn write(&self, line: LogEntry) {
        self.0.lock().push(line);
    }
}

/// Results of the next starts: first those in `next`, and then always `after`.
#[derive(Debug)]
struct Script {
    next: VecDeque<StartOutcome>,
    after: StartOutcome,
    attempts: u64,
}

/// Handle of a puppet, with the script of its starts.
#[derive(Debug, Clone)]
pub(crate) struct PuppetHandle {
    pub(crate) handle: Handle<Command>,
    script: Arc<Mutex<Script>>,
}

impl PuppetHandle {
    /// Sets the results of the next starts. Later ones have the same result as before.
    pub(crate) fn script(&self, outcomes: impl IntoIterator<Item = StartOutcome>) {
        self.script.lock().next.extend(outcomes);
    }

    /// Sets the result of all later starts.
    pub(crate) fn always(&self, outcome: StartOutcome) {
        self.script.lock().after = outcome;
    }

    /// Returns the number of attempted starts.
    pub(crate) fn attempts(&self) -> u64 {
        self.script.lock().attempts
    }

    pub(crate) fn cast(&self, command: Command) {
        self.handle.cast(command).unwrap();
    }

    /// Sends a command, and waits for all its effects.
    pub(crate) async fn execute(&self, command: Command) {
        self.cast(command);
        settle().await;
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.handle.incarnation()
    }

    pub(crate) fn is_up(&self) -> bool {
        self.handle.presence() == Availability::Up
    }

    /// Returns true if the puppet responds, in the incarnation that its handle shows.
    pub(crate) async fn responds(&self) -> bool {
        self.handle.call(Command::Ping).await == Ok(self.incarnation())
    }
}

/// Returns the incarnations of several puppets.
pub(crate) fn incarnations<const N: usize>(children: [&PuppetHandle; N]) -> [u64; N] {
    children.map(PuppetHandle::incarnation)
}

pub(crate) struct Puppet;

pub(crate) struct PuppetState {
    name: String,
    incarnation: u64,
    outcome: StartOutcome,
    log: Log,
}

impl Puppet {
    /// Returns the arguments of a puppet that runs without a script.
    pub(crate) fn state(name: &str, log: &Log) -> PuppetState {
        PuppetState {
            name: name.to_owned(),
            incarnation: 1,
            outcome: StartOutcome::Run,
            log: log.clone(),
        }
    }
}

impl Actor for Puppet {
    type Msg = Command;
    type State = PuppetState;
    type Arguments = PuppetState;

    async fn pre_start(
        &self,
        _myself: ActorRef<Command>,
        state: PuppetState,
    ) -> Result<PuppetState, ActorProcessingErr> {
        match state.outcome {
            StartOutcome::FailInside => return Err(boom().into()),
            StartOutcome::IgnoreInside => return Err(Ignore.into()),
            StartOutcome::PanicInside => panic!("told to panic in pre_start"),
            StartOutcome::Run
            | StartOutcome::RunWith(_)
            | StartOutcome::Ignore
            | StartOutcome::Fail => {}
        }
        state.log.write(LogEntry::Up(state.name.clone()));
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<Command>,
        message: Command,
        state: &mut PuppetState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            Command::Ping(port) => drop(port.send(state.incarnation)),
            Command::End(reason) => return Err(reason.into()),
            Command::Panic => panic!("told to panic"),
            Command::Kill => myself.kill(),
            Command::Hang => pending().await,
            Command::Busy(time) => tokio::time::sleep(time).await,
            Command::BusyThen(time, reason) => {
                tokio::time::sleep(time).await;
                return Err(reason.into());
            }
            Command::Unlink => {
                let cell = myself.get_cell();
                if let Some(supervisor) = cell.try_get_supervisor() {
                    cell.unlink(supervisor);
                }
            }
        }
        Ok(())
    }
}

/// Returns the worker of a puppet with an id.
pub(crate) fn worker(
    id: &str,
    log: &Log,
) -> (Worker<Puppet>, impl FnOnce(Handle<Command>) -> PuppetHandle) {
    let script = Script { next: VecDeque::new(), after: StartOutcome::Run, attempts: 0 };
    let script = Arc::new(Mutex::new(script));
    let (shared, name, lines) = (Arc::clone(&script), id.to_owned(), log.clone());
    let worker = Worker::with(id, move |context| {
        let mut script = shared.lock();
        script.attempts += 1;
        let outcome = script.next.pop_front().unwrap_or(script.after);
        drop(script);
        let incarnation = context.incarnation;
        let state = PuppetState { name: name.clone(), incarnation, outcome, log: lines.clone() };
        match outcome {
            StartOutcome::Fail => Err(boom()),
            StartOutcome::Ignore => Ok(Start::Ignore),
            StartOutcome::RunWith(info) => Ok(Start::RunWithInfo(Puppet, state, info.to_owned())),
            _ => Ok(Start::Run(Puppet, state)),
        }
    });
    let (name, log) = (id.to_owned(), log.clone());
    let worker = worker
        .unwrap()
        .on_exit(move |reason| log.write(LogEntry::End(name.clone(), reason.clone())));
    (worker, |handle| PuppetHandle { handle, script })
}

/// Returns a puppet with an id and a policy.
pub(crate) fn puppet(
    id: &str,
    log: &Log,
    policy: impl FnOnce(Worker<Puppet>) -> Worker<Puppet>,
) -> (macula_core::supervision::ChildSpec, PuppetHandle) {
    let (worker, make_handle) = worker(id, log);
    let (spec, handle) = policy(worker).split();
    (spec, make_handle(handle))
}

/// Returns a permanent puppet with OTP's defaults.
pub(crate) fn permanent(
    id: &str,
    log: &Log,
) -> (macula_core::supervision::ChildSpec, PuppetHandle) {
    puppet(id, log, |worker| worker)
}

/// Returns a puppet of a restart type.
pub(crate) fn with_restart(
    restart: Restart,
    id: &str,
    log: &Log,
) -> (macula_core::supervision::ChildSpec, PuppetHandle) {
    puppet(id, log, |worker| worker.restart(restart))
}

/// An empty supervisor that survives the few failures of a test.
pub(crate) fn top() -> Supervisor {
    Supervisor::new("top").unwrap().intensity(10, Duration::from_secs(10))
}

/// An empty dynamic supervisor of the same kind.
pub(crate) fn pool() -> Supervisor {
    Supervisor::dynamic("pool", 100_000).unwrap().intensity(10, Duration::from_secs(10))
}

/// Runs all tasks until they are idle, since only then a paused clock moves. The few milliseconds
/// are for restarts that use a timer which is due at once.
pub(crate) async fn settle() {
    tokio::time::sleep(Duration::from_millis(20)).await;
}

/// Waits for the end of a tree.
pub(crate) async fn end_of(root: &RunningTree) -> ExitReason {
    tokio::time::timeout(Duration::from_secs(3600), root.wait()).await.unwrap()
}

/// Stops a running tree, and checks that it shuts down in order.
pub(crate) async fn stop(root: &RunningTree) {
    assert_eq!(root.handle().presence(), Availability::Up);
    root.handle().stop();
    assert_eq!(end_of(root).await, ExitReason::Shutdown);
}

/// The children and their states, in start order.
pub(crate) async fn states(supervisor: &SupervisorHandle) -> Vec<(String, ChildState)> {
    let children = supervisor.which_children().await.unwrap();
    children.into_iter().map(|child| (child.id.to_string(), child.state)).collect()
}

/// Returns the expected value of [`states`].
pub(crate) fn all<const N: usize>(expected: [(&str, ChildState); N]) -> Vec<(String, ChildState)> {
    expected.into_iter().map(|(id, state)| (id.to_owned(), state)).collect()
}

/// OTP's list of four: specs, active, supervisors, workers.
pub(crate) async fn counts(supervisor: &SupervisorHandle) -> [usize; 4] {
    let counts = supervisor.count_children().await.unwrap();
    [counts.specs, counts.active, counts.supervisors, counts.workers]
}

/// The target of a child that has just been started.
pub(crate) fn key(started: &StartedChild) -> Target {
    match started {
        StartedChild::Running { key, .. } => Target::Key(*key),
        StartedChild::Ignored => panic!("the child was ignored"),
    }
}

/// The reports among the events so far: the context, the child's name, and the reason.
pub(crate) fn reports(
    events: &mut broadcast::Receiver<Event>,
) -> Vec<(ReportContext, String, ExitReason)> {
    std::iter::from_fn(|| events.try_recv().ok())
        .filter_map(|event| match event.what {
            TreeEventKind::Report(report) => {
                Some((report.context, report.offender.path.name().to_owned(), report.reason))
            }
            _ => None,
        })
        .collect()
}
