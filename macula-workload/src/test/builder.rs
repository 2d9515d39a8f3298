//! Builder of a mesh for a test.

use std::sync::Arc;
use std::time::Duration;

use super::error::{BoxError, Failure};
use super::mesh::LocalMesh;
use super::setup::MeshSetup;
use super::simulation::NODES_MAX;
use super::{loopback, simulated};
use crate::config::Config;
use crate::node::Node;

/// Default time limit of a wait.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Default time limit of a test.
const RUN_MAX: Duration = Duration::from_secs(600);

/// Builds a mesh for a test, and runs the test on it.
///
/// ```
/// use macula_workload::prelude::*;
/// use macula_workload::test::{self, LocalMesh};
///
/// /// The program to test: `main` calls the same function.
/// async fn start(node: Node) -> macula_workload::Result<()> {
///     let greet = |name: String| async move { Ok::<_, String>(format!("hello {name}")) };
///     node.rpc().serve("greet", greet).await?;
///     Ok(())
/// }
///
/// # fn main() -> test::Result {
/// LocalMesh::simulated(2).program(start).seed(7).run(async |mesh| {
///     let client = mesh.node(1);
///     let greet = async || client.rpc().request::<_, String>("greet", "ada").await;
///     assert_eq!(mesh.until_ok(greet).await?, "hello ada");
///     Ok(())
/// })
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "call `run` to start the nodes"]
pub struct MeshBuilder {
    setup: MeshSetup,
    is_simulated: bool,
}

impl LocalMesh {
    /// Begins to build a mesh on a simulated network, in virtual time. It has 1 to 200 nodes.
    ///
    /// Virtual time goes on as soon as all nodes wait, so that a test never waits for a timeout. Programs on these nodes
    /// have no sockets of their own: use [`loopback`](Self::loopback) for those that need some.
    pub fn simulated(nodes: usize) -> MeshBuilder {
        MeshBuilder::new(nodes, true)
    }

    /// Begins to build a mesh on the loopback interface, in real time. It has 1 to 200 nodes.
    ///
    /// Programs on these nodes can use sockets, databases and threads of their own. The links between the nodes have no
    /// faults.
    pub fn loopback(nodes: usize) -> MeshBuilder {
        MeshBuilder::new(nodes, false)
    }
}

impl MeshBuilder {
    fn new(nodes: usize, is_simulated: bool) -> Self {
        let setup = MeshSetup {
            nodes: nodes.clamp(1, NODES_MAX),
            seed: 0,
            voters: None,
            change: None,
            program: None,
            wait_max: WAIT_MAX,
            run_max: RUN_MAX,
        };
        Self { setup, is_simulated }
    }

    /// Sets the function that starts the program on each node: at its first start, and after each restart.
    ///
    /// At the first start, the nodes know each other before `start` is called. The test begins after all calls have
    /// returned.
    pub fn program<F, E>(mut self, start: impl Fn(Node) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), E>> + 'static,
        E: Into<BoxError>,
    {
        self.setup.program = Some(Arc::new(move |node| {
            let started = start(node);
            Box::pin(async move { started.await.map_err(Into::into) })
        }));
        self
    }

    /// Sets the seed of a simulated network. Default: 0.
    ///
    /// The seed determines the delays and the order of all messages. One seed repeats a run, and a loop over many seeds
    /// finds rare orders of events. Files that the nodes write can still change the order within a millisecond.
    pub fn seed(mut self, seed: u64) -> Self {
        self.setup.seed = seed;
        self
    }

    /// Sets the number of voters, which store the data of the key-value store. Default: 3, or 1 if there are less than
    /// 3 nodes. The first nodes are the voters.
    pub fn voters(mut self, voters: usize) -> Self {
        self.setup.voters = Some(voters);
        self
    }

    /// Sets a function that changes the configuration of each node, by its index.
    ///
    /// The mesh itself sets the addresses, the identity, and the role in the cluster. Folders are temporary, unless
    /// `change` sets others.
    ///
    /// ```
    /// # use macula_workload::test::{self, LocalMesh};
    /// # fn main() -> test::Result {
    /// let mesh = LocalMesh::simulated(1).config(|_index, config| {
    ///     config.crdt.settings.durable = vec!["shop".to_owned()];
    /// });
    /// mesh.run(async |mesh| {
    ///     mesh.node(0).crdt().counter("shop/visits").increment(3).await?;
    ///     let node = mesh.restart(0).await?;
    ///     assert_eq!(node.crdt().counter("shop/visits").value().await?, 3);
    ///     Ok(())
    /// })
    /// # }
    /// ```
    pub fn config(mut self, change: impl Fn(usize, &mut Config) + Send + Sync + 'static) -> Self {
        self.setup.change = Some(Arc::new(change));
        self
    }

    /// Sets the time limit of [`LocalMesh::until`], and of each start of a node. Default: 60 seconds.
    pub fn wait_max(mut self, wait_max: Duration) -> Self {
        self.setup.wait_max = wait_max;
        self
    }

    /// Sets the time limit of the test. Default: 10 minutes. On a simulated network, this is virtual time.
    pub fn run_max(mut self, run_max: Duration) -> Self {
        self.setup.run_max = run_max;
        self
    }

    /// Starts the nodes, runs a test, and ends all nodes.
    ///
    /// The test begins when the nodes know each other and the cluster has a leader. Inside it, `?` takes all errors.
    ///
    /// # Errors
    ///
    /// [`Failure`] with the error of the test, or of a node that did not start.
    ///
    /// # Panics
    ///
    /// If the test panics, or in a tokio runtime: the test function is a plain `#[test]`.
    pub fn run<T: 'static>(
        self,
        test: impl AsyncFnOnce(LocalMesh) -> Result<T, BoxError> + 'static,
    ) -> Result<T, Failure> {
        if self.is_simulated {
            simulated::run(&self.setup, test)
        } else {
            loopback::run(&self.setup, test)
        }
    }
}
