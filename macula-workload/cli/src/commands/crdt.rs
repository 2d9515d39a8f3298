//! `macula crdt`: replicated data types (CRDTs), through a running node.

use std::time::Duration;

use anyhow::anyhow;
use macula_workload::admin::{AdminRequest, CrdtUpdate, op};
use serde_json::Value;

use super::client::{TargetArgs, len, list, millis, print_response, send, within};
use super::follow::{EventDisposition, StreamRequest, follow};
use super::report::{count, field, number, report, table};
use super::typed::argument;
use super::{CommandFailure, print, print_json};
use crate::output::{is_raw, print_bytes};

/// Number of nodes that take part in an operation, and the timeout for them.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct LevelArgs {
    /// Number of nodes with the bucket that have to take part: local (only this one), majority, all, or a number.
    #[arg(long, default_value = "local", value_parser = level)]
    level: String,
    /// Time limit for the other nodes, at most 50s [default: that of the node's configuration].
    #[arg(long, value_name = "DURATION", value_parser = within)]
    within: Option<Duration>,
}

/// A value or element.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct ValueArgs {
    /// Value, as text.
    #[arg(value_name = "VALUE")]
    value: String,
    /// Read the value as JSON instead of text.
    #[arg(long)]
    parse: bool,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum CrdtCommand {
    /// Print the value of a key. Fails if the key does not exist.
    ///
    /// A key has the form `bucket/rest`, and a bucket is the unit that nodes replicate. If the node has no replica of a
    /// bucket with data, it gets one. A false flag and an empty set count as missing. On a terminal, control characters
    /// are escaped.
    #[command(after_help = "Example:\n  macula crdt get lobby/players")]
    Get {
        /// Key to read.
        #[arg(value_name = "KEY")]
        key: String,
        /// Print the value unchanged on a terminal too.
        #[arg(long, conflicts_with = "json")]
        raw: bool,
        #[command(flatten)]
        level_args: LevelArgs,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// List the keys of a bucket with their types, or the buckets of which the node has a replica.
    #[command(after_help = "Examples:\n  macula crdt keys\n  macula crdt keys lobby")]
    Keys {
        /// Name of the bucket.
        #[arg(value_name = "BUCKET", value_parser = bucket)]
        bucket: Option<String>,
        /// Prefix of the keys, which includes the name of the bucket.
        #[arg(long, default_value = "", requires = "bucket")]
        prefix: String,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Print each changed key of a bucket with its current value.
    ///
    /// The command runs until it is interrupted, or has printed --count changes.
    #[command(after_help = "Example:\n  macula crdt watch lobby")]
    Watch {
        /// Name of the bucket.
        #[arg(value_name = "BUCKET", value_parser = bucket)]
        bucket: String,
        /// Prefix of the keys, which includes the name of the bucket.
        #[arg(long, default_value = "")]
        prefix: String,
        /// Number of changes after which the command exits.
        #[arg(long, value_name = "CHANGES", value_parser = clap::value_parser!(u64).range(1..))]
        count: Option<u64>,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Change a counter.
    #[command(
        after_help = "Examples:\n  macula crdt inc lobby/games\n  macula crdt inc lobby/free-seats -2"
    )]
    Inc {
        /// Key of the counter.
        #[arg(value_name = "KEY")]
        key: String,
        /// Increment, which may be negative.
        #[arg(value_name = "BY", default_value_t = 1, allow_negative_numbers = true,
              value_parser = parse_increment)]
        by: i64,
        /// Type of the key, if it does not exist yet.
        #[arg(long = "type", value_name = "TYPE", value_parser = ["pn-counter", "g-counter"])]
        kind: Option<String>,
        #[command(flatten)]
        level_args: LevelArgs,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Add an element to a set.
    #[command(after_help = "Example:\n  macula crdt add lobby/players ada")]
    Add {
        /// Key of the set.
        #[arg(value_name = "KEY")]
        key: String,
        #[command(flatten)]
        value_args: ValueArgs,
        /// Type of the key, if it does not exist yet.
        #[arg(long = "type", value_name = "TYPE",
              value_parser = ["or-set", "g-set", "lww-element-set"])]
        kind: Option<String>,
        #[command(flatten)]
        level_args: LevelArgs,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Set the value of a register or a flag.
    #[command(
        after_help = "Examples:\n  macula crdt set lobby/title 'open evening'\n  macula crdt set lobby/open true --type ew-flag"
    )]
    Set {
        /// Key of the register or flag.
        #[arg(value_name = "KEY")]
        key: String,
        #[command(flatten)]
        value_args: ValueArgs,
        /// Type of the key, if it does not exist yet.
        #[arg(long = "type", value_name = "TYPE",
              value_parser = ["lww-register", "mv-register", "ew-flag", "dw-flag"])]
        kind: Option<String>,
        #[command(flatten)]
        level_args: LevelArgs,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Remove an element from a set, or a whole key. Fails if there is nothing to remove.
    #[command(
        after_help = "Examples:\n  macula crdt remove lobby/players ada\n  macula crdt remove lobby/players"
    )]
    Remove {
        /// Key of the set, or key to remove.
        #[arg(value_name = "KEY")]
        key: String,
        /// Element to remove, as text [default: the whole key].
        #[arg(value_name = "VALUE")]
        value: Option<String>,
        /// Read the element as JSON instead of text.
        #[arg(long, requires = "value")]
        parse: bool,
        #[command(flatten)]
        level_args: LevelArgs,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Remove this node's replica of a bucket, once enough other nodes have all of its data.
    ///
    /// The command fails if the node has no replica of the bucket.
    #[command(after_help = "Example:\n  macula crdt release lobby")]
    Release {
        /// Name of the bucket.
        #[arg(value_name = "BUCKET", value_parser = bucket)]
        bucket: String,
        /// Number of nodes that have to have the data, including this one: local, majority, all, or a number. Except
        /// with local, at least one other node has to have it.
        #[arg(long, default_value = "majority", value_parser = level)]
        level: String,
        /// Time limit for the other nodes, at most 50s [default: 30s].
        #[arg(long, value_name = "DURATION", value_parser = within)]
        within: Option<Duration>,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Remove a lost node from the nodes that replicate a bucket, so that no node waits for it.
    ///
    /// The command fails if the node does not replicate the bucket. A node that does come back joins again, with the
    /// writes that only it had.
    #[command(after_help = "Example:\n  macula crdt retire lobby two")]
    Retire {
        /// Name of the bucket.
        #[arg(value_name = "BUCKET", value_parser = bucket)]
        bucket: String,
        /// Node, by its name, its id or a prefix of the id.
        #[arg(value_name = "NODE")]
        node: String,
        /// Remove the node also if it is in the mesh, from which it joins again.
        #[arg(long)]
        alive: bool,
        #[command(flatten)]
        target: TargetArgs,
    },
}

fn parse_increment(text: &str) -> Result<i64, String> {
    text.parse().map_err(|_no_number| {
        format!("a counter takes whole numbers from {} to {}", i64::MIN, i64::MAX)
    })
}

fn level(text: &str) -> Result<String, String> {
    let is_word = ["local", "majority", "all"].contains(&text);
    if is_word || text.parse::<u32>().is_ok_and(|number| number > 0) {
        return Ok(text.to_owned());
    }
    Err("the level must be local, majority, all, or a number of members from 1".to_owned())
}

impl LevelArgs {
    fn within_ms(&self) -> Option<u64> {
        self.within.map(millis)
    }
}

/// Converts an argument to a value: text, or JSON if `parse`.
fn value(text: &str, parse: bool) -> Result<Value, CommandFailure> {
    if parse { argument(text) } else { Ok(text.into()) }
}

/// Parses the name of a bucket. Refuses a key, which is a likely mistake: keys are `bucket/rest`.
fn bucket(name: &str) -> Result<String, String> {
    match name.split_once('/') {
        Some((bucket, _)) => Err(format!(
            "the name of a bucket has no \"/\": write {bucket:?}, or use a command for keys"
        )),
        None => Ok(name.to_owned()),
    }
}

impl ValueArgs {
    fn value(&self) -> Result<Value, CommandFailure> {
        value(&self.value, self.parse)
    }
}

pub(super) fn run(command: &CrdtCommand) -> Result<(), CommandFailure> {
    match command {
        CrdtCommand::Get { key, raw, level_args, target } => get(key, *raw, level_args, target),
        CrdtCommand::Keys { bucket, prefix, target } => {
            let (bucket, prefix) = (bucket.clone(), prefix.clone());
            let found = send(target, op::CrdtKeys { bucket, prefix })?;
            print_response(target, &found, |found| match found.get("buckets") {
                Some(_) => {
                    let columns = ["bucket", "keys", "members", "in_touch"];
                    let verdict = count(len(found, "buckets"), "bucket", "buckets");
                    report(&verdict, "", &table(&columns, list(found, "buckets")))
                }
                None => {
                    let verdict = count(len(found, "keys"), "key", "keys");
                    report(&verdict, "", &table(&["key", "type"], list(found, "keys")))
                }
            })
        }
        CrdtCommand::Watch { bucket, prefix, count, target } => {
            let (bucket, prefix) = (bucket.clone(), prefix.clone());
            let request = StreamRequest::Replicas(op::CrdtWatch { bucket, prefix });
            follow(target, request, *count, |change| EventDisposition::Counted(line(change)))
        }
        CrdtCommand::Inc { key, by, kind, level_args, target } => {
            send_update(key, kind.as_ref(), CrdtUpdate::Count { by: *by }, level_args, target)
        }
        CrdtCommand::Add { key, value_args, kind, level_args, target } => send_update(
            key,
            kind.as_ref(),
            CrdtUpdate::Add { value: value_args.value()? },
            level_args,
            target,
        ),
        CrdtCommand::Set { key, value_args, kind, level_args, target } => send_update(
            key,
            kind.as_ref(),
            CrdtUpdate::Set { value: value_args.value()? },
            level_args,
            target,
        ),
        CrdtCommand::Remove { key, value: element, parse, level_args, target } => {
            let update = match element {
                Some(text) => CrdtUpdate::Take { value: value(text, *parse)? },
                None => CrdtUpdate::Remove {},
            };
            send_update(key, None, update, level_args, target)
        }
        CrdtCommand::Release { bucket, level, within, target } => {
            let (bucket, level) = (bucket.clone(), level.clone());
            let request = op::CrdtRelease { bucket, level, within_ms: within.map(millis) };
            let error = "the node does not hold the bucket: `macula crdt keys` lists its buckets";
            change_bucket(request, "was_held", error, "removed the replica of this node", target)
        }
        CrdtCommand::Retire { bucket, node, alive, target } => {
            let (bucket, node, even_if_alive) = (bucket.clone(), node.clone(), *alive);
            let request = op::CrdtRetire { bucket, node, even_if_alive };
            let error = "the node is not a member of the bucket";
            change_bucket(request, "was_member", error, "removed the node", target)
        }
    }
}

/// Sends a request about a bucket, and prints the result. Fails with `error` if the response's `flag` is false.
fn change_bucket(
    request: impl Into<AdminRequest>,
    flag: &str,
    error: &'static str,
    done: &str,
    target: &TargetArgs,
) -> Result<(), CommandFailure> {
    let response = send(target, request)?;
    if target.json || response.get(flag).and_then(Value::as_bool) != Some(false) {
        print_response(target, &response, |response| {
            format!("{done} from bucket {}", field(response, "bucket"))
        })?;
    }
    ensure_flag(&response, flag, error)
}

/// Fails with `error` if the response's `flag` is false.
fn ensure_flag(response: &Value, flag: &str, error: &'static str) -> Result<(), CommandFailure> {
    match response.get(flag).and_then(Value::as_bool) {
        Some(false) => Err(CommandFailure::Runtime(anyhow!(error))),
        _ => Ok(()),
    }
}

fn get(
    key: &str,
    raw: bool,
    level_args: &LevelArgs,
    target: &TargetArgs,
) -> Result<(), CommandFailure> {
    let (level, within_ms) = (level_args.level.clone(), level_args.within_ms());
    let found = send(target, op::CrdtGet { key: key.to_owned(), level, within_ms })?;
    if list(&found, "found").is_empty() {
        return Err(super::client::not_found(target, format!("there is no key {key:?}")));
    }
    if target.json {
        return Ok(print_json(&found)?);
    }
    let lines = list(&found, "found").iter().map(|one| text(one.get("value")));
    let lines = lines.collect::<Vec<_>>().join("\n");
    match is_raw(raw) {
        true => print_bytes(format!("{}\n", lines.trim_end()).as_bytes())?,
        false => print(lines.trim_end())?,
    }
    Ok(())
}

/// Formats a value, with one element a line.
fn text(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => "-".to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(Value::Array(all)) => {
            all.iter().map(|one| text(Some(one))).collect::<Vec<_>>().join("\n")
        }
        Some(other) => other.to_string(),
    }
}

