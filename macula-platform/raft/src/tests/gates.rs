//! Tests with slow disks: entries on too few disks are neither acknowledged nor visible, and no
//! leader is deposed because of them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use test_needs::needs;
use tokio::task::JoinHandle;

use super::{LOG, Sum};
use crate::harness::{Group, SETTLED, until_timeout};
use crate::{Config, ConsensusNode, election_timer};

/// Long enough for whatever does not wait for a disk, and longer than a lease.
const WHILE: Duration = Duration::from_millis(800);

fn propose(member: &Arc<ConsensusNode<Sum>>, len: usize) -> JoinHandle<bool> {
    let member = Arc::clone(member);
    tokio::spawn(async move { member.propose(Bytes::from(vec![7; len])).await.is_ok() })
}

/// Returns the states of all members.
fn seen(group: &Group<Sum>) -> Vec<u64> {
    group.members.values().map(|member| member.state().0).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn single_voter_acknowledges_only_synced_entries() {
    let mut group = Group::<Sum>::new(Config::default());
    group.start(1).await;
    group.members[&1].found().await.unwrap();
    group.leader().await;
    group.disks[&1].stall(true);
    let proposed = propose(&group.members[&1], 10);
    tokio::time::sleep(WHILE).await;
    assert!(!proposed.is_finished());
    assert_eq!(seen(&group), [0]);
    group.disks[&1].stall(false);
    assert!(proposed.await.unwrap());
    assert_eq!(seen(&group), [10]);
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_missing_on_leader_disk_is_invisible_and_deposes_no_leader() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    let (member, id) = (&group.members[&leader], group.members[&leader].id());
    assert!(propose(member, 10).await.unwrap());
    group.disks[&leader].stall(true);
    let proposed = propose(member, 5);
    // The others have it on their disks meanwhile.
    tokio::time::sleep(WHILE).await;
    assert!(!proposed.is_finished());
    assert!(seen(&group).iter().all(|sum| *sum <= 10), "{:?}", seen(&group));
    assert!(group.members.values().all(|member| member.leader() == Some(id)));
    assert!(member.lease_until().is_some());
    group.disks[&leader].stall(false);
    assert!(proposed.await.unwrap());
    until_timeout(SETTLED, || seen(&group) == [15, 15, 15]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_is_acknowledged_only_when_on_majority_of_disks() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    let (member, id) = (&group.members[&leader], group.members[&leader].id());
    let others: Vec<u8> = (1..=3).filter(|number| *number != leader).collect();
    let [one, other] = others[..] else { panic!("there are three") };
    group.disks[&one].stall(true);
    assert!(propose(member, 10).await.unwrap());
    group.disks[&other].stall(true);
    let proposed = propose(member, 5);
    tokio::time::sleep(WHILE).await;
    assert!(!proposed.is_finished());
    assert!(seen(&group).iter().all(|sum| *sum <= 10), "{:?}", seen(&group));
    group.disks[&one].stall(false);
    assert!(proposed.await.unwrap());
    group.disks[&other].stall(false);
    until_timeout(SETTLED, || seen(&group) == [15, 15, 15]).await;
    assert_eq!(member.leader(), Some(id));
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_entries_share_disk_syncs() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    let before: Vec<u64> = group.disks.values().map(|disk| disk.syncs()).collect();
    group.disks[&leader].stall(true);
    let proposed: Vec<JoinHandle<bool>> =
        (0..64).map(|_| propose(&group.members[&leader], 1)).collect();
    tokio::time::sleep(WHILE).await;
    group.disks[&leader].stall(false);
    for proposed in proposed {
        assert!(proposed.await.unwrap());
    }
    until_timeout(SETTLED, || seen(&group) == [64, 64, 64]).await;
    for (disk, before) in group.disks.values().zip(before) {
        let syncs = disk.syncs() - before;
        assert!(syncs < 64, "{syncs} for 64 entries");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_that_lost_entries_can_lead_only_in_later_term() {
    let mut group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    let (member, disk) = (Arc::clone(&group.members[&leader]), group.disks[&leader].clone());
    assert!(propose(&member, 10).await.unwrap());
    until_timeout(SETTLED, || seen(&group) == [10, 10, 10]).await;
    let (term, last) = (member.term(), member.last_log());
    let before = disk.bytes(LOG);
    disk.stall(true);
    let proposed = propose(&member, 5);
    until_timeout(SETTLED, || group.members.values().all(|member| member.last_log() > last)).await;
    // The others have it; this one loses it with its power.
    disk.cut_after(0);
    disk.stall(false);
    group.kill(leader).await;
    assert!(!proposed.await.unwrap());
    disk.put(LOG, &before);
    group.start(leader).await;
    assert_eq!(group.members[&leader].last_log(), last);
    let next = group.leader().await;
    assert!(propose(&group.members[&next], 100).await.unwrap());
    until_timeout(SETTLED, || seen(&group).iter().all(|sum| *sum == 115 || *sum == 110)).await;
    let sums: BTreeSet<u64> = seen(&group).into_iter().collect();
    assert_eq!(sums.len(), 1, "one log, one state: {sums:?}");
    assert!(group.members[&next].term() > term);
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_reports_failed_write_without_further_proposals() {
    let group = Group::<Sum>::of(3, Config::default()).await;
    let leader = group.leader().await;
    let member = &group.members[&leader];
    assert!(propose(member, 10).await.unwrap());
    group.disks[&leader].cut_after(0);
    let proposed = propose(member, 5);
    tokio::time::timeout(SETTLED, member.failed()).await.expect("it goes on");
    member.stop().await;
    assert!(!proposed.await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn hanging_disk_stops_member_after_timeout() {
    let ms = Duration::from_millis;
    let elections =
        election_timer::Config { lease: ms(50), heartbeat: ms(10), ..Default::default() };
    let mut group = Group::<Sum>::new(Config { elections, ..Config::default() });
    group.start(1).await;
    group.members[&1].found().await.unwrap();
    group.leader().await;
    let member = &group.members[&1];
    // An idle member does not count as hanging.
    assert!(tokio::time::timeout(ms(2_500), member.failed()).await.is_err());
    group.disks[&1].stall(true);
    let proposed = propose(member, 10);
    let why = tokio::time::timeout(SETTLED, member.failed()).await.expect("it goes on");
    assert!(why.contains("made no progress"), "{why}");
    group.disks[&1].stall(false);
    assert!(proposed.await.unwrap());
}

#[needs(slow_tier)]
#[tokio::test(flavor = "multi_thread")]
async fn entries_waiting_for_disk_are_bounded() {
    let (len, count) = (1_usize << 20, 80_u64);
    let mut group = Group::<Sum>::new(Config::default());
    group.start(1).await;
    group.members[&1].found().await.unwrap();
    group.leader().await;
    let member = &group.members[&1];
    let first = member.last_log().map_or(0, |last| last.index);
    group.disks[&1].stall(true);
    let proposed: Vec<JoinHandle<bool>> = (0..count).map(|_| propose(member, len)).collect();
    tokio::time::sleep(WHILE).await;
    let waiting = member.last_log().map_or(0, |last| last.index) - first;
    assert!((1..=65).contains(&waiting), "{waiting} MiB wait");
    group.disks[&1].stall(false);
    for proposed in proposed {
        assert!(proposed.await.unwrap());
    }
    assert_eq!(seen(&group), [count * len as u64]);
}
