//! Handling of children that have started, failed to start, or ended.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Instant;

use crate::clock::{deadline_after, millis};
use crate::error::AdminError;
use crate::exit::ExitReason;
use crate::policy::{AutoShutdown, Backoff, Intensity, Restart, Shutdown, SupervisorFlags};

use super::child::{Child, OwnStop, StartCause, State};
use super::timer::ChildDeadline;
use super::{
    AdminReply, AdminRequestId, ChildFate, ChildKey, FailureRow, GiveUpAction, LifecycleChange,
    Output, Phase, ReportContext, SupervisorMachine,
};

/// Kind of failure that leads to a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RestartAfter {
    /// The child has ended, or its failure was deferred. No group is starting the child.
    Exit,
    /// A start of the child has just failed.
    FailedStart,
}

impl<P: Clone + Debug> SupervisorMachine<P> {
    pub(super) fn on_started(&mut self, now: Instant, key: ChildKey, info: Option<String>) {
        let Some(child) = self.children.get_mut(&key) else { return };
        let id = child.id.clone();
        child.is_given_up = false;

        let (cause, early_exit) =
            match std::mem::replace(&mut child.state, State::Up { since: now }) {
                State::Starting { cause, early_exit } => (cause, early_exit),
                // The start hung, but succeeded before it was cancelled.
                State::Aborting { cause, early_exit } if child.hung.take().is_some() => {
                    (cause, early_exit)
                }
                State::Aborting { cause, early_exit } => {
                    // The start succeeded before its cancellation. The child is stopped as usual.
                    self.reply_to_start(key, cause, AdminReply::Started { key, id, info });
                    self.stop(now, key);
                    if let Some(reason) = early_exit {
                        self.on_exited(now, key, reason);
                    }
                    return;
                }
                other @ (State::Down
                | State::Waiting
                | State::Up { .. }
                | State::Stopping { .. }) => {
                    child.state = other;
                    return;
                }
            };

        self.timers.clear(key, child);
        self.schedule_probe(now, key);
        self.event(key, LifecycleChange::Started);
        self.reply_to_start(key, cause, AdminReply::Started { key, id, info });
        self.group_member_done(now, key);

        // An exit that arrived before the result of the start is handled after it.
        if let Some(reason) = early_exit {
            self.on_exited(now, key, reason);
        }
    }

    pub(super) fn on_ignored(&mut self, now: Instant, key: ChildKey) {
        let Some(child) = self.children.get_mut(&key) else { return };
        let (State::Starting { cause, .. } | State::Aborting { cause, .. }) = child.state else {
            return;
        };
        child.become_down(key, &mut self.timers, &mut self.live);

        self.event(key, LifecycleChange::Ignored);
        self.reply_to_start(key, cause, AdminReply::Ignored);
        self.reply_to_waiters(key);
        self.release_child(key, ChildFate::Down);

        self.group_member_done(now, key);
        self.advance_shutdown(now);
    }

    pub(super) fn on_start_failed(&mut self, now: Instant, key: ChildKey, reason: ExitReason) {
        let Some(child) = self.children.get_mut(&key) else { return };
        let id = child.id.clone();
        let (cause, aborted) = match child.state {
            State::Starting { cause, .. } => (cause, false),
            // A start that was cancelled because it hung has failed; one that was cancelled on
            // request has not.
            State::Aborting { cause, .. } => (cause, child.hung.is_none()),
            State::Down | State::Waiting | State::Up { .. } | State::Stopping { .. } => return,
        };
        let reason = child.hung.map_or(reason, |bound| ExitReason::Hung { bound });
        child.become_down(key, &mut self.timers, &mut self.live);

        // A child that was given up keeps that as its last exit.
        let stays_listed = child.is_given_up;
        if !stays_listed {
            child.last_exit = Some(Arc::new(reason.clone()));
        }

        if aborted {
            self.on_start_cancelled(now, key, cause, &reason);
            return;
        }

        self.event(key, LifecycleChange::StartFailed { reason: reason.clone() });
        self.report(now, key, ReportContext::StartError, reason.clone());
        match cause {
            StartCause::Boot if self.can_boot_without(key) => self.boot_without(now, key),
            StartCause::Boot => {
                self.end(now, ExitReason::StartFailed { child: id, reason: Box::new(reason) });
                self.advance_shutdown(now);
            }
            StartCause::Admin { ticket, fresh: true } if self.retries_first_start(key) => {
                self.set_next_state(key, ChildFate::Restarting);
                self.reply(ticket, AdminReply::Started { key, id, info: None });
                self.retry_failed_start(now, key, reason);
            }
            StartCause::Admin { ticket, fresh } => {
                self.refuse(ticket, AdminError::StartFailed(reason));
                if fresh {
                    self.remove(key);
                } else if stays_listed {
                    self.set_next_state(key, ChildFate::Down);
                } else {
                    self.release_child(key, ChildFate::Down);
                }
                self.advance_shutdown(now);
            }
            StartCause::Restart | StartCause::Group => {
                self.retry_failed_start(now, key, reason);
            }
        }
    }

