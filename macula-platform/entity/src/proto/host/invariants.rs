//! Check of the [invariants of the host](super), for tests and simulated clusters.

use std::sync::{Arc, OnceLock};

use super::ShardHost;
use super::activation::{Activation, LoadPhase};
use super::occupancy::OccupancyEntry;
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

    /// Checks an entity after its step.
    pub(super) fn check_entity(&self, address: &EntityAddress, activation: &Activation) {
        let Some(violation) = &self.violation else { return };
        let require = |holds: bool, otherwise: &str| {
            if !holds {
                violation.get_or_init(|| format!("{address} {otherwise}"));
            }
        };

        let shard = address.shard();
        require(self.shards.contains(shard), "is in memory without its shard");
        if activation.load != LoadPhase::NotRequested {
            require(self.shards.epoch(shard).is_some(), "was read without an epoch");
        }
        if activation.load != LoadPhase::Done {
            require(!activation.has_unfinished_work(), "has a turn or changes before its record");
        }

        #[cfg(test)]
        require(!activation.has_unmarked_change(), "has a change that no commit will write");

        if activation.running.as_ref().is_some_and(|turn| turn.result.is_none()) {
            require(activation.record().rows.journal.is_none(), "runs a handler beside a journal");
        }

        let pending = &activation.pending;
        if pending.is_empty() {
            let waiting = pending.replies.len()
                + pending.barriers.len()
                + pending.publications.len()
                + pending.receivers.len();
            require(waiting == 0, "has effects that wait for no commit");
        } else {
            let will_commit = activation.is_queued_for_commit || activation.committing.is_some();
            require(will_commit, "has changes, and is not queued for a commit");
        }

        if activation.occupancy.is_idle() && self.shards.is_open(shard) {
            let has_work = activation.has_unfinished_work() || !activation.calls.is_empty();
            require(!has_work, "has work, and can be evicted");
        }
    }

    /// Checks that the budgets of the host agree with its entities.
    pub(super) fn check_totals(&self) {
        let Some(violation) = &self.violation else { return };
        let in_memory = self.activations.len();
        if in_memory > self.config.entities_max {
            violation
                .get_or_init(|| format!("{in_memory} entities are in memory, beyond the limit"));
        }
        if in_memory > SUMMED_MAX {
            return;
        }

        let mut calls = 0;
        let mut occupants = 0;
        let mut woken = 0;
        for activation in self.activations.values() {
            calls += activation.open_calls().count() + activation.parked.len();
            calls += activation.closed_replies.len();
            calls += activation.uncommitted().map(|changes| changes.replies.len()).sum::<usize>();
            occupants += usize::from(activation.occupancy != OccupancyEntry::Uncounted);
            woken += usize::from(activation.wake.is_some());
        }

        let compare = |what: &str, counted: usize, found: usize| {
            if counted != found {
                violation
                    .get_or_init(|| format!("the host counts {counted} {what}, and has {found}"));
            }
        };
        compare("calls", self.calls.used(), calls);
        compare("idle or busy entities", self.occupancy.counted(), occupants);
        compare("woken entities", self.wakes.woken_count(), woken);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use macula_core::clock::{Clock as _, TokioClock};
    use macula_core::machine::Machine as _;

    use super::*;
    use crate::config::Config;
    use crate::proto::host::Input;

    /// Returns the violation that a host finds in the step that changes a loaded entity.
    fn violation_after(change: fn(&mut ShardHost, &mut Activation)) -> Option<String> {
        let now = TokioClock.now();
        let address = EntityAddress::new("cart", "a").unwrap();
        let violation = FirstViolation::default();
        let mut host = ShardHost::new(Config::default(), (now, Duration::ZERO), 1)
            .checked(Some(Arc::clone(&violation)));
        host.shards.open(address.shard().clone(), 0);
        host.shards.poll_request();
        host.handle(now, Input::Acquired(Ok(1)));
        host.activate(now, &address).unwrap().finish_load(&address, None, false);

        host.change(now, &address, change);
        host.handle_timeout(now);
        violation.get().cloned()
    }

    #[test]
    fn check_finds_a_state_that_is_not_marked_for_a_commit() {
        let marked = violation_after(|_, entity| entity.record_mut().state = Some("new".into()));
        assert_eq!(marked, None);

        let unmarked = violation_after(|_, entity| {
            entity.change_record(|record| {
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
}
