//! Group commit: the changes of many entities share a write, and each entity has at most one write in flight.
//!
//! To *seal* an entity is to fix its pending changes as the rows of a commit. A *fence* makes the store refuse the commit unless
//! the shard still has the named *epoch*, so that a former owner cannot write. Each server of the store has a *lane*: its waiting
//! entities, and its commits in flight.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use super::activations::ActivationTable;
use super::commit_window::{COMMITS_MAX, CommitWindow, LARGE_COMMIT_ENTITIES, SMALL_COMMITS_MAX};
use super::messages::ActivationId;
use super::occupancy::NumberSequence;
use super::shard_servers::ShardServers;
use super::shards::OwnedShards;
use crate::address::ShardId;
use crate::draft::SealedChanges;
use crate::draft::space::StoreSpace;
use crate::error::EntityStoreError;
use crate::limits::{COMMIT_LEN_MAX, COMMIT_ROWS_MAX};
use crate::rows;
use crate::rows::projection::ChangeMark;
use crate::store::StoreCommit;
use crate::store::servers::StoreServerId;

/// Time for which turns are told that the store is full. They add no data meanwhile, so that those which free some can commit.
const FULL_PAUSE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    pub(super) entities: Vec<ActivationId>,
    pub(super) epochs: BTreeMap<ShardId, u64>,
}

#[derive(Debug)]
struct SentCommit {
    group: GroupCommit,
    sent_at: Instant,
}

#[derive(Debug)]
pub(super) struct CommitQueue {
    /// Time of the host's latest input or timeout. Commits are formed after that, with the outputs.
    now: Instant,
    lanes: BTreeMap<StoreServerId, CommitLane>,
    policy: CommitPolicy,
    /// Number of entities in all commits that were sent.
    sent: u64,
    /// Number of entities in the commits in flight.
    sending: usize,
    /// Time until which the store counts as full.
    full_until: Option<Instant>,
}

/// Facts about the store that decide when entities get a commit.
#[derive(Debug, Clone, Copy, Default)]
struct CommitPolicy {
    /// True if the store writes its commits one after another. A database writes them side by side.
    is_serial: bool,
    has_several_servers: bool,
    /// True if all entities of a commit have the same number of shard.
    is_partitioned: bool,
}

#[derive(Debug, Default)]
struct CommitLane {
    ready: VecDeque<ActivationId>,
    /// Entities whose group did not fit into the store. Some of them may fit alone, for instance deletions.
    alone: VecDeque<ActivationId>,
    /// Commits by their numbers, so the oldest is first.
    in_flight: BTreeMap<u64, SentCommit>,
    window: CommitWindow,
}

impl CommitQueue {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            now,
            lanes: BTreeMap::new(),
            policy: CommitPolicy::default(),
            sent: 0,
            sending: 0,
            full_until: None,
        }
    }

    pub(super) const fn set_time(&mut self, now: Instant) {
        self.now = now;
    }

    /// Notes whether the store writes its commits one after another.
    pub(super) const fn set_serial(&mut self, is_serial: bool) {
        self.policy.is_serial = is_serial;
    }

    pub(super) const fn set_partitioned(&mut self, is_partitioned: bool) {
        self.policy.is_partitioned = is_partitioned;
    }

    /// Moves the waiting entities to the lanes of the servers that have them now.
    pub(super) fn regroup(&mut self, servers: &ShardServers) {
        self.policy.has_several_servers = servers.are_several();

        let mut ready = Vec::new();
        let mut alone = Vec::new();
        for lane in self.lanes.values_mut() {
            ready.extend(lane.ready.drain(..));
            alone.extend(lane.alone.drain(..));
        }
        ready.into_iter().for_each(|id| self.enqueue(servers, id));
        self.retry_alone(servers, alone);
    }

    pub(super) fn enqueue(&mut self, servers: &ShardServers, id: ActivationId) {
        self.lane_of(servers, &id).ready.push_back(id);
    }

    /// Returns true if an activation waits for its commit, or for the result of one.
    #[cfg(any(test, feature = "harness"))]
    pub(super) fn contains(&self, number: u64) -> bool {
        self.lanes.values().any(|lane| {
            let sent = lane.in_flight.values().flat_map(|commit| &commit.group.entities);
            lane.ready.iter().chain(&lane.alone).chain(sent).any(|id| id.number == number)
        })
    }

    /// Queues entities again, each for a commit of its own.
    pub(super) fn retry_alone(&mut self, servers: &ShardServers, entities: Vec<ActivationId>) {
        for id in entities {
            self.lane_of(servers, &id).alone.push_back(id);
        }
    }

    /// Returns the next commit and its number.
    pub(super) fn poll_commit(
        &mut self,
        activations: &mut ActivationTable,
        shards: &OwnedShards,
        numbers: &mut NumberSequence,
    ) -> Option<(u64, StoreCommit)> {
        for lane in self.lanes.values_mut() {
            while lane.may_send(self.now, self.policy) {
                let (group, commit) = lane.take_group(self.policy, activations, shards, numbers);

                // A group is empty if all its entities have left memory.
                if !group.entities.is_empty() {
                    let number = numbers.next();
                    self.sent += group.entities.len() as u64;
                    self.sending += group.entities.len();
                    lane.in_flight.insert(number, SentCommit { group, sent_at: self.now });
                    return Some((number, commit));
                }
            }
        }
        None
    }

    /// Returns the time at which waiting entities get a commit, although the one in flight has not ended.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let waiting = self.lanes.values().filter(|lane| !lane.ready.is_empty());
        let ends = waiting.filter_map(|lane| lane.alone_until(self.policy));
        ends.filter(|until| self.now < *until).min()
    }

    /// Removes a commit whose result has come.
    pub(super) fn finish(
        &mut self,
        now: Instant,
        number: u64,
        result: &Result<(), EntityStoreError>,
    ) -> Option<GroupCommit> {
        let lane = self.lanes.values_mut().find(|lane| lane.in_flight.contains_key(&number))?;
        let SentCommit { group, sent_at } = lane.in_flight.remove(&number)?;
        self.sending -= group.entities.len();
        lane.window.note_end(now, sent_at, result);
        Some(group)
    }

    /// Returns the number of entities that wait for a commit, or for its result.
    pub(super) fn unfinished(&self) -> usize {
        let waiting = self.lanes.values().map(|lane| lane.ready.len() + lane.alone.len());
        waiting.sum::<usize>() + self.sending
    }

    /// Returns the number of entities in all commits that have ended.
    pub(super) const fn finished(&self) -> u64 {
        self.sent - self.sending as u64
    }

    pub(super) fn note_full_store(&mut self, now: Instant) {
        self.full_until = Some(now + FULL_PAUSE);
    }

    pub(super) fn is_store_full(&self, now: Instant) -> bool {
        self.full_until.is_some_and(|until| now < until)
    }

    fn lane_of(&mut self, servers: &ShardServers, id: &ActivationId) -> &mut CommitLane {
        self.lanes.entry(servers.id_of(id.address.shard())).or_default()
    }
}

