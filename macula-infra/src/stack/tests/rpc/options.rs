//! Options in long, nested and combined use.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use macula_infra_calls::remote::{CallError, CallRefusal, Context, Headers};
use macula_infra_calls::rpc::{Balance, CallOptions, Options, StreamReceiver, StreamSender};
use tokio::sync::Barrier;

use super::super::discovery::WITHIN;
use super::super::names::{stop, three};
use super::super::{authority, node};
use super::{announced, panics};

const IDLE_MAX: Duration = Duration::from_secs(5);

#[tokio::test(start_paused = true)]
async fn stream_lasts_while_either_side_makes_progress() {
    let node = node(&authority(), 1).await;
    let (rpc, options) = (node.infra.mesh.rpc(), Options::default());
    let pause = || tokio::time::sleep(IDLE_MAX * 9 / 10);
    // The handler reads slowly while the caller waits for the result. No credit is due meanwhile.
    let slow = move |mut items: StreamReceiver<u32>, mut out: StreamSender<u32>| async move {
        while items.next().await?.is_some() {
            pause().await;
        }
        for number in 0..3_000 {
            out.send(&number).await?;
        }
        std::future::pending::<Result<(), CallError>>().await
    };
    rpc.serve_stream("slow", slow).options(options.clone()).scoped().unwrap().keep();
    let limits = CallOptions { within: IDLE_MAX, ..CallOptions::default() };
    let (mut out, mut items) =
        rpc.stream::<u32, u32>("slow").options(limits.clone()).await.unwrap();
    for number in 0..10 {
        out.send(&number).await.unwrap();
    }
    out.finish();
    // Then the caller reads slowly while the handler waits for credit.
    for number in 0..3_000 {
        assert_eq!(items.next().await, Ok(Some(number)));
        if number < 10 {
            pause().await;
        }
    }
    let end = tokio::time::timeout(IDLE_MAX * 3 / 2, items.next()).await;
    assert_eq!(end, Ok(Err(CallError::TimedOut { within: IDLE_MAX })));
    node.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_duration_is_a_valid_timeout() {
    let [one, two, three] = three().await;
    let provider = two.infra.mesh.rpc();
    let days = |(): ()| async {
        Ok::<_, Infallible>(Context::current().unwrap().left().as_secs() / 86_400)
    };
    provider.serve("days", days).idempotent().await.unwrap();
    let ends = |_: StreamReceiver<()>, _: StreamSender<()>| async { Ok::<_, Infallible>(()) };
    provider.serve_stream("ends", ends).scoped().unwrap().keep();
    announced(&two).await;
    for mesh in [&one.infra.mesh, &two.infra.mesh] {
        for within in [Duration::MAX, Duration::from_secs(u64::MAX / 2), Duration::ZERO] {
            let options = CallOptions { within, ..CallOptions::default() };
            let days = mesh.rpc().request::<_, u64>("days", &()).timeout(within).await;
            let stream = mesh.rpc().stream::<(), ()>("ends").options(options.clone()).await;
            let all = mesh
                .rpc()
                .request::<_, u64>("days", &())
                .options(options.clone())
                .broadcast()
                .await;
            let named = mesh.named::<u64, u64>("counter").wait_for_ready();
            let named = named.timeout(within).call(&0).await;
            let remote = mesh.remote(two.infra.mesh.node()).handle::<u64, u64>("counter");
            let remote = remote.timeout(within).call(&0).await;
            if !within.is_zero() {
                assert!(days.unwrap() > 10_000);
                assert_eq!(stream.unwrap().1.next().await, Ok(None));
                assert!(all.unwrap().next().await.unwrap().1.is_ok());
                assert_eq!((named, remote), (Ok(0), Ok(0)));
            }
        }
    }
    stop([one, two, three]).await;
}

/// Two procedures on two nodes call each other while outer calls have all their places.
#[tokio::test(flavor = "multi_thread")]
async fn nested_calls_do_not_starve_each_other() {
    let [one, two, three] = three().await;
    let all_running = Arc::new(Barrier::new(4));
    for (node, name, other) in [(&two, "ping", "pong"), (&three, "pong", "ping")] {
        let (rpc, all_running) = (node.infra.mesh.rpc().clone(), Arc::clone(&all_running));
        let handler = move |depth: u32| {
            let (rpc, all_running) = (rpc.clone(), Arc::clone(&all_running));
            async move {
                match depth {
                    0 => {
                        all_running.wait().await;
                    }
                    4 => return Ok(depth),
                    _ => {}
                }
                rpc.request::<_, u32>(other, &(depth + 1)).timeout(WITHIN).await
            }
        };
        node.infra.mesh.rpc().serve(name, handler).concurrency_max(2).await.unwrap();
    }
    let call =
        |name| one.infra.mesh.rpc().request::<_, u32>(name, &0).timeout(WITHIN).into_future();
    let depths = join_all(["ping", "pong"].repeat(4).into_iter().map(call)).await;
    assert_eq!(depths, vec![Ok(4); 8]);
    stop([one, two, three]).await;
}

#[tokio::test(start_paused = true)]
async fn procedure_without_own_calls_keeps_its_limit_at_all_depths() {
    let node = node(&authority(), 1).await;
    let (rpc, running) = (node.infra.mesh.rpc(), Arc::new(AtomicUsize::new(0)));
    let leaf = move |(): ()| {
        let running = Arc::clone(&running);
        async move {
            running.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(10)).await;
            Ok::<_, Infallible>(running.fetch_sub(1, Ordering::Relaxed))
        }
    };
    rpc.serve("leaf", leaf).concurrency_max(1).await.unwrap();
    let inner = rpc.clone();
    let outer = move |(): ()| {
        let rpc = inner.clone();
        async move { rpc.request::<_, usize>("leaf", &()).await }
    };
    rpc.serve("outer", outer).await.unwrap();
    let call = |name| rpc.request::<_, usize>(name, &()).into_future();
    let running = join_all(["leaf", "outer"].repeat(4).into_iter().map(call)).await;
    assert_eq!(running, vec![Ok(1); 8]);
    node.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn limit_of_one_call_excludes_nested_and_direct_calls() {
    let node = node(&authority(), 1).await;
    let (rpc, running) = (node.infra.mesh.rpc(), Arc::new(AtomicUsize::new(0)));
    let slow = async |(): ()| {
        tokio::time::sleep(Duration::from_millis(10)).await;
        Ok::<_, Infallible>(())
    };
    rpc.serve("slow", slow).await.unwrap();
    let inner = rpc.clone();
    let exclusive = move |(): ()| {
        let (rpc, running) = (inner.clone(), Arc::clone(&running));
        async move {
            running.fetch_add(1, Ordering::Relaxed);
            let called = rpc.request::<_, ()>("slow", &()).await;
            called.map(|()| running.fetch_sub(1, Ordering::Relaxed))
        }
    };
    rpc.serve("exclusive", exclusive).concurrency_max(1).await.unwrap();
    let inner = rpc.clone();
    let outer = move |(): ()| {
        let rpc = inner.clone();
        async move { rpc.request::<_, usize>("exclusive", &()).await }
    };
    rpc.serve("outer", outer).await.unwrap();
    let call = |name| rpc.request::<_, usize>(name, &()).into_future();
    let running = join_all(["exclusive", "outer"].repeat(4).into_iter().map(call)).await;
    assert_eq!(running, vec![Ok(1); 8]);
    node.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn later_options_of_builders_keep_earlier_ones() {
    let node = node(&authority(), 1).await;
    let rpc = node.infra.mesh.rpc();
    let seen = |(): ()| async {
        let context = Context::current().unwrap();
        Ok::<_, Infallible>((context.left() > WITHIN / 2, context.headers().iter().count()))
    };
    let metadata = Options { metadata: "eu".into(), ..Options::default() };
    rpc.serve("seen", seen).idempotent().options(metadata).await.unwrap();
    let (providers, _) = rpc.list_known_providers("seen").await;
    assert_eq!((providers[0].idempotent, &providers[0].metadata[..]), (true, &b"eu"[..]));
    let header = |name| CallOptions {
        headers: Headers::default().with(name, "1").unwrap(),
        ..CallOptions::default()
    };
    let nearest = CallOptions { balance: Balance::Nearest, ..header("b") };
    let request = rpc.request("seen", &()).timeout(WITHIN).options(header("a")).options(nearest);
    assert_eq!(request.await, Ok((true, 2_usize)));
    node.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_tries_at_most_its_number_of_providers() {
    let [one, two, three] = three().await;
    let asked = Arc::new(AtomicUsize::new(0));
    for node in [&two, &three] {
        node.infra.mesh.rpc().serve("fails", panics(&asked)).idempotent().await.unwrap();
        announced(node).await;
    }
    for attempts in [1, 2] {
        let request = one.infra.mesh.rpc().request::<_, u64>("fails", &()).timeout(WITHIN);
        assert_eq!(request.attempts_max(attempts).await, Err(CallError::RemotePanic));
        assert_eq!(asked.swap(0, Ordering::Relaxed), attempts);
    }
    stop([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sticky_stream_moves_from_full_provider_only_with_second_attempt() {
    let [one, two, three] = three().await;
    let holds = |mut items: StreamReceiver<()>, _: StreamSender<()>| async move {
        items.next().await.map(drop)
    };
    for node in [&two, &three] {
        let serve = node.infra.mesh.rpc().serve_stream("holds", holds);
        serve.concurrency_max(1).queue_len_max(0).await.unwrap();
        announced(node).await;
    }
    let open = |attempts| {
        let stream = one.infra.mesh.rpc().stream::<(), ()>("holds").timeout(WITHIN);
        stream.balance(Balance::Sticky("key".into())).attempts_max(attempts)
    };
    let first = open(1).await.unwrap();
    let refused = open(1).await.unwrap_err();
    assert!(matches!(refused, CallError::Refused(CallRefusal::Overloaded(_))), "{refused:?}");
    let second = open(2).await.unwrap();
    drop((first, second));
    stop([one, two, three]).await;
}
