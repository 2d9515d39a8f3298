//! Mesh for a test on the loopback interface, in real time.
//!
//! Each node has a thread with a tokio runtime of its own. So a node can end or stand still as a process does.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use macula_core::clock::{Clock as _, RuntimeClock, TokioClock, format_duration};
use macula_core::counters::Counters;
use macula_core::identity::NodeId;
use macula_core::network::BoxedFuture;
use macula_infra::bootstrap::Seed;
use parking_lot::Mutex;
use tokio::runtime;
use tokio::sync::{oneshot, watch};

use super::error::{BoxError, Failure, describe};
use super::mesh::{Fault, FaultInjector, LocalMesh, NodeFault, NodePhase, NodeSlot};
use super::setup::{DataFolder, MeshSetup};
use super::simulation::{HostIdentity, RealmIdentities, shifted, take_over};
use crate::config::Config;
use crate::node::Node;

/// Maximum time that the end of a node waits for blocking tasks, such as writes to disk.
const BLOCKING_MAX: Duration = Duration::from_secs(5);

/// Addresses of the nodes that have run, by index.
type NodeAddresses = Arc<Mutex<BTreeMap<usize, Vec<SocketAddr>>>>;

/// Settings and state that all incarnations of a node share.
struct LoopbackNode {
    index: usize,
    slot: Arc<NodeSlot>,
    setup: MeshSetup,
    certificate: HostIdentity,
    config: Config,
    counters: Counters,
    /// Offset of the wall clock in milliseconds.
    ahead_ms: Arc<AtomicI64>,
    /// Number of incarnations so far.
    started: AtomicU64,
    addresses: NodeAddresses,
    is_formed: watch::Receiver<bool>,
    /// Thread of the node, and the channel that ends it when it is dropped.
    running: Mutex<Option<(JoinHandle<()>, oneshot::Sender<()>)>>,
    /// Channel that ends the pause of the node when it is dropped.
    pause: Mutex<Option<SyncSender<()>>>,
}

impl LoopbackNode {
    /// Starts the thread of a new incarnation.
    fn start(self: &Arc<Self>) {
        drop(self.slot.phase.send_replace(NodePhase::Starting));
        let node = Arc::clone(self);
        let (stop, stopped) = oneshot::channel();
        let thread = thread::Builder::new().name(format!("node{}", self.index));
        match thread.spawn(move || node.run(stopped)) {
            Ok(thread) => *self.running.lock() = Some((thread, stop)),
            Err(error) => self.fail(error.to_string()),
        }
    }

    fn fail(&self, why: String) {
        drop(self.slot.phase.send_replace(NodePhase::Failed(why)));
    }

    /// Runs an incarnation until the other end of `stopped` is dropped. The end of the runtime ends all its tasks.
    fn run(&self, stopped: oneshot::Receiver<()>) {
        let runtime = match runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => return self.fail(error.to_string()),
        };
        runtime.block_on(async {
            tokio::select! {
                () = self.run_incarnation() => {}
                _ended = stopped => {}
            }
        });
        runtime.shutdown_timeout(BLOCKING_MAX);
    }

    async fn run_incarnation(&self) {
        let ahead_ms = Arc::clone(&self.ahead_ms);
        let read = move |system| shifted(system, ahead_ms.load(Ordering::Relaxed));
        let _clock = RuntimeClock::set(read);

        let started = self.start_node().await.map_err(describe);
        if let Ok(node) = &started {
            self.addresses.lock().insert(self.index, node.mesh().listening());
        }
        self.setup.launch(&self.slot, started, self.is_formed.clone()).await;
        std::future::pending::<()>().await;
    }

    async fn start_node(&self) -> Result<Node, BoxError> {
        let mut config = self.config.clone();
        take_over(&mut config, self.started.fetch_add(1, Ordering::Relaxed) + 1, false)?;

        let known = self.addresses.lock().clone();
        for (index, addresses) in known {
            if index == self.index {
                config.transport.listen = addresses;
            } else {
                config.mesh.bootstrap.seeds.extend(addresses.into_iter().map(Seed::Address));
            }
        }

        let builder = Node::builder()
            .config(config)
            .credentials(self.certificate.credentials(|| TokioClock.since_epoch())?)
            .counters(self.counters.clone());
        Ok(builder.start().await?)
    }

    /// Tells the thread of the node to end, also during a pause. Returns the thread, if the node runs.
    fn stop(&self) -> Option<JoinHandle<()>> {
        drop(self.pause.lock().take());
        let running = self.running.lock().take();
        running.map(|(thread, _stop)| thread)
    }

    async fn crash(&self) {
        let Some(thread) = self.stop() else { return };
        // The thread may have panicked, and has shown that.
        drop(tokio::task::spawn_blocking(move || drop(thread.join())).await);
        let last = self.slot.phase.send_replace(NodePhase::Down);
        if let NodePhase::Up { node, .. } = last {
            // The test may still have handles of the node, with its sockets.
            node.mesh().close_sockets().await;
        }
    }

    async fn pause(&self) {
        let Some((_, runtime)) = self.slot.running() else { return };
        if self.pause.lock().is_some() {
            return;
        }

        let (resume, paused) = sync_channel::<()>(0);
        let (begins, has_begun) = oneshot::channel::<()>();
        *self.pause.lock() = Some(resume);
        drop(runtime.spawn(async move {
            drop(begins);
            // Blocks the only thread of the runtime, until the other end is dropped.
            paused.recv().ok();
        }));
        drop(has_begun.await);
    }
}

