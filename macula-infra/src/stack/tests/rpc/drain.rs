//! Calls and streams while their providers drain and stop.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use macula_core::supervision::Worker;
use macula_infra_calls::remote::{CallError, Context, Interruption, ReplyTo};
use macula_infra_calls::rpc::{CallOptions, StreamReceiver, StreamSender};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use test_needs::needs;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::super::discovery::{POLL_INTERVAL, WITHIN, joined, joining};
use super::super::names::{stop, three};
use super::super::{Ask, Node, authority, credentials, node_of};
use super::{advertise_name, announced, call, topic};
use crate::mesh::MeshInternals as _;
use crate::stack::Config;

pub(super) async fn until(mut holds: impl FnMut() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(WITHIN, waiting).await.expect("the state was not reached");
}

fn is_drained(node: &Node) -> bool {
    node.infra.mesh.open_calls() == 0 && node.infra.mesh.drain_signal().holds().is_empty()
}

/// Drains a node, and stops it at once afterwards.
async fn drain_and_stop(node: Node) {
    node.infra.mesh.drain();
    until(|| is_drained(&node)).await;
    node.root.stop().await;
}

/// Actor that reports each message once its gate is closed.
struct Gated;

impl Actor for Gated {
    type Msg = u64;
    type State = (Arc<Semaphore>, mpsc::Sender<u64>);
    type Arguments = Self::State;

    async fn pre_start(
        &self,
        _: ActorRef<u64>,
        state: Self::State,
    ) -> Result<Self::State, ActorProcessingErr> {
        Ok(state)
    }

    async fn handle(
        &self,
        _: ActorRef<u64>,
        number: u64,
        (gate, handled): &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        drop(gate.acquire().await);
        Ok(handled.try_send(number)?)
    }
}

