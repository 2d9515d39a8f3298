//! Results of the reads and commits of entities.
//!
//! The success of a commit releases what has waited for it, and its failure removes its entities from memory.
//!
//! A commit names the *epoch* of each shard, and is *fenced* if another owner has taken a newer one. *Sealed* changes are those in
//! a commit. A *barrier* is the responder of a handler that waits for that commit. The *upkeep* is the work on an entity's rows
//! that needs several commits. A *problem* is the failure with which reports name an entity.

use std::time::Instant;

use bytes::Bytes;

use super::activation::Activation;
use super::calls::WaitingCall;
use super::commit_queue::GroupCommit;
use super::messages::{ActivationId, Output, RangePurpose};
use super::quota::CommitFate;
use super::wake_queue::WakePhase;
use super::{ShardHost, deletion};
use crate::address::EntityAddress;
use crate::draft::EntityDraft;
use crate::error::{EntityStoreError, Error};
use crate::rows::outbox::MessageLink;
use crate::rows::record::EntityRecord;
use crate::store::RowPage;
use crate::wire::Response;
use crate::wire::repair::EntityRepair;

/// Byte with which no value in MessagePack begins.
const NEVER_USED: u8 = 0xc1;

impl ShardHost {
    /// Continues an entity whose record was read, or ends it if that has failed.
    pub(super) fn on_loaded(
        &mut self,
        now: Instant,
        id: &ActivationId,
        result: Result<Option<Bytes>, EntityStoreError>,
    ) {
        let address = &id.address;
        // The activation may have ended during the read.
        let Some(activation) = self.activations.current(id) else { return };
        let row = match result {
            Ok(row) => row,
            Err(error) => return self.end_activation(now, address, &error.to_string(), None),
        };

        let first_call = activation.calls.first();
        let stored = match row.map(|row| decode_record(address, &row, first_call)).transpose() {
            Ok(stored) => stored,
            Err(error) => {
                self.set_problem(now, address, error.to_string());
                return self.refuse_activation(now, address, &error);
            }
        };

        self.change_current(now, id, |host, activation| {
            let mut draft = host.new_draft(address, stored);
            // The row that has woken the entity may be left from a record that an operator has deleted.
            if let Some(WakePhase::Reading { due_ms: Some(due_ms) }) = activation.residence.wake() {
                draft.remove_stale_index_row(address, due_ms);
            }
            activation.finish_load(draft);
            host.load_failures(now, address, activation);
        });
    }

    fn new_draft(&self, address: &EntityAddress, mut stored: Option<EntityRecord>) -> EntityDraft {
        if planted!(self.bug, crate::bug::EntityDefect::ForgetsUpkeep)
            && let Some(record) = &mut stored
        {
            record.rows.journal = None;
            record.rows.garbage.clear();
        }

        let mut draft = EntityDraft::new(stored);
        // The record may have labels that its kind has dropped.
        if self.kinds.settings(address.kind()).has_labels || !draft.record().labels.is_empty() {
            draft.reserve_label_rows();
        }
        if let Some(projections) = self.kinds.projections(address.kind()) {
            draft.project(projections);
        }
        draft
    }

    pub(super) fn on_range(
        &mut self,
        now: Instant,
        purpose: RangePurpose,
        result: Result<RowPage, EntityStoreError>,
    ) {
        match purpose {
            RangePurpose::Inbox(id, _) => {
                self.on_inbox(now, &id, result);
            }
            RangePurpose::Reply(id, _) => self.on_reply_row(now, &id, result),
            RangePurpose::Upkeep(id, _) => self.on_upkeep_page(now, &id, result.ok()),
            // A failed read ends the sweep as an empty page does. Sweeps are periodic, so the next one finds the messages.
            RangePurpose::Inboxes(kind) => self.on_inboxes(now, kind, &result.unwrap_or_default()),
            RangePurpose::Dues { shard, epoch } => self.on_dues(now, shard, epoch, result.ok()),
        }
    }

    fn on_inbox(
        &mut self,
        now: Instant,
        id: &ActivationId,
        result: Result<RowPage, EntityStoreError>,
    ) {
        self.change_current(now, id, |host, activation| match result {
            Ok(page) => {
                activation.inbox.finish_read(page, host.wall_ms(now));
                activation.prune_message_failures();
            }
            Err(error) => {
                activation.inbox.fail_read(now);
                host.store_error = Some(error);
            }
        });
    }

    fn on_reply_row(
        &mut self,
        now: Instant,
        id: &ActivationId,
        result: Result<RowPage, EntityStoreError>,
    ) {
        self.change_current(now, id, |host, activation| {
            // The unread row may have the outcome of the next call, so that call must not run.
            if let Err(error) = &result
                && let Some(call) = activation.calls.pop()
            {
                let retry = Response::Retry { reason: error.to_string(), may_have_run: false };
                host.respond(&id.address, call.responder, retry);
            }
            activation.reply_rows.finish_read(result.ok());
        });
    }

    fn on_upkeep_page(&mut self, now: Instant, id: &ActivationId, page: Option<RowPage>) {
        self.change_current(now, id, |host, activation| {
            if let Err(error) = activation.upkeep.finish_read(now, &id.address, page) {
                let reason = format!("its journal is damaged, so restore or delete it: {error}");
                host.set_problem(now, &id.address, reason);
            }
        });
    }

