//! A restart waits for the actors that were linked below the failed one.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::clock::{Clock as _, TokioClock};
use crate::proto::KILL_GRACE;
use crate::{ActorRefExt as _, ExitReason, Shutdown, Supervisor, TreeOptions, Worker};

use super::start;

/// Actor with so many levels of linked actors below it. The lowest holds a resource, as it would a port.
struct Nested(u8, Arc<Semaphore>);

#[derive(Debug, Clone, Copy)]
enum Order {
    Link,
    Fail,
    Panic,
    Stop,
    Hang,
}

impl Nested {
    async fn link(&self, myself: &ActorRef<Order>) -> Result<(), ActorProcessingErr> {
        let child = Self(self.0 - 1, Arc::clone(&self.1));
        Box::pin(myself.spawn_linked(None, child, None)).await?;
        Ok(())
    }
}

impl Actor for Nested {
    type Msg = Order;
    type State = Option<OwnedSemaphorePermit>;
    /// Order for the start. Without one, the start links the next level.
    type Arguments = Option<Order>;

    fn pre_start(
        &self,
        myself: ActorRef<Order>,
        order: Option<Order>,
    ) -> impl Future<Output = Result<Self::State, ActorProcessingErr>> + Send {
        let start: futures_util::future::BoxFuture<'_, _> = Box::pin(async move {
            // Fails while an earlier incarnation has the resource.
            let permit = Arc::clone(&self.1).try_acquire_owned()?;
            if self.0 == 0 {
                return Ok(Some(permit));
            }
            drop(permit);
            if !matches!(order, Some(Order::Link)) {
                self.link(&myself).await?;
            }
            if matches!(order, Some(Order::Fail)) { Err("asked to fail".into()) } else { Ok(None) }
        });
        start
    }

    async fn handle(
        &self,
        myself: ActorRef<Order>,
        order: Order,
        _: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        match order {
            Order::Link => self.link(&myself).await?,
            Order::Fail => return Err("asked to fail".into()),
            Order::Panic => panic!("asked to"),
            Order::Stop => myself.stop(None),
            Order::Hang => pending().await,
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn linked_actors_have_ended_at_each_kind_of_exit() {
    let ends = ["fail", "panic", "stop", "drain", "kill idle", "kill busy", "hang", "request"];
    for (end, links_late) in ends.into_iter().flat_map(|end| [(end, false), (end, true)]) {
        let resource = Arc::new(Semaphore::new(1));
        let (shared, free) = (Arc::clone(&resource), Arc::new(Semaphore::new(0)));
        let worker = Worker::new("owner", move || {
            (Nested(2, Arc::clone(&shared)), links_late.then_some(Order::Link))
        });
        let noted = Arc::clone(&free);
        let worker =
            worker.unwrap().on_exit(move |_| noted.add_permits(resource.available_permits()));
        let (spec, owner) =
            worker.liveness(Duration::from_secs(1)).shutdown(Shutdown::Brutal).split();
        let root = start(spec).await;
        if links_late {
            owner.cast(Order::Link).unwrap();
        }
        if end == "kill busy" {
            owner.cast(Order::Hang).unwrap();
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
        let actor = owner.actor_ref().unwrap();
        match end {
            "fail" => owner.cast(Order::Fail).unwrap(),
            "panic" => owner.cast(Order::Panic).unwrap(),
            "stop" => owner.cast(Order::Stop).unwrap(),
            "hang" => owner.cast(Order::Hang).unwrap(),
            "drain" => actor.drain().unwrap(),
            "request" => root.handle().restart_running("owner").await.unwrap(),
            _ => actor.kill(),
        }
        assert_eq!(owner.wait_restarted(1).await, Some(2), "{end}, linked late: {links_late}");
        assert_eq!(free.available_permits(), 1, "{end}, linked late: {links_late}");
        root.stop().await;
    }
}

/// Notes its drop, which takes a while.
struct SlowDrop(Arc<Semaphore>);

impl Drop for SlowDrop {
    fn drop(&mut self) {
        std::thread::sleep(Duration::from_millis(50));
        self.0.add_permits(1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn piped_work_of_linked_actor_is_dropped_before_exit_of_owner() {
    for _ in 0..5 {
        let worker = Worker::new("owner", || (Nested(1, Arc::new(Semaphore::new(1))), None));
        let (spec, owner) = worker.unwrap().split();
        let root = start(spec).await;
        let linked = ActorRef::from(owner.actor_ref().unwrap().get_children().pop().unwrap());
        let dropped = Arc::new(Semaphore::new(0));
        let resource = SlowDrop(Arc::clone(&dropped));
        linked.pipe(pending(), move |order: Order| (order, resource).0);
        owner.cast(Order::Fail).unwrap();
        owner.wait_exit(1).await;
        assert_eq!(dropped.available_permits(), 1);
        root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn failed_start_is_reported_after_its_linked_actors_have_ended() {
    let resource = Arc::new(Semaphore::new(1));
    let worker = Worker::temporary(Nested(2, Arc::clone(&resource)), Some(Order::Fail));
    let checked = Arc::clone(&resource);
    let (freed, mut seen) = tokio::sync::mpsc::channel(1);
    let worker = worker.on_exit(move |_| freed.try_send(checked.available_permits()).unwrap());
    let root = Supervisor::dynamic("top", 1).unwrap().start(TreeOptions::default()).await.unwrap();
    let refused = root.handle().start_child(worker).await.unwrap_err();
    assert_eq!(refused.to_string(), "the child failed to start: error: asked to fail");
    assert_eq!(seen.try_recv(), Ok(1));
}

/// Actor whose `post_stop` never ends.
pub(crate) struct HangsInStop;

impl Actor for HangsInStop {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<()>, (): &mut ()) -> Result<(), ActorProcessingErr> {
        pending().await
    }
}

#[tokio::test(start_paused = true)]
async fn restart_waits_only_for_limited_time_for_stopping_linked_actor() {
    let worker = Worker::new("owner", || (Nested(1, Arc::new(Semaphore::new(1))), None));
    let (spec, owner) = worker.unwrap().split();
    let _root = start(spec).await;

    // ractor does not kill an actor that is in `post_stop`.
    let supervisor = owner.actor_ref().unwrap();
    let (linked, _task) = supervisor.spawn_linked(None, HangsInStop, ()).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1)).await;
    linked.stop(None);
    tokio::time::sleep(Duration::from_millis(1)).await;

    let began = TokioClock.now();
    owner.cast(Order::Stop).unwrap();
    assert_eq!(owner.wait_exit(1).await, Some(ExitReason::Normal));
    assert_eq!(TokioClock.now() - began, KILL_GRACE);
    linked.wait(Some(KILL_GRACE)).await.unwrap();
}
