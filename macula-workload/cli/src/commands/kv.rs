//! `macula kv`: the replicated key-value store, through a running node.

mod lease;
mod txn;

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::anyhow;
use macula_core::escape;
use macula_workload::admin::op;
use macula_workload::admin::op::kv::ranges::KvDeletePrefixResult;
use macula_workload::kv::limits::VALUE_LEN_MAX;
use serde_json::Value;

use super::client::{
    Response, TargetArgs, exchange, list, millis, not_found, print_response, query, send, text,
    within,
};
use super::follow::{EventDisposition, Resume, StreamRequest, follow};
use super::report::{count, field, number, report, table};
use super::typed::{self, add_json};
use super::{CommandFailure, argument, input_bytes, print, print_bytes, print_json, print_stderr};
use crate::os::END_OF_INPUT;
use crate::output::is_raw;

/// Target node of a request, and the timeout for the voters.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct TimedTargetArgs {
    /// Time limit for the voters, at most 50s [default: that of the node's configuration].
    #[arg(long = "timeout", alias = "within", value_name = "DURATION", value_parser = within)]
    within: Option<Duration>,
    #[command(flatten)]
    target: TargetArgs,
}

impl TimedTargetArgs {
    fn within_ms(&self) -> Option<u64> {
        self.within.map(millis)
    }
}

