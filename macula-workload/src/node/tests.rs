//! Tests of the findings about a program's own work.

mod services;
mod streams;

use std::time::Duration;

use super::Node;
use crate::config::{Config, DataPath};
use crate::health::FindingKind;
use crate::identity::EphemeralRealm;

/// Far longer than any finding takes.
const WITHIN: Duration = Duration::from_secs(60);

/// Repeats `cause` until a node has a finding, and checks that the node is ready all the same.
async fn warns(node: &Node, kind: FindingKind, cause: impl AsyncFn()) {
    let found = async {
        loop {
            let health = node.health().await;
            if health.is_ready() && health.warnings().any(|warning| warning.kind == kind) {
                return;
            }
            cause().await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let found = tokio::time::timeout(WITHIN, found).await;
    assert!(found.is_ok(), "no {kind:?}: {:?}", node.health().await);
}

#[tokio::test]
async fn failing_task_is_a_warning_and_leaves_the_node_ready() {
    let node = Node::start().await.unwrap();
    assert_eq!(node.health().await.warnings().count(), 0);
    node.spawn_task("job", || async { Err(std::io::Error::other("no database")) }).await.unwrap();
    warns(&node, FindingKind::WorkloadFailing, async || ()).await;
    node.shutdown().await.unwrap();
    assert!(!node.health().await.is_ready());
}

#[tokio::test]
async fn lasting_overload_is_a_warning_and_leaves_the_node_ready() {
    let folder = std::env::temp_dir().join(format!("macula-overload-{}", std::process::id()));
    let realm = EphemeralRealm::new().unwrap();
    let start = async |config| {
        Node::builder().config(config).credentials(realm.issue().unwrap()).start().await.unwrap()
    };
    let mut config = Config::default();
    config.data_folder = DataPath::At(folder.clone());
    config.consensus.folder = DataPath::None;
    let provider = start(config).await;
    let mut config = Config::default();
    config.mesh.bootstrap.seeds = vec![provider.mesh().listening()[0].to_string().parse().unwrap()];
    let caller = start(config).await;
    let slow = |(): ()| async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        Ok::<_, String>(())
    };
    provider.rpc().serve("slow", slow).concurrency_max(1).queue_max(0).await.unwrap();
    let call = async || {
        // Of the calls at one time, the provider answers one and refuses the others.
        let _answer: Result<(), _> = caller.rpc().request("slow", &()).await;
    };
    warns(&provider, FindingKind::CallsOverloaded, async || {
        tokio::join!(call(), call(), call());
    })
    .await;
    caller.shutdown().await.unwrap();
    provider.shutdown().await.unwrap();
    std::fs::remove_dir_all(folder).unwrap();
}
