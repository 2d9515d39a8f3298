//! The builders of all subsystems follow the same conventions.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::path::ChildId;
use macula_core::supervision::{Handle, Supervisor, Worker};
use macula_infra::mesh::MeshInternals as _;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::kv::Consistency;
use crate::names::LocateError;
use crate::pubsub::{Event, PublishError};
use crate::remote::{CallError, Context, ReplyTo, ServeError, Unavailability};
use crate::rpc::{StreamReceiver, StreamSender};
use crate::tests::{congest, node_with, until};
use crate::{ErrorCode, Node};

const MINUTE: Duration = Duration::from_secs(60);

/// Actor that runs the function in each message.
struct Executor;

pub(super) type Job = Box<dyn FnOnce() + Send>;

impl Actor for Executor {
    type Msg = Job;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Job>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Job>,
        job: Job,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        job();
        Ok(())
    }
}

pub(super) async fn executor(node: &Node) -> Handle<Job> {
    node.spawn(Worker::new("executor", || (Executor, ())).unwrap()).await.unwrap()
}

pub(super) fn double(number: u32, reply: ReplyTo<u32>) -> Job {
    Box::new(move || reply.send(2 * number).unwrap())
}

#[tokio::test(start_paused = true)]
async fn registered_name_lasts_unless_it_is_scoped() {
    let node = node_with("").await;
    let actor = executor(&node).await;
    let call = async |name| node.named::<u32, u32>(name).call(&4).await;

    drop(node.register("never", &actor, double));
    node.register("lasting", &actor, double).await.unwrap();
    assert_eq!(node.mesh().unannounced(), 0, "the name was not published before the return");
    let scoped = node.register("scoped", &actor, double).scoped().unwrap();
    assert_eq!(call("scoped").await, Ok(8));
    drop(scoped);

    assert_eq!(call("lasting").await, Ok(8));
    for name in ["scoped", "never"] {
        // The node does not serve the name, so it asks the directory, which it lacks without peers.
        let error = call(name).await.unwrap_err();
        assert!(matches!(error, CallError::Unavailable(Unavailability::NotFound(_))), "{error}");
    }
    let taken = node.register("lasting", &actor, double).await;
    assert_eq!(taken, Err(ServeError::Taken("lasting".to_owned())));
    let invalid = node.register("", &actor, double).await;
    assert!(matches!(invalid, Err(ServeError::InvalidName { .. })), "{invalid:?}");
}

