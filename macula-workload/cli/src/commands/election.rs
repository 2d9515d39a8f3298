//! `macula election`: elections and their leaders, through a running node.

use std::time::Duration;

use anyhow::anyhow;
use macula_core::escape;
use macula_workload::admin::op;
use macula_workload::admin::op::election::{ElectionEvent, ElectionState};

use super::client::{TargetArgs, ensure, millis, query, read, within};
use super::follow::{EventDisposition, Resume, StreamRequest, follow};
use super::report::{count, report};
use super::{CommandFailure, print_stderr};

#[derive(Debug, Clone, clap::Subcommand)]
pub(super) enum ElectionCommand {
    /// List the elections that have a leader, sorted by name.
    #[command(after_help = "Example:\n  macula election list")]
    List {
        /// Continue after this name, the last one of the previous page.
        #[arg(long, value_name = "NAME")]
        after: Option<String>,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Print the leader of an election, and each change of leadership.
    ///
    /// The command runs until it is interrupted, or has printed --count lines. It continues when
    /// voters fail. A printed leadership may be over already. If another cluster replaces the
    /// observed one, the command prints a line that says so.
    #[command(after_help = "Example:\n  macula election observe scheduler")]
    Observe {
        /// Name of the election.
        #[arg(value_name = "NAME")]
        name: String,
        /// Begin with the changes after this revision, the first word of a line [default: with the current leader].
        #[arg(long, value_name = "REVISION")]
        after: Option<u64>,
        /// Also print each revision from which --after continues without a gap, even while the leader stays.
        #[arg(long)]
        progress: bool,
        /// Number of lines after which the command exits.
        #[arg(long, value_name = "LINES", value_parser = clap::value_parser!(u64).range(1..))]
        count: Option<u64>,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Request the resignation of an election's leader, on whichever node it runs. Fails if there
    /// is no leader.
    ///
    /// The leader first stops its work, which may take time. An unreachable leader does not
    /// respond, and loses its leadership when its lease expires.
    #[command(after_help = "Example:\n  macula election resign scheduler --wait 10s")]
    Resign {
        /// Name of the election.
        #[arg(value_name = "NAME")]
        name: String,
        /// Wait for the end of the leadership, at most 50s, and fail if the leader still leads then.
        #[arg(long, value_name = "DURATION", value_parser = within)]
        wait: Option<Duration>,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Campaign in an election while this command runs, and print each election and loss.
    ///
    /// A line may be read after the leadership has ended. Pass the printed token to every resource
    /// that the leader changes, so that the resource can refuse older tokens. If the candidate gets no lease, the command
    /// prints the reason on standard error, and tries again.
    #[command(after_help = "Example:\n  macula election campaign scheduler --ttl 10s")]
    Campaign {
        /// Name of the election.
        #[arg(value_name = "NAME")]
        name: String,
        /// TTL of the leadership without contact to the voters: 1 s to 1 h.
        #[arg(long, value_name = "DURATION", default_value = "5s",
              value_parser = humantime::parse_duration)]
        ttl: Duration,
        /// Number of lines after which the command exits.
        #[arg(long, value_name = "LINES", value_parser = clap::value_parser!(u64).range(1..))]
        count: Option<u64>,
        #[command(flatten)]
        target: TargetArgs,
    },
}

pub(super) fn run(command: &ElectionCommand) -> Result<(), CommandFailure> {
    match command.clone() {
        ElectionCommand::List { after, target } => {
            let page = query(&target, op::ElectionList { after })?;
            page.print(&target, |page| {
                let elections = count(page.elections.len(), "election has", "elections have");
                let rows = page.table("elections", &["election", "node", "token", "asked_to_resign"]);
                let hint = "  an elected task that fails gives up its election: `macula events --failures` shows why";
                report(&format!("{elections} a leader"), if rows.is_empty() { hint } else { "" }, &rows)
            })?;

            if page.has_more
                && !target.json
                && let Some(last) = page.elections.last()
            {
                let last = escape::shell_argument(&last.election);
                print_stderr(&format!("there are more elections: continue with --after {last}"));
            }
            Ok(())
        }
        ElectionCommand::Observe { name, after, progress, count, target } => {
            let request = StreamRequest::Leader(op::ElectionObserve { name });
            let resume = Resume::new(request).after(after).showing_progress(progress);
            follow(&target, resume, count, &|event| {
                let Some(replaced) = replaced(&read(event)?) else {
                    return Ok(EventDisposition::Counted(format_state(read(event)?)));
                };
                Ok(EventDisposition::Uncounted(format!(
                    "{replaced}: other leaders may have been missed"
                )))
            })
        }
        ElectionCommand::Resign { name, wait, target } => resign(&target, &name, wait),
        ElectionCommand::Campaign { name, ttl, count, target } => {
            let request = op::ElectionCampaign { name, ttl_ms: millis(ttl) };
            follow(&target, Resume::new(StreamRequest::Campaign(request)), count, &|event| {
                Ok(EventDisposition::Counted(format_campaign_event(read(event)?)))
            })
        }
    }
}

fn resign(target: &TargetArgs, name: &str, wait: Option<Duration>) -> Result<(), CommandFailure> {
    let within_ms = wait.map(millis);
    let response = query(target, op::ElectionResign { name: name.to_owned(), within_ms })?;
    let token = response.token.ok_or_else(|| anyhow!("election {name:?} has no leader"))?;

    let done = if response.resigned { "has resigned" } else { "was asked to resign" };
    response
        .print(target, |_response| format!("the leader of {name:?} {done}, token {}", token.0))?;

    let pending = "the leader has not resigned yet; the request stays in effect";
    ensure(wait.is_none() || response.resigned, pending)
}

fn format_state(ElectionState { revision, leader, gap }: ElectionState) -> String {
    let gap = if gap { " (other leaders may have been missed)" } else { "" };
    let Some(leader) = leader else { return format!("{revision} no leader{gap}") };
    let resigning = if leader.asked_to_resign { " is asked to resign" } else { "" };
    format!("{revision} token {} {}{resigning}{gap}", leader.token.0, leader.node)
}

fn format_campaign_event(event: ElectionEvent) -> String {
    let replaced = replaced(&event).map(|replaced| format!(" ({replaced})")).unwrap_or_default();
    let reason = event.reason.map(|reason| format!(" {reason}")).unwrap_or_default();
    format!("{} {}{reason}{replaced}", event.event, event.token.unwrap_or_default().0)
}

/// Returns the message that another cluster has replaced the used one, if that is the event.
fn replaced(event: &ElectionEvent) -> Option<String> {
    let used = event.used_cluster.as_ref()?;
    let found = event.found_cluster.as_ref()?;
    Some(format!("cluster {found} has replaced cluster {used}"))
}

#[cfg(test)]
mod tests {
    use super::{format_campaign_event, format_state, read};
    use macula_workload::election::Options;
    use serde_json::json;

