//! Requests to a supervisor, with OTP's answers, and changes of its policies.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Instant;

use crate::error::AdminError;
use crate::exit::ExitReason;
use crate::overrides::{Overrides, PolicyValue, PolicyValues};
use crate::path::{ChildId, Path, PathInternals as _};
use crate::policy::{AutoShutdown, ChildPolicy, Intensity, Restart, SupervisorFlags};

use super::child::{Child, OwnStop, StartCause, State};
use super::settings::{ChildWork, SupervisorSettings};
use super::timer::ChildDeadline;
use super::{
    AdminReply, AdminRequestId, ChildCounts, ChildFate, ChildKey, ChildState, HELD_MAX,
    LifecycleChange, Phase, Request, Spec, SupervisorMachine, Target,
};

impl<P: Clone + Debug> SupervisorMachine<P> {
    pub(super) fn request(&mut self, now: Instant, ticket: AdminRequestId, request: Request<P>) {
        if !self.holds(&request) {
            if let Err(error) = self.serve(now, ticket, request) {
                self.refuse(ticket, error);
            }
        } else if self.held.len() < HELD_MAX {
            self.held.push_back((ticket, request));
        } else {
            self.refuse(ticket, AdminError::Busy);
        }
    }

    /// Returns `true` if a request waits for the end of the first start. The children of a dynamic supervisor have no
    /// order, so a new one does not wait.
    pub(crate) const fn holds(&self, request: &Request<P>) -> bool {
        match request {
            Request::Which | Request::WhichOne(_) | Request::Count => false,
            Request::Start(_) if self.dynamic => matches!(self.phase, Phase::NotStarted),
            _ => matches!(self.phase, Phase::NotStarted | Phase::Booting),
        }
    }

    /// Handles a request that does not wait for the first start.
    fn serve(
        &mut self,
        now: Instant,
        ticket: AdminRequestId,
        request: Request<P>,
    ) -> Result<(), AdminError> {
        match request {
            Request::Which => {
                let children = self.listed().map(|(key, child)| child.info(now, key)).collect();
                self.reply(ticket, AdminReply::Children(children));
            }
            Request::WhichOne(target) => {
                let (key, child) = self.find(&target)?;
                let info = Box::new(child.info(now, key));
                self.reply(ticket, AdminReply::Child(info));
            }
            Request::Count => {
                let counts = self.counts();
                self.reply(ticket, AdminReply::Counts(counts));
            }
            // All further requests change the supervisor.
            _ if matches!(self.phase, Phase::Ending(_) | Phase::Ended) => {
                return Err(AdminError::ShuttingDown);
            }
            Request::Start(spec) => {
                // A dynamic supervisor refuses `Restart` and `Delete`, so a new child replaces one
                // that was given up. The check comes first, so that an invalid spec removes
                // nothing.
                if self.dynamic
                    && let Some(id) = &spec.id
                    && let Some(key) = self.key_of(id)
                    && let Some(child) = self.children.get(&key)
                    && child.is_given_up
                    && !child.is_live()
                {
                    self.check_policy(&spec, self.flags.auto_shutdown)?;
                    self.remove(key);
                }

                let key = self.add_child(spec)?;
                self.start(now, key, StartCause::Admin { ticket, fresh: true });
            }
            Request::Terminate(Target::Key(key)) if self.dynamic && self.is_gone(key) => {
                self.reply(ticket, AdminReply::Done);
            }
            Request::Terminate(target) => {
                let (key, _) = self.find(&target)?;
                self.terminate(now, ticket, key);
            }
            Request::Restart(target) => {
                let key = self.find_down(&target)?;
                self.start(now, key, StartCause::Admin { ticket, fresh: false });
            }
            Request::Delete(target) => {
                let key = self.find_down(&target)?;
                self.remove(key);
                self.reply(ticket, AdminReply::Done);
            }
            Request::Retry(target) => {
                let (key, _) = self.find(&target)?;
                self.retry(now, key);
                self.reply(ticket, AdminReply::Done);
            }
            Request::RestartRunning(target) => {
                let (key, _) = self.find(&target)?;
                self.restart_running(now, ticket, key)?;
            }
            Request::Reconfigure { flags, specs } => {
                self.reconfigure(now, flags, specs)?;
                self.reply(ticket, AdminReply::Done);
            }
        }
        Ok(())
    }

