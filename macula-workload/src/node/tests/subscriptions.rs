//! Subscriptions of actors through failure, restart, revival, drain and stop, and messages at the end of a program.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use macula_core::path::ChildId;
use macula_core::supervision::{
    ActorRefExt as _, Availability, Handle, Mailbox, Overflow, WhileRestarting, Worker,
};
use macula_platform::entity::EntityPublisher as _;
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::time::{sleep, timeout};

use crate::Node;
use crate::node::entity_topics::QueueingPublisher;
use crate::pubsub::{DeliveryReport, DropReason, Event, SubscribeBuilder};
use crate::tests::{assert_contains, in_own_process, logged, node_with, until};

const MINUTE: Duration = Duration::from_secs(60);

/// Time that the actor takes for an order.
const WORK: Duration = Duration::from_millis(200);

const ORDERS: [u32; 4] = [0, 1, 2, 3];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    ToActor,
    Forward,
    LinkedForward,
}

const FORMS: [Form; 3] = [Form::ToActor, Form::Forward, Form::LinkedForward];

#[derive(Default)]
struct Progress {
    begun: usize,
    handled: Vec<u32>,
    /// Number of further attempts in which order 1 fails.
    failures: u32,
}

#[derive(Clone)]
struct Cook {
    node: Node,
    form: Form,
    group: Option<&'static str>,
    progress: Arc<Mutex<Progress>>,
}

impl Actor for Cook {
    type Msg = Event;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, myself: ActorRef<Event>, (): ()) -> Result<(), ActorProcessingErr> {
        let receiver = match self.form {
            Form::ToActor => return Ok(()),
            Form::Forward => myself,
            Form::LinkedForward => {
                Actor::spawn_linked(None, LinkedCook(self.clone()), (), myself.get_cell()).await?.0
            }
        };
        let orders = self.receive().await?;
        receiver.forward(orders.into_stream(), |event| event);
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Event>,
        event: Event,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        self.work(&event).await
    }
}

struct LinkedCook(Cook);

impl Actor for LinkedCook {
    type Msg = Event;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Event>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Event>,
        event: Event,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        self.0.work(&event).await
    }
}

impl Cook {
    async fn new(form: Form, group: Option<&'static str>, failures: u32) -> Self {
        let progress = Arc::new(Mutex::new(Progress { failures, ..Progress::default() }));
        Self { node: node_with("").await, form, group, progress }
    }

    fn receive(&self) -> SubscribeBuilder<'_> {
        let orders = self.node.pubsub().receive("orders");
        match self.group {
            Some(group) => orders.group(group),
            None => orders,
        }
    }

    async fn work(&self, event: &Event) -> Result<(), ActorProcessingErr> {
        let Event::Message(message) = event else { return Ok(()) };
        self.progress.lock().begun += 1;
        sleep(WORK).await;

        let order: u32 = message.decode().unwrap();
        let mut progress = self.progress.lock();
        if order == 1 && progress.failures > 0 {
            progress.failures -= 1;
            return Err("asked to fail".into());
        }
        progress.handled.push(order);
        Ok(())
    }

    fn worker(&self) -> Worker<Self> {
        let cook = self.clone();
        Worker::new("cook", move || (cook.clone(), ())).unwrap()
    }

    async fn subscribe(&self, handle: &Handle<Event>) {
        if self.form == Form::ToActor {
            self.receive().to_actor(handle, |event| event).await.unwrap();
        }
    }

    /// Starts the worker, publishes all orders, and waits until the first handler runs.
    async fn start(&self, worker: Worker<Self>) -> Handle<Event> {
        let handle = self.node.spawn(worker).await.unwrap();
        self.subscribe(&handle).await;
        for order in ORDERS {
            self.node.pubsub().send("orders", &order).at_least_once().await.unwrap();
        }
        until(async || self.progress.lock().begun > 0).await;
        handle
    }

    /// Returns the handled orders, without repetitions.
    fn handled(&self) -> Vec<u32> {
        let mut handled = self.progress.lock().handled.clone();
        handled.sort_unstable();
        handled.dedup();
        handled
    }

    async fn finish(&self) -> DeliveryReport {
        let report = timeout(MINUTE, self.node.pubsub().flush_topic("orders")).await;
        self.node.shutdown().await.unwrap();
        report.unwrap().unwrap()
    }

    async fn assert_all_handled(&self) {
        let report = self.finish().await;
        assert_eq!(self.handled(), ORDERS, "{:?}", self.form);
        assert_eq!((report.delivered, report.dropped()), (4, 0), "{:?}", self.form);
    }
}

