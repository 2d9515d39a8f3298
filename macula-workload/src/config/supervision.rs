//! Keys of `[supervision]`: restart and shutdown policies by the path of a child.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use macula_core::path::Path;
use macula_core::supervision::policy::INTENSITY_MAX;
use macula_core::supervision::{
    AutoShutdown, Backoff, BackoffOverride, MailboxOverride, Overflow, Override, Restart, Shutdown,
    Strategy, WhileRestarting,
};
use serde_json::json;

use super::entry::{ConfigEntry, DURATION_MAX, set};
use super::error::{Error, Problem};
use super::table::{Table, duration_schema};

/// Default of `backoff`, as TOML.
const BACKOFF: &str = "{ initial = \"0s\", max = \"0s\", jitter = 0.0, reset_after = \"1m\" }";

/// Default of `mailbox`, as TOML.
const MAILBOX: &str =
    r#"{ capacity = 4096, overflow = "refuse", while_restarting = "fail_fast", timeout = "5s" }"#;

const OVERFLOWS: &[(&str, Overflow)] = &[
    ("refuse", Overflow::Refuse),
    ("wait", Overflow::Wait),
    ("drop_oldest", Overflow::DropOldest),
];

const STRATEGIES: &[(&str, Strategy)] = &[
    ("one_for_one", Strategy::OneForOne),
    ("one_for_all", Strategy::OneForAll),
    ("rest_for_one", Strategy::RestForOne),
];

const AUTO_SHUTDOWNS: &[(&str, AutoShutdown)] = &[
    ("never", AutoShutdown::Never),
    ("any_significant", AutoShutdown::AnySignificant),
    ("all_significant", AutoShutdown::AllSignificant),
];

const RESTARTS: &[(&str, Restart)] = &[
    ("permanent", Restart::Permanent),
    ("transient", Restart::Transient),
    ("temporary", Restart::Temporary),
];

/// Keys of `[supervision."a/path"]`.
pub(super) static SECTION: LazyLock<Table<Section>> =
    LazyLock::new(|| supervisor_keys().part(|section| section, child_keys()));

macula_core::settings! {
    /// Settings of one supervision path. Unset ones keep their values from the code.
    #[derive(Debug, Clone, PartialEq)]
    pub(super) struct Section {
        /// Siblings that are restarted with a failed child. "one_for_one": none. "one_for_all": all.
        /// "rest_for_one": those that were started after it.
        strategy: Option<Strategy> = None;
        /// Maximum number of restarts of children within `period`: 0 to 10000. With one more, the supervisor
        /// shuts down, and its own supervisor handles that. Restarts that were delayed by a back-off do not
        /// count. For a worker: the maximum number of its own restarts, after which it stays down.
        intensity: Option<u32> = None;
        /// Sliding period of `intensity`: at least "1ms".
        period: Option<Duration> = None;
        /// Condition under which the end of significant children shuts the supervisor down: "never",
        /// "any_significant" or "all_significant".
        auto_shutdown: Option<AutoShutdown> = None;
        /// Restart type: "permanent" (always), "transient" (only after a failure) or "temporary" (never).
        restart: Option<Restart> = None;
        /// Time limit of a stop, after which the actor is killed. "brutal" kills it at once, and "infinity"
        /// sets no limit.
        shutdown: Option<Shutdown> = None;
        /// If true, the end of the actor counts for `auto_shutdown` of its supervisor. Not allowed for a
        /// permanent child.
        significant: Option<bool> = None;
        /// Delay before a restart. `initial` applies to the first failure, and doubles with each further one,
        /// up to `max`. `jitter` varies the delay in both directions, as a fraction: 0.0 to 1.0. After
        /// `reset_after` without a failure the delay starts at `initial` again. "none" disables the delay.
        backoff: Option<PartialBackoff> = None;
        /// Time limit of an actor for one message, or of a pool's worker for one call. A child that takes
        /// longer is killed, which counts as a failure. For a task, the key limits the whole run, and sections
        /// with `*` do not apply. "none" sets no limit.
        liveness: Option<Option<Duration>> = None;
        /// Mailbox of an actor below `workload`, from its next start on. `capacity`: the maximum number of
        /// queued messages. `overflow`: "refuse", "wait" or "drop_oldest". `while_restarting`: "fail_fast", `{
        /// wait = "2s" }` or `{ stash = 100 }`. `timeout`: the time limit of calls.
        mailbox: Option<PartialMailbox> = None;
    }
}

macula_core::settings! {
    /// Configured part of a mailbox.
    #[derive(Debug, Clone, Copy, PartialEq)]
    pub(super) struct PartialMailbox {
        /// Maximum number of queued messages.
        capacity: Option<usize> = None;
        /// Policy for messages to a full mailbox.
        overflow: Option<Overflow> = None;
        /// Policy for messages while the actor restarts.
        while_restarting: Option<WhileRestarting> = None;
        /// Time limit of calls.
        timeout: Option<Duration> = None;
    }
}