    /// Handles a failed start whose result neither a caller nor the parent waits for.
    fn retry_failed_start(&mut self, now: Instant, key: ChildKey, reason: ExitReason) {
        // The first start of a later sibling may wait for this child, so the child must not wait for that start.
        let is_beside_boot = self.phase == Phase::Booting && self.restarts_alone();
        let temporary = self.children.get(&key).is_some_and(|child| !child.may_start());
        if matches!(self.phase, Phase::Ending(_)) {
            self.advance_shutdown(now);
        } else if temporary {
            // The child's first start came late, after a sibling's back-off.
            self.release_child(key, ChildFate::Down);
            self.group_member_done(now, key);
        } else if is_beside_boot || self.leave_group(key) {
            self.restart(now, key, RestartAfter::FailedStart);
        } else {
            self.defer(now, key, reason);
        }
    }

    /// Handles the end of a start that was cancelled on request, or together with a sibling.
    fn on_start_cancelled(
        &mut self,
        now: Instant,
        key: ChildKey,
        cause: StartCause,
        reason: &ExitReason,
    ) {
        let refusal = match self.phase {
            Phase::Ending(_) | Phase::Ended => AdminError::ShuttingDown,
            Phase::NotStarted | Phase::Booting | Phase::Running => {
                AdminError::StartFailed(reason.clone())
            }
        };
        self.reply_to_start(key, cause, AdminReply::Refused(refusal));
        if !matches!(cause, StartCause::Admin { fresh: true, .. }) {
            self.on_stopped(now, key, reason, true);
            return;
        }

        // The caller has just received the refusal, so the child must not be listed.
        if let Some(group) = &mut self.group {
            group.cancel_start(key);
        }

        self.event(key, LifecycleChange::Stopped { reason: reason.clone() });
        self.reply_to_waiters(key);
        self.remove(key);
        self.group_member_done(now, key);
        self.advance_shutdown(now);
    }

    /// Handles the end of an incarnation, whether it was requested or not.
    pub(super) fn on_exited(&mut self, now: Instant, key: ChildKey, reason: ExitReason) {
        let Some(child) = self.children.get_mut(&key) else { return };
        let reason = child.hung.map_or(reason, |bound| ExitReason::Hung { bound });

        match &mut child.state {
            State::Starting { early_exit, .. } | State::Aborting { early_exit, .. } => {
                *early_exit = Some(reason);
            }
            State::Down | State::Waiting => {}
            State::Stopping { killed } => {
                let killed = *killed;
                let shutdown = child.policy.shutdown;
                child.become_down(key, &mut self.timers, &mut self.live);
                child.last_exit = Some(Arc::new(reason.clone()));
                let restart_requested = std::mem::take(&mut child.restart_requested);
                let permanent = child.policy.restart == Restart::Permanent;

                // A group that will start the child also fulfills a requested restart.
                if restart_requested && !self.will_start(key) && self.phase == Phase::Running {
                    self.start_again(now, key, &reason);
                    return;
                }

                let as_requested = match shutdown {
                    Shutdown::Brutal => reason == ExitReason::Killed,
                    Shutdown::Timeout(_) | Shutdown::Infinity => {
                        !killed && !is_shutdown_error(&reason, permanent)
                    }
                };
                self.on_stopped(now, key, &reason, as_requested);
            }
            State::Up { .. } => {
                let hides_kill = child.own_stop == Some(OwnStop::Killed) && !reason.is_abnormal();
                let reason = if hides_kill { ExitReason::Killed } else { reason };
                child.reset_failures_if_stable(now, self.child_backoff);
                child.become_down(key, &mut self.timers, &mut self.live);
                child.last_exit = Some(Arc::new(reason.clone()));
                self.event(key, LifecycleChange::Exited { reason: reason.clone() });
                self.on_unrequested_exit(now, key, reason);
            }
        }
    }