#[tokio::test(start_paused = true)]
async fn subscription_of_actor_lasts_until_unsubscribe_or_end_of_actor() {
    let node = node_with("").await;
    let (pubsub, actor) = (node.pubsub(), executor(&node).await);
    let (sender, mut events) = mpsc::channel(8);
    let forward = move |event: Event| {
        let sender = sender.clone();
        Box::new(move || sender.try_send(event).unwrap()) as Job
    };
    drop(pubsub.receive("lasting").to_actor(&actor, forward.clone()).await.unwrap());
    pubsub.receive("ended").to_actor(&actor, forward).await.unwrap().unsubscribe().await;

    assert_eq!(pubsub.subscriptions(), 1);
    pubsub.send("lasting", &1).at_least_once().await.unwrap();
    assert!(
        matches!(events.recv().await, Some(Event::Message(message)) if message.decode() == Ok(1))
    );

    actor.actor_ref().unwrap().kill();
    assert_eq!(actor.wait_restarted(1).await, Some(2));
    sleep(MINUTE).await;
    assert_eq!(pubsub.subscriptions(), 1, "a restart ended the subscription");
    node.workload().terminate_child(ChildId::new("executor").unwrap()).await.unwrap();
    until(async || pubsub.subscriptions() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn headers_of_requests_and_streams_add_up_to_their_limit() {
    let node = node_with("").await;
    let rpc = node.rpc();
    let headers = || {
        let context = Context::current().unwrap();
        context.headers().iter().map(|(name, value)| format!("{name}={value};")).collect::<String>()
    };
    rpc.serve("request", move |(): ()| async move { Ok::<_, Infallible>(headers()) })
        .await
        .unwrap();
    let send = move |_: StreamReceiver<()>, mut items: StreamSender<String>| async move {
        items.send(&headers()).await
    };
    rpc.serve_stream("stream", send).metadata("eu").await.unwrap();
    assert_eq!(rpc.list_providers("stream").await.unwrap()[0].metadata, "eu");

    let request = || rpc.request::<_, String>("request", &()).header("a", "1").timeout(MINUTE);
    let stream = || rpc.stream::<(), String>("stream").header("a", "1").timeout(MINUTE);
    assert_eq!(request().header("b", "2").await.unwrap(), "a=1;b=2;");
    let (_sender, mut items) = stream().header("b", "2").await.unwrap();
    assert_eq!(items.next().await.unwrap().unwrap(), "a=1;b=2;");

    let long = "x".repeat(5_000);
    let errors = [
        request().header("b", &long).header("c", "3").await.unwrap_err(),
        stream().header("b", &long).header("c", "3").await.unwrap_err(),
    ];
    for error in errors {
        assert!(
            !error.may_have_run() && error.to_string().contains("maximum 32 headers"),
            "{error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_names_are_errors() {
    let node = node_with("").await;
    let error = node.rpc().list_providers("a..b").await.unwrap_err();
    assert!(matches!(error, LocateError::InvalidName(_)), "{error}");
    assert_eq!(error.code(), ErrorCode::Invalid);
    assert!(matches!(
        node.pubsub().subscriber_count("a.*").await,
        Err(PublishError::InvalidTopic(_))
    ));
    node.pubsub().flush_topic("a.*").await.unwrap_err();
    node.pubsub().delivery_report_of("").unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn subscription_replays_only_messages_since_its_maximum_age() {
    let node = node_with("").await;
    node.pubsub().send("log", "old").keep().await.unwrap();
    sleep(2 * MINUTE).await;
    node.pubsub().send("log", "recent").keep().await.unwrap();
    let mut log = node.pubsub().receive("log").since(MINUTE).await.unwrap();
    assert_eq!(timeout(MINUTE, log.next_value::<String>()).await.unwrap().unwrap(), "recent");
}

#[tokio::test(start_paused = true)]
async fn messages_sent_just_before_subscription_count_as_stored() {
    let node = node_with("").await;
    let pubsub = node.pubsub();
    pubsub.send("state", "on").retain().await.unwrap();
    let mut state = pubsub.receive("state").retained().await.unwrap();
    for line in ["first", "second"] {
        pubsub.send("log", line).keep().await.unwrap();
    }
    let live = pubsub.receive("log").await.unwrap();
    let mut last = pubsub.receive("log").last(1).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!([live.len(), last.len(), state.len()], [0, 1, 1]);
    assert_eq!(last.next_value::<String>().await.unwrap(), "second");
    assert_eq!(state.next_value::<String>().await.unwrap(), "on");
}

#[tokio::test(start_paused = true)]
async fn at_most_once_subscription_takes_unread_messages_up_to_its_bytes() {
    let node = node_with("").await;
    let feed = node.pubsub().receive("feed").at_most_once().queue_bytes(1_000).await.unwrap();
    for _ in 0..4 {
        node.pubsub().send_bytes("feed", vec![0; 600]).at_least_once().await.unwrap();
    }
    sleep(MINUTE).await;
    assert_eq!(feed.len(), 2);
    assert_eq!(node.pubsub().delivery_report_of("feed").unwrap().delivered, 2);
}

#[tokio::test(start_paused = true)]
async fn reads_and_writes_of_keys_are_futures_that_begin_at_their_first_poll() {
    let node = node_with("").await;
    let kv = node.kv();
    drop(kv.put("never", "1"));
    let (first, second) = futures_util::future::join(kv.put("a", "1"), kv.put("b", "2")).await;
    assert_ne!(first.unwrap(), second.unwrap());
    assert_eq!(kv.get("never").await, Ok(None));
    assert_eq!(kv.get("a").consistency(Consistency::Stale).await.unwrap().unwrap().value, "1");

    kv.put("a", "3").ttl(MINUTE).await.unwrap();
    let lease = kv.grant(10 * MINUTE).await.unwrap().lease;
    kv.put("b", "4").lease(lease).await.unwrap();
    until(async || kv.get("a").await == Ok(None)).await;
    assert_eq!(kv.get("b").await.unwrap().unwrap().lease, Some(lease));
}

#[tokio::test(start_paused = true)]
async fn timeout_ends_publish_that_waits_for_capacity() {
    let node = node_with("").await;
    let _unread = congest(&node, "feed").await;
    let send = || node.pubsub().send("feed", &1).timeout(MINUTE).at_least_once();
    let timed_out = PublishError::TimedOut { timeout: MINUTE };
    assert_eq!(send().await, Err(timed_out.clone()));
    assert_eq!(send().outcome().await, Err(timed_out.clone()));
    assert!(!timed_out.may_have_run());
}

#[tokio::test(start_paused = true)]
async fn timeout_ends_reads_and_writes_of_keys_without_voters() {
    let node = node_with("consensus.role = 'client'").await;
    let (kv, timeout) = (node.kv(), Duration::from_secs(200));
    let requests: [BoxFuture<'_, _>; 4] = [
        Box::pin(kv.get("a").timeout(timeout).consistency(Consistency::Stale).map_ok(drop)),
        Box::pin(kv.put("a", "1").timeout(timeout).map_ok(drop)),
        Box::pin(kv.put("a", "1").timeout(timeout).lease(7).map_ok(drop)),
        Box::pin(kv.put("a", "1").ttl(MINUTE).timeout(timeout).map_ok(drop)),
    ];
    for request in requests {
        let began = TokioClock.now();
        request.await.unwrap_err();
        let took = TokioClock.now() - began;
        assert!((timeout / 2..timeout * 2).contains(&took), "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn subscription_of_actor_outlasts_its_stop_and_new_start() {
    let node = node_with("").await;
    let (child, actor) = Worker::new("executor", || (Executor, ())).unwrap().split();
    let supervisor =
        node.spawn_supervisor(Supervisor::new("static").unwrap().child(child)).await.unwrap();
    node.pubsub().receive("feed").to_actor(&actor, |_| Box::new(|| ()) as Job).await.unwrap();
    let id = ChildId::new("executor").unwrap();
    supervisor.terminate_child(id.clone()).await.unwrap();
    sleep(MINUTE).await;
    supervisor.restart_child(id).await.unwrap();
    assert_eq!(node.pubsub().subscriptions(), 1);
}
