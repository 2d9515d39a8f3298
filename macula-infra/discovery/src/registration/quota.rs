//! Number of providers that a node may publish, shared by its names, its subscriptions and its program.
//!
//! Names and subscriptions are published in the background. The quota lets the call that adds one learn of the limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Number of providers that a node may still publish. Clones share the number.
#[derive(Debug, Clone)]
pub struct ProviderQuota(Arc<AtomicUsize>);

/// Right to publish one provider, until this is dropped.
#[derive(Debug)]
pub struct ProviderPermit(ProviderQuota);

impl Default for ProviderQuota {
    /// Returns a quota without a limit.
    fn default() -> Self {
        Self(Arc::new(AtomicUsize::new(usize::MAX)))
    }
}

impl ProviderQuota {
    /// Sets the limit, before any permit is taken. A 64th stays free for the node's own entries, which need no permit.
    pub fn set_max(&self, providers_max: usize) {
        self.0.store(providers_max - providers_max / 64, Ordering::Relaxed);
    }

    /// Returns a permit, or `None` at the limit.
    pub fn take(&self) -> Option<ProviderPermit> {
        let taken =
            self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |free| free.checked_sub(1));
        taken.is_ok().then(|| ProviderPermit(self.clone()))
    }
}

impl Drop for ProviderPermit {
    fn drop(&mut self) {
        self.0.0.fetch_add(1, Ordering::Relaxed);
    }
}
