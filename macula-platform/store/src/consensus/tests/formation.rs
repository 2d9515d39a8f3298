//! Clusters that form and heal by themselves, and roles that follow from the files of a node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_core::counters::Counters;
use macula_core::random::SeededRng;
use macula_platform_raft::harness::SETTLED;
use macula_platform_raft::types::MemberId;
use macula_platform_storage::harness::{Files, node};
use test_needs::needs;

use super::{Node, Realm, until};
use crate::consensus::{ClusterRole, Config, VoterProblem, has_voter_files};

pub(super) fn problem(node: &Node) -> Option<VoterProblem> {
    node.consensus.voter.as_ref().unwrap().problem()
}

fn voters(node: &Node) -> BTreeSet<MemberId> {
    let status = node.consensus.voter.as_ref().unwrap().service.status();
    status.map(|status| status.members.voters).unwrap_or_default()
}

/// Waits until all nodes are ready, and are the voters of one cluster.
pub(super) async fn formed(nodes: &BTreeMap<u8, Node>) {
    let is_formed = || {
        let lists: BTreeSet<_> = nodes.values().map(voters).collect();
        let has_all = lists.len() == 1 && lists.iter().all(|voters| voters.len() == nodes.len());
        has_all && nodes.values().all(|node| problem(node).is_none())
    };
    for _ in 0..6_000 {
        if is_formed() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let states: Vec<_> = nodes.values().map(|node| (problem(node), voters(node))).collect();
    panic!("the nodes form no cluster: {states:?}");
}

impl Realm {
    pub(super) fn expecting(count: usize) -> Self {
        let mut realm = Self::default();
        realm.formation.expected_voters = count;
        realm
    }

    /// Starts a node with seeds, and with an empty disk unless the configuration has a folder.
    pub(super) async fn start_empty(&mut self, number: u8, config: &Config) -> Node {
        (self.life, self.counters) = (self.life + 1, Counters::in_memory());
        self.members.send_modify(|members| members.extend([node(number)]));
        self.start(number, config, true).await
    }

    /// Forms a cluster of the expected voters.
    pub(super) async fn form(&mut self) -> BTreeMap<u8, Node> {
        let mut nodes = BTreeMap::new();
        for number in (1..).take(self.formation.expected_voters) {
            nodes.insert(number, self.start_empty(number, &Config::default()).await);
        }
        formed(&nodes).await;
        nodes
    }
}

pub(super) async fn stop(nodes: BTreeMap<u8, Node>) {
    for node in nodes.into_values() {
        node.root.stop().await;
    }
}

async fn is_written(node: &Node, key: &'static str) -> bool {
    node.consensus.kv.timeout(SETTLED).put(key, "x").await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn expected_voters_form_one_cluster_and_accept_no_data_before() {
    let mut realm = Realm::expecting(3);
    let mut nodes = BTreeMap::new();
    for number in [2, 1] {
        nodes.insert(number, realm.start_empty(number, &Config::default()).await);
    }
    assert!(!is_written(&nodes[&1], "early").await);
    let waits = problem(&nodes[&2]).unwrap().to_string();
    assert!(waits.contains("2 of 3 nodes"), "{waits}");
    nodes.insert(3, realm.start_empty(3, &Config::default()).await);
    formed(&nodes).await;
    assert!(is_written(&nodes[&1], "late").await);
    stop(nodes).await;
}

/// Five nodes start while links are cut and disks are lost, so that several of them found a cluster.
#[needs(slow_tier)]
#[tokio::test(start_paused = true)]
async fn expected_voters_form_one_cluster_with_all_writes_under_faults() {
    let mut seeds_with_rivals = 0;
    let seeds = macula_core::sim::seeds(10);
    for seed in seeds.clone() {
        let (mut realm, mut random) = (Realm::expecting(3), SeededRng::from_seed(seed));
        // The nodes find each other only in the directory, where a silent node is no obstacle.
        let mut pick = || u8::try_from(random.gen_range(5)).unwrap() + 1;
        let mut by_id = [1, 2, 3, 4, 5];
        by_id.sort_by_key(|number| *node(*number).as_bytes());
        realm.wires.cut_pair(by_id[0], by_id[1], true);
        (0..seed % 4).for_each(|_| realm.wires.cut_pair(pick(), pick(), true));
        realm.wires.isolated.lock().extend((1..=5).map(node));
        realm.wires.parted.lock().extend((1..=5).map(node));
        let mut nodes = BTreeMap::new();
        for number in 1..=5 {
            nodes.insert(number, realm.start_empty(number, &Config::default()).await);
            realm.members.send_modify(BTreeSet::clear);
        }
        tokio::time::sleep(SETTLED).await;
        realm.wires.isolated.lock().clear();
        tokio::time::sleep(SETTLED).await;
        let founders = nodes.values().filter(|node| !voters(node).is_empty()).count();
        seeds_with_rivals += u64::from(founders > 1);
        let lost = pick();
        nodes.remove(&lost).unwrap().root.stop().await;
        nodes.insert(lost, realm.start_empty(lost, &Config::default()).await);
        realm.wires.parted.lock().clear();
        let mut written = Vec::new();
        for (number, key) in (1..).zip(["a", "b", "c", "d", "e"]) {
            written.extend(is_written(&nodes[&number], key).await.then_some(key));
        }
        realm.wires.mend();
        formed(&nodes).await;
        for key in written {
            let read = nodes[&lost].consensus.kv.for_new_user().get(key).await.unwrap();
            assert!(read.is_some(), "seed {seed}: the write of {key} is lost");
        }
        stop(nodes).await;
    }
    assert!(seeds_with_rivals > 0 || seeds.count() == 1, "no seed has led to two founders");
}

#[tokio::test(start_paused = true)]
async fn voter_with_empty_disk_replaces_its_earlier_member_only_with_quorum() {
    let mut realm = Realm::expecting(3);
    let mut nodes = realm.form().await;
    assert!(is_written(&nodes[&1], "kept").await);
    for number in 1..=3 {
        nodes.remove(&number).unwrap().root.stop().await;
        nodes.insert(number, realm.start_empty(number, &Config::default()).await);
        assert!(problem(&nodes[&number]).is_some(), "a voter without data is ready");
        formed(&nodes).await;
        assert!(nodes[&number].consensus.kv.get("kept").await.unwrap().is_some());
    }
    // Two empty voters and a new node are as many as expected, but one voter knows the cluster.
    nodes[&3].consensus.kv.operator().transfer(node(1)).await.unwrap();
    for number in [1, 2] {
        nodes.remove(&number).unwrap().root.stop().await;
    }
    for number in [1, 2, 4] {
        nodes.insert(number, realm.start_empty(number, &Config::default()).await);
    }
    tokio::time::sleep(SETTLED * 4).await;
    for number in [1, 2, 4] {
        assert_eq!(voters(&nodes[&number]), BTreeSet::new(), "a second cluster was founded");
        assert!(matches!(problem(&nodes[&number]), Some(VoterProblem::WithoutCluster(_))));
    }
    let status = nodes[&3].consensus.kv.operator().status(None).await.unwrap();
    assert_eq!(status.member.node(), Ok(node(3)), "the status is that of the emptied leader");
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn founder_with_empty_disk_founds_no_cluster_beside_existing_one() {
    let founder = Config { role: ClusterRole::Founder, ..Config::default() };
    let joins = Config { role: ClusterRole::Voter, join: true, ..Config::default() };
    let (mut realm, mut nodes) = (Realm::default(), BTreeMap::new());
    for (number, config) in [(1, &founder), (2, &joins), (3, &joins)] {
        nodes.insert(number, realm.start_empty(number, config).await);
    }
    formed(&nodes).await;
    assert!(is_written(&nodes[&1], "kept").await);
    nodes.remove(&1).unwrap().root.stop().await;
    // The other voters are members of the mesh, and do not respond at first.
    realm.wires.isolated.lock().insert(node(1));
    nodes.insert(1, realm.start_empty(1, &founder).await);
    assert!(!is_written(&nodes[&1], "split").await);
    realm.wires.mend();
    formed(&nodes).await;
    assert!(nodes[&1].consensus.kv.get("kept").await.unwrap().is_some());
    stop(nodes).await;
}

/// Lets a client use a cluster of a founder and `joined` further voters. Stops all voters in order, and starts the
/// founder with an empty disk. Returns the founder and the client.
async fn founder_beside_client(realm: &mut Realm, joined: u8) -> (Node, Node) {
    let founder = Config { role: ClusterRole::Founder, ..Config::default() };
    let joins = Config { role: ClusterRole::Voter, join: true, ..Config::default() };
    let mut nodes = BTreeMap::from([(1, realm.start_empty(1, &founder).await)]);
    let client = realm.start_empty(9, &Config::default()).await;
    assert!(is_written(&client, "kept").await);
    for number in (2..).take(joined.into()) {
        nodes.insert(number, realm.start_empty(number, &joins).await);
    }
    formed(&nodes).await;
    // A node makes this check every few seconds.
    assert_eq!(client.consensus.kv.operator().health().await.unwrap().voters, nodes.len());
    stop(nodes).await;
    realm.members.send_replace([node(9)].into());
    (realm.start_empty(1, &founder).await, client)
}

#[tokio::test(start_paused = true)]
async fn founder_waits_while_client_knows_voters_that_have_stopped() {
    let mut realm = Realm::default();
    let (founder, client) = founder_beside_client(&mut realm, 2).await;
    assert!(!is_written(&founder, "split").await);
    let waits = problem(&founder).unwrap().to_string();
    assert!(waits.contains(&format!("{} knows of a cluster", node(9).short())), "{waits}");
    // The remedy of the message.
    client.root.stop().await;
    let client = realm.start_empty(9, &Config::default()).await;
    formed(&BTreeMap::from([(1, founder)])).await;
    client.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_voter_with_empty_disk_founds_new_cluster_beside_its_client() {
    let (founder, client) = founder_beside_client(&mut Realm::default(), 0).await;
    let nodes = BTreeMap::from([(1, founder)]);
    formed(&nodes).await;
    client.root.stop().await;
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn first_node_without_seeds_and_files_waits_for_voters_that_it_had() {
    let mut realm = Realm::default();
    let (counters, founder) =
        (realm.counters.clone(), realm.start(1, &Config::default(), false).await);
    let joins = Config { role: ClusterRole::Voter, join: true, ..Config::default() };
    let nodes = BTreeMap::from([(1, founder), (2, realm.start_empty(2, &joins).await)]);
    formed(&nodes).await;
    tokio::time::sleep(SETTLED).await;
    stop(nodes).await;
    let realm = Realm { life: 9, counters, ..Realm::default() };
    let founder = realm.start(1, &Config::default(), false).await;
    assert!(!is_written(&founder, "split").await);
    assert!(problem(&founder).unwrap().to_string().contains("had other voters"));
    founder.root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn voter_with_files_stays_voter_as_client_until_it_is_removed() {
    let files = Files::new("role");
    let mut realm = Realm::default();
    let founder = realm.start(1, &Config::default(), false).await;
    let stored = Config { folder: Some(files.0.clone()), ..Config::default() };
    let joins = Config { role: ClusterRole::Voter, join: true, ..stored.clone() };
    let mut nodes = BTreeMap::from([(1, founder), (2, realm.start_empty(2, &joins).await)]);
    formed(&nodes).await;
    for role in [ClusterRole::Auto, ClusterRole::Client] {
        nodes.remove(&2).unwrap().root.stop().await;
        nodes.insert(2, realm.start_empty(2, &Config { role, ..stored.clone() }).await);
        formed(&nodes).await;
        assert!(is_written(&nodes[&1], "both").await);
        assert!(nodes[&2].consensus.voter.as_ref().unwrap().contradicts_configuration());
    }
    nodes[&1].consensus.kv.operator().remove(node(2)).await.unwrap();
    until(|| !has_voter_files(&files.0) && problem(&nodes[&2]).is_none()).await;
    assert!(is_written(&nodes[&2], "client").await);
    stop(nodes).await;
}
