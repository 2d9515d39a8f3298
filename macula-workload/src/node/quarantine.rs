//! A node that starts with a damaged file of its identity: it runs its own actors, and stays out of the mesh.
//!
//! Invariants, until the files are loaded:
//!
//! 1. The node trusts only a realm that it has just generated. So it has no peer, and a lost revocation list admits none.
//! 2. The node founds no cluster, because it cannot ask its mesh for an existing one.
//! 3. With a temporary key, the node neither reads nor writes stored data. That data belongs to its real id.
//! 4. The access rules do not restrict the node itself. Its temporary certificate has neither roles nor a name, so the rules
//!    could keep it from serving its own actors. They still restrict admin tokens.
//!
//! The tree of a node is built once. So the node joins without a restart only if it already has its real id and realm, and if
//! it would not have founded a cluster.

use std::sync::Arc;

use macula_core::identity::NodeId;
use macula_core::identity::file::read_public;
use macula_infra::access::{Action, PermissionRule, RuleSet};
use macula_infra::mesh::Mesh;
use macula_infra::transport::tls::Credentials;
use macula_platform::consensus::{ClusterRole, has_voter_files};
use macula_platform::tier::Platform;
use macula_workload_operations::health::{self, FindingKind, NodeFinding, ReportedFindings};

use crate::config::{Config, DataPath, Tls};
use crate::identity::damage::{DamagedFile, DamagedIdentity};
use crate::identity::{
    DEFAULT_REALM, Error, NODE_CERTIFICATE, NODE_KEY, REALM_CERTIFICATES, REVOKED,
};

/// Name among the reported findings.
const SOURCE: &str = "damaged identity";

/// State of a node whose identity could not be loaded.
#[derive(Debug)]
pub(super) struct Quarantine {
    identity: DamagedIdentity,
    /// Id with which the node runs.
    node: NodeId,
    /// Realm whose names the node uses, if the file that names it is damaged.
    assumed_realm: Option<String>,
    /// True if repaired files take effect only at the next start.
    needs_restart: bool,
}

/// Reads the credentials of a node. If some of their files are damaged, returns credentials that stand in for them.
pub(super) fn open(config: &Config) -> Result<(Credentials, Option<Quarantine>), Error> {
    let has_realm = config.mesh.realm.is_some();
    let realm = if has_realm { Ok(None) } else { config.tls.realm_name() };
    let identity = match realm.and_then(|_name| config.tls.credentials()) {
        Ok(credentials) => return Ok((credentials, None)),
        Err(failure) => DamagedIdentity::find(&config.tls, failure)?,
    };

    let assumed_realm = (!has_realm && identity.has(REALM_CERTIFICATES))
        .then(|| identity.issuing_realm.clone().unwrap_or_else(|| DEFAULT_REALM.to_owned()));
    let needs_restart =
        identity.has(NODE_KEY) || (may_found_alone(config) && !has_stored_voter(config));

    let credentials = identity.stand_in()?;
    let node = credentials.node();
    Ok((credentials, Some(Quarantine { identity, node, assumed_realm, needs_restart })))
}

/// Returns the configuration from which the tree of a node is built.
pub(super) fn restrict(quarantine: Option<&Quarantine>, configured: &Arc<Config>) -> Arc<Config> {
    match quarantine {
        Some(quarantine) => Arc::new(quarantine.restrict(configured)),
        None => Arc::clone(configured),
    }
}

impl Quarantine {
    fn restrict(&self, configured: &Config) -> Config {
        let mut config = configured.clone();
        if let Some(realm) = &self.assumed_realm {
            config.mesh.realm = Some(realm.clone());
        }

        if self.needs_restart {
            config.consensus.group.role = ClusterRole::Client;
            config.consensus.folder = DataPath::None;
        } else if may_found_alone(&config) {
            // The files of a voter may be from a start that ended before it had a cluster. A voter that joins founds none.
            config.consensus.group.role = ClusterRole::Voter;
            config.consensus.group.join = true;
            config.formation.expected_voters = 0;
        }

        if self.identity.has(NODE_KEY) {
            detach_from_data(&mut config);
        }
        config
    }

    /// Returns the rule that allows the node itself everything.
    fn own_rule(&self) -> PermissionRule {
        PermissionRule {
            actions: Action::ALL.into(),
            nodes: vec![self.node],
            ..PermissionRule::default()
        }
    }

