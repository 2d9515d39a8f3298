//! Calls that are refused, and the reasons that their callers get.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use macula_core::path::ChildId;
use macula_core::supervision::{HandlerTasks, Supervisor, TreeOptions};
use macula_infra_calls::remote::{
    CallError, CallRefusal, HEADERS_LEN_MAX, Headers, Unavailability,
};
use macula_infra_calls::rpc::{CallOptions, Rpc, RpcInternals as _, StreamReceiver, StreamSender};
use tokio::runtime::Builder;
use tokio::task::JoinHandle;

use super::super::discovery::WITHIN;
use super::super::names::stop;
use super::super::{Node, authority, node, pair};
use super::drain::until;

fn hang((): ()) -> std::future::Pending<Result<(), Infallible>> {
    std::future::pending()
}

/// Begins a call of `hang`, and waits until the provider has counted it.
async fn begin(caller: &Node, provider: &Node, within: Duration) -> JoinHandle<CallError> {
    let provider = &provider.infra.mesh;
    let calls = || provider.served().iter().map(|name| name.calls).sum::<u64>();
    let handle = caller.infra.mesh.remote(provider.node()).handle::<(), ()>("!hang");
    let before = calls();
    let call = tokio::spawn(async move { handle.timeout(within).call(&()).await.unwrap_err() });
    until(|| calls() > before).await;
    call
}

fn overloaded(why: &str) -> CallError {
    CallError::Refused(CallRefusal::Overloaded(why.to_owned()))
}

#[tokio::test]
async fn procedure_refuses_queued_call_of_greedy_caller_for_another_caller() {
    let (other, node) = pair().await;
    node.infra.mesh.rpc().serve("hang", hang).concurrency_max(1).queue_len_max(2).await.unwrap();
    let older = [begin(&node, &node, WITHIN).await, begin(&node, &node, WITHIN).await];
    let newest = begin(&node, &node, WITHIN).await;
    let _queued = begin(&other, &node, WITHIN).await;
    let why = "the queue is full (queue_len_max = 2), and the caller has more than its share of it";
    assert_eq!(newest.await.unwrap(), overloaded(why));
    let refused = begin(&node, &node, WITHIN).await;
    let why = "the limits of running and queued calls are reached (concurrency_max = 1, queue_len_max = 2)";
    assert_eq!(refused.await.unwrap(), overloaded(why));
    older.iter().for_each(JoinHandle::abort);
    stop([other, node]).await;
}

#[tokio::test(start_paused = true)]
async fn procedure_queues_call_in_place_of_expired_one() {
    let node = node(&authority(), 1).await;
    node.infra.mesh.rpc().serve("hang", hang).concurrency_max(1).queue_len_max(1).await.unwrap();
    let (running, within) = (begin(&node, &node, WITHIN).await, Duration::from_secs(1));
    for _ in 0..3 {
        let queued = begin(&node, &node, within).await;
        assert_eq!(node.infra.mesh.open_calls(), 2);
        assert_eq!(queued.await.unwrap(), CallError::TimedOut { within });
    }
    running.abort();
    node.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn procedure_refuses_call_when_its_task_cannot_start() {
    let node = node(&authority(), 1).await;
    let (supervisor, tasks) = HandlerTasks::new("tasks", 1).unwrap();
    node.root.handle().start_child(supervisor).await.unwrap();
    Rpc::new(node.infra.mesh.names.clone(), tasks).serve("hang", hang).await.unwrap();
    let _running = begin(&node, &node, WITHIN).await;
    let why =
        "the node cannot start another handler: the supervisor has reached its limit of 1 children";
    assert_eq!(begin(&node, &node, WITHIN).await.await.unwrap(), overloaded(why));
    node.root.handle().terminate_child(ChildId::new("tasks").unwrap()).await.unwrap();
    let error = begin(&node, &node, WITHIN).await.await.unwrap();
    assert!(matches!(error, CallError::Unavailable(Unavailability::Absent(_))), "{error:?}");
    node.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn call_is_not_sent_when_merged_headers_are_too_long() {
    let node = node(&authority(), 1).await;
    let (rpc, half) = (node.infra.mesh.rpc(), "x".repeat(HEADERS_LEN_MAX / 2));
    let with = |name: &str| CallOptions {
        headers: Headers::default().with(name, half.as_str()).unwrap(),
        ..CallOptions::default()
    };
    let why = with("a").headers.with("b", half.as_str()).unwrap_err().to_string();
    let refused = Some(CallError::Unsupported(why));
    let request = rpc.request::<_, ()>("any", &()).options(with("a")).options(with("b"));
    assert_eq!(request.await.err(), refused);
    let stream = rpc.stream::<(), ()>("any").options(with("a")).options(with("b"));
    assert_eq!(stream.await.err(), refused);
    node.root.stop().await;
}

#[tokio::test]
async fn long_queue_is_refused_when_the_runtime_of_its_handlers_ends() {
    const CALLS: u16 = 5_000;
    let node = node(&authority(), 1).await;
    let program = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (spec, tasks) = HandlerTasks::new("tasks", CALLS.into()).unwrap();
    let start = Supervisor::new("root").unwrap().child(spec).start(TreeOptions::default());
    let _tree = program.spawn(start).await.unwrap().unwrap();
    let rpc = Rpc::new(node.infra.mesh.names.clone(), tasks);
    let _served = rpc.serve("hang", hang).concurrency_max(1).queue_len_max(CALLS.into()).scoped();
    let call = |_| rpc.request::<_, ()>("hang", &()).timeout(WITHIN).into_future();
    let end = async {
        while node.infra.mesh.open_calls() < CALLS.into() {
            tokio::task::yield_now().await;
        }
        program.shutdown_background();
    };
    let all = async { tokio::join!(join_all((0..CALLS).map(call)), end).0 };
    let results = tokio::time::timeout(WITHIN, all).await.unwrap();
    assert!(results.into_iter().filter(|it| it.as_ref().unwrap_err().may_have_run()).count() <= 1);
    node.root.stop().await;
}

#[tokio::test]
async fn error_longer_than_a_frame_reaches_its_caller() {
    let fail = || std::future::ready(Err::<(), _>("é".repeat(100_000)));
    let (caller, provider) = pair().await;
    let rpc = provider.infra.mesh.rpc();
    rpc.serve("call", move |(): ()| fail()).await.unwrap();
    rpc.serve_stream("stream", move |_: StreamReceiver<()>, _: StreamSender<()>| fail())
        .await
        .unwrap();

    let handle = caller.infra.mesh.remote(provider.infra.mesh.node()).handle::<(), ()>("!call");
    let of_call = handle.timeout(WITHIN).call(&()).await.unwrap_err();
    // The handler may fail before the stream is open, or afterwards.
    let of_stream = match rpc.stream::<(), ()>("stream").timeout(WITHIN).await {
        Ok((_sender, mut items)) => items.next().await.unwrap_err(),
        Err(error) => error,
    };

    for error in [of_call, of_stream] {
        assert!(
            matches!(&error, CallError::Failed(text) if text.ends_with("more bytes)")),
            "{error}"
        );
    }
    stop([caller, provider]).await;
}