#[derive(Debug, Clone, clap::Subcommand)]
pub(super) enum KvCommand {
    /// Print the value of a key. Fails if the key does not exist.
    ///
    /// In a pipe the value is printed byte for byte, so `macula kv get A | macula kv put B` copies any value. On a
    /// terminal a newline follows, and control characters are escaped. Values that are not text are shown as JSON if a
    /// program has stored them with a type (in MessagePack), and else in hexadecimal.
    #[command(
        after_help = "Examples:\n  macula kv get config/limit\n  macula kv get job/7 --typed | jq .state"
    )]
    Get {
        /// Key to read.
        #[arg(value_name = "KEY")]
        key: String,
        /// Print the value byte for byte on a terminal too.
        #[arg(long, conflicts_with = "json")]
        raw: bool,
        /// Print the value of a program as JSON, which `put --typed` stores unchanged. Fails if the value is not MessagePack.
        ///
        /// Without this option a stored number from 32 to 127 is shown as the character with that code, since both are
        /// the same byte.
        #[arg(long, conflicts_with_all = ["json", "raw"])]
        typed: bool,
        /// Read consistency. `linearizable` sees all acknowledged writes. `lease` does too, but relies
        /// on the leader's lease alone, and so on clocks that run at about the same rate. `stale` reads from any voter.
        #[arg(long, default_value = "linearizable", value_parser = LEVELS)]
        level: String,
        #[command(flatten)]
        timed: TimedTargetArgs,
    },
    /// Set the value of a key.
    #[command(
        visible_alias = "set",
        after_help = "Examples:\n  macula kv put config/limit 10\n  macula kv put session/ada online --ttl 30s\n  macula kv put config/limit 11 --expected 120\n  macula kv put limits/north 22.5 --typed\n  macula kv put logo < logo.png"
    )]
    Put {
        /// Key to write.
        #[arg(value_name = "KEY")]
        key: String,
        /// New value, '' for an empty one [default: all of standard input, byte for byte].
        #[arg(value_name = "VALUE", allow_negative_numbers = true)]
        value: Option<String>,
        /// Read the value as JSON, and store it as programs do (in MessagePack). A typed map of a program reads only
        /// such values. Texts need quotes: '"north"'. `-` reads standard input, and `@FILE` a file.
        #[arg(long)]
        typed: bool,
        /// Write only if the last change of the key was at this revision; 0 if the key must not exist.
        #[arg(long, value_name = "REVISION")]
        expected: Option<u64>,
        /// Lease of the key: the key is deleted when the lease ends.
        #[arg(long, value_name = "LEASE", conflicts_with = "ttl")]
        lease: Option<u64>,
        /// Time after which the key is deleted, unless it is put again.
        #[arg(long, value_name = "DURATION", value_parser = lease::ttl)]
        ttl: Option<Duration>,
        #[command(flatten)]
        timed: TimedTargetArgs,
    },
    /// Delete a key, or all keys with a prefix. Fails if a single key does not exist.
    #[command(
        visible_aliases = ["rm", "del"],
        after_help = "Examples:\n  macula kv delete config/limit\n  macula kv delete --prefix job/"
    )]
    Delete {
        /// Key to delete.
        #[arg(value_name = "KEY")]
        key: String,
        /// Delete the key only if its last change was at this revision.
        #[arg(long, value_name = "REVISION")]
        expected: Option<u64>,
        /// Delete all keys that begin with KEY, apart from those of elections. Many keys are deleted in several steps.
        #[arg(long, alias = "recurse", conflicts_with = "expected")]
        prefix: bool,
        /// Allow the empty prefix, which all keys have, and a prefix of the data of entities.
        #[arg(long, requires = "prefix")]
        force: bool,
        #[command(flatten)]
        timed: TimedTargetArgs,
    },
    /// List the keys with a prefix in alphabetical order, with their values.
    #[command(
        visible_aliases = ["list", "ls"],
        after_help = "Examples:\n  macula kv range config/\n  macula kv range job/ --keys-only"
    )]
    Range {
        /// Prefix of the keys [default: all keys].
        #[arg(value_name = "PREFIX", default_value = "", hide_default_value = true)]
        prefix: String,
        /// First key to print.
        #[arg(long, value_name = "KEY", conflicts_with = "after")]
        from: Option<String>,
        /// Continue after this key, the last one of the previous page.
        #[arg(long, value_name = "KEY")]
        after: Option<String>,
        /// Print only the keys, one a line.
        #[arg(long)]
        keys_only: bool,
        /// Show values that are MessagePack as JSON, even if they are also text.
        #[arg(long, conflicts_with = "keys_only")]
        typed: bool,
        /// Maximum number of keys. A page also ends at 1 MiB of values.
        #[arg(long, default_value_t = 1_000, alias = "limit")]
        max: usize,
        /// Read consistency, as for `macula kv get`.
        #[arg(long, default_value = "linearizable", value_parser = LEVELS)]
        level: String,
        #[command(flatten)]
        timed: TimedTargetArgs,
    },
    /// Carry out several operations atomically, if conditions hold.
    #[command(
        after_help = "Example:\n  printf 'mod(a) = 0\\n\\nput a 1\\n' | macula kv txn",
        after_long_help = txn::SYNTAX
    )]
    Txn {
        #[command(flatten)]
        timed: TimedTargetArgs,
    },
    /// Grant, keep alive, revoke and list leases. The keys of a lease are deleted when it ends.
    #[command(subcommand)]
    Lease(lease::LeaseCommand),
    /// Print each change of the keys with a prefix.
    ///
    /// The command runs until it is interrupted, or has printed --count events. It continues when voters fail. It exits
    /// with 1 if events may have been missed: either they were compacted before they were read, or another cluster has
    /// replaced the watched one.
    #[command(
        after_help = "Examples:\n  macula kv watch config/\n  macula kv watch job/ --after 120 --json"
    )]
    Watch {
        /// Prefix of the keys [default: all keys].
        #[arg(value_name = "PREFIX", default_value = "", hide_default_value = true)]
        prefix: String,
        /// Begin with the changes after this revision [default: the current one].
        #[arg(long, value_name = "REVISION")]
        after: Option<u64>,
        /// Number of events after which the command exits.
        #[arg(long, value_name = "EVENTS", value_parser = clap::value_parser!(u64).range(1..))]
        count: Option<u64>,
        /// Also print each revision from which --after continues without a gap, even while only other keys change.
        #[arg(long, alias = "progress-notify")]
        progress: bool,
        #[command(flatten)]
        target: TargetArgs,
    },
}

const LEVELS: [&str; 3] = ["linearizable", "lease", "stale"];

