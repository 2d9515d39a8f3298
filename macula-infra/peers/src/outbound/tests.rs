//! A frame arrives, or its sender is notified once that it was not sent.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::{Keypair, NodeId};
use macula_core::wire::MessageKind;

use super::{DIALS_MAX, FrameSender, OutgoingFrame, UNVERIFIED_DIALS_MAX, WAITING_MAX};
use crate::contact::Contact;
use crate::dht::proto::records::RecordCondition;
use crate::dht::record::Record;
use crate::dht::validation::space;
use crate::dht::wire::{KademliaRpc, Request};
use crate::link::tests::{linked, lone_node};
use crate::pool::tests::{Counts, pool};
use crate::stack::tests::{Node, one_link, pair};
use crate::transport::lane::Lane;

/// A request of the table: something that shows that it has arrived.
const REQUEST: MessageKind = MessageKind(0x30);

fn node(number: u32) -> NodeId {
    let mut seed = [5; 32];
    seed[..4].copy_from_slice(&number.to_be_bytes());
    Keypair::from_seed(seed).node_id()
}

/// Returns a contact at an address without a listener.
fn nowhere(node: NodeId) -> Contact {
    Contact::new(node, [SocketAddr::from(([127, 0, 0, 1], 1))])
}

/// Number of frames that were not sent.
#[derive(Clone, Default)]
struct Unsent(Arc<AtomicUsize>);

impl Unsent {
    fn parcel(&self, ops: Vec<KademliaRpc>) -> OutgoingFrame {
        let (unsent, body) = (self.clone(), Request { ops }.encode().unwrap());
        let unsent = Box::new(move || {
            unsent.0.fetch_add(1, Ordering::Relaxed);
        });
        // The responses match no request of the DHT, which ignores them.
        OutgoingFrame { lane: Lane::Rpc, kind: REQUEST, id: u64::MAX, body, unsent }
    }

    fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// Waits until a node's table has done so much for others.
async fn served(node: &Node, count: u64) {
    while node.infra.mesh.dht().stats().served < count {
        tokio::task::yield_now().await;
    }
}

fn post_of(node: &Node) -> FrameSender {
    FrameSender::new(node.infra.mesh.calling.pool.clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn frame_sender_delivers_frames_queued_during_dial() {
    let (one, two) = pair().await;
    let (post, unsent) = (post_of(&one), Unsent::default());
    let to = Contact::new(two.infra.mesh.node(), two.infra.mesh.listening());
    assert!(one.infra.mesh.links().is_empty());
    for _ in 0..WAITING_MAX {
        post.send(&to, unsent.parcel(vec![KademliaRpc::Ping]));
    }
    served(&two, 64).await;
    one_link(&one).await;
    post.send(&Contact::new(to.node, []), unsent.parcel(vec![KademliaRpc::Ping]));
    served(&two, 65).await;
    assert_eq!(unsent.count(), 0);
    assert!(post.waiting.lock().is_empty());
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frame_sender_delivers_body_longer_than_frame() {
    let (one, two) = pair().await;
    let (post, unsent) = (post_of(&one), Unsent::default());
    let to = Contact::new(two.infra.mesh.node(), two.infra.mesh.listening());
    let key = Keypair::from_seed([1; 32]);
    let record = Record {
        realm: crate::dht::key::RealmId::named("default"),
        space: space::ANY.to_owned(),
        name: b"long".to_vec(),
        author: key.node_id(),
        sequence: 1,
        expires_at: Duration::from_secs(1_800_000_000),
        value: Bytes::from(vec![7; 65_000]),
    };
    let store =
        KademliaRpc::Store { record: record.sign(&key).unwrap(), condition: RecordCondition::Any };
    post.send(&to, unsent.parcel(vec![store; 3]));
    served(&two, 3).await;
    assert_eq!(unsent.count(), 0);
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frame_sender_reports_each_unsent_frame_once() {
    let (one, two) = pair().await;
    let (post, unsent) = (post_of(&one), Unsent::default());
    for number in 0..3 {
        let to = if number == 0 { Contact::new(node(0), []) } else { nowhere(node(number)) };
        post.send(&to, unsent.parcel(vec![KademliaRpc::Ping]));
        post.send(&to, unsent.parcel(vec![KademliaRpc::Ping]));
    }
    while unsent.count() < 6 {
        tokio::task::yield_now().await;
    }
    assert!(post.waiting.lock().is_empty());
    one.root.stop().await;
    two.root.stop().await;
    assert_eq!(unsent.count(), 6);
}

#[tokio::test(start_paused = true)]
async fn reported_peers_take_at_most_half_of_dials() {
    let (post, unsent) = (FrameSender::new(pool(node(0), &Counts::default())), Unsent::default());
    for number in 1..=u32::try_from(DIALS_MAX).unwrap() {
        post.send(&nowhere(node(number)), unsent.parcel(vec![KademliaRpc::Ping]));
    }
    assert_eq!(unsent.count(), DIALS_MAX - UNVERIFIED_DIALS_MAX);
    post.pool().introduce(node(1_000), nowhere(node(1_000)).addresses);
    post.send(&nowhere(node(1_000)), unsent.parcel(vec![KademliaRpc::Ping]));
    assert_eq!(unsent.count(), DIALS_MAX - UNVERIFIED_DIALS_MAX, "another peer is dialled");
}

#[tokio::test(start_paused = true)]
async fn frame_sender_limits_frames_per_peer_and_number_of_peers() {
    // The policy is not running, so no dial ends before its timeout.
    let (post, unsent) = (FrameSender::new(pool(node(0), &Counts::default())), Unsent::default());
    for _ in 0..WAITING_MAX {
        post.send(&nowhere(node(1)), unsent.parcel(vec![KademliaRpc::Ping]));
    }
    assert_eq!(unsent.count(), 0);
    post.send(&nowhere(node(1)), unsent.parcel(vec![KademliaRpc::Ping]));
    assert_eq!(unsent.count(), 1, "its queue is full");
    for number in 2..=u32::try_from(DIALS_MAX).unwrap() {
        post.pool().introduce(node(number), nowhere(node(number)).addresses);
        post.send(&nowhere(node(number)), unsent.parcel(vec![KademliaRpc::Ping]));
    }
    assert_eq!(unsent.count(), 1);
    post.send(&nowhere(node(1_000)), unsent.parcel(vec![KademliaRpc::Ping]));
    assert_eq!(unsent.count(), 2, "as many are dialled as may be");
    while !post.waiting.lock().is_empty() {
        tokio::task::yield_now().await;
        tokio::time::advance(Duration::from_millis(100)).await;
    }
    let all = 1 + 1 + WAITING_MAX + DIALS_MAX - 1;
    while unsent.count() < all {
        tokio::task::yield_now().await;
    }
    assert_eq!(unsent.count(), all);
    // The queue accepts frames again.
    post.send(&nowhere(node(1_000)), unsent.parcel(vec![KademliaRpc::Ping]));
    assert_eq!((post.waiting.lock().len(), unsent.count()), (1, all));
}

#[tokio::test]
async fn long_frame_is_reported_unsent_on_closed_connection() {
    let node = lone_node().await;
    let (mut peer, link) = linked(&node, 2).await;
    let in_flight = link.acquire().unwrap();
    link.close_as_lost();
    peer.closed().await;
    let (report, reported) = tokio::sync::oneshot::channel();
    let (body, unsent) = (vec![0; 100_000].into(), Box::new(move || report.send(()).unwrap()));
    let frame = OutgoingFrame { lane: Lane::Rpc, kind: REQUEST, id: 3, body, unsent };
    assert_eq!(format!("{frame:?}"), format!("OutgoingFrame {{ kind: {REQUEST:?}, id: 3 }}"));
    frame.send_on(in_flight, &post_of(&node).long_bodies);
    assert_eq!(reported.await, Ok(()));
    node.root.stop().await;
}
