//! Signals of the process. A thread of its own receives them, so they work while a disk holds up all other threads.
//!
//! A stop signal stays pending until [`Node::run_until_signal`](super::Node::run_until_signal) has handled it. A handler
//! cannot be removed again. So this thread also ends a process whose program never calls that method.

use std::future::pending;
use std::io;
use std::sync::LazyLock;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::supervision::StopWatchdog;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::os::{ProcessSignal, Signals};

/// Time before the thread ends the process, in which the program can report why and the log is written.
const EXIT_DELAY: Duration = Duration::from_millis(300);

/// Minimum time for a program to handle a stop signal.
const GRACE_MIN: Duration = Duration::from_secs(2);

/// Time in which the same stop signal counts as one request. `timeout` signals both a process and its group.
const REPEAT_INTERVAL: Duration = Duration::from_millis(500);

static STATE: LazyLock<watch::Sender<SignalState>> = LazyLock::new(watch::Sender::default);

/// True once the thread runs.
static IS_LISTENING: Mutex<bool> = Mutex::new(false);

/// Signal that stops a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TerminationSignal {
    Terminate,
    Interrupt,
}

impl TerminationSignal {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Terminate => "SIGTERM",
            Self::Interrupt => "SIGINT",
        }
    }

    /// Returns the exit code that shells report for a process that this signal has ended.
    const fn exit_code(self) -> i32 {
        match self {
            Self::Terminate => 128 + 15,
            Self::Interrupt => 128 + 2,
        }
    }
}

#[derive(Debug, Default)]
struct SignalState {
    /// Number of SIGHUPs so far.
    hangups: u64,
    /// Stop signal that has not been handled to its end.
    first: Option<TerminationSignal>,
    /// Stop signal that followed it.
    second: Option<TerminationSignal>,
    /// Number of [`SignalHandler`]s.
    handlers: usize,
    /// Number of [`UnattendedStop`]s.
    unattended: usize,
    /// Time for the program to create a handler after a stop signal. Without it, the signal stays pending.
    grace: Option<Duration>,
    /// True once that time has passed.
    is_overdue: bool,
    /// Longest time that a node of the process may take to drain and stop.
    stop_limit: Duration,
}

impl SignalState {
    /// Returns the time after a stop signal by which all nodes have stopped.
    fn time_to_exit(&self) -> Duration {
        // A program that has a handler begins its stop at once.
        let grace =
            if self.handlers == 0 { self.grace.unwrap_or_default() } else { Duration::ZERO };
        self.stop_limit.saturating_add(grace)
    }
}

/// Waits until `get` returns a value for the state.
async fn wait_for<T>(get: impl Fn(&SignalState) -> Option<T>) -> T {
    let mut state = STATE.subscribe();
    loop {
        let found = get(&state.borrow_and_update());
        match found {
            Some(found) => return found,
            // The sender is never dropped.
            None => drop(state.changed().await),
        }
    }
}

/// Makes the process receive signals. If the program does not handle a stop signal within `grace`, the process ends.
pub(super) fn listen(grace: Option<Duration>) -> io::Result<()> {
    let grace = grace.map(|grace| grace.max(GRACE_MIN));
    STATE.send_modify(|state| state.grace = state.grace.max(grace));

    let mut is_listening = IS_LISTENING.lock();
    if *is_listening {
        return Ok(());
    }

    let (started, result) = sync_channel(1);
    let receive = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let Err(error) = runtime.and_then::<!, _>(|runtime| {
            runtime.block_on(async {
                let receivers = SignalReceivers(Signals::new()?);
                drop(started.send(Ok(())));
                receivers.run().await
            })
        });
        drop(started.send(Err(error)));
    };

    let thread = std::thread::Builder::new().name("signals".to_owned()).spawn(receive);
    thread
        .map_err(|error| io::Error::new(error.kind(), format!("cannot start a thread: {error}")))?;
    result.recv().map_err(io::Error::other)??;
    *is_listening = true;
    Ok(())
}

/// Notes the time that a node may take to drain and stop. After the longest such time, blocked code ends the process.
pub(super) fn allow_for_stop(limit: Duration) {
    STATE.send_modify(|state| state.stop_limit = state.stop_limit.max(limit));
}

/// Waits for a stop signal, and leaves it pending.
pub(super) async fn stop_requested() -> TerminationSignal {
    wait_for(|state| state.first).await
}

/// Receiver of the SIGHUPs since its creation.
#[derive(Debug)]
pub(super) struct Hangups(u64);

