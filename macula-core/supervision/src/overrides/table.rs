//! Overrides from a table of paths, in TOML or any other format of serde.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::de::value::MapAccessDeserializer;
use serde::de::{self, MapAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

use super::{BackoffOverride, MailboxOverride, Override, Overrides};
use crate::mailbox::{Overflow, WhileRestarting};
use crate::path::Path;
use crate::policy::{
    AutoShutdown, Backoff, DURATION_MAX, INTENSITY_MAX, Restart, Shutdown, Strategy,
};

impl<'de> Deserialize<'de> for Overrides {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut overrides = Self::default();
        for (name, table) in BTreeMap::<String, PolicyTable>::deserialize(deserializer)? {
            // An empty name would be the path of the root, which has a name of its own.
            let path = Path::parse_pattern(if name.is_empty() { "/" } else { &name })
                .map_err(|error| de::Error::custom(format!("{name:?} is not a path: {error}")))?;
            if overrides.policies.contains_key(&path) {
                return Err(de::Error::custom(format!("the path {path} has two tables")));
            }

            let policy = Override {
                restart: table.restart,
                shutdown: table.shutdown,
                significant: table.significant,
                backoff: table.backoff.whole,
                liveness: table.liveness,
                strategy: table.strategy,
                intensity: table.intensity,
                period: table.period,
                auto_shutdown: table.auto_shutdown,
            };
            overrides.set(path.clone(), policy);
            overrides.set_mailbox(path.clone(), table.mailbox);
            overrides.set_backoff(path, table.backoff.values);
        }
        Ok(overrides)
    }
}

/// Keys of one path.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PolicyTable {
    strategy: Option<Strategy>,
    #[serde(deserialize_with = "intensity")]
    intensity: Option<u32>,
    #[serde(deserialize_with = "duration")]
    period: Option<Duration>,
    auto_shutdown: Option<AutoShutdown>,
    restart: Option<Restart>,
    #[serde(deserialize_with = "shutdown")]
    shutdown: Option<Shutdown>,
    significant: Option<bool>,
    #[serde(deserialize_with = "backoff")]
    backoff: BackoffSetting,
    #[serde(deserialize_with = "liveness")]
    liveness: Option<Option<Duration>>,
    #[serde(deserialize_with = "mailbox")]
    mailbox: MailboxOverride,
}

/// Keys of `mailbox`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table such as { capacity = 100 }")]
struct MailboxTable {
    capacity: Option<usize>,
    overflow: Option<OverflowSetting>,
    while_restarting: Option<WhileRestartingSetting>,
    #[serde(deserialize_with = "duration")]
    timeout: Option<Duration>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum OverflowSetting {
    Refuse,
    Wait,
    DropOldest,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum WhileRestartingSetting {
    FailFast,
    Wait(String),
    Stash(usize),
}

/// Keys of `backoff`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct BackoffTable {
    #[serde(deserialize_with = "duration")]
    initial: Option<Duration>,
    #[serde(deserialize_with = "duration")]
    max: Option<Duration>,
    jitter: Option<f64>,
    #[serde(deserialize_with = "duration")]
    reset_after: Option<Duration>,
}

/// Value of `backoff`: a replacement of the whole back-off, or of single values.
#[derive(Default, Clone, Copy)]
struct BackoffSetting {
    whole: Option<Backoff>,
    values: BackoffOverride,
}

struct BackoffVisitor;

impl<'de> Visitor<'de> for BackoffVisitor {
    type Value = BackoffSetting;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"a table such as { initial = "100ms", max = "10s" }, or "none""#)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<BackoffSetting, E> {
        match text {
            "none" => Ok(BackoffSetting { whole: Some(Backoff::NONE), ..Default::default() }),
            _ => Err(E::invalid_value(Unexpected::Str(text), &self)),
        }
    }

    fn visit_map<M: MapAccess<'de>>(self, map: M) -> Result<BackoffSetting, M::Error> {
        let BackoffTable { initial, max, jitter, reset_after } =
            BackoffTable::deserialize(MapAccessDeserializer::new(map))?;
        let values = BackoffOverride { initial, max, jitter, reset_after };
        Ok(BackoffSetting { whole: None, values })
    }
}

fn backoff<'de, D: Deserializer<'de>>(value: D) -> Result<BackoffSetting, D::Error> {
    value.deserialize_any(BackoffVisitor)
}

