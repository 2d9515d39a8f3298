//! Settings of a supervisor from the code and from the configuration.

use std::sync::Arc;

use crate::mailbox::Mailbox;
use crate::overrides::{BackoffOverride, Overrides};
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
    /// Returns `true` if the restart of a sibling never takes a child along.
    pub(crate) is_independent: fn(&P) -> bool,
    pub(crate) work_of: fn(&P) -> ChildWork,
}

/// Kind of work of a child, which decides the overrides that apply to the child.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ChildWork {
    /// An actor handles the messages of a mailbox, which has these values in the code.
    Messages(Box<Mailbox>),
    /// A task runs one function, which may wait forever.
    Task,
    /// The child is a supervisor or a worker of a pool.
    Other,
}

impl ChildWork {
    /// Returns `true` for a task, and for a worker of a pool.
    pub(crate) fn runs_function(&self, kind: ChildKind) -> bool {
        kind == ChildKind::Worker && !matches!(self, Self::Messages(_))
    }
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
            is_independent: |_| false,
            work_of: |_| ChildWork::Other,
        }
    }

    pub(super) fn flags_with(&self, overrides: &Overrides) -> SupervisorFlags {
        overrides.get(&self.path).apply_flags(self.flags)
    }

    pub(super) fn child_backoff_in_effect(&self) -> Option<Backoff> {
        self.child_backoff_with(&self.overrides)
    }

    fn child_backoff_with(&self, overrides: &Overrides) -> Option<Backoff> {
        let policy = ChildPolicy { backoff: self.child_backoff?, ..ChildPolicy::supervisor() };
        let backoff = overrides.apply(&self.path, policy).backoff;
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
        overrides.worker_intensity(&self.path.join(id), declared, self.flags_with(overrides).period)
    }

    /// Returns the policy of a child. A child that the supervisor numbers has no overrides.
    pub(super) fn policy_with(
        &self,
        overrides: &Overrides,
        id: Option<&ChildId>,
        declared: ChildPolicy,
        work: &ChildWork,
    ) -> ChildPolicy {
        let Some(path) = self.overridden_path(overrides, id) else { return declared };
        let mut policy = overrides.apply(&path, declared);
        if *work == ChildWork::Task {
            policy.liveness = overrides.task_liveness(&path, declared.liveness);
        }
        if work.runs_function(declared.kind) {
            policy.shutdown = overrides.task_shutdown(&path, declared.shutdown);
        }

        // Only an `initial` gives the child a back-off of its own, which delays even the first restart.
        if !policy.backoff.is_none()
            && let Some(backoff) = self.inherited_backoff(overrides, id, declared)
        {
            policy.backoff = backoff;
        }
        policy
    }

    /// Returns the supervisor's back-off with the single values that the overrides of a child set.
    ///
    /// Returns `None` if the child has a whole back-off of its own. Also if the values leave no delay, because nothing
    /// else limits the restarts of the child.
    pub(super) fn inherited_backoff(
        &self,
        overrides: &Overrides,
        id: Option<&ChildId>,
        declared: ChildPolicy,
    ) -> Option<Backoff> {
        let path = self.overridden_path(overrides, id)?;
        let values = overrides.backoff_values(&path);
        if values == BackoffOverride::default() {
            return None;
        }

        let whole = overrides.get(&path).backoff.unwrap_or(declared.backoff);
        let inherited = values.inherit(self.child_backoff_with(overrides)?);
        (whole.is_none() && !inherited.is_none()).then_some(inherited)
    }

    /// Returns the path of a child that may have overrides.
    fn overridden_path(&self, overrides: &Overrides, id: Option<&ChildId>) -> Option<Path> {
        if overrides.is_empty() {
            return None;
        }
        id.map(|id| self.path.join(id))
    }
}
