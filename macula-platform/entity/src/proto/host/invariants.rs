//! Check of the [invariants of the host](super), for tests and simulated clusters. `liveness` has the last of them.
//!
//! A *journal* has the writes of a turn that are not in their rows yet. *Effects* are the replies, publications and waiting
//! handlers that a commit releases. An entity is *woken* if it was activated for a message or a due time, and not for a call.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use super::ShardHost;
use super::activation::{Activation, LoadPhase};
use crate::address::EntityAddress;

/// Number of entities in memory beyond which the totals are not checked, because each check visits all entities.
const SUMMED_MAX: usize = 256;

/// First violation that a host has found. The test reads it, because a panic would only restart a supervised host.
pub(crate) type FirstViolation = Arc<OnceLock<String>>;

impl ShardHost {
    /// Makes the host check its invariants, if there is a place for the result.
    pub(crate) fn checked(self, violation: Option<FirstViolation>) -> Self {
        Self { violation, ..self }
    }

    /// Checks an entity that stays in memory after its step.
    pub(super) fn check_entity(
        &self,
        now: Instant,
        address: &EntityAddress,
        activation: &Activation,
    ) {
        let Some(violation) = &self.violation else { return };
        let require = |holds: bool, otherwise: &str| {
            if !holds {
                violation.get_or_init(|| format!("{address} {otherwise}"));
            }
        };

        let shard = address.shard();
        require(self.shards.contains(shard), "is in memory without its shard");
        if activation.load() != LoadPhase::NotRequested {
            require(self.shards.epoch(shard).is_some(), "was read without an epoch");
        }
        if activation.load() != LoadPhase::Done {
            require(!activation.has_unfinished_work(), "has a turn or changes before its record");
        }

        #[cfg(test)]
        require(!activation.draft.has_unmarked_change(), "has a change that no commit will write");

        if activation.runner.running().is_some() {
            require(activation.record().rows.journal.is_none(), "runs a handler beside a journal");
        }

        if activation.draft.pending().is_empty() {
            require(
                activation.commits.pending_effects() == 0,
                "has effects that wait for no commit",
            );
        } else {
            require(
                activation.commits.is_committing(),
                "has changes, and is not queued for a commit",
            );
        }

        if activation.residence.is_idle() && self.shards.is_open(shard) {
            let has_work = activation.has_unfinished_work() || activation.calls.first().is_some();
            require(!has_work, "has work, and can be evicted");
        }

        if let Err(lack) = self.check_step_liveness(now, address, activation) {
            require(false, &lack);
        }
    }

    /// Checks the host after an input or a timeout.
    pub(super) fn check_host(&self) {
        let Some(violation) = &self.violation else { return };
        if let Err(found) = self.check_totals().and_then(|()| self.check_liveness()) {
            violation.get_or_init(|| found);
        }
    }

