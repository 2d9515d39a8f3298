//! Requests to a supervisor, with OTP's answers.

use std::fmt::Debug;
use std::time::Instant;

use crate::error::AdminError;
use crate::path::ChildId;
use crate::policy::{ChildPolicy, SupervisorFlags};

use super::child::{Child, StartCause, State};
use super::{
    AdminReply, AdminRequestId, ChildCounts, ChildKey, ChildState, HELD_MAX, Phase, Request, Spec,
    SupervisorMachine, Target,
};

impl<P: Clone + Debug> SupervisorMachine<P> {
    pub(super) fn request(&mut self, now: Instant, ticket: AdminRequestId, request: Request<P>) {
        match request {
            Request::Which => {
                let children = self.listed().map(|(key, child)| child.info(now, key)).collect();
                self.reply(ticket, AdminReply::Children(children));
            }
            Request::WhichOne(target) => match self.find(&target) {
                Ok((key, child)) => {
                    let info = Box::new(child.info(now, key));
                    self.reply(ticket, AdminReply::Child(info));
                }
                Err(error) => self.refuse(ticket, error),
            },
            Request::Count => {
                let mut counts = ChildCounts::default();
                for child in self.children.values() {
                    counts.add(child.policy.kind, child.is_up());
                }
                self.reply(ticket, AdminReply::Counts(counts));
            }
            change if self.holds(&change) => {
                if self.held.len() < HELD_MAX {
                    self.held.push_back((ticket, change));
                } else {
                    self.refuse(ticket, AdminError::Busy);
                }
            }
            _ if matches!(self.phase, Phase::Ending(_) | Phase::Ended) => {
                self.refuse(ticket, AdminError::ShuttingDown);
            }
            change => {
                if let Err(error) = self.change(now, ticket, change) {
                    self.refuse(ticket, error);
                }
            }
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

    fn change(
        &mut self,
        now: Instant,
        ticket: AdminRequestId,
        request: Request<P>,
    ) -> Result<(), AdminError> {
        match request {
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
                    self.check_policy(&spec)?;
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
            // `request` answers these.
            Request::Which | Request::WhichOne(_) | Request::Count => {}
        }
        Ok(())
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
    fn check_policy(&self, spec: &Spec<P>) -> Result<ChildPolicy, AdminError> {
        let settings = &self.settings;
        let policy = settings.policy_with(&settings.overrides, spec.id.as_ref(), spec.policy);
        policy.check(self.flags.auto_shutdown)?;

        let declared = (settings.intensity_of)(&spec.payload);
        let intensity =
            settings.intensity_with(&settings.overrides, spec.id.as_ref(), policy, declared);
        if let Some(intensity) = intensity {
            intensity.check()?;
        }
        Ok(policy)
    }

    /// Checks a spec and puts it at the end of the list, down.
    pub(super) fn add_child(&mut self, spec: Spec<P>) -> Result<ChildKey, AdminError> {
        let declared = spec.policy;
        let policy = self.check_policy(&spec)?;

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

        let mut child = Child::new(id, number, spec);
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
        let settings = &self.settings;
        let overrides = &settings.overrides;
        let flags = overrides.get(&settings.path).apply_flags(declared);
        flags.check(self.dynamic)?;
        if self.dynamic && !specs.is_empty() {
            return Err(AdminError::Dynamic);
        }

        let mut seen = std::collections::BTreeSet::new();
        for spec in &specs {
            let id = spec.id.clone().ok_or(AdminError::MissingId)?;
            settings.policy_with(overrides, Some(&id), spec.policy).check(flags.auto_shutdown)?;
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
                    if let Some(child) = self.children.get_mut(&key) {
                        child.payload = Some(spec.payload);
                    }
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

    /// Gives the children a new start order.
    fn rank(&mut self, keys: Vec<ChildKey>) {
        if self.dynamic {
            return;
        }

        self.order.clear();
        for key in keys {
            let rank = self.next_key;
            self.next_key += 1;
            if let Some(child) = self.children.get_mut(&key) {
                child.rank = rank;
                self.order.insert(rank, key);
            }
        }
    }
}
