//! Policies of supervision: strategies, restart types, shutdowns, and their valid combinations.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::backoff::exponential_delay;
use crate::random::SeededRng;

/// Maximum configured number of restarts in a period: a supervisor remembers the time of each.
#[doc(hidden)]
pub const INTENSITY_MAX: u32 = 10_000;

/// Maximum configured duration: a year.
#[doc(hidden)]
pub const DURATION_MAX: Duration = Duration::from_secs(31_557_600);

/// Siblings that are restarted with a failed child.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[doc(alias = "SupervisorStrategy")]
pub enum Strategy {
    /// Only the child that failed is restarted.
    #[default]
    OneForOne,
    /// All children are stopped, the last first, and started again in order.
    OneForAll,
    /// The failed child and those started after it are stopped and started again.
    RestForOne,
}

/// Condition under which a child is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Restart {
    /// Always.
    #[default]
    Permanent,
    /// Only if it ended abnormally: not for `normal` and not for a shutdown.
    Transient,
    /// Never, not even after a stop for a sibling's failure. The spec is removed with the child.
    Temporary,
}

/// Method of stopping a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shutdown {
    /// Kill the child at once.
    Brutal,
    /// Request a stop, and kill the child if it has not ended within this time.
    Timeout(Duration),
    /// Request a stop, and wait without a limit. Meant for supervisors, whose children have limits.
    Infinity,
}

/// Condition under which the end of significant children ends their supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AutoShutdown {
    /// Never; significant children are not allowed.
    #[default]
    Never,
    /// Any significant child has ended by itself.
    AnySignificant,
    /// The last significant child has ended by itself.
    AllSignificant,
}

/// Kind of a child, for tools and for the default of its shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChildKind {
    /// An actor that does work.
    #[default]
    Worker,
    /// A supervisor with children of its own.
    Supervisor,
}

/// Delay before a restart.
///
/// The n-th restart in a row waits `initial * 2^(n-1)`, at most `max`, randomized by `jitter`. The
/// row ends when the child has been up for `reset_after`. By default there is no delay, as in OTP.
///
/// ```
/// # use macula_supervision::{Backoff, Worker};
/// # async fn sync() -> Result<(), String> { Ok(()) }
/// use std::time::Duration;
///
/// // 100 ms after the first failure, then 200 ms, 400 ms and so on, up to 30 seconds.
/// let backoff = Backoff::exponential(Duration::from_millis(100), Duration::from_secs(30));
/// let worker = Worker::task("sync", sync)?.backoff(backoff);
/// # Ok::<(), macula_supervision::path::InvalidId>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq)]
#[doc(alias = "BackoffSupervisor")]
pub struct Backoff {
    /// Wait before the first restart. Zero turns back-off off.
    pub initial: Duration,
    /// Maximum delay.
    pub max: Duration,
    /// Maximum random deviation of a delay in either direction, as a fraction from 0.0 to 1.0.
    pub jitter: f64,
    /// Uptime after which the next failure counts as the first again.
    pub reset_after: Duration,
}

impl Backoff {
    /// No wait at all.
    pub const NONE: Self = Self {
        initial: Duration::ZERO,
        max: Duration::ZERO,
        jitter: 0.0,
        reset_after: Duration::from_secs(60),
    };

    /// Returns `true` if restarts are never delayed.
    #[must_use]
    pub const fn is_none(&self) -> bool {
        self.initial.is_zero()
    }

    /// Returns delays that double from `initial` to `max`, with a jitter of 0.2 and a reset after a
    /// minute of uptime.
    #[must_use]
    pub const fn exponential(initial: Duration, max: Duration) -> Self {
        Self { initial, max, jitter: 0.2, reset_after: Duration::from_secs(60) }
    }

    /// Returns the delay before the `failures`-th restart in a row, from 1.
    #[doc(hidden)]
    pub fn delay(&self, failures: u32, entropy: &mut SeededRng) -> Duration {
        let plain = exponential_delay(self.initial, self.max, failures);
        if plain.is_zero() {
            return plain;
        }

        let deviation = entropy.gen_f64() * 2.0 - 1.0;
        let spread = 1.0 + self.jitter.clamp(0.0, 1.0) * deviation;
        Duration::try_from_secs_f64(plain.as_secs_f64() * spread).unwrap_or(self.max)
    }
}

impl Default for Backoff {
    fn default() -> Self {
        Self::NONE
    }
}

