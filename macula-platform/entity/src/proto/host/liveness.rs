//! Check that all which waits at a host has the read, the commit or the timer that will wake it.
//!
//! Time limits and retries of callers hide a lost wake-up as a slow call. This check names it in the step that loses it.
//!
//! A *step* is all that an entity does after an event. The *upkeep* is the work on its rows that needs several commits. A
//! *measurement* adds up the rows of a tenant for its quota. A *suspect* is a turn that may have ended an earlier host, and waits
//! for others of its sort.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use super::activation::Activation;
use super::awaited::Awaited;
use super::messages::{Input, Output, RangePurpose};
use super::runner::ActorPhase;
use super::{ShardHost, Timer};
use crate::address::{EntityAddress, ShardId};

/// Number of entities in memory beyond which only the entity that has taken a step is checked.
const CHECKED_ENTITIES_MAX: usize = 32;

/// Reads of entities that have left the host, and have no result yet. Each has the number of its activation.
#[derive(Debug, Default)]
pub(super) struct OpenReads(BTreeSet<(u64, Awaited)>);

impl OpenReads {
    pub(super) fn note_output(&mut self, output: &Output) {
        self.0.extend(read_in(output));
    }

    pub(super) fn note_input(&mut self, input: &Input) {
        let ended = match input {
            Input::Loaded(id, _) => Some((id.number, Awaited::Record)),
            Input::Range(purpose, _) => read_for(purpose),
            _ => None,
        };
        if let Some(read) = ended {
            self.0.remove(&read);
        }
    }
}

fn read_in(output: &Output) -> Option<(u64, Awaited)> {
    match output {
        Output::Load(id) => Some((id.number, Awaited::Record)),
        Output::Range { purpose, .. } => read_for(purpose),
        _ => None,
    }
}

const fn read_for(purpose: &RangePurpose) -> Option<(u64, Awaited)> {
    match purpose {
        RangePurpose::Inbox(id, _) => Some((id.number, Awaited::Inbox)),
        RangePurpose::Reply(id, _) => Some((id.number, Awaited::ReplyRow)),
        RangePurpose::Upkeep(id, _) => Some((id.number, Awaited::Upkeep)),
        RangePurpose::Dues { .. } | RangePurpose::Inboxes(_) => None,
    }
}

impl ShardHost {
    /// Checks all entities and their shards. An event that has come, and has not run the step of an entity, is found here.
    pub(super) fn check_liveness(&self) -> Result<(), String> {
        if self.activations.len() > CHECKED_ENTITIES_MAX {
            return Ok(());
        }

        for (address, activation) in self.activations.iter() {
            self.check_shard(address.shard())?;
            self.check_waits(address, activation).map_err(|lack| format!("{address} {lack}"))?;
        }
        Ok(())
    }

    /// Checks an entity after its step: the entity has left no work that it could do, and has a timer for each time.
    pub(super) fn check_step_liveness(
        &self,
        now: Instant,
        address: &EntityAddress,
        activation: &Activation,
    ) -> Result<(), String> {
        self.check_waits(address, activation)?;

        // An entity whose shard closes starts nothing, and the timer of the shard ends it.
        if !self.shards.is_open(address.shard()) {
            return Ok(());
        }
        let wall_ms = self.wall_ms(now);

        let has_work = activation.calls.first().is_some()
            || activation.has_due_work(wall_ms)
            || activation.inbox.has_unread();
        if activation.awaited() == Awaited::Work && has_work {
            return Err("has work, and waits for nothing".to_owned());
        }

        let future_ms = activation.record().deadlines_ms().filter(|at_ms| *at_ms > wall_ms).min();
        let next_work = future_ms.map(|at_ms| self.instant_of(now, at_ms));
        let next_time = next_work.into_iter().chain(activation.calls.next_deadline()).min();
        if next_time.is_some_and(|at| !self.has_timer_by(address, at)) {
            return Err("has no timer for its next reminder, expiry or time limit".to_owned());
        }

        if activation.awaited() == Awaited::Retry {
            let retry_at = self.retry_time(now, activation);
            if !retry_at.is_some_and(|at| self.has_timer_by(address, at)) {
                return Err("has no timer for the end of its back-off".to_owned());
            }
        }
        Ok(())
    }

    /// Returns the time at which work of an entity that is due may run again.
    fn retry_time(&self, now: Instant, activation: &Activation) -> Option<Instant> {
        let wall_ms = self.wall_ms(now);
        let failures = &activation.record().failures;
        let retries = activation.due_work(wall_ms).filter_map(|due| {
            let failure = failures.delaying(&due.work, wall_ms)?;
            Some(self.instant_of(now, failure.retry_ms))
        });
        retries.chain(activation.runner.paused_until(now)).min()
    }