    /// Restricts the tiers that are about to start, and reports the damaged files.
    pub(super) fn begin(
        &self,
        configured: &Config,
        mesh: &Mesh,
        platform: &Platform,
        reported: &ReportedFindings,
    ) {
        // The rule is no part of the configuration, which may already have as many rules as it can take.
        let mut access = configured.access.clone();
        access.rules.insert(0, self.own_rule());
        mesh.access().replace(access);

        // Writes to buckets that should be on disk would succeed, and be lost.
        if self.identity.has(NODE_KEY) {
            let reason = "the node has started with a damaged node.key: restore that file, and restart the node";
            platform.types.withhold(configured.crdt.settings.durable.clone(), reason);
        }

        for finding in self.findings() {
            tracing::error!("{}; {}", finding.reason, finding.remedy);
        }
        report(Some(self), reported);
    }

    fn findings(&self) -> impl Iterator<Item = NodeFinding> {
        let then = if self.needs_restart {
            "then restart the node"
        } else {
            "the node then joins by itself"
        };
        self.identity.files.iter().map(move |DamagedFile { path, error }| {
            let reason = format!("the node stays out of the mesh, because it has started with a damaged file: {error}");
            let is_shared = path.ends_with(REALM_CERTIFICATES) || path.ends_with(REVOKED);
            let source = if is_shared {
                "another node of the realm"
            } else if path.ends_with(NODE_CERTIFICATE) {
                "a backup, or get a new one with `macula init --enrol`"
            } else {
                "a backup"
            };

            let mut finding = health::new_finding(FindingKind::IdentityDamaged, reason);
            finding.remedy = format!("restore {} from {source}; {then}", path.display());
            finding
        })
    }

    /// Checks that the running node can take the files as they are now.
    fn check_repair(&mut self, tls: &Tls) -> Result<(), Error> {
        // A revocation list is optional, so its deletion would count as a repair, and admit the revoked nodes.
        if let Some(folder) = tls.directory.as_ref().filter(|_| self.identity.has(REVOKED)) {
            read_public(&folder.join(REVOKED))?;
        }

        if let Some(assumed) = &self.assumed_realm {
            self.needs_restart |= tls.realm_name()?.as_deref().unwrap_or(DEFAULT_REALM) != assumed;
        }
        if self.needs_restart {
            // A file that is still damaged has its own error.
            tls.credentials()?;
            return Err(Error::RestartRequired);
        }
        Ok(())
    }
}

/// Loads the files of an identity into the credentials of a running node, which ends its quarantine if it has one.
pub(super) fn reload(
    quarantine: &mut Option<Quarantine>,
    tls: &Tls,
    mesh: &Mesh,
) -> Result<(), Error> {
    let Some(current) = quarantine else { return tls.reload(mesh.credentials()) };
    current.check_repair(tls)?;

    // The generated realm has signed none of these lists. They are read first, because a new trust makes the node save its lists.
    let lists = mesh.enrolment().saved_lists();
    tls.reload(mesh.credentials())?;
    lists.restore(mesh.credentials());

    if let Some(ended) = quarantine.take() {
        // The program may have replaced the rules since the start.
        let current = mesh.access().rules();
        if let Some(rules) = current.rules.strip_prefix(&[ended.own_rule()]) {
            mesh.access().replace(RuleSet { default: current.default, rules: rules.to_vec() });
        }
    }
    Ok(())
}

/// Replaces the findings about damaged files.
pub(super) fn report(quarantine: Option<&Quarantine>, reported: &ReportedFindings) {
    reported.set(SOURCE, quarantine.into_iter().flat_map(Quarantine::findings));
}

/// Returns true if a node without a cluster may found one that has no other voter.
fn may_found_alone(config: &Config) -> bool {
    let group = &config.consensus.group;
    let has_seeds = !config.mesh.bootstrap.seeds.is_empty() || !config.peers.is_empty();
    match config.formation.expected_voters {
        0 => group.founds(has_seeds),
        1 => group.role != ClusterRole::Client,
        _ => false,
    }
}

/// Returns true if the node has the files of a voter.
fn has_stored_voter(config: &Config) -> bool {
    config.consensus().folder.is_some_and(|folder| has_voter_files(&folder))
}

/// Removes all files from a configuration but those of the admin interfaces, and all nodes to dial.
fn detach_from_data(config: &mut Config) {
    config.admin.socket = config.admin_socket().map_or(DataPath::None, DataPath::At);
    config.admin.token_file = config.admin_token_file().map_or(DataPath::None, DataPath::At);

    config.data_folder = DataPath::None;
    config.admin.audit_folder = DataPath::None;
    config.endpoint.history_folder = DataPath::None;
    config.node.counters_file = DataPath::None;
    config.mesh.table_file = DataPath::None;
    config.crdt.folder = DataPath::None;
    config.crdt.settings.durable.clear();

    config.mesh.bootstrap.seeds.clear();
    config.peers.clear();
}

#[cfg(test)]
mod tests;
