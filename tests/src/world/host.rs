//! Host of a simulated world: its node, and the successive incarnations of that.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use macula_core::identity::NodeId;
use macula_core::random::SeededRng;
use macula_core::supervision::Handle;
use macula_workload::Node;
use macula_workload::test::simulation::{HostResult, SimulatedNode};
use parking_lot::Mutex;

use super::faults::Part;
use super::gauges::Gauges;
use super::guarded;
use super::log::{Log, LogEvent};

/// State that all incarnations of a node share.
pub(super) struct Host<S> {
    pub(super) node: SimulatedNode,
    pub(super) log: Log<S>,
    pub(super) gauges: Gauges,
    /// Number of killed connections.
    pub(super) cuts: AtomicU64,
    /// The node that runs now.
    pub(super) running: Mutex<Option<Arc<Node>>>,
}

impl<S> Host<S> {
    /// Kills an actor or a connection of the node. Returns true if it existed.
    pub(super) fn kill(&self, part: Part) -> bool {
        let Some(node) = self.running.lock().clone() else { return false };
        let parts = node.infrastructure();
        let handle = match part {
            Part::Membership => Some(&parts.membership),
            Part::Dht => Some(&parts.dht),
            Part::PubSub => Some(&parts.pubsub),
            Part::Relay => parts.relay.as_ref(),
            Part::Replicator => {
                let actor = node.replicator().actor.actor_ref();
                return actor.inspect(|actor| actor.kill()).is_some();
            }
            Part::Connection => return self.cut(&node),
        };
        let actor = handle.and_then(Handle::actor_ref);
        actor.inspect(|actor| actor.kill()).is_some()
    }

    /// Kills one of a node's connections, another one each time.
    fn cut(&self, node: &Node) -> bool {
        let mut links = node.mesh().links();
        links.retain(|link| !link.is_draining());
        links.sort_by_key(|link| (link.node(), link.id.0));
        let count = self.cuts.fetch_add(1, Ordering::Relaxed);
        let turn = links.iter().cycle().nth(usize::try_from(count % 64).unwrap_or_default());
        turn.inspect(|link| link.kill()).is_some()
    }
}

impl<S: Clone + Hash + Debug> Host<S> {
    /// Starts a new incarnation of the node.
    pub(super) async fn begin(self: &Arc<Self>) -> HostResult<Incarnation<S>> {
        let (index, number) = (self.node.index, self.node.begin());
        self.gauges.clear();
        self.log.push(index, number, LogEvent::Started);
        let (node, rng) = self.node.start(number).await?;
        let node = Arc::new(node);
        *self.running.lock() = Some(Arc::clone(&node));
        self.log.push(index, number, LogEvent::Up);
        let ids = Arc::clone(&self.node.ids);
        let (log, gauges) = (self.log.clone(), self.gauges.clone());
        Ok(Incarnation { index, number, node, ids, rng, log, gauges })
    }
}

/// Incarnation of a node, from the start of its supervision tree until it crashes or the run ends.
pub struct Incarnation<S> {
    /// Index of the node, from 0.
    pub index: usize,
    /// Number of the incarnation, from 1.
    pub number: u64,
    /// The node.
    pub node: Arc<Node>,
    /// Ids of all nodes.
    pub ids: Arc<[NodeId]>,
    /// RNG for the scenario.
    pub rng: SeededRng,
    log: Log<S>,
    gauges: Gauges,
}

impl<S> Clone for Incarnation<S> {
    fn clone(&self) -> Self {
        Self {
            index: self.index,
            number: self.number,
            node: Arc::clone(&self.node),
            ids: Arc::clone(&self.ids),
            rng: self.rng.clone(),
            log: self.log.clone(),
            gauges: self.gauges.clone(),
        }
    }
}

impl<S> Debug for Incarnation<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Incarnation")
            .field("index", &self.index)
            .field("number", &self.number)
            .finish_non_exhaustive()
    }
}

impl<S: Clone + Hash + Debug> Incarnation<S> {
    /// Adds an entry to the log.
    pub fn record(&self, event: S) {
        self.log.push(self.index, self.number, LogEvent::Observation(event));
    }

    /// Spawns a task that ends with this incarnation, and fails the run if it spins.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static)
    where
        S: Send + 'static,
    {
        drop(tokio::spawn(guarded(task, self.log.clone(), self.index)));
    }

    /// Returns the gauges that the node reports, by name, as whole numbers. Call it in a task of the
    /// node.
    #[must_use]
    pub fn gauges(&self) -> BTreeMap<String, u64> {
        macula_infra::metrics::record(self.node.mesh());
        self.gauges.read()
    }

    /// Returns the virtual time since the beginning of the run.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.log.now()
    }

    /// Returns the indices and ids of the other nodes.
    pub fn others(&self) -> impl Iterator<Item = (usize, NodeId)> + use<S> {
        let (ids, here) = (Arc::clone(&self.ids), self.index);
        (0..ids.len())
            .filter(move |index| *index != here)
            .filter_map(move |index| ids.get(index).map(|id| (index, *id)))
    }
}
