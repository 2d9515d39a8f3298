//! Members that restart, or send frames that this release cannot use.

use bytes::Bytes;
use macula_core::path::ChildId;
use macula_core::settings::MINUTE;
use macula_core::wire::{MessageKind, to_body};
use macula_infra_discovery::dht::proto::lookup::DhtStopReason;
use macula_infra_discovery::dht::proto::node::{self as dht, Quorum};
use macula_infra_discovery::dht::proto::records::RecordCondition;
use macula_infra_discovery::dht::validation::space;
use macula_infra_discovery::membership::MembershipInternals as _;
use macula_infra_discovery::membership::event::{DepartureKind, Event};
use macula_infra_peers::outbound::{FrameSender, OutgoingFrame};
use macula_infra_transport::contact::Contact;
use macula_infra_transport::lane::Lane;
use macula_infra_transport::{UNSUPPORTED, Unsupported};

use super::super::{Node, authority, credentials, node_of, one_link};
use super::{POLL_INTERVAL, WITHIN, finds, has_members, joined, joined_with};
use crate::stack::Config;
use crate::stack::services::on_members;

const MEMBERSHIP: u8 = 0x20;
const DHT: u8 = 0x30;
const PUBSUB: u8 = 0x50;

async fn until(what: &str, is_reached: impl Fn() -> bool) {
    let waiting = async {
        while !is_reached() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    assert!(tokio::time::timeout(WITHIN, waiting).await.is_ok(), "not reached: {what}");
}

fn send(from: &Node, to: &Node, kind: u8, id: u64, body: Bytes) {
    let frame = OutgoingFrame {
        lane: Lane::Control,
        kind: MessageKind(kind),
        id,
        body,
        content: None,
        unsent: Box::new(|| {}),
    };
    let frames = FrameSender::new(from.infra.mesh.calling.pool.clone());
    frames.send(&Contact::new(to.infra.mesh.node(), []), frame);
}

#[tokio::test(flavor = "multi_thread")]
async fn dht_finds_restarted_node_after_late_departure_of_earlier_incarnation() {
    let one = joined(1, None).await;
    let two = joined(2, Some(&one)).await;
    let (mesh, service) = (&one.infra.mesh, ChildId::new("membership").unwrap());
    has_members(&one, 1).await;
    let put = mesh
        .dht()
        .entry(space::ANY, "a")
        .ttl(MINUTE)
        .condition(RecordCondition::Absent)
        .quorum(Quorum::One)
        .put(Bytes::new());
    put.await.unwrap();
    // The DHT meets the second incarnation while the membership still lists the first.
    one.infra.services.terminate_child(service.clone()).await.unwrap();
    two.root.stop().await;
    let two = node_of(Config::new(credentials(&authority(), 2), 2)).await;
    two.infra.mesh.membership().join(vec![Contact::new(mesh.node(), mesh.listening())]);
    until("the handoff", || two.infra.mesh.dht().stats().records > 0).await;
    assert_eq!(mesh.membership().members()[0].life, 1);
    let departure = mesh.membership().departure(two.infra.mesh.node(), 1);
    one.infra.services.restart_child(service).await.unwrap();
    until("the departure", || departure.is_cancelled()).await;
    finds(&one, 1).await;
    let gone = Event::Gone { node: two.infra.mesh.node(), life: 1, how: DepartureKind::Crashed };
    on_members(mesh)(&gone, None);
    let found = mesh.dht().lookup(mesh.dht().key(space::ANY, b"a")).await.unwrap();
    assert_eq!(found.closest.len(), 1);
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn services_count_malformed_frames_and_keep_connection_after_unknown_ones() {
    let one = joined(1, None).await;
    let two = joined(2, Some(&one)).await;
    has_members(&one, 1).await;
    finds(&two, 1).await;
    one_link(&one).await;
    let (mesh, invalid) = (&one.infra.mesh, Bytes::from_static(&[0xc1]));
    let link = mesh.links().remove(0);
    for kind in [PUBSUB, DHT, MEMBERSHIP] {
        send(&two, &one, kind + 15, 0, vec![0; link.limits().frame_len_max].into());
        send(&two, &one, kind + 15, 0, invalid.clone());
        send(&two, &one, kind, 0, invalid.clone());
    }
    until("the DHT's count", || mesh.dht().stats().blamed == 1).await;
    until("the membership's count", || mesh.membership().refused().malformed == 1).await;
    finds(&two, 1).await;
    assert_eq!(format!("{:?}", mesh.membership()), "Membership { members: 1 }");
    until("the rate limit", || {
        send(&two, &one, MEMBERSHIP, 0, vec![0xc1; 30_000].into());
        mesh.membership().refused().flood > 0
    })
    .await;
    assert!(link.ended().is_none(), "{:?}", link.ended());
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dht_request_fails_without_timeout_when_peer_does_not_support_it() {
    let mut patient = dht::Config::default();
    (patient.requests.timeout_min, patient.requests.timeout_max) = (MINUTE, MINUTE);
    patient.requests.timeout_initial = MINUTE;
    let one = joined_with(1, None, patient).await;
    let two = joined(2, Some(&one)).await;
    finds(&one, 1).await;
    two.infra.services.terminate_child(ChildId::new("dht").unwrap()).await.unwrap();
    let dht = one.infra.mesh.dht().clone();
    let lookup = tokio::spawn(async move { dht.lookup(dht.key(space::ANY, b"a")).await });
    let body = to_body(&Unsupported { kind: DHT }, 64).unwrap();
    until("the end of the lookup", || {
        for id in 0..=one.infra.mesh.dht().stats().requests.requests {
            send(&two, &one, UNSUPPORTED.0, id, body.clone());
        }
        lookup.is_finished()
    })
    .await;
    let found = lookup.await.unwrap().unwrap();
    assert_eq!((found.failed, found.end), (1, DhtStopReason::Exhausted), "{found:?}");
    one.root.stop().await;
    two.root.stop().await;
}
