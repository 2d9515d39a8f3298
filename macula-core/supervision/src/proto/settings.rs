//! Settings of a supervisor from the code and from the configuration.

use std::sync::Arc;

use crate::overrides::Overrides;
use crate::path::{ChildId, Path};
use crate::policy::{Backoff, ChildKind, ChildPolicy, Intensity, SupervisorFlags};

/// Position of a supervisor in a tree, with the settings that no [`Spec`](super::Spec) has.
#[derive(Debug)]
pub(crate) struct SupervisorSettings<P> {
    pub(crate) path: Path,
    pub(crate) overrides: Arc<Overrides>,
    /// Flags from the code.
    pub(crate) flags: SupervisorFlags,
    /// Back-off from the code, if the intensity applies to each child alone.
    pub(crate) child_backoff: Option<Backoff>,
    /// Returns the intensity that the code gives a child.
    pub(crate) intensity_of: fn(&P) -> Option<Intensity>,
    pub(crate) give_up: GiveUpAction,
    /// Returns `true` if a failed first start of a child is retried.
    pub(crate) retries_first_start: fn(&P) -> bool,
}

/// Action of a supervisor for a child that has exceeded its own intensity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GiveUpAction {
    /// The child stays down. A dynamic supervisor removes it.
    Release,
    /// The child stays down and listed.
    Keep,
    /// The supervisor ends, as at its own intensity.
    Escalate,
}

impl<P> SupervisorSettings<P> {
    /// Returns the settings of a root without overrides.
    pub(crate) fn new(flags: SupervisorFlags) -> Self {
        Self {
            path: Path::root(),
            overrides: Arc::default(),
            flags,
            child_backoff: None,
            intensity_of: |_| None,
            give_up: GiveUpAction::Release,
            retries_first_start: |_| false,
        }
    }

    pub(super) fn flags_with(&self, overrides: &Overrides) -> SupervisorFlags {
        overrides.get(&self.path).apply_flags(self.flags)
    }

    pub(super) fn child_backoff_in_effect(&self) -> Option<Backoff> {
        let policy = ChildPolicy { backoff: self.child_backoff?, ..ChildPolicy::supervisor() };
        let backoff = self.overrides.apply(&self.path, policy).backoff;
        if backoff.is_none() { None } else { Some(backoff) }
    }

    /// Returns the intensity after which a worker is given up.
    pub(super) fn intensity_with(
        &self,
        overrides: &Overrides,
        id: Option<&ChildId>,
        policy: ChildPolicy,
        declared: Option<Intensity>,
    ) -> Option<Intensity> {
        let Some(id) = id else { return declared };
        if overrides.is_empty() || policy.kind == ChildKind::Supervisor {
            return declared;
        }
        overrides.worker_intensity(&self.path.join(id), declared)
    }

    /// Returns the policy of a child. A child that the supervisor numbers has no overrides.
    pub(super) fn policy_with(
        &self,
        overrides: &Overrides,
        id: Option<&ChildId>,
        declared: ChildPolicy,
    ) -> ChildPolicy {
        match id {
            Some(id) if !overrides.is_empty() => overrides.apply(&self.path.join(id), declared),
            _ => declared,
        }
    }
}
