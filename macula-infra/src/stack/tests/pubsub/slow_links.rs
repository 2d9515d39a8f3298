//! Messages of the greatest length on links that are slow or reorder packets, in virtual time.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use macula_core::settings::{ms, secs};
use macula_infra_pubsub::{PAYLOAD_LEN_MAX, PublishOutcome, Subscription};
use macula_infra_transport::harness::{authority, credentials};
use macula_infra_transport::{MemoryNetwork, Sockets};

use super::{has_subscribers, of, stop, topic};
use crate::stack::Config;
use crate::stack::tests::discovery::{has_members, joining};
use crate::stack::tests::{Node, node_of};

/// Rate at which one message takes 21 s, in bytes.
const SLOW_BYTES_PER_S: u32 = 50_000;

/// Time that suffices for one copy of a message at that rate, and not for two.
const ONE_COPY: Duration = secs(35);

fn host(number: u8) -> IpAddr {
    Ipv4Addr::new(10, 0, number, 1).into()
}

/// Starts nodes with the numbers from 1 on. A message for more than one other node is a broadcast.
async fn start<const COUNT: usize>(network: &MemoryNetwork) -> [Node; COUNT] {
    let mut nodes = Vec::new();
    for number in (1..).take(COUNT) {
        let mut config = Config::new(credentials(&authority(), number), 1);
        let address = SocketAddr::new(host(number), 4_433);
        config.sockets = Some(Sockets::in_memory(network.clone(), address));
        config.seed = Some(number.into());
        config.discovery = joining(nodes.first());
        config.discovery.pubsub.direct_max = 1;
        nodes.push(node_of(config).await);
    }

    for node in &nodes {
        has_members(node, COUNT - 1).await;
    }
    nodes.try_into().ok().unwrap()
}

fn payload() -> Bytes {
    vec![7; PAYLOAD_LEN_MAX].into()
}

/// Waits for a message of the greatest length, and skips shorter ones.
async fn receive_long(subscription: &mut Subscription, within: Duration) {
    let arrival =
        async { while subscription.next_message().await.unwrap().payload != payload() {} };
    tokio::time::timeout(within, arrival).await.expect("the message has not arrived");
}

/// Sends two messages from node 1 to node 2, each of which has to arrive in a time.
async fn send_directly(impair: impl FnOnce(&MemoryNetwork), within: Duration) {
    let network = MemoryNetwork::default();
    let [one, two] = start(&network).await;
    let mut files = of(&two).receive("files").await.unwrap();
    has_subscribers(&one, &topic("files"), 1).await;

    impair(&network);
    for _ in 0..2 {
        of(&one).send_bytes("files", payload()).at_least_once().await.unwrap();
        receive_long(&mut files, within).await;
    }
    stop([one, two]).await;
}

#[tokio::test(start_paused = true)]
async fn long_message_arrives_on_a_link_that_reorders_packets() {
    let reorder = |network: &MemoryNetwork| {
        network.reorder(host(1), ms(10));
        network.reorder(host(2), ms(10));
    };
    send_directly(reorder, secs(10)).await;
}

#[tokio::test(start_paused = true)]
async fn long_message_crosses_a_slow_link_once() {
    send_directly(|network| network.limit_bandwidth(host(1), SLOW_BYTES_PER_S), ONE_COPY).await;
}

#[tokio::test(start_paused = true)]
async fn long_broadcast_crosses_a_slow_link_once_for_each_neighbour() {
    let network = MemoryNetwork::default();
    let [one, two, three] = start(&network).await;
    let mut subscriptions = Vec::new();
    for node in [&two, &three] {
        subscriptions.push(of(node).receive("files").await.unwrap());
    }
    has_subscribers(&one, &topic("files"), 2).await;

    // The first message builds the tree.
    of(&one).send_bytes("files", "short").at_least_once().await.unwrap();
    for subscription in &mut subscriptions {
        subscription.next_message().await.unwrap();
    }

    network.limit_bandwidth(host(1), 2 * SLOW_BYTES_PER_S);
    of(&one).send_bytes("files", payload()).at_least_once().await.unwrap();
    for subscription in &mut subscriptions {
        receive_long(subscription, ONE_COPY).await;
    }
    stop([one, two, three]).await;
}

#[tokio::test(start_paused = true)]
async fn long_retained_value_reaches_a_replica_on_a_slow_link() {
    let network = MemoryNetwork::default();
    let [one, two] = start(&network).await;
    let retain = async |node: &Node, value: Bytes| {
        let outcome = of(node).send_bytes("files", value).retain().outcome().await;
        assert_eq!(outcome, Ok(PublishOutcome::NoSubscribers));
    };
    retain(&two, "short".into()).await;
    tokio::time::sleep(secs(1)).await;

    network.limit_bandwidth(host(1), SLOW_BYTES_PER_S);
    retain(&one, payload()).await;
    tokio::time::sleep(ONE_COPY).await;

    // Only the replica can have the value now.
    network.unplug(host(1));
    let mut files = of(&two).receive("files").retained().await.unwrap();
    receive_long(&mut files, ONE_COPY).await;
    stop([one, two]).await;
}
