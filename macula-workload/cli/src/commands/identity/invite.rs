//! `macula identity invite`: the token with which a new node enrols.

use std::time::Duration;

use macula_core::escape;
use macula_core::identity::{InvalidNodeName, check_node_name};
use macula_workload::admin::op;
use macula_workload::admin::op::identity::{
    CertificateStanding, IdentityListing, NodeCertificateStatus,
};
use macula_workload::bootstrap::Seed;

use super::outdated_names;
use crate::commands::client::{TargetArgs, query, read, send};
use crate::commands::init::name;
use crate::commands::report::{count, time};
use crate::commands::{CommandFailure, positive_duration, print_stderr};

#[derive(Debug, clap::Args)]
pub(in crate::commands) struct InviteArgs {
    /// Name of the node, which its certificate and access rules have.
    #[arg(value_parser = certified_name)]
    name: String,
    /// Role of the node. Repeat the option for several roles.
    #[arg(long = "role", value_name = "ROLE", value_parser = name)]
    roles: Vec<String>,
    /// Number of nodes that may enrol. With more than one, each is called NAME-xxxxxxxxxx, by the beginning of its id.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
    /// Time in which the token has to be used.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = positive_duration)]
    valid_for: Duration,
    /// Address or host of a member that the node can reach, with its port. Repeat the option for several [default: the
    /// addresses of the issuers].
    #[arg(long = "address", value_name = "ADDR")]
    addresses: Vec<Seed>,
    #[command(flatten)]
    target: TargetArgs,
}

/// Parses the name that a certificate gives to a node.
pub(super) fn certified_name(text: &str) -> Result<String, InvalidNodeName> {
    check_node_name(text).map(str::to_owned)
}

pub(super) fn run(args: &InviteArgs) -> Result<(), CommandFailure> {
    let mut roles = args.roles.clone();
    roles.sort();
    roles.dedup();
    let request = op::IdentityInvite {
        name: args.name.clone(),
        roles,
        count: args.count,
        valid_for_s: args.valid_for.as_secs(),
        addresses: args.addresses.iter().map(Seed::to_string).collect(),
    };

    // Standard output has only the token, so that a script can take it.
    let invitation = query(&args.target, request)?;
    invitation.print(&args.target, |invitation| invitation.token.clone())?;

    let nodes = count(args.count, "node", "nodes");
    let until = time(invitation.expires_at_s);
    let addresses = invitation.addresses.join(", ");
    print_stderr(&escape::line(&format!(
        "the token enrols {nodes} until {until}, through {addresses}. Keep it secret, and run on the new machine: macula init DIR --enrol TOKEN"
    )));
    if let Some(holder) = holder_of_name(args) {
        print_stderr(&escape::line(&format!(
            "the node {holder} has this name, so only that node can use the token. For another machine, first run `macula identity revoke {holder}`"
        )));
    }
    if let Some(names) = outdated_names(&invitation.outdated) {
        print_stderr(&escape::line(&format!(
            "these members run a release before 0.5.0: {names}. If such a release has created the realm, they accept the new node only with the realm.pem that `macula identity delegate` has written"
        )));
    }
    Ok(())
}

/// Returns the id of the node that has the invited name. The operator should know that before the machine is at its site.
fn holder_of_name(args: &InviteArgs) -> Option<String> {
    let request = op::IdentityList { matching: Some(args.name.clone()) };
    let listing: IdentityListing = read(&send(&args.target, request).ok()?).ok()?;
    let has_name = |node: &NodeCertificateStatus| {
        node.name.as_ref() == Some(&args.name) && node.state != CertificateStanding::Revoked
    };
    listing.nodes.into_iter().find(has_name).filter(|_| args.count == 1).map(|node| node.id)
}
