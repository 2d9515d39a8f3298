//! Frames of NAT traversal that reach the state machine.

use macula_core::driver::InputQueue;
use macula_infra_peers::harness::linked;
use macula_infra_transport::{EmptyBody, UNSUPPORTED, Unsupported};

use super::{FIRST_KIND, NatConnection, REPORT, SIGNAL, WANTED};
use crate::nat::wire::{Report, Signal};
use crate::tests::lone_node;

#[tokio::test]
async fn nat_session_ignores_direct_signal_and_request_of_non_member() {
    let ((node, _relay), inbox) = (lone_node().await, InputQueue::new(8));
    let (mut peer, link) = linked(&node, 2).await;
    let nat = &link.session::<NatConnection>(FIRST_KIND).unwrap().nat;
    let _attached = nat.attach(&inbox);
    peer.send(SIGNAL, &Signal::Retry).await;
    peer.send(WANTED, &EmptyBody {}).await;
    peer.send(UNSUPPORTED, &Unsupported { kind: REPORT.0 }).await;
    peer.ping().await;
    assert_eq!(inbox.len(), 0);

    peer.send(REPORT, &Report::Observe).await;
    peer.send(UNSUPPORTED, &Unsupported { kind: SIGNAL.0 }).await;
    peer.ping().await;
    assert_eq!(inbox.len(), 2);
    assert_eq!(format!("{nat:?}"), "Nat(Unknown)");
    node.root.stop().await;
}
