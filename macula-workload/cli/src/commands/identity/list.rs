//! `macula identity list` and `macula identity crl`: the certificates of a realm, and its revocation lists.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use macula_core::escape;
use macula_workload::admin::op;
use macula_workload::admin::op::identity::{
    CertificateStanding, IdentityListing, NodeCertificateStatus,
};
use serde_json::{Value, json};

use crate::commands::client::{TargetArgs, ensure, list, print_response, query, read, send};
use crate::commands::realm::{self, issued, names};
use crate::commands::report::{count, format_value, number, report, string, table, time};
use crate::commands::{CommandFailure, error_text, print_stderr};

#[derive(Debug, clap::Args)]
pub(in crate::commands) struct ListArgs {
    /// Only the node or the invitations with this name, or the nodes whose ids begin with it.
    name: Option<String>,
    /// Folder of the realm's key, whose files have the nodes that this key has issued [default: the folder of the node]. The
    /// command needs no passphrase.
    #[arg(long, value_name = "DIR")]
    authority: Option<PathBuf>,
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) fn run(args: &ListArgs) -> Result<(), CommandFailure> {
    let from_node = send(&args.target, op::IdentityList { matching: args.name.clone() });
    let mut listing: IdentityListing = match from_node {
        Ok(response) => read(&response)?,
        // The machine of the realm's key may have no node.
        Err(CommandFailure::Runtime(error) | CommandFailure::Usage(error))
            if args.authority.is_some() =>
        {
            let reason = error_text(&error);
            print_stderr(&escape::line(&format!(
                "the list lacks the nodes of issuers, because no node responds: {reason}"
            )));
            IdentityListing::default()
        }
        Err(failure) => return Err(failure),
    };

    let node_folder = || Some(args.target.configuration().ok()?.parent()?.to_owned());
    if let Some(folder) = args.authority.clone().or_else(node_folder) {
        let mut in_ledger = ledger_nodes(&folder)?;
        if let Some(text) = &args.name {
            in_ledger.retain(|node| node.name.as_ref() == Some(text) || node.id.starts_with(text));
        }
        add_missing(&mut listing.nodes, in_ledger);
    }
    listing.nodes.sort_by(|one, other| (&one.name, &one.id).cmp(&(&other.name, &other.id)));

    let response = serde_json::to_value(&listing).map_err(anyhow::Error::from)?;
    print_response(&args.target, &response, text)?;
    let error = listing.store_error.as_deref();
    ensure(
        error.is_none(),
        format!(
            "the list lacks enrolled nodes that are off, and invitations: {}",
            error.unwrap_or_default()
        ),
    )
}

pub(super) fn print_lists(target: &TargetArgs) -> Result<(), CommandFailure> {
    let response = query(target, op::IdentityLists {})?;
    // An empty file is an error for each reader of revocation lists.
    ensure(!response.lists.is_empty(), "the node has no revocation list")?;
    let lines = response.lists.lines().map(escape::line).collect::<Vec<_>>().join("\n");
    response.print(target, |_escaped| lines)
}

/// Returns the nodes that the realm's key in a folder has issued. A folder without that ledger has none.
pub(super) fn ledger_nodes(folder: &Path) -> anyhow::Result<Vec<NodeCertificateStatus>> {
    let revoked = issued::read(folder, issued::REVOKED)?;
    let mut named = names::read(folder)?;

    let mut nodes = BTreeMap::new();
    for entry in issued::read(folder, issued::ISSUED)? {
        let state = if revoked.iter().any(|known| known.serial == entry.serial) {
            CertificateStanding::Revoked
        } else if entry.at_s < realm::now().as_secs() {
            CertificateStanding::Expired
        } else {
            CertificateStanding::Valid
        };
        // The ledger is in the order of issue, so the last entry of a node is its present certificate.
        nodes.insert(entry.node, (entry.at_s, state));
    }

    let status = nodes.into_iter().map(|(node, (not_after_s, state))| {
        let names::NamedNode { name, roles } = named.remove(&node).unwrap_or_default();
        NodeCertificateStatus {
            id: node.to_string(),
            name,
            roles,
            not_after_s,
            state,
            from_issuer: false,
            issuer: false,
            in_mesh: false,
            sole_revocations: 0,
        }
    });
    Ok(status.collect())
}

/// Adds the nodes of a ledger. For a node that the mesh knows, the ledger adds only a name that its certificate lacks.
pub(super) fn add_missing(
    nodes: &mut Vec<NodeCertificateStatus>,
    in_ledger: Vec<NodeCertificateStatus>,
) {
    let mut rest: BTreeMap<String, NodeCertificateStatus> =
        in_ledger.into_iter().map(|node| (node.id.clone(), node)).collect();
    for node in nodes.iter_mut() {
        if let Some(entry) = rest.remove(&node.id) {
            node.name = node.name.take().or(entry.name);
        }
    }
    nodes.extend(rest.into_values());
}

fn text(response: &Value) -> String {
    let nodes = list(response, "nodes");
    let invitations = list(response, "invitations");
    let row = |entry: &Value, node: &str, end: &str, state: String| {
        json!({
            "node_name": entry.get("name"),
            "id": node,
            "roles": format_value(entry.get("roles"), ","),
            "end": time(number(entry, end)),
            "state": state,
        })
    };

    let mut rows = Vec::new();
    for node in nodes {
        let marks = [("in_mesh", "member"), ("issuer", "issuer")].into_iter().filter_map(
            |(field, mark)| (node.get(field) == Some(&Value::Bool(true))).then_some(mark),
        );
        let state: Vec<&str> = [string(node, "state")].into_iter().chain(marks).collect();
        let short: String = string(node, "id").chars().take(8).collect();
        rows.push(row(node, &short, "not_after_s", state.join(", ")));
    }
    for invitation in invitations {
        let uses = count(number(invitation, "uses_left"), "use", "uses");
        rows.push(row(invitation, "-", "expires_at_s", format!("invited, {uses} left")));
    }

    let nodes = count(nodes.len(), "node", "nodes");
    let invitations = count(invitations.len(), "open invitation", "open invitations");
    report(
        &format!("{nodes}, {invitations}"),
        "",
        &table(&["node_name", "id", "roles", "end", "state"], &rows),
    )
}
