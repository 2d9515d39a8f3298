//! `macula identity revoke`: locks a node out, through the issuers or with the realm's key.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use macula_core::escape;
use macula_core::identity::{NodeId, NodeSerial};
use macula_workload::admin::nodes::{self, NodeNames, NodeResolveError};
use macula_workload::admin::op::fields::NodeReference;
use macula_workload::admin::op::identity::{
    CertificateStanding, IdentityListing, NodeCertificateStatus,
};
use macula_workload::admin::op::mesh::PeerList;
use macula_workload::admin::{AdminRequest, SOCKET, UnaryOperation, op};
use macula_workload::identity::{REALM_KEY, REVOKED};
use serde::de::DeserializeOwned;

use super::realm::{self, CONFIGURATION, issued};
use super::voter_checks::check_revocation;
use super::{list, outdated_names, realm_list};
use crate::commands::client::read;
use crate::commands::passphrase::PassphraseArgs;
use crate::commands::report::{count, listing, node_name};
use crate::commands::{home, load, print, print_json, print_stderr};

/// Step that gives a revocation to members of earlier releases. They refuse a file that lacks one of their lists.
const OUTDATED_STEP: &str = "Append the output of `macula identity crl` to their revoked.pem";

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("whose").required(true))]
pub(in crate::commands) struct RevokeArgs {
    /// Node to revoke, by its name, its id, or a prefix of the id. Open invitations with that name are withdrawn too.
    #[arg(value_name = "NODE", group = "whose")]
    name: Option<String>,
    /// Folder of a running node, which passes the revocation on [default: the current folder if it has a node or the realm's
    /// key, or else the default node].
    #[arg(long, value_name = "DIR", visible_alias = "config")]
    dir: Option<PathBuf>,
    /// Folder of the realm's key, to revoke with that key [default: the folder of --dir, for a node that this key has issued].
    #[arg(long, value_name = "DIR")]
    authority: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    /// Certificate of the node to revoke, such as its node.pem.
    #[arg(long, value_name = "FILE", group = "whose")]
    certificate: Option<PathBuf>,
    /// The same as NODE.
    #[arg(long, value_name = "NODE", group = "whose")]
    node: Option<String>,
    /// Revoke a voter even if the key-value store loses its quorum, and an issuer even if its revocations end with it.
    #[arg(long)]
    force: bool,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// Node through which the command reaches the mesh. It need not run.
struct MeshAccess {
    folder: PathBuf,
    socket: PathBuf,
}

impl MeshAccess {
    fn of(args: &RevokeArgs) -> Self {
        let here = Path::new(".");
        let is_here = args.authority.is_some()
            || !realm::present(here, &[REALM_KEY, CONFIGURATION]).is_empty();
        let default = if is_here { None } else { home::configuration(None).ok() };
        let named = args.dir.clone().or(default).unwrap_or_else(|| here.to_owned());

        let folder =
            if named.is_file() { named.parent().unwrap_or(here).to_owned() } else { named.clone() };
        let configured = load(Some(&named), &[]).ok().and_then(|config| config.admin_socket());
        Self { socket: configured.unwrap_or_else(|| folder.join(SOCKET)), folder }
    }

    fn query<O: UnaryOperation<Response: DeserializeOwned>>(
        &self,
        request: O,
    ) -> anyhow::Result<O::Response> {
        read(&AdminRequest::from(request).send(&self.socket)?)
    }