/// Settings of a supervisor. OTP's `sup_flags`, with OTP's defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SupervisorFlags {
    /// Siblings that are restarted with a failed child.
    pub strategy: Strategy,
    /// Number of restarts allowed in `period`. One more shuts the supervisor down.
    pub intensity: u32,
    /// The sliding period of `intensity`. At least a millisecond.
    pub period: Duration,
    /// Condition under which the end of significant children ends the supervisor.
    pub auto_shutdown: AutoShutdown,
}

impl Default for SupervisorFlags {
    fn default() -> Self {
        Self {
            strategy: Strategy::OneForOne,
            intensity: 1,
            period: Duration::from_secs(5),
            auto_shutdown: AutoShutdown::Never,
        }
    }
}

/// Number of restarts that a single worker may need in a sliding period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Intensity {
    pub(crate) restarts: u32,
    pub(crate) period: Duration,
}

impl Intensity {
    pub(crate) fn check(self) -> Result<(), IllegalPolicy> {
        SupervisorFlags { period: self.period, ..SupervisorFlags::default() }.check(false)
    }
}

/// Policy of a child. OTP's child spec without its start function, with extensions.
#[derive(Debug, Clone, Copy, PartialEq)]
#[expect(clippy::module_name_repetitions, reason = "it is used by its name alone")]
pub struct ChildPolicy {
    /// Condition under which the child is restarted.
    pub restart: Restart,
    /// Method of stopping the child.
    pub shutdown: Shutdown,
    /// True if the child's end counts for the supervisor's auto-shutdown.
    pub significant: bool,
    /// Kind of the child.
    pub kind: ChildKind,
    /// Delay before restarts.
    pub backoff: Backoff,
    /// Maximum run time of a handler. `None`: no limit.
    pub liveness: Option<Duration>,
}

impl ChildPolicy {
    /// Default time in which a worker must stop. OTP's five seconds.
    pub const SHUTDOWN_DEFAULT: Duration = Duration::from_secs(5);

    /// Returns the defaults for a worker: permanent, five seconds to stop.
    #[must_use]
    pub const fn worker() -> Self {
        Self {
            restart: Restart::Permanent,
            shutdown: Shutdown::Timeout(Self::SHUTDOWN_DEFAULT),
            significant: false,
            kind: ChildKind::Worker,
            backoff: Backoff::NONE,
            liveness: None,
        }
    }

    /// Returns the defaults for a supervisor: permanent, without a time limit for its stop.
    #[must_use]
    pub const fn supervisor() -> Self {
        Self { shutdown: Shutdown::Infinity, kind: ChildKind::Supervisor, ..Self::worker() }
    }

    /// Checks that the policy is valid under a supervisor with `auto_shutdown`.
    ///
    /// # Errors
    ///
    /// The first [`IllegalPolicy`] found.
    pub fn check(&self, auto_shutdown: AutoShutdown) -> Result<(), IllegalPolicy> {
        if self.significant && self.restart == Restart::Permanent {
            return Err(IllegalPolicy::SignificantPermanent);
        }
        if self.significant && auto_shutdown == AutoShutdown::Never {
            return Err(IllegalPolicy::SignificantWithoutAutoShutdown);
        }
        if self.liveness.is_some_and(|bound| bound < LIVENESS_MIN) {
            return Err(IllegalPolicy::LivenessTooShort);
        }

        if !(0.0..=1.0).contains(&self.backoff.jitter) {
            return Err(IllegalPolicy::Jitter(self.backoff.jitter));
        }
        if self.backoff.initial > self.backoff.max {
            return Err(IllegalPolicy::BackoffShrinks {
                initial: self.backoff.initial,
                max: self.backoff.max,
            });
        }
        Ok(())
    }
}

/// The shortest liveness bound; below it the probing itself would be the load.
pub const LIVENESS_MIN: Duration = Duration::from_millis(1);

impl SupervisorFlags {
    /// Checks that the flags are valid, for a dynamic supervisor or for one with a list.
    ///
    /// # Errors
    ///
    /// The first [`IllegalPolicy`] found.
    pub fn check(&self, dynamic: bool) -> Result<(), IllegalPolicy> {
        if self.period < Duration::from_millis(1) {
            return Err(IllegalPolicy::PeriodTooShort);
        }
        if dynamic && self.auto_shutdown != AutoShutdown::Never {
            return Err(IllegalPolicy::AutoShutdownDynamic);
        }
        if dynamic && self.strategy != Strategy::OneForOne {
            return Err(IllegalPolicy::StrategyDynamic);
        }
        Ok(())
    }
}

