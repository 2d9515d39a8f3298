//! Evictions of members, as the audits of the nodes get them.

use std::sync::Arc;

use macula_core::audit::{ChangeRecorder, RequestOrigin, RequestedChange};
use macula_core::identity::NodeId;
use macula_platform_storage::harness::{ReportedChanges, node};

use super::{Mesh, until};
use crate::tree::number_of;

#[tokio::test(start_paused = true)]
async fn eviction_is_reported_on_each_member_with_its_reporter() {
    let mut mesh = Mesh::default();
    let nodes = mesh.three().await;
    let audits = [1, 2].map(|number: u8| {
        let audit = Arc::new(ReportedChanges::default());
        let outputs = nodes[usize::from(number) - 1].crdts.0.outputs();
        outputs.connect_audit(node(number), Arc::clone(&audit) as Arc<dyn ChangeRecorder>);
        audit
    });
    mesh.cut(3);
    nodes[0].crdts.evict_member("lobby", number_of(node(3))).await.unwrap();
    until(async || nodes[1].crdts.members("lobby").await.unwrap().len() == 2).await;
    let member = NodeId::short_of(*node(3).as_bytes().first_chunk().unwrap());
    assert_eq!(member, node(3).short());
    let change = RequestedChange {
        origin: RequestOrigin::Node(node(1)),
        action: "crdt_retire",
        name: format!("member {member} of the bucket lobby"),
        refusal: None,
    };
    for audit in audits {
        assert_eq!(*audit.0.lock(), std::slice::from_ref(&change));
    }
    for node in nodes {
        node.root.stop().await;
    }
}
