//! Stopping of children, one or all, and handling of those that do not stop.

use std::fmt::Debug;
use std::time::Instant;

use crate::clock::deadline_after;
use crate::error::AdminError;
use crate::exit::ExitReason;
use crate::policy::{Restart, Shutdown};

use super::child::{StartCause, State};
use super::timer::ChildDeadline;
use super::{
    AdminReply, AdminRequestId, ChildFate, ChildKey, KILL_GRACE, LifecycleChange, Output, Phase,
    ReportContext, STOP_WAVE_MAX, SupervisorMachine,
};

impl<P: Clone + Debug> SupervisorMachine<P> {
    /// Stops a child by its policy. The child must be starting or up.
    pub(super) fn stop(&mut self, now: Instant, key: ChildKey) {
        let Some(child) = self.children.get_mut(&key) else { return };
        match child.state.clone() {
            State::Starting { cause, early_exit } => {
                child.state = State::Aborting { cause, early_exit };
                self.timers.set(key, child, now + KILL_GRACE, ChildDeadline::Stuck);
                self.outputs.push_back(Output::AbortStart { key });
            }
            State::Up { .. } => {
                child.reset_failures_if_stable(now, self.child_backoff);
                child.state = State::Stopping { killed: false };
                match child.policy.shutdown {
                    Shutdown::Brutal => return self.kill(now, key),
                    Shutdown::Timeout(bound) => {
                        let at = deadline_after(now, bound);
                        self.timers.set(key, child, at, ChildDeadline::Kill);
                    }
                    Shutdown::Infinity => self.timers.clear(key, child),
                }
                self.outputs.push_back(Output::Stop { key });
            }
            State::Aborting { .. } | State::Stopping { killed: true } => {
                child.clear_hang();
                // A child that was already reported as stuck has no timer left that would end the
                // wait.
                if child.timer.is_none() {
                    self.timers.set(key, child, now + KILL_GRACE, ChildDeadline::Stuck);
                }
            }
            State::Down | State::Waiting | State::Stopping { killed: false } => {}
        }
    }

    /// Kills a stopping child whose policy allows no further time.
    pub(super) fn kill(&mut self, now: Instant, key: ChildKey) {
        if let Some(child) = self.children.get_mut(&key)
            && let State::Stopping { killed } = &mut child.state
        {
            *killed = true;
            self.timers.set(key, child, now + KILL_GRACE, ChildDeadline::Stuck);
            self.outputs.push_back(Output::Kill { key });
        }
    }

    /// Handles a child that outlives its kill. Nothing replaces it while it runs, but a shutdown
    /// continues.
    pub(super) fn on_stuck(&mut self, now: Instant, key: ChildKey) {
        self.event(key, LifecycleChange::Stuck);
        self.report(now, key, ReportContext::Stuck, ExitReason::Killed);

        if matches!(self.phase, Phase::Ending(_))
            && let Some(child) = self.children.get_mut(&key)
        {
            if let State::Starting { cause, .. } | State::Aborting { cause, .. } = child.state {
                self.reply_to_start(key, cause, AdminReply::Refused(AdminError::ShuttingDown));
            }
            let Some(child) = self.children.get_mut(&key) else { return };
            child.become_down(key, &mut self.timers, &mut self.live);
            self.reply_to_waiters(key);
            self.set_next_state(key, ChildFate::Down);
            self.advance_shutdown(now);
        }
    }

    /// Begins the shutdown: stops all children, then orders [`Output::Finish`].
    pub(super) fn end(&mut self, now: Instant, reason: ExitReason) {
        if matches!(self.phase, Phase::Ending(_) | Phase::Ended) {
            return;
        }

        self.phase = Phase::Ending(reason);
        self.outputs.push_back(Output::Ending);

        // No child starts from now on.
        self.group = None;
        self.deferred.clear();
        while let Some((ticket, _)) = self.held.pop_front() {
            self.refuse(ticket, AdminError::ShuttingDown);
        }
        self.cancel_waits();

        if self.dynamic {
            self.wave = self.children.keys().next().copied();
            self.stop_wave(now);
        }
        self.advance_shutdown(now);
    }

    fn cancel_waits(&mut self) {
        for (&key, child) in &mut self.children {
            if child.state == State::Waiting {
                child.become_down(key, &mut self.timers, &mut self.live);
            }
        }
    }

