//! Publication of this node's names in the directory, for as long as they are in use.
//!
//! `RegistrationSync` decides what to publish, and its actor does
//! so. Other components report served actors and subscriptions to [`RegisteredNames`].

mod actor;
mod announcer;
mod quota;

pub use actor::worker;
pub use announcer::RegistrationChange;
pub use quota::{ProviderPermit, ProviderQuota};

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use macula_core::network::NameStore;
use parking_lot::Mutex;
use tokio::sync::watch;

use announcer::Input;
use macula_infra_peers::actor_inbox::ActorSender;

/// Returns the current names.
type ServedNamesFn = Box<dyn Fn() -> BTreeSet<Arc<str>> + Send + Sync>;

/// Returns the metadata to publish with a name.
type Metadata = Box<dyn Fn(&str) -> Bytes + Send + Sync>;

/// Names of one kind. Clones are the same.
#[derive(derive_more::Debug, Clone)]
#[debug("RegisteredNames {{ gauge: {:?}, .. }}", self.0.gauge)]
pub struct RegisteredNames(Arc<Shared>);

struct Shared {
    actor: ActorSender<Input>,
    directory: Arc<dyn NameStore>,
    /// Returns the directory name of a name.
    directory_name: fn(&str) -> String,
    current: ServedNamesFn,
    metadata: Metadata,
    /// Gauge of the names that are not published yet.
    gauge: &'static str,
    /// Names that the directory may list. After a restart, the actor withdraws those no longer
    /// served.
    listed: Mutex<BTreeSet<Arc<str>>>,
    /// Number of changes to the names. Locked while a change is sent and while an actor attaches its inbox,
    /// so that the actor counts each change once.
    changes: Mutex<u64>,
    /// Progress of publication in the directory.
    progress: watch::Sender<Progress>,
}

/// Progress of publication.
#[derive(Debug, Default)]
struct Progress {
    /// Number of changes processed.
    changes: u64,
    /// Served names that are not published yet, in ascending order.
    unannounced: Vec<Arc<str>>,
}

impl RegisteredNames {
    /// Creates a set of names. `current` returns the current names, and `metadata` the metadata to
    /// publish with a name.
    pub fn new(
        directory: Arc<dyn NameStore>,
        directory_name: fn(&str) -> String,
        gauge: &'static str,
        current: impl Fn() -> BTreeSet<Arc<str>> + Send + Sync + 'static,
        metadata: impl Fn(&str) -> Bytes + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Shared {
            actor: ActorSender::default(),
            directory,
            directory_name,
            current: Box::new(current),
            metadata: Box::new(metadata),
            gauge,
            listed: Mutex::default(),
            changes: Mutex::default(),
            progress: watch::Sender::default(),
        }))
    }

    /// Reports a change. Changes of one name are reported in order.
    pub fn change(&self, change: RegistrationChange) {
        let mut changes = self.0.changes.lock();
        *changes += 1;
        self.0.actor.send_unbounded(Input::Change(change));
    }

    /// Returns a callback that reports changes for as long as another handle to the names exists.
    pub fn listener(&self) -> impl Fn(RegistrationChange) + Send + Sync + 'static {
        let shared = Arc::downgrade(&self.0);
        move |change| {
            if let Some(shared) = shared.upgrade() {
                Self(shared).change(change);
            }
        }
    }

    /// Returns the number of names that are not published yet.
    pub fn unannounced(&self) -> usize {
        self.0.progress.borrow().unannounced.len()
    }

    /// Returns true if the publication of a name has begun, and has not succeeded yet.
    pub fn is_unannounced(&self, name: &Arc<str>) -> bool {
        self.0.progress.borrow().unannounced.binary_search(name).is_ok()
    }

    /// Waits until the directory has all current names, for ever if it never does.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing happens.
    pub async fn announced(&self) {
        self.wait_for(<[_]>::is_empty).await;
    }

    /// Waits until the directory has one name, or the name has ended.
    pub async fn announced_name(&self, name: &Arc<str>) {
        self.wait_for(|unannounced| unannounced.binary_search(name).is_err()).await;
    }

    /// Waits until all changes so far are processed, and the names that are not published meet a condition.
    async fn wait_for(&self, is_reached: impl Fn(&[Arc<str>]) -> bool) {
        let changes = *self.0.changes.lock();
        let mut progress = self.0.progress.subscribe();
        // The sender exists as long as this handle.
        drop(progress.wait_for(|at| at.changes >= changes && is_reached(&at.unannounced)).await);
    }
}

#[cfg(test)]
mod tests;