fn mailbox<'de, D: Deserializer<'de>>(value: D) -> Result<MailboxOverride, D::Error> {
    let MailboxTable { capacity, overflow, while_restarting, timeout } =
        MailboxTable::deserialize(value)?;
    if timeout.is_some_and(|timeout| timeout < MailboxOverride::TIMEOUT_MIN) {
        return Err(de::Error::custom("`timeout` must be at least 1ms"));
    }

    let capacity = capacity.map(|count| check_messages("capacity", count)).transpose()?;
    let overflow = overflow.map(|overflow| match overflow {
        OverflowSetting::Refuse => Overflow::Refuse,
        OverflowSetting::Wait => Overflow::Wait,
        OverflowSetting::DropOldest => Overflow::DropOldest,
    });
    let while_restarting = while_restarting.map(|setting| match setting {
        WhileRestartingSetting::FailFast => Ok(WhileRestarting::FailFast),
        WhileRestartingSetting::Wait(text) => parse_duration(&text, "").map(WhileRestarting::Wait),
        WhileRestartingSetting::Stash(count) => {
            check_messages("stash", count).map(WhileRestarting::Stash)
        }
    });
    let while_restarting = while_restarting.transpose()?;
    Ok(MailboxOverride { capacity, overflow, while_restarting, timeout })
}

fn check_messages<E: de::Error>(key: &str, count: usize) -> Result<usize, E> {
    let max = MailboxOverride::CAPACITY_MAX;
    if (1..=max).contains(&count) {
        return Ok(count);
    }
    Err(E::custom(format!("`{key}` must be from 1 to {max}, found {count}")))
}

fn intensity<'de, D: Deserializer<'de>>(value: D) -> Result<Option<u32>, D::Error> {
    match u32::deserialize(value)? {
        intensity @ ..=INTENSITY_MAX => Ok(Some(intensity)),
        found => Err(de::Error::custom(format!("{found} is more than {INTENSITY_MAX} restarts"))),
    }
}

fn duration<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Duration>, D::Error> {
    parse_duration(&String::deserialize(value)?, "").map(Some)
}

fn shutdown<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Shutdown>, D::Error> {
    Ok(Some(match String::deserialize(value)?.as_str() {
        "brutal" => Shutdown::Brutal,
        "infinity" => Shutdown::Infinity,
        text => Shutdown::Timeout(parse_duration(text, r#", or "brutal", or "infinity""#)?),
    }))
}

fn liveness<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Option<Duration>>, D::Error> {
    match String::deserialize(value)?.as_str() {
        "none" => Ok(Some(None)),
        text => parse_duration(text, r#", or "none""#).map(|bound| Some(Some(bound))),
    }
}

/// Parses a duration. The error names the `words` that the key accepts too.
fn parse_duration<E: de::Error>(text: &str, words: &str) -> Result<Duration, E> {
    humantime::parse_duration(text).ok().filter(|found| *found <= DURATION_MAX).ok_or_else(|| {
        let expected = format!(r#"a duration of at most a year, such as "5s"{words}"#);
        E::invalid_value(Unexpected::Str(text), &expected.as_str())
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::path::Path;
    use crate::{Backoff, ChildPolicy, Overrides, Restart, Shutdown};

    #[test]
    fn table_of_pattern_changes_only_its_keys() {
        let text = "['jobs/*']\nshutdown = 'brutal'\nbackoff = { max = '9s' }";
        let overrides: Overrides = toml::from_str(text).unwrap();
        let backoff = Backoff::exponential(Duration::from_secs(1), Duration::from_secs(2));
        let code = ChildPolicy { backoff, restart: Restart::Transient, ..ChildPolicy::worker() };
        let backoff = Backoff { max: Duration::from_secs(9), ..backoff };
        let expected = ChildPolicy { backoff, shutdown: Shutdown::Brutal, ..code };
        assert_eq!(overrides.apply(&Path::parse("jobs/mail").unwrap(), code), expected);
        assert_eq!(overrides.apply(&Path::parse("jobs").unwrap(), code), code);
    }

    #[test]
    fn invalid_table_is_refused_with_its_reason() {
        for (text, reason) in [
            ("[a]\nrestarts = 'transient'", "unknown field `restarts`"),
            ("[a]\nrestart = 'always'", "unknown variant `always`"),
            ("[a]\nintensity = 10001", "more than 10000 restarts"),
            ("[a]\nperiod = '2years'", "at most a year"),
            ("[a]\nshutdown = 'soon'", r#"or "infinity""#),
            ("[a]\nliveness = '3'", r#"or "none""#),
            ("[a]\nbackoff = '1s'", "expected a table such as"),
            ("[a]\nbackoff = { first = '1s' }", "unknown field `first`"),
            ("[a]\nmailbox = 5", "expected a table such as"),
            ("[a]\nmailbox.size = 5", "unknown field `size`"),
            ("[a]\nmailbox.capacity = 0", "`capacity` must be from 1"),
            ("[a]\nmailbox.overflow = 'drop'", "`drop_oldest`"),
            ("[a]\nmailbox.while_restarting.stash = 0", "`stash` must be from 1"),
            ("[a]\nmailbox.timeout = '0s'", "at least 1ms"),
            ("['']", "is not a path"),
            ("['a//b']", "is not a path"),
            ("[a]\n['root/a']", "the path a has two tables"),
        ] {
            let error = toml::from_str::<Overrides>(text).unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