    pub(super) fn on_committed(
        &mut self,
        now: Instant,
        number: u64,
        result: Result<(), EntityStoreError>,
    ) {
        let Some(group) = self.commits.finish(now, number, &result) else {
            debug_assert!(false, "the commit {number} has ended, and is not in flight");
            return;
        };

        match result {
            Ok(()) => self.release(now, &group.entities),
            Err(error @ EntityStoreError::Full(_)) => self.on_refused(now, group, &error),
            // Nothing was written, and the host has just learned where the entities are now.
            Err(EntityStoreError::Moved) => {
                group.entities.into_iter().for_each(|id| self.commits.enqueue(&self.servers, id));
            }
            Err(error) => self.on_unknown_outcome(now, &group, &error),
        }
    }

    /// Handles a commit that a full store has refused. Nothing was written, so the epochs stay valid.
    fn on_refused(&mut self, now: Instant, group: GroupCommit, error: &EntityStoreError) {
        // The store may take the changes of some entities alone, for example those of a deletion.
        let [id] = group.entities.as_slice() else {
            return self.commits.retry_alone(&self.servers, group.entities);
        };
        // An entity that has left memory during its commit has already answered its calls.
        if self.activations.current(id).is_none() {
            return;
        }

        if id.address.class().works_in_full_store() {
            // Turns of such kinds then add no data for a while, so that those which free some can commit.
            self.commits.note_full_store(now);
        }
        self.fail_commit(now, id, error);
        self.refuse_activation(now, &id.address, &error.clone().into());
    }

    /// Handles a commit that may still arrive, or that another owner has fenced. In both cases, memory may differ from the store.
    fn on_unknown_outcome(&mut self, now: Instant, group: &GroupCommit, error: &EntityStoreError) {
        for id in &group.entities {
            self.fail_commit(now, id, error);
        }

        // A shard with another epoch has already dropped all that it had read under this one.
        for (shard, epoch) in &group.epochs {
            if self.shards.epoch(shard) == Some(*epoch) {
                self.shards.discard_epoch(shard);
                self.end_entities(now, shard, &error.to_string());
            }
        }
    }

    /// Sends what has waited for a commit. The receivers of its messages are told, or else the messages are forwarded.
    fn release(&mut self, now: Instant, entities: &[ActivationId]) {
        let mut receivers = Vec::new();
        let mut links = Vec::new();
        for id in entities {
            self.change_current(now, id, |host, activation| {
                for to in host.release_entity(&id.address, activation) {
                    match MessageLink::between(&id.address, &to) {
                        Some(link) if host.servers.are_several() => links.push(link),
                        _ => receivers.push(to),
                    }
                }
            });
        }

        receivers.sort_unstable();
        receivers.dedup();
        if !receivers.is_empty() {
            self.outputs.push_back(Output::Notify(receivers));
        }
        if !links.is_empty() {
            self.outputs.push_back(Output::Forward(links));
        }
    }

    /// Sends the replies and publications of an entity whose commit has succeeded, and returns the receivers of its messages.
    fn release_entity(
        &mut self,
        address: &EntityAddress,
        activation: &mut Activation,
    ) -> Vec<EntityAddress> {
        let Some(commit) = activation.commits.take_sealed() else {
            debug_assert!(false, "a commit of {address} has succeeded, and was not sealed");
            return Vec::new();
        };

        let changes = &commit.sealed.changes;
        self.quotas.settle(address, changes.growth(), CommitFate::Stored);
        activation.upkeep.note_commit();
        deletion::note_commit(address, activation, changes.receivers());
        // A message or a reminder has succeeded for good, so reports may stop naming the entity as failing.
        if !commit.handled().is_empty() {
            self.clear_problem(address, activation);
        }

        for barrier in commit.effects.barriers {
            self.outputs.push_back(Output::Respond(barrier, Response::Accepted));
        }
        // During a deletion, replies wait until the entity has dropped its old messages.
        for reply in deletion::releasable(activation, commit.effects.replies) {
            self.respond(address, reply.responder, Response::Done(reply.outcome));
        }
        for (topic, body) in commit.effects.publications {
            self.outputs.push_back(Output::Publish(topic, body));
        }
        commit.sealed.changes.into_receivers()
    }
}

/// Decodes the record of an entity. An operator can replace or delete one that cannot be decoded.
fn decode_record(
    address: &EntityAddress,
    row: &[u8],
    first_call: Option<&WaitingCall>,
) -> Result<EntityRecord, Error> {
    let overwrites_state = |call: &WaitingCall| {
        call.attempt.is_repair()
            && EntityRepair::decode(&call.attempt.message).is_ok_and(|it| it.overwrites_state())
    };

    match EntityRecord::decode(address, Some(row)) {
        // The row stands in as a state that no handler can decode, until the repair replaces it.
        Err(_) if first_call.is_some_and(overwrites_state) => {
            let mut record = EntityRecord::default();
            record.state = Some([&[NEVER_USED], row].concat().into());
            Ok(record)
        }
        decoded => decoded,
    }
}
