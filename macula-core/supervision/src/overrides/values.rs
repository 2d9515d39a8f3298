//! Values of the policy in effect, each with its source.

use crate::proto::ChildWork;
use std::time::Duration;

use super::{BackoffOverride, MailboxOverride, Override, Overrides};
use crate::clock::format_duration;
use crate::mailbox::{Mailbox, Overflow, WhileRestarting};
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

    fn add(self, key: &str, value: impl ToString, is_default: bool, sets: Sets) -> Self {
        let setting = self.setting(self.path, sets);
        self.push(key, value, is_default, setting)
    }

    /// Returns the path or pattern whose overrides set a value of the child at `path`.
    fn setting(&self, path: Option<&'a Path>, sets: Sets) -> Option<&'a Path> {
        let Overrides { policies, backoffs, .. } = self.overrides;
        // The most specific path comes last, and wins.
        self.overrides.matching_keys(path?).into_iter().rfind(|path| {
            let policy = policies.get(*path).copied().unwrap_or_default();
            sets(&policy, &backoffs.get(*path).copied().unwrap_or_default())
        })
    }

    fn push(
        mut self,
        key: &str,
        value: impl ToString,
        is_default: bool,
        setting: Option<&Path>,
    ) -> Self {
        let source = match setting {
            Some(path) => PolicySource::Override(path.clone()),
            None if is_default => PolicySource::Default,
            None => PolicySource::Code,
        };

        self.values.push(PolicyValue { key: key.to_owned(), value: value.to_string(), source });
        self
    }

    /// Adds the values of a policy, without its back-off.
    pub(crate) fn policy(
        self,
        policy: ChildPolicy,
        declared: ChildPolicy,
        work: &ChildWork,
    ) -> Self {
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
        let liveness_setting = self
            .setting(self.path, |table, _| table.liveness.is_some())
            .filter(|setting| *work != ChildWork::Task || Some(*setting) == self.path);
        let shutdown_setting = self
            .setting(self.path, |table, _| table.shutdown.is_some())
            .filter(|setting| !work.runs_function(policy.kind) || Some(*setting) == self.path);

        self.add("restart", restart, declared.restart == default.restart, |table, _| {
            table.restart.is_some()
        })
        .push("shutdown", shutdown, declared.shutdown == default.shutdown, shutdown_setting)
        .add("significant", policy.significant, !declared.significant, |table, _| {
            table.significant.is_some()
        })
        .push("liveness", liveness, declared.liveness.is_none(), liveness_setting)
    }

    /// Adds a back-off. With a `supervisor`, the values that the child's overrides omit are those of that path.
    pub(crate) fn backoff(
        mut self,
        backoff: Backoff,
        declared: Backoff,
        supervisor: Option<&'a Path>,
    ) -> Self {
        let is_default = declared.is_none();
        let initial: Sets = |table, values| table.backoff.is_some() || values.initial.is_some();
        if backoff.is_none() {
            return self.add("backoff", "none", is_default, initial);
        }

        let max: Sets = |table, values| table.backoff.is_some() || values.max.is_some();
        let jitter: Sets = |table, values| table.backoff.is_some() || values.jitter.is_some();
        let reset_after: Sets =
            |table, values| table.backoff.is_some() || values.reset_after.is_some();
        let own = self.path.map(|path| self.overrides.backoff_values(path)).unwrap_or_default();
        for (key, value, sets) in [
            ("backoff.initial", duration(backoff.initial), initial),
            ("backoff.max", duration(backoff.max), max),
            ("backoff.jitter", backoff.jitter.to_string(), jitter),
            ("backoff.reset_after", duration(backoff.reset_after), reset_after),
        ] {
            let is_own = supervisor.is_none() || sets(&Override::default(), &own);
            let setting = self.setting(if is_own { self.path } else { supervisor }, sets);
            self = self.push(key, value, is_default, setting);
        }
        self
    }

    /// Adds the intensity of a worker. Without one in the code, an omitted period is that of the supervisor.
    pub(crate) fn intensity(
        self,
        intensity: Intensity,
        declared: Option<Intensity>,
        supervisor: &'a Path,
    ) -> Self {
        let sets: Sets = |table, _| table.period.is_some();
        let inherited = self.setting(declared.is_none().then_some(supervisor), sets);
        let setting = self.setting(self.path, sets).or(inherited);
        let is_default =
            declared.is_none() && intensity.period == SupervisorFlags::default().period;

        let values = self.restarts(intensity.restarts, declared.is_none());
        values.push("period", duration(intensity.period), is_default, setting)
    }

    /// Adds the mailbox that a worker gets at a start.
    pub(crate) fn mailbox(self, declared: Mailbox) -> Self {
        let Self { overrides, path, .. } = self;
        let setting = |sets: fn(&MailboxOverride) -> bool| {
            let mut paths = overrides.matching_keys(path?).into_iter();
            paths.rfind(|path| overrides.mailboxes.get(*path).is_some_and(sets))
        };

        let default = Mailbox::default();
        let mailbox = path.map_or(declared, |path| overrides.mailbox(path, declared));
        let overflow = match mailbox.overflow {
            Overflow::Refuse => "refuse",
            Overflow::Wait => "wait",
            Overflow::DropOldest => "drop_oldest",
        };
        let (absence_key, absence) = match mailbox.absence {
            WhileRestarting::FailFast => ("mailbox.while_restarting", "fail_fast".to_owned()),
            WhileRestarting::Wait(bound) => ("mailbox.while_restarting.wait", duration(bound)),
            WhileRestarting::Stash(max) => ("mailbox.while_restarting.stash", max.to_string()),
        };

        self.push(
            "mailbox.capacity",
            mailbox.capacity,
            declared.capacity == default.capacity,
            setting(|values| values.capacity.is_some()),
        )
        .push(
            "mailbox.overflow",
            overflow,
            declared.overflow == default.overflow,
            setting(|values| values.overflow.is_some()),
        )
        .push(
            absence_key,
            absence,
            declared.absence == default.absence,
            setting(|values| values.while_restarting.is_some()),
        )
        .push(
            "mailbox.timeout",
            duration(mailbox.call_timeout),
            declared.call_timeout == default.call_timeout,
            setting(|values| values.timeout.is_some()),
        )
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