fn cook_id() -> ChildId {
    ChildId::new("cook").unwrap()
}

#[tokio::test(start_paused = true)]
async fn group_subscription_loses_nothing_at_failure() {
    for form in FORMS {
        let cook = Cook::new(form, Some("kitchen"), 1).await;
        cook.start(cook.worker()).await;
        cook.assert_all_handled().await;
    }
}

#[tokio::test(start_paused = true)]
async fn to_actor_repeats_failed_message_with_any_mailbox() {
    for mailbox in [
        Mailbox::default(),
        Mailbox::default().capacity(1).overflow(Overflow::DropOldest),
        Mailbox::default().while_restarting(WhileRestarting::Stash(8)),
        Mailbox::default().overflow(Overflow::Wait).while_restarting(WhileRestarting::Wait(WORK)),
    ] {
        let cook = Cook::new(Form::ToActor, None, 1).await;
        cook.start(cook.worker().mailbox(mailbox)).await;
        cook.assert_all_handled().await;
    }
}

#[tokio::test(start_paused = true)]
async fn to_actor_gives_up_message_after_five_failures() {
    let cook = Cook::new(Form::ToActor, None, 6).await;
    cook.start(cook.worker()).await;
    assert_eq!(cook.finish().await.dropped, [(DropReason::Failed, 1)].into());
    assert_eq!(cook.handled(), [0, 2, 3]);
    assert_eq!(cook.progress.lock().failures, 1);
}

#[test]
fn forward_without_group_counts_and_logs_messages_lost_at_failure() {
    in_own_process(&[], async || {
        tokio::time::pause();
        for form in [Form::Forward, Form::LinkedForward] {
            let cook = Cook::new(form, None, 1).await;
            cook.start(cook.worker()).await;
            let report = cook.finish().await;
            assert_eq!((report.delivered, report.dropped()), (1, 3), "{form:?}");
        }
        assert_eq!(logged("which are dropped pattern=orders count=3").len(), 2);
    });
}

#[tokio::test(start_paused = true)]
async fn group_subscription_loses_nothing_at_restart() {
    for form in FORMS {
        let cook = Cook::new(form, Some("kitchen"), 0).await;
        cook.start(cook.worker()).await;
        cook.node.workload().restart_running(cook_id()).await.unwrap();
        cook.assert_all_handled().await;
    }
}

#[tokio::test(start_paused = true)]
async fn group_subscription_ends_with_given_up_worker_and_loses_nothing_at_revival() {
    for form in FORMS {
        let cook = Cook::new(form, Some("kitchen"), 1).await;
        let handle = cook.start(cook.worker().intensity(0, MINUTE)).await;
        until(async || handle.presence() == Availability::Down).await;
        until(async || cook.node.pubsub().subscriptions() == 0).await;

        cook.node.workload().restart_running(cook_id()).await.unwrap();
        cook.assert_all_handled().await;
    }
}

