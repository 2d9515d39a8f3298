//! Limits for addresses that are forged, greedy or many.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use s2n_quic::provider::address_token::{Context, Format as _};
use s2n_quic::provider::endpoint_limits::{ConnectionAttempt, Limiter as _, Outcome};
use s2n_quic_core::connection::{LocalId, PeerId};
use s2n_quic_core::event::IntoEvent as _;
use s2n_quic_core::time::{Clock as _, NoopClock};
use test_needs::needs;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{
    ADDRESSES_MAX, CLEANUP_INTERVAL, ConnectionCounters, ConnectionLimiter, HandshakeAttempt,
    HandshakeGuard, InitialPacketDecision, ListenerAdmission, Network, Tokens,
};
use crate::harness::{authority, credentials};
use crate::simulated::QuicRandom;
use crate::{AdmissionLimits, Config, Endpoint, IncomingConnection, LocalNode, Sockets, overlay};

const VICTIM: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

fn counters(attempts_per_address_per_s: u32) -> ConnectionCounters {
    ConnectionCounters::new(AdmissionLimits {
        attempts_per_address_per_s,
        ..AdmissionLimits::default()
    })
}

#[test]
fn limiter_drops_first_packets_from_ports_of_other_services() {
    let mut limiter = ConnectionLimiter::new(ListenerAdmission::new(counters(256)));
    let mut decide = |port| {
        let address = SocketAddr::new(VICTIM, port).into();
        let now = NoopClock.get_time().into_event();
        limiter.on_connection_attempt(&ConnectionAttempt::new(0, 0, &address, now))
    };
    for port in [0, 17, 19, 53, 111, 123, 137, 138, 161, 389, 500] {
        assert_eq!(decide(port), Outcome::drop(), "port {port}");
    }
    for port in [overlay::LISTEN, overlay::DIAL, 443, 7_400] {
        assert_eq!(decide(port), Outcome::allow(), "port {port}");
    }
    // A NAT may select the port of mDNS, so that port only has a rate limit.
    assert_eq!((0..100).filter(|_| decide(5_353) == Outcome::allow()).count(), 10);
}

#[test]
fn listener_issues_no_token_for_later_connections() {
    let mut tokens = Tokens::new(ListenerAdmission::new(counters(256)));
    let address = SocketAddr::new(VICTIM, 7_400).into();
    let peer_id = PeerId::try_from_bytes(&[1; 8]).unwrap();
    let local_id = LocalId::try_from_bytes(&[2; 8]).unwrap();
    let mut random = QuicRandom::default();
    let mut context = Context::new(&address, &peer_id, &mut random);
    let mut token = [0; Tokens::TOKEN_LEN];

    assert_eq!(tokens.generate_new_token(&mut context, &local_id, &mut token), None);
}

#[test]
fn forged_packets_do_not_block_clients_with_validated_address() {
    let (counters, now) = (counters(2), TokioClock.now());
    assert_eq!([(); 2].map(|()| counters.decide(now, VICTIM)), [InitialPacketDecision::Allow; 2]);
    for _ in 0..10_000 {
        assert_eq!(counters.decide(now, VICTIM), InitialPacketDecision::Retry);
    }
    for _ in 0..2 {
        assert!(counters.admits_validated(now, VICTIM));
        counters.count_validated(now, VICTIM);
    }
    // Validated attempts have a rate limit of their own.
    assert!(!counters.admits_validated(now, VICTIM));
    let later = now + CLEANUP_INTERVAL;
    assert!(counters.admits_validated(later, VICTIM));
    assert_eq!(counters.decide(later, VICTIM), InitialPacketDecision::Allow);
}

#[test]
fn client_validates_address_while_many_handshakes_are_unfinished() {
    let limits = AdmissionLimits::default();
    let (counters, now) = (ConnectionCounters::new(limits.clone()), TokioClock.now());
    let mut begun: Vec<_> =
        (1..limits.handshakes_retry).map(|_| counters.begin_handshake(None)).collect();
    assert_eq!(counters.decide(now, VICTIM), InitialPacketDecision::Allow);
    begun.push(counters.begin_handshake(None));
    assert_eq!(counters.decide(now, VICTIM), InitialPacketDecision::Retry);
    drop(begun);
    assert_eq!(counters.decide(now, VICTIM), InitialPacketDecision::Allow);
}

#[test]
fn flood_from_many_addresses_uses_bounded_memory() {
    let (counters, now) = (counters(2), TokioClock.now());
    for number in 0..u32::try_from(ADDRESSES_MAX).unwrap() + 10 {
        let address = IpAddr::V4(Ipv4Addr::from_bits(number));
        let is_beyond = usize::try_from(number).unwrap() >= ADDRESSES_MAX;
        let decision =
            if is_beyond { InitialPacketDecision::Retry } else { InitialPacketDecision::Allow };
        assert_eq!(counters.decide(now, address), decision);
        counters.count_validated(now, address);
    }
    for rates in [&counters.0.unvalidated, &counters.0.validated] {
        assert_eq!(rates.lock().peer_count(), ADDRESSES_MAX);
        assert_eq!(rates.lock().take(now + CLEANUP_INTERVAL, Network::of(VICTIM), 1), Ok(()));
        assert_eq!(rates.lock().peer_count(), 1);
    }
}

