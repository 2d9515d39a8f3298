//! The platform's part of a node's tree.
//!
//! ```text
//! platform          one_for_one
//! ├─ consensus      rest_for_one    later children depend on earlier ones: raft, kv
//! └─ replicator     one_for_one
//!    ├─ registers
//!    └─ crdt
//! ```

use std::sync::Arc;
use std::time::Duration;

use macula_core::audit::ChangeRecorder;
use macula_core::path::InvalidId;
use macula_core::supervision::{ChildSpec, Strategy, Supervisor, SupervisorHandle};

use macula_platform_crdt::registers::{self, Registers};
use macula_platform_crdt::{self as crdt, Replicator};
use macula_platform_store::consensus::{self, Consensus};

/// Maximum number of restarts within [`PERIOD`], for each supervisor of the tier.
const INTENSITY: u32 = 10;

/// The period of [`INTENSITY`].
const PERIOD: Duration = Duration::from_secs(60);

/// Handles of the actors in the tier. They are valid before the start and across restarts.
#[derive(Debug, Clone)]
pub struct Platform {
    /// The node's registers.
    pub registers: Registers,
    /// Supervisor of consensus.
    pub consensus_supervisor: SupervisorHandle,
    /// Consensus handles of this node.
    pub consensus: Consensus,
    /// Supervisor of replicated data types.
    pub replicator: SupervisorHandle,
    /// The node's replicated types.
    pub types: Replicator,
}

impl Platform {
    /// Reports changes of voters, leaders and members of buckets to the audit of the node.
    pub fn report_changes_to(&self, audit: &Arc<dyn ChangeRecorder>) {
        self.consensus.report_changes_to(Arc::clone(audit));
        self.types.report_changes_to(self.consensus.node, Arc::clone(audit));
    }
}

