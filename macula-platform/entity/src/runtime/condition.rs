//! Condition of this node as a host: the operations that fail, and the kinds that have not begun to work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::kind::sample::StateSample;

/// Time for which a failure is shown if its operation is not repeated, and for which its message is not logged again.
const FAILURE_TTL: Duration = Duration::from_secs(30);

/// Maximum number of different messages that are logged for one outage.
const LOGGED_MAX: usize = 8;

/// Silence after which a slow store counts as lost, as a multiple of the time of its recent checks.
const SILENT_CHECKS: u32 = 2;

/// Reason why a host has not begun to work.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostObstacle {
    /// The host waits for the voters, or for the first response of its store.
    Waiting(String),
    /// The host cannot use the store.
    Store(String),
    /// The program cannot decode the stored states of a kind.
    States(String),
    /// The cluster has a host of a release before the previous one.
    Outdated(String),
}

/// Operation of a host. Causes come before their effects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HostOperation {
    Lease,
    Check,
    /// The contact to each of several servers of the store.
    Servers,
    Placement,
    Acquire,
    Commit,
    Read,
    Forward,
}

impl HostOperation {
    const fn failure(self) -> &'static str {
        match self {
            Self::Lease => "this node cannot get or renew its lease for entities",
            Self::Check => {
                "this node takes no shards of entities, because it cannot use their store"
            }
            Self::Servers => "a part of the entity store is down",
            Self::Placement => "this node cannot change the placement of entities",
            Self::Acquire => "this node cannot open its shards of entities",
            Self::Commit => "this node cannot commit entities",
            Self::Read => "this node cannot read entities",
            Self::Forward => "this node cannot forward messages between the servers of the store",
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct HostCondition {
    /// Operations whose last attempt has failed, each with the message and its time.
    failures: BTreeMap<HostOperation, (String, Instant)>,
    /// Messages in the log, each with the time of its last occurrence.
    logged: BTreeMap<String, Instant>,
    /// True if the last line in the log is about a failure.
    has_warned: bool,
    /// Time of the store's last success, or of the first request after that.
    pub(crate) silent_since: Option<Instant>,
    has_requested: bool,
    /// Longest time that the read of a recent check has taken.
    check_delay: Duration,
    pub(crate) samples: BTreeMap<Arc<str>, StateSample>,
    /// Kinds for which this node has been a working host.
    pub(crate) joined: BTreeSet<Arc<str>>,
}

impl HostCondition {
    /// Notes the result of an operation. Logs new causes, and the end of all failures.
    pub(crate) fn record(
        &mut self,
        now: Instant,
        operation: HostOperation,
        failure: Option<String>,
    ) {
        self.failures.retain(|failed, (_, at)| *failed != operation && now < *at + FAILURE_TTL);
        self.logged.retain(|_, at| now < *at + FAILURE_TTL);

        let Some(reason) = failure else {
            // The lease and the placement are at the voters, so their success says nothing about the store of the entities.
            if !matches!(operation, HostOperation::Lease | HostOperation::Placement) {
                self.note_response(now);
            }
            if self.failures.is_empty() && std::mem::take(&mut self.has_warned) {
                tracing::info!("the operations of this host of entities no longer fail");
            }
            return;
        };

        if let Some(at) = self.logged.get_mut(&reason) {
            // After a recovery, the entry expires, so that a new outage is logged.
            if self.has_warned {
                *at = now;
            }
        } else if self.logged.len() < LOGGED_MAX {
            tracing::warn!(why = %reason, "{}", operation.failure());
            self.logged.insert(reason.clone(), now);
            self.has_warned = true;
        }
        self.failures.insert(operation, (reason, now));
    }

    /// Notes a request to the store. A store that was not asked is not silent.
    pub(crate) const fn note_request(&mut self, now: Instant) {
        if !self.has_requested {
            self.has_requested = true;
            self.silent_since = Some(now);
        }
    }

    pub(crate) const fn note_response(&mut self, now: Instant) {
        self.silent_since = Some(now);
        self.has_requested = false;
    }

    /// Notes the time of a check's successful read. A read that took two leases has met an outage, and no slow store.
    pub(crate) fn note_check(&mut self, took: Duration, lease_ttl: Duration) {
        if took < lease_ttl * 2 {
            self.check_delay = took.max(self.check_delay / 2);
        }
    }

    /// Returns the time without a response after which the store counts as silent.
    pub(crate) fn silence_max(&self, lease_ttl: Duration) -> Duration {
        lease_ttl.max(self.check_delay * SILENT_CHECKS)
    }

    pub(crate) fn failure_of(&self, operation: HostOperation) -> Option<&str> {
        self.failures.get(&operation).map(|(reason, _)| &**reason)
    }

    /// Returns the different messages of all operations that fail.
    pub(crate) fn problem(&self) -> Option<String> {
        let mut seen = BTreeSet::new();
        let distinct = self.failures.iter().filter(|(_, (reason, _))| seen.insert(reason));
        let texts = distinct.map(|(operation, (reason, _))| match operation {
            HostOperation::Check => reason.clone(),
            _ => format!("{}: {reason}", operation.failure()),
        });
        texts.reduce(|all, next| format!("{all}; {next}"))
    }

    /// Returns the reason why a kind has never worked here. `unread` is the reason why the placement cannot be read.
    pub(crate) fn obstacle(&self, kind: &str, unread: Option<&str>) -> HostObstacle {
        if let Some(sample) = self.samples.get(kind).filter(|sample| sample.has_failed()) {
            return HostObstacle::States(sample.details(kind));
        }
        let voters = self.failure_of(HostOperation::Lease).or(unread);
        match (voters, self.problem()) {
            (Some(reason), _) => {
                HostObstacle::Waiting(format!("this host waits for the voters: {reason}"))
            }
            (None, Some(reason)) => HostObstacle::Store(reason),
            (None, None) => HostObstacle::Waiting("this host has not reached its store yet".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_core::settings::secs;

    use super::HostCondition;

    #[test]
    fn slow_check_extends_the_allowed_silence_unless_it_has_met_an_outage() {
        let lease_ttl = secs(2);
        let mut condition = HostCondition::default();
        condition.note_check(secs(4), lease_ttl);
        assert_eq!(condition.silence_max(lease_ttl), lease_ttl);
        condition.note_check(secs(3), lease_ttl);
        assert_eq!(condition.silence_max(lease_ttl), secs(6));
    }
}
