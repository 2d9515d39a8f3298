//! The deprecated names behave like their successors.
#![expect(deprecated, reason = "the deprecated names are the subject")]

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};

use crate::ConsistencyLevel;
use crate::tests::{Mesh, settings, until};

const TIMEOUT: Duration = Duration::from_millis(300);

#[tokio::test(start_paused = true)]
async fn deprecated_names_change_sets_and_counters() {
    let node = Mesh::default().start(1, settings()).await;
    let crdts = &node.crdts;
    let (or, lww, grows) = (crdts.or_set("a/or"), crdts.lww_set("a/lww"), crdts.g_set("a/g"));
    for element in [1_u8, 2] {
        or.add(&element).await.unwrap();
        lww.add(&element).await.unwrap();
        grows.add(&element).await.unwrap();
    }
    or.take(&1).await.unwrap();
    lww.take(&2).await.unwrap();
    assert_eq!(or.elements().await.unwrap(), [2]);
    assert_eq!(lww.elements().await.unwrap(), [1]);
    assert_eq!(grows.elements().await.unwrap(), [1, 2]);
    crdts.counter("a/sum").count(-3).await.unwrap();
    assert_eq!(crdts.counter("a/sum").value().await, Ok(-3));
}

#[tokio::test(start_paused = true)]
async fn deprecated_names_open_evict_and_leave() {
    let mut mesh = Mesh::default();
    let (one, two) = (mesh.start(1, settings()).await, mesh.start(2, settings()).await);
    two.crdts.hold("a").await.unwrap();
    assert_eq!(two.crdts.buckets(), ["a".into()]);
    let member = two.crdts.members("a").await.unwrap()[0];
    until(async || one.crdts.stats("a").await.unwrap().in_touch == 1).await;
    mesh.cut(2);
    let (key, began) = (one.crdts.counter("a/sum"), TokioClock.now());
    key.at(ConsistencyLevel::All).within(TIMEOUT).increment(1).await.unwrap_err();
    assert!((TIMEOUT..TIMEOUT * 2).contains(&(TokioClock.now() - began)));
    one.crdts.retire("a", member).await.unwrap();
    assert!(!one.crdts.members("a").await.unwrap().contains(&member));
    one.crdts.release("a", ConsistencyLevel::Local, TIMEOUT).await.unwrap();
    assert!(one.crdts.buckets().is_empty());
}