impl Hangups {
    pub(super) fn from_now() -> Self {
        Self(STATE.borrow().hangups)
    }

    pub(super) async fn next(&mut self) {
        let seen = self.0;
        self.0 = wait_for(|state| (state.hangups > seen).then_some(state.hangups)).await;
    }
}

/// Promise to handle stop signals. The drop of the last handler completes a signal that it has received.
#[derive(Debug)]
pub(super) struct SignalHandler {
    has_received: bool,
}

impl SignalHandler {
    pub(super) fn new() -> Self {
        STATE.send_modify(|state| state.handlers += 1);
        Self { has_received: false }
    }

    pub(super) async fn first(&mut self) -> TerminationSignal {
        let signal = stop_requested().await;
        self.has_received = true;
        signal
    }

    pub(super) async fn second(&self) -> TerminationSignal {
        wait_for(|state| state.second).await
    }
}

impl Drop for SignalHandler {
    fn drop(&mut self) {
        STATE.send_modify(|state| {
            state.handlers -= 1;
            if state.handlers == 0 && self.has_received {
                state.first = None;
                state.is_overdue = false;
            }
        });
    }
}

/// Promise to stop a node if its program does not. The process ends after the drop of the last one.
#[derive(Debug)]
pub(super) struct UnattendedStop(());

impl UnattendedStop {
    pub(super) fn new() -> Self {
        STATE.send_modify(|state| state.unattended += 1);
        Self(())
    }

    /// Waits for a stop signal that the program has not handled in time.
    pub(super) async fn due(&self) -> TerminationSignal {
        wait_for(|state| if state.is_overdue { state.first } else { None }).await
    }
}

impl Drop for UnattendedStop {
    fn drop(&mut self) {
        STATE.send_modify(|state| state.unattended -= 1);
    }
}

struct SignalReceivers(Signals);

impl SignalReceivers {
    /// Waits for a stop signal, and counts SIGHUPs meanwhile.
    async fn next_stop(&mut self) -> TerminationSignal {
        loop {
            match self.0.next().await {
                ProcessSignal::Terminate => return TerminationSignal::Terminate,
                ProcessSignal::Interrupt => return TerminationSignal::Interrupt,
                ProcessSignal::Hangup => STATE.send_modify(|state| state.hangups += 1),
            }
        }
    }

    /// Waits for a stop signal that is no immediate repetition of `first`.
    async fn next_stop_after(&mut self, first: TerminationSignal) -> TerminationSignal {
        let repeats_until = TokioClock.now() + REPEAT_INTERVAL;
        loop {
            let signal = self.next_stop().await;
            if signal != first || TokioClock.now() >= repeats_until {
                return signal;
            }
        }
    }

    async fn run(mut self) -> ! {
        let code = loop {
            let first = self.next_stop().await;
            let limit = STATE.borrow().time_to_exit();
            let _watchdog = StopWatchdog::start(limit);
            STATE.send_modify(|state| state.first = Some(first));

            tokio::select! {
                biased;
                // The last handler has completed the signal, so the process goes on.
                () = wait_for(|state| state.first.is_none().then_some(())) => {}
                second = self.next_stop_after(first) => {
                    STATE.send_modify(|state| state.second = Some(second));
                    break 1;
                }
                () = stop_unattended_nodes(first) => break first.exit_code(),
            }
        };

        sleep(EXIT_DELAY).await;
        std::process::exit(code)
    }
}

/// Returns after the nodes have stopped, if the program creates no handler in time. Otherwise never returns.
async fn stop_unattended_nodes(signal: TerminationSignal) {
    let grace = wait_for(|state| state.grace).await;
    if timeout(grace, wait_for(|state| (state.handlers > 0).then_some(()))).await.is_ok() {
        return pending().await;
    }
    tracing::warn!(
        signal = signal.name(),
        "the program has neither ended nor called Node::run_until_signal within node.drain: stopping its nodes and the process"
    );
    STATE.send_modify(|state| state.is_overdue = true);
    wait_for(|state| (state.unattended == 0).then_some(())).await;
}

#[cfg(test)]
mod tests {
    use super::TerminationSignal;

    #[test]
    fn exit_code_of_a_signal_is_that_of_a_shell() {
        assert_eq!(
            [TerminationSignal::Interrupt, TerminationSignal::Terminate]
                .map(TerminationSignal::exit_code),
            [130, 143]
        );
    }
}
