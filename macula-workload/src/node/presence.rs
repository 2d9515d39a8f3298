//! Presence: which nodes take part in something right now.

use std::time::Duration;

use macula_core::supervision::AdminError;
use macula_platform::kv::limits::PRESENCE_TTL_MS;
use macula_platform::kv::{Error, Presence};

use super::Node;

impl Node {
    /// Reads which nodes are present under a name, and keeps the set up to date from then on.
    ///
    /// ```no_run
    /// # async fn example(node: macula_workload::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// node.spawn_presence("render/workers").await?;
    /// let mut workers = node.presence("render/workers").await?;
    /// workers.wait_for(|workers| workers.len() >= 3).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn presence(&self, name: &str) -> Result<Presence, Error> {
        self.kv().presence(name).await
    }

    /// Starts a worker in the workload tier that keeps this node [present](Self::presence) under a name until the node
    /// drains or stops. Others see a node that has crashed for about five more seconds.
    ///
    /// # Errors
    ///
    /// [`AdminError`] if the node is already present under this name, or if a worker's id cannot contain the name.
    pub async fn spawn_presence(&self, name: &str) -> Result<(), AdminError> {
        let ttl = Duration::from_millis(PRESENCE_TTL_MS);
        self.start_spec(self.kv().presence_worker(name, ttl)?).await.map(drop)
    }
}
