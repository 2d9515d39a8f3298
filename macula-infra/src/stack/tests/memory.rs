//! Callers that send more than a provider has memory for.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use macula_core::identity::NodeId;
use macula_infra_calls::remote::{CallError, CallRefusal, Context};
use macula_infra_calls::rpc::{CallOptions, StreamReceiver, StreamSender};
use macula_infra_peers::link::PeerConnection;
use serde_bytes::ByteBuf;
use test_needs::needs;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::Node;
use super::discovery::WITHIN;
use super::names::{stop, three};
use super::rpc::announced;

const MIB: usize = 1 << 20;

/// Returns the connections that a node has with a peer.
fn links(node: &Node, peer: NodeId) -> Vec<Arc<PeerConnection>> {
    node.infra.mesh.links().into_iter().filter(|link| link.node() == peer).collect()
}

/// Returns the memory that data of a peer takes at a node.
fn memory(node: &Node, peer: NodeId) -> usize {
    links(node, peer).first().map_or(0, |link| link.memory().used())
}

fn options() -> CallOptions {
    CallOptions { within: WITHIN, ..CallOptions::default() }
}

async fn call(node: &Node, body: String) -> Result<usize, CallError> {
    node.infra.mesh.rpc().request("slow", &body).options(options()).await
}

#[needs(slow_tier)]
#[tokio::test(flavor = "multi_thread")]
async fn provider_refuses_bodies_beyond_budget_and_serves_other_callers() {
    let [one, two, three] = three().await;
    let greedy = one.infra.mesh.node();
    let gate = Arc::new(Semaphore::new(0));
    let (opens, is_slow) = (Arc::clone(&gate), move |context: &Context| context.caller() == greedy);
    let slow = move |body: String| {
        let context = Context::current().unwrap();
        let (opens, is_slow) = (Arc::clone(&opens), is_slow(&context) && body.len() > MIB);
        async move {
            if is_slow {
                drop(opens.acquire().await);
            }
            Ok::<_, Infallible>(body.len())
        }
    };
    two.infra.mesh.rpc().serve("slow", slow).scoped().unwrap().keep();
    announced(&two).await;
    let one = Arc::new(one);
    let mut calls = JoinSet::new();
    for _ in 0..24 {
        let one = Arc::clone(&one);
        calls.spawn(async move { call(&one, "x".repeat(8 * MIB)).await });
    }
    // Half of the budget of 128 MiB is for long bodies. The calls above it are refused one after the
    // other, and the others go on.
    let held = 64 / 8 - 1;
    for _ in held..24 {
        let refused = calls.join_next().await.unwrap().unwrap().unwrap_err();
        assert!(!refused.may_have_run());
        let CallError::Refused(CallRefusal::Overloaded(why)) = refused else {
            panic!("{refused:?}");
        };
        assert!(why.contains("transport.node_memory_mib_max"), "{why}");
        assert!(memory(&two, greedy) <= 128 * MIB);
    }
    assert!(memory(&two, greedy) > held * 8 * MIB);
    // Another caller is served, and so are short calls of the same one.
    assert_eq!(call(&three, "x".repeat(8 * MIB)).await, Ok(8 * MIB));
    assert_eq!(call(&one, "x".to_owned()).await, Ok(1));
    let denied = two.infra.mesh.access().audit().recent();
    assert!(denied.iter().any(|entry| entry.node == Some(greedy)), "{denied:?}");
    gate.close();
    while let Some(answer) = calls.join_next().await {
        assert_eq!(answer.unwrap(), Ok(8 * MIB));
    }
    // A call is open until its response is sent.
    let released = async {
        while memory(&two, greedy) > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(WITHIN, released).await.unwrap();
    stop([Arc::into_inner(one).unwrap(), two, three]).await;
}

/// Sends items to the procedure `reads` until its credit is used up, and returns the end of the stream.
async fn fill(node: &Node) -> Result<Option<()>, CallError> {
    let opened = node.infra.mesh.rpc().stream::<ByteBuf, ()>("reads").options(options()).await;
    let (mut items, mut end) = opened?;
    for _ in 0..5 {
        items.send(&ByteBuf::from(vec![1; 60_000])).await?;
    }
    items.finish();
    end.next().await
}

#[tokio::test(flavor = "multi_thread")]
async fn provider_ends_streams_whose_unread_items_exceed_budget() {
    let [one, two, three] = three().await;
    let greedy = one.infra.mesh.node();
    let gate = Arc::new(Semaphore::new(0));
    let opens = Arc::clone(&gate);
    let reads = move |mut items: StreamReceiver<ByteBuf>, _: StreamSender<()>| {
        let context = Context::current().unwrap();
        let opens = Arc::clone(&opens);
        async move {
            if context.caller() == greedy {
                drop(opens.acquire().await);
            }
            while items.next().await?.is_some() {}
            Ok::<_, CallError>(())
        }
    };
    let rpc = two.infra.mesh.rpc();
    rpc.serve_stream("reads", reads).scoped().unwrap().keep();
    announced(&two).await;
    let one = Arc::new(one);
    let mut streams = JoinSet::new();
    // 45 MB, of which a quarter of 128 MiB may be unread.
    for _ in 0..150 {
        let one = Arc::clone(&one);
        streams.spawn(async move { fill(&one).await });
    }
    let CallError::Failed(why) = streams.join_next().await.unwrap().unwrap().unwrap_err() else {
        panic!("a stream ended for another reason");
    };
    assert!(why.contains("transport.node_memory_mib_max"), "{why}");
    assert!(memory(&two, greedy) <= 128 * MIB);
    assert_eq!(fill(&three).await, Ok(None));
    gate.close();
    let ends = streams.join_all().await;
    assert!(ends.iter().filter(|end| **end == Ok(None)).count() > 50);
    stop([Arc::into_inner(one).unwrap(), two, three]).await;
}
