//! Presence: the nodes that are currently registered under a name.
//!
//! Each node that is present has a key, `macula/presence/NAME/NODE`, on a lease that it keeps alive. At a drain or
//! an orderly stop the key is deleted at once, and otherwise with the lease. [`Presence`] is a [live map](crate::kv::Map::live) of
//! these keys.

mod renewer;

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{BoxStream, TryStreamExt as _};
use macula_core::identity::NodeId;
use macula_core::path::InvalidId;
use macula_core::supervision::{Backoff, ChildSpec, background};
use serde::{Deserialize, Serialize};

use super::Kv;
use super::error::Error;
use super::map::LiveMap;
use crate::kv::limits::PRESENCE;
use renewer::PresenceRenewer;

/// Delay before the restart of a worker that has failed.
const BACKOFF: Backoff = Backoff::exponential(Duration::from_millis(100), Duration::from_secs(10));

/// Value of a node's key. Later releases may add fields.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct PresenceRecord {}

/// Nodes that are present under a name, kept up to date.
///
/// A node without contact to the voters is present until its lease has expired. So work that moves to another node
/// may still run on the old one, and needs [`save`](crate::kv::Entry::save) or a [guarded](crate::kv::Map::guarded) map.
///
#[cfg_attr(not(doctest), doc = include_str!("../../../doc/presence.md"))]
#[derive(Debug, Clone)]
pub struct Presence {
    keys: LiveMap<PresenceRecord>,
}

/// Returns the prefix of the keys for a name.
fn prefix(name: &str) -> String {
    format!("{PRESENCE}{name}/")
}

/// Returns the worker that keeps this node present under a name.
pub(super) fn worker(kv: &Kv, name: &str, ttl: Duration) -> Result<ChildSpec, InvalidId> {
    let id = format!("presence:{}", name.replace('/', ":"));
    let node = kv.inner.router.voters.parts.node;
    let renewer = PresenceRenewer::new(kv, format!("{}{node}", prefix(name)), ttl);
    let renewer = Arc::new(renewer);
    let reason = "the task that keeps the node present has ended";
    let worker = background::stoppable(&id, reason, renewer::LEAVE_TIMEOUT, move |stop| {
        Ok(Arc::clone(&renewer).run(stop))
    })?;
    Ok(worker.backoff(BACKOFF).into())
}

impl Presence {
    pub(super) async fn read(kv: &Kv, name: &str) -> Result<Self, Error> {
        Ok(Self { keys: kv.map(prefix(name)).live().await? })
    }

    /// Returns whether a node is present.
    #[must_use]
    pub fn contains(&self, node: &NodeId) -> bool {
        self.keys.contains_key(&node.to_string())
    }

    /// Returns the nodes that are present now, in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = NodeId> + use<> {
        // Names that begin with this one have keys with the same prefix.
        self.keys.iter().filter_map(|entry| entry.key().parse().ok())
    }

    /// Returns the number of nodes that are present.
    #[must_use]
    pub fn len(&self) -> usize {
        self.iter().count()
    }

    /// Returns whether no node is present.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Returns the node with the lowest load, or `None` if no node is present. Of several such nodes, the one with the
    /// lowest id is returned.
    ///
    /// ```no_run
    /// # use std::collections::HashMap;
    /// # use macula_core::identity::NodeId;
    /// # use macula_platform_store::kv::Presence;
    /// # fn example(workers: &Presence, jobs: &HashMap<NodeId, usize>) {
    /// let next = workers.least(|node| jobs.get(node).copied().unwrap_or(0));
    /// # }
    /// ```
    #[must_use]
    pub fn least<Load: Ord>(&self, load: impl FnMut(&NodeId) -> Load) -> Option<NodeId> {
        self.iter().min_by_key(load)
    }

    /// Returns false while no voter responds. The set may then be outdated.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.keys.is_current()
    }

    /// Waits until a node has come or gone since the last call, or since the set was read. May also return without a
    /// change.
    ///
    /// # Errors
    ///
    /// As [`LiveMap::changed`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no change is lost.
    pub async fn changed(&mut self) -> Result<(), Error> {
        self.keys.changed().await
    }

    /// Returns a stream with a clone of the set now, and after each change, as [`LiveMap::into_stream`] does.
    pub fn into_stream(self) -> BoxStream<'static, Result<Self, Error>> {
        Box::pin(self.keys.into_stream().map_ok(|keys| Self { keys }))
    }

    /// Waits until a condition holds.
    ///
    /// # Errors
    ///
    /// As [`LiveMap::changed`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the method can be called again.
    pub async fn wait_for(
        &mut self,
        mut is_reached: impl FnMut(&Self) -> bool,
    ) -> Result<(), Error> {
        while !is_reached(self) {
            self.changed().await?;
        }
        Ok(())
    }
}
