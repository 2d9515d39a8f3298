//! Changes of who votes and who leads, while clients write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use macula_platform_raft as raft;
use macula_platform_raft::harness::until;
use macula_platform_storage::harness::node;

use crate::kv::harness::World;
use crate::kv::{Error, Kv, VoterHealth};

fn base() -> raft::Config {
    raft::Config { snapshot_entries: 40, kept_entries: 5, ..raft::Config::default() }
}

/// Writes until it is stopped, and gives how often.
struct Load {
    stop: Arc<tokio::sync::Notify>,
    count: Arc<AtomicU64>,
    writing: tokio::task::JoinHandle<()>,
    kv: Kv,
}

impl Load {
    fn begin(world: &mut World) -> Self {
        let (kv, stop) = (world.client(), Arc::new(tokio::sync::Notify::new()));
        let count = Arc::<AtomicU64>::default();
        let (writer, counted) = (kv.clone(), Arc::clone(&count));
        let stopped = Arc::clone(&stop);
        let writing = tokio::spawn(async move {
            let mut stopped = std::pin::pin!(stopped.notified());
            loop {
                writer.put("load", "x").await.unwrap();
                counted.fetch_add(1, Ordering::Relaxed);
                let pause = tokio::time::sleep(Duration::from_millis(10));
                tokio::select! {
                    () = stopped.as_mut() => return,
                    () = pause => {}
                }
            }
        });
        Self { stop, count, writing, kv }
    }

    async fn end(self) {
        until(|| self.count.load(Ordering::Relaxed) > 20).await;
        self.stop.notify_one();
        self.writing.await.unwrap();
        let count = self.count.load(Ordering::Relaxed);
        assert_eq!(self.kv.get("load").await.unwrap().unwrap().version, count);
    }
}

