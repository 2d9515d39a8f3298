//! Functions under their earlier names.
#![expect(deprecated, reason = "programs may still use them")]

use std::time::Duration;

use super::builders::{double, executor};
use crate::crdt::Crdt as _;
use crate::crdt::types::{GCounter, OrMap};
use crate::dht::{Quorum, RecordCondition};
use crate::election::LossReason;
use crate::identity::EphemeralRealm;
use crate::kv::Consistency;
use crate::node::declared_tree;
use crate::pubsub::DropReason;
use crate::test::LocalMesh;
use crate::tests::{config_of, node_with};
use crate::{Config, Node};

#[test]
fn says_the_same_compares_values_and_not_their_sources() {
    assert!(Config::default().says_the_same(&config_of("node.name = 'node'")));
    assert!(!Config::default().says_the_same(&config_of("node.name = 'ada'")));
}

#[test]
fn replicated_registers_a_type_with_the_builder() {
    type Nested = OrMap<OrMap<OrMap<GCounter>>>;
    assert!(!Node::builder().kinds.knows(&Nested::kind()));
    assert!(Node::builder().replicated::<Nested>().kinds.knows(&Nested::kind()));
}

#[tokio::test]
async fn declared_tree_has_the_paths_of_a_node() {
    let tree = declared_tree().unwrap();
    let fits =
        |path| config_of(&format!("supervision.'{path}'.intensity = 7")).overrides(&tree).is_ok();
    assert_eq!(["platform/consensus", "platform/other"].map(fits), [true, false]);
}

#[tokio::test(start_paused = true)]
async fn member_of_a_realm_starts_and_locates_no_unknown_name() {
    let credentials = EphemeralRealm::new().unwrap().member().unwrap();
    let id = credentials.node();
    let node = Node::builder().credentials(credentials).start().await.unwrap();
    assert_eq!(node.id(), id);
    let expected = node.resolve("bank").await.unwrap_err().to_string();
    assert_eq!(node.locate("bank").await.unwrap_err().to_string(), expected);
}

#[test]
fn member_as_refuses_an_invalid_role() {
    let realm = EphemeralRealm::new().unwrap();
    assert_eq!(
        [&["operator"], &["no role"]].map(|roles| realm.member_as(roles).is_ok()),
        [true, false]
    );
}

#[test]
fn word_is_the_name_of_a_reason() {
    assert_eq!(DropReason::Failed.word(), DropReason::Failed.name());
    assert_eq!(LossReason::Resigned.word(), LossReason::Resigned.name());
}

#[tokio::test(start_paused = true)]
async fn served_names_end_with_their_registration() {
    let node = node_with("").await;
    let actor = executor(&node).await;
    let served =
        [node.serve("a", &actor, double).unwrap(), node.mesh().serve("b", &actor, double).unwrap()];
    let advertised = node.rpc().serve_actor("c", &actor, double).scoped().unwrap();
    let count_served = async || {
        let mut responses = vec![node.rpc().request("c", &1).await];
        for name in ["a", "b"] {
            responses.push(node.named::<u32, u32>(name).call(&1).await);
        }
        responses.into_iter().filter(|response| *response == Ok(2)).count()
    };
    assert_eq!(count_served().await, 3);
    drop(served);
    advertised.unadvertise();
    assert_eq!(count_served().await, 0);
    assert_eq!(node.clone().stop().await.unwrap(), node.wait().await);
}

#[tokio::test(start_paused = true)]
async fn store_takes_options_as_parameters() {
    let node = node_with("").await;
    let ttl = Duration::from_secs(600);
    let lease = Some(node.kv().grant(ttl).await.unwrap().lease);
    node.kv().put_with_lease("a", "1", lease).await.unwrap();
    assert_eq!(node.kv().get_at("a", Consistency::Lease).await.unwrap().unwrap().lease, lease);
}

#[test]
fn dht_takes_options_as_parameters() -> crate::test::Result {
    LocalMesh::simulated(2).run(async |mesh| {
        let (node, ttl) = (mesh.node(1), Duration::from_secs(600));
        let (dht, name) = (node.mesh().dht(), ("any", &b"a"[..]));
        mesh.until_ok(async || dht.get(name.0, name.1, true).await).await?;
        let put = || dht.put(name, "1".into(), ttl, RecordCondition::Absent, Quorum::All);
        assert_eq!(put().await.unwrap().0, 1);
        put().await.unwrap_err();
        for fresh in [false, true] {
            let found = dht.get(name.0, name.1, fresh).await.unwrap().record.unwrap();
            assert_eq!(found.record().value, "1");
        }
        let count_providers =
            async || dht.get_providers(name.0, name.1, 8).await.unwrap().providers.len();
        dht.start_providing(name, "".into(), ttl, Quorum::All).await.unwrap();
        assert_eq!(count_providers().await, 1);
        dht.stop_providing(name, Quorum::All).await.unwrap();
        assert_eq!(count_providers().await, 0);
        Ok(())
    })
}
