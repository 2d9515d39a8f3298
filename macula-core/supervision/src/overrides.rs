//! Policy overrides from the configuration, by path in the tree.

mod mailbox;
mod table;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::mailbox::Mailbox;
use crate::path::{Path, PathInternals as _};

use super::policy::{
    AutoShutdown, Backoff, ChildPolicy, Intensity, Restart, Shutdown, Strategy, SupervisorFlags,
};

pub use mailbox::MailboxOverride;
pub(crate) use values::PolicyValues;
pub use values::{PolicySource, PolicyValue};

/// Overrides for one path. Unset fields keep the values from the code.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Override {
    /// See [`ChildPolicy::restart`].
    pub restart: Option<Restart>,
    /// See [`ChildPolicy::shutdown`].
    pub shutdown: Option<Shutdown>,
    /// See [`ChildPolicy::significant`].
    pub significant: Option<bool>,
    /// See [`ChildPolicy::backoff`].
    pub backoff: Option<Backoff>,
    /// See [`ChildPolicy::liveness`]. `Some(None)` disables the bound.
    pub liveness: Option<Option<Duration>>,
    /// See [`SupervisorFlags::strategy`].
    pub strategy: Option<Strategy>,
    /// See [`SupervisorFlags::intensity`].
    pub intensity: Option<u32>,
    /// See [`SupervisorFlags::period`].
    pub period: Option<Duration>,
    /// See [`SupervisorFlags::auto_shutdown`].
    pub auto_shutdown: Option<AutoShutdown>,
}

impl Override {
    /// Applies the overrides to the policy of a child.
    #[must_use]
    pub fn apply(&self, policy: ChildPolicy) -> ChildPolicy {
        ChildPolicy {
            restart: self.restart.unwrap_or(policy.restart),
            shutdown: self.shutdown.unwrap_or(policy.shutdown),
            significant: self.significant.unwrap_or(policy.significant),
            kind: policy.kind,
            backoff: self.backoff.unwrap_or(policy.backoff),
            liveness: self.liveness.unwrap_or(policy.liveness),
        }
    }

    /// Applies the overrides to the flags of a supervisor.
    #[must_use]
    pub fn apply_flags(&self, flags: SupervisorFlags) -> SupervisorFlags {
        SupervisorFlags {
            strategy: self.strategy.unwrap_or(flags.strategy),
            intensity: self.intensity.unwrap_or(flags.intensity),
            period: self.period.unwrap_or(flags.period),
            auto_shutdown: self.auto_shutdown.unwrap_or(flags.auto_shutdown),
        }
    }

    /// Returns these overrides, with those of `general` where a field is not set.
    fn or(self, general: Self) -> Self {
        Self {
            restart: self.restart.or(general.restart),
            shutdown: self.shutdown.or(general.shutdown),
            significant: self.significant.or(general.significant),
            backoff: self.backoff.or(general.backoff),
            liveness: self.liveness.or(general.liveness),
            strategy: self.strategy.or(general.strategy),
            intensity: self.intensity.or(general.intensity),
            period: self.period.or(general.period),
            auto_shutdown: self.auto_shutdown.or(general.auto_shutdown),
        }
    }

    /// Returns `true` if a field is set that only supervisors have.
    #[must_use]
    pub const fn speaks_of_flags(&self) -> bool {
        self.strategy.is_some()
            || self.intensity.is_some()
            || self.period.is_some()
            || self.auto_shutdown.is_some()
    }
}

/// Overrides for single values of a [`Backoff`]. Unset ones keep their values.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct BackoffOverride {
    /// See [`Backoff::initial`].
    pub initial: Option<Duration>,
    /// See [`Backoff::max`].
    pub max: Option<Duration>,
    /// See [`Backoff::jitter`].
    pub jitter: Option<f64>,
    /// See [`Backoff::reset_after`].
    pub reset_after: Option<Duration>,
}

impl BackoffOverride {
    /// Applies the overrides to a back-off.
    #[must_use]
    pub fn apply(&self, backoff: Backoff) -> Backoff {
        let initial = self.initial.unwrap_or(backoff.initial);
        // Code without a back-off has no maximum. The delay is constant then.
        let max = if backoff.max.is_zero() { initial } else { backoff.max };
        Backoff {
            initial,
            max: self.max.unwrap_or(max),
            jitter: self.jitter.unwrap_or(backoff.jitter),
            reset_after: self.reset_after.unwrap_or(backoff.reset_after),
        }
    }

    /// Applies the overrides of a child to the back-off of its supervisor.
    ///
    /// An inherited `initial` or `max` moves to the other value if they would conflict. So a change of the supervisor
    /// never makes the policy of a child invalid.
    pub(crate) fn inherit(&self, supervisor: Backoff) -> Backoff {
        let mut backoff = self.apply(supervisor);
        if self.initial.is_none() {
            backoff.initial = backoff.initial.min(backoff.max);
        }
        if self.max.is_none() {
            backoff.max = backoff.max.max(backoff.initial);
        }
        backoff
    }

