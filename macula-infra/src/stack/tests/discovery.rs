//! Nodes that know one address find one another, and what is put.

mod peers;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::{Keypair, Validity, self_signed};
use macula_core::network::{AnnouncedProvider, NameStore, NameStoreError};
use macula_core::path::ChildId;
use macula_infra_discovery::bootstrap::{self, Seed};
use macula_infra_discovery::dht::proto::lookup::DhtStopReason;
use macula_infra_discovery::dht::proto::node::{self as dht, Quorum};
use macula_infra_discovery::dht::validation::space;
use macula_infra_discovery::membership::Event;
use macula_infra_transport::tls::{Credentials, Enforcement, KeyAndChain, Trust};

use super::super::{Config, Discovery};
use super::{Node, authority, credentials, node_of, node_with, transport};

/// Interval at which a test looks for a state.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Far longer than anything takes.
pub(super) const WITHIN: Duration = Duration::from_secs(30);

pub(super) async fn joined(seed: u8, through: Option<&Node>) -> Node {
    joined_with(seed, through, dht::Config::default()).await
}

/// Returns the settings with which a node joins through another one.
pub(super) fn joining(through: Option<&Node>) -> Discovery {
    let seeds = through.and_then(|other| other.infra.mesh.listening().first().copied());
    let seeds = seeds.into_iter().map(Seed::Address).collect();
    let bootstrap = bootstrap::Config { seeds, ..bootstrap::Config::default() };
    Discovery { bootstrap, ..Discovery::default() }
}

async fn joined_with(seed: u8, through: Option<&Node>, dht: dht::Config) -> Node {
    let discovery = Discovery { dht, ..joining(through) };
    node_of(Config { discovery, ..Config::new(credentials(&authority(), seed), 1) }).await
}

/// Waits until a node has this many others as members.
pub(super) async fn has_members(node: &Node, count: usize) {
    let membership = node.infra.mesh.membership();
    let mut events = membership.events();
    let waiting = async {
        while membership.members().len() != count {
            events.recv().await.unwrap();
        }
    };
    assert!(tokio::time::timeout(WITHIN, waiting).await.is_ok(), "{:?}", membership.members());
}

