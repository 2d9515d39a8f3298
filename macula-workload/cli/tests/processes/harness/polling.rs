//! Polling for a state, with a time limit.

use std::fmt::Display;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};

use super::WAIT_TIMEOUT;

/// Time limit of a wait for a state, and the pause between two observations. The limits suit the slowest machine.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Polling {
    timeout: Duration,
    interval: Duration,
}

impl Polling {
    /// Polling for most states.
    pub(crate) const DEFAULT: Self = Self::new(WAIT_TIMEOUT);

    /// Polling with a command, whose run is pause enough.
    pub(crate) const COMMAND: Self = Self::new(Duration::from_mins(2)).interval_ms(0);

    /// Polling for states that take seconds, such as those of a network.
    pub(crate) const SLOW: Self = Self::new(Duration::from_secs(90)).interval_ms(100);

    /// Polls every 20 ms.
    pub(crate) const fn new(timeout: Duration) -> Self {
        Self { timeout, interval: Duration::from_millis(20) }
    }

    pub(crate) const fn interval_ms(self, interval_ms: u64) -> Self {
        Self { interval: Duration::from_millis(interval_ms), ..self }
    }

    /// Calls `observe` until it returns `Ok`. After the timeout, returns the last observed state.
    pub(crate) fn try_until<T, S>(self, mut observe: impl FnMut() -> Result<T, S>) -> Result<T, S> {
        let deadline = TokioClock.now() + self.timeout;
        loop {
            let observed = observe();
            if observed.is_ok() || TokioClock.now() >= deadline {
                return observed;
            }
            std::thread::sleep(self.interval);
        }
    }

    /// Calls `observe` until it returns `Ok`. After the timeout, panics with the last observed state.
    #[track_caller]
    pub(crate) fn until<T, S: Display>(
        self,
        goal: &str,
        observe: impl FnMut() -> Result<T, S>,
    ) -> T {
        match self.try_until(observe) {
            Ok(value) => value,
            Err(state) => panic!("not within {:?}: {goal}\nlast state: {state}", self.timeout),
        }
    }

    /// Waits until a condition holds. After the timeout, panics with the text of `describe`, which is called only then.
    #[track_caller]
    pub(crate) fn until_true(
        self,
        goal: &str,
        mut holds: impl FnMut() -> bool,
        describe: impl FnOnce() -> String,
    ) {
        let outcome = self.try_until(|| holds().then_some(()).ok_or(()));
        assert!(outcome.is_ok(), "not within {:?}: {goal}\n{}", self.timeout, describe());
    }
}
