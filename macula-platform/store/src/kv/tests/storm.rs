//! Faults of a cluster while clients use it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::random::SeededRng;
use macula_platform_raft::{ConsensusNode, ConsensusStartError};
use macula_platform_storage::harness::node;
use macula_platform_storage::media::CopyDetector;
use tokio::task::JoinSet;

use super::histories::{Bug, CLIENT_NODES, STORM};
use crate::kv::harness::{Skewed, World};
use crate::kv::state::State;

/// Recovery time after a power loss of all members, before the next fault.
const DARK: Duration = Duration::from_secs(2);

/// Size of a filler entry, in bytes.
const FILLER_LEN: usize = 1 << 10;

/// Returns the random rate of a clock, in thousandths of the true rate. Two clocks differ by a
/// tenth at most.
pub(super) fn drawn_rate(dice: &mut SeededRng) -> u32 {
    955 + u32::try_from(dice.gen_range(91)).unwrap()
}

fn millis(dice: &mut SeededRng, from: u64, to: u64) -> Duration {
    Duration::from_millis(from + dice.gen_range(to - from))
}

/// Kind of the faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Faults {
    /// All that a cluster has to tolerate.
    Mixed,
    /// Voters whose files are replaced by earlier ones.
    Restores,
}

/// Cuts, kills, slows down, pauses, changes who votes and who leads, and mends; and never has most of the nodes down
/// for long.
pub(super) struct Storm<'a> {
    pub(super) world: &'a mut World,
    pub(super) dice: &'a mut SeededRng,
    /// Number of voters.
    pub(super) count: u8,
    pub(super) clocks: BTreeMap<u8, Arc<Skewed>>,
    pub(super) faults: Faults,
}

