//! Connection of a node's voter to its configuration and its mesh.

use std::collections::BTreeSet;
use std::path::PathBuf;

use macula_core::identity::NodeId;
use macula_infra::dht::proto::table::RoutingSnapshot;
use macula_infra::membership::update::MemberRole;
use macula_platform::consensus::has_voter_files;

use crate::config::{CONSENSUS, Config};

/// Configuration that would leave the files of a voter unused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} has the files of a voter, which this node would not run because of `{key}`. Nothing was changed. Undo that setting. If the cluster has removed the voter, move the folder away instead",
    folder.display()
)]
pub struct UnusedVoterFiles {
    folder: PathBuf,
    key: &'static str,
}

/// Checks that a node which has the files of a voter runs that voter.
pub(super) fn check_files(config: &Config) -> Result<(), UnusedVoterFiles> {
    let used = config.consensus().folder.filter(|folder| has_voter_files(folder));
    let usual = config.usual_consensus_folder().filter(|folder| has_voter_files(folder));
    let beside_identity = config.tls.directory.as_ref().map(|folder| folder.join(CONSENSUS));
    let unused = match usual {
        Some(folder) => Some((folder, "consensus.folder")),
        None => beside_identity
            .filter(|folder| has_voter_files(folder))
            .map(|folder| (folder, "node.data_folder")),
    };

    match (used, unused) {
        (Some(folder), _) if config.mesh.role == MemberRole::Bootstrap => {
            Err(UnusedVoterFiles { folder, key: "mesh.role" })
        }
        (None, Some((folder, key))) => Err(UnusedVoterFiles { folder, key }),
        _ => Ok(()),
    }
}

/// Returns the nodes that the configuration and the saved routing table name.
pub(super) fn contacts(config: &Config, saved: &RoutingSnapshot) -> BTreeSet<NodeId> {
    let saved = saved.entries.iter().map(|peer| peer.contact.node);
    config.peers.keys().copied().chain(saved).collect()
}
