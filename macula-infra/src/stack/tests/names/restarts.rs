//! A restarted provider can be in use before the crash of its earlier incarnation is reported.

use std::collections::BTreeSet;

use macula_infra_calls::names::Balance;
use macula_infra_discovery::membership::event::{DepartureKind, Event};

use super::super::discovery::{WITHIN, finds, has_members, joined, joining};
use super::super::{Ask, authority, credentials, node_of};
use super::{serve, stop};
use crate::stack::Config;
use crate::stack::services::on_members;

#[tokio::test]
async fn restarted_provider_stays_known_when_earlier_incarnation_is_reported_gone() {
    let caller = joined(1, None).await;
    let config = Config::new(credentials(&authority(), 2), 2);
    let restarted = node_of(Config { discovery: joining(Some(&caller)), ..config }).await;
    for node in [&caller, &restarted] {
        has_members(node, 1).await;
        finds(node, 1).await;
        node.infra.mesh.rpc().serve_actor("sum", &node.counter, Ask::Add).await.unwrap();
        serve(node, "sum").await.keep();
    }
    let (mesh, node) = (&caller.infra.mesh, restarted.infra.mesh.node());
    let actor = mesh.named::<u64, u64>("sum").balance(Balance::RoundRobin).timeout(WITHIN);
    let known = async |sum| {
        let providers = mesh.rpc().list_providers("sum").await.unwrap();
        assert_eq!([actor.call(&1).await, actor.call(&1).await], [Ok(sum), Ok(sum)]);
        assert_eq!(providers.len(), 2);
    };
    known(1).await;
    let report = |incarnation| {
        mesh.calling.pool.set_dead(BTreeSet::from([node]));
        on_members(mesh)(
            &Event::Gone { node, life: incarnation, how: DepartureKind::Crashed },
            None,
        );
    };
    report(1);
    known(2).await;
    report(2);
    assert!(mesh.names.cached_providers("sum").is_empty(), "a crashed provider is still cached");
    stop([caller, restarted]).await;
}
