//! Sequences over several children: the first start, the restarts of `one_for_all` and
//! `rest_for_one`, and the shutdown.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::time::Instant;

use crate::error::AdminError;
use crate::exit::ExitReason;
use crate::policy::{Restart, Strategy};

use super::child::{Child, StartCause, State};
use super::exits::RestartAfter;
use super::{
    AdminReply, AdminRequestId, ChildFate, ChildKey, Output, Phase, STOP_WAVE_MAX,
    SupervisorMachine,
};

/// Exit that waits until the active group has finished.
#[derive(Debug)]
pub(super) struct DeferredExit {
    pub(super) key: ChildKey,
    incarnation: u64,
    reason: ExitReason,
}

/// Children that are still to be stopped and started, one at a time.
#[derive(Debug)]
pub(super) struct RestartSequence {
    /// In start order: the last is stopped first.
    stopping: Vec<ChildKey>,
    /// In start order.
    starting: VecDeque<ChildKey>,
    /// Child that is stopping or starting.
    current: Option<ChildKey>,
    /// Child whose failure restarts the group, after its back-off. `None` for the first start.
    cause: Option<ChildKey>,
    /// Request for this restart, until all members are down.
    request: Option<AdminRequestId>,
}

impl RestartSequence {
    /// Returns `true` if the child's start is still to come.
    pub(super) fn will_start(&self, key: ChildKey) -> bool {
        self.starting.contains(&key)
    }

    /// Removes a child from those that are still to be started.
    pub(super) fn cancel_start(&mut self, key: ChildKey) {
        self.starting.retain(|&other| other != key);
    }
}

/// Groups: the first start, and restarts of several children.
impl<P: Clone + Debug> SupervisorMachine<P> {
    /// Makes a group of the children that the supervisor starts first.
    ///
    /// A child whose back-off began under an earlier incarnation of the supervisor waits on. So do
    /// the siblings that its failure takes along, and the supervisor is up without them.
    pub(super) fn form_boot_group(&mut self, now: Instant) {
        let alone = self.restarts_alone();
        let delayed = |child: &Child<P>| child.failures.filter(|row| row.retry_at > now);
        let waiting: Vec<(ChildKey, Instant)> = self
            .children
            .iter()
            .filter_map(|(&key, child)| Some((key, delayed(child)?.retry_at)))
            .take(if alone { usize::MAX } else { 1 })
            .collect();
        for &(key, at) in &waiting {
            self.wait_until(key, at);
        }

        for (&key, child) in &self.children {
            let is_postponed = !waiting.is_empty() && (!alone || child.state == State::Waiting);
            if is_postponed && let Some(payload) = &child.payload {
                self.outputs.push_back(Output::Postpone {
                    key,
                    id: child.id.clone(),
                    payload: payload.clone(),
                });
            }
        }

        let starting = self
            .children
            .iter()
            .filter(|(_, child)| !alone || child.state != State::Waiting)
            .map(|(&key, _)| key)
            .collect();
        // Under `one_for_all`, all children wait for the back-off. Under `rest_for_one`,
        // `advance_group` sets the cause when it reaches the waiting child.
        let cause = match self.flags.strategy {
            Strategy::OneForAll => waiting.first().map(|&(key, _)| key),
            Strategy::OneForOne | Strategy::RestForOne => None,
        };
        self.group = Some(RestartSequence {
            stopping: Vec::new(),
            starting,
            current: None,
            cause,
            request: None,
        });
    }

    /// Returns `true` if the first start of the supervisor continues although this child failed to
    /// start. The child has chosen so, or it has run under an earlier incarnation and has a back-off.
    pub(super) fn can_boot_without(&self, key: ChildKey) -> bool {
        self.phase == Phase::Booting
            && self.children.get(&key).is_some_and(|child| {
                let delayed = !child.backoff(self.child_backoff).is_none();
                self.retries_first_start(key)
                    || (child.may_start() && child.incarnation > 1 && delayed)
            })
    }