impl CommitLane {
    fn may_send(&self, now: Instant, policy: CommitPolicy) -> bool {
        let in_flight = self.in_flight.len();
        if !self.alone.is_empty() {
            return in_flight < COMMITS_MAX;
        }
        if self.ready.is_empty() {
            return false;
        }

        let is_alone = self.alone_until(policy).is_some_and(|until| now < until);
        let small_max = if is_alone { 1 } else { SMALL_COMMITS_MAX };
        // Entities of different partitions never share a commit, so waiting would not make it large.
        let may_be_small = policy.is_partitioned || in_flight < small_max;
        let is_large = self.ready.len() >= LARGE_COMMIT_ENTITIES;
        in_flight < self.window.commits_max() && (may_be_small || is_large)
    }

    /// Returns the time until which no small commit joins those in flight; `None` if one may do so at once.
    fn alone_until(&self, policy: CommitPolicy) -> Option<Instant> {
        // Several servers work side by side anyway, and each commit opens many tables there.
        if !policy.is_serial && !policy.has_several_servers {
            return None;
        }
        self.window.alone_until(self.in_flight.values().next()?.sent_at)
    }

    /// Seals the entities of the next commit.
    fn take_group(
        &mut self,
        policy: CommitPolicy,
        activations: &mut ActivationTable,
        shards: &OwnedShards,
        numbers: &mut NumberSequence,
    ) -> (GroupCommit, StoreCommit) {
        if !self.alone.is_empty() {
            return take_group(&mut self.alone, 1, activations, shards, numbers);
        }
        if !policy.is_partitioned {
            return take_group(&mut self.ready, COMMIT_ROWS_MAX, activations, shards, numbers);
        }

        let mut partition = self.take_first_partition();
        let taken = take_group(&mut partition, COMMIT_ROWS_MAX, activations, shards, numbers);
        // Entities that did not fit go last. Otherwise a busy partition could keep all others waiting.
        self.ready.append(&mut partition);
        taken
    }

    /// Removes the entity that has waited longest, and all others of its partition.
    fn take_first_partition(&mut self) -> VecDeque<ActivationId> {
        let number = self.ready.front().map(|id| id.address.shard_number());
        let mut partition = VecDeque::new();
        self.ready.retain(|id| {
            let is_taken = Some(id.address.shard_number()) == number;
            if is_taken {
                partition.push_back(id.clone());
            }
            !is_taken
        });
        partition
    }
}

/// Seals the first entities of a queue, as many as fit into one commit.
fn take_group(
    queue: &mut VecDeque<ActivationId>,
    entities_max: usize,
    activations: &mut ActivationTable,
    shards: &OwnedShards,
    numbers: &mut NumberSequence,
) -> (GroupCommit, StoreCommit) {
    let mut group = GroupCommit::default();
    let mut commit = StoreCommit { is_deletion: true, ..StoreCommit::default() };
    let expected = queue.len().min(entities_max);
    group.entities.reserve(expected);
    commit.writes.reserve(expected);
    let mut len = 0;

    while group.entities.len() < entities_max
        && let Some(id) = queue.pop_front()
    {
        // An activation that ends stays in the queue.
        let Some(activation) = activations.current(&id) else { continue };
        let shard = id.address.shard();
        let Some(epoch) = shards.epoch(shard) else {
            debug_assert!(false, "{} has changes, and its shard has no epoch", id.address);
            continue;
        };

        // The length is known only after the seal. An entity that does not fit stays sealed, and begins the next group.
        let new_mark = || ChangeMark { epoch, number: numbers.next() };
        let SealedChanges { changes, space } =
            activation.commits.seal(&id.address, &mut activation.draft, new_mark);
        len += changes.rows_len();
        let is_over =
            len > COMMIT_LEN_MAX || commit.writes.len() + changes.rows().len() > COMMIT_ROWS_MAX;
        // The first entity is always taken, because no later group would have more space for it.
        if is_over && !group.entities.is_empty() {
            queue.push_front(id);
            break;
        }

        commit.writes.extend(changes.rows().iter().cloned());
        // A group may use the reserve of a full store only if all its changes may.
        commit.is_deletion &= *space == StoreSpace::Reserve;
        group.epochs.insert(shard.clone(), epoch);
        group.entities.push(id);
    }

    commit.fences =
        group.epochs.iter().map(|(shard, epoch)| (rows::fence(shard), *epoch)).collect();
    (group, commit)
}