macula_core::settings! {
    /// Configured part of a back-off.
    #[derive(Debug, Clone, Copy, PartialEq)]
    pub(super) struct PartialBackoff {
        /// If true, unset values come from `Backoff::NONE`, not from the code's back-off.
        none: bool = false;
        /// Delay after the first failure.
        initial: Option<Duration> = None;
        /// Maximum delay.
        max: Option<Duration> = None;
        /// Variation of the delay in both directions, as a fraction.
        jitter: Option<f64> = None;
        /// Time without a failure after which the delay starts at `initial` again.
        reset_after: Option<Duration> = None;
    }
}

impl Section {
    /// Returns the override, without single values of the back-off. Unset values come from the code.
    pub(super) fn to_override(&self) -> Override {
        let is_off = self.backoff.is_some_and(|backoff| backoff.none);
        Override {
            restart: self.restart,
            shutdown: self.shutdown,
            significant: self.significant,
            backoff: is_off.then_some(Backoff::NONE),
            liveness: self.liveness,
            strategy: self.strategy,
            intensity: self.intensity,
            period: self.period,
            auto_shutdown: self.auto_shutdown,
        }
    }

    /// Returns the configured values of the back-off.
    pub(super) fn to_backoff_override(&self) -> BackoffOverride {
        let PartialBackoff { none: _, initial, max, jitter, reset_after } =
            self.backoff.unwrap_or_default();
        BackoffOverride { initial, max, jitter, reset_after }
    }

    /// Returns the configured values of the mailbox.
    pub(super) fn to_mailbox_override(&self) -> MailboxOverride {
        let configured = self.mailbox.unwrap_or_default();
        let mut values = MailboxOverride::default();
        values.capacity = configured.capacity;
        values.overflow = configured.overflow;
        values.while_restarting = configured.while_restarting;
        values.timeout = configured.timeout;
        values
    }
}

/// Returns the keys of supervisors. A worker has only `intensity` and `period` of them.
pub(super) fn supervisor_keys() -> Table<Section> {
    Table::<Section>::new()
        .word("strategy", "one_for_one", STRATEGIES, |section, word| section.strategy = Some(word))
        .key("intensity", "10", |section, entry| {
            section.intensity = u32::try_from(entry.integer(0, INTENSITY_MAX.into())?).ok();
            Ok(())
        })
        .schema(json!({ "minimum": 0, "maximum": INTENSITY_MAX }))
        .key("period", "\"1m\"", |section, entry| {
            set(&mut section.period, entry.duration().map(Some))
        })
        .schema(duration_schema(""))
        .word("auto_shutdown", "never", AUTO_SHUTDOWNS, |section, word| {
            section.auto_shutdown = Some(word);
        })
}

/// Returns the keys of children. Only an actor has `mailbox`.
pub(super) fn child_keys() -> Table<Section> {
    let backoff = backoff_keys();
    let backoff_schema = backoff.to_schema();
    let mailbox = mailbox_keys();
    let mailbox_schema = mailbox.to_schema();
    Table::<Section>::new()
        .word("restart", "permanent", RESTARTS, |section, word| section.restart = Some(word))
        .key("shutdown", "\"5s\"", |section, entry| {
            let expected = "a duration such as \"5s\", or \"brutal\", or \"infinity\"";
            let words = [("brutal", Shutdown::Brutal), ("infinity", Shutdown::Infinity)];
            let shutdown = entry.duration_or(&words, expected, Shutdown::Timeout);
            set(&mut section.shutdown, shutdown.map(Some))
        })
        .schema(duration_schema("brutal|infinity|"))
        .key("significant", "false", |section, entry| {
            set(&mut section.significant, entry.boolean().map(Some))
        })
        .key("backoff", BACKOFF, move |section, entry| {
            if entry.value.get_ref().is_table() {
                return backoff.parse_entry(section.backoff.get_or_insert_default(), entry);
            }
            let expected = "a table such as { initial = \"100ms\", max = \"10s\" }, or \"none\"";
            if entry.string(expected)? != "none" {
                return Err(entry.wrong(expected));
            }
            section.backoff = Some(PartialBackoff { none: true, ..PartialBackoff::default() });
            Ok(())
        })
        .schema(backoff_schema)
        .schema(json!({ "type": ["object", "string"], "pattern": "^none$" }))
        .key("liveness", "\"none\"", |section, entry| {
            let expected = "a duration such as \"3s\", or \"none\"";
            let liveness = entry.duration_or(&[("none", None)], expected, Some);
            set(&mut section.liveness, liveness.map(Some))
        })
        .schema(duration_schema("none|"))
        .key("mailbox", MAILBOX, move |section, entry| {
            let table = entry.as_table("a table such as { capacity = 100 }")?;
            mailbox.parse(section.mailbox.get_or_insert_default(), entry.text, table)
        })
        .schema(mailbox_schema)
}