fn long() -> CallOptions {
    CallOptions { within: WITHIN, ..CallOptions::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_waits_for_open_stream_and_refuses_new_ones() {
    let [one, two, three] = three().await;
    let handler = |mut go: StreamReceiver<()>, mut out: StreamSender<u32>| async move {
        let context = Context::current().unwrap();
        context.draining().await;
        out.send(&u32::from(context.is_draining())).await?;
        go.next().await?;
        for number in 0..1_000 {
            out.send(&number).await?;
        }
        Ok::<_, CallError>(())
    };
    let (name, rpc) = (topic("parts"), one.infra.mesh.rpc());
    two.infra.mesh.rpc().serve_stream(&name, handler).scoped().unwrap().keep();
    announced(&two).await;
    let (go, mut items) = rpc.stream::<(), u32>(&name).options(long()).await.unwrap();
    two.infra.mesh.drain();
    assert_eq!(items.next().await, Ok(Some(1)));
    let refused = rpc.stream::<(), u32>(&name).options(long()).await.unwrap_err();
    assert!(matches!(refused, CallError::Unavailable(_)), "{refused:?}");
    // A refused stream counts as open until just after its refusal is sent.
    until(|| two.infra.mesh.open_calls() == 1).await;
    go.finish();
    drain_and_stop(two).await;
    for number in 0..1_000 {
        assert_eq!(items.next().await, Ok(Some(number)));
    }
    assert_eq!(items.next().await, Ok(None));
    stop([one, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_that_is_cut_by_stop_of_its_provider_says_so() {
    let [one, two, three] = three().await;
    let endless = |_: StreamReceiver<()>, _: StreamSender<()>| {
        std::future::pending::<Result<(), Infallible>>()
    };
    two.infra.mesh.rpc().serve_stream("endless", endless).scoped().unwrap().keep();
    announced(&two).await;
    let (_sender, mut items) =
        one.infra.mesh.rpc().stream::<(), ()>("endless").options(long()).await.unwrap();
    two.root.stop().await;
    let stopping = Interruption::ConnectionLost("the other node is stopping".to_owned());
    assert_eq!(items.next().await, Err(CallError::Interrupted(stopping)));
    stop([one, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn handler_calls_procedures_of_its_own_node_during_drain() {
    let [one, two, three] = three().await;
    let _only_here = advertise_name(&two, "here", 2).await;
    let _both = [advertise_name(&two, "both", 2).await, advertise_name(&three, "both", 3).await];
    two.infra.mesh.register("only/here", &two.counter, Ask::Add).scoped().unwrap().keep();
    let mesh = two.infra.mesh.clone();
    let outer = move |(): ()| {
        let mesh = mesh.clone();
        async move {
            Context::current().unwrap().draining().await;
            let here: u64 = mesh.rpc().request("here", &()).await?;
            let both: u64 = mesh.rpc().request("both", &()).await?;
            Ok::<_, CallError>([here, both, mesh.named::<u64, u64>("only/here").call(&7).await?])
        }
    };
    two.infra.mesh.rpc().serve("outer", outer).await.unwrap();
    let drained = async {
        // `open_calls` already counts a call that a drain can still refuse.
        until(|| two.infra.mesh.served().iter().any(|name| name.calls > 0)).await;
        drain_and_stop(two).await;
    };
    let (answer, ()) = tokio::join!(call(&one, "outer", &()), drained);
    assert_eq!(answer, Ok([2_u64, 3, 7]));
    stop([one, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_waits_for_accepted_casts() {
    let [one, two, three] = three().await;
    let mesh = &two.infra.mesh;
    let (gate, (handle, mut handled)) = (Arc::new(Semaphore::new(0)), mpsc::channel(8));
    let arguments = (Arc::clone(&gate), handle);
    let (worker, gated) = Worker::new("gated", move || (Gated, arguments.clone())).unwrap().split();
    two.root.handle().start_child(worker).await.unwrap();
    let cast = |number: u64, reply: ReplyTo<()>| {
        drop(reply.send(()));
        number
    };
    mesh.register("cast", &gated, cast).scoped().unwrap().keep();
    let remote = one.infra.mesh.remote(mesh.node()).handle::<u64, ()>("cast");
    remote.call(&1).await.unwrap();
    remote.call(&2).await.unwrap();
    mesh.drain();
    // Each refusal is a round trip, as a drain notice is.
    for _ in 0..50 {
        remote.call(&1).await.unwrap_err();
    }
    assert!(!mesh.drain_signal().holds().is_empty(), "the drain has ended before the cast");
    gate.close();
    until(|| is_drained(&two)).await;
    assert_eq!((handled.recv().await, handled.recv().await), (Some(1), Some(2)));
    stop([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_drain_serves_again_and_publishes_names_of_meanwhile() {
    let [one, two, three] = three().await;
    let _before = advertise_name(&two, "before", 2).await;
    assert_eq!(call(&one, "before", &()).await, Ok(2_u64));
    two.infra.mesh.drain();
    until(|| is_drained(&two)).await;
    let _during = advertise_name(&two, "during", 2).await;
    assert_eq!(one.infra.mesh.rpc().list_providers("during").await, Ok(Vec::new()));
    call::<_, u64>(&one, "before", &()).await.unwrap_err();
    two.infra.mesh.cancel_drain();
    announced(&two).await;
    for name in ["before", "during"] {
        assert_eq!(call(&one, name, &()).await, Ok(2_u64), "{name}");
    }
    stop([one, two, three]).await;
}

#[needs(slow_tier)]
#[tokio::test(flavor = "multi_thread")]
async fn no_call_fails_while_providers_are_replaced() {
    let caller = joined(1, None).await;
    let handled = Arc::new(AtomicU64::new(0));
    let provider = async |seed: u8, incarnation: u64| {
        let config = Config::new(credentials(&authority(), seed), incarnation);
        let node = node_of(Config { discovery: joining(Some(&caller)), ..config }).await;
        until(|| node.infra.mesh.membership().is_member(caller.infra.mesh.node())).await;
        let handled = Arc::clone(&handled);
        let count = move |(): ()| {
            handled.fetch_add(1, Ordering::Relaxed);
            async { Ok::<_, Infallible>(()) }
        };
        // Not idempotent: a request that is lost with its connection fails its call.
        node.infra.mesh.rpc().serve("work", count).await.unwrap();
        node
    };
    let mut old = provider(10, 1).await;
    let (mut callers, done) = (JoinSet::new(), CancellationToken::new());
    for _ in 0..4 {
        let (rpc, done) = (caller.infra.mesh.rpc().clone(), done.clone());
        callers.spawn(async move {
            let mut calls = 0;
            while !done.is_cancelled() {
                rpc.request::<_, ()>("work", &()).timeout(WITHIN).await?;
                calls += 1;
            }
            Ok::<u64, CallError>(calls)
        });
    }
    // New identities, and then identities that have just stopped.
    for (seed, incarnation) in [(11, 1), (12, 1), (11, 2), (12, 2), (11, 3)] {
        let new = provider(seed, incarnation).await;
        drain_and_stop(std::mem::replace(&mut old, new)).await;
        let before = handled.load(Ordering::Relaxed);
        until(|| handled.load(Ordering::Relaxed) > before + 20).await;
    }
    done.cancel();
    let calls: u64 = callers.join_all().await.into_iter().map(Result::unwrap).sum();
    assert_eq!(handled.load(Ordering::Relaxed), calls);
    stop([caller, old]).await;
}
