//! Entries that tests put into the cache.

#![expect(clippy::unwrap_used, reason = "only tests use it")]

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::network::AnnouncedProvider;

use super::Freshness;
use crate::names::Resolver;

impl Resolver {
    /// Adds a node to the cache as the only one that serves a name.
    ///
    /// # Panics
    ///
    /// If the lookup has left no entry for the name.
    pub async fn cache(&self, name: &str, node: NodeId) {
        self.listed(name, Freshness::Since(TokioClock.now())).await;
        let mut cache = self.0.found.lock();
        let entry = cache.names.get_mut(name).unwrap();
        entry.found.nodes = [AnnouncedProvider { node, metadata: Bytes::new() }].into();
        entry.found_at = TokioClock.now();
    }
}
