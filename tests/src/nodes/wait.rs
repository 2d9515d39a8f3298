//! Waits for futures and states, with a time limit in real or virtual time.

use std::time::Duration;

/// Error of a wait that has reached its time limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not within {0:?}")]
pub struct TimedOut(Duration);

/// Time limit of a wait, and the pauses between two checks of a state. They double from 1 ms to their maximum.
#[derive(Debug, Clone, Copy)]
pub struct Wait {
    /// Time limit.
    pub timeout: Duration,
    /// Longest pause between two checks.
    pub interval_max: Duration,
}

impl Wait {
    /// Limit for steps that take milliseconds.
    pub const SHORT: Self = Self::new(Duration::from_secs(30));

    /// Limit for steps that take seconds on a busy machine.
    pub const LONG: Self = Self::new(Duration::from_secs(60));

    /// Checks a state at least every 5 ms.
    #[must_use]
    pub const fn new(timeout: Duration) -> Self {
        Self { timeout, interval_max: Duration::from_millis(5) }
    }

    /// Returns the output of a future.
    ///
    /// # Errors
    ///
    /// [`TimedOut`] if the future takes longer than the time limit.
    pub async fn try_run<F: Future>(self, future: F) -> Result<F::Output, TimedOut> {
        let output = tokio::time::timeout(self.timeout, Box::pin(future)).await;
        output.map_err(|_elapsed| TimedOut(self.timeout))
    }

    /// Waits until a condition holds.
    ///
    /// # Errors
    ///
    /// [`TimedOut`] if that takes longer than the time limit.
    pub async fn try_until(self, mut holds: impl AsyncFnMut() -> bool) -> Result<(), TimedOut> {
        self.try_run(async {
            let mut interval = Duration::from_millis(1);
            while !holds().await {
                tokio::time::sleep(interval).await;
                interval = (interval * 2).min(self.interval_max);
            }
        })
        .await
    }

    /// Returns the output of a future. After the time limit, panics with the `goal`.
    pub async fn run<F: Future>(self, goal: &str, future: F) -> F::Output {
        self.try_run(future).await.unwrap_or_else(|error| panic!("{error}: {goal}"))
    }

    /// Waits until a condition holds. After the time limit, panics with the `goal`.
    pub async fn until(self, goal: &str, holds: impl AsyncFnMut() -> bool) {
        self.try_until(holds).await.unwrap_or_else(|error| panic!("{error}: {goal}"));
    }
}