    fn counts(&self) -> ChildCounts {
        let mut counts = ChildCounts::default();
        for child in self.children.values() {
            counts.add(child.policy.kind, child.is_up());
        }
        counts
    }

    /// Returns the children in start order, or for a dynamic supervisor in the order of their
    /// addition.
    fn listed(&self) -> impl Iterator<Item = (ChildKey, &Child<P>)> {
        // At most one of the two has items, because `order` is empty in a dynamic supervisor.
        let ordered = self.order.values().filter_map(|&key| Some((key, self.children.get(&key)?)));
        let dynamic = self.dynamic.then(|| self.children.iter().map(|(&key, child)| (key, child)));
        ordered.chain(dynamic.into_iter().flatten())
    }

    /// Returns the key of the child with this id.
    pub(super) fn key_of(&self, id: &ChildId) -> Option<ChildKey> {
        if let Some(&key) = self.ids.get(id) {
            return Some(key);
        }

        // A numbered child is not in `ids`. Its number is the offset of its key.
        let key = ChildKey(self.key_base.checked_add(id.number()?)?);
        let child = self.children.get(&key)?;
        (child.id == *id).then_some(key)
    }

    fn find(&self, target: &Target) -> Result<(ChildKey, &Child<P>), AdminError> {
        let key = match target {
            Target::Id(id) => {
                self.key_of(id).ok_or_else(|| AdminError::NotFound(id.to_string()))?
            }
            Target::Key(key) => *key,
        };
        let not_found = || AdminError::NotFound(format!("with key {}", key.0));
        Ok((key, self.children.get(&key).ok_or_else(not_found)?))
    }

    /// Returns `true` if a child had this key and is no longer listed. OTP also reports success
    /// when it is requested to terminate a dead process.
    fn is_gone(&self, key: ChildKey) -> bool {
        (self.key_base..self.key_base + self.next_key).contains(&key.0)
            && !self.children.contains_key(&key)
    }

    /// Returns the key of a child that is listed and down, and not about to be started.
    fn find_down(&self, target: &Target) -> Result<ChildKey, AdminError> {
        if self.dynamic {
            return Err(AdminError::Dynamic);
        }

        let (key, child) = self.find(target)?;
        if child.state == State::Down && child.payload.is_none() {
            // A temporary child has one incarnation, and leaves the list as soon as its end is
            // decided.
            return Err(AdminError::NotFound(child.id.to_string()));
        }

        match child.shown_state() {
            ChildState::Down if !self.will_start(key) => Ok(key),
            ChildState::Down | ChildState::Starting | ChildState::Restarting => {
                Err(AdminError::Restarting(child.id.clone()))
            }
            ChildState::Running | ChildState::Stopping => {
                Err(AdminError::Running(child.id.clone()))
            }
        }
    }

    /// Returns the policy of a new child with its overrides, if it is valid.
    fn check_policy(
        &self,
        spec: &Spec<P>,
        auto_shutdown: AutoShutdown,
    ) -> Result<ChildPolicy, AdminError> {
        let settings = &self.settings;
        let policy = settings.policy_with(
            &settings.overrides,
            spec.id.as_ref(),
            spec.policy,
            &self.work_of(spec),
        );
        policy.check(auto_shutdown)?;

        let declared = (settings.intensity_of)(&spec.payload);
        let intensity =
            settings.intensity_with(&settings.overrides, spec.id.as_ref(), policy, declared);
        if let Some(intensity) = intensity {
            intensity.check()?;
        }
        Ok(policy)
    }

    /// Returns the kind of work of a new child. A numbered child has no overrides, so its kind does not matter.
    fn work_of(&self, spec: &Spec<P>) -> ChildWork {
        if spec.id.is_some() { (self.settings.work_of)(&spec.payload) } else { ChildWork::Other }
    }

