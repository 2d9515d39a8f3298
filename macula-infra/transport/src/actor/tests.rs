//! An endpoint with a failed task is restarted.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use macula_core::identity::{Authority, Certificate, Keypair, NodeId, Validity};
use macula_core::supervision::{Handle, RunningTree, Supervisor, TreeOptions};
use parking_lot::Mutex;

use super::{EndpointFailed, EndpointParts, EndpointSlot, worker};
use crate::connection_ids::IdKey;
use crate::tls::{Credentials, Enforcement, KeyAndChain, RealmAuthorities, Trust};
use crate::{Config, Endpoint, LocalNode, Side, Sockets};

const NOW: Duration = Duration::from_secs(1_800_000_000);

/// A bound for what would otherwise hang.
const WITHIN: Duration = Duration::from_secs(60);

fn shown(seed: u8) -> (KeyAndChain, Trust) {
    let valid = Validity::from_now(NOW, Duration::from_secs(86_400));
    let authority = Authority::with_key("home", Keypair::from_seed([99; 32]), valid).unwrap();
    let key = Keypair::from_seed([seed; 32]);
    let chain: Vec<Certificate> = vec![authority.issue(key.node_id(), valid, &[]).unwrap()];
    let authorities = vec![authority.certificate().clone()];
    let realm = RealmAuthorities { authorities, revocation_lists: Vec::new() };
    (KeyAndChain { key, chain }, Trust::Realm(realm))
}

/// A supervised endpoint, and how to break it.
struct Supervised {
    root: RunningTree,
    handle: Handle<EndpointFailed>,
    current: EndpointSlot,
    credentials: Credentials,
    node: NodeId,
    /// Number of clock reads until the clock panics; 0 for never.
    calendar_panics: Arc<AtomicU32>,
    sink_panics: Arc<AtomicBool>,
}

async fn supervised(seed: u8, config: Config) -> Supervised {
    let (calendar_panics, sink_panics) = (Arc::new(AtomicU32::new(0)), Arc::default());
    let ((showing, trust), panics) = (shown(seed), Arc::clone(&calendar_panics));
    let calendar = move || {
        let next = |left: u32| left.checked_sub(1);
        let left = panics.try_update(Ordering::Relaxed, Ordering::Relaxed, next);
        assert_ne!(left, Ok(1), "asked to");
        NOW
    };
    let credentials = Credentials::new(&showing, trust, Enforcement::Enforce, calendar).unwrap();
    let sockets = Arc::new(Sockets::bind(&config).unwrap());
    let listen = sockets.listening();
    let me = LocalNode {
        credentials: credentials.clone(),
        incarnation: 1,
        listen,
        realm: [0; 32],
        seed: None,
    };
    let (current, panics) = (EndpointSlot::default(), Arc::<AtomicBool>::clone(&sink_panics));
    let held = Mutex::new(Vec::new());
    let sink = Arc::new(move |connection, _gone| {
        held.lock().push(connection);
        assert!(!panics.swap(false, Ordering::Relaxed), "asked to");
    });
    let parts = EndpointParts { config, sockets, me, current: current.clone(), sink };
    let (spec, handle) = worker(parts).unwrap().split();
    let root = Supervisor::new("root").unwrap().child(spec).start(TreeOptions::default());
    let (root, node) = (root.await.unwrap(), credentials.node());
    Supervised { root, handle, current, credentials, node, calendar_panics, sink_panics }
}

impl Supervised {
    /// Waits for the next incarnation, and dials it.
    async fn is_back(&self, dialler: &Endpoint) {
        assert_eq!(tokio::time::timeout(WITHIN, self.handle.wait_restarted(1)).await, Ok(Some(2)));
        let (endpoint, _gone) = self.current.get().unwrap();
        let address = *endpoint.listening().first().unwrap();
        dialler.dial(address, Some(self.node)).await.unwrap();
    }
}

