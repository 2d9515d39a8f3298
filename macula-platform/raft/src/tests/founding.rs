//! Tests of clusters that follow an earlier one: newly founded, or recovered from a survivor.

use bytes::Bytes;
use macula_core::counters::Counters;
use macula_platform_storage::harness::node;

use super::Sum;
use crate::Config;
use crate::bootstrap::{Beginning, RaftCounters};
use crate::harness::Group;
use crate::types::MemberId;

async fn propose(group: &Group<Sum>, number: u8, len: usize) -> u64 {
    group.members[&number].propose(Bytes::from(vec![7; len])).await.unwrap().0
}

#[test]
fn issued_numbers_increase_despite_clock_setback() {
    let counters = Counters::in_memory();
    let began = 1_800_000_000_000;
    let issued = RaftCounters::new(counters.clone(), began);
    let first = issued.founding();
    assert_eq!(first.unknown_ttl_ms, None);
    // JSON represents the number exactly.
    assert!(first.index == began * 1_000 && first.index < 1 << 53, "{first:?}");
    issued.grants(20_000);
    issued.grants(5_000);
    issued.reached(first.index + 10);
    // The clock was far ahead, and is put right.
    counters.observe("raft_index", first.index + (1 << 50));
    let second = RaftCounters::new(counters, began - 1_000).founding();
    assert!(second.index > first.index + (1 << 50), "{second:?}");
    assert_eq!(second.unknown_ttl_ms, Some(20_000));
    assert!(!issued.is_rebuilding());
    for is_rebuilding in [true, true, false, false] {
        issued.rebuilds(is_rebuilding);
        assert_eq!(issued.is_rebuilding(), is_rebuilding);
    }
    let third = issued.recovering(second.index + (1 << 40));
    assert!(third.index > second.index + (1 << 40), "{third:?}");
}

#[tokio::test(start_paused = true)]
async fn cluster_starts_after_given_index_and_accepts_voters() {
    let mut group = Group::<Sum>::new(Config::default());
    group.start(1).await;
    let at = Beginning { index: 1_000_000, unknown_ttl_ms: None };
    group.members[&1].found_at(at).await.unwrap();
    group.leader().await;
    let first = propose(&group, 1, 10).await;
    assert!(first > at.index && first < at.index + 10, "{first}");
    // A second founding changes nothing.
    group.members[&1].found_at(Beginning { index: 1 << 40, ..at }).await.unwrap();
    assert_eq!(propose(&group, 1, 1).await, first + 1);
    let second = group.start(2).await;
    group.members[&1].add_learner(second).await.unwrap();
    group.members[&1].set_voters([group.members[&1].id(), second]).await.unwrap();
    propose(&group, 1, 5).await;
    // Both come back with all of it.
    group.kill_all(&[1, 2]).await;
    group.start(1).await;
    group.start(2).await;
    let leader = group.leader().await;
    assert!(propose(&group, leader, 1).await > first + 1);
    assert_eq!(group.members[&leader].state().0, 17);
}

#[tokio::test(start_paused = true)]
async fn survivor_recovers_single_voter_cluster_with_all_its_entries() {
    let mut group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    let last = propose(&group, leader, 10).await;
    let term = group.members[&leader].term();
    let others: Vec<u8> = (1..=3).filter(|number| *number != leader).collect();
    // The leader is the one that is left: it leads no more, and does not know.
    group.kill_all(&others).await;
    let survivor = group.members[&leader].clone();
    assert!(survivor.heard_ago().is_some());
    let waiting = {
        let survivor = survivor.clone();
        tokio::spawn(async move { survivor.propose(Bytes::from_static(b"12345")).await })
    };
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    assert!(survivor.read_index().await.is_err());
    let at = Beginning { index: last + 1_000, unknown_ttl_ms: None };
    let name = MemberId::new(node(leader), 99);
    survivor.recover(at, name).await.unwrap();
    group.leader().await;
    // The entry in its log counts, though no other member had acknowledged it.
    assert_eq!(survivor.state().0, 15);
    assert!(survivor.term() > term);
    assert_eq!(survivor.group(), Some(name));
    assert!(propose(&group, leader, 1).await > last + 1_000);
    waiting.abort();
    // The lost members return, belong to another cluster, and change nothing.
    for number in others {
        group.start(number).await;
    }
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    assert_eq!(survivor.leader(), Some(survivor.id()));
    assert_eq!(survivor.state().0, 16);
    drop(survivor);
    group.kill(leader).await;
    group.start(leader).await;
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    let again = &group.members[&leader];
    assert_eq!((again.state().0, again.leader()), (16, Some(again.id())));
}

#[tokio::test(start_paused = true)]
async fn follower_recovers_single_voter_cluster_after_leader_loss() {
    let mut group = Group::<Sum>::of(2, Config::default()).await;
    let leader = group.leader().await;
    let last = propose(&group, leader, 10).await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    group.kill(leader).await;
    let left = 3 - leader;
    let at = Beginning { index: last + 1_000, unknown_ttl_ms: Some(5_000) };
    group.members[&left].recover(at, MemberId::new(node(left), 99)).await.unwrap();
    group.leader().await;
    assert_eq!(group.members[&left].state().0, 10);
    // Another one joins by a snapshot.
    let third = group.start(3).await;
    group.members[&left].add_learner(third).await.unwrap();
    propose(&group, left, 1).await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    assert_eq!(group.members[&3].state().0, 11);
    assert_eq!(group.members[&3].group(), group.members[&left].group());
}

#[tokio::test(start_paused = true)]
async fn new_voters_elect_leader_after_founder_is_lost() {
    let mut group = Group::<Sum>::new(Config::default());
    group.start(1).await;
    // The others begin with a snapshot, which names only the founder.
    let at = Beginning { index: 1_000, unknown_ttl_ms: None };
    group.members[&1].found_at(at).await.unwrap();
    group.leader().await;
    for number in [2, 3] {
        let added = group.start(number).await;
        let founder = &group.members[&1];
        founder.add_learner(added).await.unwrap();
        let voters = founder.members().voters.into_iter().chain([added]);
        founder.set_voters(voters.collect::<Vec<_>>()).await.unwrap();
    }
    group.kill(1).await;
    assert_ne!(group.leader().await, 1);
}
