//! Buckets over restarts, with their files and handles.

use macula_platform_storage::harness::counted::Counted;

use super::super::config::ReplicationConfig;
use super::super::limits::UpdateRefused;
use super::super::{ConsistencyLevel, Error, KeySubscriptionUpdate, UpdateFailure};
use std::time::Duration;

use super::{Mesh, SOON, end, settings, until};
use crate::config::BUCKET_LEN_MAX;

#[tokio::test(start_paused = true)]
async fn log_records_are_in_checkpoints_of_later_incarnations() {
    let mut mesh = Mesh::default();
    for incarnation in 1..=3 {
        let node = mesh.start(1, settings()).await;
        assert_eq!(node.crdts.counter("disk/score").value().await.unwrap(), incarnation - 1);
        node.crdts.counter("disk/score").increment(1).await.unwrap();
        end(node).await;
        // Enough data for a checkpoint, in a run that does not touch the key.
        let node = mesh.start(1, settings()).await;
        for n in 0..80 {
            let value = vec![n; 60_000];
            let key = format!("disk/{n}");
            let register = node.crdts.register::<Vec<u8>>(&key);
            register.update(move |register, write| register.set(value, write)).await.unwrap();
        }
        end(node).await;
    }
    let node = mesh.start(1, settings()).await;
    assert_eq!(node.crdts.counter("disk/score").value().await.unwrap(), 3);
    end(node).await;
}

#[tokio::test(start_paused = true)]
async fn release_unused_leaves_only_unused_buckets() {
    let mut mesh = Mesh::default();
    let settings = ReplicationConfig { hold: vec!["kept".to_owned()], ..settings() };
    let (node, other) = (mesh.start(1, settings.clone()).await, mesh.start(2, settings).await);
    let crdts = &node.crdts;
    for bucket in ["kept", "written", "heard", "emptied", "typo", "theirs"] {
        crdts.open(bucket).await.unwrap();
    }
    crdts.counter("written/score").increment(1).await.unwrap();
    crdts.counter("emptied/score").increment(1).await.unwrap();
    crdts.counter("emptied/score").remove().await.unwrap();
    other.crdts.counter("theirs/score").increment(1).await.unwrap();
    until(async || crdts.counter("theirs/score").value().await.unwrap() == 1).await;
    let _heard = crdts.subscribe("heard", "").await.unwrap();
    for bucket in ["kept", "written", "heard", "emptied", "theirs", "never"] {
        assert!(!crdts.release_unused(bucket).await.unwrap(), "{bucket}");
    }
    assert!(crdts.release_unused("typo").await.unwrap());
    let held = crdts.buckets();
    let held: Vec<&str> = held.iter().map(|bucket| &**bucket).collect();
    assert_eq!(held, ["emptied", "heard", "kept", "theirs", "written"]);
    // An invalid key opens no bucket either.
    let long = format!("new/{}", "k".repeat(600));
    let refused = crdts.counter(&long).increment(1).await.unwrap_err();
    assert!(matches!(
        refused,
        Error::Failed(UpdateFailure::Refused(UpdateRefused::KeyTooLong { .. }))
    ));
    assert_eq!(crdts.check(&long), Err(refused));
    assert_eq!(
        crdts.check(&format!("{}/key", "b".repeat(BUCKET_LEN_MAX + 1))),
        Err(Error::BucketTooLong { len: BUCKET_LEN_MAX + 1, len_max: BUCKET_LEN_MAX })
    );
    assert!(crdts.buckets().iter().all(|bucket| &**bucket != "new"));
    for one in [node, other] {
        one.root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn replicas_report_metrics() {
    let counted = Counted::default();
    let _recorder = metrics::set_default_local_recorder(&counted);
    let mut mesh = Mesh::default();
    let [node, other, third] = mesh.three().await;
    // Nodes of one process count together: the others are silent.
    for silent in [&other, &third] {
        silent.root.stop().await;
    }
    mesh.cut(2);
    mesh.cut(3);
    for n in 0..5_u32 {
        node.crdts.or_set("lobby/set").insert(&n).await.unwrap();
    }
    node.crdts.counter("lobby/score").increment(1).await.unwrap();
    until(async || node.crdts.stats("lobby").await.unwrap().in_touch == 0).await;
    // The metrics are updated once a second.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let is = |name: &str, value: f64| assert_eq!(counted.get(name), Some(value), "{name}");
    is("macula_crdt_buckets", 2.0);
    is("macula_crdt_keys lobby", 2.0);
    is("macula_crdt_keys disk", 0.0);
    is("macula_crdt_members lobby", 3.0);
    is("macula_crdt_members_in_touch lobby", 0.0);
    is("macula_crdt_context_spans lobby", 1.0);
    is("macula_crdt_changes_total lobby written", 6.0);
    is("macula_crdt_changes_total lobby refused", 0.0);
    is("macula_crdt_resyncs_total lobby", 0.0);
    let lost = counted.get("macula_crdt_frames_lost_total");
    assert!(lost.is_some_and(|lost| lost > 0.0), "{lost:?}");
    let weight = counted.get("macula_crdt_weight_bytes lobby");
    assert!(weight.is_some_and(|weight| weight > 0.0), "{weight:?}");
    node.crdts.leave_bucket("lobby", ConsistencyLevel::Local, SOON).await.unwrap();
    is("macula_crdt_keys lobby", 0.0);
    is("macula_crdt_changes_total lobby written", 6.0);
    node.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn slow_subscriber_is_notified_of_gap_when_only_other_keys_follow() {
    let mut mesh = Mesh::default();
    let node = mesh.start(1, ReplicationConfig { changes_len_max: 4, ..settings() }).await;
    let mut changes = node.crdts.subscribe("game", "game/rare").await.unwrap();
    for key in ["rare", "a", "b", "c", "d", "e"] {
        node.crdts.counter(&format!("game/{key}")).increment(1).await.unwrap();
    }
    let update = tokio::time::timeout(SOON, changes.next_update()).await;
    assert!(matches!(update, Ok(Some(KeySubscriptionUpdate::Gap(1..)))), "{update:?}");
    end(node).await;
}
