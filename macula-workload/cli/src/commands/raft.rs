//! `macula raft`: the voters of the key-value store, through a running node.

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::Context as _;
use macula_workload::admin::{AdminRequest, op};
use serde_json::Value;

use super::client::{TargetArgs, len, list, print_response, send};
use super::force::{ForceArgs, send_forced};
use super::operate::text;
use super::report::{as_u64, count, details, number, report, span, table};
use super::{CommandFailure, escaped, print, print_stderr};

/// A node.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct NodeArgs {
    /// Node, by its name, its id or a prefix of the id.
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    target: TargetArgs,
}

/// A node, in a change that is checked.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct ChangeArgs {
    #[command(flatten)]
    force: ForceArgs,
    #[command(flatten)]
    subject: NodeArgs,
}

/// A node, or the default one.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct OptionalNodeArgs {
    /// Node to ask, by its name, its id or a prefix of the id.
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum RaftCommand {
    /// Show the voters, the leader and the reachable members, as the leader sees them.
    ///
    /// The command exits with 1 if a majority of the voters does not respond, or if they have no leader.
    #[command(after_help = "Example:\n  macula raft status")]
    Status(OptionalNodeArgs),
    /// Make a node a voter. The node gets all data first.
    ///
    /// The configuration of the node needs `consensus.role = "voter"`, which `macula init --voter` writes.
    #[command(after_help = "Example:\n  macula raft add-voter two")]
    AddVoter(ChangeArgs),
    /// Make a node a learner, which has all data and does not vote.
    #[command(after_help = "Example:\n  macula raft add-learner two")]
    AddLearner(NodeArgs),
    /// Remove a voter or learner. A leader first transfers its leadership.
    ///
    /// The command refuses if no majority of the remaining voters responds, is up to date and is not drained.
    #[command(after_help = "Example:\n  macula raft remove-voter two")]
    RemoveVoter(ChangeArgs),
    /// Replace one voter by another.
    ///
    /// If both are the same node, whose files were lost, the node gets all data from the other voters. Nodes of this
    /// version do that by themselves.
    #[command(
        after_help = "Examples:\n  macula raft replace two four\n  macula raft replace two two"
    )]
    Replace {
        /// Voter to remove.
        #[arg(value_name = "OLD_NODE")]
        old: String,
        /// Voter to add.
        #[arg(value_name = "NEW_NODE")]
        new: String,
        #[command(flatten)]
        force: ForceArgs,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Rebuild the voter of this node from the other voters, after damage to its files.
    ///
    /// A node with damaged files logs that, and does not vote. The other voters need a quorum
    /// without it; otherwise nothing is changed. The damaged files are moved aside in their folder.
    #[command(after_help = "Example:\n  macula raft rebuild --config mesh/two")]
    Rebuild {
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Continue with this node's voter alone, after a majority of the voters is lost for good.
    ///
    /// Writes that only the lost voters have are lost. Among the remaining voters, choose the one
    /// with the greatest `last_term`; if there are several, the one with the greatest `last_index`
    /// (`macula raft status --node NODE_ID`). Stop the others, and run the command on that one. The
    /// command shows the state of the voter and asks for confirmation. The new cluster refuses the
    /// voters of the old one. Add each of them again without its old files.
    #[command(after_help = "Example:\n  macula raft recover --config mesh/two")]
    Recover {
        /// Skip the confirmation.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Transfer the leadership to a voter.
    #[command(after_help = "Example:\n  macula raft transfer two")]
    Transfer(ChangeArgs),
    /// Take a snapshot of the data on a voter or learner [default: the node that gets the request].
    #[command(after_help = "Example:\n  macula raft snapshot --node two")]
    Snapshot(OptionalNodeArgs),
}

/// Fields that describe the cluster and the state of the node that was asked.
const STATUS_FIELDS: [&str; 9] = [
    "member",
    "group",
    "term",
    "last_term",
    "last_index",
    "applied",
    "revision",
    "snapshot",
    "changing",
];

pub(super) fn run(command: &RaftCommand) -> Result<(), CommandFailure> {
    if let RaftCommand::Recover { yes, target } = command {
        confirm(target, *yes)?;
    }
    let (target, request) = command.request();
    let status = send_forced(target, request)?;
    print_response(target, &status, |status| {
        let done = command.done().map(|done| format!("{done}\n")).unwrap_or_default();
        format!("{done}{}", format_status(status))
    })?;
    match command {
        RaftCommand::Status(_) => ensure_available(&status),
        _ => Ok(()),
    }
}

/// Formats the status of the cluster.
fn format_status(status: &Value) -> String {
    let members = list(status, "members");
    let voters = members.iter().filter(|member| text(member, "role") == "voter").count();
    let voters = as_u64(voters);
    let responding = voters.saturating_sub(number(status, "silent_voters"));
    let leader = match (text(status, "leader_name"), text(status, "leader")) {
        ("", "") => "no leader".to_owned(),
        ("", id) => format!("leader {id}"),
        (name, _) => format!("leader {name}"),
    };
    let verdict = match status.get("has_majority").and_then(Value::as_bool) {
        Some(true) => format!("{responding} of {voters} voters respond, {leader}"),
        Some(false) => format!(
            "THERE IS NO MAJORITY: {responding} of {voters} voters respond, and writes fail until more do. If the silent voters are lost for good, run `macula raft recover` on a remaining voter."
        ),
        None => {
            "This voter is in no cluster yet: `macula status` shows what it waits for.".to_owned()
        }
    };
    let columns = [
        "node",
        "life",
        "role",
        "version",
        "leads",
        "answers",
        "in_touch",
        "last_term",
        "last_index",
        "applied",
    ];
    let status_text = report(&verdict, &details(status, &STATUS_FIELDS), &table(&columns, members));
    let others = list(status, "other_groups");
    if others.is_empty() {
        return status_text;
    }
    let clusters = count(len(status, "other_groups"), "node belongs", "nodes belong");
    let split = format!(
        "THERE IS ANOTHER CLUSTER IN THIS REALM, with keys and values of its own: {clusters} to it"
    );
    format!("{status_text}\n\n{}", report(&split, "", &table(&["node", "group"], others)))
}

/// Fails if the cluster has no majority or no leader, or if the member is in no cluster.
fn ensure_available(status: &Value) -> Result<(), CommandFailure> {
    let has_majority = status.get("has_majority").and_then(Value::as_bool);
    let has_leader = status.get("leader").is_some_and(Value::is_string);
    let reason = match (has_majority, has_leader) {
        (Some(false), _) => "there is no majority: too few voters respond; start the others",
        (Some(true), false) => {
            "the cluster has no leader: the voters are electing one, so try again in a few seconds"
        }
        (None, _) => "this voter is in no cluster yet",
        (Some(true), true) => return Ok(()),
    };
    Err(CommandFailure::Runtime(anyhow::anyhow!(reason)))
}

/// Prints the state of the voter and what may be lost, and asks for confirmation.
fn confirm(target: &TargetArgs, yes: bool) -> Result<(), CommandFailure> {
    let found = escaped(&send(target, op::RaftRecover { confirmed: false })?);
    let voters = table(&["node", "life", "answers"], list(&found, "voters"));
    let contact_ms = found.get("heard_leader_ago_ms").and_then(Value::as_u64);
    let last_contact = contact_ms.map_or_else(
        || "This voter has had no contact with a leader since its start.".to_owned(),
        |ms| {
            let ago = span(Duration::from_millis(ms));
            format!("This voter last had contact with a leader {ago} ago.")
        },
    );
    let summary = format!(
        "{last_contact} Acknowledged writes that only the lost voters have WILL BE LOST.\n{}\n\n{voters}\n",
        details(&found, &["group", "last_term", "last_index", "applied"])
    );
    if yes {
        // The output is a single JSON object: the status afterwards.
        return if target.json { Ok(()) } else { Ok(print(&summary)?) };
    }
    if target.json || !std::io::stdin().is_terminal() {
        print_stderr(&summary);
        let reason = "nothing was changed: add --yes to continue with this voter alone";
        return Err(CommandFailure::Usage(anyhow::anyhow!(reason)));
    }
    print(&format!("{summary}\nType `yes` to continue with this voter alone:"))?;
    let mut input = String::new();
    std::io::stdin().read_line(&mut input).context("cannot read the confirmation")?;
    if input.trim() == "yes" {
        return Ok(());
    }
    Err(CommandFailure::Runtime(anyhow::anyhow!("not confirmed: nothing was changed")))
}

impl RaftCommand {
    /// Returns what a successful command has changed.
    fn done(&self) -> Option<String> {
        Some(match self {
            Self::Status(_) => return None,
            Self::AddVoter(change) => format!("{:?} is a voter", change.subject.node),
            Self::AddLearner(NodeArgs { node, .. }) => format!("{node:?} is a learner"),
            Self::RemoveVoter(change) => format!("removed {:?}", change.subject.node),
            Self::Replace { old, new, .. } => format!("replaced {old:?} by {new:?}"),
            Self::Rebuild { .. } => "rebuilt the voter of this node".to_owned(),
            Self::Recover { .. } => "the voter of this node continues in a new cluster".to_owned(),
            Self::Transfer(change) => format!("{:?} leads", change.subject.node),
            Self::Snapshot(_) => "took a snapshot".to_owned(),
        })
    }

    /// Returns the target node and the request.
    fn request(&self) -> (&TargetArgs, AdminRequest) {
        match self {
            Self::Status(OptionalNodeArgs { node, target }) => {
                (target, op::RaftStatus { node: node.clone() }.into())
            }
            Self::Snapshot(OptionalNodeArgs { node, target }) => {
                (target, op::RaftSnapshot { node: node.clone() }.into())
            }
            Self::AddVoter(ChangeArgs { subject: NodeArgs { node, target }, force }) => {
                (target, op::RaftAddVoter { node: node.clone(), force: force.force }.into())
            }
            Self::AddLearner(NodeArgs { node, target }) => {
                (target, op::RaftAddLearner { node: node.clone() }.into())
            }
            Self::RemoveVoter(ChangeArgs { subject: NodeArgs { node, target }, force }) => {
                (target, op::RaftRemove { node: node.clone(), force: force.force }.into())
            }
            Self::Rebuild { target } => (target, op::RaftRebuild {}.into()),
            Self::Recover { target, .. } => (target, op::RaftRecover { confirmed: true }.into()),
            Self::Transfer(ChangeArgs { subject: NodeArgs { node, target }, force }) => {
                (target, op::RaftTransfer { node: node.clone(), force: force.force }.into())
            }
            Self::Replace { old, new, target, force } => (
                target,
                op::RaftReplace { old: old.clone(), new: new.clone(), force: force.force }.into(),
            ),
        }
    }
}
