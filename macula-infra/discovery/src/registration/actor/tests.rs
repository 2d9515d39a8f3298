//! Names that change while the actor starts.

use macula_core::path::ChildId;

use crate::dht::ACTOR;
use crate::remote::tests::{LONG, single};
use crate::stack::tests::Ask;

/// A change between the count and the attachment would be counted never or twice.
#[tokio::test(start_paused = true)]
async fn registration_change_and_actor_start_exclude_each_other() {
    let node = single().await;
    let (mesh, id) = (&node.infra.mesh, || ChildId::new("names").unwrap());
    let block = || {
        let names = mesh.names.announced_names().clone();
        names.0.actor.clone().block_until(move || names.0.changes.is_locked())
    };
    node.infra.services.terminate_child(id()).await.unwrap();
    let blocked = block();
    mesh.register("early", &node.counter, Ask::Add).scoped().unwrap().keep();
    assert!(blocked.join().unwrap(), "an actor can start while a change is sent");
    let blocked = block();
    node.infra.services.restart_child(id()).await.unwrap();
    assert!(blocked.join().unwrap(), "a name can change while the inbox is attached");
    tokio::time::timeout(LONG, mesh.announced()).await.unwrap();
    assert_eq!(mesh.directory().find(&format!("{ACTOR}early"), 8).await.unwrap().len(), 1);
    node.root.stop().await;
}
