//! Whole voters and clients beside members without the role that found, join and lead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_core::network::VotingRight;
use macula_core::random::SeededRng;
use macula_platform_raft::harness::WithoutRole;
use macula_platform_storage::harness::{assert_fails, node};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::formation::{formed, stop};
use super::{Node, Realm, until};
use crate::consensus::{ClusterRole, Config};

impl Realm {
    fn without_role(&self, number: u8, right: VotingRight) {
        self.wires.rights.lock().insert(node(number), Arc::new(WithoutRole(right)));
    }

    /// Starts a member without the role: it founds a cluster with false data, or waits like a voter.
    async fn start_impostor(&mut self, number: u8, right: VotingRight, founds: bool) -> Node {
        self.without_role(number, right);
        if !founds {
            return self.start_empty(number, &Config::default()).await;
        }
        let formation = std::mem::take(&mut self.formation);
        let founder = self.start(number, &Config::default(), false).await;
        self.formation = formation;
        self.members.send_modify(|members| members.extend([node(number)]));
        founder.consensus.kv.put("owner", "impostor").await.unwrap();
        founder
    }
}

async fn run_world(seed: u64) {
    let (mut realm, mut random) = (Realm::expecting(3), SeededRng::from_seed(seed));
    let right = if seed.is_multiple_of(2) { VotingRight::Denied } else { VotingRight::Unproven };
    // The ids decide who founds, and differ between the worlds.
    let first = u8::try_from(random.gen_range(200)).unwrap();
    let ([a, b, c], [x, y], client) =
        ([1, 2, 3].map(|at| first + at), [first + 4, first + 5], first + 6);
    let mut pause = || sleep(Duration::from_millis(random.gen_range(1_500)));
    let mut others = BTreeMap::from([(x, realm.start_impostor(x, right, true).await)]);
    others.insert(y, realm.start_impostor(y, right, seed % 4 < 2).await);
    let mut voters = BTreeMap::from([(a, realm.start_empty(a, &Config::default()).await)]);
    let mut attempts = JoinSet::new();
    for (impostor, victim) in [(x, [a, b, y][usize::from(first % 3)]), (y, a)] {
        let operator = others[&impostor].consensus.kv.operator().force();
        attempts.spawn(async move { operator.add_voter(node(victim)).await });
    }
    pause().await;
    realm.without_role(client, right);
    others.insert(client, realm.start_empty(client, &Config::default()).await);
    let (kv, own) = (others[&client].consensus.kv.clone(), voters[&a].consensus.kv.clone());
    let reads = [kv.clone(), own].map(|kv| tokio::spawn(async move { kv.get("owner").await }));
    realm.wires.cut_pair(a, c, seed.is_multiple_of(3));
    for number in [b, c] {
        pause().await;
        voters.insert(number, realm.start_empty(number, &Config::default()).await);
    }
    pause().await;
    realm.wires.mend();
    formed(&voters).await;
    for read in reads {
        let read = read.await.unwrap();
        assert!(!matches!(read, Ok(Some(_))), "seed {seed}: a client has read {read:?}");
    }
    kv.put("owner", "voters").await.unwrap();
    assert_eq!(
        voters[&b].consensus.kv.get("owner").await.unwrap().unwrap().value,
        "voters",
        "seed {seed}"
    );
    attempts.shutdown().await;
    stop(voters).await;
    stop(others).await;
}

#[tokio::test(start_paused = true)]
async fn voters_and_clients_use_no_cluster_of_members_without_the_role() {
    for seed in macula_core::sim::seeds(6) {
        Box::pin(run_world(seed)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn voters_without_a_role_that_an_operator_has_added_lead_and_serve() {
    let (mut realm, waits) =
        (Realm::default(), Config { role: ClusterRole::Voter, ..Config::default() });
    let mut nodes = BTreeMap::from([(1, realm.start(1, &Config::default(), false).await)]);
    let operator = nodes[&1].consensus.kv.operator();
    for number in [2, 3] {
        realm.without_role(number, VotingRight::Unproven);
        nodes.insert(number, realm.start_empty(number, &waits).await);
        operator.add_voter(node(number)).await.unwrap();
    }
    realm.without_role(8, VotingRight::Denied);
    let denied = realm.start_empty(8, &waits).await;
    assert_fails(operator.add_voter(node(8)).await, "may not advertise");
    // Voter 1 shows a voter with the role that this leader may add it.
    operator.transfer(node(2)).await.unwrap();
    nodes.insert(4, realm.start_empty(4, &waits).await);
    operator.add_voter(node(4)).await.unwrap();
    formed(&nodes).await;
    let operator = nodes[&2].consensus.kv.operator();
    for number in [1, 4] {
        operator.remove(node(number)).await.unwrap();
        nodes.remove(&number).unwrap().root.stop().await;
    }
    until(|| realm.board.nodes().len() == 2).await;
    nodes.insert(9, realm.start_empty(9, &Config::default()).await);
    nodes[&9].consensus.kv.put("a", "1").await.unwrap();
    denied.root.stop().await;
    stop(nodes).await;
}
