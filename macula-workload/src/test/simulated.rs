//! Mesh for a test on a simulated network.
//!
//! The test runs on a host of its own. It sends its faults to the loop that steps the network, which brings them about
//! between two steps.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use macula_core::clock::{RuntimeClock, format_duration};
use macula_core::counters::Counters;
use macula_core::network::BoxedFuture;
use macula_core::random::SeededRng;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinError;

use super::error::{BoxError, Failure};
use super::mesh::{Fault, FaultInjector, LinkFault, LocalMesh, NodeFault, NodePhase, NodeSlot};
use super::setup::{DataFolder, MeshSetup};
use super::simulation::{
    HostResult, IncarnationSource, InitialContacts, RealmIdentities, SimulatedNetwork,
    SimulatedNode, SpinGuard, Timeline, VirtualClock, short_timeouts,
};

/// Maximum number of faults that wait for the next step.
const FAULTS_MAX: usize = 64;

/// Maximum time that a datagram is under way.
const LATENCY_MAX: Duration = Duration::from_millis(10);

/// End of the advice to repeat a run. Tokio accepts a seed only with this flag.
const EXACTNESS: &str = if cfg!(tokio_unstable) {
    ""
} else {
    ", and exactly so in a build with RUSTFLAGS=\"--cfg tokio_unstable\""
};

/// Fault, and a channel that reports when it has taken effect.
type RequestedFault = (Fault, oneshot::Sender<()>);

/// Sender of faults to the loop that steps the network.
struct FaultRequests(mpsc::Sender<RequestedFault>);

impl FaultInjector for FaultRequests {
    fn inject(&self, fault: Fault) -> BoxedFuture<'_, ()> {
        Box::pin(async move {
            let (done, is_done) = oneshot::channel();
            if self.0.send((fault, done)).await.is_ok() {
                drop(is_done.await);
            }
        })
    }
}

/// Node of the mesh, as all its incarnations share it.
#[derive(Clone)]
struct SimulatedMember {
    node: Arc<SimulatedNode>,
    slot: Arc<NodeSlot>,
    setup: MeshSetup,
    timeline: Timeline,
    is_formed: watch::Receiver<bool>,
}

impl SimulatedMember {
    /// Runs one incarnation of the node, until the node crashes.
    async fn run(self) -> HostResult {
        self.timeline.join().await;
        let clock = self.node.clock.clone();
        let _clock = RuntimeClock::set(move |_system| clock.read());
        let started = self.node.start(self.node.begin()).await;
        let started = started.map(|(node, _)| node).map_err(|error| error.to_string());
        self.setup.launch(&self.slot, started, self.is_formed).await;
        std::future::pending().await
    }
}

/// Links that are cut, and nodes that pause. A link of a node that pauses is held, unless it is cut.
#[derive(Debug, Default)]
struct BrokenLinks {
    cut: BTreeSet<(usize, usize)>,
    paused: BTreeSet<usize>,
}

impl BrokenLinks {
    fn apply(&self, network: &SimulatedNetwork<'_>, a: usize, b: usize) {
        if self.cut.contains(&(a.min(b), a.max(b))) {
            network.cut(a, b);
        } else if self.paused.contains(&a) || self.paused.contains(&b) {
            network.hold(a, b);
        } else {
            network.release(a, b);
        }
    }
}

/// Simulation of a mesh, with the test on it.
struct MeshSimulation {
    network: SimulatedNetwork<'static>,
    members: Vec<SimulatedMember>,
    links: BrokenLinks,
    requests: mpsc::Receiver<RequestedFault>,
    /// True if a task does not let time go on.
    is_spinning: Arc<AtomicBool>,
    timeline: Timeline,
    /// Wall clock of the test.
    clock: VirtualClock,
}

/// Guards the future of a host.
fn guarded<F>(future: F, is_spinning: &Arc<AtomicBool>) -> SpinGuard<F, impl Fn() + use<F>> {
    let is_spinning = Arc::clone(is_spinning);
    SpinGuard::new(future, move || is_spinning.store(true, Ordering::Relaxed))
}

impl MeshSimulation {
    /// Creates the nodes and the handle of the test to them. The nodes start with the first step.
    fn new(
        setup: &MeshSetup,
        data: &DataFolder,
        is_formed: &watch::Sender<bool>,
    ) -> Result<(Self, LocalMesh), BoxError> {
        let now_ms = Arc::<AtomicU64>::default();
        let is_spinning = Arc::<AtomicBool>::default();
        let mut entropy = SeededRng::from_seed(setup.seed);
        let seed = entropy.next_u64();
        let mut network = SimulatedNetwork::new(seed, LATENCY_MAX, 0.0, Arc::clone(&now_ms));
        let timeline = Timeline::new(Arc::clone(&now_ms));

        let identities = RealmIdentities::simulated(setup.nodes, None)?;
        let ids = identities.ids();
        let mut members = Vec::new();
        for (index, (certificate, id)) in identities.issue()?.into_iter().zip(&*ids).enumerate() {
            let node = SimulatedNode {
                index,
                ids: Arc::clone(&ids),
                certificate,
                seed: entropy.next_u64(),
                config: setup.config(index, short_timeouts(), data.path()),
                contacts: InitialContacts::Others,
                is_restored: false,
                clock: VirtualClock::new(Arc::clone(&now_ms)),
                incarnations: IncarnationSource::Stored(Counters::in_memory()),
                started: AtomicU64::new(0),
            };
            let member = SimulatedMember {
                node: Arc::new(node),
                slot: Arc::new(NodeSlot::new(*id)),
                setup: setup.clone(),
                timeline: timeline.clone(),
                is_formed: is_formed.subscribe(),
            };
            members.push(member.clone());
            let is_spinning = Arc::clone(&is_spinning);
            network.add_node(index, move || guarded(member.clone().run(), &is_spinning));
        }

        let (sender, requests) = mpsc::channel(FAULTS_MAX);
        let slots = members.iter().map(|member| Arc::clone(&member.slot)).collect();
        let mesh = LocalMesh::new(slots, Box::new(FaultRequests(sender)), setup.wait_max);
        let simulation = Self {
            network,
            members,
            links: BrokenLinks::default(),
            requests,
            is_spinning,
            timeline,
            clock: VirtualClock::new(now_ms),
        };
        Ok((simulation, mesh))
    }