async fn dialler() -> Endpoint {
    let (showing, trust) = shown(2);
    let credentials = Credentials::new(&showing, trust, Enforcement::Enforce, || NOW).unwrap();
    let config = Config { listen: Vec::new(), ..Config::default() };
    let sockets = Arc::new(Sockets::bind(&config).unwrap());
    let me =
        LocalNode { credentials, incarnation: 1, listen: Vec::new(), realm: [0; 32], seed: None };
    Endpoint::start(config, sockets, me).await.unwrap().0
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_restarts_when_listener_ends() {
    let (one, two) = (supervised(1, Config::default()).await, dialler().await);
    one.current.get().unwrap().0.kill_listeners();
    one.is_back(&two).await;
    one.root.stop().await;
}

/// The token with which the endpoint at an address answers a packet of a connection that it does not
/// have (RFC 9000, section 10.3).
fn reset_token(address: SocketAddr, connection: [u8; 16], tries: u32) -> Option<Vec<u8>> {
    let asks = UdpSocket::bind("127.0.0.1:0").unwrap();
    asks.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let packet = [&[0x40][..], &connection, &[7; 80]].concat();
    let mut answer = [0; 2_048];
    (0..tries).find_map(|_| {
        asks.send_to(&packet, address).unwrap();
        asks.recv(&mut answer).ok().map(|len| answer[len - 16..len].to_vec())
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_tokens_are_unique_per_listener_and_survive_restart() {
    let any = Config::default().listen[0];
    let one = supervised(1, Config { listen: vec![any, any], ..Config::default() }).await;
    let endpoint = one.current.get().unwrap().0;
    let [first, second] = endpoint.listening()[..] else { panic!("{endpoint:?}") };
    let id = IdKey::new(&Keypair::from_seed([1; 32])).tagged([5; 16], Side::Acceptor);
    let token = reset_token(first, id, 300).unwrap();
    assert_ne!(token, reset_token(second, id, 300).unwrap());
    // A reset of a peer looks like this, and two nodes would reset each other without end.
    assert_eq!(reset_token(first, [5; 16], 3), None);
    endpoint.kill_listeners();
    one.is_back(&dialler().await).await;
    assert_eq!(Some(token), reset_token(first, id, 300));
    one.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ipv6_wildcard_accepts_ipv4_unless_ipv6_only_is_set() {
    let listen = vec!["[::]:0".parse().unwrap()];
    let one = supervised(1, Config { listen: listen.clone(), ..Config::default() }).await;
    let port = one.current.get().unwrap().0.listening()[0].port();
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    dialler().await.dial(address, Some(one.node)).await.unwrap();
    one.root.stop().await;
    // A port that the system picks for IPv6 only may be in use on IPv4. So a dual-stack socket picks it.
    let listen = Sockets::bind(&Config { listen, ..Config::default() }).unwrap().listening();
    let only = Sockets::bind(&Config { listen, ipv6_only: true, ..Config::default() }).unwrap();
    let port = only.listening()[0].port();
    // The port is free for others.
    let both: [SocketAddr; 2] =
        [(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::UNSPECIFIED, port).into()];
    assert!(UdpSocket::bind(both[0]).is_ok());
    drop(only);
    let sockets = Sockets::bind(&Config { listen: both.to_vec(), ..Config::default() });
    assert_eq!(sockets.unwrap().listening(), both);
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_restarts_when_trust_watcher_panics() {
    let (one, two) = (supervised(1, Config::default()).await, dialler().await);
    // The replacement reads the clock first.
    one.calendar_panics.store(2, Ordering::Relaxed);
    let (showing, trust) = shown(1);
    one.credentials.replace(&showing, trust, Enforcement::Enforce).unwrap();
    one.is_back(&two).await;
    one.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_restarts_when_connection_handler_panics() {
    let (one, two) = (supervised(1, Config::default()).await, dialler().await);
    one.sink_panics.store(true, Ordering::Relaxed);
    let address = *one.current.get().unwrap().0.listening().first().unwrap();
    // The panic may come before or after the dialler has completed the handshake.
    drop(two.dial(address, Some(one.node)).await);
    one.is_back(&two).await;
    one.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dial_only_endpoint_is_not_restarted() {
    let one = supervised(2, Config { listen: Vec::new(), ..Config::default() }).await;
    let two = supervised(1, Config::default()).await;
    let (dials, _gone) = one.current.get().unwrap();
    let address = *two.current.get().unwrap().0.listening().first().unwrap();
    // The dials are sequential, so any notification of a failure would have arrived.
    for _ in 0..3 {
        dials.dial(address, Some(two.node)).await.unwrap();
    }
    assert_eq!(one.handle.incarnation(), 1);
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dialler_restarts_after_event_loop_ends() {
    let (one, two) = (supervised(1, Config::default()).await, dialler().await);
    let address = *one.current.get().unwrap().0.listening().first().unwrap();
    let made = two.dial(address, Some(one.node)).await.unwrap();
    two.kill_diallers();
    // Connections that the client dialled end with it.
    let (_opener, mut streams, _control, _control_out) = made.into_parts();
    let ended = async { while streams.next().await.is_ok() {} };
    tokio::time::timeout(WITHIN, ended).await.unwrap();
    while two.dial(address, Some(one.node)).await.is_err() {}
    one.root.stop().await;
}
