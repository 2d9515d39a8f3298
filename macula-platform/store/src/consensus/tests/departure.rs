//! Deploys that replace voters by new identities, without an operator.

use std::collections::BTreeMap;

use macula_platform_storage::harness::{Files, node};
use test_needs::needs;

use super::formation::{formed, problem, stop};
use super::{Node, Realm, until};
use crate::consensus::departure::RETURN_TIMEOUT;
use crate::consensus::{ClusterRole, Config, VoterProblem};
use crate::kv::limits::{DEPARTED, DEPARTED_MAX, departed_key};

impl Realm {
    /// Stops a node as its orderly shutdown does.
    async fn depart(&self, nodes: &mut BTreeMap<u8, Node>, number: u8) {
        let leaving = nodes.remove(&number).unwrap();
        leaving.consensus.depart().await;
        leaving.root.stop().await;
        self.members.send_modify(|members| members.retain(|other| *other != node(number)));
    }

    /// Starts a node, and waits until it votes.
    async fn add(&mut self, nodes: &mut BTreeMap<u8, Node>, number: u8, config: &Config) {
        let added = self.start_empty(number, config).await;
        until(|| problem(&added).is_none()).await;
        nodes.insert(number, added);
    }
}

fn joining() -> Config {
    Config { role: ClusterRole::Voter, join: true, ..Config::default() }
}

/// Forms a cluster as `macula init` and `macula init --voter` configure it.
async fn founded(realm: &mut Realm, last: u8) -> BTreeMap<u8, Node> {
    let mut nodes = BTreeMap::new();
    realm.add(&mut nodes, 1, &Config { role: ClusterRole::Founder, ..Config::default() }).await;
    for number in 2..=last {
        realm.add(&mut nodes, number, &joining()).await;
    }
    nodes
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn store_serves_client_while_all_voters_get_new_identities() {
    for is_started_first in [true, false] {
        let realm = &mut Realm::default();
        let mut nodes = founded(realm, 3).await;
        let client = realm.start_empty(200, &Config::default()).await;
        let (kv, deploys) = (&client.consensus.kv, u8::try_from(DEPARTED_MAX).unwrap() + 6);
        for old in 1..=deploys {
            if is_started_first {
                realm.add(&mut nodes, old + 3, &joining()).await;
            }
            realm.depart(&mut nodes, old).await;
            kv.put("a", old.to_string()).await.unwrap();
            if !is_started_first {
                realm.add(&mut nodes, old + 3, &joining()).await;
            }
        }
        formed(&nodes).await;
        assert_eq!(kv.get("a").await.unwrap().unwrap().version, u64::from(deploys));
        let member =
            nodes[&(deploys + 1)].consensus.voter.as_ref().unwrap().group.member().unwrap();
        let has_key = |number: &u8| member.state().get(&departed_key(node(*number))).is_some();
        until(|| (1..=deploys).filter(has_key).eq(7..=deploys)).await;
        client.root.stop().await;
        stop(nodes).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_shrinks_to_expected_voters_when_all_old_ones_stop_at_once() {
    for expected in [1_usize, 3] {
        let realm = &mut Realm::expecting(expected);
        let old = realm.form().await;
        old[&1].consensus.kv.put("a", "kept").await.unwrap();
        let mut nodes = BTreeMap::new();
        for number in (10..).take(expected) {
            realm.add(&mut nodes, number, &Config::default()).await;
        }
        let departures = old.into_values().map(|leaving| async move {
            leaving.consensus.begin_drain();
            leaving.consensus.depart().await;
            leaving.root.stop().await;
        });
        futures_util::future::join_all(departures).await;
        formed(&nodes).await;
        assert!(nodes[&10].consensus.kv.get("a").await.unwrap().is_some(), "{expected} voters");
        stop(nodes).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn released_voter_joins_again_unless_operator_has_removed_it() {
    let files = Files::new("departure");
    let stored = Config { folder: Some(files.0.clone()), ..joining() };
    let realm = &mut Realm::default();
    let mut nodes = founded(realm, 3).await;
    realm.add(&mut nodes, 4, &stored).await;
    let kv = nodes[&1].consensus.kv.clone();
    realm.depart(&mut nodes, 4).await;
    formed(&nodes).await;
    nodes.insert(4, realm.start_empty(4, &stored).await);
    formed(&nodes).await;

    realm.depart(&mut nodes, 4).await;
    kv.operator().remove(node(4)).await.unwrap();
    let removed = realm.start_empty(4, &stored).await;
    until(|| problem(&removed) == Some(VoterProblem::Removed)).await;
    removed.root.stop().await;
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn three_voters_keep_one_that_has_stopped_and_its_return_deletes_its_key() {
    let realm = &mut Realm::default();
    let mut nodes = founded(realm, 3).await;
    realm.depart(&mut nodes, 3).await;
    let kv = nodes[&1].consensus.kv.clone();
    let mut keys = kv.watch(DEPARTED, None).await.unwrap();
    assert_eq!(kv.operator().status(None).await.unwrap().members.voters.len(), 3);
    realm.add(&mut nodes, 3, &joining()).await;
    assert_eq!(keys.next().await.unwrap().item, None);
    formed(&nodes).await;
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn released_founder_with_empty_disk_joins_again() {
    let realm = &mut Realm::default();
    let mut nodes = founded(realm, 4).await;
    realm.depart(&mut nodes, 1).await;
    formed(&nodes).await;
    realm.add(&mut nodes, 1, &Config { role: ClusterRole::Founder, ..Config::default() }).await;
    formed(&nodes).await;
    stop(nodes).await;
}

async fn voter_count(of: &Node) -> usize {
    of.consensus.kv.operator().status(None).await.unwrap().members.voters.len()
}

#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn five_voters_keep_one_that_has_stopped_until_it_is_overdue() {
    let realm = &mut Realm::default();
    let mut nodes = founded(realm, 5).await;
    for number in 2..=4 {
        realm.depart(&mut nodes, number).await;
        assert_eq!(voter_count(&nodes[&1]).await, 5, "a restart in place has removed {number}");
        realm.add(&mut nodes, number, &joining()).await;
    }
    realm.depart(&mut nodes, 5).await;
    tokio::time::sleep(RETURN_TIMEOUT / 2).await;
    assert_eq!(voter_count(&nodes[&1]).await, 5);
    tokio::time::sleep(RETURN_TIMEOUT / 2).await;
    formed(&nodes).await;
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn five_voters_shrink_to_three_when_two_have_stopped() {
    let realm = &mut Realm::default();
    let mut nodes = founded(realm, 5).await;
    realm.depart(&mut nodes, 4).await;
    realm.depart(&mut nodes, 5).await;
    formed(&nodes).await;
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn stopping_voter_removes_stopped_one_before_leader_sees_it_silent() {
    let realm = &mut Realm::default();
    let mut nodes = founded(realm, 5).await;
    for (number, voters) in [(4, 5), (5, 3)] {
        realm.depart(&mut nodes, number).await;
        assert_eq!(voter_count(&nodes[&1]).await, voters);
    }
    stop(nodes).await;
}
