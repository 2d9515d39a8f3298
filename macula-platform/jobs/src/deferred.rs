//! Results of a worker whose reports a full store has refused.
//!
//! The store takes or refuses a pull as a whole. So the worker keeps such results out of its pulls, and only names their claims.
//! Those pulls renew the lease and start other jobs, which free space. At intervals, the worker sends the results again.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use crate::record::JobClaim;
use crate::wire::AttemptEnd;

/// Time after which deferred results are sent again.
pub(crate) const DEFERRAL: Duration = Duration::from_secs(2);

/// Number of deferred results, and their length in bytes, from which a worker takes no further job.
const RESULTS_MAX: usize = 1_024;
const RESULTS_LEN_MAX: usize = 4 << 20;

#[derive(Debug, Default)]
pub(crate) struct DeferredResults {
    results: BTreeMap<JobClaim, AttemptEnd>,
}

impl DeferredResults {
    pub(crate) fn len(&self) -> usize {
        self.results.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.results.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.len() >= RESULTS_MAX
            || self.results.values().map(AttemptEnd::len).sum::<usize>() >= RESULTS_LEN_MAX
    }

    pub(crate) fn contains(&self, claim: JobClaim) -> bool {
        self.results.contains_key(&claim)
    }

    pub(crate) fn claims(&self) -> impl Iterator<Item = JobClaim> {
        self.results.keys().copied()
    }

    pub(crate) fn insert(&mut self, claim: JobClaim, result: AttemptEnd) {
        self.results.insert(claim, result);
    }

    pub(crate) fn remove(&mut self, claim: JobClaim) {
        self.results.remove(&claim);
    }

    pub(crate) fn take_all(&mut self) -> BTreeMap<JobClaim, AttemptEnd> {
        mem::take(&mut self.results)
    }
}
