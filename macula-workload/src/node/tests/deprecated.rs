//! Functions under their earlier names.
#![expect(deprecated, reason = "programs may still use them")]

use crate::crdt::Crdt as _;
use crate::crdt::types::{GCounter, OrMap};
use crate::identity::EphemeralRealm;
use crate::node::declared_tree;
use crate::tests::config_of;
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
