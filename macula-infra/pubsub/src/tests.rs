//! The handles and the actor of a single node, on paused time.

mod handlers;
mod topics;

use std::time::Duration;

use macula_core::identity::{Keypair, NodeId};
use macula_core::path::ChildId;
use macula_core::topic::Topic;

use super::PubSub;
use crate::stack::tests::{Node, authority, node_with};

async fn start() -> (Node, PubSub) {
    let node = node_with(&authority(), 1, <_>::default()).await;
    let pubsub = node.infra.mesh.pubsub().clone();
    (node, pubsub)
}

fn feed() -> Topic {
    "feed".parse().unwrap()
}

/// Returns a node without an address.
fn unknown_node() -> NodeId {
    Keypair::from_seed([7; 32]).node_id()
}

/// Advances the paused time. All tasks are idle afterwards.
async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

async fn terminate(node: &Node, service: &str) {
    node.infra.services.terminate_child(ChildId::new(service).unwrap()).await.unwrap();
}

async fn restart(node: &Node, service: &str) {
    node.infra.services.restart_child(ChildId::new(service).unwrap()).await.unwrap();
}