    /// Returns the names that the members announce.
    fn announced_names(&self) -> BTreeMap<NodeId, Arc<str>> {
        let peers = self.query(op::Peers {}).into_iter().flat_map(|list: PeerList| list.peers);
        peers.filter_map(|peer| Some((peer.node.parse().ok()?, peer.node_name?.into()))).collect()
    }
}

pub(super) fn run(args: &RevokeArgs) -> anyhow::Result<()> {
    let mesh = MeshAccess::of(args);
    let key_folder = args.authority.as_ref().unwrap_or(&mesh.folder);
    let text = match (args.name.as_ref().or(args.node.as_ref()), &args.certificate) {
        (Some(text), _) => text.clone(),
        (None, Some(path)) => realm::certificate_in(path)?.1.node_id.to_string(),
        (None, None) => anyhow::bail!("name the node to revoke"),
    };

    // The realm's key revokes without a running node too.
    let mut known =
        mesh.query(op::IdentityList { matching: Some(text.clone()) }).unwrap_or_default();
    let in_ledger = list::ledger_nodes(key_folder)?;
    let issued_by_key: BTreeSet<NodeId> =
        in_ledger.iter().filter_map(|node| node.id.parse().ok()).collect();
    list::add_missing(&mut known.nodes, in_ledger);

    // Without the store, an announced name may be that of an enrolled node which is off.
    let mut announced = mesh.announced_names();
    announced.retain(|node, _| known.store_error.is_none() || issued_by_key.contains(node));
    let node = match resolve(&text, &known, announced) {
        Err(NodeResolveError::Unknown(_)) if !known.invitations.is_empty() => None,
        resolved => Some(resolved.map_err(|error| unresolved(error, &known))?),
    };
    let status =
        node.and_then(|node| known.nodes.iter().find(|known| known.id == node.to_string()));
    if let Some(node) = node
        && !args.force
    {
        check_revocation(&mesh.socket, node)?;
        check_revocations_outlast(status)?;
    }

    let has_key = args.authority.is_some() || !realm::present(key_folder, &[REALM_KEY]).is_empty();
    let is_enrolled = status.is_some_and(|status| status.from_issuer && !status.issuer);
    let is_only_enrolled = is_enrolled && !node.is_some_and(|node| issued_by_key.contains(&node));
    let uses_key = args.authority.is_some() || (has_key && !is_only_enrolled);
    let mut summary = match node {
        Some(node) if uses_key => {
            // Earlier releases look for a certificate only in the list of its issuer. That issuer may be down.
            let by_issuers = is_enrolled.then(|| revoke_through_issuers(&mesh, node));
            let mut summary = revoke_with_key(args, &mesh, key_folder, node, status)?;
            if let Some(Err(error)) = by_issuers {
                summary.advice.push(format!("no issuer has signed the revocation, which only releases before 0.5.0 need: {}", error.root_cause()));
            }
            summary
        }
        Some(node) => revoke_through_issuers(&mesh, node)?,
        None => RevocationSummary::new(format!("no node has enrolled as {text}")),
    };
    summary.advice.extend(status.and_then(|status| open_token_advice(&mesh, status)));

    if !known.invitations.is_empty() {
        let withdrawn = mesh.query(op::IdentityWithdraw { name: text });
        let withdrawn = withdrawn
            .with_context(|| format!("{}, but its invitations are still open", summary.verdict))?;
        summary.json.insert("withdrawn_invitations".to_owned(), withdrawn.count.into());
        summary.details.push(("withdrawn invitations", withdrawn.count.to_string()));
    }
    summary.print(args.json)
}

/// Returns advice if the thief of an enrolled machine may have a token with which it can enrol again.
fn open_token_advice(mesh: &MeshAccess, node: &NodeCertificateStatus) -> Option<String> {
    let short = node.id.parse::<NodeId>().ok()?.short();
    let group = node.name.as_ref()?.strip_suffix(&format!("-{short}"))?;
    let listing = mesh.query(op::IdentityList { matching: Some(group.to_owned()) }).ok()?;
    let may_be_open = !listing.invitations.is_empty() || listing.store_error.is_some();
    may_be_open.then(|| format!(
        "the token of its group may still enrol nodes. If the machine has that token, run `macula identity revoke {group}`, and invite the group again"
    ))
}

/// Finds the node that a text means. A name in a certificate or a ledger comes first, since any member can announce any name.
fn resolve(
    text: &str,
    known: &IdentityListing,
    announced: BTreeMap<NodeId, Arc<str>>,
) -> Result<NodeId, NodeResolveError> {
    let names = |with_revoked: bool| -> NodeNames {
        let nodes = known
            .nodes
            .iter()
            .filter(|node| with_revoked || node.state != CertificateStanding::Revoked);
        nodes
            .filter_map(|node| Some((node.id.parse().ok()?, node.name.as_deref().map(Arc::from))))
            .collect()
    };
    let unless_unknown = |earlier: NodeResolveError, names: NodeNames| match earlier {
        NodeResolveError::Unknown(_) => nodes::resolve(text, &names),
        ambiguous => Err(ambiguous),
    };
    let announced = announced.into_iter().map(|(node, name)| (node, Some(name))).collect();

    // The name of a revoked node may have gone to its successor.
    nodes::resolve(text, &names(false))
        .or_else(|error| unless_unknown(error, names(true)))
        .or_else(|error| unless_unknown(error, announced))
}

fn unresolved(error: NodeResolveError, known: &IdentityListing) -> anyhow::Error {
    let advice = match &known.store_error {
        Some(reason) => format!("nothing changed: the names of enrolled nodes cannot be read ({reason}), so use the node's id"),
        None => "nothing changed: `macula identity list` shows the nodes that a running node knows, and with --authority those of the realm's key".to_owned(),
    };
    anyhow::Error::from(error).context(advice)
}

/// Fails for an issuer whose list is the only one that revokes some nodes. The list ends with the issuer.
fn check_revocations_outlast(status: Option<&NodeCertificateStatus>) -> anyhow::Result<()> {
    let sole_revocations = status.map_or(0, |status| status.sole_revocations);
    ensure!(
        sole_revocations == 0,
        "nothing changed: only this issuer has revoked {}, which would be accepted again. First make another node an issuer with the same roles, which copies these revocations. `--force` overrides this check",
        count(sole_revocations, "node", "nodes")
    );
    Ok(())
}

/// Result of the command.
struct RevocationSummary {
    verdict: String,
    details: Vec<(&'static str, String)>,
    json: serde_json::Map<String, serde_json::Value>,
    advice: Vec<String>,
}

impl RevocationSummary {
    fn new(verdict: String) -> Self {
        Self { verdict, details: Vec::new(), json: serde_json::Map::new(), advice: Vec::new() }
    }