/// Invalid combination of settings. Nothing was started or changed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[expect(clippy::module_name_repetitions, reason = "it is used by its name alone")]
pub enum IllegalPolicy {
    /// OTP's `{bad_combination, [{auto_shutdown, _}, {significant, _}]}` for restart types.
    #[error(
        "a significant child must be transient or temporary: a permanent child always restarts"
    )]
    SignificantPermanent,
    /// A significant child whose end would mean nothing.
    #[error(
        "a significant child needs a supervisor with `auto_shutdown` \"any_significant\" or \"all_significant\""
    )]
    SignificantWithoutAutoShutdown,
    /// A dynamic supervisor would end with any of its many children.
    #[error(
        "a dynamic supervisor does not support auto-shutdown: set `auto_shutdown` to \"never\""
    )]
    AutoShutdownDynamic,
    /// The children of a dynamic supervisor are independent of one another.
    #[error("a dynamic supervisor supports only the strategy \"one_for_one\"")]
    StrategyDynamic,
    /// The period is shorter than a millisecond.
    #[error("`period` must be at least 1ms")]
    PeriodTooShort,
    /// The liveness bound is shorter than a millisecond.
    #[error("`liveness` must be at least 1ms")]
    LivenessTooShort,
    /// The jitter is outside of 0.0 to 1.0.
    #[error("`jitter` must be from 0.0 to 1.0, found {0}")]
    Jitter(f64),
    /// The initial delay exceeds the maximum delay.
    #[error(
        "`initial` ({}) must not be longer than `max` ({})",
        humantime::format_duration(*.initial), humantime::format_duration(*.max)
    )]
    BackoffShrinks {
        /// Initial delay.
        initial: Duration,
        /// Maximum delay.
        max: Duration,
    },
}

#[cfg(test)]
mod tests {
    use super::{
        AutoShutdown, Backoff, ChildPolicy, IllegalPolicy, Restart, Strategy, SupervisorFlags,
    };
    use crate::random::SeededRng;
    use proptest::prelude::{prop_assert, proptest};
    use std::time::Duration;

    #[test]
    fn child_policy_allows_significant_children_as_in_otp() {
        use AutoShutdown::{AllSignificant, AnySignificant, Never};
        use Restart::{Permanent, Temporary, Transient};
        for auto in [Never, AnySignificant, AllSignificant] {
            for restart in [Permanent, Transient, Temporary] {
                for significant in [false, true] {
                    let policy = ChildPolicy { restart, significant, ..ChildPolicy::worker() };
                    let legal = !significant || (restart != Permanent && auto != Never);
                    assert_eq!(
                        policy.check(auto).is_ok(),
                        legal,
                        "{auto:?} {restart:?} {significant}"
                    );
                }
            }
        }
    }

    #[test]
    fn dynamic_supervisor_refuses_auto_shutdown_and_ordered_strategies() {
        let auto = SupervisorFlags {
            auto_shutdown: AutoShutdown::AnySignificant,
            ..SupervisorFlags::default()
        };
        assert_eq!(auto.check(true), Err(IllegalPolicy::AutoShutdownDynamic));
        assert_eq!(auto.check(false), Ok(()));
        let ordered =
            SupervisorFlags { strategy: Strategy::RestForOne, ..SupervisorFlags::default() };
        assert_eq!(ordered.check(true), Err(IllegalPolicy::StrategyDynamic));
    }

    #[test]
    fn backoff_doubles_up_to_maximum() {
        let backoff = Backoff {
            jitter: 0.0,
            ..Backoff::exponential(Duration::from_millis(100), Duration::from_secs(1))
        };
        let mut entropy = SeededRng::from_seed(0);
        let waits: Vec<u128> = (0..7).map(|n| backoff.delay(n, &mut entropy).as_millis()).collect();
        assert_eq!(waits, [0, 100, 200, 400, 800, 1000, 1000]);
    }

    proptest! {
        #[test]
        fn backoff_jitter_stays_within_range(failures in 1_u32..80, seed: u64, jitter in 0.0_f64..=1.0) {
            let first = Duration::from_millis(100);
            let backoff = Backoff { jitter, ..Backoff::exponential(first, Duration::from_secs(10)) };
            let plain = Backoff { jitter: 0.0, ..backoff }.delay(failures, &mut SeededRng::from_seed(0));
            let got = backoff.delay(failures, &mut SeededRng::from_seed(seed)).as_secs_f64();
            let (low, high) = (plain.as_secs_f64() * (1.0 - jitter), plain.as_secs_f64() * (1.0 + jitter));
            prop_assert!((low - 1e-6..=high + 1e-6).contains(&got), "{got} not in {low}..={high}");
        }
    }

    #[test]
    fn default_backoff_has_no_delay() {
        assert_eq!(Backoff::default().delay(9, &mut SeededRng::from_seed(0)), Duration::ZERO);
    }
}