/// Returns the keys of `mailbox = { }`.
fn mailbox_keys() -> Table<PartialMailbox> {
    let max = MailboxOverride::CAPACITY_MAX;
    let messages = json!({ "type": "integer", "minimum": 1, "maximum": max });
    let while_restarting = json!({
        "type": ["object", "string"],
        "pattern": "^fail_fast$",
        "properties": { "wait": duration_schema(""), "stash": messages },
        "additionalProperties": false,
        "minProperties": 1,
        "maxProperties": 1,
    });

    Table::<PartialMailbox>::new()
        .key("capacity", "4096", |mailbox, entry| {
            set(&mut mailbox.capacity, message_count(entry).map(Some))
        })
        .schema(messages)
        .word("overflow", "refuse", OVERFLOWS, |mailbox, word| mailbox.overflow = Some(word))
        .key("while_restarting", "\"fail_fast\"", |mailbox, entry| {
            set(&mut mailbox.while_restarting, parse_while_restarting(entry).map(Some))
        })
        .schema(while_restarting)
        .key("timeout", "\"5s\"", |mailbox, entry| {
            let timeout = entry.duration_in(MailboxOverride::TIMEOUT_MIN, DURATION_MAX);
            set(&mut mailbox.timeout, timeout.map(Some))
        })
        .schema(duration_schema(""))
}

fn message_count(entry: &ConfigEntry<'_>) -> Result<usize, Error> {
    let count = entry.integer(1, MailboxOverride::CAPACITY_MAX as u64)?;
    Ok(usize::try_from(count).unwrap_or(MailboxOverride::CAPACITY_MAX))
}

fn parse_while_restarting(entry: &ConfigEntry<'_>) -> Result<WhileRestarting, Error> {
    let expected =
        r#""fail_fast", or a table with one key, such as { wait = "2s" } or { stash = 100 }"#;
    if entry.value.get_ref().as_str() == Some("fail_fast") {
        return Ok(WhileRestarting::FailFast);
    }

    let table = entry.as_table(expected)?;
    let only = if table.len() == 1 { table.iter().next() } else { None };
    let (key, value) = only.ok_or_else(|| entry.wrong(expected))?;
    let inner = ConfigEntry { text: entry.text, key, value };
    match inner.name() {
        "wait" => inner.duration().map(WhileRestarting::Wait),
        "stash" => message_count(&inner).map(WhileRestarting::Stash),
        _ => Err(inner.unknown(&["wait", "stash"])),
    }
}

/// Returns the keys of `backoff = { }`.
fn backoff_keys() -> Table<PartialBackoff> {
    Table::<PartialBackoff>::new()
        .key("initial", "\"0s\"", |backoff, entry| {
            set(&mut backoff.initial, entry.duration().map(Some))
        })
        .schema(duration_schema(""))
        .key("max", "\"0s\"", |backoff, entry| set(&mut backoff.max, entry.duration().map(Some)))
        .schema(duration_schema(""))
        .key("jitter", "0.0", |backoff, entry| set(&mut backoff.jitter, entry.number().map(Some)))
        .schema(json!({ "minimum": 0.0, "maximum": 1.0 }))
        .key("reset_after", "\"1m\"", |backoff, entry| {
            set(&mut backoff.reset_after, entry.duration().map(Some))
        })
        .schema(duration_schema(""))
}

/// Parses the section of one supervision path.
pub(super) fn parse(
    sections: &mut BTreeMap<Path, Section>,
    entry: &ConfigEntry<'_>,
) -> Result<(), Error> {
    let path = match entry.name() {
        // An empty name would be the path of the root, which has a name of its own.
        "" => Path::parse("/"),
        name => Path::parse_pattern(name),
    };
    let path = path.map_err(|source| {
        entry.key_fault(Problem::NotPath { path: entry.name().to_owned(), source })
    })?;

    let table = entry.as_table("a table of settings for the path")?;
    let mut faults = Error::none();
    for (key, value) in table {
        if SECTION.resolve(key.get_ref()).is_none() && value.get_ref().is_table() {
            let inner = ConfigEntry { text: entry.text, key, value };
            let path = format!("{}/{}", entry.name(), inner.name());
            let problem = Problem::PathInParts { key: inner.name().to_owned(), path };
            faults.absorb(Err::<(), _>(inner.key_fault(problem)));
        }
    }
    faults.or(())?;

    SECTION.parse(sections.entry(path).or_default(), entry.text, table)
}