    #[test]
    fn election_lines_show_leader_and_fencing_token() {
        let leader = json!({ "node": "ada", "token": 7, "asked_to_resign": true });
        let response = json!({ "revision": 9, "leader": leader, "gap": false });
        assert_eq!(format_state(read(&response).unwrap()), "9 token 7 ada is asked to resign");
        let response = json!({ "revision": 11, "leader": null, "gap": true });
        assert_eq!(
            format_state(read(&response).unwrap()),
            "11 no leader (other leaders may have been missed)"
        );
        assert_eq!(
            format_campaign_event(read(&json!({ "event": "elected", "token": 7 })).unwrap()),
            "elected 7"
        );
        let response = json!({ "event": "deposed", "token": 7, "why": "asked" });
        assert_eq!(format_campaign_event(read(&response).unwrap()), "deposed 7 asked");
        let response = json!({
            "event": "deposed", "token": 7, "why": "cluster_replaced",
            "used_cluster": "a/1", "found_cluster": "a/2",
        });
        let line = "deposed 7 cluster_replaced (cluster a/2 has replaced cluster a/1)";
        assert_eq!(format_campaign_event(read(&response).unwrap()), line);
    }

    #[test]
    fn library_default_ttl_equals_default_of_campaign_command() {
        assert_eq!(Options::default().ttl_ms, 5_000);
    }
}