    /// Stops the next children of a dynamic supervisor, all at the same time.
    pub(super) fn stop_wave(&mut self, now: Instant) {
        let Some(from) = self.wave.take() else { return };

        // The key beyond this wave is the first of the next one.
        let keys: Vec<ChildKey> =
            self.children.range(from..).map(|(&key, _)| key).take(STOP_WAVE_MAX + 1).collect();
        for &key in keys.iter().take(STOP_WAVE_MAX) {
            self.stop(now, key);
        }

        self.wave = keys.get(STOP_WAVE_MAX).copied();
        if self.wave.is_some() {
            self.timers.set_wave(now);
        }
    }

    /// Continues the shutdown, if one has begun.
    pub(super) fn advance_shutdown(&mut self, now: Instant) {
        let Phase::Ending(reason) = &self.phase else { return };
        let reason = reason.clone();
        if !self.dynamic && self.stop_last(now) {
            return;
        }
        if self.live > 0 || self.wave.is_some() {
            return;
        }

        self.phase = Phase::Ended;
        for key in self.children.keys().copied().collect::<Vec<_>>() {
            let next = if self.dynamic { ChildFate::Gone } else { ChildFate::Down };
            self.reply_to_waiters(key);
            self.set_next_state(key, next);
        }
        self.outputs.push_back(Output::Finish(reason));
    }

    /// Stops the last child in start order that is not down. Returns `false` if all are.
    fn stop_last(&mut self, now: Instant) -> bool {
        // Children that are down leave the order, so that the next call does not pass them again.
        while let Some((&rank, &key)) = self.order.last_key_value() {
            let Some(child) = self.children.get_mut(&key) else {
                self.order.remove(&rank);
                continue;
            };
            match child.state {
                State::Down => {
                    self.order.remove(&rank);
                }
                State::Waiting => {
                    child.become_down(key, &mut self.timers, &mut self.live);
                }
                State::Starting { .. }
                | State::Up { .. }
                | State::Aborting { .. }
                | State::Stopping { .. } => {
                    self.stop(now, key);
                    return true;
                }
            }
        }
        false
    }

    /// Stops a child on request, and replies when it is down.
    pub(super) fn terminate(&mut self, now: Instant, ticket: AdminRequestId, key: ChildKey) {
        if let Some(group) = &mut self.group {
            group.cancel_start(key);
        }
        // The request replaces what would have followed from the last exit.
        self.deferred.retain(|exit| exit.key != key);

        let Some(child) = self.children.get_mut(&key) else { return };
        match child.state {
            State::Down | State::Waiting => {
                let waited = child.state == State::Waiting;
                child.become_down(key, &mut self.timers, &mut self.live);
                self.release_child(key, ChildFate::Down);
                self.reply(ticket, AdminReply::Done);
                if waited {
                    self.abandon_group_of(now, key);
                }
            }
            State::Starting { .. } | State::Up { .. } => {
                child.waiters.push(ticket);
                self.stop(now, key);
            }
            State::Aborting { .. } | State::Stopping { .. } => {
                child.clear_hang();
                child.restart_requested = false;
                child.waiters.push(ticket);
            }
        }
    }

    /// Stops a running child, and starts it again once it is down. A requested restart is no
    /// failure: it neither counts towards the intensity nor begins a back-off.
    pub(super) fn restart_running(
        &mut self,
        now: Instant,
        ticket: AdminRequestId,
        key: ChildKey,
    ) -> Result<(), AdminError> {
        let is_due = self.will_start(key);
        let Some(child) = self.children.get_mut(&key) else { return Ok(()) };
        if child.policy.restart == Restart::Temporary {
            return Err(AdminError::Temporary(child.id.clone()));
        }

        match child.state {
            State::Up { .. } => {
                child.restart_requested = true;
                child.waiters.push(ticket);
                self.stop(now, key);
            }
            State::Waiting => {
                self.retry(now, key);
                self.reply(ticket, AdminReply::Done);
            }
            State::Down if !is_due => {
                self.start(now, key, StartCause::Admin { ticket, fresh: false });
            }
            State::Down
            | State::Starting { .. }
            | State::Aborting { .. }
            | State::Stopping { .. } => {
                return Err(AdminError::Restarting(child.id.clone()));
            }
        }
        Ok(())
    }

    /// Starts a child again that was stopped for a requested restart.
    pub(super) fn start_again(&mut self, now: Instant, key: ChildKey, reason: &ExitReason) {
        self.event(key, LifecycleChange::Stopped { reason: reason.clone() });
        self.set_next_state(key, ChildFate::Restarting);
        self.reply_to_waiters(key);

        if self.restarts_alone() || !self.is_group_idle() {
            self.start(now, key, StartCause::Restart);
        } else if !self.join_group(key) {
            self.form_group(now, key);
        }
    }
}