    /// Returns `true` if a failed first start of a child is retried. A temporary child has no payload for that.
    pub(crate) fn retries_first_start(&self, key: ChildKey) -> bool {
        let payload = self.children.get(&key).and_then(|child| child.payload.as_ref());
        matches!(self.phase, Phase::Booting | Phase::Running)
            && payload.is_some_and(self.settings.retries_first_start)
    }

    /// Continues the first start although the start of a child has failed. The child waits for its
    /// next start.
    pub(super) fn boot_without(&mut self, now: Instant, key: ChildKey) {
        if self.restarts_alone()
            && let Some(group) = &mut self.group
        {
            group.current = None;
            self.restart(now, key, RestartAfter::FailedStart);
            self.advance_group(now);
        } else {
            self.group = None;
            self.restart(now, key, RestartAfter::FailedStart);
        }
    }

    /// Makes a group of a failed child and the siblings that are restarted with it.
    ///
    /// The group also starts the children that the previous group was still to start. After a change of the strategy
    /// or of the start order, these can come before the failed child.
    pub(super) fn form_group(&mut self, now: Instant, cause: ChildKey) {
        let mut group = self.group_of(cause);
        group.stopping.retain(|&key| key != cause);
        self.group = Some(group);
        self.advance_group(now);
    }

    /// Makes a group of a running child and the siblings that are restarted with it.
    ///
    /// The child stops in its turn, so the later siblings can still use it while they finish their work.
    pub(super) fn form_requested_group(
        &mut self,
        now: Instant,
        ticket: AdminRequestId,
        key: ChildKey,
    ) {
        let group = self.group_of(key);
        self.group = Some(RestartSequence { request: Some(ticket), ..group });
        self.advance_group(now);
    }

    /// Returns a child and the siblings that are restarted with it, in start order.
    pub(super) fn members_of(&self, cause: ChildKey) -> Vec<ChildKey> {
        let Some(child) = self.children.get(&cause) else { return Vec::new() };
        let from = match self.flags.strategy {
            Strategy::OneForAll => 0,
            Strategy::OneForOne | Strategy::RestForOne => child.rank,
        };
        let later = self.order.range(from..).map(|(_, &key)| key);
        later.filter(|&key| key == cause || !self.is_independent(key)).collect()
    }

    /// Returns a group that replaces the active one, and restarts a child with its siblings.
    fn group_of(&mut self, cause: ChildKey) -> RestartSequence {
        let members = self.members_of(cause);
        debug_assert!(members.contains(&cause), "the child is in the start order");

        let pending = self.group.take().into_iter().flat_map(|group| group.starting);
        let due: BTreeSet<ChildKey> = pending.chain(members.iter().copied()).collect();
        let starting = self
            .order
            .values()
            .copied()
            .filter(|key| due.contains(key) && self.children.get(key).is_some_and(Child::may_start))
            .collect();
        RestartSequence {
            stopping: members,
            starting,
            current: None,
            cause: Some(cause),
            request: None,
        }
    }

    fn is_independent(&self, key: ChildKey) -> bool {
        let payload = self.children.get(&key).and_then(|child| child.payload.as_ref());
        payload.is_some_and(self.settings.is_independent)
    }

    /// Returns `true` while the members of a group stop for a requested restart.
    pub(super) fn is_group_requested(&self) -> bool {
        self.group.as_ref().is_some_and(|group| group.request.is_some())
    }

    /// Returns `true` if the active group will start the child.
    pub(super) fn will_start(&self, key: ChildKey) -> bool {
        self.group.as_ref().is_some_and(|group| group.will_start(key))
    }

    /// Returns `true` if no group is active, or if the group only waits for the next start of its
    /// failed child.
    pub(super) fn is_group_idle(&self) -> bool {
        self.group.as_ref().is_none_or(|group| {
            group.current.is_none()
                && group.stopping.is_empty()
                && group.cause.is_some_and(|cause| is_waiting(&self.children, cause))
        })
    }