    fn on_unrequested_exit(&mut self, now: Instant, key: ChildKey, reason: ExitReason) {
        // A child was up, so the supervisor has started and has not ended.
        if matches!(self.phase, Phase::Ending(_)) {
            self.reply_to_waiters(key);
            let permanent = self.listed_child(key).policy.restart == Restart::Permanent;
            if is_shutdown_error(&reason, permanent) {
                self.report(now, key, ReportContext::ShutdownError, reason);
            }
            self.release_child(key, ChildFate::Down);
            self.advance_shutdown(now);
        } else if self.phase == Phase::Running && self.is_group_idle() {
            // While a group waits for a back-off, none of its members is starting or stopping.
            self.decide(now, key, reason);
        } else if self.ends_alone(key, &reason) {
            // The end has no consequences, and the id can be used again.
            self.decide(now, key, reason);
            self.group_member_done(now, key);
        } else {
            self.defer(now, key, reason);
        }
    }

    /// Returns `true` if a child's end neither restarts it nor ends the supervisor.
    fn ends_alone(&self, key: ChildKey, reason: &ExitReason) -> bool {
        let Some(child) = self.children.get(&key) else { return false };
        !self.will_start(key) && !child.policy.significant && !child.is_restarted_after(reason)
    }

    /// Handles the end of a child that was requested to stop.
    fn on_stopped(&mut self, now: Instant, key: ChildKey, reason: &ExitReason, as_requested: bool) {
        self.event(key, LifecycleChange::Stopped { reason: reason.clone() });
        if !as_requested {
            self.report(now, key, ReportContext::ShutdownError, reason.clone());
        }

        let in_group = self.will_start(key);
        let waiters = self.take_waiters(key);
        self.release_child(key, if in_group { ChildFate::Restarting } else { ChildFate::Down });
        // Replies come last, so that callers find the final status of the child.
        self.reply_done(waiters);

        self.group_member_done(now, key);
        self.advance_shutdown(now);
    }

    /// OTP's `do_restart`: what the end of a child means to its supervisor.
    pub(super) fn decide(&mut self, now: Instant, key: ChildKey, reason: ExitReason) {
        let Some(child) = self.children.get(&key) else { return };
        let significant = child.policy.significant;
        let is_restarted = child.is_restarted_after(&reason);

        if child.policy.restart == Restart::Permanent || reason.is_abnormal() {
            self.report(now, key, ReportContext::ChildTerminated, reason);
        }

        if is_restarted {
            self.restart(now, key, RestartAfter::Exit);
            return;
        }

        self.release_child(key, ChildFate::Down);
        if self.shuts_down_after_end(significant) {
            self.own_event(LifecycleChange::AutoShutdown);
            self.end(now, ExitReason::Shutdown);
        }
    }

    /// Returns `true` if the supervisor ends because a child stays down.
    fn shuts_down_after_end(&self, significant: bool) -> bool {
        match self.flags.auto_shutdown {
            AutoShutdown::Never => false,
            AutoShutdown::AnySignificant => significant,
            AutoShutdown::AllSignificant => {
                let remains =
                    |child: &Child<P>| child.policy.significant && child.state != State::Down;
                significant && !self.children.values().any(remains)
            }
        }
    }

