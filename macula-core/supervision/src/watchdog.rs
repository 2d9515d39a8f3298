//! End of a process that was told to stop, and whose supervised code blocks a thread.
//!
//! The drop of a Tokio runtime waits for all its threads, so such a process would never end.

use std::convert::Infallible;
use std::io::Write as _;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::Builder;
use std::time::Duration;

use crate::blocking::RunningCode;
use crate::clock::{Clock as _, TokioClock};

/// Time between the last look at the threads and the exit, and time in which the log is written.
const EXIT_DELAY: Duration = Duration::from_millis(500);

/// Exits the process with code 1 if supervised code outlasts a stop. Drop the watchdog when the stop is complete.
///
/// Only code counts that ran at the drop, or at the limit if that came first. So a program may continue after a stop.
#[derive(Debug)]
pub struct StopWatchdog {
    _stopping: SyncSender<Infallible>,
}

impl StopWatchdog {
    /// Starts a watchdog for a stop that begins now, and may take until `limit`.
    #[must_use]
    pub fn start(limit: Duration) -> Self {
        Self::start_on(Builder::new().name("stop-watchdog".to_owned()), limit)
    }

    fn start_on(thread: Builder, limit: Duration) -> Self {
        let (stopping, stopped) = sync_channel(0);
        let watch = move || {
            let began = TokioClock.now();
            // Nothing is sent: the wait ends at the drop of the watchdog, or at the limit.
            stopped.recv_timeout(limit).ok();
            let left = limit.saturating_sub(TokioClock.now().saturating_duration_since(began));
            exit_if_blocked(&RunningCode::all(), left);
        };

        if let Err(error) = thread.spawn(watch) {
            tracing::warn!(%error, "blocked code may keep the process running: the system starts no thread");
        }
        Self { _stopping: stopping }
    }
}

#[expect(clippy::exit, reason = "nothing else ends a process with a blocked thread")]
fn exit_if_blocked(running: &[RunningCode], left: Duration) {
    if running.is_empty() {
        return;
    }

    std::thread::sleep(left.saturating_add(EXIT_DELAY));
    let blocked: Vec<&str> =
        running.iter().filter(|code| code.still_runs()).map(RunningCode::name).collect();
    if !blocked.is_empty() {
        let message = "ending the process with code 1: code blocks its thread beyond the time limit of the stop";
        tracing::error!(?blocked, "{message}");
        // A filter may hide the log.
        drop(writeln!(std::io::stderr(), "{message}: {blocked:?}"));
        std::thread::sleep(EXIT_DELAY);
        std::process::exit(1);
    }
}

#[cfg(test)]
mod tests {
    use std::thread::Builder;
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use test_needs::needs;

    use crate::blocking::{RunningCode, named_job};
    use crate::test_log::TestLog;

    use super::{StopWatchdog, exit_if_blocked};

    #[needs(linux)]
    #[test]
    fn watchdog_warns_if_system_starts_no_thread() {
        let log = TestLog::install();
        // No address space has room for this stack.
        let thread = Builder::new().stack_size(usize::MAX / 4 * 3);
        drop(StopWatchdog::start_on(thread, Duration::ZERO));

        let text = log.take();
        assert!(text.contains("the system starts no thread"), "{text}");
    }

    #[test]
    fn watchdog_lets_process_run_if_code_has_returned_in_time() {
        let log = TestLog::install();
        let job = named_job("returns in time".into(), async { RunningCode::all() });
        let mut running = job.now_or_never().unwrap();
        // Other tests run code in this process too.
        running.retain(|code| code.name() == "returns in time");
        assert_eq!(running.len(), 1);

        exit_if_blocked(&running, Duration::ZERO);
        assert_eq!(log.take(), "");
    }
}