    /// Lets a child that failed wait with a group that waits already, if that group's start comes
    /// before its own. A failure of an earlier child makes a greater group instead.
    pub(super) fn join_group(&mut self, key: ChildKey) -> bool {
        let cause = self.group.as_ref().and_then(|group| group.cause);
        let Some(cause) = cause else { return false };
        if cause == key || !self.is_group_idle() {
            return false;
        }

        let rank = |key| self.children.get(&key).map(|child| child.rank);
        let is_member = match self.flags.strategy {
            Strategy::OneForOne => false,
            Strategy::OneForAll => true,
            Strategy::RestForOne => rank(key) >= rank(cause),
        };
        if is_member {
            self.add_start(key);
        }
        is_member
    }

    /// Adds a child to those that the group will start, at its position in the start order.
    fn add_start(&mut self, key: ChildKey) {
        let rank = |key| self.children.get(&key).map(|child| child.rank);
        if let Some(group) = &mut self.group
            && !group.will_start(key)
        {
            group.starting.push_back(key);
            group.starting.make_contiguous().sort_by_key(|&key| rank(key));
        }
    }

    /// Halts the group that was starting this failed child, so that a new one replaces it. Returns
    /// `false` if another group is active. Under `one_for_one`, which a reconfiguration can set
    /// meanwhile, the old group itself waits for its member.
    pub(super) fn leave_group(&mut self, failed: ChildKey) -> bool {
        let is_idle = self.is_group_idle();
        let one_for_one = self.flags.strategy == Strategy::OneForOne;
        match &mut self.group {
            Some(group) if group.current == Some(failed) && one_for_one => {
                group.current = None;
                group.cause = Some(failed);
                group.starting.push_front(failed);
                true
            }
            Some(group) if group.current == Some(failed) => {
                group.current = None;
                group.cause = None;
                true
            }
            Some(_) | None => is_idle,
        }
    }

    /// Continues the group that was halted for a child that is now given up.
    pub(super) fn continue_group_without(&mut self, now: Instant, failed: ChildKey) {
        if self.phase == Phase::Running
            && let Some(group) = &mut self.group
        {
            // A group without a cause would be the first start.
            group.cause.get_or_insert(failed);
        }
        self.advance_group(now);
    }

    /// Stores an exit until the active group has finished, unless that group will start the child
    /// anyway.
    pub(super) fn defer(&mut self, now: Instant, key: ChildKey, reason: ExitReason) {
        if let Some(child) = self.children.get(&key)
            && !self.will_start(key)
        {
            self.deferred.push_back(DeferredExit { key, incarnation: child.incarnation, reason });
        }
        self.set_next_state(key, ChildFate::Restarting);
        self.group_member_done(now, key);
    }

    /// Cancels the group of a failed child that a request has stopped. The siblings stay down too.
    pub(super) fn abandon_group_of(&mut self, now: Instant, cause: ChildKey) {
        let Some(group) = self.group.take_if(|group| group.cause == Some(cause)) else { return };
        for key in group.starting {
            self.set_next_state(key, ChildFate::Down);
        }
        self.decide_deferred(now);
    }

    /// Advances the group until it has to wait.
    pub(super) fn advance_group(&mut self, now: Instant) {
        while let Some(group) = &mut self.group {
            if group.current.is_some() {
                return;
            }

            // No member starts before all have stopped.
            if let Some(key) = group.stopping.pop() {
                if self.stop_member(now, key) {
                    return;
                }
                continue;
            }

            if let Some(ticket) = group.request.take() {
                self.reply(ticket, AdminReply::Done);
                continue;
            }

            let Some(&key) = group.starting.front() else {
                self.group_done(now);
                return;
            };
            let cause = group.cause;
            if cause.is_none() && is_waiting(&self.children, key) {
                // The children before this one are up. Those after it also wait.
                group.cause = Some(key);
                continue;
            }

            // The group starts after the back-off of its failed child.
            if cause.is_some_and(|cause| is_waiting(&self.children, cause)) {
                if self.phase == Phase::Booting {
                    self.finish_boot(now);
                }
                self.decide_deferred(now);
                return;
            }

            // A member that is not down, or no longer listed, is skipped.
            group.starting.pop_front();
            if self.children.get(&key).is_some_and(|child| child.state == State::Down) {
                self.make_current(key);
                let cause = if cause.is_none() { StartCause::Boot } else { StartCause::Group };
                self.start(now, key, cause);
                // The result of the start continues the group.
                return;
            }
        }
    }

