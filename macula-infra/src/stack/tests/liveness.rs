//! Members whose packets arrive, but no responses.

use std::time::Duration;

use macula_core::path::ChildId;

use super::discovery::{has_members, joined};
use crate::membership::Event;

#[tokio::test(flavor = "multi_thread")]
async fn member_that_responds_to_no_probe_stays_until_its_packets_end() {
    let one = joined(1, None).await;
    let two = joined(2, Some(&one)).await;
    has_members(&one, 1).await;
    let mut events = one.infra.mesh.membership().events();
    // The transport still acknowledges each ping.
    two.infra.services.terminate_child(ChildId::new("membership").unwrap()).await.unwrap();
    let departure = async { while !matches!(events.recv().await, Ok(Event::Gone { .. })) {} };
    let waited = tokio::time::timeout(Duration::from_secs(6), departure).await;
    assert!(waited.is_err(), "a connected member was declared crashed");
    two.root.stop().await;
    has_members(&one, 0).await;
    one.root.stop().await;
}
