//! `macula election`: elections and their leaders, through a running node.

use std::time::Duration;

use anyhow::anyhow;
use macula_core::escape;
use macula_workload::admin::op;
use serde_json::Value;

use super::client::{TargetArgs, len, list, millis, print_response, send, within};
use super::follow::{EventDisposition, Resume, StreamRequest, follow, follow_from};
use super::report::{count, field, number, report, table};
use super::{CommandFailure, print_stderr};

#[derive(Debug, clap::Subcommand)]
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
    match command {
        ElectionCommand::List { after, target } => {
            let found = send(target, op::ElectionList { after: after.clone() })?;
            print_response(target, &found, |found| {
                let columns = ["election", "node", "token", "asked_to_resign"];
                let elections = count(len(found, "elections"), "election has", "elections have");
                let rows = table(&columns, list(found, "elections"));
                let hint = "  an elected task that fails gives up its election: `macula events --failures` shows why";
                let is_empty = list(found, "elections").is_empty();
                report(&format!("{elections} a leader"), if is_empty { hint } else { "" }, &rows)
            })?;
            let last = list(&found, "elections").last().and_then(|last| last.get("election"));
            let has_more = found.get("has_more").and_then(Value::as_bool) == Some(true);
            if let Some(last) =
                last.and_then(Value::as_str).filter(|_last| has_more && !target.json)
            {
                let last = escape::shell_argument(last);
                print_stderr(&format!("there are more elections: continue with --after {last}"));
            }
            Ok(())
        }
        ElectionCommand::Observe { name, after, progress, count, target } => {
            let request = StreamRequest::Leader(op::ElectionObserve { name: name.clone() });
            let resume = Resume::new(request).after(*after).showing_progress(*progress);
            follow_from(target, resume, *count, |response| match replaced(response) {
                Some(replaced) => EventDisposition::Uncounted(format!(
                    "{replaced}: other leaders may have been missed"
                )),
                None => EventDisposition::Counted(format_state(response)),
            })
        }
        ElectionCommand::Resign { name, wait, target } => resign(target, name, *wait),
        ElectionCommand::Campaign { name, ttl, count, target } => {
            let request = StreamRequest::Campaign(op::ElectionCampaign {
                name: name.clone(),
                ttl_ms: millis(*ttl),
            });
            follow(target, request, *count, |response| {
                EventDisposition::Counted(format_campaign_event(response))
            })
        }
    }
}

fn resign(target: &TargetArgs, name: &str, wait: Option<Duration>) -> Result<(), CommandFailure> {
    let within_ms = wait.map(millis);
    let response = send(target, op::ElectionResign { name: name.to_owned(), within_ms })?;
    if response.get("token").is_none_or(Value::is_null) {
        return Err(CommandFailure::Runtime(anyhow!("election {name:?} has no leader")));
    }
    print_response(target, &response, |response| {
        let has_resigned = response.get("resigned").and_then(Value::as_bool) == Some(true);
        let done = if has_resigned { "has resigned" } else { "was asked to resign" };
        format!("the leader of {name:?} {done}, token {}", field(response, "token"))
    })?;
    match (wait, response.get("resigned").and_then(Value::as_bool)) {
        (Some(_), Some(false)) => Err(CommandFailure::Runtime(anyhow!(
            "the leader has not resigned yet; the request stays in effect"
        ))),
        _ => Ok(()),
    }
}

fn format_state(response: &Value) -> String {
    let gap = response.get("gap").and_then(Value::as_bool).unwrap_or(false);
    let gap = if gap { " (other leaders may have been missed)" } else { "" };
    let Some(leader) = response.get("leader").filter(|leader| !leader.is_null()) else {
        return format!("{} no leader{gap}", number(response, "revision"));
    };
    let is_resigning = leader.get("asked_to_resign").and_then(Value::as_bool).unwrap_or(false);
    let resigning = if is_resigning { " is asked to resign" } else { "" };
    let node = leader.get("node").and_then(Value::as_str).unwrap_or_default();
    format!(
        "{} token {} {node}{resigning}{gap}",
        number(response, "revision"),
        number(leader, "token")
    )
}

fn format_campaign_event(response: &Value) -> String {
    let text = |name| response.get(name).and_then(Value::as_str);
    let (event, token) = (text("event").unwrap_or_default(), number(response, "token"));
    let reason = text("why").map(|reason| format!(" {reason}")).unwrap_or_default();
    let replaced = replaced(response).map(|replaced| format!(" ({replaced})")).unwrap_or_default();
    format!("{event} {token}{reason}{replaced}")
}

/// Returns the message that another cluster has replaced the used one, if that is the event.
fn replaced(response: &Value) -> Option<String> {
    let text = |name| response.get(name).and_then(Value::as_str);
    let (used, found) = (text("used_cluster")?, text("found_cluster")?);
    Some(format!("cluster {found} has replaced cluster {used}"))
}

#[cfg(test)]
mod tests {
    use super::{format_campaign_event, format_state};
    use macula_workload::election::Options;
    use serde_json::json;

    #[test]
    fn election_lines_show_leader_and_fencing_token() {
        let leader = json!({ "node": "ada", "token": 7, "asked_to_resign": true });
        let response = json!({ "revision": 9, "leader": leader, "gap": false });
        assert_eq!(format_state(&response), "9 token 7 ada is asked to resign");
        let response = json!({ "revision": 11, "leader": null, "gap": true });
        assert_eq!(format_state(&response), "11 no leader (other leaders may have been missed)");
        assert_eq!(format_campaign_event(&json!({ "event": "elected", "token": 7 })), "elected 7");
        let response = json!({ "event": "deposed", "token": 7, "why": "asked" });
        assert_eq!(format_campaign_event(&response), "deposed 7 asked");
        let response = json!({
            "event": "deposed", "token": 7, "why": "cluster_replaced",
            "used_cluster": "a/1", "found_cluster": "a/2",
        });
        let line = "deposed 7 cluster_replaced (cluster a/2 has replaced cluster a/1)";
        assert_eq!(format_campaign_event(&response), line);
    }

    #[test]
    fn library_default_ttl_equals_default_of_campaign_command() {
        assert_eq!(Options::default().ttl_ms, 5_000);
    }
}
