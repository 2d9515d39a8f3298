//! Failed attempts of an entity's work. They are stored, so that the next owner continues the count and the back-off.
//!
//! A handler that ends its process cannot record that. So before work that may have done so runs again, its start is
//! committed. The next owner may find the start of a process that is *missing* from the hosts. That process has crashed, or
//! is only paused or cut off, and no other node can tell which. So the owner counts a crash, and takes it back if the process
//! returns.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_core::backoff::exponential_delay;
use macula_core::clock::format_duration;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};

use super::conventions::{ENTRY_OVERHEAD, StoredVariant, is_ahead};
use crate::limits::{RETRY_BACKOFF, millis};

/// Number of crashes after which work is set aside.
pub(crate) const CRASHES_MAX: u32 = 3;

/// Shortest time for which work is set aside.
const ASIDE_DELAY_MIN: Duration = Duration::from_hours(1);

/// Longest such time.
const ASIDE_DELAY_MAX: Duration = Duration::from_hours(24);

/// Maximum length of a stored error, in bytes. A row has 48 kB beside its state, for those of 64 reminders.
const ERROR_LEN_MAX: usize = 1_024;

/// Length of all stored errors from which further ones are cut to an eighth, in bytes.
const ERRORS_LEN_MAX: usize = 4_096;

/// Upper bound of the stored length of an [`AttemptProcess`], in bytes.
const PROCESS_LEN: usize = 32;

/// Processes that host a kind, each with the number of its node.
pub(crate) type LiveProcesses = BTreeMap<u64, u64>;

/// Process that runs attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AttemptProcess {
    pub(crate) id: u64,
    /// Number that all processes of one node share. Releases up to 0.3.0 store none.
    pub(crate) node: Option<u64>,
}

/// Work of an entity whose attempts are counted.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[serde(rename_all = "snake_case")]
pub(crate) enum EntityWork {
    /// The message with this key.
    #[display("the message {:?}", crate::rows::message_id(_0))]
    Message(String),
    /// A single tick of a reminder.
    #[display("the reminder {name:?}")]
    Reminder { name: String, due_ms: u64 },
    /// Calls with the request of this name. Only their crashes count.
    #[display("the request {_0}")]
    Call(String),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct WorkFailure {
    /// Number of runs without success, whatever the cause was. The back-off follows this number.
    pub(crate) attempts: u32,
    /// Number of those runs that have failed during an outage or a pause.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) excused: u32,
    /// Number of the last attempts in a row during which the host has ended, or has gone missing.
    pub(crate) crashes: u32,
    pub(crate) error: String,
    pub(crate) failed_ms: u64,
    pub(crate) retry_ms: u64,
    /// Process that has started an attempt, and has not recorded its end.
    pub(crate) started_by: Option<u64>,
    /// Node of that process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) started_on: Option<u64>,
    /// Processes among the latest `crashes` that may still return.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) missing: Vec<AttemptProcess>,
}

/// Position of one run of a message or a reminder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RunNumber {
    /// Number among all runs, from 1.
    pub(crate) run: u32,
    /// Number that the handler sees, from 1. Runs that were only interrupted do not raise it.
    pub(crate) attempt: u32,
}

/// Result of comparing failures with the processes that run.
#[derive(Debug, Default)]
pub(crate) struct CrashReview {
    pub(crate) has_changed: bool,
    /// Lines for the log.
    pub(crate) notes: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct WorkFailures(
    #[serde(deserialize_with = "known_failures")] Vec<(EntityWork, WorkFailure)>,
);

impl WorkFailure {
    /// Returns the text that names failing work to operators and callers.
    pub(crate) fn describe(&self, work: &EntityWork) -> String {
        if self.crashes < CRASHES_MAX {
            return format!("{work} is repeated until it succeeds: {}", self.error);
        }
        let delay = format_duration(aside_delay(self.crashes));
        format!("{work} is set aside for {delay}, or until `macula entity retry`: {}", self.error)
    }

    /// Returns the number of attempts that count against the work. Missing hosts count once the work is set aside.
    pub(crate) fn used_attempts(&self) -> u32 {
        let missing = u32::try_from(self.missing.len()).unwrap_or(u32::MAX);
        let unproven = if self.crashes < CRASHES_MAX { missing } else { 0 };
        self.attempts.saturating_sub(self.excused).saturating_sub(unproven)
    }

