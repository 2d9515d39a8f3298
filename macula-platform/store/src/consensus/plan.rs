//! Part of a node in the formation of its cluster, from its configuration and its mesh.

use std::collections::BTreeSet;

use macula_core::identity::NodeId;
use tokio::sync::watch;

use super::config::{ClusterRole, Config};

macula_core::settings! {
    /// Settings by which voters with the same configuration form a cluster.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct ClusterFormation {
        /// Number of voters that form the cluster, or 0. With a number, each node that is no "client" is a voter. It
        /// joins the cluster of its mesh. If there is none, this many nodes form one, and accept no data before.
        /// Use more than half of the number of these nodes, and the same value on all.
        pub expected_voters: usize = 0, 0..=15;
    }
}

/// Other nodes that a voter asks before it founds a cluster.
#[derive(Debug, Clone)]
pub struct MeshView {
    /// Members of the mesh.
    pub members: watch::Receiver<BTreeSet<NodeId>>,
    /// True once this node knows the members, or is the first one.
    pub is_known: watch::Receiver<bool>,
    /// Nodes from the configuration, and from before the last stop.
    pub contacts: BTreeSet<NodeId>,
}

impl Default for MeshView {
    /// Returns the view of a node that knows no other one.
    fn default() -> Self {
        let members = watch::channel(BTreeSet::new()).1;
        Self { members, is_known: watch::channel(true).1, contacts: BTreeSet::new() }
    }
}

/// Actions of a voter that is in no cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct VoterPlan {
    /// False if the node is a voter only because it has the files of one.
    pub(super) is_configured: bool,
    /// True if the node asks an existing cluster to add it.
    pub(super) joins: bool,
    /// Number of voters with which the node forms a cluster if there is none; 0 if it forms none.
    pub(super) expected_voters: usize,
    /// Founder of the only cluster that the node may join, if one is configured.
    pub(super) founder: Option<NodeId>,
}

impl VoterPlan {
    pub(super) fn new(config: &Config, formation: ClusterFormation, has_seeds: bool) -> Self {
        let forms = formation.expected_voters > 0 && config.role != ClusterRole::Client;
        let expected_voters = if forms {
            formation.expected_voters
        } else if config.founds(has_seeds) {
            1
        } else {
            0
        };
        Self {
            is_configured: forms || config.is_voter(has_seeds),
            joins: forms || config.joins(),
            expected_voters,
            founder: config.group,
        }
    }
}