    fn check_shard(&self, shard: &ShardId) -> Result<(), String> {
        let has_timer = |timer| self.timers.get(timer).is_some();
        let lack = if self.shards.is_closing(shard) {
            (!has_timer(Timer::Close(shard.clone()))).then_some("closes without a time limit")
        } else if self.shards.epoch(shard).is_none() {
            (!self.will_get_epoch(shard)).then_some("has no request for its epoch")
        } else {
            (!has_timer(Timer::Sweep(Arc::clone(&shard.kind)))).then_some("has no next sweep")
        };
        lack.map_or(Ok(()), |lack| Err(format!("{shard:?} {lack}")))
    }

    fn check_waits(&self, address: &EntityAddress, activation: &Activation) -> Result<(), String> {
        let awaited = activation.awaited();
        if !self.will_come(address, activation, awaited) {
            return Err(format!("waits for {awaited:?}, which is not going to come"));
        }

        // Changes, replies and the upkeep wait beside the turns.
        if activation.has_uncommitted_changes() && !self.has_commit(activation) {
            return Err("has changes that no commit has".to_owned());
        }
        let will_open = activation.record().is_closed() || activation.has_uncommitted_changes();
        if activation.commits.closed_reply_count() > 0 && !will_open {
            return Err("keeps replies for a deletion that has ended".to_owned());
        }
        // The end of a turn runs the step of its entity too, and a shard that closes leaves the upkeep to its next owner.
        let is_upkeep_deferred =
            activation.runner.source().is_some() || !self.shards.is_open(address.shard());
        if activation.upkeep.is_running()
            && !is_upkeep_deferred
            && !self.will_come(address, activation, Awaited::Upkeep)
        {
            return Err("has an upkeep that nothing continues".to_owned());
        }
        Ok(())
    }

    /// Returns true if the host has started the operation, or set the timer, that leads to an event.
    fn will_come(
        &self,
        address: &EntityAddress,
        activation: &Activation,
        awaited: Awaited,
    ) -> bool {
        let has_commit = || self.has_commit(activation);
        let has_read = || self.has_read((activation.number(), awaited));
        let has_timer_for =
            |at: Option<Instant>| at.is_some_and(|at| self.has_timer_by(address, at));
        let runner = &activation.runner;

        match awaited {
            // Without work, the timer makes the entity leave memory. An entity that has to stay is woken by its clock or its actor.
            Awaited::Work => !activation.residence.is_idle() || self.has_timer(address),
            Awaited::Epoch => self.will_get_epoch(address.shard()),
            Awaited::Server => self.servers.failure_of(address.shard()).is_some(),
            Awaited::Record => has_read(),
            Awaited::Inbox => {
                has_read()
                    || has_timer_for(activation.inbox.retry_at())
                    // The inbox is not read before the removal of a handled message is committed.
                    || (activation.commits.has_uncommitted_removal() && has_commit())
            }
            Awaited::ReplyRow => has_read(),
            Awaited::Upkeep => {
                has_read() || has_timer_for(activation.upkeep.retry_at()) || has_commit()
            }
            Awaited::Actor => runner.actor() == ActorPhase::Starting,
            Awaited::Handler => runner.running().is_some() && runner.actor() == ActorPhase::Running,
            Awaited::Measurement => self.quotas.will_wake(address),
            Awaited::Commit => has_commit(),
            Awaited::Suspects => self.suspects.will_wake(address),
            Awaited::Retry => self.has_timer(address),
        }
    }

    fn has_read(&self, read: (u64, Awaited)) -> bool {
        self.open_reads.0.contains(&read)
            || self.outputs.iter().rev().any(|output| read_in(output) == Some(read))
    }

    /// Returns true if an entity is in the commit queue, or in a commit. A host with many entities trusts the entity's own note.
    fn has_commit(&self, activation: &Activation) -> bool {
        activation.commits.is_committing()
            && (self.activations.len() > CHECKED_ENTITIES_MAX
                || self.commits.contains(activation.number()))
    }

    fn will_get_epoch(&self, shard: &ShardId) -> bool {
        let server = self.servers.id_of(shard);
        self.shards.will_get_epoch(shard, server, self.timers.get(Timer::Acquire(server)).is_some())
    }

    fn has_timer(&self, address: &EntityAddress) -> bool {
        self.timers.get(Timer::Entity(address.clone())).is_some()
    }

    fn has_timer_by(&self, address: &EntityAddress, at: Instant) -> bool {
        self.timers.get(Timer::Entity(address.clone())).is_some_and(|set| set <= at)
    }
}