    fn add_crash(&mut self, process: AttemptProcess, now_ms: u64) {
        // Crashes that are a day apart are not in a row.
        if self.retry_ms.max(self.failed_ms).saturating_add(millis(ASIDE_DELAY_MAX)) < now_ms {
            self.crashes = 0;
            self.missing.clear();
        }
        if u32::try_from(self.missing.len()).is_ok_and(|count| count >= CRASHES_MAX) {
            self.missing.remove(0);
        }

        self.missing.push(process);
        self.attempts = self.attempts.saturating_add(1);
        self.set_crashes(self.crashes.saturating_add(1));
        self.failed_ms = now_ms;
        self.retry_ms = now_ms.saturating_add(millis(aside_delay(self.crashes)));
    }

    /// Takes back the crashes of the missing processes that run. Returns true if there were any.
    fn remove_crashes(&mut self, runs: impl Fn(u64) -> bool, now_ms: u64) -> bool {
        let returned = self.missing.extract_if(.., |process| runs(process.id)).count();
        let returned = u32::try_from(returned).unwrap_or(u32::MAX);
        if returned > 0 {
            self.attempts = self.attempts.saturating_sub(returned);
            self.set_crashes(self.crashes.saturating_sub(returned));
            self.retry_ms = self.retry_ms.min(now_ms);
        }
        returned > 0
    }