/// Error of building the tier. Nothing was built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The configuration of consensus is not valid.
    #[error("consensus: {0}")]
    Consensus(#[from] consensus::Error),
    /// The configuration of replicated types is not valid.
    #[error("crdt: {0}")]
    Crdt(#[from] crdt::tree::BuildError),
    /// An id in the tree is not valid.
    #[error(transparent)]
    Id(#[from] InvalidId),
}

/// Creates the supervisor `platform`, and the handles of its actors.
///
/// # Errors
///
/// [`Error`] if one of the configurations is invalid.
pub fn spec(
    config: &consensus::Config,
    parts: consensus::RaftKvParts,
    types: crdt::tree::ReplicatorParts,
) -> Result<(ChildSpec, Platform), Error> {
    let (consensus_tree, consensus) = consensus::supervisor(config, parts)?;
    let (crdt, types) = crdt::tree::worker(types)?;
    if let Some(voter) = &consensus.voter {
        let group = voter.group.clone();
        types.set_votes(move || {
            group.member().is_some_and(|member| member.members().voters.contains(&member.id()))
        });
    }
    let (worker, registers) = registers::worker(types.crdts.clone())?;
    let (consensus_spec, consensus_supervisor) = consensus_tree.split();
    let (replicator, replicator_handle) =
        supervisor("replicator", Strategy::OneForOne)?.child(worker).child(crdt).split();
    let platform =
        supervisor("platform", Strategy::OneForOne)?.child(consensus_spec).child(replicator);
    let handles = Platform {
        registers,
        consensus_supervisor,
        consensus,
        replicator: replicator_handle,
        types,
    };
    Ok((platform.into(), handles))
}

fn supervisor(id: &str, strategy: Strategy) -> Result<Supervisor, InvalidId> {
    Ok(Supervisor::new(id)?.strategy(strategy).intensity(INTENSITY, PERIOD))
}

#[cfg(test)]
mod tests {
    use macula_core::supervision::{RunningTree, Supervisor, TreeNode, TreeOptions};
    use macula_platform_crdt as crdt;
    use macula_platform_raft::harness::{From, Lane, Wires};
    use macula_platform_storage::harness::node;
    use macula_platform_store::consensus;
    use macula_platform_store::kv::harness::Board;

    use super::spec;
    use std::sync::Arc;

    fn alone() -> consensus::RaftKvParts {
        let way = |lane| Arc::new(From(Arc::<Wires>::default(), node(1), lane));
        consensus::RaftKvParts {
            node: node(1),
            has_seeds: false,
            mesh: <_>::default(),
            formation: <_>::default(),
            store_size: <_>::default(),
            drain: <_>::default(),
            raft: way(Lane::Raft),
            kv: way(Lane::Kv),
            change: way(Lane::Change),
            known_voters: way(Lane::KnownVoters),
            directory: Board::default().at(node(1)),
            new_life: 1,
            counters: macula_core::counters::Counters::in_memory(),
            seed: 1,
        }
    }

    fn types() -> crdt::tree::ReplicatorParts {
        let call = Arc::new(From(Arc::<Wires>::default(), node(1), Lane::Kv));
        let near = tokio::sync::watch::channel(<_>::default()).1;
        crdt::tree::ReplicatorParts {
            settings: <_>::default(),
            kinds: <_>::default(),
            origin: crdt::tree::ReplicaOrigin { node: node(1), new_life: 1, seed: 1 },
            wiring: crdt::tree::ReplicationTransport {
                call,
                near,
                knows_mesh: tokio::sync::watch::channel(true).1,
            },
        }
    }

    async fn start() -> (RunningTree, super::Platform) {
        let built = spec(&<_>::default(), alone(), types());
        let (spec, platform) = built.unwrap();
        let root = Supervisor::new("root").unwrap().child(spec);
        (root.start(TreeOptions::default()).await.unwrap(), platform)
    }

    fn paths(node: &TreeNode, found: &mut Vec<String>) {
        found.push(node.path.to_string());
        for child in &node.children {
            paths(child, found);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn platform_tree_has_children_in_order() {
        let (root, platform) = start().await;
        let picture = root.snapshot().await;
        assert!(picture.is_healthy(), "{picture:?}");
        let mut found = Vec::new();
        paths(&picture, &mut found);
        assert_eq!(
            found,
            [
                "root",
                "platform",
                "platform/consensus",
                "platform/consensus/raft",
                "platform/consensus/kv",
                "platform/consensus/election",
                "platform/consensus/join",
                "platform/replicator",
                "platform/replicator/registers",
                "platform/replicator/crdt"
            ]
        );
        let path = platform.registers.handle().path().unwrap();
        assert_eq!(path.as_str(), "platform/replicator/registers");
        root.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn registers_survive_supervisor_restart() {
        let (root, platform) = start().await;
        platform.registers.insert("kept", &1).await.unwrap();
        let mut events = root.events();
        platform.replicator.cell().unwrap().kill();
        while !events.recv().await.unwrap().path.as_str().ends_with("registers") {}
        // A call during the restart fails, and changes nothing.
        let mut kept = platform.registers.get::<u32>("kept").await;
        while kept.is_err() {
            tokio::task::yield_now().await;
            kept = platform.registers.get::<u32>("kept").await;
        }
        assert_eq!(kept.unwrap(), Some(1));
        root.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn every_acknowledged_write_survives_kills() {
        let (root, platform) = start().await;
        let registers = Arc::new(platform.registers);
        let writer = tokio::spawn({
            let registers = Arc::clone(&registers);
            async move {
                let mut acknowledged = Vec::new();
                for n in 0..200_u32 {
                    let key = format!("key/{n:03}");
                    if let Ok(stamp) = registers.insert(key.as_str(), &n).await {
                        acknowledged.push((key, n, stamp));
                    }
                    tokio::task::yield_now().await;
                }
                acknowledged
            }
        });
        // Fewer kills than the intensity of the supervisor above.
        for _ in 0..8 {
            for _ in 0..20 {
                tokio::task::yield_now().await;
            }
            let incarnation = registers.handle().incarnation();
            if let Some(actor) = registers.handle().actor_ref() {
                actor.kill();
            }
            while registers.handle().incarnation() == incarnation
                || registers.stats().await.is_err()
            {
                tokio::task::yield_now().await;
            }
        }
        let acknowledged = writer.await.unwrap();
        assert!(acknowledged.len() >= 100, "{} writes", acknowledged.len());
        assert!(acknowledged.is_sorted_by_key(|(_, _, stamp)| *stamp));
        for (key, n, stamp) in acknowledged {
            let register = registers.read(key.as_str()).await.unwrap().unwrap();
            assert_eq!(register.stamp, stamp);
            assert_eq!(registers.get::<u32>(key).await.unwrap(), Some(n));
        }
        assert_eq!(registers.handle().incarnation(), 9);
        root.stop().await;
    }
}
