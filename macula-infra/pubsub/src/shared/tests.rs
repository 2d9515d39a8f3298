//! Connections that open or end while the actor starts.

use std::sync::Arc;

use macula_core::driver::InputQueue;
use macula_core::identity::Keypair;
use macula_core::path::ChildId;
use macula_infra_peers::harness::until;

use crate::tests::{start, start_with_seed};

fn id() -> ChildId {
    ChildId::new("pubsub").unwrap()
}

#[tokio::test(start_paused = true)]
async fn pubsub_connection_change_and_actor_start_exclude_each_other() {
    let (node, pubsub) = start().await;
    let (shared, peer) = (&pubsub.0, Keypair::from_seed([2; 32]).node_id());
    let block = || {
        let watched = Arc::clone(shared);
        shared.actor.block_until(move || watched.connections.is_locked())
    };
    node.root.handle().terminate_child(id()).await.unwrap();
    let inbox = InputQueue::new(1);
    let attached = shared.actor.attach(&inbox);
    for (opens, count) in [(true, Some(1)), (true, Some(2)), (false, Some(1)), (false, None)] {
        let blocked = block();
        if opens {
            shared.connected(peer);
        } else {
            shared.disconnected(peer);
        }
        assert!(blocked.join().unwrap(), "an actor can start while a change is sent");
        assert_eq!(shared.connections.lock().get(&peer).copied(), count);
    }
    assert_eq!(inbox.len(), 4, "a full inbox has lost a change");
    drop(attached);
    let blocked = block();
    node.root.handle().restart_child(id()).await.unwrap();
    assert!(blocked.join().unwrap(), "a connection can change while the inbox is attached");
    node.root.stop().await;
}

#[tokio::test]
async fn pubsub_announces_subscription_to_node_that_connected_before_actor_start() {
    let ((one, subscriber), (two, peer)) = (start().await, start_with_seed(2).await);
    one.pool.introduce(two.pool.node(), two.listening());
    for node in [&one, &two] {
        node.root.handle().terminate_child(id()).await.unwrap();
    }
    drop(one.pool.link(two.pool.node()).await.unwrap());
    until(|| !peer.0.connections.lock().is_empty()).await;
    let inbox = InputQueue::new(8);
    let _attached = peer.0.actor.attach(&inbox);
    one.root.handle().restart_child(id()).await.unwrap();
    let _subscription = subscriber.receive("news").subscribe().unwrap();
    until(|| !inbox.is_empty()).await;
    one.root.stop().await;
    two.root.stop().await;
}
