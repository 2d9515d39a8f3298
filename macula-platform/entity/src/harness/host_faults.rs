//! Lasting faults of single hosts: of their way to the database, and of their program.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::supervision::Backoff;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::{
    EntityAddress, EntityBehavior, EntityInstance, EntityStore, EntityStoreError, Error, RowPage,
    StoreCommit, StoreFuture,
};

pub const ALL_OPERATIONS: &str = "id acquire get range commit";

#[derive(Debug, Default)]
pub struct HostFaults {
    /// Operations of the store that fail.
    pub failing: &'static str,
    /// Time that each operation takes.
    pub delay: Duration,
    /// Prefix of the ids whose states the program cannot decode.
    pub undecodable: Option<&'static str>,
}

#[derive(Debug)]
pub struct WithFaults<T>(pub T, pub Arc<Mutex<HostFaults>>);

impl<S> WithFaults<S> {
    fn run<'a, T: 'a>(&self, name: &'a str, operation: StoreFuture<'a, T>) -> StoreFuture<'a, T> {
        let HostFaults { failing, delay, .. } = *self.1.lock();
        Box::pin(async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            if failing.contains(name) {
                return Err(EntityStoreError::Failed(format!("{name} is refused")));
            }
            operation.await
        })
    }
}

impl<S: EntityStore> EntityStore for WithFaults<Arc<S>> {
    fn id(&self) -> StoreFuture<'_, String> {
        self.run("id", self.0.id())
    }

    fn acquire(&self, fences: Vec<String>) -> StoreFuture<'_, u64> {
        self.run("acquire", self.0.acquire(fences))
    }

    fn get(&self, key: String) -> StoreFuture<'_, Option<Bytes>> {
        self.run("get", self.0.get(key))
    }

    fn range(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        self.run("range", self.0.range(from, to, max))
    }

    fn range_rev(&self, from: String, to: String, max: usize) -> StoreFuture<'_, RowPage> {
        self.run("range", self.0.range_rev(from, to, max))
    }

    fn takes_wide_commits(&self) -> bool {
        self.0.takes_wide_commits()
    }

    fn commit(&self, commit: StoreCommit) -> StoreFuture<'_, ()> {
        self.run("commit", self.0.commit(commit))
    }
}

impl EntityBehavior for WithFaults<Box<dyn EntityBehavior>> {
    fn backoff(&self) -> Backoff {
        self.0.backoff()
    }

    fn label_names(&self) -> std::collections::BTreeSet<String> {
        self.0.label_names()
    }

    fn state_labels(&self, of: &EntityAddress, state: &[u8]) -> Result<crate::StateLabels, Error> {
        self.0.state_labels(of, state)
    }

    fn label_versions(&self) -> std::collections::BTreeMap<String, String> {
        self.0.label_versions()
    }

    fn projections(&self) -> Vec<crate::Projection> {
        self.0.projections()
    }

    fn instantiate(&self) -> Box<dyn EntityInstance> {
        self.0.instantiate()
    }

    fn check_state(&self, address: &EntityAddress, state: Bytes) -> Result<(), Error> {
        if address.id().starts_with("panic") {
            std::panic::resume_unwind(Box::new("as requested"));
        }
        if self.1.lock().undecodable.is_some_and(|prefix| address.id().starts_with(prefix)) {
            return Err(Error::Undecodable(format!("{address} lacks a field")));
        }
        self.0.check_state(address, state)
    }
}