pub(super) fn run(command: &KvCommand) -> Result<(), CommandFailure> {
    match command.clone() {
        KvCommand::Get { key, raw, typed, level, timed } => {
            get(&timed.target, op::KvGet { key, level, within_ms: timed.within_ms() }, raw, typed)
        }
        KvCommand::Put { key, value, typed, expected, lease, ttl, timed } => {
            let (value, value_hex) = typed::value_fields(new_value(&key, value, typed)?);
            let ttl_ms = ttl.map(millis);
            let within_ms = timed.within_ms();
            let request = op::KvPut { key, value, value_hex, expected, lease, ttl_ms, within_ms };
            put(&timed.target, request)
        }
        KvCommand::Delete { key, prefix: true, force, timed, .. } => {
            let request =
                op::KvDeletePrefix { prefix: key.clone(), force, within_ms: timed.within_ms() };
            let (done, _download) = exchange(&timed.target, request, &[])?;
            Response::<KvDeletePrefixResult>::new(done)?.print(&timed.target, |done| {
                format!("deleted {} with the prefix {key:?}", count(done.deleted, "key", "keys"))
            })
        }
        KvCommand::Delete { key, expected, timed, .. } => {
            let request = op::KvDelete { key: key.clone(), expected, within_ms: timed.within_ms() };
            let done = query(&timed.target, request)?;
            let failure = match done.done {
                true => (done.existed == Some(false)).then(|| format!("there is no key {key:?}")),
                false => Some(describe_conflict(&key, expected, done.modified)),
            };
            done.print_unless(failure, &timed.target, |done| {
                format!("deleted {key:?} at revision {}", done.revision)
            })
        }
        KvCommand::Range { prefix, from, after, keys_only, typed, max, level, timed } => {
            let target = &timed.target;
            let within_ms = timed.within_ms();
            let is_within =
                after.as_ref().or(from.as_ref()).is_none_or(|key| key.is_empty() || *key >= prefix);
            super::client::ensure_usage(is_within, "the key does not begin with the prefix")?;

            let range = op::KvRange {
                prefix,
                from,
                after,
                after_hex: None,
                keys_only,
                max,
                level,
                within_ms,
            };
            let mut page = send(target, range)?;
            if typed {
                decode_values(&mut page, target.json);
            }
            print_page(target, keys_only, page)
        }
        KvCommand::Txn { timed } => txn::run(&timed),
        KvCommand::Lease(command) => lease::run(&command),
        KvCommand::Watch { prefix, after, count, progress, target } => {
            let request = StreamRequest::Keys(op::KvWatch { prefix, after });
            let resume = Resume::new(request).showing_progress(progress);
            follow(&target, resume, count, &|event| Ok(EventDisposition::Counted(line(event))))
        }
    }
}

/// Prints the value of a key.
fn get(
    target: &TargetArgs,
    request: op::KvGet,
    raw: bool,
    typed: bool,
) -> Result<(), CommandFailure> {
    let key = request.key.clone();
    let mut found = send(target, request)?;
    if found.is_null() {
        return Err(not_found(target, format!("there is no key {key:?}")));
    }

    add_json(&mut found);
    if target.json {
        print_json(&found)?;
    } else if typed {
        let none = || anyhow!("the value of {key:?} is not MessagePack");
        print_json(&typed::decode_exactly(&typed::bytes_of(&found)).ok_or_else(none)?)?;
    } else if is_raw(raw) {
        print_bytes(&typed::bytes_of(&found))?;
    } else {
        print(text(&found, "value").trim_end())?;
    }
    Ok(())
}

/// Returns the bytes that `kv put` stores.
fn new_value(key: &str, value: Option<String>, is_typed: bool) -> Result<Vec<u8>, CommandFailure> {
    if is_typed {
        return typed::encode(value.as_deref().unwrap_or(argument::STDIN));
    }

    let bytes = match value {
        Some(value) => {
            argument::note_unread_beside(
                &value,
                "the argument is stored. Omit VALUE to store the input",
            );
            value.into()
        }
        None => read_stdin(key)?,
    };

    let looks_like_json = matches!(bytes[..], [b'{' | b'[', ..] | [b'0'..=b'9']);
    if looks_like_json {
        print_stderr(
            "note: stored as text. Typed maps of programs read only values written with --typed.",
        );
    }
    Ok(bytes)
}