/// Waits until a node's lookups find this many others.
pub(super) async fn finds(node: &Node, count: usize) {
    let dht = node.infra.mesh.dht();
    let key = dht.key(space::ANY, b"anything");
    let waiting =
        async { while !dht.lookup(key).await.is_ok_and(|found| found.closest.len() == count) {} };
    assert!(tokio::time::timeout(WITHIN, waiting).await.is_ok(), "{:?}", dht.stats());
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_one_seed_finds_all_members() {
    let one = joined(1, None).await;
    let two = joined(2, Some(&one)).await;
    let three = joined(3, Some(&one)).await;
    for node in [&one, &two, &three] {
        has_members(node, 2).await;
        finds(node, 2).await;
    }
    let dht = two.infra.mesh.dht();
    let (name, ttl) = ((space::ANY, &b"greeting"[..]), Duration::from_secs(60));
    let put = dht.entry(name.0, name.1).ttl(ttl).quorum(Quorum::All).put(Bytes::from("hello"));
    let (sequence, stored) = put.await.unwrap();
    assert_eq!((sequence, stored.kept, stored.wanted), (1, 3, 3), "{stored:?}");
    // The node through which the others joined stops without notice.
    let gone = one.infra.mesh.node();
    one.root.stop().await;
    has_members(&two, 1).await;
    has_members(&three, 1).await;
    assert!(!three.infra.mesh.membership().is_member(gone));
    let got = three.infra.mesh.dht().entry(name.0, name.1).fresh().get().await.unwrap();
    assert_eq!(got.record.unwrap().record().value, Bytes::from("hello"));
    assert_eq!((got.agreed, got.answered), (2, 2));
    two.root.stop().await;
    three.root.stop().await;
}

/// A member that left while the membership actor restarted is reported as gone. No event is
/// reported for the others.
#[tokio::test(flavor = "multi_thread")]
async fn membership_restart_reports_departed_member_and_no_duplicate_joins() {
    let one = joined(1, None).await;
    let two = joined(2, Some(&one)).await;
    let three = joined(3, Some(&one)).await;
    has_members(&one, 2).await;
    let (stays, goes) = (two.infra.mesh.node(), three.infra.mesh.node());
    let mut events = one.infra.mesh.membership().events();
    let actor = &one.infra.membership;
    let incarnation = actor.incarnation();
    actor.actor_ref().unwrap().kill();
    three.root.stop().await;
    actor.wait_restarted(incarnation).await;
    let mut told = Vec::new();
    let gone = async {
        while !told.iter().any(|event| matches!(event, Event::Gone { .. })) {
            told.push(events.recv().await.unwrap());
        }
    };
    tokio::time::timeout(WITHIN, gone).await.expect("it is gone");
    let is_arrival =
        |event: &&Event| matches!(event, Event::Joined { .. } | Event::Returned { .. });
    assert_eq!(told.iter().find(is_arrival), None, "{told:?}");
    assert_eq!(told.last().map(Event::node), Some(goes), "{told:?}");
    assert!(one.infra.mesh.membership().is_member(stays));
    for node in [one, two] {
        node.root.stop().await;
    }
}

/// A node with members keeps dialling the seeds that have not answered. When one answers, two
/// separate meshes merge.
#[tokio::test(flavor = "multi_thread")]
async fn separate_meshes_merge_through_seed() {
    let free = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let later = free.local_addr().unwrap();
    let one = joined(1, None).await;
    let seeds = [one.infra.mesh.listening()[0], later].map(Seed::Address).to_vec();
    let retry_max = Duration::from_millis(200);
    let bootstrap =
        bootstrap::Config { seeds, retry_max, retry_initial: retry_max, nameserver: None };
    let discovery = Discovery { bootstrap, ..Discovery::default() };
    let two = node_of(Config { discovery, ..Config::new(credentials(&authority(), 2), 1) }).await;
    has_members(&two, 1).await;
    drop(free);
    let transport = transport::Config { listen: vec![later], ..transport::Config::default() };
    let three = node_with(&authority(), 3, transport).await;
    for node in [&one, &two, &three] {
        has_members(node, 2).await;
    }
    for node in [one, two, three] {
        node.root.stop().await;
    }
}

/// With trust by node id, a dialler has to know the id of its peer. The seed provides it.
#[tokio::test(flavor = "multi_thread")]
async fn seed_with_node_id_works_with_node_id_trust() {
    let ids = [1, 2].map(|seed| Keypair::from_seed([seed; 32]).node_id());
    let known = |seed: u8, seeds: Vec<Seed>| {
        let key = Keypair::from_seed([seed; 32]);
        let valid = Validity::from_now(super::NOW, Duration::from_secs(3_600));
        let showing = KeyAndChain { chain: vec![self_signed(&key, valid).unwrap()], key };
        let trust = Trust::NodeId { allow: BTreeSet::from(ids), token: None };
        let credentials =
            Credentials::new(&showing, trust, Enforcement::Enforce, || super::NOW).unwrap();
        let bootstrap = bootstrap::Config { seeds, ..bootstrap::Config::default() };
        let discovery = Discovery { bootstrap, ..Discovery::default() };
        node_of(Config { discovery, ..Config::new(credentials, 1) })
    };
    let one = known(1, Vec::new()).await;
    let place = Box::new(Seed::Address(one.infra.mesh.listening()[0]));
    let two = known(2, vec![Seed::Node { node: one.infra.mesh.node(), place }]).await;
    has_members(&two, 1).await;
    finds(&two, 1).await;
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dht_implements_name_store() {
    let one = joined(1, None).await;
    let two = joined(2, Some(&one)).await;
    finds(&one, 1).await;
    finds(&two, 1).await;
    let [here, there]: [&dyn NameStore; 2] = [one.infra.mesh.dht(), two.infra.mesh.dht()];
    assert_eq!(there.get("leader").await, Ok(None));
    assert_eq!(here.put("leader", Bytes::from("one"), Some(0)).await, Ok(1));
    let entry = there.get("leader").await.unwrap().unwrap();
    assert_eq!((entry.value, entry.sequence, entry.agreed), (Bytes::from("one"), 1, 2));
    assert_eq!(entry.author, one.infra.mesh.node());
    let late = there.put("leader", Bytes::from("two"), Some(0)).await;
    assert_eq!(late, Err(NameStoreError::Conflict { sequence: 1 }));
    assert_eq!(there.put("leader", Bytes::from("two"), Some(1)).await, Ok(2));
    let long = here.put("leader", Bytes::from(vec![0; 70_000]), None).await;
    assert!(matches!(long, Err(NameStoreError::Refused(_))), "{long:?}");
    here.announce("scoreboard", Bytes::from("v1")).await.unwrap();
    let found = there.find("scoreboard", 5).await.unwrap();
    let provider = AnnouncedProvider { node: one.infra.mesh.node(), metadata: Bytes::from("v1") };
    assert_eq!(found, [provider]);
    here.withdraw("scoreboard").await.unwrap();
    assert_eq!(there.find("scoreboard", 5).await, Ok(Vec::new()));
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_connection_ends_pending_dht_requests() {
    // So patient that only the loss of the connection can end a request before its deadline.
    let minute = Duration::from_secs(60);
    let mut patient = dht::Config::default();
    (patient.requests.timeout_min, patient.requests.timeout_max) = (minute, minute);
    patient.requests.timeout_initial = minute;
    let one = joined_with(1, None, patient).await;
    let two = joined(2, Some(&one)).await;
    finds(&one, 1).await;
    // Requests to its DHT now get no response, although the connection works.
    two.infra.services.terminate_child(ChildId::new("dht").unwrap()).await.unwrap();
    let dht = one.infra.mesh.dht().clone();
    let key = dht.key(space::ANY, b"anything");
    let asking = tokio::spawn(async move { dht.lookup(key).await });
    while !asking.is_finished() {
        if one.infra.mesh.dht().stats().requests.pending > 0 {
            one.infra.mesh.links().iter().for_each(|link| link.kill());
        }
        tokio::task::yield_now().await;
    }
    let found = asking.await.unwrap().unwrap();
    assert_eq!((found.failed, found.end), (1, DhtStopReason::Exhausted), "{found:?}");
    one.root.stop().await;
    two.root.stop().await;
}
