//! Events of the actors of entities, on their way to the host.
//!
//! The results of turns that run at the same time reach the host as one input, so that they share a commit. The first of those
//! turns sends all results.

use std::sync::Arc;

use macula_core::driver::InputQueue;
use macula_core::supervision::wake_batch::after_ready_tasks;
use parking_lot::Mutex;

use crate::proto::stalls::ProgramStalls;
use crate::proto::{Input, host};

#[derive(Debug)]
pub(super) struct ActorReports {
    state: Mutex<State>,
    pub(super) stalls: Arc<ProgramStalls>,
}

#[derive(Debug)]
struct State {
    /// Inbox of the host, until the host ends.
    host: Option<InputQueue<Input>>,
    /// Events that the host has not received. The number of entities limits them.
    events: Vec<host::Input>,
    /// Number of the [`TurnReport`]s that exist.
    open_turns: usize,
}

/// Means of one turn to report its result.
#[derive(Debug)]
pub(super) struct TurnReport {
    reports: Arc<ActorReports>,
    /// True if later results wait for this turn to send them. The drop does that, so a cancelled turn holds none back.
    is_sender: bool,
}

impl ActorReports {
    pub(super) fn new(host: InputQueue<Input>, stalls: Arc<ProgramStalls>) -> Self {
        let state = State { host: Some(host), events: Vec::new(), open_turns: 0 };
        Self { state: Mutex::new(state), stalls }
    }

    /// Releases the inbox of a host that has ended. A blocked handler would otherwise keep the calls in it from failing.
    pub(super) fn close(&self) {
        let host = self.state.lock().host.take();
        drop(host);
    }

    /// Notes that an actor gets a turn.
    pub(super) fn open_turn(self: &Arc<Self>) -> TurnReport {
        self.state.lock().open_turns += 1;
        TurnReport { reports: Arc::clone(self), is_sender: false }
    }

    /// Sends an event at once, behind those that wait.
    pub(super) fn send(&self, event: host::Input) {
        let mut state = self.state.lock();
        state.events.push(event);
        state.flush();
    }
}

impl State {
    /// Passes the events to the host. The lock of the state keeps them in order.
    fn flush(&mut self) {
        let Some(host) = &self.host else { return self.events.clear() };

        // A lone event leaves the buffer here, for the next one.
        if self.events.len() > 1 {
            host.push_unbounded(Input::Batch(std::mem::take(&mut self.events)));
        } else if let Some(event) = self.events.pop() {
            host.push_unbounded(Input::Host(event));
        }
    }
}

impl TurnReport {
    /// Sends the result of the turn, together with those of the turns that are ready to run.
    pub(super) async fn send(mut self, result: host::Input) {
        let has_other_turns = {
            let mut state = self.reports.state.lock();
            self.is_sender = state.events.is_empty();
            state.events.push(result);
            state.open_turns > 1
        };

        // Tokio runs a woken task next, so the host would otherwise run before the other turns.
        if self.is_sender && has_other_turns {
            after_ready_tasks().await;
        }
    }
}

impl Drop for TurnReport {
    fn drop(&mut self) {
        let mut state = self.reports.state.lock();
        state.open_turns -= 1;
        if self.is_sender {
            state.flush();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt as _;
    use macula_core::driver::InputQueue;

    use super::ActorReports;
    use crate::proto::host;

    fn result() -> host::Input {
        host::Input::Notify(Vec::new())
    }

    #[test]
    fn results_of_concurrent_turns_are_one_input_also_if_their_sender_is_cancelled() {
        let host = InputQueue::new(8);
        let reports = Arc::new(ActorReports::new(host.clone(), Arc::default()));
        let [first, second] = [(); 2].map(|()| reports.open_turn());

        let mut sender = Box::pin(first.send(result()));
        assert_eq!(sender.as_mut().now_or_never(), None);
        assert_eq!(second.send(result()).now_or_never(), Some(()));
        assert_eq!(host.len(), 0);
        drop(sender);
        assert_eq!(host.len(), 1);

        let lone = reports.open_turn().send(result());
        assert_eq!(lone.now_or_never(), Some(()), "a lone result waits for other tasks");
        assert_eq!(host.len(), 2);
    }
}
