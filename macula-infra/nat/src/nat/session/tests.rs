//! Frames of NAT traversal that reach the state machine.

use macula_core::driver::InputQueue;
use macula_core::wire::MessageKind;
use macula_infra_peers::access::{Action, PermissionRule, RuleEffect, RuleSet};
use macula_infra_peers::harness::linked;
use macula_infra_transport::harness::{completes, framed, node_id};
use macula_infra_transport::lane::Lane;
use macula_infra_transport::{EmptyBody, UNSUPPORTED, Unsupported};

use super::{FIRST_KIND, INTRODUCE, NatConnection, RELAYING, REPORT, SIGNAL, WANTED};
use crate::nat::wire::{Introduce, Report, Signal, Token};
use crate::relay::{self, server};
use crate::tests::{lone_node, lone_node_with};

const RESERVE: MessageKind = MessageKind(0x60);
const RESERVED: MessageKind = MessageKind(0x61);
const CARRY: MessageKind = MessageKind(0x63);

#[tokio::test]
async fn nat_session_ignores_direct_signal_and_notice_about_report() {
    let ((node, _relay), inbox) = (lone_node().await, InputQueue::new(8));
    let (mut peer, link) = linked(&node, 2).await;
    let nat = &link.session::<NatConnection>(FIRST_KIND).unwrap().nat;
    let _attached = nat.attach(&inbox);
    peer.send(SIGNAL, &Signal::Retry).await;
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

#[tokio::test]
async fn relay_confirms_address_only_to_peer_with_circuit_to_that_node() {
    let gives = server::Config { serve: true, ..server::Config::default() };
    let config = relay::Config { gives, ..relay::Config::default() };
    let (node, relay) = lone_node_with(config, RuleSet::default()).await;
    let ((mut asker, link), (mut other, _)) = (linked(&node, 2).await, linked(&node, 3).await);
    let inbox = InputQueue::new(8);
    let _attached = link.session::<NatConnection>(FIRST_KIND).unwrap().nat.attach(&inbox);
    let confirm =
        |seed| Report::Confirm { token: Token(7), node: node_id(seed), ip: [127, 0, 0, 1].into() };
    other.send(RESERVE, &EmptyBody {}).await;
    other.ping().await;
    asker.send(REPORT, &confirm(3)).await;
    asker.ping().await;
    assert_eq!(inbox.len(), 0);

    let datagram = [node_id(3).as_bytes().as_slice(), &[0, 2, 0, 1, 9]].concat();
    asker.write(framed(&[], CARRY, &datagram)).await;
    asker.send(REPORT, &confirm(3)).await;
    asker.send(REPORT, &confirm(4)).await;
    asker.ping().await;
    assert_eq!((relay.carried().circuits, inbox.len()), (1, 1));
    node.root.stop().await;
}

#[tokio::test]
async fn nat_session_takes_notices_of_relays_only_from_nodes_that_may_relay() {
    let rules = vec![PermissionRule {
        effect: RuleEffect::Deny,
        actions: vec![Action::Advertise],
        nodes: vec![node_id(2)],
        names: vec!["macula.relay".parse().unwrap()],
        ..PermissionRule::default()
    }];
    let (node, _relay) = lone_node_with(<_>::default(), RuleSet { rules, ..<_>::default() }).await;
    for (seed, taken) in [(2, 0), (3, 1)] {
        let ((mut peer, link), inbox) = (linked(&node, seed).await, InputQueue::new(8));
        let nat = &link.session::<NatConnection>(FIRST_KIND).unwrap().nat;
        let _attached = nat.attach(&inbox);
        peer.send(WANTED, &EmptyBody {}).await;
        peer.send(RELAYING, &EmptyBody {}).await;
        peer.ping().await;
        assert_eq!((inbox.len(), nat.0.relays.lock().len()), (taken, taken), "peer {seed}");
    }
    node.root.stop().await;
}

#[tokio::test]
async fn relay_introduces_no_nodes_that_are_not_members() {
    let gives = server::Config { serve: true, ..server::Config::default() };
    let config = relay::Config { gives, ..relay::Config::default() };
    let (node, _relay) = lone_node_with(config, RuleSet::default()).await;
    let ((mut asker, _), (mut other, _)) = (linked(&node, 2).await, linked(&node, 3).await);

    asker.send(INTRODUCE, &Introduce { node: node_id(3) }).await;
    asker.ping().await;

    // A notice would precede the response on its lane.
    other.send(RESERVE, &EmptyBody {}).await;
    let mut lane = other.lane(Lane::Relay).await;
    assert_eq!(completes(lane.next()).await.unwrap().unwrap().kind, RESERVED);
    node.root.stop().await;
}
