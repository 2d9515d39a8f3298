//! Memory after the end of a node: nothing is left, although its parts refer to each other.

use std::sync::{Arc, Weak};

use macula_tests::nodes::Wait;
use macula_workload::prelude::*;

/// Starts a node, and returns it with a token that lives as long as the procedure that it provides.
async fn started() -> (Node, Weak<()>) {
    let node = Node::builder().start().await.unwrap();
    let served = Arc::new(());
    let left = Arc::downgrade(&served);
    let echo = move |number: u64| {
        let _lives_on: &Arc<()> = &served;
        std::future::ready(Ok::<_, String>(number))
    };
    node.rpc().serve("ending.echo", echo).scoped().unwrap().keep();
    assert!(left.upgrade().is_some());
    (node, left)
}

#[tokio::test]
async fn node_releases_all_resources_after_stop() {
    let (node, left) = started().await;
    node.shutdown().await.unwrap();
    Wait::SHORT.until("the token is released", async || left.upgrade().is_none()).await;
}

#[test]
fn node_releases_all_resources_when_runtime_ends() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let (node, left) = runtime.block_on(started());
    drop(node);
    assert!(left.upgrade().is_some(), "a node that is dropped goes on");
    drop(runtime);
    assert!(left.upgrade().is_none());
}
