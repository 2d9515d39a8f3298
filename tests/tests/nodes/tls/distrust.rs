//! Connections whose peer's certificate ends, or is taken back.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use macula_core::identity::{Authority, Revocation, Validity};
use macula_infra::remote::DownReason;
use macula_infra::transport::tls::{Credentials, Enforcement, JoinToken, KeyAndChain, Trust};
use macula_infra::transport::{CloseCode, Closed};
use macula_tests::nodes::Wait;

use crate::tls::nodes::{Node, key_and_chain, realm};
use crate::tls::pki;

#[expect(clippy::disallowed_methods, reason = "certificates end by the system's own time")]
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

fn authority() -> Authority {
    let valid = Validity::from_now(now(), Duration::from_secs(86_400));
    Authority::with_key("home", pki::key(99), valid).unwrap()
}

async fn node(
    key_and_chain: &KeyAndChain,
    seed: u8,
    trust: Trust,
    enforcement: Enforcement,
) -> Node {
    let credentials = Credentials::new(key_and_chain, trust, enforcement, now).unwrap();
    Node::start(seed, credentials, Duration::from_secs(86_400)).await
}

/// Two nodes with a connection.
async fn pair(by: &Authority) -> (Node, Node) {
    let trust = || realm(&[by], Vec::new());
    let one = node(&key_and_chain(1, by, now(), 3_600), 1, trust(), Enforcement::Enforce).await;
    let two = node(&key_and_chain(2, by, now(), 3_600), 2, trust(), Enforcement::Enforce).await;
    one.connect(&two).await;
    (one, two)
}

