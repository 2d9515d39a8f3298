//! Kinds that the node hosts.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_core::supervision::Backoff;

use crate::config::KindOptions;
use crate::limits::RETRY_BACKOFF;
use crate::rows::projection::ProjectionKeys;

/// All that the host knows about a kind.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KindSettings {
    pub(crate) options: KindOptions,
    /// Delays between the attempts of a message or a reminder.
    pub(crate) backoff: Backoff,
    pub(crate) has_labels: bool,
}

impl Default for KindSettings {
    fn default() -> Self {
        Self { options: KindOptions::default(), backoff: RETRY_BACKOFF, has_labels: false }
    }
}

#[derive(Debug, Default)]
pub(super) struct HostedKinds(BTreeMap<Arc<str>, HostedKind>);

#[derive(Debug, Default)]
struct HostedKind {
    settings: KindSettings,
    projections: Arc<[ProjectionKeys]>,
    /// Number of entities in memory.
    active: usize,
    is_sweeping: bool,
}

impl HostedKinds {
    /// Adds a kind, or replaces its settings.
    pub(super) fn insert(&mut self, kind: Arc<str>, settings: KindSettings) {
        self.0.entry(kind).or_default().settings = settings;
    }

    pub(super) fn set_projections(&mut self, kind: Arc<str>, projections: Arc<[ProjectionKeys]>) {
        self.0.entry(kind).or_default().projections = projections;
    }

    /// Returns the projections of a kind, if it has any.
    pub(super) fn projections(&self, kind: &str) -> Option<Arc<[ProjectionKeys]>> {
        self.0.get(kind).map(|hosted| &hosted.projections).filter(|all| !all.is_empty()).cloned()
    }

    pub(super) fn settings(&self, kind: &str) -> KindSettings {
        self.0.get(kind).map(|hosted| hosted.settings).unwrap_or_default()
    }

    pub(super) fn options(&self, kind: &str) -> KindOptions {
        self.settings(kind).options
    }

    /// Returns the number of a kind's entities in memory.
    pub(super) fn active(&self, kind: &str) -> usize {
        self.0.get(kind).map_or(0, |hosted| hosted.active)
    }

    pub(super) fn add_active(&mut self, kind: &str) {
        if let Some(hosted) = self.0.get_mut(kind) {
            hosted.active += 1;
        }
    }

    pub(super) fn remove_active(&mut self, kind: &str) {
        if let Some(hosted) = self.0.get_mut(kind) {
            hosted.active -= 1;
        }
    }

    pub(super) fn is_sweeping(&self, kind: &str) -> bool {
        self.0.get(kind).is_some_and(|hosted| hosted.is_sweeping)
    }

    pub(super) fn begin_sweep(&mut self, kind: &Arc<str>) {
        self.0.entry(Arc::clone(kind)).or_default().is_sweeping = true;
    }

    pub(super) fn end_sweep(&mut self, kind: Arc<str>) {
        self.0.entry(kind).or_default().is_sweeping = false;
    }
}