    /// Restarts a child, unless that exceeds the intensity.
    ///
    /// A restart after a back-off does not count: such a child cannot restart too often, and its
    /// siblings must not end with it.
    ///
    /// Without a back-off, the first attempt follows a failure at once. Later attempts always go
    /// through the timers, so that a start that keeps failing does not block other inputs.
    pub(super) fn restart(&mut self, now: Instant, key: ChildKey, after: RestartAfter) {
        let own_intensity = self.children.get(&key).and_then(|child| self.intensity_of(child));
        if let Some(intensity) = own_intensity {
            let window = self.child_restart_windows.entry(key).or_default();
            if !window.record(now, intensity.restarts, intensity.period) {
                self.give_up(now, key, intensity, after);
                return;
            }
        }

        // A child's own intensity replaces both the intensity and the back-off of the supervisor.
        let has_own_intensity = own_intensity.is_some();
        let is_within_intensity =
            !has_own_intensity && self.is_within_intensity_per_child(now, key);
        let Some(child) = self.children.get_mut(&key) else { return };
        let backoff = if has_own_intensity {
            child.policy.backoff
        } else if is_within_intensity {
            Backoff::NONE
        } else {
            child.backoff(self.child_backoff)
        };
        let count = child.failures.map_or(0, |row| row.count).saturating_add(1);
        let delay = backoff.delay(count, &mut self.entropy);

        let counts_for_supervisor =
            delay.is_zero() && self.child_backoff.is_none() && !has_own_intensity;
        if counts_for_supervisor
            && !self.restart_window.record(now, self.flags.intensity, self.flags.period)
        {
            let SupervisorFlags { intensity, period, .. } = self.flags;
            let reason = ExitReason::Meltdown { intensity, period };
            self.own_event(LifecycleChange::Meltdown);
            self.report(now, key, ReportContext::Meltdown, reason.clone());
            self.end(now, reason);
            return;
        }

        if !delay.is_zero() {
            let failures = FailureRow { count, retry_at: deadline_after(now, delay) };
            child.failures = Some(failures);
            self.outputs.push_back(Output::KeepFailures { key, failures });
        }

        self.event(key, LifecycleChange::Restarting { delay_ms: millis(delay) });
        self.set_next_state(key, ChildFate::Restarting);
        if self.join_group(key) {
            return;
        }

        let alone = self.restarts_alone();
        let is_immediate = after == RestartAfter::Exit && delay.is_zero();
        if alone && is_immediate {
            self.start(now, key, StartCause::Restart);
            return;
        }
        if !is_immediate {
            self.wait_until(key, deadline_after(now, delay));
        }
        if !alone {
            self.form_group(now, key);
        }
    }

    /// Leaves a child down that has exceeded its own intensity. After a failed start, the group
    /// that was starting the child continues.
    fn give_up(&mut self, now: Instant, key: ChildKey, intensity: Intensity, after: RestartAfter) {
        let Some(child) = self.children.get_mut(&key) else { return };
        let reason =
            ExitReason::Meltdown { intensity: intensity.restarts, period: intensity.period };
        child.is_given_up = true;
        child.last_exit = Some(Arc::new(reason.clone()));
        let significant = child.policy.significant;
        self.child_restart_windows.remove(&key);

        self.event(key, LifecycleChange::GivenUp);
        self.report(now, key, ReportContext::Meltdown, reason.clone());

        if let Some(group) = &mut self.group {
            group.cancel_start(key);
        }
        match self.settings.give_up {
            GiveUpAction::Release => self.release_child(key, ChildFate::Down),
            GiveUpAction::Keep => self.set_next_state(key, ChildFate::Down),
            GiveUpAction::Escalate => return self.end(now, reason),
        }

        if self.shuts_down_after_end(significant) {
            self.own_event(LifecycleChange::AutoShutdown);
            self.end(now, ExitReason::Shutdown);
        } else if after == RestartAfter::FailedStart {
            if self.group.is_none() && self.phase == Phase::Booting {
                // `boot_without` has dropped the group of the first start.
                self.form_group(now, key);
            } else {
                self.continue_group_without(now, key);
            }
        }
    }

