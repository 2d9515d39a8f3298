//! An ordinary ractor actor that writes down all that it sees, and a monitor of it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort, SupervisionEvent};

use crate::tests::{Counter, Msg};

/// Lines in the order in which they were written.
#[derive(Debug, Clone, Default)]
pub(super) struct Trace(pub(super) Arc<Mutex<Vec<String>>>);

impl Trace {
    pub(super) fn add(&self, line: impl Into<String>) {
        self.0.lock().push(line.into());
    }
}

/// Action of the subject.
#[derive(Debug, Clone, Copy)]
pub(super) enum Action {
    Nothing,
    SendToSelf,
    Sleep(u8),
    SendAfter(u8),
    ExitAfter(u8),
    SpawnChild,
    StopChildren,
    CrashChild,
    JoinGroup,
    Stop(Option<&'static str>),
    Drain,
    Kill,
    Fail,
    Panic,
}

pub(super) enum Order {
    Do(usize, Action),
    Ask(usize, RpcReplyPort<usize>),
}

impl From<(usize, Action)> for Order {
    fn from((number, action): (usize, Action)) -> Self {
        Self::Do(number, action)
    }
}

impl TryFrom<Order> for (usize, Action) {
    type Error = ();

    fn try_from(order: Order) -> Result<Self, ()> {
        if let Order::Do(number, action) = order { Ok((number, action)) } else { Err(()) }
    }
}

/// Actor with an action for each of `pre_start`, `post_start` and `post_stop`.
#[derive(Clone)]
pub(super) struct Subject {
    pub(super) trace: Trace,
    pub(super) hooks: [Action; 3],
    /// Name of a process group, unique in the process.
    pub(super) group: String,
}

/// State that notes its drop.
pub(super) struct SubjectState(Trace);

impl Drop for SubjectState {
    fn drop(&mut self) {
        self.0.add("state dropped");
    }
}

impl Subject {
    #[expect(clippy::disallowed_methods, reason = "programs use ractor's groups")]
    async fn act(
        &self,
        myself: &ActorRef<Order>,
        step: &str,
        action: Action,
    ) -> Result<(), ActorProcessingErr> {
        let (status, children) = (myself.get_status(), myself.get_children());
        let members = ractor::pg::get_members(&self.group).len();
        self.trace.add(format!(
            "{step}: {action:?}; {status:?}, {} linked, {members} in group",
            children.len()
        ));
        let ms = |time: u8| Duration::from_millis(time.into());
        let note = || Order::Do(usize::MAX, Action::Nothing);
        match action {
            Action::Nothing => {}
            Action::SendToSelf => self.trace.add(format!("sent: {}", myself.cast(note()).is_ok())),
            Action::Sleep(time) => tokio::time::sleep(ms(time)).await,
            Action::SendAfter(time) => drop(myself.send_after(ms(time), note)),
            Action::ExitAfter(time) => drop(myself.exit_after(ms(time))),
            Action::SpawnChild => drop(myself.spawn_linked(None, Counter, 0).await?),
            Action::StopChildren => myself.stop_children(Some("done".to_owned())),
            Action::CrashChild => {
                let oldest = children.iter().min_by_key(|child| child.get_id());
                oldest.inspect(|child| drop(child.send_message(Msg::Panic)));
            }
            Action::JoinGroup => {
                ractor::pg::monitor(self.group.clone(), myself.get_cell());
                ractor::pg::join(self.group.clone(), vec![myself.get_cell()]);
            }
            Action::Stop(reason) => myself.stop(reason.map(str::to_owned)),
            Action::Drain => drop(myself.drain()),
            Action::Kill => myself.kill(),
            Action::Fail => return Err("asked to fail".into()),
            Action::Panic => panic!("asked to panic"),
        }
        Ok(())
    }
}

impl Actor for Subject {
    type Msg = Order;
    type State = SubjectState;
    type Arguments = ActorRef<()>;

    async fn pre_start(
        &self,
        myself: ActorRef<Order>,
        monitor: ActorRef<()>,
    ) -> Result<SubjectState, ActorProcessingErr> {
        monitor.monitor(myself.get_cell());
        self.act(&myself, "pre_start", self.hooks[0]).await?;
        Ok(SubjectState(self.trace.clone()))
    }

    async fn post_start(
        &self,
        myself: ActorRef<Order>,
        _: &mut SubjectState,
    ) -> Result<(), ActorProcessingErr> {
        self.act(&myself, "post_start", self.hooks[1]).await
    }

    async fn post_stop(
        &self,
        myself: ActorRef<Order>,
        _: &mut SubjectState,
    ) -> Result<(), ActorProcessingErr> {
        self.act(&myself, "post_stop", self.hooks[2]).await
    }

    async fn handle(
        &self,
        myself: ActorRef<Order>,
        order: Order,
        _: &mut SubjectState,
    ) -> Result<(), ActorProcessingErr> {
        match order {
            Order::Do(number, action) => {
                self.act(&myself, &format!("message {number}"), action).await
            }
            Order::Ask(number, reply) => {
                self.trace.add(format!("call {number}: {}", reply.send(number).is_ok()));
                Ok(())
            }
        }
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<Order>,
        event: SupervisionEvent,
        _: &mut SubjectState,
    ) -> Result<(), ActorProcessingErr> {
        self.trace.add(describe(&event));
        Ok(())
    }
}

pub(super) struct Monitor(pub(super) Trace);

impl Actor for Monitor {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<()>,
        event: SupervisionEvent,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        self.0.add(describe(&event));
        Ok(())
    }
}

fn describe(event: &SupervisionEvent) -> String {
    match event {
        SupervisionEvent::ActorStarted(_) => "started".to_owned(),
        SupervisionEvent::ActorTerminated(_, _, reason) => format!("terminated: {reason:?}"),
        SupervisionEvent::ActorFailed(_, error) => format!("failed: {error}"),
        SupervisionEvent::ProcessGroupChanged(_) => "group changed".to_owned(),
    }
}
