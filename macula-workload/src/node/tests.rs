//! Tests of a whole node.

mod actors;
mod builders;
mod clocks;
mod deprecated;
mod idle;
mod services;
mod stop;
mod streams;
mod subscriptions;
mod warnings;

use std::time::Duration;

use test_needs::needs;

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

#[needs(slow_tier)]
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
    provider.rpc().serve("slow", slow).concurrency_max(1).queue_len_max(0).await.unwrap();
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

#[tokio::test(start_paused = true)]
async fn lasting_limit_of_buckets_is_a_warning() {
    let node = crate::tests::node_with("crdt.buckets_max = 1\nadmin.listen = '127.0.0.1:0'").await;
    node.crdt().counter("data/a").increment(1).await.unwrap();
    warns(&node, FindingKind::BucketLimit, async || ()).await;
}

#[test]
fn full_dht_store_is_a_warning() -> crate::test::Result {
    use macula_infra::dht::proto::node::Quorum;

    let mesh = crate::test::LocalMesh::loopback(2).config(|_, config| {
        let limits = "dht.records = { count_max = 16, author_count_max = 16 }";
        let set = crate::tests::config_of(&format!("{limits}\nadmin.listen = '127.0.0.1:0'"));
        (config.dht, config.admin) = (set.dht, set.admin);
    });
    mesh.run(async |mesh| {
        let (author, count) = (mesh.node(1), std::cell::Cell::new(0_u32));
        warns(&mesh.node(0), FindingKind::DhtLimit, async || {
            let (dht, name) = (author.mesh().dht(), count.replace(count.get() + 1).to_be_bytes());
            drop(dht.entry("any", &name).ttl(WITHIN).quorum(Quorum::One).put("a").await);
        })
        .await;
        Ok(())
    })
}

#[tokio::test]
async fn client_with_the_files_of_a_voter_is_a_warning() {
    let folder = crate::tests::TestFolder::new();
    let credentials = EphemeralRealm::new().unwrap().issue().unwrap();
    let start = async |role: &str| {
        let mut config =
            crate::tests::config_of(&format!("consensus = {{ role = '{role}', ballast_kib = 0 }}"));
        config.data_folder = DataPath::At(folder.0.clone());
        Node::builder().config(config).credentials(credentials.clone()).start().await.unwrap()
    };
    let founder = start("founder").await;
    founder.kv().timeout(WITHIN).put("a", "1").await.unwrap();
    founder.shutdown().await.unwrap();
    let client = start("client").await;
    warns(&client, FindingKind::VoterUnconfigured, async || ()).await;
    client.shutdown().await.unwrap();
}
