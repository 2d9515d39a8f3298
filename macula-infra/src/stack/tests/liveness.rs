//! Members whose packets arrive, but no responses, and the connections of idle members.

use std::time::Duration;

use futures_util::future::join_all;
use macula_core::path::ChildId;
use macula_core::supervision::{Supervisor, TreeOptions};
use macula_infra_discovery::membership::Event;
use macula_infra_peers::pool;
use test_needs::needs;

use super::discovery::{POLL_INTERVAL, WITHIN, has_members, joined, joining};
use super::{Config, authority, credentials, spec};
use crate::mesh::Mesh;

#[needs(slow_tier)]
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

#[needs(slow_tier)]
#[tokio::test(flavor = "multi_thread")]
async fn idle_members_keep_connections_only_to_their_neighbours() {
    let first = joined(1, None).await;
    let mut nodes = Vec::new();
    // These serve no names. The wall clock of the tests stands still, so names are published again in each second.
    for seed in 2..=10 {
        let pool = pool::Config { idle_ttl: Duration::from_secs(1), ..pool::Config::default() };
        let config = Config::new(credentials(&authority(), seed), 1);
        let (spec, infra) =
            spec(Config { discovery: joining(Some(&first)), pool, ..config }).unwrap();
        let root = Supervisor::new("root").unwrap().child(spec);
        nodes.push((root.start(TreeOptions::default()).await.unwrap(), infra.mesh));
    }
    // A node cannot complete its join after its only seed has crashed.
    let all_joined = async {
        while nodes.iter().any(|(_, mesh)| mesh.membership().members().len() < 9) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(WITHIN, all_joined).await.expect("a node has not joined");
    first.root.stop().await;
    let is_settled = |mesh: &Mesh| {
        mesh.membership().members().len() == 8 && mesh.calling.pool.links().len() <= 6
    };
    let mut samples_in_a_row = 0;
    let settled = async {
        while samples_in_a_row < 500 {
            let has_settled = nodes.iter().all(|(_, mesh)| is_settled(mesh));
            samples_in_a_row = if has_settled { samples_in_a_row + 1 } else { 0 };
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(WITHIN, settled).await.expect("idle connections stay");
    join_all(nodes.iter().map(|(root, _)| root.stop())).await;
}
