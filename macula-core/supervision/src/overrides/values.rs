//! Values of the policy in effect, each with its source.

use std::time::Duration;

use super::{BackoffOverride, Override, Overrides};
use crate::clock::format_duration;
use crate::path::Path;
use crate::policy::{
    AutoShutdown, Backoff, ChildKind, ChildPolicy, Intensity, Restart, Shutdown, Strategy,
    SupervisorFlags,
};

/// Value of the policy in effect for a child.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyValue {
    /// Key in a table of [`Overrides`]. Values of the child's supervisor begin with `supervisor.`.
    pub key: String,
    /// Value, as a table has it.
    pub value: String,
    /// Source of the value.
    pub source: PolicySource,
}

/// Source of a [`PolicyValue`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum PolicySource {
    /// The code has the default value.
    Default,
    /// The code has another value.
    Code,
    /// The overrides of this path or pattern set the value.
    Override(Path),
}

/// Returns true if the overrides of one path set a value.
type Sets = fn(&Override, &BackoffOverride) -> bool;

/// Values of one path.
pub(crate) struct PolicyValues<'a> {
    overrides: &'a Overrides,
    /// `None` for a child without overrides.
    path: Option<&'a Path>,
    values: Vec<PolicyValue>,
}

impl<'a> PolicyValues<'a> {
    pub(crate) const fn new(overrides: &'a Overrides, path: Option<&'a Path>) -> Self {
        Self { overrides, path, values: Vec::new() }
    }

    pub(crate) fn into_vec(self) -> Vec<PolicyValue> {
        self.values
    }

    pub(crate) fn with_prefix(mut self, prefix: &str) -> Vec<PolicyValue> {
        for value in &mut self.values {
            value.key.insert_str(0, prefix);
        }
        self.values
    }

    fn add(mut self, key: &str, value: impl ToString, is_default: bool, sets: Sets) -> Self {
        let Overrides { policies, backoffs, .. } = self.overrides;
        let paths = self.path.map(|path| self.overrides.matching_keys(path)).unwrap_or_default();
        // The most specific path comes last, and wins.
        let setting = paths.into_iter().rfind(|path| {
            let policy = policies.get(*path).copied().unwrap_or_default();
            sets(&policy, &backoffs.get(*path).copied().unwrap_or_default())
        });
        let source = match setting {
            Some(path) => PolicySource::Override(path.clone()),
            None if is_default => PolicySource::Default,
            None => PolicySource::Code,
        };

        self.values.push(PolicyValue { key: key.to_owned(), value: value.to_string(), source });
        self
    }

    pub(crate) fn policy(self, policy: ChildPolicy, declared: ChildPolicy) -> Self {
        let default = match policy.kind {
            ChildKind::Worker => ChildPolicy::worker(),
            ChildKind::Supervisor => ChildPolicy::supervisor(),
        };
        let restart = match policy.restart {
            Restart::Permanent => "permanent",
            Restart::Transient => "transient",
            Restart::Temporary => "temporary",
        };
        let shutdown = match policy.shutdown {
            Shutdown::Brutal => "brutal".to_owned(),
            Shutdown::Timeout(timeout) => duration(timeout),
            Shutdown::Infinity => "infinity".to_owned(),
        };
        let liveness = policy.liveness.map_or_else(|| "none".to_owned(), duration);

        self.add("restart", restart, declared.restart == default.restart, |table, _| {
            table.restart.is_some()
        })
        .add("shutdown", shutdown, declared.shutdown == default.shutdown, |table, _| {
            table.shutdown.is_some()
        })
        .add("significant", policy.significant, !declared.significant, |table, _| {
            table.significant.is_some()
        })
        .add("liveness", liveness, declared.liveness.is_none(), |table, _| table.liveness.is_some())
        .backoff(policy.backoff, declared.backoff)
    }

    pub(crate) fn backoff(self, backoff: Backoff, declared: Backoff) -> Self {
        let is_default = declared.is_none();
        let initial: Sets = |table, values| table.backoff.is_some() || values.initial.is_some();
        if backoff.is_none() {
            return self.add("backoff", "none", is_default, initial);
        }

        let max: Sets = |table, values| table.backoff.is_some() || values.max.is_some();
        let jitter: Sets = |table, values| table.backoff.is_some() || values.jitter.is_some();
        let reset_after: Sets =
            |table, values| table.backoff.is_some() || values.reset_after.is_some();
        self.add("backoff.initial", duration(backoff.initial), is_default, initial)
            .add("backoff.max", duration(backoff.max), is_default, max)
            .add("backoff.jitter", backoff.jitter, is_default, jitter)
            .add("backoff.reset_after", duration(backoff.reset_after), is_default, reset_after)
    }

    pub(crate) fn intensity(self, intensity: Intensity, declared: Option<Intensity>) -> Self {
        let is_default = declared.is_none();
        self.restarts(intensity.restarts, is_default).period(intensity.period, is_default)
    }

    fn restarts(self, restarts: u32, is_default: bool) -> Self {
        self.add("intensity", restarts, is_default, |table, _| table.intensity.is_some())
    }

    fn period(self, period: Duration, is_default: bool) -> Self {
        self.add("period", duration(period), is_default, |table, _| table.period.is_some())
    }

    pub(crate) fn flags(self, flags: SupervisorFlags, declared: SupervisorFlags) -> Self {
        let default = SupervisorFlags::default();
        let strategy = match flags.strategy {
            Strategy::OneForOne => "one_for_one",
            Strategy::OneForAll => "one_for_all",
            Strategy::RestForOne => "rest_for_one",
        };
        let auto_shutdown = match flags.auto_shutdown {
            AutoShutdown::Never => "never",
            AutoShutdown::AnySignificant => "any_significant",
            AutoShutdown::AllSignificant => "all_significant",
        };
        let is_never = declared.auto_shutdown == default.auto_shutdown;

        self.add("strategy", strategy, declared.strategy == default.strategy, |table, _| {
            table.strategy.is_some()
        })
        .restarts(flags.intensity, declared.intensity == default.intensity)
        .period(flags.period, declared.period == default.period)
        .add("auto_shutdown", auto_shutdown, is_never, |table, _| table.auto_shutdown.is_some())
    }
}

fn duration(time: Duration) -> String {
    format_duration(time).to_string()
}