    /// Returns these overrides, with those of `general` where a field is not set.
    fn or(self, general: Self) -> Self {
        Self {
            initial: self.initial.or(general.initial),
            max: self.max.or(general.max),
            jitter: self.jitter.or(general.jitter),
            reset_after: self.reset_after.or(general.reset_after),
        }
    }
}

/// Overrides for all paths.
///
/// A path may be a [pattern](Path::parse_pattern). If several fit a child, each value comes from the one with the fewest
/// wildcards that sets it.
///
/// The type deserializes from a table with the keys of a node's `[supervision]`: see the [crate](crate#policies).
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Overrides {
    policies: BTreeMap<Path, Override>,
    backoffs: BTreeMap<Path, BackoffOverride>,
    /// Only paths that set a value have an entry.
    mailboxes: BTreeMap<Path, MailboxOverride>,
    /// Keys of the maps that have wildcards, by their number.
    patterns: BTreeSet<(usize, Path)>,
}

impl Overrides {
    /// Sets the overrides of a path, and replaces earlier ones.
    pub fn set(&mut self, path: Path, overrides: Override) {
        self.add_pattern(&path);
        self.policies.insert(path, overrides);
    }

    /// Sets single values of the back-off at a path, and replaces earlier ones. They apply after
    /// [`Override::backoff`].
    pub fn set_backoff(&mut self, path: Path, values: BackoffOverride) {
        self.add_pattern(&path);
        self.backoffs.insert(path, values);
    }

    /// Sets single values of the mailbox at a path, and replaces earlier ones. A running actor gets the values at its
    /// next start.
    pub fn set_mailbox(&mut self, path: Path, values: MailboxOverride) {
        if values == MailboxOverride::default() {
            self.mailboxes.remove(&path);
        } else {
            self.add_pattern(&path);
            self.mailboxes.insert(path, values);
        }
    }

    /// Returns the overrides of a path, without single values of its back-off.
    #[must_use]
    pub fn get(&self, path: &Path) -> Override {
        self.matching_keys(path)
            .into_iter()
            .filter_map(|key| self.policies.get(key))
            .fold(Override::default(), |general, own| own.or(general))
    }

    /// Applies all overrides of a path to the policy of the child there.
    #[must_use]
    pub fn apply(&self, path: &Path, policy: ChildPolicy) -> ChildPolicy {
        let policy = self.get(path).apply(policy);
        ChildPolicy { backoff: self.backoff_values(path).apply(policy.backoff), ..policy }
    }

    /// Returns the single values of the back-off at a path. A whole back-off discards those of more general paths.
    pub(crate) fn backoff_values(&self, path: &Path) -> BackoffOverride {
        let mut values = BackoffOverride::default();
        for key in self.matching_keys(path) {
            let own = self.backoffs.get(key).copied().unwrap_or_default();
            let sets_whole = self.policies.get(key).is_some_and(|table| table.backoff.is_some());
            values = if sets_whole { own } else { own.or(values) };
        }
        values
    }

    /// Applies all overrides of a path to the mailbox of the worker there.
    pub(crate) fn mailbox(&self, path: &Path, code: Mailbox) -> Mailbox {
        if self.mailboxes.is_empty() {
            return code;
        }
        let tables = self.matching_keys(path).into_iter().filter_map(|key| self.mailboxes.get(key));
        tables.fold(code, |mailbox, values| values.apply(mailbox))
    }

    /// Returns the limit on the run time of the task at a path.
    ///
    /// The `liveness` of a pattern is meant for single messages, and a task may wait forever. So only the task's own path
    /// changes the limit.
    pub(crate) fn task_liveness(
        &self,
        path: &Path,
        declared: Option<Duration>,
    ) -> Option<Duration> {
        self.policies.get(path).and_then(|own| own.liveness).unwrap_or(declared)
    }

    /// Returns how the task at a path is stopped.
    ///
    /// The `shutdown` of a pattern is meant for actors, which end as soon as their work is done. A task that waits would use
    /// all of that time. So only the task's own path changes it.
    pub(crate) fn task_shutdown(&self, path: &Path, declared: Shutdown) -> Shutdown {
        self.policies.get(path).and_then(|own| own.shutdown).unwrap_or(declared)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.policies.is_empty() && self.backoffs.is_empty() && self.mailboxes.is_empty()
    }

