//! Names that change while the actor starts.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use macula_core::network::NameStore;
use macula_core::path::ChildId;
use macula_infra_peers::harness::PoolNodeParts;
use macula_infra_peers::link::ProtocolHandlers;
use macula_infra_transport::harness::completes;

use crate::harness::{dht_of, start_dht};
use crate::registration::{RegisteredNames, RegistrationChange, worker};

/// A change between the count and the attachment would be counted never or twice.
#[tokio::test(start_paused = true)]
async fn registration_change_and_actor_start_exclude_each_other() {
    let parts = PoolNodeParts::new(1);
    let dht = Arc::new(dht_of(&parts));
    let node = parts.start(ProtocolHandlers::default()).await;
    start_dht(&node, &dht).await;
    let served = Arc::new(parking_lot::Mutex::new(BTreeSet::new()));
    let (listed, directory) = (Arc::clone(&served), Arc::clone(&dht));
    let list = move || listed.lock().clone();
    let names = RegisteredNames::new(directory, str::to_owned, "names", list, |_| Bytes::new());
    node.spawn(worker("names", names.clone()).unwrap()).await;
    let id = || ChildId::new("names").unwrap();
    let block = || {
        let names = names.clone();
        names.0.actor.clone().block_until(move || names.0.changes.is_locked())
    };
    node.root.handle().terminate_child(id()).await.unwrap();
    let blocked = block();
    served.lock().insert("early".into());
    names.change(RegistrationChange::Served("early".into()));
    assert!(blocked.join().unwrap(), "an actor can start while a change is sent");

    let blocked = block();
    node.root.handle().restart_child(id()).await.unwrap();
    assert!(blocked.join().unwrap(), "a name can change while the inbox is attached");
    completes(names.announced()).await;
    assert_eq!(NameStore::find(&*dht, "early", 8).await.unwrap().len(), 1);
    node.root.stop().await;
}
