//! Capacity that a reader frees while the actor starts.

use std::sync::Arc;

use macula_core::driver::InputQueue;

use crate::actor_inbox::ActorSender;
use crate::remote::tests::single;

/// The actor ignores freed capacity of a subscription that it does not know yet.
#[tokio::test(start_paused = true)]
async fn subscriber_frees_no_capacity_while_it_registers_with_new_actor() {
    let node = single().await;
    let pubsub = node.infra.mesh.pubsub();
    let subscription = pubsub.receive("news").subscribe().unwrap();
    let state = pubsub.0.subscribers.lock().values().next().cloned().unwrap();
    let (actor, inbox) = (ActorSender::default(), InputQueue::new(1));
    let (_attached, watched) = (actor.attach(&inbox), Arc::clone(&state));
    let blocked = actor.block_until(move || watched.queue.is_locked());
    state.register(&actor);
    assert!(blocked.join().unwrap(), "a reader can free capacity before the actor has the request");
    assert_eq!(inbox.len(), 1);
    drop(subscription);
    node.root.stop().await;
}