async fn voters(kv: &Kv) -> BTreeSet<macula_core::identity::NodeId> {
    let status = kv.operator().status(None).await.unwrap();
    assert!(!status.members.is_changing && status.members.learners.is_empty(), "{status:?}");
    status.members.voters.iter().map(|member| member.node().unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn voters_and_leader_change_while_clients_write() {
    let mut world = World::of(3, base()).await;
    let load = Load::begin(&mut world);
    let kv = world.client();
    let operator = kv.operator();
    for number in 4..=5 {
        world.start(number).await.unwrap();
        operator.add_voter(node(number)).await.unwrap();
    }
    assert_eq!(voters(&kv).await, (1..=5).map(node).collect());
    // Reads make the leader contact all voters.
    let reader = world.client();
    let reading = tokio::spawn(async move {
        loop {
            drop(reader.get("load").await);
            tokio::time::sleep(Duration::from_millis(15)).await;
        }
    });
    // Each voter becomes the leader in turn, quickly and in a single election.
    for number in 1..=5 {
        let (before, led_by) = (raft::timer::now(), world.leader().await);
        let term = operator.status(None).await.unwrap().term;
        operator.transfer(node(number)).await.unwrap();
        let took = raft::timer::now() - before;
        assert!(took < Duration::from_millis(400), "{number}: {took:?}");
        assert_eq!(world.leader().await, number);
        let terms = operator.status(None).await.unwrap().term - term;
        assert_eq!(terms, u64::from(number != led_by), "{led_by} to {number}: {took:?}");
    }
    reading.abort();
    // The leader itself is removed, with a single request.
    let leader = world.leader().await;
    operator.remove(node(leader)).await.unwrap();
    assert_eq!(voters(&kv).await, (1..=5).filter(|number| *number != leader).map(node).collect());
    let next = world.leader().await;
    world.start(6).await.unwrap();
    operator.replace(node(next), node(6)).await.unwrap();
    let expected: BTreeSet<_> =
        (1..=6).filter(|number| ![leader, next].contains(number)).map(node).collect();
    assert_eq!(voters(&kv).await, expected);
    // Voters are announced, and former voters are not.
    let board = world.board.clone();
    until(|| board.nodes() == expected).await;
    load.end().await;
}

#[tokio::test(start_paused = true)]
async fn voter_with_lost_log_is_replaced_by_same_node() {
    let mut world = World::of(3, base()).await;
    let load = Load::begin(&mut world);
    let kv = world.client();
    world.kill(3).await;
    world.group.disks.remove(&3);
    world.start(3).await.unwrap();
    let refused = kv.operator().add_voter(node(3)).await.unwrap_err();
    assert!(
        matches!(&refused, Error::ChangeRefused(why) if why.contains("replace")),
        "{refused:?}"
    );
    kv.operator().replace(node(3), node(3)).await.unwrap();
    let status = kv.operator().status(None).await.unwrap();
    let id = world.group.members[&3].id();
    assert!(status.members.voters.contains(&id) && status.members.voters.len() == 3);
    load.end().await;
}

#[tokio::test(start_paused = true)]
async fn membership_changes_are_exclusive_and_keep_last_voter() {
    let mut world = World::of(1, base()).await;
    let kv = world.client();
    let operator = kv.operator();
    let alone = operator.remove(node(1)).await.unwrap_err();
    assert!(matches!(alone, Error::ChangeRefused(_)), "{alone:?}");
    let silent = operator.add_voter(node(9)).await.unwrap_err();
    assert!(
        matches!(&silent, Error::ChangeRefused(why) if why.contains("does not respond")),
        "{silent:?}"
    );
    assert!(matches!(operator.transfer(node(9)).await, Err(Error::ChangeRefused(_))));
    for number in 2..=3 {
        world.start(number).await.unwrap();
    }
    let other = world.client().operator();
    let (first, second) = tokio::join!(operator.add_voter(node(2)), other.add_voter(node(3)));
    let told = [first, second];
    assert!(told.contains(&Ok(())) && told.contains(&Err(Error::Changing)), "{told:?}");
    let left = if told[0].is_ok() { 3 } else { 2 };
    // The change completes although its caller has stopped waiting.
    let gone = tokio::time::timeout(Duration::from_millis(4), other.add_voter(node(left))).await;
    assert!(gone.is_err());
    let member = Arc::clone(&world.group.members[&1]);
    until(|| member.members().voters.len() == 3 && !member.members().is_changing).await;
    // A change that is already made returns at once.
    operator.add_voter(node(3)).await.unwrap();
    // The requested node makes the snapshot.
    for _again in 0..2 {
        kv.put("a", "x").await.unwrap();
        let applied = *member.applied().borrow();
        operator.snapshot(Some(node(1))).await.unwrap();
        assert!(member.snapshot_index() >= Some(applied));
    }
    let status = operator.status(Some(node(2))).await.unwrap();
    assert_eq!(status.member, world.group.members[&2].id());
}

#[tokio::test(start_paused = true)]
async fn invalid_membership_changes_are_rejected_without_effect() {
    let mut world = World::of(2, base()).await;
    for number in 3..=4 {
        world.start(number).await.unwrap();
    }
    let operator = world.client().operator();
    operator.add_learner(node(3)).await.unwrap();
    let before = operator.status(None).await.unwrap().members;
    let refused = [
        (operator.add_learner(node(2)).await, "is a voter: to make"),
        (operator.remove(node(8)).await, "is not in the cluster"),
        (operator.replace(node(3), node(4)).await, "is not a voter"),
        (operator.replace(node(8), node(2)).await, "is not a voter"),
        (operator.replace(node(1), node(2)).await, "is a voter already"),
        (operator.transfer(node(3)).await, "is not a voter"),
        (operator.add_voter(node(8)).await, "does not respond"),
    ];
    for (told, why) in refused {
        assert!(matches!(&told, Err(Error::ChangeRefused(said)) if said.contains(why)), "{told:?}");
        assert_eq!(told.unwrap_err().code(), macula_core::error_code::ErrorCode::Conflict, "{why}");
    }
    assert_eq!(operator.status(None).await.unwrap().members, before);
    // A change that is already made returns at once.
    operator.add_learner(node(3)).await.unwrap();
    operator.add_voter(node(2)).await.unwrap();
    operator.remove(node(3)).await.unwrap();
    assert!(operator.status(None).await.unwrap().members.learners.is_empty());
}

#[tokio::test(start_paused = true)]
async fn status_shows_unreachable_voters_and_errors_report_missing_majority() {
    let mut world = World::of(3, base()).await;
    let kv = world.client();
    kv.put("a", "x").await.unwrap();
    let operator = kv.operator();
    let members = operator.status(None).await.unwrap().members;
    let silent = async || {
        let said = operator.status_all(&members).await;
        let silent = said.into_iter().filter(|(_, said)| said.is_none());
        silent.map(|(member, _)| member.node().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(silent().await, []);
    world.kill(2).await;
    assert_eq!(silent().await, [node(2)]);
    // The loss of one in three voters causes no error.
    kv.put("a", "y").await.unwrap();
    world.kill(3).await;
    assert_eq!(silent().await, [node(2), node(3)]);
    let told = kv.timeout(Duration::from_secs(3)).get("a").await.unwrap_err();
    let why = "there is no majority: 1 of 3 voters respond, and 2 are needed";
    assert_eq!(told, Error::NotDone(why.to_owned()));
    // The remaining voter reports its status, and no change begins.
    let status = operator.status(None).await.unwrap();
    assert_eq!((status.member.node(), &status.members), (Ok(node(1)), &members));
    for refused in [
        operator.remove(node(2)).await,
        operator.add_voter(node(4)).await,
        operator.add_learner(node(4)).await,
        operator.replace(node(2), node(4)).await,
        operator.transfer(node(1)).await,
    ] {
        assert_eq!(refused.unwrap_err(), Error::ChangeRefused(why.to_owned()));
    }
    world.start_all(3).await.unwrap();
    assert_eq!(kv.get("a").await.unwrap().unwrap().value, "y");
}

#[tokio::test(start_paused = true)]
async fn cluster_health_has_lost_voters_with_time_since_last_response() {
    let mut world = World::of(3, base()).await;
    let kv = world.client();
    kv.put("a", "x").await.unwrap();
    let operator = kv.operator();
    assert_eq!(operator.health().await, Some(VoterHealth { voters: 3, lost: BTreeMap::new() }));
    world.kill(2).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let lost = operator.health().await.unwrap().lost;
    let (id, silent) = lost.first_key_value().unwrap();
    assert_eq!((lost.len(), id.node()), (1, Ok(node(2))), "{lost:?}");
    assert!(silent.unwrap().as_secs().abs_diff(60) < 5, "{lost:?}");
    // Without a leader, nobody knows for how long.
    world.kill(3).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let lost = operator.health().await.unwrap().lost;
    let lost: Vec<_> = lost.iter().map(|(id, silent)| (id.node().unwrap(), *silent)).collect();
    assert_eq!(lost, [(node(2), None), (node(3), None)]);
}

#[tokio::test(start_paused = true)]
async fn request_within_call_reports_missing_majority_before_call_ends() {
    let mut world = World::of(3, base()).await;
    let kv = world.client();
    kv.put("a", "x").await.unwrap();
    world.kill(2).await;
    world.kill(3).await;
    for within in [Duration::from_secs(5), Duration::from_secs(1)] {
        let ends = tokio::time::Instant::from(raft::timer::now()) + within;
        *world.group.wires.call_ends.lock() = Some(ends);
        let told = tokio::time::timeout_at(ends, kv.put("a", "y")).await;
        let told = told.unwrap_or_else(|_late| panic!("no response within {within:?}"));
        let told = told.unwrap_err().to_string();
        assert!(told.contains("there is no majority: 1 of 3 voters respond"), "{told}");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_keeps_leading_when_transfer_target_does_not_respond() {
    let mut world = World::of(3, base()).await;
    let leader = world.leader().await;
    let other = (1..=3).find(|number| *number != leader).unwrap();
    let member = Arc::clone(&world.group.members[&leader]);
    world.part(other);
    let (kv, operator) = (world.client(), world.client().operator());
    let transfer = tokio::spawn(async move { operator.transfer(node(other)).await });
    // Meanwhile all goes on.
    while !transfer.is_finished() {
        kv.put("a", "x").await.unwrap();
        assert!(member.lease_until().is_some());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let failed = transfer.await.unwrap().unwrap_err();
    assert!(
        matches!(&failed, Error::NoChange(why) if why.contains("does not respond")),
        "{failed}"
    );
    assert_eq!(world.leader().await, leader);
}

#[tokio::test(start_paused = true)]
async fn failed_transfer_keeps_leader_without_lease() {
    let mut world = World::of(3, base()).await;
    let leader = world.leader().await;
    let other = (1..=3).find(|number| *number != leader).unwrap();
    let member = Arc::clone(&world.group.members[&leader]);
    let kv = world.client();
    kv.get("a").await.unwrap();
    assert!(member.lease_until().is_some());
    let operator = kv.operator();
    let transfer = tokio::spawn(async move { operator.transfer(node(other)).await });
    // The target answers at first, and is then disconnected.
    until(|| member.lease_until().is_none()).await;
    world.part(other);
    let failed = transfer.await.unwrap().unwrap_err();
    assert!(matches!(failed, Error::NoChange(_)), "{failed:?}");
    world.mend();
    assert_eq!(world.leader().await, leader);
    kv.put("a", "x").await.unwrap();
    // The target may have received the transfer and may start an election at once, so the lease is
    // not valid.
    assert_eq!(member.lease_until(), None);
    let level = crate::kv::Consistency::Lease;
    assert!(kv.get("a").consistency(level).await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn leader_with_incomplete_removal_transfers_leadership_first() {
    let mut world = World::of(3, base()).await;
    let kv = world.client();
    let leader = world.leader().await;
    let member = Arc::clone(&world.group.members[&leader]);
    let others: Vec<_> =
        member.members().voters.into_iter().filter(|voter| *voter != member.id()).collect();
    world.part(leader);
    let changing = tokio::spawn({
        let (member, others) = (Arc::clone(&member), others.clone());
        async move { member.set_voters(others).await }
    });
    until(|| member.members().is_changing).await;
    changing.abort();
    world.mend();
    // The next leader completes the change when it begins to lead, perhaps before this request.
    drop(kv.operator().remove(node(leader)).await);
    let next = Arc::clone(&world.group.members[&world.leader().await]);
    assert_ne!(next.id(), member.id());
    until(|| !next.members().is_changing).await;
    assert_eq!(next.members().voters, others.into_iter().collect());
    kv.put("a", "1").await.unwrap();
}
