//! Voters whose files are replaced by an earlier copy while the others run on.

use std::collections::BTreeMap;

use macula_platform_storage::harness::node;
use macula_platform_storage::media::CopyDetector as _;

use super::Sum;
use crate::harness::{Group, RaftDefect, SETTLED, until, until_timeout};
use crate::{Config, RestoreRisk};

/// Proposes entries, and waits until a member has applied them.
async fn fill(group: &Group<Sum>, member: u8, count: u64) -> u64 {
    let mut sum = 0;
    for _ in 0..count {
        sum = group.propose(1).await;
    }
    until_timeout(SETTLED, || group.members[&member].state().0 == sum).await;
    sum
}

async fn restore(group: &mut Group<Sum>, member: u8, backup: &BTreeMap<String, Vec<u8>>) {
    restore_by(RestoreTool::NewFolder, group, member, backup).await;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RestoreTool {
    /// The voter notices the copy by itself.
    NewFolder,
    /// Only the other voters know that the files are old.
    FileSystemSnapshot,
    /// A backup of release 0.1.0 is copied over the folder, whose generations stay.
    OverFolder,
}

const TOOLS: [RestoreTool; 3] =
    [RestoreTool::NewFolder, RestoreTool::FileSystemSnapshot, RestoreTool::OverFolder];

async fn restore_by(
    tool: RestoreTool,
    group: &mut Group<Sum>,
    member: u8,
    backup: &BTreeMap<String, Vec<u8>>,
) {
    group.kill(member).await;
    let mut backup = backup.clone();
    if tool == RestoreTool::OverFolder {
        backup.extend(group.disks[&member].backup().remove_entry("generations"));
    }
    group.disks[&member].restore(&backup);
    if tool != RestoreTool::NewFolder {
        group.disks[&member].accept();
    }
    group.start(member).await;
}

/// Returns the leader and the two other members.
async fn roles(group: &Group<Sum>) -> (u8, u8, u8) {
    let leader = group.leader().await;
    (leader, leader % 3 + 1, (leader + 1) % 3 + 1)
}

#[tokio::test(start_paused = true)]
async fn restored_voter_catches_up_by_log_or_snapshot_while_leader_stays() {
    let short = Config { snapshot_entries: 20, kept_entries: 5, ..Config::default() };
    for config in [Config::default(), short] {
        let mut group = Group::<Sum>::of(3, config).await;
        let (leader, victim, other) = roles(&group).await;
        fill(&group, victim, 25).await;
        let backup = group.disks[&victim].backup();
        fill(&group, victim, 50).await;
        let vote = group.members[&leader].vote();
        restore(&mut group, victim, &backup).await;
        assert_eq!(fill(&group, victim, 5).await, 80);
        until_timeout(SETTLED, || !group.disks[&victim].is_copy()).await;
        assert_eq!(group.members[&leader].vote(), vote, "the leader was deposed");
        assert_eq!(group.members[&victim].restore_risk(), None);
        // The restored voter counts for the majority again.
        group.kill(other).await;
        assert_eq!(group.propose(1).await, 81);
    }
}

#[tokio::test(start_paused = true)]
async fn restored_leader_follows_next_leader_and_leads_in_no_earlier_term() {
    let mut group = Group::<Sum>::of(3, Config::default()).await;
    let mut sum = 0;
    for _ in 0..5 {
        let (leader, _, _) = roles(&group).await;
        let backup = group.disks[&leader].backup();
        sum += 10;
        assert_eq!(fill(&group, leader, 10).await, sum);
        let term = group.members[&leader].term();
        restore(&mut group, leader, &backup).await;
        sum += 10;
        assert_eq!(fill(&group, leader, 10).await, sum);
        until_timeout(SETTLED, || !group.disks[&leader].is_copy()).await;
        assert!(group.members[&leader].term() > term);
    }
}

/// Restores a voter that had acknowledged an entry, and connects it only to a voter without that
/// entry. Returns the sum of all entries that these two have, if they elect a leader.
async fn elected_without_entry(
    tool: RestoreTool,
    bug: Option<RaftDefect>,
) -> (Group<Sum>, Option<u64>) {
    let mut group = Group::<Sum>::of(3, Config::default()).await;
    let (leader, victim, behind) = roles(&group).await;
    fill(&group, victim, 1).await;
    fill(&group, behind, 1).await;
    let backup = group.disks[&victim].backup();
    // The third voter sees a later state of the victim's files, but not the last one.
    fill(&group, behind, 1).await;
    tokio::time::sleep(SETTLED).await;
    group.wires.isolated.lock().insert(node(behind));
    assert_eq!(group.propose(10).await, 13);
    group.wires.isolated.lock().insert(node(leader));
    group.wires.isolated.lock().remove(&node(behind));
    group.bug = bug;
    restore_by(tool, &mut group, victim, &backup).await;
    tokio::time::sleep(SETTLED).await;
    let mut elected = None;
    for number in [victim, behind] {
        if group.members[&number].read_index().await.is_ok() {
            elected = Some(group.members[&number].state().0);
        }
    }
    (group, elected)
}

#[tokio::test(start_paused = true)]
async fn restored_voter_elects_no_leader_without_entry_that_it_acknowledged() {
    for tool in TOOLS {
        let (group, elected) = elected_without_entry(tool, None).await;
        assert_eq!(elected, None, "{tool:?}");
        group.wires.isolated.lock().clear();
        assert_eq!(group.propose(100).await, 113);
        // The check is what prevents it.
        let (_group, elected) = elected_without_entry(tool, Some(RaftDefect::TrustsCopies)).await;
        assert_eq!(elected, Some(3), "{tool:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn later_start_reveals_restore_across_restarts_of_all_voters() {
    let mut group = Group::<Sum>::of(3, Config::default()).await;
    let (leader, victim, witness) = roles(&group).await;
    tokio::time::sleep(SETTLED).await;
    let backup = group.disks[&victim].backup();
    group.kill(victim).await;
    group.start(victim).await;
    until_timeout(SETTLED, || !group.members[&victim].is_behind()).await;
    assert!(!group.members[&victim].is_restoring(), "a restart counts as a restore");
    group.kill_all(&[leader, witness]).await;
    restore_by(RestoreTool::FileSystemSnapshot, &mut group, victim, &backup).await;
    // Starts without a witness do not hide the restore.
    for _ in 0..3 {
        tokio::time::sleep(SETTLED).await;
        group.kill(victim).await;
        group.start(victim).await;
    }
    group.start(witness).await;
    until_timeout(SETTLED, || group.members[&victim].is_restoring()).await;
    tokio::time::sleep(SETTLED).await;
    group.kill_all(&[victim, witness]).await;
    group.start(victim).await;
    assert!(group.members[&victim].is_restoring(), "a restart forgets the restore");
    group.start(leader).await;
    group.start(witness).await;
    until_timeout(SETTLED, || !group.members[&victim].is_restoring()).await;
    assert_eq!(group.propose(1).await, 1);
}

#[tokio::test(start_paused = true)]
async fn cluster_whose_voters_are_all_restored_continues_from_latest_backup() {
    let mut group = Group::<Sum>::of(3, Config::default()).await;
    let mut backups = BTreeMap::new();
    for number in 1..=3 {
        fill(&group, number, 10).await;
        backups.insert(number, group.disks[&number].backup());
    }
    fill(&group, 1, 10).await;
    group.kill_all(&[1, 2, 3]).await;
    for (number, backup) in &backups {
        group.disks[number].restore(backup);
        group.start(*number).await;
    }
    assert_eq!(group.propose(1).await, 31);
    until_timeout(SETTLED, || group.disks.values().all(|disk| !disk.is_copy())).await;
    let risks: Vec<_> = group.members.values().map(|member| member.restore_risk()).collect();
    assert!(risks.contains(&Some(RestoreRisk::AllCopies)), "{risks:?}");
}

#[tokio::test(start_paused = true)]
async fn single_restored_voter_continues_unless_cluster_has_grown() {
    for tool in TOOLS {
        restore_single_voter(tool).await;
    }
}

async fn single_voter() -> Group<Sum> {
    let mut group = Group::<Sum>::new(Config::default());
    group.start(1).await;
    group.members[&1].found().await.unwrap();
    group
}

/// Adds the voters 2 and 3 to the only one.
async fn grow_to_three(group: &mut Group<Sum>) {
    let mut voters = vec![group.members[&1].id()];
    for number in [2, 3] {
        let id = group.start(number).await;
        group.members[&1].add_learner(id).await.unwrap();
        voters.push(id);
    }
    group.members[&1].set_voters(voters).await.unwrap();
}

async fn restore_single_voter(tool: RestoreTool) {
    let mut group = single_voter().await;
    assert_eq!(group.propose(1).await, 1);
    let backup = group.disks[&1].backup();
    assert_eq!(group.propose(1).await, 2);
    restore_by(tool, &mut group, 1, &backup).await;
    tokio::time::sleep(SETTLED).await;
    assert_eq!(group.propose(1).await, 2);

    let backup = group.disks[&1].backup();
    grow_to_three(&mut group).await;
    assert_eq!(group.propose(1).await, 3);
    tokio::time::sleep(SETTLED).await;
    restore_by(tool, &mut group, 1, &backup).await;
    tokio::time::sleep(SETTLED * 4).await;
    assert!(group.members[&1].read_index().await.is_err(), "two leaders serve one cluster");
    assert_ne!(group.leader().await, 1);
    assert_eq!(group.propose(1).await, 4);
}

/// Returns a backup of the victim with the first entry, and isolates the voter that is to stay at that entry.
async fn back_up_and_isolate(
    group: &Group<Sum>,
    victim: u8,
    behind: u8,
) -> BTreeMap<String, Vec<u8>> {
    fill(group, behind, 1).await;
    tokio::time::sleep(SETTLED).await;
    group.wires.isolated.lock().insert(node(behind));
    group.disks[&victim].backup()
}

#[tokio::test(start_paused = true)]
async fn restore_without_witness_is_warned_of_and_witness_keeps_lost_writes() {
    let mut group = Group::<Sum>::of(3, Config::default()).await;
    let (witness, victim, behind) = roles(&group).await;
    let backup = back_up_and_isolate(&group, victim, behind).await;
    assert_eq!(fill(&group, witness, 10).await, 11);
    tokio::time::sleep(SETTLED).await;

    // The two others cannot know of the writes.
    *group.wires.isolated.lock() = [node(witness)].into();
    restore_by(RestoreTool::FileSystemSnapshot, &mut group, victim, &backup).await;
    assert_eq!(group.propose(100).await, 101);
    let silent = [group.members[&witness].id()].into();
    assert_eq!(group.members[&victim].restore_risk(), Some(RestoreRisk::Unconfirmed(silent)));

    // The new leader's log grows beyond that of the witness.
    assert_eq!(fill(&group, behind, 20).await, 121);
    group.wires.isolated.lock().clear();
    until(|| group.members[&victim].restore_risk() == Some(RestoreRisk::VotedAsCopy)).await;
    until(|| group.members[&witness].restore_risk() == Some(RestoreRisk::Diverged)).await;
    until(|| !group.members[&victim].is_restoring()).await;
    assert_eq!(group.propose(1).await, 122);
    tokio::time::sleep(SETTLED).await;
    assert_eq!(group.members[&witness].state().0, 11);
    assert!(!group.members[&witness].is_healthy());
}

#[tokio::test(start_paused = true)]
async fn restarted_voter_warns_only_after_vote_and_until_silent_voter_responds() {
    let mut group = Group::<Sum>::of(3, Config::default()).await;
    let (leader, restarted, silent) = roles(&group).await;
    fill(&group, silent, 1).await;
    group.kill_all(&[restarted, silent]).await;
    group.start(restarted).await;
    assert_eq!(fill(&group, restarted, 1).await, 2);
    assert_eq!(group.members[&restarted].restore_risk(), None, "a leader has confirmed the files");

    group.kill_all(&[leader, restarted]).await;
    group.start(leader).await;
    group.start(restarted).await;
    assert_eq!(group.propose(1).await, 3);
    for number in [leader, restarted] {
        let risk = group.members[&number].restore_risk();
        assert!(matches!(risk, Some(RestoreRisk::Unconfirmed(_))), "{risk:?}");
    }

    group.start(silent).await;
    until(|| group.members.values().all(|member| member.restore_risk().is_none())).await;
}

#[tokio::test(start_paused = true)]
async fn copy_with_current_generation_elects_no_leader_without_entry_of_responding_voter() {
    let mut group = Group::<Sum>::of(3, Config::default()).await;
    let (witness, victim, behind) = roles(&group).await;
    let backup = back_up_and_isolate(&group, victim, behind).await;
    assert_eq!(group.propose(10).await, 11);
    group.kill_all(&[witness, victim]).await;
    tokio::time::sleep(SETTLED).await;

    // The witness starts last, so the others would campaign before it.
    group.disks[&victim].restore(&backup);
    group.disks[&victim].accept();
    group.wires.isolated.lock().clear();
    group.start(victim).await;
    tokio::time::sleep(Config::default().elections.lease * 3 / 4).await;
    group.start(witness).await;

    assert_eq!(group.propose(100).await, 111);
    assert!(!group.members[&victim].is_restoring(), "the generations have revealed the copy");
}

#[tokio::test(start_paused = true)]
async fn single_restored_voter_warns_if_later_voters_reach_it_after_its_first_minute() {
    let mut group = single_voter().await;
    assert_eq!(group.propose(1).await, 1);
    let backup = group.disks[&1].backup();
    grow_to_three(&mut group).await;
    tokio::time::sleep(SETTLED).await;

    group.wires.isolated.lock().insert(node(1));
    restore_by(RestoreTool::FileSystemSnapshot, &mut group, 1, &backup).await;
    tokio::time::sleep(SETTLED * 13).await;
    assert_eq!(group.members[&1].restore_risk(), None);

    group.wires.isolated.lock().clear();
    until(|| matches!(group.members[&1].restore_risk(), Some(RestoreRisk::Outdated(_)))).await;
}
