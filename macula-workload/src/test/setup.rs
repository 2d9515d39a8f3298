//! Settings of a mesh for a test, and its way from the first start of a node to the test.

use std::fmt::Debug;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use macula_core::random::SeededRng;
use macula_infra::membership::update::MemberStatus;
use macula_platform::consensus::ClusterRole;
use macula_platform::kv::Error;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::error::{BoxError, TestTooLong, describe};
use super::mesh::{LocalMesh, NodePhase, NodeSlot};
use super::simulation::meet_quickly;
use crate::config::{Config, DataPath};
use crate::node::Node;

/// Key that each node reads to show that it finds the leader.
const PROBE: &str = "macula/test/probe";

/// Function that starts the program on a node.
pub(super) type Program =
    dyn Fn(Node) -> Pin<Box<dyn Future<Output = Result<(), BoxError>>>> + Send + Sync;

/// Function that changes the configuration of a node, by its index.
pub(super) type ConfigChange = dyn Fn(usize, &mut Config) + Send + Sync;

/// Settings of a mesh.
#[derive(Clone)]
pub(super) struct MeshSetup {
    pub(super) nodes: usize,
    pub(super) seed: u64,
    pub(super) voters: Option<usize>,
    pub(super) change: Option<Arc<ConfigChange>>,
    pub(super) program: Option<Arc<Program>>,
    pub(super) wait_max: Duration,
    pub(super) run_max: Duration,
}

impl Debug for MeshSetup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MeshSetup")
            .field("nodes", &self.nodes)
            .field("seed", &self.seed)
            .finish_non_exhaustive()
    }
}

impl MeshSetup {
    /// Returns the number of voters: three if there are enough nodes, so that one can fail, and otherwise one.
    fn voters(&self) -> usize {
        let usual = if self.nodes < 3 { 1 } else { 3 };
        self.voters.unwrap_or(usual).clamp(1, self.nodes)
    }

    /// Returns the configuration of a node, without addresses. Its files are in `data`.
    pub(super) fn config(&self, index: usize, mut config: Config, data: &Path) -> Config {
        config.node.name = format!("node{index}");
        config.store_size.ballast_kib = 0;
        meet_quickly(&mut config);
        if let Some(change) = &self.change {
            change(index, &mut config);
        }

        let cluster = &mut config.consensus.group;
        cluster.join = false;
        cluster.role = match index {
            0 => ClusterRole::Founder,
            index if index < self.voters() => ClusterRole::Voter,
            _ => ClusterRole::Client,
        };

        let data = data.join(index.to_string());
        let Config { consensus, crdt, .. } = &mut config;
        for (folder, name) in [(&mut consensus.folder, "consensus"), (&mut crdt.folder, "crdt")] {
            if *folder == DataPath::Auto {
                *folder = DataPath::At(data.join(name));
            }
        }
        config
    }

    /// Completes the start of an incarnation: waits until the nodes have formed a mesh, and starts the program.
    pub(super) async fn launch(
        &self,
        slot: &NodeSlot,
        started: Result<Node, String>,
        mut is_formed: watch::Receiver<bool>,
    ) {
        let failed = |why: String| drop(slot.phase.send_replace(NodePhase::Failed(why)));
        let node = match started {
            Ok(node) => node,
            Err(why) => return failed(why),
        };

        let up =
            |is_ready| NodePhase::Up { node: node.clone(), runtime: Handle::current(), is_ready };
        drop(slot.phase.send_replace(up(false)));
        if is_formed.wait_for(|is_formed| *is_formed).await.is_err() {
            return;
        }

        if let Some(program) = &self.program {
            match AssertUnwindSafe(program(node.clone())).catch_unwind().await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    return failed(format!("the program on it failed: {}", describe(error)));
                }
                Err(_panic) => return failed("the program on it panicked".to_owned()),
            }
        }
        drop(slot.phase.send_replace(up(true)));
    }

    /// Waits until the mesh is ready, and runs the test.
    pub(super) async fn direct<T>(
        &self,
        mesh: LocalMesh,
        is_formed: &watch::Sender<bool>,
        test: impl AsyncFnOnce(LocalMesh) -> Result<T, BoxError>,
    ) -> Result<T, BoxError> {
        for index in 0..mesh.len() {
            mesh.started(index, false).await?;
        }

        self.form(&mesh).await?;
        is_formed.send_replace(true);
        for index in 0..mesh.len() {
            mesh.started(index, true).await?;
        }

        let ended = tokio::time::timeout(self.run_max, test(mesh)).await;
        ended.map_err(|_elapsed| TestTooLong(self.run_max))?
    }

    /// Adds the voters to the cluster, and waits until each node knows all others and finds the leader.
    async fn form(&self, mesh: &LocalMesh) -> Result<(), BoxError> {
        let nodes = mesh.nodes();
        let founder = mesh.node(0);
        for voter in 1..self.voters() {
            let operator = founder.kv().operator();
            let voter = mesh.id(voter);
            mesh.until_ok(async || operator.add_voter(voter).await).await?;
        }

        let others = nodes.len() - 1;
        mesh.until(
            async || members_alive(&nodes),
            |alive| alive.iter().all(|count| *count == others),
        )
        .await?;

        for node in &nodes {
            // A refusal of the leader is an answer, too.
            let has_leader =
                |read: &Result<_, Error>| matches!(read, Ok(_) | Err(Error::Forbidden(_)));
            drop(mesh.until(async || node.kv().get(PROBE).await, has_leader).await?);
        }
        Ok(())
    }
}

/// Returns how many other members each node takes for alive.
fn members_alive(nodes: &[Node]) -> Vec<usize> {
    let alive = |node: &Node| {
        let members = node.mesh().membership().members().into_iter();
        members.filter(|member| member.status == MemberStatus::Alive).count()
    };
    nodes.iter().map(alive).collect()
}

/// Temporary folder of a test, which is removed at its end.
#[derive(Debug)]
pub(super) struct DataFolder(PathBuf);

impl DataFolder {
    pub(super) fn new() -> std::io::Result<Self> {
        let name = format!("macula-test-{:016x}", SeededRng::from_process().next_u64());
        let path = std::env::temp_dir().join(name);
        macula_core::os::create_private_dir(&path)?;
        Ok(Self(path))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for DataFolder {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.0));
    }
}