    /// Stops a member of the group. Returns `false` if the member is already down.
    fn stop_member(&mut self, now: Instant, key: ChildKey) -> bool {
        let Some(child) = self.children.get_mut(&key) else { return false };
        match child.state {
            State::Down => {
                if !child.may_start() && !child.is_given_up {
                    // The child is temporary, and has had its only start.
                    self.remove(key);
                }
                false
            }
            State::Waiting => {
                child.become_down(key, &mut self.timers, &mut self.live);
                false
            }
            State::Starting { .. } | State::Up { .. } => {
                // The child was terminated and restarted while the group was active.
                if child.policy.restart != Restart::Temporary {
                    self.add_start(key);
                }
                self.make_current(key);
                self.stop(now, key);
                true
            }
            State::Aborting { .. } | State::Stopping { .. } => {
                child.clear_hang();
                self.make_current(key);
                true
            }
        }
    }

    fn make_current(&mut self, key: ChildKey) {
        let group = self.group.as_mut().expect("only an active group starts and stops members");
        group.current = Some(key);
    }

    /// Advances the group if it was waiting for this child, which is now up or down.
    pub(super) fn group_member_done(&mut self, now: Instant, key: ChildKey) {
        if let Some(group) = &mut self.group
            && group.current == Some(key)
        {
            group.current = None;
            self.advance_group(now);
        }
    }

    fn group_done(&mut self, now: Instant) {
        self.group = None;
        if self.phase == Phase::Booting {
            self.finish_boot(now);
        }
        self.decide_deferred(now);
    }

    /// Handles the stored exits, unless a group is stopping or starting children.
    fn decide_deferred(&mut self, now: Instant) {
        while self.phase == Phase::Running && self.is_group_idle() {
            let Some(DeferredExit { key, incarnation, reason }) = self.deferred.pop_front() else {
                return;
            };

            // The exit is outdated if the child has started again, or is about to.
            let is_down = self.children.get(&key).is_some_and(|child| {
                child.incarnation == incarnation && child.state == State::Down
            });
            if is_down && !self.will_start(key) {
                self.decide(now, key, reason);
            }
        }
    }
}

/// The shutdown.
impl<P: Clone + Debug> SupervisorMachine<P> {
    /// Begins the shutdown: stops all children, then orders [`Output::Finish`].
    pub(super) fn end(&mut self, now: Instant, reason: ExitReason) {
        if matches!(self.phase, Phase::Ending(_) | Phase::Ended) {
            return;
        }

        self.phase = Phase::Ending(reason);
        self.outputs.push_back(Output::Ending);

        // No child starts from now on.
        if let Some(ticket) = self.group.take().and_then(|group| group.request) {
            self.refuse(ticket, AdminError::ShuttingDown);
        }
        self.deferred.clear();
        while let Some((ticket, _)) = self.held.pop_front() {
            self.refuse(ticket, AdminError::ShuttingDown);
        }
        self.cancel_waits();

        if self.dynamic {
            self.begin_dynamic_shutdown(now);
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
        if self.dynamic {
            self.stop_newest(now);
        } else if self.stop_last(now) {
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
        // No child is waiting, because the begin of the shutdown has cancelled all restarts.
        while let Some((_, &key)) = self.order.last_key_value() {
            if self.listed_child(key).is_live() {
                self.stop(now, key);
                return true;
            }
            self.order.pop_last();
        }
        false
    }
}

fn is_waiting<P>(children: &BTreeMap<ChildKey, Child<P>>, key: ChildKey) -> bool {
    children.get(&key).is_some_and(|child| child.state == State::Waiting)
}
