//! Requests to a relay, and its responses, over real connections.

use macula_core::driver::InputQueue;
use macula_infra_peers::harness::linked;
use macula_infra_transport::harness::{BarePeer, message_of};
use macula_infra_transport::{UNSUPPORTED, Unsupported};

use super::*;
use crate::relay::RelayInternals as _;
use crate::relay::server::{Config, GRACE, ReservationTable};
use crate::relay::wire::Reserve;
use crate::tests::lone_node;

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
