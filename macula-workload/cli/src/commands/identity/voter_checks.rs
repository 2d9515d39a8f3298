//! Refusal of changes to identities that would stop the key-value store.

use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use macula_core::escape;
use macula_core::identity::NodeId;
use macula_workload::Config;
use macula_workload::admin::op::raft::ClusterStatus;
use macula_workload::admin::{AdminRequest, op};
use macula_workload::consensus::has_voter_files;

use crate::commands::client::read;

/// Returns the folder with the files of a node's voter, if there are any.
fn voter_folder(folder: &Path) -> Option<PathBuf> {
    // The folder of an identity need not have a configuration.
    let configured = Config::open(folder).ok().and_then(|config| config.consensus().folder);
    configured.into_iter().chain([folder.join("consensus")]).find(|files| has_voter_files(files))
}

/// Fails if the node of a folder has the files of a voter, which belong to its current id.
pub(super) fn check_new_key(folder: &Path, node: NodeId) -> anyhow::Result<()> {
    let Some(files) = voter_folder(folder) else { return Ok(()) };
    let files = escape::shell_path(&files);
    bail!(
        "nothing changed: {files} has the files of a voter, which a node with a new key cannot use. \
         If this is the only voter, run `macula backup save FILE` while it runs. \
         Otherwise run `macula raft remove-voter {node}`, unless it is removed already. \
         Then stop the node, move {files} away, and repeat this command. \
         Start the only voter, and run `macula backup restore FILE`. \
         Start any other with `mesh.seeds` and `consensus.role = \"voter\"`, and run `macula raft add-voter NEW_NODE_ID` on a voter. \
         `--force` overrides this check"
    )
}

/// Fails if the node at an admin socket reports that the quorum depends on `node`.
pub(super) fn check_revocation(socket: &Path, node: NodeId) -> anyhow::Result<()> {
    // A revocation has to work without a running node, and without a store.
    let request = AdminRequest::from(op::RaftStatus { node: None });
    let Ok(status) = request.send(socket) else { return Ok(()) };
    let Ok(status) = read::<ClusterStatus>(&status) else { return Ok(()) };

    let node = node.to_string();
    let voters: Vec<_> = status.members.iter().filter(|member| member.role == "voter").collect();
    let Some(revoked) = voters.iter().find(|voter| voter.node == node) else { return Ok(()) };

    // A silent voter may only be restarting. A revocation is final, so it counts even while the store has no quorum.
    let majority = voters.len() / 2 + 1;
    let responding = voters.iter().filter(|voter| voter.responds).count();
    let leaves_no_majority = voters.len() - 1 < majority;
    let is_needed = leaves_no_majority || (revoked.responds && responding <= majority);

    let first_step = if voters.len() == 1 {
        "Add another voter, and run"
    } else if responding < majority {
        "Start the silent voters, and run"
    } else if responding < voters.len() {
        "Start or remove the silent voters, and run"
    } else {
        "First run"
    };
    ensure!(
        !is_needed,
        "nothing changed: the store would lose its quorum without this voter. \
         {first_step} `macula raft remove-voter {node}`. `--force` overrides this check"
    );
    Ok(())
}
