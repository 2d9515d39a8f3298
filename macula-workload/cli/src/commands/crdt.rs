//! `macula crdt`: replicated data types (CRDTs), through a running node.

use std::time::Duration;

use anyhow::{anyhow, bail};
use macula_workload::admin::op::crdt::CrdtEvent;
use macula_workload::admin::{CrdtUpdate, op};
use serde_json::Value;

use super::client::{TargetArgs, ensure, millis, not_found, query, read, within};
use super::follow::{EventDisposition, Resume, StreamRequest, follow};
use super::report::{count, format_value, report};
use super::{CommandFailure, argument, print, print_json};
use crate::output::{is_raw, print_bytes};

/// Target node of an operation, the number of nodes that take part, and the timeout for them.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct LevelArgs {
    /// Number of nodes with the bucket that have to take part: local (only this one), majority, all, or a number.
    #[arg(long, default_value = "local", value_parser = level)]
    level: String,
    /// Time limit for the other nodes, at most 50s [default: that of the node's configuration].
    #[arg(long = "timeout", alias = "within", value_name = "DURATION", value_parser = within)]
    within: Option<Duration>,
    #[command(flatten)]
    target: TargetArgs,
}

/// A value or element.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct ValueArgs {
    /// Value, as text.
    #[arg(value_name = "VALUE", allow_negative_numbers = true)]
    value: String,
    /// Read the value as JSON instead of text. Then `-` reads standard input, and `@FILE` a file.
    #[arg(long)]
    parse: bool,
}

#[derive(Debug, Clone, clap::Subcommand)]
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
        /// Increment, which may be negative [default: 1].
        #[arg(value_name = "BY", allow_negative_numbers = true,
              value_parser = parse_increment)]
        by: Option<i64>,
        /// Type of the key, if it does not exist yet.
        #[arg(long = "type", value_name = "TYPE", value_parser = ["pn-counter", "g-counter"])]
        kind: Option<String>,
        #[command(flatten)]
        level_args: LevelArgs,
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
        #[arg(value_name = "VALUE", allow_negative_numbers = true)]
        value: Option<String>,
        /// Read the element as JSON instead of text. Then `-` reads standard input, and `@FILE` a file.
        #[arg(long, requires = "value")]
        parse: bool,
        #[command(flatten)]
        level_args: LevelArgs,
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
        #[arg(long = "timeout", alias = "within", value_name = "DURATION", value_parser = within)]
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

fn parse_increment(text: &str) -> anyhow::Result<i64> {
    text.parse().map_err(|_no_number| {
        anyhow!("a counter takes whole numbers from {} to {}", i64::MIN, i64::MAX)
    })
}

fn level(text: &str) -> anyhow::Result<String> {
    let is_word = ["local", "majority", "all"].contains(&text);
    if is_word || text.parse::<u32>().is_ok_and(|number| number > 0) {
        return Ok(text.to_owned());
    }
    bail!("the level must be local, majority, all, or a number of members from 1")
}

/// Converts an argument to a value: text, or JSON if `parse`.
fn parse_value(text: &str, parse: bool) -> Result<Value, CommandFailure> {
    if parse {
        return argument::json(text);
    }
    argument::note_unread_beside(text, "the value is the argument. With --parse, - reads JSON");
    Ok(text.into())
}

/// Parses the name of a bucket. Refuses a key, which is a likely mistake: keys are `bucket/rest`.
fn bucket(name: &str) -> anyhow::Result<String> {
    let Some((bucket, _)) = name.split_once('/') else { return Ok(name.to_owned()) };
    bail!("the name of a bucket has no \"/\": write {bucket:?}, or use a command for keys")
}