    /// Steps the network until the test has ended.
    fn run(&mut self) -> HostResult {
        while !self.network.step()? {
            while let Ok((fault, done)) = self.requests.try_recv() {
                self.inject(fault);
                // The test may wait no more.
                done.send(()).ok();
            }
            if self.is_spinning.load(Ordering::Relaxed) {
                return Err("a task spins: it never waits, so virtual time does not pass".into());
            }
        }
        Ok(())
    }

    fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Node(node, fault) => self.inject_node(node, fault),
            Fault::Link(a, b, fault) => self.inject_link(a, b, fault),
        }
    }

    fn inject_node(&mut self, node: usize, fault: NodeFault) {
        let Some(member) = self.members.get(node) else { return };
        let phase = &member.slot.phase;
        match fault {
            NodeFault::Crash => {
                drop(phase.send_replace(NodePhase::Down));
                self.network.crash(node);
            }
            NodeFault::Start => {
                drop(phase.send_replace(NodePhase::Starting));
                self.network.start(node);
            }
            NodeFault::SetClock(ahead_ms) => return member.node.clock.set(ahead_ms),
            NodeFault::Pause | NodeFault::Resume => {}
        }

        // A new incarnation does not pause.
        let has_changed = if fault == NodeFault::Pause {
            self.links.paused.insert(node)
        } else {
            self.links.paused.remove(&node)
        };
        if !has_changed {
            return;
        }
        for other in (0..self.members.len()).filter(|other| *other != node) {
            self.links.apply(&self.network, node, other);
        }
    }

    fn inject_link(&mut self, a: usize, b: usize, fault: LinkFault) {
        let link = (a.min(b), a.max(b));
        match fault {
            LinkFault::Slow(latency) => return self.network.set_latency(a, b, Some(latency)),
            LinkFault::Cut => drop(self.links.cut.insert(link)),
            LinkFault::Heal => {
                self.links.cut.remove(&link);
                self.network.set_latency(a, b, None);
            }
        }
        self.links.apply(&self.network, a, b);
    }
}

/// Starts the nodes, runs the test, and ends the nodes.
pub(super) fn run<T: 'static>(
    setup: &MeshSetup,
    test: impl AsyncFnOnce(LocalMesh) -> Result<T, BoxError> + 'static,
) -> Result<T, Failure> {
    let unmade = |error: BoxError| Failure::new(error, "no node was started".to_owned());
    let data = DataFolder::new().map_err(|error| unmade(error.into()))?;
    let is_formed = watch::Sender::new(false);
    let (mut simulation, mesh) = MeshSimulation::new(setup, &data, &is_formed).map_err(unmade)?;

    let result = Rc::new(RefCell::new(None));
    let test = {
        let setup = setup.clone();
        let result = Rc::clone(&result);
        let timeline = simulation.timeline.clone();
        let clock = simulation.clock.clone();
        async move {
            timeline.join().await;
            let _clock = RuntimeClock::set(move |_system| clock.read());
            // With the seeded runtime, a panic that ends its task would lose its message.
            let ended = AssertUnwindSafe(setup.direct(mesh, &is_formed, test)).catch_unwind().await;
            *result.borrow_mut() = Some(ended);
            Ok(())
        }
    };
    simulation.network.add_test(guarded(test, &simulation.is_spinning));

    let run = catch_unwind(AssertUnwindSafe(|| simulation.run()));
    let context = format!(
        "after {} of virtual time. `.seed({})` on `LocalMesh::simulated` repeats the run{EXACTNESS}",
        format_duration(simulation.network.elapsed()),
        setup.seed
    );

    // Ends all nodes before their files are removed.
    drop(simulation);
    drop(data);

    let run = run.unwrap_or_else(|panic| resume(panic, &context));
    run.map_err(|error| failure(error, context.clone()))?;
    let ended = result.borrow_mut().take();
    let ended = ended.unwrap_or_else(|| Ok(Err("the test was ended".into())));
    let ended = ended.unwrap_or_else(|panic| resume(panic, &context));
    ended.map_err(|error| Failure::new(error, context))
}

#[expect(clippy::print_stderr, reason = "the test runner shows it beside the panic")]
fn resume(panic: Box<dyn std::any::Any + Send>, context: &str) -> ! {
    eprintln!("the test panicked {context}");
    resume_unwind(panic)
}

/// Returns the failure for the error of a host. A panic goes on.
fn failure(error: Box<dyn std::error::Error>, context: String) -> Failure {
    match error.downcast::<JoinError>() {
        Ok(error) if error.is_panic() => resume(error.into_panic(), &context),
        Ok(error) => Failure::new(error.to_string(), context),
        Err(error) => Failure::new(error.to_string(), context),
    }
}
