//! Failed attempts of an entity's work. They are stored, so that the next owner continues the count and the back-off.
//!
//! A handler that ends its process cannot record that. So before work that may have done so runs again, its start is
//! committed. An owner that finds the start of another process counts a crash.

use std::time::Duration;

use macula_core::backoff::exponential_delay;
use macula_core::clock::format_duration;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};

use super::conventions::{ENTRY_OVERHEAD, StoredVariant, is_ahead};
use crate::limits::millis;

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
    /// Number of attempts that have failed.
    pub(crate) attempts: u32,
    /// Number of the last attempts in a row during which the host has ended.
    pub(crate) crashes: u32,
    pub(crate) error: String,
    pub(crate) failed_ms: u64,
    pub(crate) retry_ms: u64,
    /// Process that has started an attempt, and has not recorded its end.
    pub(crate) started_by: Option<u64>,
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
            ENTRY_OVERHEAD + name.len() + failure.error.len()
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
        self.get(work).map_or(1, |failure| failure.attempts.saturating_add(1))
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
    pub(crate) fn start(&mut self, work: &EntityWork, process: u64) -> bool {
        let last = self.get(work).cloned().unwrap_or_default();
        let is_new = last.started_by.is_none();
        self.insert(work.clone(), WorkFailure { started_by: Some(process), ..last });
        is_new
    }

    /// Removes the starts of work that will not run in this process. Returns true if there were any.
    pub(crate) fn cancel_starts(&mut self, runs: impl Fn(&EntityWork) -> bool) -> bool {
        let mut has_changed = false;
        self.0.retain_mut(|(work, failure)| {
            if failure.started_by.is_some() && !runs(work) {
                failure.started_by = None;
                has_changed = true;
            }
            failure.attempts > 0 || failure.started_by.is_some()
        });
        has_changed
    }

    /// Counts the attempts that other processes have started as crashes. Returns true if there were any.
    pub(crate) fn count_crashes(&mut self, process: u64, now_ms: u64) -> bool {
        let mut has_changed = false;
        for (_, failure) in &mut self.0 {
            if failure.started_by.is_some_and(|starter| starter != process) {
                let crashes = failure.crashes.saturating_add(1);
                *failure = WorkFailure {
                    attempts: failure.attempts.saturating_add(1),
                    crashes,
                    error: format!(
                        "its host has ended during at least {crashes} of its attempts in a row"
                    ),
                    failed_ms: now_ms,
                    retry_ms: now_ms.saturating_add(millis(aside_delay(crashes))),
                    started_by: None,
                };
                has_changed = true;
            }
        }
        has_changed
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
            failure.crashes = failure.crashes.min(CRASHES_MAX - 1);
        }
        self.failed().count()
    }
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
