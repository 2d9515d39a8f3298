//! Hosts whose link to the voters is full of calls, on a network in memory and in virtual time.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use macula_core::clock::{Clock as _, RuntimeClock, TokioClock};
use macula_core::identity::{Authority, Keypair, Validity};
use macula_infra::bootstrap::Seed;
use macula_infra::transport::tls::{
    Credentials, Enforcement, KeyAndChain, RealmAuthorities, Trust,
};
use macula_infra::transport::{MemoryNetwork, Sockets};
use macula_platform::consensus::ClusterRole;
use tokio::time::sleep;

use super::cart::{Add, Cart, carts};
use crate::{Config, Node};

/// Wall-clock time at the start, since the Unix epoch.
const EPOCH: Duration = Duration::from_secs(1_700_000_000);

/// 4 Mbit/s in each direction.
const BYTES_PER_S: u32 = 500_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClusterPart {
    Leader,
    Follower,
    /// Voter that no operator has added yet, and that so knows no leader.
    UnlistedVoter,
    Client,
}

fn address(number: u8) -> SocketAddr {
    (Ipv4Addr::new(10, 0, number, 1), 4_433).into()
}

async fn start(network: &MemoryNetwork, number: u8, part: ClusterPart) -> Node {
    let validity = || Validity::from_now(EPOCH, Duration::from_secs(365 * 24 * 3_600));
    let authority =
        Authority::with_key("links", Keypair::from_seed([255; 32]), validity()).unwrap();
    let key = Keypair::from_seed([number; 32]);
    let chain = vec![authority.issue(key.node_id(), validity(), &[]).unwrap()];
    let authorities = vec![authority.certificate().clone()];
    let trust = Trust::Realm(RealmAuthorities { authorities, revocation_lists: Vec::new() });
    let now = || TokioClock.since_epoch();
    let credentials =
        Credentials::new(&KeyAndChain { key, chain }, trust, Enforcement::Enforce, now).unwrap();

    let mut config = Config::default();
    config.consensus.group.join = part == ClusterPart::Follower;
    config.consensus.group.role = match part {
        ClusterPart::Leader => ClusterRole::Founder,
        ClusterPart::Follower | ClusterPart::UnlistedVoter => ClusterRole::Voter,
        ClusterPart::Client => ClusterRole::Client,
    };
    if number > 1 {
        config.mesh.bootstrap.seeds = vec![Seed::Address(address(1))];
    }
    let sockets = Sockets::in_memory(network.clone(), address(number));
    let builder = Node::builder().config(config).credentials(credentials);
    Box::pin(builder.simulated(Some(sockets), number.into(), 1).start()).await.unwrap()
}

/// Fills the link between a host and the leader in both directions, and checks that both keep their shards meanwhile.
async fn saturate_link_of_host(part: ClusterPart, body_len: usize, calls: usize) {
    let started = TokioClock.now();
    let _clock = RuntimeClock::set(move |_system| EPOCH + (TokioClock.now() - started));
    let network = MemoryNetwork::default();
    let leader = start(&network, 1, ClusterPart::Leader).await;
    let host = start(&network, 2, part).await;

    for (node, name) in [(&leader, "sink.leader"), (&host, "sink.host")] {
        let sink = async |_: Bytes| Ok::<_, std::convert::Infallible>(());
        node.rpc().serve(name, sink).await.unwrap();
        // A volatile entity loses its state with its shard.
        node.spawn_entities(carts().volatile()).await.unwrap();
    }
    sleep(Duration::from_secs(60)).await;
    let add_to_all = async || {
        let add = async |id: u8| {
            host.entity::<Cart>(&id.to_string()).call(&Add("tea".to_owned())).await.unwrap()
        };
        join_all((0..16).map(add)).await
    };
    assert_eq!(add_to_all().await, [1; 16]);

    for number in [1, 2] {
        network.limit_bandwidth(address(number).ip(), BYTES_PER_S);
    }
    let body = Bytes::from(vec![0; body_len]);
    let flood = async |node: &Node, name: &str| {
        let call = async |_| {
            let request = node.rpc().request::<_, ()>(name, &body);
            request.timeout(Duration::from_secs(60)).await.unwrap();
        };
        join_all((0..calls).map(call)).await;
    };
    let began = TokioClock.now();
    tokio::join!(flood(&host, "sink.leader"), flood(&leader, "sink.host"));
    let busy = TokioClock.now() - began;
    let lease_ttl = Config::default().entities.settings.lease_ttl;
    assert!(busy > 6 * lease_ttl, "the link was busy for only {busy:?}");

    // A hand-over that has begun would end in this time.
    sleep(Duration::from_secs(10)).await;
    assert_eq!(add_to_all().await, [2; 16]);
    host.shutdown().await.unwrap();
    leader.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn renewals_overtake_calls_on_a_saturated_link() {
    Box::pin(saturate_link_of_host(ClusterPart::Client, 32_000, 300)).await;
}

/// With two voters, each renewal also needs a heartbeat across the link.
#[tokio::test(start_paused = true)]
async fn heartbeats_overtake_calls_on_a_saturated_link() {
    Box::pin(saturate_link_of_host(ClusterPart::Follower, 32_000, 300)).await;
}

#[tokio::test(start_paused = true)]
async fn renewals_pass_between_long_bodies() {
    Box::pin(saturate_link_of_host(ClusterPart::Client, 400_000, 24)).await;
}

#[tokio::test(start_paused = true)]
async fn renewals_keep_their_leader_after_other_requests_have_timed_out() {
    Box::pin(saturate_link_of_host(ClusterPart::UnlistedVoter, 32_000, 300)).await;
}