fn send_update(
    key: &str,
    kind: Option<&String>,
    update: CrdtUpdate,
    level_args: &LevelArgs,
    target: &TargetArgs,
) -> Result<(), CommandFailure> {
    let (level, within_ms) = (level_args.level.clone(), level_args.within_ms());
    let (name, key, kind) = (key, key.to_owned(), kind.cloned());
    let request = op::CrdtChange { key, kind, update, level, within_ms };
    let response = send(target, request)?;
    let (reached, members) = (number(&response, "reached"), number(&response, "members"));
    let has_changed = response.get("was_there").and_then(Value::as_bool) != Some(false);
    if target.json || has_changed {
        print_response(target, &response, |_response| {
            format!("changed {name:?}: {reached} of {members} nodes have the change")
        })?;
    }
    if let Some(wanted) = response.get("wanted").and_then(Value::as_u64) {
        return Err(CommandFailure::Runtime(anyhow!(
            "{reached} of {members} members were reached in time, and {wanted} were requested. The change is stored on this node and will reach the others: do not repeat the command"
        )));
    }
    ensure_flag(&response, "was_there", "nothing to remove")
}

fn line(change: &Value) -> String {
    let word = |name: &str| change.get(name).and_then(Value::as_str).unwrap_or_default();
    let lost = change.get("lost").and_then(Value::as_u64).unwrap_or(0);
    let lost = if lost > 0 { format!(" (lost changes: {lost})") } else { String::new() };
    let value = match change.get("value") {
        None | Some(Value::Null) => "-".to_owned(),
        Some(value) => value.to_string(),
    };
    format!("{} {} {value}{lost}", word("key"), word("type"))
}

#[cfg(test)]
mod tests {
    use super::{level, line, text, within};
    use serde_json::json;

    #[test]
    fn watch_line_shows_key_type_value_and_lost_changes() {
        let response = json!({ "key": "a/b", "type": "or-set", "value": ["x"], "lost": 0 });
        assert_eq!(line(&response), "a/b or-set [\"x\"]");
        let response = json!({ "key": "a/b", "type": "or-set", "value": null, "lost": 2 });
        assert_eq!(line(&response), "a/b or-set - (lost changes: 2)");
        assert_eq!(text(Some(&json!(["x", 7]))), "x\n7");
    }

    #[test]
    fn value_text_is_a_dash_without_a_value() {
        assert_eq!(text(None), "-");
        assert_eq!(text(Some(&json!(["x", null]))), "x\n-");
    }

    #[test]
    fn level_and_timeout_arguments_are_checked_for_range() {
        assert!(level("2").is_ok() && level("all").is_ok());
        assert!(level("0").is_err() && level("most").is_err());
        assert!(within("50s").is_ok() && within("51s").is_err() && within("0s").is_err());
    }
}
