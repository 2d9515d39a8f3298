//! Names that the directory lists late, and a directory that does not respond.

use std::convert::Infallible;
use std::net::UdpSocket;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::driver::InputQueue;
use macula_infra_calls::names::{Balance, LocateError};
use macula_infra_calls::remote::CallError;
use macula_infra_discovery::bootstrap::Seed;
use macula_infra_discovery::dht::DhtInternals as _;

use super::super::discovery::WITHIN;
use super::super::{Ask, Node, authority, credentials, node, node_of};
use super::{stop, three};
use crate::stack::Config;

/// Starts a node whose only seed does not respond.
pub(crate) async fn with_seed(silent: &UdpSocket) -> Node {
    let mut config = Config::new(credentials(&authority(), 1), 1);
    config.discovery.bootstrap.seeds = vec![Seed::Address(silent.local_addr().unwrap())];
    node_of(config).await
}

/// Provides a procedure, and returns the seconds that this took.
async fn serve(node: &Node, name: &str) -> u64 {
    let began = TokioClock.now();
    node.infra.mesh.rpc().serve(name, |(): ()| async { Ok::<_, Infallible>(()) }).await.unwrap();
    (TokioClock.now() - began).as_secs()
}

#[tokio::test(start_paused = true)]
async fn serve_waits_once_in_half_a_minute_for_silent_directory() {
    let node = node(&authority(), 1).await;
    let _silent = node.infra.mesh.dht().actor().attach(&InputQueue::new(100));
    assert_eq!([serve(&node, "a").await, serve(&node, "b").await], [3, 0]);
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!([serve(&node, "c").await, serve(&node, "d").await], [3, 0]);
    node.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn providers_are_complete_without_directory_only_for_node_without_mesh() {
    let seed = UdpSocket::bind("127.0.0.1:0").unwrap();
    for is_alone in [true, false] {
        let node = if is_alone { node(&authority(), 1).await } else { with_seed(&seed).await };
        let rpc = node.infra.mesh.rpc();
        serve(&node, "a").await;
        let _silent = node.infra.mesh.dht().actor().attach(&InputQueue::new(100));
        let all = rpc.request::<_, ()>("a", &()).timeout(WITHIN * 4).broadcast().await.unwrap();
        assert_eq!(matches!(all.lookup_error(), Some(LocateError::Directory(_))), !is_alone);
        assert_eq!(rpc.list_providers("a").await.is_ok(), is_alone);
        node.root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn sticky_call_waits_for_silent_directory_before_it_selects_own_node() {
    let node = node(&authority(), 1).await;
    let _silent = node.infra.mesh.dht().actor().attach(&InputQueue::new(100));
    let counter = node.infra.mesh.named::<u64, u64>("counter").timeout(Duration::from_secs(4));
    let began = TokioClock.now();
    assert_eq!(counter.balance(Balance::Sticky("key".into())).call(&1).await, Ok(1));
    assert_eq!((TokioClock.now() - began).as_secs(), 3);
    node.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn named_call_waits_for_name_only_with_wait_for_ready() {
    let node = node(&authority(), 1).await;
    let late = node.infra.mesh.named::<u64, u64>("late").timeout(WITHIN);
    let waiting = late.clone().wait_for_ready();
    let serving = async {
        tokio::time::sleep(Duration::from_secs(10)).await;
        node.infra.mesh.register("late", &node.counter, Ask::Add).scoped().unwrap().keep();
    };
    let (failed, waited, ()) = tokio::join!(late.call(&1), waiting.call(&2), serving);
    assert!(matches!(failed, Err(CallError::Unavailable(_))), "{failed:?}");
    assert_eq!(waited, Ok(2));
    node.root.stop().await;
}

#[tokio::test]
async fn mesh_directory_replaces_value_only_at_expected_sequence() {
    let nodes = three().await;
    let directory = nodes[0].infra.mesh.directory();
    assert_eq!(directory.get("a").await, Ok(None));
    assert_eq!(directory.put("a", "first".into(), None).await, Ok(1));
    assert_eq!(directory.put("a", "second".into(), Some(1)).await, Ok(2));
    directory.put("a", "third".into(), Some(1)).await.unwrap_err();
    assert_eq!(directory.get("a").await.unwrap().unwrap().value, "second");
    stop(nodes).await;
}
