//! Policies in effect: those of the code with the overrides of the configuration, which can change at any time.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Instant;

use crate::error::AdminError;
use crate::overrides::{Overrides, PolicyValue, PolicyValues};
use crate::path::{ChildId, Path};
use crate::policy::{ChildPolicy, Intensity, Restart, SupervisorFlags};

use super::child::Child;
use super::settings::SupervisorSettings;
use super::{ChildKey, SupervisorMachine};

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
            let policy = self.settings.policy_with(overrides, self.own_id(child), child.declared());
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
            if let Some(declared) = self.children.get(&key).map(Child::declared) {
                self.set_policy(now, key, declared);
            }
        }
    }

    /// Gives a listed child a policy from the code, with its overrides.
    pub(super) fn set_policy(&mut self, now: Instant, key: ChildKey, declared: ChildPolicy) {
        let id = self.children.get(&key).and_then(|child| self.own_id(child));
        let policy = self.settings.policy_with(&self.settings.overrides, id, declared);
        let Some(child) = self.children.get_mut(&key) else { return };
        let has_other_bound = child.policy.liveness != policy.liveness;
        child.set_policy(declared, policy);

        // The timer of a running child is its next probe, unless the child was killed for a hang.
        if has_other_bound && child.is_up() && child.hung.is_none() {
            self.timers.clear(key, child);
            self.schedule_probe(now, key);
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
        let SupervisorSettings { path, overrides, flags, child_backoff, .. } = &self.settings;
        let child_path = self.own_id(child).map(|id| path.join(id));

        let mut own = PolicyValues::new(overrides, child_path.as_ref())
            .policy(child.policy, child.declared());
        let mut inherited = PolicyValues::new(overrides, Some(path));
        if let Some(intensity) = self.intensity_of(child) {
            own = own.intensity(intensity, self.declared_intensity(child));
        } else {
            inherited = inherited.flags(self.flags, *flags);
            if child.policy.backoff.is_none()
                && let Some(backoff) = self.child_backoff
                && let Some(declared) = *child_backoff
            {
                inherited = inherited.backoff(backoff, declared);
            }
        }

        Some([own.into_vec(), inherited.with_prefix("supervisor.")])
    }
}
