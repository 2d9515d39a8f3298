//! A kind that this node hosts: its handlers, and the checks that they can read its stored states.

pub(crate) mod sample;
pub(crate) mod trials;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use macula_core::supervision::{Availability, SupervisorHandle};
use macula_platform_store::kv::command::Revision;
use metrics::{Counter, Histogram};
use parking_lot::Mutex;

use crate::address::EntityAddress;
use crate::config::KindOptions;
use crate::error::Error;
use crate::metrics::{HANDLER_DURATION, REQUESTS};
use crate::turn::EntityBehavior;
use trials::StateTrials;

/// Results of a host's checks of the labels of one kind.
#[derive(Debug, Default)]
pub(crate) struct LabelProgress {
    /// Revision of the last assignment before the last complete check.
    pub(crate) checked: Revision,
    /// Revision of the complete labels with which the program was last compared.
    pub(crate) compared: Revision,
    /// Names of those labels that the program derives differently, or not at all.
    pub(crate) changed: BTreeSet<String>,
    /// Reason why the current check fails again and again.
    pub(crate) problem: Option<String>,
}

/// Kind that this node hosts.
#[derive(Debug)]
pub(crate) struct KindRuntime {
    pub(crate) options: KindOptions,
    pub(crate) behavior: Arc<dyn EntityBehavior>,
    pub(crate) labels: Arc<Mutex<LabelProgress>>,
    pub(crate) supervisor: SupervisorHandle,
    pub(crate) succeeded: Counter,
    pub(crate) failed: Counter,
    pub(crate) duration: Histogram,
    /// False if these handles record nothing.
    pub(crate) has_series: bool,
    trials: Arc<StateTrials>,
}

impl KindRuntime {
    pub(crate) fn new(
        kind: &str,
        options: KindOptions,
        behavior: Arc<dyn EntityBehavior>,
        supervisor: SupervisorHandle,
        trials: Arc<StateTrials>,
    ) -> Self {
        let counter =
            |outcome| metrics::counter!(REQUESTS, "kind" => kind.to_owned(), "outcome" => outcome);
        let duration = metrics::histogram!(HANDLER_DURATION, "kind" => kind.to_owned());
        Self {
            options,
            behavior,
            labels: Arc::default(),
            supervisor,
            trials,
            succeeded: counter("ok"),
            failed: counter("failed"),
            duration,
            has_series: true,
        }
    }

    /// Returns the kind without its handles of metrics, which would keep their series from ending.
    pub(crate) fn without_series(&self) -> Self {
        Self {
            options: self.options,
            behavior: Arc::clone(&self.behavior),
            labels: Arc::clone(&self.labels),
            supervisor: self.supervisor.clone(),
            trials: Arc::clone(&self.trials),
            succeeded: Counter::noop(),
            failed: Counter::noop(),
            duration: Histogram::noop(),
            has_series: false,
        }
    }

    /// Returns true if nothing can start the supervisor of the kind again.
    pub(crate) fn is_removed(&self) -> bool {
        matches!(self.supervisor.presence(), Availability::Gone)
    }

    /// Fails if a stored state is set aside. Call this before the program reads the state.
    pub(crate) fn admit_state(
        &self,
        address: &EntityAddress,
        state: Option<&Bytes>,
    ) -> Result<(), Error> {
        state.map_or(Ok(()), |state| self.trials.admit(&*self.behavior, address, state))
    }

    /// Returns false once the supervisor of the kind has ended for good.
    pub(crate) fn has_supervisor(&self) -> bool {
        !matches!(self.supervisor.presence(), Availability::Down | Availability::Gone)
    }
}
