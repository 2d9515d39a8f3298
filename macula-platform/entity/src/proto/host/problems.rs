//! Failures that the host remembers beyond the activation of their entity.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::address::{EntityAddress, ShardId};
use crate::rows::record::failures::WorkFailures;

/// Maximum number of failing entities that a node names.
const PROBLEMS_MAX: usize = 1_000;

/// Time after its last failure for which an entity is named.
pub(in crate::proto) const PROBLEM_TTL: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(super) struct EntityProblems {
    /// Entities that reports name as failing.
    named: BTreeMap<EntityAddress, NamedProblem>,
    /// Failures of entities whose commit has failed. The next activation continues their back-off.
    unstored: BTreeMap<EntityAddress, UnstoredFailures>,
    unstored_max: usize,
    /// Times at which the store has refused commits of the upkeep.
    refused_upkeep: BTreeMap<EntityAddress, Instant>,
}

#[derive(Debug)]
struct NamedProblem {
    reason: String,
    failed_at: Instant,
}

#[derive(Debug)]
struct UnstoredFailures {
    failures: WorkFailures,
    failed_at: Instant,
}

impl EntityProblems {
    pub(super) const fn new(unstored_max: usize) -> Self {
        Self {
            named: BTreeMap::new(),
            unstored: BTreeMap::new(),
            unstored_max,
            refused_upkeep: BTreeMap::new(),
        }
    }

    /// Returns the last failure of an entity that is named.
    pub(super) fn reason(&self, address: &EntityAddress) -> Option<&str> {
        self.named.get(address).map(|problem| &*problem.reason)
    }

    /// Returns the named entities of a kind, each with its last failure.
    pub(super) fn of_kind(&self, kind: &str) -> Vec<(EntityAddress, String)> {
        let named = self.named.iter().filter(|(address, _)| address.kind() == kind);
        named.map(|(address, problem)| (address.clone(), problem.reason.clone())).collect()
    }

    /// Names an entity, unless the list is full. Returns true if the entity was added.
    pub(super) fn insert(&mut self, now: Instant, address: &EntityAddress, reason: &str) -> bool {
        if self.named.len() >= PROBLEMS_MAX && !self.named.contains_key(address) {
            return false;
        }
        let problem = NamedProblem { reason: reason.to_owned(), failed_at: now };
        self.named.insert(address.clone(), problem).is_none()
    }

    /// Stops naming an entity.
    pub(super) fn remove(&mut self, address: &EntityAddress) {
        self.named.remove(address);
    }

    pub(super) fn keep_unstored(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        failures: WorkFailures,
    ) {
        if !failures.is_empty() && self.unstored.len() < self.unstored_max {
            self.unstored.insert(address.clone(), UnstoredFailures { failures, failed_at: now });
        }
    }

    pub(super) fn take_unstored(&mut self, address: &EntityAddress) -> Option<WorkFailures> {
        self.unstored.remove(address).map(|unstored| unstored.failures)
    }

    pub(super) fn note_refused_upkeep(&mut self, now: Instant, address: &EntityAddress) {
        if self.refused_upkeep.len() < PROBLEMS_MAX {
            self.refused_upkeep.insert(address.clone(), now);
        }
    }

    pub(super) fn has_refused_upkeep(&self, address: &EntityAddress) -> bool {
        self.refused_upkeep.contains_key(address)
    }

    /// Forgets old failures. An entity that `still_fails` stays named, however long its back-off is.
    pub(super) fn prune(&mut self, now: Instant, still_fails: impl Fn(&EntityAddress) -> bool) {
        self.refused_upkeep.retain(|_, refused_at| now < *refused_at + PROBLEM_TTL);
        self.unstored.retain(|_, unstored| now < unstored.failed_at + PROBLEM_TTL);
        self.named.retain(|address, problem| {
            now < problem.failed_at + PROBLEM_TTL || still_fails(address)
        });
    }

    pub(super) fn forget_shard(&mut self, shard: &ShardId) {
        self.named.retain(|address, _| address.shard() != shard);
        self.unstored.retain(|address, _| address.shard() != shard);
    }
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};

    use super::*;

    #[test]
    fn host_remembers_a_limited_number_of_refused_upkeeps() {
        let address = |id: usize| EntityAddress::new("cart", &id.to_string()).unwrap();
        let mut problems = EntityProblems::new(1);
        for id in 0..=PROBLEMS_MAX {
            problems.note_refused_upkeep(TokioClock.now(), &address(id));
        }

        assert!(problems.has_refused_upkeep(&address(PROBLEMS_MAX - 1)));
        assert!(!problems.has_refused_upkeep(&address(PROBLEMS_MAX)));
    }
}
