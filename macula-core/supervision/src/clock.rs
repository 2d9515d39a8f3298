//! Time sources. Only shells and binaries may read them.

#[cfg(any(test, feature = "test-util"))]
mod wall_clock;

use std::fmt::Debug;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

#[cfg(any(test, feature = "test-util"))]
#[expect(clippy::module_name_repetitions, reason = "it is used by its name alone")]
pub use wall_clock::RuntimeClock;

/// Source of monotonic time and of wall-clock time.
pub trait Clock: Debug + Clone + Send + Sync + 'static {
    /// Returns the monotonic time, which never goes back.
    fn now(&self) -> Instant;

    /// Returns the wall-clock time since the Unix epoch, which can jump both ways.
    fn since_epoch(&self) -> Duration;
}

/// Longest wait, which stands for all longer ones: 30 years, as in Tokio. An `Instant` cannot hold every sum.
pub const WAIT_MAX: Duration = Duration::from_secs(30 * 365 * 86_400);

/// Returns the end of a wait that begins at `now`. Any duration is valid, [`Duration::MAX`] too.
#[must_use]
pub fn deadline_after(now: Instant, wait: Duration) -> Instant {
    now + wait.min(WAIT_MAX)
}

/// Returns the whole milliseconds of a duration, or `u64::MAX` if there are more.
#[must_use]
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a duration for people: whole milliseconds, unless it is less than one.
#[must_use]
pub fn format_duration(time: Duration) -> humantime::FormattedDuration {
    let whole = Duration::from_millis(millis(time));
    humantime::format_duration(if whole.is_zero() { time } else { whole })
}

/// The last second that has a date with four digits for its year.
const DATE_MAX_S: u64 = 253_402_300_799;

/// Formats a date for people, from the seconds since the Unix epoch: `2026-11-05T12:00:00Z`.
#[must_use]
pub fn format_date(since_epoch_s: u64) -> humantime::Rfc3339Timestamp {
    let since_epoch = Duration::from_secs(since_epoch_s.min(DATE_MAX_S));
    humantime::format_rfc3339_seconds(UNIX_EPOCH.checked_add(since_epoch).unwrap_or(UNIX_EPOCH))
}

/// Tokio's clock: real time in production, virtual time in a paused runtime.
#[derive(Debug, Clone, Copy, Default)]
#[expect(clippy::module_name_repetitions, reason = "it is used by its name alone")]
pub struct TokioClock;

impl Clock for TokioClock {
    #[expect(clippy::disallowed_methods, reason = "this is the clock that the ban points to")]
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    #[expect(clippy::disallowed_methods, reason = "this is the clock that the ban points to")]
    fn since_epoch(&self) -> Duration {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        #[cfg(any(test, feature = "test-util"))]
        let now = wall_clock::of_runtime(now);
        now
    }
}

#[cfg(test)]
mod tests {
    use super::{Clock, TokioClock};
    use std::time::Duration;

    #[test]
    fn date_has_form_of_rfc_3339_up_to_year_9999() {
        assert_eq!(super::format_date(1_800_000_000).to_string(), "2027-01-15T08:00:00Z");
        assert_eq!(super::format_date(u64::MAX).to_string(), "9999-12-31T23:59:59Z");
    }

    #[tokio::test(start_paused = true)]
    async fn tokio_clock_follows_virtual_time_of_paused_runtime() {
        let before = TokioClock.now();
        tokio::time::advance(Duration::from_secs(3600)).await;
        assert_eq!(TokioClock.now() - before, Duration::from_secs(3600));
    }

    #[tokio::test]
    async fn tokio_clock_follows_wall_clock_of_its_runtime_only() {
        let year = Duration::from_secs(365 * 24 * 3600);
        let before = TokioClock.since_epoch();
        let clock = super::RuntimeClock::set(move |system| system + year);
        assert!(TokioClock.since_epoch() >= before + year);
        let elsewhere = std::thread::spawn(|| TokioClock.since_epoch()).join().unwrap();
        assert!(elsewhere < before + year);
        assert_eq!(format!("{clock:?}"), "RuntimeClock { .. }");
        drop(clock);
        assert!(TokioClock.since_epoch() < before + year);
    }
}