#[test]
fn closed_connections_release_capacity() {
    let limits = AdmissionLimits {
        connections_max: 2,
        connections_per_address_max: 1,
        handshakes_max: 1,
        ..AdmissionLimits::default()
    };
    let (counters, now) = (ConnectionCounters::new(limits), TokioClock.now());
    let other = |last| IpAddr::V4(Ipv4Addr::new(10, 0, 0, last));
    let one = counters.add_connection(VICTIM).unwrap();
    assert!(counters.add_connection(VICTIM).is_none());
    assert_eq!(counters.decide(now, VICTIM), InitialPacketDecision::Close);
    let two = counters.add_connection(other(2)).unwrap();
    assert!(counters.add_connection(other(3)).is_none());
    assert!(!counters.admits_validated(now, other(3)));
    drop(two);
    let handshake = counters.begin_handshake(None);
    assert!(!counters.admits_validated(now, other(3)));
    drop(handshake);
    assert!(counters.admits_validated(now, other(3)));
    drop(one);
    assert!(counters.0.connections_by_address.is_empty());
    assert!(counters.add_connection(VICTIM).is_some());
}

/// Begins as many handshakes from an address as the limits allow.
fn begin_all(counters: &ConnectionCounters, now: Instant, address: IpAddr) -> Vec<HandshakeGuard> {
    let begin = || {
        let is_validated = match counters.decide(now, address) {
            InitialPacketDecision::Allow => false,
            InitialPacketDecision::Retry if counters.admits_validated(now, address) => {
                counters.count_validated(now, address);
                true
            }
            InitialPacketDecision::Retry | InitialPacketDecision::Close => return None,
        };
        Some(counters.begin_handshake(Some(HandshakeAttempt { address, is_validated })))
    };
    std::iter::from_fn(begin).collect()
}

#[test]
fn newcomers_get_in_while_two_addresses_begin_handshakes_without_end() {
    let limits = AdmissionLimits::default();
    let (counters, begin) = (ConnectionCounters::new(limits.clone()), TokioClock.now());
    let [greedy, other, newcomer] = [1, 2, 3].map(|last| IpAddr::from([192, 0, 2, last]));
    // No handshake ends before its timeout of five seconds.
    let seconds = (0..5).map(|second| begin + Duration::from_secs(second));
    let begun = seconds.flat_map(|now| [(now, greedy), (now, other)]);
    let begun: Vec<_> =
        begun.flat_map(|(now, address)| begin_all(&counters, now, address)).collect();
    for address in [greedy, other] {
        let of_address = |guard: &&HandshakeGuard| guard.attempt.unwrap().address == address;
        let count = begun.iter().filter(of_address).count();
        assert!((1..=limits.handshakes_max / 8).contains(&count), "{count} of {address}");
        assert!(!counters.admits_validated(begin + Duration::from_secs(9), address));
    }
    let now = begin + Duration::from_secs(4);
    assert_eq!(counters.decide(now, newcomer), InitialPacketDecision::Retry);
    assert!(counters.admits_validated(now, newcomer));
}

#[test]
fn clients_without_hello_leave_capacity_for_others() {
    let counters = ConnectionCounters::new(AdmissionLimits::default());
    let [greedy, other] = [1, 2].map(|last| IpAddr::from([192, 0, 2, last]));
    let held: Vec<_> = std::iter::from_fn(|| counters.begin_hello(greedy)).collect();
    assert_eq!(held.len(), AdmissionLimits::default().handshakes_max / 8);
    assert!(counters.begin_hello(other).is_some());
    drop(held);
    assert!(counters.begin_hello(greedy).is_some());
}

async fn endpoint(
    seed: u8,
    listen: Vec<SocketAddr>,
    admission: AdmissionLimits,
) -> (Endpoint, mpsc::Receiver<IncomingConnection>) {
    let config = Config { listen, admission, ..Config::default() };
    let sockets = Arc::new(Sockets::bind(&config).unwrap());
    let (credentials, listen) = (credentials(&authority(), seed), sockets.listening());
    let me = LocalNode { credentials, incarnation: 1, listen, realm: [0; 32], seed: None };
    Endpoint::start(config, sockets, me).await.unwrap()
}

/// Returns the first packet of each of `count` connection attempts, to a socket that does not respond.
async fn first_packets(count: usize) -> Vec<Vec<u8>> {
    let (client, _) = endpoint(2, Vec::new(), AdmissionLimits::default()).await;
    let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let (to, mut dials, mut packets) =
        (silent.local_addr().unwrap(), JoinSet::new(), BTreeMap::new());
    for _ in 0..count {
        let client = client.clone();
        dials.spawn(async move { client.dial(to, None).await.map(drop) });
    }
    let mut buffer = [0; 2_048];
    while packets.len() < count {
        let (len, _) = silent.recv_from(&mut buffer).await.unwrap();
        // The id of the connection follows its length (RFC 9000, section 17.2).
        let id = buffer[6..6 + usize::from(buffer[5])].to_vec();
        packets.entry(id).or_insert_with(|| buffer[..len].to_vec());
    }
    packets.into_values().collect()
}

#[needs(linux)]
#[tokio::test(flavor = "multi_thread")]
async fn endpoint_accepts_node_while_other_addresses_hold_handshakes() {
    let limits =
        AdmissionLimits { handshakes_max: 32, handshakes_retry: 32, ..AdmissionLimits::default() };
    let listen = vec![(Ipv4Addr::LOCALHOST, 0).into()];
    let (acceptor, _arrivals) = endpoint(1, listen, limits).await;
    let to = acceptor.listening()[0];
    // Two addresses of the loopback network begin as many handshakes as there may be, and end none.
    let packets = first_packets(32).await;
    for (last, packets) in (2..).zip(packets.chunks(16)) {
        let socket = UdpSocket::bind((Ipv4Addr::new(127, 0, 0, last), 0)).await.unwrap();
        for packet in packets {
            socket.send_to(packet, to).await.unwrap();
        }
    }
    let (node, _) = endpoint(3, Vec::new(), AdmissionLimits::default()).await;
    node.dial(to, None).await.unwrap();
}
