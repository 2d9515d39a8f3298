//! Members whose right to a bucket ends while they hold it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use macula_platform_storage::harness::node;

use super::{Mesh, until};

#[tokio::test(start_paused = true)]
async fn denied_member_gets_no_change_until_it_is_allowed_again() {
    let mut mesh = Mesh::default();
    let [one, two, three] = mesh.three().await;
    let has = async |member: &super::Node, key: &str| {
        member.crdts.or_set::<u64>(key).contains(&7).await.unwrap()
    };
    // The first read waits for the other members.
    assert!(!has(&three, "lobby/players").await);

    let is_denied = Arc::new(AtomicBool::new(true));
    for member in [&one, &two] {
        let is_denied = Arc::clone(&is_denied);
        member.crdts.0.own_rights().set_denials(Box::new(move |to, bucket| {
            to == node(3) && bucket == "lobby" && is_denied.load(Ordering::Relaxed)
        }));
    }

    // Frames to one node keep their order, so the change of the denied bucket would arrive first.
    for key in ["lobby/players", "disk/players"] {
        one.crdts.or_set::<u64>(key).insert(&7).await.unwrap();
        until(async || has(&two, key).await).await;
    }
    until(async || has(&three, "disk/players").await).await;
    assert!(!has(&three, "lobby/players").await, "the denied member has got the change");

    is_denied.store(false, Ordering::Relaxed);
    until(async || has(&three, "lobby/players").await).await;
}
