//! Callers follow providers that come, go, differ in their types or panic.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::driver::InputQueue;
use macula_infra_calls::remote::{CallError, CallRefusal, ServeError};
use macula_infra_calls::rpc::{Balance, CallOptions, Options, StreamReceiver, StreamSender};
use macula_infra_discovery::dht::DhtInternals as _;
use macula_infra_discovery::dht::proto::node::Quorum;
use macula_infra_discovery::dht::validation::space;
use serde::{Deserialize, Serialize};

use super::super::discovery::{WITHIN, joining};
use super::super::names::{stop, three};
use super::super::{Ask, Node, authority, credentials, node_of};
use super::{advertise_name, announced, call, no_provider, topic};
use crate::stack::Config;

/// Time within which callers know a new provider, with a margin for slow machines. A cached result lasts 30 s.
const FOLLOWED_WITHIN: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
enum OldRequest {
    Get,
}

#[derive(Serialize, Deserialize)]
enum NewRequest {
    Get,
    Cancel,
}

async fn serve_number(node: &Node, name: &str, number: u64) {
    let handler = move |(): ()| async move { Ok::<_, Infallible>(number) };
    node.infra.mesh.rpc().serve(name, handler).await.unwrap();
}

async fn call_by(node: &Node, name: &str, balance: Balance) -> u64 {
    let options = CallOptions { balance, ..CallOptions::default() };
    node.infra.mesh.rpc().request(name, &()).options(options).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn call_succeeds_as_soon_as_serve_has_returned() {
    let [one, two, three] = three().await;
    let (caller, provider) = (&one.infra.mesh, &two.infra.mesh);
    assert_eq!(call::<_, u64>(&one, "late", &()).await, Err(no_provider("late")));
    serve_number(&two, "late", 2).await;
    assert_eq!(call(&one, "late", &()).await, Ok(2_u64));
    // These forms return before their names are published.
    let actor = caller.named::<u64, u64>("late");
    actor.call(&1).await.unwrap_err();
    provider.register("late", &two.counter, Ask::Add).scoped().unwrap().keep();
    assert_eq!(actor.call(&1).await, Ok(1));
    let (name, options) = (topic("late.stream"), CallOptions::default());
    caller.rpc().stream::<(), ()>(&name).options(options.clone()).await.unwrap_err();
    let ends = |_: StreamReceiver<()>, _: StreamSender<()>| async { Ok::<_, Infallible>(()) };
    provider.rpc().serve_stream(&name, ends).scoped().unwrap().keep();
    let (_sender, mut items) =
        caller.rpc().stream::<(), ()>(&name).options(options.clone()).await.unwrap();
    assert_eq!(items.next().await, Ok(None));
    stop([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn call_repeats_lookup_when_known_provider_is_replaced() {
    let [one, two, three] = three().await;
    let old = advertise_name(&two, "who", 2).await;
    assert_eq!(call(&one, "who", &()).await, Ok(2_u64));
    serve_number(&three, "who", 3).await;
    drop(old);
    assert_eq!(call(&one, "who", &()).await, Ok(3_u64));
    stop([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn call_repeats_lookup_when_known_provider_is_overloaded() {
    let [one, two, three] = three().await;
    let hangs = |(): ()| std::future::pending::<Result<u64, Infallible>>();
    two.infra.mesh.rpc().serve("who", hangs).concurrency_max(1).queue_len_max(0).await.unwrap();
    let rpc = one.infra.mesh.rpc().clone();
    let first =
        tokio::spawn(async move { rpc.request::<_, u64>("who", &()).timeout(WITHIN).await });
    super::drain::until(|| two.infra.mesh.open_calls() == 1).await;
    let refused = call::<_, u64>(&one, "who", &()).await;
    assert!(matches!(refused, Err(CallError::Refused(CallRefusal::Overloaded(_)))), "{refused:?}");
    serve_number(&three, "who", 3).await;
    let moved = async { while call(&one, "who", &()).await != Ok(3_u64) {} };
    tokio::time::timeout(FOLLOWED_WITHIN, moved).await.unwrap();
    first.abort();
    stop([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_provider_gets_its_share_and_callers_agree_on_sticky_keys() {
    let [one, two, three] = three().await;
    let keys = async |node: &Node| {
        let mut providers = Vec::new();
        for key in 0..20 {
            providers.push(call_by(node, "who", Balance::Sticky(key.to_string().into())).await);
        }
        providers
    };
    serve_number(&two, "who", 2).await;
    assert_eq!(keys(&one).await, [2; 20]);
    assert_eq!(keys(&two).await, [2; 20]);
    serve_number(&three, "who", 3).await;
    let agreed_at = TokioClock.now() + Duration::from_secs(2);
    let shared = async {
        let mut count = 0;
        while count < 50 {
            count += u32::from(call_by(&one, "who", Balance::PowerOfTwo).await == 3);
        }
    };
    tokio::time::timeout(FOLLOWED_WITHIN, shared).await.expect("the new provider gets few calls");
    // The second caller has made no call meanwhile. The time is the guarantee.
    tokio::time::sleep_until(agreed_at.into()).await;
    let (idle, busy) = (keys(&two).await, keys(&one).await);
    assert_eq!(idle, busy);
    assert_eq!(BTreeSet::from_iter(busy), BTreeSet::from([2, 3]));
    stop([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_one_provider_cannot_decode_goes_to_another() {
    let [one, two, three] = three().await;
    let (old, new) = (&two.infra.mesh, &three.infra.mesh);
    old.rpc().serve("do", |_: OldRequest| async { Ok::<_, Infallible>(2) }).await.unwrap();
    old.register("do", &two.counter, |_: OldRequest, reply| Ask::Add(0, reply))
        .scoped()
        .unwrap()
        .keep();
    let refused = call::<_, u64>(&one, "do", &NewRequest::Cancel).await;
    assert!(matches!(refused, Err(CallError::Unsupported(_))), "{refused:?}");
    new.register("do", &three.counter, |_: NewRequest, reply| Ask::Add(1, reply))
        .scoped()
        .unwrap()
        .keep();
    new.rpc().serve("do", |_: NewRequest| async { Ok::<_, Infallible>(3) }).await.unwrap();
    // `serve` waits for the procedure, and not for the name of the actor.
    announced(&three).await;
    // More requests than any retry budget allows, also from the old provider's own node.
    for number in 0..60 {
        let caller = if number % 2 == 0 { &one } else { &two };
        assert_eq!(call(caller, "do", &NewRequest::Cancel).await, Ok(3_u64));
        let actor = caller.infra.mesh.named::<NewRequest, u64>("do");
        assert_eq!(actor.call(&NewRequest::Cancel).await, Ok(number + 1));
    }
    stop([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_panics_blocks_no_other_request() {
    let [one, two, three] = three().await;
    for node in [&two, &three] {
        let share = |parts: u32| async move { Ok::<_, Infallible>(100 / parts) };
        node.infra.mesh.rpc().serve("share", share).idempotent().await.unwrap();
    }
    for _ in 0..3 {
        for _ in 0..12 {
            assert_eq!(call::<_, u32>(&one, "share", &0).await, Err(CallError::RemotePanic));
        }
        assert_eq!(call(&one, "share", &4).await, Ok(25_u32));
    }
    stop([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_after_panic_of_actor_waits_for_its_restart() {
    let [one, two, three] = three().await;
    let (rpc, options) = (two.infra.mesh.rpc(), Options::default());
    let add = |number, reply| if number == 0 { Ask::Panic(reply) } else { Ask::Add(number, reply) };
    rpc.serve_actor("add", &two.counter, add).options(options.clone()).scoped().unwrap().keep();
    announced(&two).await;
    for incarnation in 1..=6 {
        assert_eq!(call::<_, u64>(&one, "add", &0_u64).await, Err(CallError::RemotePanic));
        two.counter.wait_exit(incarnation).await;
    }
    assert_eq!(call(&one, "add", &3_u64).await, Ok(3_u64));
    stop([one, two, three]).await;
}

#[tokio::test(start_paused = true)]
async fn provider_waits_for_slow_directory_before_it_lists_only_itself() {
    let node = super::super::node(&authority(), 1).await;
    let mesh = &node.infra.mesh;
    serve_number(&node, "who", 1).await;
    let _silent = mesh.dht().actor().attach(&InputQueue::new(100));
    let began = TokioClock.now();
    let (found, lookup_error) = mesh.rpc().list_known_providers("who").await;
    assert_eq!((found.len(), lookup_error.is_some()), (1, true));
    assert!(TokioClock.now() >= began + joining(None).dht.query_timeout, "the wait ended early");
    node.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn serve_fails_beyond_names_that_can_be_published() {
    let mut discovery = joining(None);
    discovery.dht.published.count_max = 8;
    let node = node_of(Config { discovery, ..Config::new(credentials(&authority(), 1), 1) }).await;
    let mesh = &node.infra.mesh;
    let serve =
        |number: usize| mesh.register(&format!("n{number}"), &node.counter, Ask::Add).scoped();
    let mut served: Vec<_> =
        (mesh.served().len()..8).map(|number| serve(number).unwrap()).collect();
    tokio::time::timeout(WITHIN, mesh.announced()).await.unwrap();
    assert_eq!(serve(8).unwrap_err(), ServeError::Full);
    let handler = |(): ()| async { Ok::<_, Infallible>(()) };
    assert_eq!(mesh.rpc().serve("more", handler).await, Err(ServeError::Full));
    served.pop();
    let _last = serve(8).unwrap();
    tokio::time::timeout(WITHIN, mesh.announced()).await.unwrap();
    node.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn names_subscriptions_and_providers_share_what_can_be_published() {
    let mut discovery = joining(None);
    discovery.dht.published.count_max = 64;
    let node = node_of(Config { discovery, ..Config::new(credentials(&authority(), 1), 1) }).await;
    let mesh = &node.infra.mesh;
    let serve = |name: &str| mesh.register(name, &node.counter, Ask::Add).scoped();
    let provide = async |name: &[u8]| {
        let ttl = Duration::from_secs(600);
        mesh.dht().entry(space::ANY, name).ttl(ttl).quorum(Quorum::One).provide(Bytes::new()).await
    };
    provide(b"first").await.unwrap();
    let mut subscriptions = Vec::new();
    for number in 0..100 {
        subscriptions.push(mesh.pubsub().receive(&format!("t{number}")).await.unwrap());
    }
    // The subscriptions beyond the limit share one entry.
    tokio::time::timeout(WITHIN, mesh.pubsub().announced()).await.unwrap();
    assert_eq!(serve("more").unwrap_err(), ServeError::Full);
    provide(b"second").await.unwrap_err();
    provide(b"first").await.expect("a repeated provider needs a further permit");
    mesh.dht().entry(space::ANY, "first").quorum(Quorum::One).withdraw().await.unwrap();
    let _served = serve("more").unwrap();
    drop(subscriptions.remove(0));
    let _last = serve("last").unwrap();
    tokio::time::timeout(WITHIN, mesh.announced()).await.unwrap();
    node.root.stop().await;
}