    /// Applies the overrides of a path to the intensity of the worker there.
    ///
    /// A pattern may be meant for the supervisors that it fits. So it only changes an intensity that the code or the
    /// worker's own path has set.
    pub(crate) fn worker_intensity(
        &self,
        path: &Path,
        declared: Option<Intensity>,
        supervisor_period: Duration,
    ) -> Option<Intensity> {
        let base = match declared {
            Some(declared) => declared,
            None => Intensity {
                restarts: self.policies.get(path)?.intensity?,
                period: supervisor_period,
            },
        };

        let overrides = self.get(path);
        Some(Intensity {
            restarts: overrides.intensity.unwrap_or(base.restarts),
            period: overrides.period.unwrap_or(base.period),
        })
    }

    /// Returns the keys that fit a path, the most general first, and the path itself last.
    fn matching_keys<'a>(&'a self, path: &'a Path) -> Vec<&'a Path> {
        let patterns = self.patterns.iter().rev().map(|(_wildcards, pattern)| pattern);
        patterns.filter(|pattern| *pattern != path && pattern.matches(path)).chain([path]).collect()
    }

    fn add_pattern(&mut self, path: &Path) {
        if path.wildcards() > 0 {
            self.patterns.insert((path.wildcards(), path.clone()));
        }
    }

    /// Returns `true` if this very path or pattern has a key that only supervisors have.
    pub(super) fn sets_flags(&self, path: &Path) -> bool {
        self.policies
            .get(path)
            .is_some_and(|own| own.strategy.is_some() || own.auto_shutdown.is_some())
    }

    /// Returns `true` if this very path or pattern has a key that only children have.
    pub(super) fn sets_policy(&self, path: &Path) -> bool {
        let own = self.policies.get(path).copied().unwrap_or_default();
        let without_flags =
            Override { strategy: None, intensity: None, period: None, auto_shutdown: None, ..own };
        without_flags != Override::default()
            || self.sets_mailbox(path)
            || self.backoffs.get(path).is_some_and(|values| *values != BackoffOverride::default())
    }

    /// Returns `true` if this very path or pattern sets a value of the mailbox.
    pub(super) fn sets_mailbox(&self, path: &Path) -> bool {
        self.mailboxes.contains_key(path)
    }

    /// Returns all paths and patterns that have overrides.
    pub(super) fn paths(&self) -> impl Iterator<Item = &Path> {
        self.policies.keys().chain(self.backoffs.keys()).chain(self.mailboxes.keys())
    }

    /// Returns the overrides of all paths, without single values of their back-offs.
    pub fn iter(&self) -> impl Iterator<Item = (&Path, &Override)> {
        self.policies.iter()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{
        AutoShutdown, Backoff, BackoffOverride, ChildPolicy, Override, Overrides, Path, Restart,
        Strategy,
    };

    #[test]
    fn each_value_comes_from_the_most_specific_path_that_sets_it() {
        let path = |text| Path::parse_pattern(text).unwrap();
        let (mut overrides, none) = (Overrides::default(), Override::default());
        let initial = Some(Duration::from_secs(1));
        overrides.set(
            path("a/b/c"),
            Override { backoff: Some(Backoff::NONE), intensity: Some(3), ..none },
        );
        overrides.set(
            path("a/b/*"),
            Override { restart: Some(Restart::Transient), intensity: Some(2), ..none },
        );
        overrides.set(
            path("a/*/*"),
            Override { restart: Some(Restart::Temporary), intensity: Some(1), ..none },
        );
        overrides
            .set_backoff(path("a/*/*"), BackoffOverride { initial, ..BackoffOverride::default() });
        let at = |text| {
            let policy = overrides.apply(&path(text), ChildPolicy::worker());
            (policy.restart, policy.backoff.initial.as_secs(), overrides.get(&path(text)).intensity)
        };
        assert_eq!(at("a/b/c"), (Restart::Transient, 0, Some(3)));
        assert_eq!(at("a/b/d"), (Restart::Transient, 1, Some(2)));
        assert_eq!(at("a/c/c"), (Restart::Temporary, 1, Some(1)));
        assert_eq!(at("a/b"), (Restart::Permanent, 0, None));
    }

    #[test]
    fn first_delay_is_also_maximum_for_child_without_backoff() {
        let second = Duration::from_secs(1);
        let said = BackoffOverride { initial: Some(second), ..BackoffOverride::default() };
        let backoff = said.apply(Backoff::NONE);
        assert_eq!((backoff.initial, backoff.max), (second, second));
    }

    #[test]
    fn override_speaks_of_flags_with_any_field_of_supervisors() {
        let child = Override { restart: Some(Restart::Transient), ..Override::default() };
        assert!(!child.speaks_of_flags());
        for flags in [
            Override { strategy: Some(Strategy::OneForAll), ..child },
            Override { intensity: Some(1), ..child },
            Override { period: Some(Duration::from_secs(1)), ..child },
            Override { auto_shutdown: Some(AutoShutdown::Never), ..child },
        ] {
            assert!(flags.speaks_of_flags(), "{flags:?}");
        }
    }
}
