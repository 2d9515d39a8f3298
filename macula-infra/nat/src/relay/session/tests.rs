//! Requests to a relay, and its responses, over real connections.

use std::collections::BTreeSet;

use macula_core::driver::InputQueue;
use macula_infra_peers::harness::linked;
use macula_infra_transport::harness::{BarePeer, completes, message_of, node_id};
use macula_infra_transport::{EmptyBody, UNSUPPORTED, Unsupported};

use super::*;
use crate::relay::RelayInternals as _;
use crate::relay::server::{Config, GRACE, ReservationTable};
use crate::relay::wire::Reserve;
use crate::tests::lone_node;

const RELAYING: MessageKind = MessageKind(0x74);

#[tokio::test]
async fn reservation_is_denied_by_node_that_is_no_relay() {
    let (node, relay) = lone_node().await;
    let (mut peer, _link) = linked(&node, 2).await;
    peer.send(RESERVE, &Reserve {}).await;
    let Denied { reason } = message_of(&mut peer.lane(Lane::Relay).await, DENIED).await;
    assert_eq!(reason, ReservationRefused::Off);
    assert_eq!(format!("{relay:?}"), "Relay { relays: 0, .. }");
    node.root.stop().await;
}

#[tokio::test]
async fn reservation_manager_learns_only_of_unsupported_reservation() {
    let ((node, relay), inbox) = (lone_node().await, InputQueue::new(8));
    let (mut peer, _link) = linked(&node, 2).await;
    let _attached = relay.0.actor.attach(&inbox);
    for (kind, inputs) in [(REACHED, 0), (RESERVE, 1)] {
        peer.send(UNSUPPORTED, &Unsupported { kind: kind.0 }).await;
        peer.ping().await;
        assert_eq!(inbox.len(), inputs);
    }
    node.root.stop().await;
}

#[tokio::test]
async fn reservation_of_restarted_node_does_not_lapse_with_earlier_incarnation() {
    let (node, relay) = lone_node().await;
    let (_peer, earlier) = linked(&node, 2).await;
    *relay.0.reservations.lock() =
        ReservationTable::new(Config { serve: true, ..Config::default() });
    let mut restarted = BarePeer::dial(2, 2, node.listening()[0]).await;
    restarted.send(RESERVE, &Reserve {}).await;
    restarted.ping().await;
    node.one_link().await;

    earlier.session::<RelayConnection>(FIRST_KIND).unwrap().closed(&earlier, &Closed::Silent);
    relay.gone(earlier.node());
    relay.0.reservations.lock().expire(TokioClock.now() + GRACE * 2);
    assert_eq!(relay.carried().reservations, 1);
    node.root.stop().await;
}

#[tokio::test]
async fn notices_of_unforwarded_datagrams_are_limited() {
    let (node, _relay) = lone_node().await;
    let (mut peer, link) = linked(&node, 2).await;
    let session = link.session::<RelayConnection>(FIRST_KIND).unwrap();
    let datagram = Bytes::from([node_id(3).as_bytes().as_slice(), &[0, 2, 0, 1, 9]].concat());

    // The budget does not refill while the clock stands.
    tokio::time::pause();
    (0..100).for_each(|_| session.forward(&link, &datagram));
    tokio::time::resume();

    // The denial follows all notices on their lane.
    peer.send(RESERVE, &Reserve {}).await;
    let mut lane = peer.lane(Lane::Relay).await;
    let mut notices = 0;
    while completes(lane.next()).await.unwrap().unwrap().kind == UNCARRIED {
        notices += 1;
    }
    assert_eq!(notices, NOTICES.burst);
    node.root.stop().await;
}

#[tokio::test]
async fn relay_is_avoided_after_a_refusal_unless_a_quota_was_the_cause() {
    let (node, relay) = lone_node().await;
    let (_peer, link) = linked(&node, 2).await;
    let session = link.session::<RelayConnection>(FIRST_KIND).unwrap();
    let (now, target) = (TokioClock.now(), node_id(3));
    relay.0.routes.lock().resolved(now, target, &[link.node()]);

    for (reason, relays) in [(ForwardError::Quota, 1), (ForwardError::Absent, 0)] {
        session.not_forwarded(link.node(), Uncarried { node: target, reason });

        let route = relay.0.routes.lock().way(now, target, &BTreeSet::new());
        assert_eq!(route.over.len(), relays, "{reason:?}");
    }
    node.root.stop().await;
}

#[tokio::test]
async fn reservation_manager_learns_of_relay_once_for_each_connection() {
    let ((node, relay), inbox) = (lone_node().await, InputQueue::new(8));
    let (mut peer, _link) = linked(&node, 2).await;
    let _attached = relay.0.actor.attach(&inbox);
    for _ in 0..2 {
        peer.send(RELAYING, &EmptyBody {}).await;
        peer.ping().await;
        assert_eq!(inbox.len(), 1);
    }
    node.root.stop().await;
}

#[tokio::test]
async fn relay_session_reports_unknown_kind_as_unsupported() {
    let (node, _relay) = lone_node().await;
    let (mut peer, link) = linked(&node, 2).await;
    let session = link.session::<RelayConnection>(FIRST_KIND).unwrap();
    let unknown = MessageKind(FIRST_KIND + 15);

    let frame = Frame { kind: unknown, flags: HeaderFlags::default(), id: 7, body: Bytes::new() };
    session.frame(&link, Lane::Relay, frame);

    let notice: Unsupported = message_of(&mut peer.control, UNSUPPORTED).await;
    assert_eq!(notice.kind, unknown.0);
    node.root.stop().await;
}
