//! The announcer's actor with a directory that fails.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::supervision::{Supervisor, TreeOptions};

use macula_infra_peers::harness::PoolNodeParts;

use super::{RegisteredNames, RegistrationChange, worker};
use crate::harness::dht_of;

#[tokio::test(start_paused = true)]
async fn announcer_keeps_served_name_and_forgets_ended_one_while_directory_fails() {
    let directory = Arc::new(dht_of(&PoolNodeParts::new(1)));
    let served = || BTreeSet::from(["ended".into(), "served".into()]);
    let names = RegisteredNames::new(directory, str::to_owned, "names", served, |_| Bytes::new());
    let root = Supervisor::new("root").unwrap().child(worker("names", names.clone()).unwrap());
    let root = root.start(TreeOptions::default()).await.unwrap();
    names.change(RegistrationChange::Ended("ended".into()));
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert!(names.is_unannounced(&"served".into()) && !names.is_unannounced(&"ended".into()));
    assert_eq!(*names.0.listed.lock(), BTreeSet::from(["served".into()]));
    root.stop().await;
}
