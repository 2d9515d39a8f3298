//! Admin operations that concern a whole realm: its revocation lists and its clusters.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Authority, Keypair, Validity, crl_to_pem};
use macula_infra::transport::tls::{
    Credentials, Enforcement, KeyAndChain, RealmAuthorities, Trust,
};
use macula_workload::health::FindingKind;
use macula_workload::identity::EphemeralRealm;
use macula_workload::{ErrorCode, Node};
use serde_json::json;
use test_needs::needs;

use super::{ask, assert_fails};
use crate::tests::until;

async fn start(credentials: Credentials) -> Node {
    Node::builder().credentials(credentials).start().await.unwrap()
}

#[tokio::test]
async fn revocation_list_is_accepted_again_but_not_after_a_newer_one() {
    let valid = Validity::from_now(TokioClock.since_epoch(), Duration::from_hours(24));
    let authority = Authority::generate("test", valid).unwrap();
    let key = Keypair::from_seed([1; 32]);
    let chain = vec![authority.issue(key.node_id(), valid, &[]).unwrap()];
    let authorities = vec![authority.certificate().clone()];
    let trust = Trust::Realm(RealmAuthorities { authorities, revocation_lists: Vec::new() });
    let identity = KeyAndChain { key, chain };
    let credentials =
        Credentials::new(&identity, trust, Enforcement::Enforce, || TokioClock.since_epoch());
    let node = start(credentials.unwrap()).await;

    let [first, second] = [1, 2].map(|number| {
        json!({ "list": crl_to_pem(&authority.revocation_list(&[], number, valid).unwrap()) })
    });
    for list in [&first, &first, &second] {
        ask(&node, "identity_add_list", list.clone()).await.unwrap();
    }
    assert_fails(ask(&node, "identity_add_list", first).await, ErrorCode::Invalid, "not newer");
}

// A voter searches for other clusters every 15 s.
#[needs(slow_tier)]
#[tokio::test]
async fn second_cluster_is_a_finding_and_its_voter_is_in_the_status() {
    // A node without seeds founds a cluster.
    let realm = EphemeralRealm::new().unwrap();
    let one = start(realm.issue().unwrap()).await;
    let other = start(realm.issue().unwrap()).await;
    for node in [&one, &other] {
        node.kv().put("a", "1").await.unwrap();
    }
    let foreign = ask(&other, "raft_status", json!({})).await.unwrap();

    // The call fails, but connects the nodes.
    one.mesh().add_address(other.id(), other.mesh().listening());
    one.remote(other.id()).handle::<u64, u64>("none").call(&0).await.unwrap_err();
    until(async || {
        let health = one.health().await;
        health.findings().iter().any(|finding| finding.kind == FindingKind::SecondCluster)
    })
    .await;

    let status = ask(&one, "raft_status", json!({ "node": one.id().to_string() })).await.unwrap();
    assert_eq!(status["other_groups"][0]["node"], other.id().to_string());
    assert_eq!(status["other_groups"][0]["group"], foreign["group"]);
}
