//! Connections above the limits are rejected before the cost of a handshake.

use std::net::SocketAddr;
use std::time::Duration;

use macula_infra::transport::tls::Enforcement;
use macula_infra::transport::{AdmissionLimits, Config, Connection, DialError};
use macula_tests::nodes::Wait;
use tokio::task::JoinSet;

use crate::tls::matrix::Good;
use crate::tls::pki;

async fn good(seed: u8, admission: AdmissionLimits) -> (Good, SocketAddr) {
    start(seed, Config { admission, ..Config::default() }).await
}

/// Starts an endpoint that soon gives up a handshake, for tests in which packets are dropped.
async fn impatient(seed: u8, admission: AdmissionLimits) -> (Good, SocketAddr) {
    let handshake_timeout = Duration::from_millis(500);
    start(seed, Config { admission, handshake_timeout, ..Config::default() }).await
}

async fn start(seed: u8, config: Config) -> (Good, SocketAddr) {
    let good = Good::with(config, seed, pki::trust(), Enforcement::Enforce).await;
    let address = good.endpoint.listening().first().copied().unwrap();
    (good, address)
}

async fn dial(from: &Good, to: SocketAddr) -> Result<Connection, DialError> {
    from.endpoint.dial(to, Some(pki::node(1))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_refuses_connections_above_limits() {
    let all = AdmissionLimits { connections_max: 3, ..AdmissionLimits::default() };
    let of_one = AdmissionLimits { connections_per_address_max: 3, ..AdmissionLimits::default() };
    for admission in [all, of_one] {
        let (mut one, address) = good(1, admission).await;
        let (two, _) = good(2, AdmissionLimits::default()).await;
        let mut held = Vec::new();
        for _ in 0..3 {
            held.push((dial(&two, address).await.unwrap(), one.arrivals.recv().await.unwrap()));
        }
        let fourth = dial(&two, address).await;
        assert!(matches!(fourth, Err(DialError::Busy { .. })), "{fourth:?}");
        assert!(one.arrivals.try_recv().is_err());
        // A closed connection makes capacity for another.
        let (_, theirs) = held.pop().unwrap();
        drop(theirs);
        let again = async {
            loop {
                if let Ok(made) = dial(&two, address).await {
                    return made;
                }
            }
        };
        let _made: Connection = Wait::LONG.run("a new attempt succeeds", again).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_limits_connection_attempts_per_address() {
    let admission = AdmissionLimits { attempts_per_address_per_s: 2, ..AdmissionLimits::default() };
    let (one, address) = impatient(1, admission).await;
    let (two, _) = impatient(2, AdmissionLimits::default()).await;
    let mut dials = JoinSet::new();
    for _ in 0..12 {
        let two = two.endpoint.clone();
        dials.spawn(async move { two.dial(address, Some(pki::node(1))).await });
    }
    let dials = dials.join_all().await;
    let made = dials.iter().filter(|dial| dial.is_ok()).count();
    // Two connections are accepted at once, and two that prove their address. Dropped packets are
    // sent again, and may arrive in the next second.
    assert!(made <= 8, "{made}");
    let others = dials.iter().filter_map(|dial| dial.as_ref().err());
    let silent = |error: &DialError| {
        matches!(error, DialError::TimedOut { .. } | DialError::Unreachable { .. })
    };
    assert!(others.clone().all(silent), "{:?}", others.collect::<Vec<_>>());
    // Later it is let in again.
    let again = async { while dial(&two, address).await.is_err() {} };
    Wait::LONG.run("a new attempt succeeds", again).await;
    drop(one);
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_succeeds_with_address_validation() {
    let admission = AdmissionLimits { handshakes_retry: 0, ..AdmissionLimits::default() };
    let (mut one, address) = good(1, admission).await;
    let (two, _) = good(2, AdmissionLimits::default()).await;
    for _ in 0..3 {
        let made = dial(&two, address).await.unwrap();
        let arrived = one.arrivals.recv().await.unwrap();
        assert_eq!((made.opener.node, arrived.opener.node), (pki::node(1), pki::node(2)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_refuses_all_connections_at_handshake_limit_zero() {
    let admission = AdmissionLimits { handshakes_max: 0, ..AdmissionLimits::default() };
    let (mut one, address) = good(1, admission).await;
    let (two, _) = good(2, AdmissionLimits::default()).await;
    let made = dial(&two, address).await;
    assert!(matches!(made, Err(DialError::Busy { .. })), "{made:?}");
    assert!(one.arrivals.try_recv().is_err());
}

/// Dials all at once, and returns the connections that both sides have.
async fn crowd(one: &mut Good, two: Good, to: &[SocketAddr], size: usize) -> usize {
    let mut dials = JoinSet::new();
    for address in to.iter().cycle().take(size).copied() {
        let two = two.endpoint.clone();
        dials.spawn(async move { two.dial(address, Some(pki::node(1))).await });
    }
    let made = dials.join_all().await;
    let mut arrived = Vec::new();
    for _ in made.iter().flatten() {
        arrived.push(Wait::LONG.run("a connection arrives", one.arrivals.recv()).await.unwrap());
    }
    while let Ok(connection) = one.arrivals.try_recv() {
        arrived.push(connection);
    }
    arrived.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_limits_hold_for_clients_with_retry_tokens() {
    let retry = AdmissionLimits { handshakes_retry: 0, ..AdmissionLimits::default() };
    let all = AdmissionLimits { connections_max: 3, ..retry.clone() };
    let of_one = AdmissionLimits { connections_per_address_max: 3, ..retry };
    for admission in [all, of_one] {
        let (mut one, address) = impatient(1, admission).await;
        // On a busy machine, all connections of a crowd may be too late.
        let crowds = async {
            loop {
                let (two, _) = impatient(2, AdmissionLimits::default()).await;
                let made = crowd(&mut one, two, &[address], 24).await;
                assert!(made <= 3, "{made}");
                if made > 0 {
                    return;
                }
            }
        };
        tokio::time::timeout(2 * Wait::LONG.timeout, crowds).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_sockets_share_connection_limits() {
    let local = SocketAddr::from(([127, 0, 0, 1], 0));
    let admission = AdmissionLimits { connections_max: 3, ..AdmissionLimits::default() };
    let config = Config { admission, listen: vec![local; 2], ..Config::default() };
    let mut one = Good::with(config, 1, pki::trust(), Enforcement::Enforce).await;
    let addresses = one.endpoint.listening().to_vec();
    assert_eq!(addresses.len(), 2);
    let (two, _) = good(2, AdmissionLimits::default()).await;
    assert_eq!(crowd(&mut one, two, &addresses, 12).await, 3);
}