pub(super) fn run(command: &CrdtCommand) -> Result<(), CommandFailure> {
    match command.clone() {
        CrdtCommand::Get { key, raw, level_args: LevelArgs { level, within, target } } => {
            get(&target, op::CrdtGet { key, level, within_ms: within.map(millis) }, raw)
        }
        CrdtCommand::Keys { bucket, prefix, target } => {
            query(&target, op::CrdtKeys { bucket, prefix })?.print(&target, |found| {
                let Some(buckets) = &found.buckets else {
                    let verdict = count(found.keys.as_ref().map_or(0, Vec::len), "key", "keys");
                    return report(&verdict, "", &found.table("keys", &["key", "type"]));
                };
                let rows = found.table("buckets", &["bucket", "keys", "members", "in_touch"]);
                report(&count(buckets.len(), "bucket", "buckets"), "", &rows)
            })
        }
        CrdtCommand::Watch { bucket, prefix, count, target } => {
            let resume = Resume::new(StreamRequest::Replicas(op::CrdtWatch { bucket, prefix }));
            follow(&target, resume, count, &|change| {
                Ok(EventDisposition::Counted(line(read(change)?)))
            })
        }
        CrdtCommand::Inc { key, by, kind, level_args } => {
            if by.is_none() {
                argument::note_unread("the increment is 1. Give another one as BY");
            }
            let by = by.unwrap_or(1);
            change(key, kind, CrdtUpdate::Count { by }, level_args)
        }
        CrdtCommand::Add { key, value_args, kind, level_args } => {
            let value = parse_value(&value_args.value, value_args.parse)?;
            change(key, kind, CrdtUpdate::Add { value }, level_args)
        }
        CrdtCommand::Set { key, value_args, kind, level_args } => {
            let value = parse_value(&value_args.value, value_args.parse)?;
            change(key, kind, CrdtUpdate::Set { value }, level_args)
        }
        CrdtCommand::Remove { key, value, parse, level_args } => {
            if value.is_none() {
                argument::note_unread("the whole key is removed. With --parse, - reads an element");
            }
            let value = value.map(|text| parse_value(&text, parse)).transpose()?;
            let update = value.map_or(CrdtUpdate::Remove {}, |value| CrdtUpdate::Take { value });
            change(key, None, update, level_args)
        }
        CrdtCommand::Release { bucket, level, within, target } => {
            let done =
                query(&target, op::CrdtRelease { bucket, level, within_ms: within.map(millis) })?;
            let error = "the node does not hold the bucket: `macula crdt keys` lists its buckets";
            done.print_unless(
                (done.was_held == Some(false)).then(|| error.to_owned()),
                &target,
                |done| format!("removed the replica of this node from bucket {}", done.bucket),
            )
        }
        CrdtCommand::Retire { bucket, node, alive, target } => {
            let done = query(&target, op::CrdtRetire { bucket, node, even_if_alive: alive })?;
            let error = "the node is not a member of the bucket";
            done.print_unless(
                (done.was_member == Some(false)).then(|| error.to_owned()),
                &target,
                |done| format!("removed the node from bucket {}", done.bucket),
            )
        }
    }
}

fn get(target: &TargetArgs, request: op::CrdtGet, raw: bool) -> Result<(), CommandFailure> {
    let missing = format!("there is no key {:?}", request.key);
    let values = query(target, request)?;
    if values.found.is_empty() {
        return Err(not_found(target, missing));
    }
    if target.json {
        return Ok(print_json(&values.json)?);
    }

    let lines = values.found.iter().map(|one| format_value(one.value.as_ref(), "\n"));
    let lines = lines.collect::<Vec<_>>().join("\n");
    if is_raw(raw) {
        print_bytes(format!("{}\n", lines.trim_end()).as_bytes())?;
    } else {
        print(lines.trim_end())?;
    }
    Ok(())
}

fn change(
    key: String,
    kind: Option<String>,
    update: CrdtUpdate,
    args: LevelArgs,
) -> Result<(), CommandFailure> {
    let target = &args.target;
    let request = op::CrdtChange {
        key: key.clone(),
        kind,
        update,
        level: args.level,
        within_ms: args.within.map(millis),
    };
    let done = query(target, request)?;

    let reached = format!("{} of {}", done.reached, done.members);
    let has_changed = done.existed != Some(false);
    if target.json || has_changed {
        done.print(target, |_done| format!("changed {key:?}: {reached} nodes have the change"))?;
    }

    let Some(wanted) = done.wanted else { return ensure(has_changed, "nothing to remove") };
    Err(CommandFailure::Runtime(anyhow!(
        "{reached} members were reached in time, and {wanted} were requested. The change is stored on this node and will reach the others: do not repeat the command"
    )))
}

fn line(CrdtEvent { key, kind, value, lost, .. }: CrdtEvent) -> String {
    let lost = if lost > 0 { format!(" (lost changes: {lost})") } else { String::new() };
    let value = value.map_or_else(|| "-".to_owned(), |value| value.to_string());
    format!("{key} {kind} {value}{lost}")
}

#[cfg(test)]
mod tests {
    use super::{format_value, level, line, read, within};
    use serde_json::json;

    #[test]
    fn watch_line_shows_key_type_value_and_lost_changes() {
        let response = json!({ "key": "a/b", "type": "or-set", "value": ["x"], "lost": 0 });
        assert_eq!(line(read(&response).unwrap()), "a/b or-set [\"x\"]");
        let response = json!({ "key": "a/b", "type": "or-set", "value": null, "lost": 2 });
        assert_eq!(line(read(&response).unwrap()), "a/b or-set - (lost changes: 2)");
        assert_eq!(format_value(Some(&json!(["x", 7])), "\n"), "x\n7");
    }

    #[test]
    fn value_text_is_a_dash_without_a_value() {
        assert_eq!(format_value(None, "\n"), "-");
        assert_eq!(format_value(Some(&json!(["x", null])), "\n"), "x\n-");
    }

    #[test]
    fn level_and_timeout_arguments_are_checked_for_range() {
        assert!(level("2").is_ok() && level("all").is_ok());
        assert!(level("0").is_err() && level("most").is_err());
        assert!(within("50s").is_ok() && within("51s").is_err() && within("0s").is_err());
    }
}