    fn set_crashes(&mut self, crashes: u32) {
        self.crashes = crashes;
        self.error = match crashes {
            0 => "its last attempt was interrupted".to_owned(),
            _ => format!(
                "its host has ended or gone missing, or was blocked by it, during at least {crashes} of its attempts in a row"
            ),
        };
    }
}

impl WorkFailures {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns about the length that the failures add to a record.
    pub(crate) fn stored_len(&self) -> usize {
        let entry_len = |(work, failure): &(EntityWork, WorkFailure)| {
            let (EntityWork::Message(name)
            | EntityWork::Reminder { name, .. }
            | EntityWork::Call(name)) = work;
            ENTRY_OVERHEAD + name.len() + failure.error.len() + failure.missing.len() * PROCESS_LEN
        };
        self.failed().map(entry_len).sum()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(EntityWork, WorkFailure)> {
        self.0.iter()
    }

    /// Returns the work that has failed, without that which has only started.
    pub(crate) fn failed(&self) -> impl Iterator<Item = &(EntityWork, WorkFailure)> {
        self.iter().filter(|(_, failure)| failure.attempts > 0)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed().next().is_some()
    }

    pub(crate) fn get(&self, work: &EntityWork) -> Option<&WorkFailure> {
        self.iter().find(|(known, _)| known == work).map(|(_, failure)| failure)
    }

    /// Returns the number of the next attempt, from 1.
    pub(crate) fn next_attempt(&self, work: &EntityWork) -> u32 {
        self.get(work).map_or(1, |failure| failure.used_attempts().saturating_add(1))
    }

    pub(crate) fn next_run(&self, work: &EntityWork) -> RunNumber {
        let run = self.get(work).map_or(1, |failure| failure.attempts.saturating_add(1));
        RunNumber { run, attempt: self.next_attempt(work) }
    }

    /// Describes the failing work with the most crashes.
    pub(crate) fn describe_worst(&self) -> Option<String> {
        let (work, failure) = self.failed().max_by_key(|(_, failure)| failure.crashes)?;
        Some(failure.describe(work))
    }

    pub(crate) fn has_missing_hosts(&self) -> bool {
        self.iter().any(|(_, failure)| !failure.missing.is_empty())
    }

    /// Gives back the attempt that has last failed, because the cause was outside of the work.
    pub(crate) fn excuse(&mut self, work: &EntityWork) {
        if let Some((_, failure)) = self.0.iter_mut().find(|(known, _)| known == work) {
            failure.excused = failure.excused.saturating_add(1);
            // The back-off of a kind may take hours, and is meant for its own errors.
            let latest_ms = failure.failed_ms.saturating_add(millis(RETRY_BACKOFF.max));
            failure.retry_ms = failure.retry_ms.min(latest_ms);
        }
    }

    pub(crate) fn crashes(&self, work: &EntityWork) -> u32 {
        self.get(work).map_or(0, |failure| failure.crashes)
    }

    /// Returns the failure because of which work has to wait.
    pub(crate) fn delaying(&self, work: &EntityWork, now_ms: u64) -> Option<&WorkFailure> {
        // A failure in the future means that the clock was set back, which must not lengthen the back-off.
        self.get(work).filter(|last| last.retry_ms > now_ms && !is_ahead(last.failed_ms, now_ms))
    }

    pub(crate) fn insert(&mut self, work: EntityWork, mut failure: WorkFailure) {
        self.retain(|known| *known != work);
        let others_len: usize = self.iter().map(|(_, other)| other.error.len()).sum();
        let len_max = if others_len < ERRORS_LEN_MAX { ERROR_LEN_MAX } else { ERROR_LEN_MAX / 8 };
        failure.error.truncate(failure.error.floor_char_boundary(len_max));
        self.0.push((work, failure));
    }

    /// Keeps the failures of some work. Returns true if any was removed.
    pub(crate) fn retain(&mut self, keeps: impl Fn(&EntityWork) -> bool) -> bool {
        let before = self.0.len();
        self.0.retain(|(work, _)| keeps(work));
        self.0.len() < before
    }

    /// Records the start of an attempt. Returns false if that was done before.
    pub(crate) fn start(&mut self, work: &EntityWork, process: AttemptProcess) -> bool {
        let last = self.get(work).cloned().unwrap_or_default();
        let is_new = last.started_by.is_none();
        let started =
            WorkFailure { started_by: Some(process.id), started_on: process.node, ..last };
        self.insert(work.clone(), started);
        is_new
    }

    /// Removes the starts of work that will not run in this process. Returns true if there were any.
    pub(crate) fn cancel_starts(&mut self, runs: impl Fn(&EntityWork) -> bool) -> bool {
        let mut has_changed = false;
        self.0.retain_mut(|(work, failure)| {
            if failure.started_by.is_some() && !runs(work) {
                failure.started_by = None;
                failure.started_on = None;
                has_changed = true;
            }
            failure.attempts > 0 || failure.started_by.is_some()
        });
        has_changed
    }

    /// Counts the starts of missing processes as crashes, and takes back those of processes that have returned.
    ///
    /// `live` must be at least as new as the assignment of the process `own`. A host's offer and its assignments end with the same lease,
    /// so each process in `live` has then outlived its attempt.
    pub(crate) fn review(&mut self, own: u64, live: &LiveProcesses, now_ms: u64) -> CrashReview {
        let runs = |process: u64| process == own || live.contains_key(&process);
        let mut review = CrashReview::default();
        for (work, failure) in &mut self.0 {
            if failure.remove_crashes(runs, now_ms) {
                review.has_changed = true;
                review.notes.push(format!(
                    "a missing host of {work} has returned, so that attempt does not count (crashes: {})",
                    failure.crashes
                ));
            }

            if let Some(id) = failure.started_by.take_if(|starter| *starter != own) {
                review.has_changed = true;
                let starter = AttemptProcess { id, node: failure.started_on.take() };
                // A process that runs has logged the end of its attempt itself.
                if !runs(id) {
                    failure.add_crash(starter, now_ms);
                    review.notes.push(failure.describe(work));
                }
            }

            // A process cannot return once its node has another one.
            let before = failure.missing.len();
            failure.missing.retain(|process| live.values().all(|node| process.node != Some(*node)));
            review.has_changed |= failure.missing.len() < before;
        }

        self.0.retain(|(_, failure)| failure.attempts > 0 || failure.started_by.is_some());
        review
    }

    /// Forgets the crashes of calls that no caller has repeated for long. Returns true if there were any.
    pub(crate) fn expire_calls(&mut self, now_ms: u64) -> bool {
        let before = self.0.len();
        self.0.retain(|(work, failure)| {
            let until_ms = failure.retry_ms.saturating_add(millis(ASIDE_DELAY_MIN));
            !matches!(work, EntityWork::Call(_))
                || failure.started_by.is_some()
                || until_ms > now_ms
        });
        self.0.len() < before
    }

    /// Ends all back-offs, and returns their number. Work that was set aside gets one attempt.
    pub(crate) fn retry_now(&mut self) -> usize {
        for (_, failure) in &mut self.0 {
            failure.retry_ms = 0;
            if failure.crashes >= CRASHES_MAX {
                // The number of the attempt must not fall with that of the crashes.
                failure.missing.clear();
            }
            failure.crashes = failure.crashes.min(CRASHES_MAX - 1);
        }
        self.failed().count()
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn aside_delay(crashes: u32) -> Duration {
    let delay = |excess| exponential_delay(ASIDE_DELAY_MIN, ASIDE_DELAY_MAX, excess + 1);
    crashes.checked_sub(CRASHES_MAX).map_or(Duration::ZERO, delay)
}

/// Skips the failures of work that only a later release knows. This release never runs such work, so it needs no back-off.
fn known_failures<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<(EntityWork, WorkFailure)>, D::Error> {
    let stored = Vec::<(StoredVariant<EntityWork>, WorkFailure)>::deserialize(deserializer)?;
    let known = stored.into_iter().filter_map(|(work, failure)| match work {
        StoredVariant::Known(work) => Some((work, failure)),
        StoredVariant::Unknown(IgnoredAny) => None,
    });
    Ok(known.collect())
}
