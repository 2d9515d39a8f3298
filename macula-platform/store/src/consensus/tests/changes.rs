//! Changes that are refused because of the state that they lead to.

use std::collections::BTreeMap;

use macula_platform_raft::harness::SETTLED;
use macula_platform_storage::harness::node;

use super::formation::{formed, problem, stop};
use super::{Node, Realm, until};
use crate::consensus::{Config, VoterProblem};
use crate::kv::Error;

fn assert_refused(result: Result<(), Error>, reason: &str) {
    let is_refused = matches!(&result, Err(Error::ChangeRefused(why)) if why.contains(reason));
    assert!(is_refused, "not refused because of {reason:?}: {result:?}");
}

fn assert_not_drained(result: Result<(), Error>, reason: &str) {
    let is_refused = matches!(&result, Err(Error::NoChange(why)) if why.contains(reason));
    assert!(is_refused, "not refused because of {reason:?}: {result:?}");
}

/// Returns the leader and the two other voters.
async fn roles(nodes: &BTreeMap<u8, Node>, asked: u8) -> [u8; 3] {
    let leader = nodes[&asked].consensus.kv.operator().status(None).await.unwrap().leader.unwrap();
    let leader = (1..=3).find(|number| leader.node() == Ok(node(*number))).unwrap();
    [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
}

#[tokio::test(start_paused = true)]
async fn removal_or_drain_that_costs_quorum_is_refused_unless_forced() {
    let realm = &mut Realm::expecting(3);
    let nodes = realm.form().await;
    let [leader, healthy, down] = roles(&nodes, 1).await;
    let kv = &nodes[&leader].consensus.kv;
    assert_refused(kv.operator().remove(node(down)).await, "needs its 3 expected voters");
    kv.put("a", "1").await.unwrap();
    realm.wires.isolated.lock().insert(node(down));
    for needed in [leader, healthy] {
        assert_refused(kv.operator().remove(node(needed)).await, "does not respond");
        assert_not_drained(
            nodes[&needed].consensus.try_begin_drain().await,
            "would lose its quorum",
        );
    }
    kv.put("a", "2").await.unwrap();
    assert_eq!(roles(&nodes, leader).await[0], leader, "a refused drain has moved the leadership");
    realm.wires.mend();
    formed(&nodes).await;
    nodes[&down].consensus.try_begin_drain().await.unwrap();
    assert_not_drained(nodes[&healthy].consensus.try_begin_drain().await, "is drained");
    assert_refused(kv.operator().remove(node(healthy)).await, "is drained");
    kv.operator().force().remove(node(healthy)).await.unwrap();
    until(|| problem(&nodes[&healthy]) == Some(VoterProblem::Removed)).await;
    // The removal of a voter that is about to stop costs nothing.
    kv.operator().remove(node(down)).await.unwrap();
    kv.put("a", "3").await.unwrap();
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn drained_node_gets_neither_leadership_nor_vote() {
    let realm = &mut Realm::expecting(3);
    let mut nodes = realm.form().await;
    let [leader, staying, drained] = roles(&nodes, 1).await;
    nodes[&drained].consensus.begin_drain();
    let operator = nodes[&leader].consensus.kv.operator();
    assert_refused(operator.transfer(node(drained)).await, "is drained");
    assert_eq!(operator.resign().await, Ok(Some(node(staying))));
    assert_eq!(nodes[&staying].consensus.kv.operator().resign().await, Ok(Some(node(leader))));
    // A drained node that leads nevertheless hands over again.
    operator.clone().force().transfer(node(drained)).await.unwrap();
    tokio::time::sleep(SETTLED).await;
    assert_ne!(roles(&nodes, 1).await[0], drained);

    realm.formation.expected_voters = 0;
    let waits = Config { role: crate::consensus::ClusterRole::Voter, ..Config::default() };
    nodes.insert(4, realm.start_empty(4, &waits).await);
    nodes[&4].consensus.begin_drain();
    assert_refused(operator.add_voter(node(4)).await, "is drained");
    assert_refused(operator.replace(node(staying), node(4)).await, "is drained");
    stop(nodes).await;
}
