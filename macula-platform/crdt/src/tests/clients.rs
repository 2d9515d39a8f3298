//! Operations of the client on whole keys, and its diagnostics.

use std::time::Duration;

use futures_util::StreamExt as _;
use macula_core::clock::{Clock as _, TokioClock};
use macula_platform_storage::harness::node;

use super::{Mesh, SOON, settings, until};
use crate::CrdtsInternals as _;
use crate::bucket_store::number_of;
use crate::stamps::WriteClock;
use crate::types::GSet;
use crate::write::MutationContext;
use crate::{ConsistencyLevel, ReplicationConfig, UpdateFailure};

#[tokio::test(start_paused = true)]
async fn removal_of_key_reaches_level_and_subscription_stream() {
    let nodes = Mesh::default().three().await;
    let crdts = &nodes[0].crdts;
    let changes = crdts.subscribe("lobby", "").await.unwrap().into_stream();
    let set = crdts.g_set::<u8>("lobby/set");
    assert_eq!(format!("{set:?}"), r#"ReplicatedKey { bucket: "lobby", key: "lobby/set" }"#);
    set.insert(&1).await.unwrap();
    set.insert(&2).await.unwrap();
    let size = |set: &GSet| (set.len(), set.is_empty());
    assert_eq!(set.read(size).await, Ok((2, false)));
    assert_eq!((set.contains(&2).await, set.contains(&3).await), (Ok(true), Ok(false)));
    assert_eq!(crdts.remove("lobby/set", ConsistencyLevel::All).await.unwrap().reached, 3);
    assert_eq!(nodes[2].crdts.g_set::<u8>("lobby/set").read(size).await, Ok((0, true)));
    let removals = changes.take(3).map(|event| event.change.delta.state.is_bottom());
    assert_eq!(removals.collect::<Vec<_>>().await, [false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn frames_to_absent_nodes_count_as_lost() {
    let node = Mesh::default().start(1, settings()).await;
    assert_eq!(node.crdts.lost_frames(), 0);
    node.crdts.open("a").await.unwrap();
    until(async || node.crdts.lost_frames() >= 2).await;
}

#[tokio::test(start_paused = true)]
async fn keys_of_unloaded_bucket_are_listed_only_if_some_are_known() {
    let node = Mesh::default().start(1, ReplicationConfig { within_ms: 10, ..settings() }).await;
    node.crdts.counter("a/own").increment(1).await.unwrap();
    assert_eq!(node.crdts.keys("a", "a/o").await.unwrap().len(), 1);
    assert_eq!(node.crdts.keys("a", "a/b").await, Err(UpdateFailure::NotLoaded.into()));
}

#[tokio::test(start_paused = true)]
async fn stopping_node_opens_no_bucket() {
    let nodes = Mesh::default().three().await;
    assert!(nodes[0].crdts.leave_all(SOON * 10).await.is_empty());
    assert_eq!(nodes[0].crdts.open("new").await, Err(UpdateFailure::Leaving.into()));
}

#[tokio::test(start_paused = true)]
async fn write_from_the_future_warns_writer_and_receiver() {
    let nodes = Mesh::default().three().await;
    let key = nodes[0].crdts.register::<()>("lobby/a");
    let written = key.update(|register, write| {
        let (dot, ahead) = (write.dot()?, TokioClock.since_epoch() + Duration::from_secs(3_600));
        let (dots, clock) = ((dot.counter - 1, dot.counter), WriteClock::new(SOON));
        register
            .set([1], &mut MutationContext::new(dot.replica, dots, clock, ahead, write.limits()))
    });
    written.await.unwrap();
    for (at, is_own, peer) in [(0, true, 2), (1, false, 1)] {
        let warning = format!("{:?}", (is_own, number_of(node(peer))));
        until(async || format!("{:?}", nodes[at].crdts.0.outputs()).contains(&warning)).await;
    }
}