/// Access of a test to the nodes.
struct LoopbackFaults(Vec<Arc<LoopbackNode>>);

impl FaultInjector for LoopbackFaults {
    #[expect(clippy::panic, reason = "a test that needs a fault must not pass without it")]
    fn inject(&self, fault: Fault) -> BoxedFuture<'_, ()> {
        Box::pin(async move {
            let Fault::Node(index, fault) = fault else {
                panic!("only a simulated network has faults of links: use `LocalMesh::simulated`")
            };
            let Some(node) = self.0.get(index) else { return };
            match fault {
                NodeFault::Crash => node.crash().await,
                NodeFault::Start => {
                    node.crash().await;
                    node.start();
                }
                NodeFault::Pause => node.pause().await,
                NodeFault::Resume => drop(node.pause.lock().take()),
                NodeFault::SetClock(ahead_ms) => node.ahead_ms.store(ahead_ms, Ordering::Relaxed),
            }
        })
    }
}

/// All nodes of a mesh, which end when this is dropped.
struct LoopbackNodes(Vec<Arc<LoopbackNode>>);

impl Drop for LoopbackNodes {
    fn drop(&mut self) {
        // All threads end at the same time.
        let threads: Vec<_> = self.0.iter().filter_map(|node| node.stop()).collect();
        for thread in threads {
            drop(thread.join());
        }
    }
}

impl LoopbackNodes {
    fn new(
        setup: &MeshSetup,
        data: &DataFolder,
        is_formed: &watch::Sender<bool>,
    ) -> Result<Self, BoxError> {
        let identities = RealmIdentities::generated(setup.nodes, TokioClock.since_epoch())?;
        let ids = identities.ids();
        let addresses = NodeAddresses::default();
        let certificates = identities.issue()?.into_iter().zip(&*ids);
        let node = |(index, (certificate, id)): (usize, (HostIdentity, &NodeId))| LoopbackNode {
            index,
            slot: Arc::new(NodeSlot::new(*id)),
            setup: setup.clone(),
            certificate,
            config: setup.config(index, Config::default(), data.path()),
            counters: Counters::in_memory(),
            ahead_ms: Arc::default(),
            started: AtomicU64::new(0),
            addresses: Arc::clone(&addresses),
            is_formed: is_formed.subscribe(),
            running: Mutex::default(),
            pause: Mutex::default(),
        };
        Ok(Self(certificates.enumerate().map(node).map(Arc::new).collect()))
    }
}

/// Starts the nodes, runs the test, and ends the nodes.
pub(super) fn run<T>(
    setup: &MeshSetup,
    test: impl AsyncFnOnce(LocalMesh) -> Result<T, BoxError>,
) -> Result<T, Failure> {
    let begin = TokioClock.now();
    run_on_nodes(setup, test).map_err(|error| {
        let took = TokioClock.now().saturating_duration_since(begin);
        Failure::new(error, format!("after {} on loopback", format_duration(took)))
    })
}

fn run_on_nodes<T>(
    setup: &MeshSetup,
    test: impl AsyncFnOnce(LocalMesh) -> Result<T, BoxError>,
) -> Result<T, BoxError> {
    let data = DataFolder::new()?;
    let is_formed = watch::Sender::new(false);
    // Dropped before `data`, so that the nodes end before their files are removed.
    let nodes = LoopbackNodes::new(setup, &data, &is_formed)?;
    let slots = nodes.0.iter().map(|node| Arc::clone(&node.slot)).collect();
    let faults = Box::new(LoopbackFaults(nodes.0.clone()));
    let mesh = LocalMesh::new(slots, faults, setup.wait_max);

    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        // Each node knows the addresses of those before it.
        for node in &nodes.0 {
            node.start();
            mesh.started(node.index, false).await?;
        }
        setup.direct(mesh.clone(), &is_formed, test).await
    })
}
