//! Rounds of nodes that run in one process.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use macula_core::identity::{Keypair, NodeId};
use macula_core::random::SeededRng;
use macula_infra_peers::harness::{Counts, PoolNode, pool};
use macula_infra_peers::pool::{ConnectError, Pool};
use macula_infra_transport::harness::{authority, credentials};
use parking_lot::Mutex;
use simple_dns::TYPE;
use test_needs::needs;
use tokio::task::JoinSet;

use super::super::dns::tests::{ipv4, name_server, srv};
use super::super::{Config, Seed};
use super::{BootstrapParts, DiscoveryRound, NODES_MAX, SeedState, dial, dial_in_order};
use crate::membership::{self, Membership, MembershipInternals as _};

/// Creates the parts of a node that never gets a member, since its membership has no actor.
fn parts(node: &PoolNode, config: Config) -> BootstrapParts {
    let credentials = credentials(&authority(), 1);
    let membership = Membership::new(credentials, Vec::new(), &membership::Config::default());
    let pool = node.pool.clone();
    BootstrapParts { config, pool, membership, own: node.listening() }
}

fn node_id(seed: u8) -> NodeId {
    Keypair::from_seed([seed; 32]).node_id()
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// Returns a pool without an endpoint or a policy. Each dial fails and sends no packet.
fn stopped_pool() -> Pool {
    pool(node_id(1), &Counts::default())
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_backs_off_when_connected_seed_does_not_become_member() {
    let (one, two) = (PoolNode::start(1).await, PoolNode::start(2).await);
    let address = two.listening()[0];
    let config = Config { seeds: vec![Seed::Address(address)], ..Config::default() };
    let parts = parts(&one, config);
    let (known, mut failures) = (Mutex::<SeedState>::default(), 0);
    let mut waits = Vec::new();
    for _ in 0..8 {
        known.lock().nodes.clear();
        failures = parts.round(failures, &known, SeededRng::from_seed(1)).await;
        assert_eq!(known.lock().nodes.get(&address), Some(&two.pool.node()));
        waits.push(parts.wait(failures, 0.0));
    }
    assert_eq!(waits, [1, 2, 4, 8, 16, 30, 30, 30].map(Duration::from_secs));
    one.root.stop().await;
    two.root.stop().await;
}

#[needs(slow_tier)]
#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_dials_service_hosts_by_priority() {
    let (one, two) = (PoolNode::start(1).await, PoolNode::start(2).await);
    let three = PoolNode::start(3).await;
    let port = |node: &PoolNode| node.listening()[0].port();
    // The first host is silent, and the last one is not needed.
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let first = silent.local_addr().unwrap().port();
    let ports = [(1, first), (2, port(&two)), (3, port(&three))];
    let records = move |name: &str, of: TYPE| match (name, of) {
        ("_m._udp.example.org", TYPE::SRV) => {
            ports.map(|(priority, port)| srv(priority, port, "host.example.org")).to_vec()
        }
        ("host.example.org", TYPE::A) => vec![ipv4(Ipv4Addr::LOCALHOST)],
        _ => Vec::new(),
    };
    let nameserver = Some(name_server(records, 1).await);
    let seeds = vec!["_m._udp.example.org".parse().unwrap()];
    let parts = parts(&one, Config { seeds, nameserver, ..Config::default() });
    let known = Mutex::<SeedState>::default();
    parts.round(0, &known, SeededRng::from_seed(1)).await;
    let met: Vec<NodeId> = known.lock().nodes.values().copied().collect();
    assert_eq!(met, [two.pool.node()]);
    for node in [one, two, three] {
        node.root.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_dials_seed_during_lookup_of_another_seed() {
    let (one, two) = (PoolNode::start(1).await, PoolNode::start(2).await);
    let address = two.listening()[0];
    let nameserver = Some(name_server(|_, _| Vec::new(), u32::MAX).await);
    let seeds = vec!["silent.example.org:1".parse().unwrap(), Seed::Address(address)];
    let parts = parts(&one, Config { seeds, nameserver, ..Config::default() });
    let known = Mutex::<SeedState>::default();
    let met = async {
        while known.lock().nodes.is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        _ = parts.round(0, &known, SeededRng::from_seed(1)) => panic!("the name has been given up"),
        () = met => {}
    }
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn service_dial_reports_each_host_when_all_fail() {
    let [first, second, third] = [1, 2, 3].map(loopback);
    let dialled = dial_in_order(stopped_pool(), vec![vec![first, second], vec![third]]).await;
    let failed: Vec<_> = dialled.iter().map(|(address, node)| (*address, node.is_err())).collect();
    assert_eq!(failed, [(first, true), (second, true), (third, true)]);
}

#[tokio::test(start_paused = true)]
async fn seed_dial_with_node_id_reports_error_of_pool() {
    let (address, dialled) = dial(&stopped_pool(), loopback(1), Some(node_id(2))).await;
    let error = dialled.unwrap_err();
    let expected = ConnectError::NotReady("the connection pool is restarting");
    assert_eq!((address, error), (loopback(1), expected));
}

#[tokio::test(start_paused = true)]
async fn bootstrap_forgets_nodes_of_seed_addresses_at_limit() {
    let (one, other) = (PoolNode::start(1).await, node_id(2));
    let last = u16::try_from(NODES_MAX).unwrap();
    let nodes = (1..last).map(|port| (loopback(port), other)).collect();
    let known = Mutex::new(SeedState { nodes, ..SeedState::default() });
    let parts = parts(&one, Config::default());
    let mut round = DiscoveryRound {
        parts: &parts,
        seeds: &known,
        has_members: false,
        targets: BTreeSet::new(),
        own: 0,
        dials: JoinSet::new(),
        has_joined: false,
    };
    round.on_dialled((loopback(last), Ok(other)));
    assert_eq!(known.lock().nodes.len(), NODES_MAX);
    round.on_dialled((loopback(last + 1), Ok(other)));
    assert_eq!(known.lock().nodes, BTreeMap::from([(loopback(last + 1), other)]));
    one.root.stop().await;
}
