//! Group commit: the changes of many entities share a write, and each entity has at most one write in flight.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use super::activation::{Activation, EntityChanges};
use super::messages::{ActivationId, Output};
use super::{ShardEpoch, ShardHost};
use crate::address::{EntityAddress, ShardId};
use crate::error::EntityStoreError;
use crate::limits::{COMMIT_LEN_MAX, COMMIT_ROWS_MAX};
use crate::store::{StoreCommit, rows};
use crate::wire::Response;

/// Number of commits in flight from which another one waits until it is large.
const SMALL_COMMITS_MAX: usize = 2;

/// Number of entities that make a commit large. They fill it, and so share the checks of their fences.
pub(in crate::proto) const LARGE_COMMIT_ENTITIES: usize = COMMIT_ROWS_MAX;

/// Maximum number of commits in flight.
pub(in crate::proto) const COMMITS_MAX: usize = 16;

/// Time for which queues refuse new jobs after the store has, so that their workers can commit.
const FULL_PAUSE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct GroupCommit {
    entities: Vec<ActivationId>,
    epochs: BTreeMap<ShardId, u64>,
}

#[derive(Debug, Default)]
pub(super) struct CommitQueue {
    ready: VecDeque<ActivationId>,
    /// Entities whose group did not fit into the store. Some of them may fit alone, for instance deletions.
    alone: VecDeque<ActivationId>,
    in_flight: BTreeMap<u64, GroupCommit>,
}

impl CommitQueue {
    pub(super) fn enqueue(&mut self, address: &EntityAddress, activation: &mut Activation) {
        if !std::mem::replace(&mut activation.is_queued_for_commit, true) {
            self.ready
                .push_back(ActivationId { address: address.clone(), number: activation.number });
        }
    }

    /// Returns the maximum number of entities in the next commit; `None` if it has to wait.
    fn next_size(&self) -> Option<usize> {
        let is_due =
            self.in_flight.len() < SMALL_COMMITS_MAX || self.ready.len() >= LARGE_COMMIT_ENTITIES;
        match self.in_flight.len() {
            COMMITS_MAX.. => None,
            _ if !self.alone.is_empty() => Some(1),
            _ => (is_due && !self.ready.is_empty()).then_some(COMMIT_ROWS_MAX),
        }
    }
}

/// Turns the pending changes of an entity into rows, unless that was done before.
fn seal<'a>(address: &EntityAddress, activation: &'a mut Activation) -> &'a EntityChanges {
    activation.committing.get_or_insert_with(|| {
        let mut changes = std::mem::take(&mut activation.pending);
        activation.is_queued_for_commit = false;
        activation.pending.label_rows = changes.label_rows;
        let (record, due) = (&activation.record, activation.record.due_ms());
        if !changes.has_record {
            return changes;
        }
        changes.growth += std::mem::take(&mut activation.unwritten_growth);
        changes.is_deletion &= record.obsolete_ms().is_some() && changes.receivers.is_empty();
        // A full store has to be worked off.
        changes.is_deletion |= address.is_queue() && !changes.adds_data;
        let value = record.to_row();
        activation.is_stored = value.is_some();
        changes.rows.push((rows::state(address), value));
        let old = std::mem::replace(&mut activation.indexed_due, due);
        if old != due || changes.has_reminders {
            let old = old.map(|old| (rows::due(address, old), None));
            for (key, value) in old.into_iter().chain(record.due_row(address)) {
                changes.set_row(key, value);
            }
        }
        changes
    })
}

impl ShardHost {
    pub(super) fn send_commits(&mut self) {
        while let Some(entities_max) = self.commits.next_size() {
            let (mut group, mut len) = (GroupCommit::default(), 0);
            let mut commit = StoreCommit { is_deletion: true, ..StoreCommit::default() };
            let queue =
                if entities_max == 1 { &mut self.commits.alone } else { &mut self.commits.ready };
            while let Some(id) = queue.pop_front_if(|_| group.entities.len() < entities_max) {
                let shard = id.address.shard();
                let activation =
                    self.activations.get_mut(&id.address).filter(|found| found.number == id.number);
                let (Some(activation), Some(ShardEpoch::Is(epoch))) =
                    (activation, self.shards.get(shard).map(|owned| owned.epoch))
                else {
                    continue;
                };
                let changes = seal(&id.address, activation);
                len += changes.rows_len();
                let is_over = len > COMMIT_LEN_MAX
                    || commit.writes.len() + changes.rows.len() > COMMIT_ROWS_MAX;
                if is_over && !group.entities.is_empty() {
                    queue.push_front(id);
                    break;
                }
                commit.writes.extend(changes.rows.iter().cloned());
                commit.is_deletion &= changes.is_deletion;
                group.epochs.insert(shard.clone(), epoch);
                group.entities.push(id);
            }
            if group.entities.is_empty() {
                continue;
            }
            commit.fences =
                group.epochs.iter().map(|(shard, epoch)| (rows::fence(shard), *epoch)).collect();
            let number = self.next_number();
            self.commits.in_flight.insert(number, group);
            self.outputs.push_back(Output::Commit(number, commit));
        }
    }

    pub(super) fn finish_commit(
        &mut self,
        now: Instant,
        number: u64,
        result: Result<(), EntityStoreError>,
    ) {
        let Some(mut group) = self.commits.in_flight.remove(&number) else { return };
        let size = group.entities.len();
        group.entities.retain(|id| self.current(id).is_some());
        match result {
            Err(EntityStoreError::Full(_)) if size > 1 => self.commits.alone.extend(group.entities),
            Err(error @ EntityStoreError::Full(_)) => {
                if group.entities.iter().any(|id| id.address.is_queue()) {
                    self.full_until = Some(now + FULL_PAUSE);
                }
                for id in &group.entities {
                    self.fail_commit(now, id, &error);
                    self.refuse_activation(now, &id.address, &error.clone().into());
                }
            }
            Err(error) => {
                group.entities.iter().for_each(|id| self.fail_commit(now, id, &error));
                for (shard, epoch) in &group.epochs {
                    if self
                        .shards
                        .get(shard)
                        .is_some_and(|owned| owned.epoch == ShardEpoch::Is(*epoch))
                    {
                        self.reset(now, shard, &error.to_string());
                    }
                }
            }
            Ok(()) => self.release(now, &group.entities),
        }
    }

    /// Sends the replies, publications and notifications that have waited for a commit.
    fn release(&mut self, now: Instant, entities: &[ActivationId]) {
        let mut receivers = Vec::new();
        for ActivationId { address, .. } in entities {
            self.change(now, address, |host, activation| {
                let Some(changes) = activation.committing.take() else { return };
                host.quotas.settle(address, changes.growth, true);
                if !changes.background.is_empty() {
                    host.clear_problem(address, activation);
                }
                let barriers = changes.barriers.into_iter();
                host.outputs.extend(barriers.map(|it| Output::Respond(it, Response::Accepted)));
                for held in changes.replies {
                    host.respond(address, held.responder, Response::Done(held.outcome));
                }
                let publications = changes.publications.into_iter();
                host.outputs.extend(publications.map(|(topic, body)| Output::Publish(topic, body)));
                receivers.extend(changes.receivers);
            });
        }
        receivers.sort_unstable();
        receivers.dedup();
        if !receivers.is_empty() {
            self.outputs.push_back(Output::Notify(receivers));
        }
    }
}