/// Reads the value for a key from standard input.
fn read_stdin(key: &str) -> Result<Vec<u8>, CommandFailure> {
    if std::io::stdin().is_terminal() {
        print_stderr(&format!("enter the value of {key:?}, and end with {END_OF_INPUT}:"));
    }
    let value = input_bytes(VALUE_LEN_MAX)?;
    if value.is_empty() {
        return Err(CommandFailure::Usage(anyhow!(
            "there is no value for {key:?}, and standard input is empty: write `macula kv put KEY VALUE`, with '' for \
             an empty value"
        )));
    }
    Ok(value)
}

/// Adds the JSON of all values of a page that are MessagePack, also of those that are text.
fn decode_values(page: &mut Value, is_json: bool) {
    let items = page.get_mut("items").and_then(Value::as_array_mut);
    for item in items.into_iter().flatten() {
        let json = typed::decode_exactly(&typed::bytes_of(item));
        let (Some(json), Some(fields)) = (json, item.as_object_mut()) else { continue };
        if is_json {
            fields.insert(typed::JSON.to_owned(), json);
        } else {
            // As a text, the JSON is not changed by the escapes of the table.
            fields.insert("value".to_owned(), typed::line(&json).into());
        }
    }
}

/// Prints a page of keys, and how to get the next one.
fn print_page(
    target: &TargetArgs,
    keys_only: bool,
    mut found: Value,
) -> Result<(), CommandFailure> {
    add_json(&mut found);
    if keys_only && !target.json {
        for item in list(&found, "items") {
            print(&escape::line(&text(item, "key")))?;
        }
    } else {
        print_response(target, &found, |found| {
            let keys = count(list(found, "items").len(), "key", "keys");
            // Values may be long, so their column is the last one.
            let columns = ["key", "modified", "version", "lease", "value"];
            let rows: Vec<Value> = list(found, "items").iter().map(row).collect();
            let verdict = format!("{keys} at revision {}", field(found, "revision"));
            report(&verdict, "", &table(&columns, &rows))
        })?;
    }

    if !target.json
        && let Some(last) = found.get("next_after").and_then(Value::as_str)
    {
        print_stderr(&format!(
            "there are more keys: continue with --after {}",
            escape::shell_argument(last)
        ));
    }
    Ok(())
}

fn put(target: &TargetArgs, request: op::KvPut) -> Result<(), CommandFailure> {
    let key = request.key.clone();
    let expected = request.expected;
    let done = query(target, request)?;
    let conflict = (!done.done).then(|| describe_conflict(&key, expected, done.modified));
    done.print_unless(conflict, target, |done| {
        let lease = done.lease.map(|lease| format!(", lease {lease}")).unwrap_or_default();
        format!("put {key:?} at revision {}{lease}", done.revision)
    })
}

/// Describes how a key differs from its expected revision. Revision 0 means that the key does not
/// exist.
fn describe_conflict(key: &str, expected: Option<u64>, modified: Option<u64>) -> String {
    let difference = match (expected.unwrap_or(0), modified.unwrap_or(0)) {
        (_, 0) => format!("there is no key {key:?}"),
        (0, modified) => format!("{key:?} exists, and was changed last at revision {modified}"),
        (expected, modified) => {
            format!("{key:?} was changed last at revision {modified}, and not at {expected}")
        }
    };
    format!("{difference}: nothing changed")
}

fn row(item: &Value) -> Value {
    let mut row = item.as_object().cloned().unwrap_or_default();
    let json = item.get(typed::JSON).map(Value::to_string);
    row.insert("value".to_owned(), json.unwrap_or_else(|| text(item, "value")).into());
    row.insert("key".to_owned(), text(item, "key").into());
    Value::Object(row)
}

fn line(event: &Value) -> String {
    let revision = number(event, "revision");
    let key = text(event, "key");
    match event.get("deleted").and_then(Value::as_bool) {
        Some(true) => format!("{revision} delete {key}"),
        _ => format!("{revision} put {key} {}", text(event, "value")),
    }
}