    /// Checks that the budgets of the host agree with its entities.
    fn check_totals(&self) -> Result<(), String> {
        let in_memory = self.activations.len();
        if in_memory > self.config.entities_max {
            return Err(format!("{in_memory} entities are in memory, beyond the limit"));
        }
        if in_memory > SUMMED_MAX {
            return Ok(());
        }

        let mut calls = 0;
        let mut occupants = 0;
        let mut woken = 0;
        for activation in self.activations.values() {
            let has_call = activation.runner.source().is_some_and(|source| source.call().is_some());
            calls +=
                usize::from(has_call) + activation.calls.count() + activation.commits.reply_count();
            occupants += usize::from(activation.residence.is_counted());
            woken += usize::from(activation.residence.wake().is_some());
        }

        let compare = |what: &str, counted: usize, found: usize| {
            if counted == found {
                return Ok(());
            }
            Err(format!("the host counts {counted} {what}, and has {found}"))
        };
        compare("calls", self.calls.used(), calls)?;
        compare("idle or busy entities", self.occupancy.counted(), occupants)?;
        compare("woken entities", self.wakes.woken_count(), woken)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use macula_core::clock::{Clock as _, TokioClock};
    use macula_core::machine::Machine as _;

    use super::*;
    use crate::config::Config;
    use crate::draft::EntityDraft;
    use crate::proto::host::awaited::Awaited;
    use crate::proto::host::entity_commits::WaitingReply;
    use crate::proto::host::entity_upkeep::UpkeepTarget;
    use crate::proto::host::{CallResponder, Input};
    use crate::rows::record::EntityRecord;
    use crate::rows::record::inventory::ALL_ENTRIES;

    fn address() -> EntityAddress {
        EntityAddress::new("cart", "a").unwrap()
    }

    /// Returns a host with one idle entity.
    fn loaded_host(now: Instant, violation: &FirstViolation) -> ShardHost {
        let address = address();
        let mut host = ShardHost::new(Config::default(), (now, Duration::ZERO), 1)
            .checked(Some(Arc::clone(violation)));
        host.shards.open(address.shard().clone(), 0);
        host.shards.poll_request(&host.servers);
        host.handle(now, Input::Acquired(crate::StoreServerId(0), Ok(1)));
        let id = host.activate(now, address.clone());
        host.advance(now, &address);
        host.handle(now, Input::Loaded(id, Ok(None)));
        host
    }

    /// Returns the violation that a host finds in the step that changes a loaded entity.
    fn violation_after(change: fn(&mut ShardHost, &mut Activation)) -> Option<String> {
        let now = TokioClock.now();
        let violation = FirstViolation::default();
        let mut host = loaded_host(now, &violation);

        host.change(now, &address(), change);
        host.handle_timeout(now);
        violation.get().cloned()
    }

    /// Returns the error of the liveness check for a change that no step has followed.
    fn lack_after(change: fn(&mut Activation, Instant)) -> String {
        let now = TokioClock.now();
        let mut host = loaded_host(now, &FirstViolation::default());
        let mut entity = host.activations.remove(&address()).unwrap();
        assert_eq!(host.check_step_liveness(now, &address(), &entity), Ok(()));

        change(&mut entity, now);
        host.check_step_liveness(now, &address(), &entity).unwrap_err()
    }

    #[test]
    fn check_finds_a_state_that_is_not_marked_for_a_commit() {
        let marked = violation_after(|_, entity| {
            entity.draft.record_mut().state = Some("new".into());
        });
        assert_eq!(marked, None);

        let unmarked = violation_after(|_, entity| {
            entity.draft.change_record(|record| {
                record.state = Some("new".into());
                false
            });
        });
        assert_eq!(unmarked.unwrap(), "cart/a has a change that no commit will write");
    }

    #[test]
    fn check_finds_a_call_that_no_entity_has() {
        let lost = violation_after(|host, _| assert!(host.calls.take(0, 1)));
        assert_eq!(lost.unwrap(), "the host counts 1 calls, and has 0");
    }

    #[test]
    fn check_finds_changes_that_the_commit_queue_lacks() {
        let lost = violation_after(|_, entity| {
            entity.draft.record_mut().state = Some("new".into());
            entity.commits.note_queued();
        });
        assert_eq!(lost.unwrap(), "cart/a waits for Commit, which is not going to come");
    }

    #[test]
    fn check_finds_a_read_that_has_not_left_the_host() {
        let lost = violation_after(|_, entity| {
            entity.inbox.begin_read(0);
            entity.inbox.note_unread();
        });
        assert_eq!(lost.unwrap(), "cart/a waits for Inbox, which is not going to come");
    }

    #[test]
    fn check_finds_more_entities_than_the_limit() {
        let violation = FirstViolation::default();
        let mut host = loaded_host(TokioClock.now(), &violation);
        host.config.entities_max = 0;
        host.check_host();
        assert_eq!(violation.get().unwrap(), "1 entities are in memory, beyond the limit");
    }

    #[test]
    fn check_finds_an_idle_entity_with_unread_messages() {
        let lack = lack_after(|entity, _| entity.inbox.note_unread());
        assert_eq!(lack, "has work, and waits for nothing");
    }

    #[test]
    fn check_finds_a_pause_that_ends_before_the_timer() {
        let lack = lack_after(|entity, now| {
            entity.runner.pause(now);
            entity.set_awaited(Awaited::Retry);
        });
        assert_eq!(lack, "has no timer for the end of its back-off");
    }

    #[test]
    fn check_finds_changes_that_are_not_queued() {
        let lack = lack_after(|entity, _| entity.draft.record_mut().state = Some("new".into()));
        assert_eq!(lack, "has changes that no commit has");
    }

    #[test]
    fn check_finds_a_reply_that_waits_for_no_deletion() {
        let lack = lack_after(|entity, _| {
            let responder = CallResponder(Box::new(drop));
            let reply = WaitingReply { responder, outcome: Ok("reply".into()), has_written: true };
            entity.commits.keep_closed_replies(vec![reply]);
        });
        assert_eq!(lack, "keeps replies for a deletion that has ended");
    }

    #[test]
    fn check_finds_an_upkeep_whose_read_has_not_left_the_host() {
        let lack = lack_after(|entity, now| {
            let mut record = EntityRecord::default();
            record.rows.garbage.insert(1, ALL_ENTRIES);
            entity.draft = EntityDraft::new(Some(record));

            let address = address();
            let target = UpkeepTarget {
                address: &address,
                draft: &mut entity.draft,
                commits: &entity.commits,
                reply_rows: &mut entity.reply_rows,
                rows_max: None,
                takes_wide_commits: false,
            };
            assert!(entity.upkeep.advance(now, 0, target).is_some());
        });
        assert_eq!(lack, "has an upkeep that nothing continues");
    }
}