impl Storm<'_> {
    fn drawn_member(&mut self) -> u8 {
        1 + u8::try_from(self.dice.gen_range(self.count.into())).unwrap()
    }

    pub(super) async fn rage(mut self, bug: Option<Bug>) -> Result<(), ConsensusStartError> {
        let until = TokioClock.now() + STORM;
        let mut changes = JoinSet::new();
        while TokioClock.now() < until {
            tokio::time::sleep(millis(self.dice, 200, 1_500)).await;
            match bug {
                _ if self.faults == Faults::Restores => self.restore().await?,
                Some(Bug::WildClocks) => self.outlast_lease().await,
                _ => self.strike(&mut changes).await?,
            }
        }
        self.world.group.wires.paused.lock().clear();
        Ok(())
    }

    /// Disconnects the leader from the other members and half of the clients, while its clock almost stands still.
    async fn outlast_lease(&mut self) {
        let Some(leader) = self.leader() else { return };
        self.clocks[&leader].correct(50);
        self.world.part(leader);
        self.world.group.wires.cut_pair(leader, CLIENT_NODES[0], true);
        tokio::time::sleep(DARK * 2).await;
        self.clocks[&leader].correct(drawn_rate(self.dice));
        self.world.mend();
    }

    /// Injects one fault.
    async fn strike(&mut self, changes: &mut JoinSet<()>) -> Result<(), ConsensusStartError> {
        let (count, victim, other) = (self.count, self.drawn_member(), self.drawn_member());
        let kind = self.dice.gen_range(15);
        let world = &mut *self.world;
        let down = usize::from(count) - world.group.members.len();
        match kind {
            0 => world.cut(victim),
            // The member is disconnected from the other members, but not from clients.
            5 => world.part(victim),
            1 => world.mend(),
            2 if world.group.members.contains_key(&victim)
                && (down + 1) * 2 < usize::from(count) =>
            {
                world.kill(victim).await;
            }
            3 if count > 1 => {
                // The transfer may fail at any point, as a part of the test.
                let operator = world.client().operator();
                changes.spawn(async move { drop(operator.transfer(node(victim)).await) });
            }
            4 if count > 1 => {
                let operator = world.client().operator();
                changes.spawn(async move {
                    drop(operator.remove(node(victim)).await);
                    drop(operator.add_voter(node(victim)).await);
                });
            }
            7 => self.darken().await?,
            8 => world.group.wires.cut_pair(victim, other, true),
            9 => {
                let latency = millis(self.dice, 1, 200);
                let rate = 10_000 + self.dice.gen_range(200_000);
                world.group.wires.slow_pair(victim, other, latency, rate);
            }
            10 => {
                let until = TokioClock.now() + millis(self.dice, 100, 3_000);
                world.group.wires.paused.lock().insert(node(victim), until.into());
            }
            11 => {
                let rate = drawn_rate(self.dice);
                self.clocks[&victim].correct(rate);
            }
            12 if count == 5 => self.depose().await?,
            13 => drop(world.group.wires.one_way_cuts.lock().insert((node(victim), node(other)))),
            // The clients are cut off from one voter, which leads if any does.
            14 => {
                let leader = self.leader().unwrap_or(victim);
                for client in CLIENT_NODES {
                    let link = (node(client), node(leader));
                    let link = if self.dice.gen_bool(0.5) { link } else { (link.1, link.0) };
                    self.world.group.wires.one_way_cuts.lock().insert(link);
                }
            }
            _ => world.start_all(count).await?,
        }
        Ok(())
    }

    /// All lose their power at one moment, whatever was on its way to their disks. Who has led comes back
    /// later than the others, who go on without what it alone has.
    async fn darken(&mut self) -> Result<(), ConsensusStartError> {
        let late = self.leader().filter(|_| self.count > 1);
        let all: Vec<u8> = self.world.group.members.keys().copied().collect();
        self.world.kill_all(&all).await;
        self.world.mend();
        for number in (1..=self.count).filter(|number| Some(*number) != late) {
            self.world.start(number).await?;
        }
        tokio::time::sleep(DARK).await;
        Ok(())
    }

    /// Restores an earlier backup of one voter. Another voter has missed the latest writes, and
    /// is the first that the restored one meets.
    async fn restore(&mut self) -> Result<(), ConsensusStartError> {
        self.world.mend();
        self.world.start_all(self.count).await?;
        // One lost disk is tolerated at a time.
        tokio::time::sleep(DARK).await;
        if self.world.group.disks.values().any(CopyDetector::is_copy) {
            return Ok(());
        }
        let (victim, behind) = (self.drawn_member(), self.drawn_member());
        let backup = self.world.group.disks[&victim].backup();
        if self.dice.gen_bool(0.3) {
            // The backup names other voters than the cluster has then.
            let operator = self.world.client().operator();
            drop(operator.remove(node(behind)).await);
            drop(operator.add_voter(node(behind)).await);
        }
        self.world.cut(behind);
        tokio::time::sleep(millis(self.dice, 500, 2_000)).await;
        self.world.kill(victim).await;
        self.world.group.disks[&victim].restore(&backup);
        let last = self.leader();
        self.world.mend();
        last.into_iter().for_each(|last| self.world.cut(last));
        self.world.start(victim).await?;
        tokio::time::sleep(millis(self.dice, 500, 3_000)).await;
        Ok(())
    }

    /// A member that believes that it leads.
    fn leader(&self) -> Option<u8> {
        let mut members = self.world.group.members.iter();
        let leads = |member: &ConsensusNode<State>| member.leader() == Some(member.id());
        members.find(|(_, member)| leads(member)).map(|(number, _)| *number)
    }

    /// Deposes a leader whose log conflicts with the next one's. The leader and one more voter are
    /// disconnected from the three others, which elect another leader. Then the old leader receives
    /// from the next one, and the other voter receives only from the old leader, over a slow link.
    /// At last the next leader is killed, and its successor finds that voter's log as it is.
    async fn depose(&mut self) -> Result<(), ConsensusStartError> {
        self.world.mend();
        self.world.start_all(self.count).await?;
        tokio::time::sleep(DARK).await;
        let Some(old) = self.leader() else { return Ok(()) };
        let mut others: Vec<u8> = (1..=self.count).filter(|number| *number != old).collect();
        let behind = others.swap_remove(usize::try_from(self.dice.gen_range(4)).unwrap());
        let wires = Arc::clone(&self.world.group.wires);
        for other in &others {
            wires.cut_pair(old, *other, true);
            wires.cut_pair(behind, *other, true);
        }
        // Each batch takes its time, so that many are still to be sent when another one leads.
        wires.slow_pair(old, behind, millis(self.dice, 150, 200), 10_000_000);
        // Entries that are never committed.
        let _lost = self.fill(old, 600);
        tokio::time::sleep(millis(self.dice, 900, 1_000)).await;
        let members = &self.world.group.members;
        let leads = |number: &&u8| members[number].leader() == Some(members[number].id());
        let Some(next) = others.iter().find(leads).copied() else { return Ok(()) };
        // The other voter does not receive the writes of this time. The old leader must not step down meanwhile.
        tokio::time::sleep(millis(self.dice, 300, 400)).await;
        let agreed = self.fill(next, 500);
        tokio::time::sleep(Duration::from_millis(50)).await;
        wires.cut_pair(old, next, false);
        let more = self.until_mixed(behind, next).await;
        let _more = self.fill(next, more);
        tokio::time::sleep(Duration::from_millis(500)).await;
        drop(agreed);
        self.world.kill(next).await;
        self.world.mend();
        tokio::time::sleep(DARK).await;
        let operator = self.world.client().operator();
        drop(operator.transfer(node(behind)).await);
        tokio::time::sleep(DARK).await;
        self.world.start(next).await
    }

    /// Waits until a member has entries of the next leader after uncommitted ones, which must not
    /// happen. Returns how many more entries the next leader needs, so that its successor compares
    /// the logs at exactly that index.
    async fn until_mixed(&self, behind: u8, next: u8) -> u64 {
        let members = &self.world.group.members;
        let (term, mut lost) = (members[&next].term(), 0);
        for _ in 0..300 {
            tokio::time::sleep(Duration::from_millis(10)).await;
            match members[&behind].last_log() {
                Some(last) if last.leader_id.term < term => lost = last.index,
                Some(last) => {
                    let has = members[&next].last_log().map_or(0, |last| last.index);
                    return (lost + last.index + 32).saturating_sub(has);
                }
                None => {}
            }
        }
        0
    }

    /// Proposes entries to a member that change nothing.
    fn fill(&self, at: u8, count: u64) -> JoinSet<()> {
        let mut proposed = JoinSet::new();
        for _ in 0..count {
            let member = Arc::clone(&self.world.group.members[&at]);
            let filler = Bytes::from(vec![0xc1; FILLER_LEN]);
            proposed.spawn(async move { drop(member.propose(filler).await) });
        }
        proposed
    }
}