    /// Names the members that do not get the revocation, with the step that gives it to them.
    fn note_outdated(&mut self, outdated: &[NodeReference], step: &str) {
        let ids: Vec<&str> = outdated.iter().map(|node| node.node.as_str()).collect();
        self.json.insert("outdated".to_owned(), ids.into());
        if let Some(names) = outdated_names(outdated) {
            self.advice.push(format!("these members run a release before 0.5.0, and still accept the node: {names}. {step}"));
        }
    }

    fn print(&self, as_json: bool) -> anyhow::Result<()> {
        if as_json {
            print_json(&self.json)?;
        } else {
            print(&listing(&self.verdict, &self.details))?;
        }
        self.advice.iter().for_each(|advice| print_stderr(&escape::line(advice)));
        Ok(())
    }
}

fn revoke_through_issuers(mesh: &MeshAccess, node: NodeId) -> anyhow::Result<RevocationSummary> {
    let revoked = mesh.query(op::IdentityRevoke { node: node.to_string() });
    let revoked = revoked.context(
        "cannot revoke the node without the realm's key, whose folder --authority names",
    )?;

    let mut summary = RevocationSummary::new(format!("revoked node {node}"));
    let issuers = revoked.issuers.iter();
    summary.details.extend(
        issuers.map(|issuer| ("signed by", node_name(&issuer.node, issuer.node_name.as_deref()))),
    );
    let issuers: Vec<&str> = revoked.issuers.iter().map(|issuer| issuer.node.as_str()).collect();
    summary.json.insert("node".to_owned(), node.to_string().into());
    summary.json.insert("issuers".to_owned(), issuers.into());

    let step = format!(
        "{OUTDATED_STEP}; if the realm's key has ever issued the node, revoke it with --authority first"
    );
    summary.note_outdated(&revoked.outdated, &step);
    Ok(summary)
}

fn revoke_with_key(
    args: &RevokeArgs,
    mesh: &MeshAccess,
    folder: &Path,
    node: NodeId,
    status: Option<&NodeCertificateStatus>,
) -> anyhow::Result<RevocationSummary> {
    let authority = realm::authority(folder, &args.passphrase)?;
    let mut serials = Vec::new();
    if let Some(path) = &args.certificate {
        serials.push(realm_list::revocable_serial(&authority, path)?);
    } else if status.is_some_and(|status| status.from_issuer) {
        serials.push(NodeSerial::of(node).to_serial());
    }
    let in_mesh = mesh.query(op::IdentityLists {}).map(|text| text.lists);
    let list = realm_list::revoke(
        &authority,
        folder,
        node,
        serials,
        in_mesh.as_deref().unwrap_or_default(),
    )?;

    let serials: Vec<String> = list.new_serials.iter().map(|serial| issued::hex(serial)).collect();
    let files =
        [REVOKED, issued::REVOKED].map(|name| folder.join(name).to_string_lossy().into_owned());
    let certificates = count(serials.len(), "certificate", "certificates");
    let mut summary = RevocationSummary::new(format!("revoked {certificates} of node {node}"));
    summary.details.extend(serials.iter().map(|serial| ("serial", serial.clone())));
    summary.details.push(("revoked in total", list.revoked_count.to_string()));
    summary.details.extend(files.clone().map(|file| ("file", file)));
    summary.json.insert("node".to_owned(), node.to_string().into());
    summary.json.insert("serials".to_owned(), serials.into());
    summary.json.insert("revoked".to_owned(), list.revoked_count.into());
    summary.json.insert("files".to_owned(), files.to_vec().into());

    match mesh.query(op::IdentityAddList { list: list.text }) {
        Ok(spread) => {
            summary.advice.push("the running node has the list, and passes it on to all others".to_owned());
            summary.note_outdated(&spread.outdated, OUTDATED_STEP);
        }
        Err(refusal) if in_mesh.is_ok() => {
            summary.advice.push(format!("the running node has not taken {REVOKED}: {refusal}"));
        }
        Err(_not_running) => summary.advice.push(format!(
            "copy {REVOKED} into the folder of a running node, which passes it on, and of each node that runs a release before 0.5.0"
        )),
    }
    summary.advice.push(format!("keep {} beside the realm's key", issued::REVOKED));
    Ok(summary)
}
