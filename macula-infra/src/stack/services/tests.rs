//! Effects of membership events on the other services.

use macula_core::supervision::{Supervisor, TreeOptions};
use macula_core::wire::MessageKind;
use macula_infra_discovery::membership::event::{DepartureKind, Event};
use macula_infra_transport::EmptyBody;
use macula_infra_transport::harness::{
    BarePeer, authority, credentials, frame_of, framed, node_id,
};
use macula_infra_transport::lane::Lane;

use super::on_members;
use crate::stack::{Config, spec};

const RESERVE: MessageKind = MessageKind(0x60);
const CARRY: MessageKind = MessageKind(0x63);
const CARRIED: MessageKind = MessageKind(0x64);

#[tokio::test]
async fn relay_forwards_to_restarted_node_after_late_departure_of_earlier_incarnation() {
    let mut config = Config::new(credentials(&authority(), 1), 1);
    config.discovery.relay.gives.serve = true;
    let (spec, infra) = spec(config).unwrap();
    let root =
        Supervisor::new("root").unwrap().child(spec).start(TreeOptions::default()).await.unwrap();
    let (mesh, node) = (infra.mesh, node_id(2));
    let mut restarted = BarePeer::dial(2, 2, mesh.listening()[0]).await;
    restarted.send(RESERVE, &EmptyBody {}).await;
    let mut lane = restarted.lane(Lane::Relay).await;
    mesh.connect(node).await.unwrap();

    let datagram = |seed| [&node_id(seed).as_bytes()[..], b"\0\x02\0\x01packet"].concat();
    for (seed, how) in [(3, DepartureKind::Crashed), (4, DepartureKind::Left)] {
        on_members(&mesh)(&Event::Gone { node, life: 1, how }, None);
        assert_eq!(mesh.relay().carried().reservations, 1, "{how:?}");
        let mut sender = BarePeer::dial(seed, 1, mesh.listening()[0]).await;
        sender.write(framed(&[], CARRY, &datagram(2))).await;
        assert_eq!(frame_of(&mut lane, CARRIED).await.body, datagram(seed));
    }
    root.stop().await;
}