    /// Checks a spec and puts it at the end of the list, down.
    pub(super) fn add_child(&mut self, spec: Spec<P>) -> Result<ChildKey, AdminError> {
        let declared = spec.policy;
        let policy = self.check_policy(&spec, self.flags.auto_shutdown)?;

        if let Some(id) = &spec.id
            && let Some(child) = self.key_of(id).and_then(|key| self.children.get(&key))
        {
            return Err(match child.state {
                _ if self.phase == Phase::NotStarted => AdminError::DuplicateId(id.clone()),
                State::Down | State::Waiting => AdminError::AlreadyPresent(id.clone()),
                State::Starting { .. }
                | State::Aborting { .. }
                | State::Up { .. }
                | State::Stopping { .. } => AdminError::AlreadyStarted(id.clone()),
            });
        }

        if self.children.len() >= self.children_max {
            return Err(AdminError::ChildrenMax(self.children_max));
        }

        let mut number = self.next_key;
        let named = spec.id.clone();
        let id = match &named {
            Some(id) => id.clone(),
            None if self.dynamic => loop {
                // A child that came with such an id may have taken it.
                let id = ChildId::numbered(number);
                if !self.ids.contains_key(&id) {
                    break id;
                }
                number += 1;
            },
            None => return Err(AdminError::MissingId),
        };
        self.next_key = number + 1;
        let key = ChildKey(self.key_base + number);

        if !self.dynamic {
            self.order.insert(number, key);
        }
        if let Some(id) = named {
            self.ids.insert(id, key);
        }

        let work = self.work_of(&spec);
        let inherited =
            self.settings.inherited_backoff(&self.settings.overrides, spec.id.as_ref(), declared);
        let mut child = Child::new(id, number, spec);
        child.work = work;
        child.inherited_backoff = inherited.map(Box::new);
        child.set_policy(declared, policy);
        self.children.insert(key, child);
        Ok(key)
    }

    /// Replaces the flags and the specs. Nothing changes unless all of them are valid.
    fn reconfigure(
        &mut self,
        now: Instant,
        declared: SupervisorFlags,
        specs: Vec<Spec<P>>,
    ) -> Result<(), AdminError> {
        let flags = self.settings.overrides.get(&self.settings.path).apply_flags(declared);
        flags.check(self.dynamic)?;
        if self.dynamic && !specs.is_empty() {
            return Err(AdminError::Dynamic);
        }

        let mut seen = std::collections::BTreeSet::new();
        for spec in &specs {
            let id = spec.id.clone().ok_or(AdminError::MissingId)?;
            self.check_policy(spec, flags.auto_shutdown)?;
            if !seen.insert(id.clone()) {
                return Err(AdminError::DuplicateId(id));
            }
        }
        for child in self.children.values().filter(|child| !seen.contains(&child.id)) {
            child.policy.check(flags.auto_shutdown)?;
        }

        self.flags = flags;
        self.settings.flags = declared;

        // Children that the new list omits stay, and come first in the start order.
        let mut ranked: Vec<ChildKey> = self
            .order
            .values()
            .copied()
            .filter(|key| self.children.get(key).is_some_and(|child| !seen.contains(&child.id)))
            .collect();
        for spec in specs {
            let listed = spec.id.as_ref().and_then(|id| self.key_of(id));
            let key = match listed {
                Some(key) => {
                    let work = self.work_of(&spec);
                    let child = self.children.get_mut(&key).expect("the child is listed");
                    child.work = work;
                    child.payload = Some(spec.payload);
                    self.set_policy(now, key, spec.policy);
                    key
                }
                None => self.add_child(spec)?,
            };
            ranked.push(key);
        }

        self.rank(ranked);
        Ok(())
    }

    /// Gives the listed children a new start order.
    fn rank(&mut self, keys: Vec<ChildKey>) {
        if self.dynamic {
            return;
        }

        self.order.clear();
        for key in keys {
            let rank = self.next_key;
            self.next_key += 1;
            self.children.get_mut(&key).expect("the child is listed").rank = rank;
            self.order.insert(rank, key);
        }
    }
}