/// Checks that the first node closes its connection to the second as distrusted, and notifies its
/// monitors.
async fn closes(one: &Node, two: &Node, then: impl FnOnce()) {
    let link = one.infra.mesh.links().into_iter().next().unwrap();
    let back = two.infra.mesh.links().into_iter().next().unwrap();
    let remote = one.infra.mesh.remote(two.infra.mesh.node());
    let mut monitor = remote.handle::<u64, u64>("echo").monitor().await.unwrap();
    then();
    let down = Wait::LONG.run("the monitor is notified", monitor.down()).await.unwrap();
    let reported = matches!(&down.reason, DownReason::NodeGone(why) if why.contains("distrusted"));
    assert!(reported, "{down:?}");
    assert_eq!(link.ended(), Some(Closed::Here(CloseCode::Distrusted)));
    Wait::LONG
        .until("the peer sees the end of the connection", async || back.ended().is_some())
        .await;
    println!("the peer was told {:?}", back.ended());
    assert!(one.call(two, 2).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_closes_when_certificate_expires() {
    let by = authority();
    // The clock stays in the last second of the certificate until the nodes are connected, however long that takes.
    let last = Duration::from_secs(now().as_secs());
    let passed_s = Arc::new(AtomicU64::new(0));
    let start = async |seed, valid_s| {
        let passed_s = Arc::clone(&passed_s);
        let clock = move || last + Duration::from_secs(passed_s.load(Ordering::SeqCst));
        let (own, trust) = (key_and_chain(seed, &by, last, valid_s), realm(&[&by], Vec::new()));
        let credentials = Credentials::new(&own, trust, Enforcement::Enforce, clock).unwrap();
        Node::start(seed, credentials, Duration::from_secs(86_400)).await
    };
    let (one, two) = (start(1, 3_600).await, start(2, 0).await);
    one.connect(&two).await;
    closes(&one, &two, || passed_s.store(1, Ordering::SeqCst)).await;
    let refused = one.credentials().refusals();
    assert!(refused.get("expired").is_some_and(|count| *count > 0), "{refused:?}");
    // With a new certificate it is as before.
    let renewed = key_and_chain(2, &by, last, 3_600);
    let trust = realm(&[&by], Vec::new());
    two.credentials().replace(&renewed, trust, Enforcement::Enforce).unwrap();
    let again = async { while one.call(&two, 3).await.is_err() {} };
    Wait::LONG.run("a new attempt succeeds", again).await;
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_stays_when_unused_certificate_is_revoked() {
    let by = authority();
    let (one, two) = pair(&by).await;
    let leaf = key_and_chain(2, &by, now(), 3_600);
    // The second node shows this one from now on, over a connection that stays.
    let trust = realm(&[&by], Vec::new());
    two.credentials().replace(&leaf, trust, Enforcement::Enforce).unwrap();
    assert_eq!(one.call(&two, 2).await, Ok(2));
    let valid = Validity::from_now(now(), Duration::from_secs(3_600));
    let revoke = |key_and_chain: &KeyAndChain, number: u64| {
        let serial = key_and_chain.chain.first().unwrap().parse().unwrap().serial;
        let revoked = [Revocation { serial, at: now() }];
        let list = by.revocation_list(&revoked, number, valid).unwrap();
        let own = self::key_and_chain(1, &by, now(), 3_600);
        let trust = realm(&[&by], vec![list]);
        one.credentials().replace(&own, trust, Enforcement::Enforce).unwrap();
    };
    // The connection was made with another certificate.
    let links = one.link_ids();
    revoke(&leaf, 1);
    assert_eq!(one.call(&two, 3).await, Ok(3));
    assert_eq!(one.link_ids(), links);
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_closes_when_certificate_is_revoked() {
    let by = authority();
    let trust = || realm(&[&by], Vec::new());
    let shown = key_and_chain(2, &by, now(), 3_600);
    let one = node(&key_and_chain(1, &by, now(), 3_600), 1, trust(), Enforcement::Enforce).await;
    let two = node(&shown, 2, trust(), Enforcement::Enforce).await;
    one.connect(&two).await;
    closes(&one, &two, || {
        let serial = shown.chain.first().unwrap().parse().unwrap().serial;
        let valid = Validity::from_now(now(), Duration::from_secs(3_600));
        let list = by.revocation_list(&[Revocation { serial, at: now() }], 1, valid).unwrap();
        let (own, trust) = (key_and_chain(1, &by, now(), 3_600), realm(&[&by], vec![list]));
        one.credentials().replace(&own, trust, Enforcement::Enforce).unwrap();
    })
    .await;
    assert!(one.credentials().refusals().get("revoked").is_some_and(|count| *count > 0));
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reported_peer_stays_connected_until_enforcement() {
    let (by, other) = (authority(), pki::named_authority("other", 98));
    let trust = || realm(&[&by], Vec::new());
    let one = node(&key_and_chain(1, &by, now(), 3_600), 1, trust(), Enforcement::Report).await;
    let two = node(&key_and_chain(2, &other, now(), 3_600), 2, trust(), Enforcement::Report).await;
    one.connect(&two).await;
    assert!(one.credentials().refusals().get("unknown_issuer").is_some_and(|count| *count > 0));
    closes(&one, &two, || {
        let own = key_and_chain(1, &by, now(), 3_600);
        one.credentials().replace(&own, trust(), Enforcement::Enforce).unwrap();
    })
    .await;
    one.root.stop().await;
    two.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_closes_when_peer_is_removed_from_trust_list() {
    let by = authority();
    let pin =
        |seed| key_and_chain(seed, &by, now(), 60).chain.first().unwrap().spki_sha256().unwrap();
    let ids = |seeds: &[u8]| {
        let allow = seeds.iter().map(|seed| pki::node(*seed)).collect();
        Trust::NodeId { allow, token: None }
    };
    let pins =
        |seeds: &[u8]| Trust::Pin { pins: seeds.iter().copied().map(pin).collect(), realm: None };
    for (before, after, kind) in
        [(ids(&[1, 2]), ids(&[1]), "not_allowed"), (pins(&[1, 2]), pins(&[1]), "not_pinned")]
    {
        let own = key_and_chain(1, &by, now(), 3_600);
        let one = node(&own, 1, before.clone(), Enforcement::Enforce).await;
        let shown = key_and_chain(2, &by, now(), 3_600);
        let two = node(&shown, 2, before, Enforcement::Enforce).await;
        two.connect(&one).await;
        // Only acceptors check the list, so the other node has to be the dialler.
        let link = one.infra.mesh.links().into_iter().next().unwrap();
        one.credentials().replace(&own, after, Enforcement::Enforce).unwrap();
        Wait::LONG.until("the connection is closed", async || link.ended().is_some()).await;
        assert_eq!(link.ended(), Some(Closed::Here(CloseCode::Distrusted)));
        assert!(one.credentials().refusals().get(kind).is_some_and(|count| *count > 0));
        one.root.stop().await;
        two.root.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_with_join_token_stays_until_token_changes() {
    let by = authority();
    let token = |text: &str| JoinToken::new(text).unwrap();
    let ids = |text: &str| Trust::NodeId { allow: BTreeSet::new(), token: Some(token(text)) };
    let own = key_and_chain(1, &by, now(), 3_600);
    let before = ids("the first join token");
    let one = node(&own, 1, before.clone(), Enforcement::Enforce).await;
    let two =
        node(&key_and_chain(2, &by, now(), 3_600), 2, before.clone(), Enforcement::Enforce).await;
    two.connect(&one).await;
    let link = one.infra.mesh.links().into_iter().next().unwrap();
    one.credentials().replace(&own, before, Enforcement::Enforce).unwrap();
    assert_eq!(two.call(&one, 2).await, Ok(2));
    one.credentials().set_trust(ids("the second join token"), Enforcement::Enforce).unwrap();
    Wait::LONG.until("the connection is closed", async || link.ended().is_some()).await;
    assert!(one.credentials().refusals().get("wrong_token").is_some_and(|count| *count > 0));
    one.root.stop().await;
    two.root.stop().await;
}
