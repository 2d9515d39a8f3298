//! Tests of the pool around its policy: callers and connections when the policy is restarted, or
//! when the supervisor of connections is not running.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use macula_core::driver::InputQueue;
use macula_core::identity::{Authority, Keypair, NodeId, Validity};
use macula_infra_transport::tls::{Credentials, Enforcement, KeyAndChain, RealmAuthorities, Trust};
use macula_infra_transport::{Config, Connection, Endpoint, LocalNode, Sockets};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::ConnectError;
use super::proto::{AcquireId, Input, ProtectReason};
use super::registry::WAITING_MAX;
use crate::harness::{Counts, pool};

const NOW: Duration = Duration::from_secs(1_800_000_000);

/// A bound for what would otherwise hang.
const WITHIN: Duration = Duration::from_secs(60);

fn credentials(seed: u8) -> Credentials {
    let valid = Validity::from_now(NOW, Duration::from_secs(86_400));
    let authority = Authority::with_key("home", Keypair::from_seed([99; 32]), valid).unwrap();
    let key = Keypair::from_seed([seed; 32]);
    let chain = vec![authority.issue(key.node_id(), valid, &[]).unwrap()];
    let authorities = vec![authority.certificate().clone()];
    let trust = Trust::Realm(RealmAuthorities { authorities, revocation_lists: Vec::new() });
    Credentials::new(&KeyAndChain { key, chain }, trust, Enforcement::Enforce, || NOW).unwrap()
}

async fn endpoint(credentials: Credentials) -> (Endpoint, mpsc::Receiver<Connection>) {
    let config = Config::default();
    let sockets = Arc::new(Sockets::bind(&config).unwrap());
    let me = LocalNode {
        credentials,
        incarnation: 1,
        listen: sockets.listening(),
        realm: [0; 32],
        seed: None,
    };
    Endpoint::start(config, sockets, me).await.unwrap()
}

fn node(seed: u8) -> NodeId {
    Keypair::from_seed([seed; 32]).node_id()
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_ends_when_supervisor_is_down() {
    let ((one, mut arrivals), (two, _arrivals)) =
        (endpoint(credentials(1)).await, endpoint(credentials(2)).await);
    let address = *one.listening().first().unwrap();
    let _dialled = two.dial(address, Some(node(1))).await.unwrap();
    let (counts, inbox) = (Counts::default(), InputQueue::new(16));
    let pool = pool(node(1), &counts);
    pool.0.registry.attach(&inbox);
    pool.adopt(arrivals.recv().await.unwrap(), CancellationToken::new());
    let over = async {
        while counts.closed.load(Ordering::Relaxed) == 0 || !pool.links().is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WITHIN, over).await.unwrap();
    assert_eq!(counts.closed.load(Ordering::Relaxed), 1);
    // The policy was notified of the start and of the end.
    assert_eq!(inbox.len(), 2);
}

#[tokio::test]
async fn acquire_is_repeated_after_policy_restart() {
    let pool = pool(node(1), &Counts::default());
    let (first, second) = (InputQueue::new(16), InputQueue::new(16));
    pool.0.registry.attach(&first);
    let (caller, peer) = (pool.clone(), node(2));
    let waiting = tokio::spawn(async move { caller.link(peer).await });
    while first.is_empty() {
        tokio::task::yield_now().await;
    }
    // The request gets no response. The next policy, which may start later, receives it again.
    pool.0.registry.detach();
    tokio::task::yield_now().await;
    pool.0.registry.attach(&second);
    let asked = async {
        while second.is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WITHIN, asked).await.unwrap();
    assert_eq!(first.len(), 1);
    waiting.abort();
}

#[tokio::test]
async fn acquire_of_earlier_policy_ends_when_new_policy_starts() {
    let pool = pool(node(1), &Counts::default());
    let (first, second) = (InputQueue::new(16), InputQueue::new(16));
    pool.0.registry.attach(&first);
    // The first incarnation has ended, which is not yet noticed.
    let want = Input::Acquire { request: AcquireId(1), peer: node(2) };
    let granted = pool.0.registry.request(AcquireId(1), want).await.unwrap();
    pool.0.registry.attach(&second);
    let response = tokio::time::timeout(WITHIN, granted).await.unwrap();
    assert!(response.is_err(), "it has to ask again");
    assert!(pool.0.registry.take_caller(AcquireId(1)).is_none());
}

#[tokio::test(start_paused = true)]
async fn acquire_fails_after_timeout_without_policy() {
    let pool = pool(node(1), &Counts::default());
    let response = pool.link(node(2)).await.unwrap_err();
    assert_eq!(response, ConnectError::NotReady("the connection pool is restarting"));
}

#[tokio::test]
async fn protected_peers_survive_policy_restart() {
    let pool = pool(node(1), &Counts::default());
    pool.introduce(node(2), [SocketAddr::from(([127, 0, 0, 1], 1))]);
    // Protection also works without a running policy.
    pool.protect(node(2), ProtectReason::Voter);
    pool.protect(node(3), ProtectReason::Relay);
    let (first, second) = (InputQueue::new(16), InputQueue::new(16));
    pool.0.registry.attach(&first);
    assert_eq!(first.len(), 2);
    pool.release(node(3), ProtectReason::Relay);
    assert_eq!(first.len(), 3);
    pool.0.registry.attach(&second);
    assert_eq!(second.len(), 1);
}

#[tokio::test]
async fn acquire_fails_at_once_when_too_many_wait() {
    for (queue_len, accepted, text) in [
        (2, 2, "the queue of the connection pool is full"),
        (70_000, WAITING_MAX, "too many callers wait for connections"),
    ] {
        let (pool, peer) = (pool(node(1), &Counts::default()), node(2));
        pool.0.registry.attach(&InputQueue::new(queue_len));
        for request in (100..).take(accepted).map(AcquireId) {
            let want = Input::Acquire { request, peer };
            drop(pool.0.registry.request(request, want).await.unwrap());
        }
        let refused = pool.link(peer).now_or_never().unwrap();
        assert_eq!(refused.unwrap_err(), ConnectError::NotReady(text));
    }
}

#[test]
fn pool_debug_output_names_node() {
    let pool = pool(node(1), &Counts::default());
    assert_eq!(format!("{pool:?}"), format!("Pool {{ node: {:?}, .. }}", node(1)));
}