#[tokio::test(start_paused = true)]
async fn to_actor_goes_on_after_revival_and_counts_messages_meanwhile() {
    for group in [None, Some("kitchen")] {
        let cook = Cook::new(Form::ToActor, group, 0).await;
        let handle = cook.node.spawn(cook.worker().intensity(0, MINUTE)).await.unwrap();
        cook.subscribe(&handle).await;
        assert_eq!(handle.kill_actor().await, None);
        cook.node.pubsub().send("orders", &7_u32).await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(handle.stats().dead_letters, u64::from(group.is_none()));

        cook.node.workload().restart_running(cook_id()).await.unwrap();
        sleep(WORK).await;
        cook.node.pubsub().send("orders", &8_u32).await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(cook.handled(), [8], "{group:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn drain_waits_until_actor_has_handled_its_subscription() {
    for form in FORMS {
        let cook = Cook::new(form, None, 0).await;
        cook.start(cook.worker()).await;
        assert_eq!(cook.node.drain(MINUTE).await.messages, 0, "{form:?}");
        assert_eq!(cook.handled(), ORDERS, "{form:?}");
        cook.assert_all_handled().await;
    }
}

#[tokio::test(start_paused = true)]
async fn stop_of_worker_acknowledges_exactly_the_handled_messages() {
    for form in [Form::ToActor, Form::Forward] {
        let cook = Cook::new(form, None, 0).await;
        cook.start(cook.worker()).await;
        cook.node.workload().terminate_child(cook_id()).await.unwrap();

        let report = cook.finish().await;
        let handled = u64::try_from(cook.handled().len()).unwrap();
        assert!(handled > 0, "{form:?}: the current message was not finished");
        assert_eq!((report.delivered, report.dropped()), (handled, 4 - handled), "{form:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn stop_of_worker_gives_unhandled_messages_back_to_group() {
    for form in FORMS {
        let cook = Cook::new(form, Some("kitchen"), 0).await;
        cook.start(cook.worker()).await;
        cook.node.workload().terminate_child(cook_id()).await.unwrap();

        let successor = cook.node.spawn(cook.worker()).await.unwrap();
        cook.subscribe(&successor).await;
        cook.assert_all_handled().await;
    }
}

#[tokio::test(start_paused = true)]
async fn stream_without_group_acknowledges_at_next_poll() {
    let node = node_with("").await;
    let mut orders = node.pubsub().receive("orders").await.unwrap().into_stream();
    node.pubsub().send("orders", &1).at_least_once().await.unwrap();
    orders.next().await.unwrap();
    timeout(WORK, node.pubsub().flush_topic("orders")).await.unwrap_err();

    timeout(WORK, orders.next()).await.unwrap_err();
    assert_eq!(node.pubsub().flush_topic("orders").await.unwrap().delivered, 1);
}

/// Runs a program that ends with four unacknowledged messages, until its runtime has ended.
fn run_publisher(end: impl AsyncFnOnce(Node) + Send + 'static) {
    let program = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let unread = runtime.block_on(async move {
            tokio::time::pause();
            let node = node_with("").await;
            let unread = node.pubsub().receive("orders").await.unwrap();
            for order in ORDERS {
                node.pubsub().send("orders", &order).at_least_once().await.unwrap();
            }
            end(node).await;
            unread
        });
        drop(runtime);
        drop(unread);
    });
    program.join().unwrap();
}

#[test]
fn end_of_runtime_warns_of_pending_messages() {
    in_own_process(&[], async || {
        run_publisher(async |node: Node| {
            QueueingPublisher::new(node.pubsub().clone()).publish("unopened", Bytes::new());
        });
        let warning = logged("node ended with unsent").concat();
        assert_contains(&warning, "WARN");
        assert_contains(&warning, "pending=4");
        assert_contains(logged("unpublished messages of entities").concat(), "count=1");
    });
}

#[test]
fn shutdown_warns_of_pending_messages() {
    in_own_process(&[], async || {
        run_publisher(async |node: Node| {
            node.shutdown().await.unwrap();
            assert_contains(logged("node ended with unsent").concat(), "pending=4");
        });
        assert_eq!(logged("node ended with unsent").len(), 1);
        assert_contains(logged("node stops before its subscribers").concat(), "WARN");
    });
}
