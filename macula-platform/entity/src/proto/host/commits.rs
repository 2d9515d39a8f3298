//! End of a commit: its success releases what has waited for it, and its failure removes its entities from memory.

use std::time::Instant;

use super::ShardHost;
use super::messages::{ActivationId, Output};
use crate::error::EntityStoreError;
use crate::wire::Response;

impl ShardHost {
    pub(super) fn send_commits(&mut self) {
        while let Some((number, commit)) =
            self.commits.poll_commit(&mut self.activations, &self.shards, &mut self.numbers)
        {
            self.outputs.push_back(Output::Commit(number, commit));
        }
    }

    pub(super) fn finish_commit(
        &mut self,
        now: Instant,
        number: u64,
        result: Result<(), EntityStoreError>,
    ) {
        let Some(mut group) = self.commits.finish(number) else { return };
        let was_shared = group.entities.len() > 1;
        group.entities.retain(|id| self.activations.current(id).is_some());

        match result {
            Ok(()) => self.release(now, &group.entities),
            // A full store has written nothing, so the epochs stay valid.
            Err(EntityStoreError::Full(_)) if was_shared => {
                self.commits.retry_alone(group.entities);
            }
            Err(error @ EntityStoreError::Full(_)) => {
                for id in &group.entities {
                    if self.kinds.settings(id.address.kind()).policy.works_in_full_store {
                        self.commits.note_full_store(now);
                    }
                    self.fail_commit(now, id, &error);
                    self.refuse_activation(now, &id.address, &error.clone().into());
                }
            }
            Err(error) => {
                for id in &group.entities {
                    self.fail_commit(now, id, &error);
                }

                // Either the write may still arrive, or another node has fenced this one. So memory may differ from the store.
                // A shard with another epoch has already dropped all that it had read under this one.
                for (shard, epoch) in &group.epochs {
                    if self.shards.epoch(shard) == Some(*epoch) {
                        self.shards.discard_epoch(shard);
                        self.end_entities(now, shard, &error.to_string());
                    }
                }
            }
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

                for barrier in changes.barriers {
                    host.outputs.push_back(Output::Respond(barrier, Response::Accepted));
                }
                for held in changes.replies {
                    host.respond(address, held.responder, Response::Done(held.outcome));
                }
                for (topic, body) in changes.publications {
                    host.outputs.push_back(Output::Publish(topic, body));
                }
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
