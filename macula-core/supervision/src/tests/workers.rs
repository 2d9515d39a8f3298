//! Workers with full mailboxes, failing clean-up and linked actors, alone and in groups.

use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};

use crate::path::ChildId;
use crate::{
    ActorCallError, AdminError, Availability, ExitReason, Mailbox, PartitionSupervisor,
    TaskSupervisor, WhileRestarting, Worker,
};

use super::{Counter, Msg, counter, start};

type CleanUp = fn() -> Result<(), ActorProcessingErr>;

/// Actor that fails with its linked actors, and runs a function after its stop.
struct Owner(CleanUp);

impl Actor for Owner {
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
        match event {
            SupervisionEvent::ActorFailed(_, error) => Err(format!("linked: {error}").into()),
            _ => Ok(()),
        }
    }

    async fn post_stop(&self, _: ActorRef<()>, (): &mut ()) -> Result<(), ActorProcessingErr> {
        (self.0)()
    }
}

#[tokio::test(start_paused = true)]
async fn worker_exits_with_error_or_panic_of_post_stop() {
    let cases: [(CleanUp, &str); 2] = [
        (|| Err("disk full".into()), "error: disk full"),
        (|| panic!("no disk"), "panic: no disk at "),
    ];
    for (clean_up, expected) in cases {
        let (spec, owner) = Worker::new("owner", move || (Owner(clean_up), ())).unwrap().split();
        assert_eq!(start(spec).await.stop().await, ExitReason::Shutdown);
        let reason = owner.wait_exit(1).await.unwrap().to_string();
        assert!(reason.starts_with(expected), "{reason}");
    }
}

#[tokio::test(start_paused = true)]
async fn worker_receives_events_of_linked_actors() {
    let (spec, owner) = Worker::new("owner", || (Owner(|| Ok(())), ())).unwrap().split();
    let root = start(spec).await;
    let cell = owner.actor_ref().unwrap().get_cell();
    let (linked, _task) = Actor::spawn_linked(None, Counter, 0, cell).await.unwrap();
    assert!(linked.send_message(Msg::Panic).is_ok());
    assert_eq!(owner.wait_exit(1).await.unwrap().to_string(), "error: linked: asked to");
    assert_eq!(owner.wait_restarted(1).await, Some(2));
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn temporary_worker_refuses_second_start() {
    let spec = Worker::temporary(Counter, 0).id(ChildId::new("once").unwrap()).split().0;
    let root = start(spec.clone()).await;
    root.handle().terminate_child("once").await.unwrap();
    let message = "a worker made with `temporary` cannot be restarted".to_owned();
    let reason = ExitReason::Error { message, causes: Vec::new() };
    assert_eq!(root.handle().start_child(spec).await, Err(AdminError::StartFailed(reason)));
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn call_is_refused_until_full_mailbox_has_capacity() {
    let (spec, worker) = counter().mailbox(Mailbox { capacity: 1, ..Mailbox::default() }).split();
    let root = start(spec).await;
    assert_eq!(worker.wait_capacity().now_or_never(), Some(()));
    worker.cast(Msg::Add(3)).unwrap();
    assert_eq!(worker.call(Msg::Get).await, Err(ActorCallError::Full { capacity: 1 }));
    worker.wait_capacity().await;
    assert_eq!(worker.call(Msg::Get).await, Ok(3));
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn call_waits_for_first_start_only_if_configured() {
    let refused = counter().split().1.call(Msg::Get).now_or_never();
    assert_eq!(refused, Some(Err(ActorCallError::Unavailable(Availability::Unborn))));
    let absence = WhileRestarting::Wait(Duration::from_secs(1));
    let (spec, worker) = counter().mailbox(Mailbox { absence, ..Mailbox::default() }).split();
    let (count, root) = tokio::join!(worker.call(Msg::Get), start(spec));
    assert_eq!((count, worker.stats().unavailable), (Ok(0), 1));
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn clone_of_partitions_sees_resize() {
    let (spec, partitions) = PartitionSupervisor::new("carts", 3, |_| counter()).unwrap().split();
    let (root, clone) = (start(spec).await, partitions.clone());
    partitions.resize(1).await.unwrap();
    assert_eq!((clone.len(), clone.is_empty()), (1, false));
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn task_stream_reports_refused_task_at_position_of_its_item() {
    let (spec, tasks) = TaskSupervisor::new("tasks", 1).unwrap().split();
    let root = start(spec).await;
    let work = |item: u32| tokio::time::sleep(Duration::from_secs(1)).map(move |()| item);
    let mut stream = tasks.stream(0..3, 2, work).into_stream();
    let refused = ExitReason::from_error(&AdminError::ChildrenMax(1));
    assert_eq!(stream.by_ref().collect::<Vec<_>>().await, [Ok(0), Err(refused), Ok(2)]);
    assert_eq!(stream.next().await, None);
    root.stop().await;
}

/// Actor whose start uses so many units of its task's budget.
struct Spending(u32);

impl Actor for Spending {
    type Msg = ractor::RpcReplyPort<()>;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Self::Msg>, (): ()) -> Result<(), ActorProcessingErr> {
        for _ in 0..self.0 {
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Self::Msg>,
        reply: Self::Msg,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        Ok(reply.send(())?)
    }
}

#[tokio::test(start_paused = true)]
async fn held_messages_arrive_whatever_budget_the_start_has_left() {
    for units in 0..=130 {
        let mailbox = Mailbox::default().while_restarting(WhileRestarting::Stash(1));
        let (spec, worker) =
            Worker::new("a", move || (Spending(units), ())).unwrap().mailbox(mailbox).split();
        let root = start(spec).await;
        assert_eq!(worker.call(|reply| reply).await, Ok(()), "{units} units");
        root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn exit_hook_gets_reason_of_start_whose_name_is_taken() {
    let root = start(counter().name("taken-name")).await;
    let (sender, mut reasons) = tokio::sync::mpsc::channel(1);
    let twin = counter().id(ChildId::new("twin").unwrap()).name("taken-name");
    let twin = twin.on_exit(move |reason| sender.try_send(reason.clone()).unwrap());
    let error = root.handle().start_child(twin).await.unwrap_err();
    assert_eq!(error, AdminError::StartFailed(reasons.recv().await.unwrap()));
}
