//! Rules for voters, relays, and for what nodes store in the DHT.

use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::AnnouncedProvider;
use macula_infra_discovery::dht::proto::node::{DhtStoreStatus, Quorum};
use macula_infra_discovery::dht::validation::space;
use macula_infra_discovery::dht::wire::DhtRejectReason;
use macula_infra_nat::relay;
use macula_infra_peers::access::{Action, ProtectedResource, RuleEffect, RuleSet};
use macula_infra_peers::entitlement::may_provide;
use macula_infra_transport as transport;

use super::super::discovery::{WITHIN, finds, has_members, joining};
use super::super::{Node, authority, credentials_with, node_of};
use super::{refused, rule, ruled, stop};
use crate::stack::Config;

const TTL: Duration = Duration::from_secs(60);

/// Rules by which an action under a name takes a role.
fn reserved(action: Action, role: &str, name: &str) -> RuleSet {
    let rules = vec![
        rule(RuleEffect::Allow, action, &[role], name),
        rule(RuleEffect::Deny, action, &[], name),
    ];
    RuleSet { default: RuleEffect::Allow, rules }
}

async fn meet(nodes: [&Node; 3]) {
    for node in nodes {
        has_members(node, 2).await;
        finds(node, 2).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_returns_only_voters_that_may_advertise() {
    let rules = reserved(Action::Advertise, "voter", "macula.consensus");
    let voter = ruled(1, &["voter"], None, RuleSet::default()).await;
    let other = ruled(2, &[], Some(&voter), RuleSet::default()).await;
    let client = ruled(3, &[], Some(&voter), rules).await;
    meet([&voter, &other, &client]).await;
    let name = "macula/consensus";
    for node in [&voter, &other] {
        node.infra.mesh.directory().announce(name, Bytes::new()).await.unwrap();
    }
    let announced = AnnouncedProvider { node: voter.infra.mesh.node(), metadata: Bytes::new() };
    assert_eq!(client.infra.mesh.directory().find(name, 16).await, Ok(vec![announced]));
    assert_eq!(other.infra.mesh.directory().find(name, 16).await.unwrap().len(), 2);
    // Further searches add no further entry to the audit.
    client.infra.mesh.directory().find(name, 16).await.unwrap();
    assert_eq!(refused(&client, Some(&other), "advertise"), ["denied by rule 2"]);
    let own = client.infra.mesh.directory().announce(name, Bytes::new()).await;
    assert!(own.is_err(), "{own:?}");
    stop([voter, other, client]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_role_cannot_replace_record_under_reserved_name() {
    let rules = reserved(Action::Store, "bank", "bank.**");
    let bank = ruled(1, &["bank"], None, rules.clone()).await;
    let thief = ruled(2, &[], Some(&bank), RuleSet::default()).await;
    let client = ruled(3, &[], Some(&bank), rules).await;
    meet([&bank, &thief, &client]).await;
    let put = |node: &Node, value: &'static str| {
        let dht = node.infra.mesh.dht().clone();
        let (value, quorum) = (Bytes::from_static(value.as_bytes()), Quorum::Majority);
        async move { dht.entry(space::ANY, "bank.rates").ttl(TTL).quorum(quorum).put(value).await }
    };
    assert!(put(&bank, "2 %").await.unwrap().1.is_reached());
    let (_, stolen) = put(&thief, "9 %").await.unwrap();
    let is_forbidden = |(_, status): &&(NodeId, DhtStoreStatus)| {
        matches!(status, DhtStoreStatus::Refused(DhtRejectReason::Forbidden { .. }))
    };
    assert_eq!(stolen.nodes.iter().filter(is_forbidden).count(), 2, "{stolen:?}");
    let got = client.infra.mesh.dht().entry(space::ANY, "bank.rates").fresh().get().await.unwrap();
    assert_eq!(got.record.unwrap().record().value, "2 %");
    assert!(!refused(&client, Some(&thief), "store").is_empty());
    assert!(put(&client, "0 %").await.is_err(), "its own rules forbid it");
    stop([bank, thief, client]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_reserves_only_at_relays_that_may_advertise() {
    let start = async |seed, roles: &[&str], through: Option<&Node>, access, serves: bool| {
        let mut discovery = joining(through);
        discovery.relay = relay::Config { places: 2, ..relay::Config::default() };
        discovery.relay.gives.serve = serves;
        let mut transport = transport::Config::default();
        if !serves {
            transport.listen.clear();
        }
        let credentials = credentials_with(&authority(), seed, roles);
        node_of(Config { discovery, transport, access, ..Config::new(credentials, 1) }).await
    };
    let good = start(1, &["relay"], None, RuleSet::default(), true).await;
    let other = start(2, &[], Some(&good), RuleSet::default(), true).await;
    let rules = reserved(Action::Advertise, "relay", "macula.relay");
    let hidden = start(3, &[], Some(&good), rules, false).await;
    let places = || hidden.infra.mesh.relay().places();
    let decided = async {
        while places().is_empty() || refused(&hidden, Some(&other), "advertise").is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WITHIN, decided).await.expect("it finds both");
    assert_eq!(places(), [good.infra.mesh.node()]);
    stop([good, other, hidden]).await;
}

#[tokio::test]
async fn provider_with_unknown_roles_is_dialled_for_its_entitlement() {
    let client =
        ruled(1, &[], None, reserved(Action::Advertise, "voter", "macula.consensus")).await;
    let (mesh, name) = (&client.infra.mesh, ProtectedResource::Path("macula/consensus"));
    let voter = ruled(2, &["voter"], None, RuleSet::default()).await;
    let is_entitled =
        || may_provide(mesh.access(), &mesh.calling.pool, voter.infra.mesh.node(), name);
    assert!(!is_entitled().await, "an unreachable node has proved no role");
    mesh.add_address(voter.infra.mesh.node(), voter.infra.mesh.listening());
    // On a slow machine, the handshake outlasts one check.
    let entitled = async {
        while !is_entitled().await {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WITHIN, entitled).await.unwrap();
    stop([client, voter]).await;
}