/// Stops and restarts of one child on request.
impl<P: Clone + Debug> SupervisorMachine<P> {
    /// Stops a child on request, and replies when it is down.
    fn terminate(&mut self, now: Instant, ticket: AdminRequestId, key: ChildKey) {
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
    fn restart_running(
        &mut self,
        now: Instant,
        ticket: AdminRequestId,
        key: ChildKey,
    ) -> Result<(), AdminError> {
        let is_due = self.will_start(key);
        let forms_group = self.is_group_idle() && !self.restarts_alone();
        let Some(child) = self.children.get_mut(&key) else { return Ok(()) };
        if child.policy.restart == Restart::Temporary {
            return Err(AdminError::Temporary(child.id.clone()));
        }

        match child.state {
            State::Up { .. } if forms_group => self.form_requested_group(now, ticket, key),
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

    /// Returns `true` if the supervisor would accept a requested restart of `target`, and stop the child `other` for it.
    pub(crate) fn restart_stops(&self, target: &Target, other: &ChildId) -> bool {
        let Ok((key, child)) = self.find(target) else { return false };
        let Some(other) = self.key_of(other) else { return false };
        if !child.is_up() || child.policy.restart == Restart::Temporary {
            return false;
        }
        key == other || (!self.restarts_alone() && self.members_of(key).contains(&other))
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

/// Policies in effect: those of the code with the overrides of the configuration, which can change
/// at any time.
impl<P: Clone + Debug> SupervisorMachine<P> {
    /// Returns the flags in effect.
    pub(crate) const fn flags(&self) -> SupervisorFlags {
        self.flags
    }

    /// Checks that other overrides can apply to the supervisor and its children while they run.
    pub(crate) fn check_overrides(&self, overrides: &Overrides) -> Result<(), AdminError> {
        let refused = |path, reason| AdminError::Policy { path, reason: Box::new(reason) };
        let flags = self.settings.flags_with(overrides);
        flags
            .check(self.dynamic)
            .map_err(|error| refused(self.settings.path.clone(), error.into()))?;

        for child in self.children.values() {
            let policy = self.settings.policy_with(
                overrides,
                self.own_id(child),
                child.declared(),
                &child.work,
            );
            let refused = |reason| refused(self.settings.path.join(&child.id), reason);
            policy.check(flags.auto_shutdown).map_err(|error| refused(error.into()))?;
            if let Some(intensity) = self.intensity_with(overrides, child) {
                intensity.check().map_err(|error| refused(error.into()))?;
            }

            // The supervisor has dropped the spec of a temporary child, and keeps those of others for its own restart.
            let was_temporary = child.policy.restart == Restart::Temporary;
            let is_temporary = policy.restart == Restart::Temporary;
            if is_temporary != was_temporary {
                let reason = "`restart` cannot change to or from \"temporary\" while the child is listed: restart the program";
                return Err(refused(AdminError::Refused(reason)));
            }
        }
        Ok(())
    }

    /// Applies overrides that have passed [`check_overrides`](Self::check_overrides). No child is restarted.
    pub(crate) fn set_overrides(&mut self, now: Instant, overrides: Arc<Overrides>) {
        self.flags = self.settings.flags_with(&overrides);
        self.settings.overrides = overrides;
        self.child_backoff = self.settings.child_backoff_in_effect();

        // Only named children can have overrides.
        for key in self.ids.values().copied().collect::<Vec<_>>() {
            let declared = self.listed_child(key).declared();
            self.set_policy(now, key, declared);
        }
    }

    /// Gives a listed child a policy from the code, with its overrides.
    fn set_policy(&mut self, now: Instant, key: ChildKey, declared: ChildPolicy) {
        let Some(child) = self.children.get(&key) else { return };
        let id = self.own_id(child);
        let policy = self.settings.policy_with(&self.settings.overrides, id, declared, &child.work);
        let inherited = self.settings.inherited_backoff(&self.settings.overrides, id, declared);

        let Some(child) = self.children.get_mut(&key) else { return };
        child.inherited_backoff = inherited.map(Box::new);
        let has_other_bound = child.policy.liveness != policy.liveness;
        child.set_policy(declared, policy);

        // The timer of a running child is its next probe, unless the child was killed.
        let is_killed = child.hung.is_some() || child.own_stop == Some(OwnStop::Killed);
        if has_other_bound && child.is_up() && !is_killed {
            self.timers.clear(key, child);
            self.schedule_probe(now, key);
        }
    }

    /// Forgets the failures of all children, and starts those that wait for the supervisor's back-off.
    ///
    /// A child with a back-off of its own still waits, and restarts still count for a child's own intensity.
    pub(crate) fn end_backoffs(&mut self, now: Instant) {
        let mut windows = std::mem::take(&mut self.child_restart_windows);
        windows.retain(|key, _| {
            self.children.get(key).is_some_and(|child| self.intensity_of(child).is_some())
        });
        self.child_restart_windows = windows;

        for (key, child) in &mut self.children {
            child.failures = None;
            let is_delayed = matches!(child.timer, Some((_, ChildDeadline::Retry)));
            if is_delayed && child.policy.backoff.is_none() {
                self.timers.set(*key, child, now, ChildDeadline::Retry);
            }
        }
    }

    /// Returns true if a path or a pattern fits a child.
    pub(crate) fn lists(&self, pattern: &Path) -> bool {
        self.ids.keys().any(|id| pattern.matches(&self.settings.path.join(id)))
    }

    /// Returns the id of a child, unless the supervisor has numbered the child.
    fn own_id<'a>(&self, child: &'a Child<P>) -> Option<&'a ChildId> {
        self.ids.contains_key(&child.id).then_some(&child.id)
    }

    fn declared_intensity(&self, child: &Child<P>) -> Option<Intensity> {
        child.payload.as_ref().and_then(self.settings.intensity_of)
    }

    /// Returns the intensity after which a worker is given up.
    pub(super) fn intensity_of(&self, child: &Child<P>) -> Option<Intensity> {
        self.intensity_with(&self.settings.overrides, child)
    }

    fn intensity_with(&self, overrides: &Overrides, child: &Child<P>) -> Option<Intensity> {
        let declared = self.declared_intensity(child);
        self.settings.intensity_with(overrides, self.own_id(child), child.policy, declared)
    }

    /// Returns the flags in effect, with their sources.
    pub(crate) fn flag_values(&self) -> Vec<PolicyValue> {
        let SupervisorSettings { path, overrides, flags, .. } = &self.settings;
        PolicyValues::new(overrides, Some(path)).flags(self.flags, *flags).into_vec()
    }

    /// Returns the policy in effect for a child, with the values of this supervisor that apply to the child.
    pub(crate) fn child_values(&self, id: &ChildId) -> Option<[Vec<PolicyValue>; 2]> {
        let child = self.children.get(&self.key_of(id)?)?;
        Some(self.values_of(child, self.own_id(child)))
    }

    /// Returns the [values](Self::child_values) that an actor with the default mailbox would have as a child.
    pub(crate) fn unlisted_values(
        &self,
        id: &ChildId,
        declared: ChildPolicy,
    ) -> [Vec<PolicyValue>; 2] {
        let settings = &self.settings;
        let mut child = Child::without_spec(id.clone(), declared);
        child.work = ChildWork::Messages(Box::default());
        child.inherited_backoff =
            settings.inherited_backoff(&settings.overrides, Some(id), declared).map(Box::new);

        let policy = settings.policy_with(&settings.overrides, Some(id), declared, &child.work);
        child.set_policy(declared, policy);
        self.values_of(&child, Some(id))
    }

    /// Returns the [values](Self::child_values) of a child. Only one with an id of its own has overrides.
    fn values_of(&self, child: &Child<P>, own_id: Option<&ChildId>) -> [Vec<PolicyValue>; 2] {
        let SupervisorSettings { path, overrides, flags, child_backoff, .. } = &self.settings;
        let child_path = own_id.map(|id| path.join(id));

        let declared = child.declared();
        let supervisor_backoff = child_backoff.unwrap_or_default();
        let has_own_backoff = !child.policy.backoff.is_none();
        let changes_inherited = child.inherited_backoff.is_some();

        let mut own = PolicyValues::new(overrides, child_path.as_ref());
        own = own.policy(child.policy, declared, &child.work);
        own = if has_own_backoff && changes_inherited {
            own.backoff(child.policy.backoff, supervisor_backoff, Some(path))
        } else {
            own.backoff(child.policy.backoff, declared.backoff, None)
        };
        if let ChildWork::Messages(mailbox) = &child.work {
            own = own.mailbox(**mailbox);
        }

        let declared_intensity = self.declared_intensity(child);
        let intensity =
            self.settings.intensity_with(overrides, own_id, child.policy, declared_intensity);
        if let Some(intensity) = intensity {
            let own = own.intensity(intensity, declared_intensity, path);
            return [own.into_vec(), Vec::new()];
        }

        let flags = PolicyValues::new(overrides, Some(path)).flags(self.flags, *flags);
        let mut inherited = flags.with_prefix("supervisor.");
        if !has_own_backoff && self.child_backoff.is_some() {
            let section = if changes_inherited { child_path.as_ref() } else { None };
            let backoff = PolicyValues::new(overrides, section).backoff(
                child.backoff(self.child_backoff),
                supervisor_backoff,
                Some(path),
            );
            inherited.extend(backoff.with_prefix("supervisor."));
        }
        [own.into_vec(), inherited]
    }
}