    /// Counts a restart for the intensity that applies to each child alone, and returns `true` if it
    /// happens at once. A child that exceeded it is delayed until it has been up long enough.
    fn is_within_intensity_per_child(&mut self, now: Instant, key: ChildKey) -> bool {
        let Some(child) = self.children.get(&key) else { return false };
        if self.child_backoff.is_none() || !child.policy.backoff.is_none() {
            return false;
        }

        let restart_window = self.child_restart_windows.entry(key).or_default();
        restart_window.record(now, self.flags.intensity, self.flags.period)
            && child.failures.is_none()
    }

    pub(super) fn wait_until(&mut self, key: ChildKey, at: Instant) {
        let child = self.children.get_mut(&key).expect("only a listed child waits");
        child.become_idle(State::Waiting, &mut self.live);
        self.timers.set(key, child, at, ChildDeadline::Retry);
    }

    pub(super) fn on_timer(&mut self, now: Instant, key: ChildKey, due: ChildDeadline) {
        // The timers of the shutdown have no child.
        if let Some(child) = self.children.get_mut(&key) {
            child.timer = None;
        }

        match due {
            ChildDeadline::Wave => self.on_wave_due(now),
            ChildDeadline::OrderLimit => {
                self.end_turn(now);
                self.on_wave_due(now);
            }
            ChildDeadline::Retry => self.retry(now, key),
            ChildDeadline::Probe => {
                let incarnation = self.listed_child(key).incarnation;
                self.outputs.push_back(Output::Probe { key, incarnation });
            }
            ChildDeadline::StartBound => self.on_start_overdue(now, key),
            ChildDeadline::Kill => self.kill(now, key),
            ChildDeadline::Stuck => self.on_stuck(now, key),
        }
    }

    fn on_wave_due(&mut self, now: Instant) {
        self.stop_wave(now);
        // All children of this wave may have ended already.
        self.advance_shutdown(now);
    }

    /// Cancels a start that exceeds the liveness bound, unless a new policy has removed the bound.
    fn on_start_overdue(&mut self, now: Instant, key: ChildKey) {
        let child = self.children.get_mut(&key).expect("only a listed child has a timer");
        if let (State::Starting { .. }, Some(bound)) = (&child.state, child.policy.liveness) {
            child.hung = Some(bound);
            self.event(key, LifecycleChange::Hung { bound_ms: millis(bound) });
            self.stop(now, key);
        }
    }

    /// Ends the wait of a child, if it waits.
    pub(super) fn retry(&mut self, now: Instant, key: ChildKey) {
        let Some(child) = self.children.get_mut(&key) else { return };
        if child.state != State::Waiting {
            return;
        }

        child.become_down(key, &mut self.timers, &mut self.live);
        if self.will_start(key) {
            self.advance_group(now);
        } else {
            self.start(now, key, StartCause::Restart);
        }
    }

    pub(super) fn reply_to_start(&mut self, key: ChildKey, cause: StartCause, reply: AdminReply) {
        if let StartCause::Admin { ticket, .. } = cause
            && self.children.contains_key(&key)
        {
            self.reply(ticket, reply);
        }
    }

    pub(super) fn reply_to_waiters(&mut self, key: ChildKey) {
        let waiters = self.take_waiters(key);
        self.reply_done(waiters);
    }

    fn take_waiters(&mut self, key: ChildKey) -> Vec<AdminRequestId> {
        let child = self.children.get_mut(&key);
        child.map(|child| std::mem::take(&mut child.waiters)).unwrap_or_default()
    }

    fn reply_done(&mut self, waiters: Vec<AdminRequestId>) {
        for ticket in waiters {
            self.reply(ticket, AdminReply::Done);
        }
    }

    /// Removes a child that is down from the list, unless its spec is kept.
    pub(super) fn release_child(&mut self, key: ChildKey, next: ChildFate) {
        let temporary =
            self.children.get(&key).is_some_and(|child| child.policy.restart == Restart::Temporary);
        if temporary || self.dynamic {
            self.remove(key);
        } else {
            self.set_next_state(key, next);
        }
    }
}

/// Returns `true` if a stopped child did not end as requested. A permanent child never ends by
/// itself, so `normal` is no valid response to a stop.
fn is_shutdown_error(reason: &ExitReason, permanent: bool) -> bool {
    reason.is_abnormal() || (permanent && reason.is_normal())
}
