//! Start and end of the connections of benchmarks.

use macula_infra_transport::Side;
use macula_infra_transport::harness::{authority, credentials};

use super::BenchConnections;

#[tokio::test]
async fn bench_connections_run_on_both_ends_until_stopped() {
    let [acceptor, dialler] = [1, 2].map(|seed| credentials(&authority(), seed));
    let ends = [(Side::Dialler, acceptor.node()), (Side::Acceptor, dialler.node())];
    let mut connections = BenchConnections::start(acceptor, dialler).await.unwrap();
    connections.grow(2).await.unwrap();
    connections.grow(1).await.unwrap();
    let links = connections.links.clone();
    let open = || links.iter().filter(|link| link.ended().is_none());
    let found: Vec<_> = open().map(|link| (link.peer().side, link.node())).collect();
    assert_eq!(found, ends.repeat(3));
    connections.stop().await;
    assert_eq!(open().count(), 0);
}
