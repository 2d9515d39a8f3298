//! Options for a whole queue, each of which is set, compared and shown by itself.

use std::time::Duration;

use macula_core::clock::format_duration;
use macula_platform_entity::Error;

use crate::record::{QueueOptions, QueueRecord};
use crate::status::QueueOptionStatus;

/// All options. Their names are those of the methods of `Queue`, and are part of the stored format.
pub(crate) const OPTIONS: &[QueueOption] = &[
    QueueOption {
        name: "attempts_max",
        copy: |to, from| to.attempts_max = from.attempts_max,
        show: |options| options.attempts_max.to_string(),
    },
    QueueOption {
        name: "backoff",
        copy: |to, from| {
            to.backoff_ms = from.backoff_ms;
            to.jitter = from.jitter;
        },
        show: |QueueOptions { backoff_ms, jitter, .. }| {
            format!("{} to {}, jitter {jitter}", time(backoff_ms.initial), time(backoff_ms.max))
        },
    },
    QueueOption {
        name: "running_max",
        copy: |to, from| to.running_max = from.running_max,
        show: |options| options.running_max.to_string(),
    },
    QueueOption {
        name: "per_key_max",
        copy: |to, from| to.per_key_max = from.per_key_max,
        show: |options| options.per_key_max.to_string(),
    },
    QueueOption {
        name: "rate_max",
        copy: |to, from| to.rate_max = from.rate_max,
        show: |options| match options.rate_max {
            Some(rate) => format!("{} in {}", rate.count, time(rate.period_ms)),
            None => "no limit".to_owned(),
        },
    },
    QueueOption {
        name: "bytes_max",
        copy: |to, from| to.bytes_max = from.bytes_max,
        show: |options| options.bytes_max.to_string(),
    },
    QueueOption {
        name: "once_ttl",
        copy: |to, from| to.once_ttl_ms = from.once_ttl_ms,
        show: |options| time(options.once_ttl_ms),
    },
    QueueOption {
        name: "result_ttl",
        copy: |to, from| to.result_ttl_ms = from.result_ttl_ms,
        show: |options| time(options.result_ttl_ms),
    },
    QueueOption {
        name: "dead_ttl",
        copy: |to, from| to.dead_ttl_ms = from.dead_ttl_ms,
        show: |options| options.dead_ttl_ms.map_or_else(|| "no limit".to_owned(), time),
    },
];

/// Access to the fields of [`QueueOptions`] that one method sets.
pub(crate) struct QueueOption {
    pub(crate) name: &'static str,
    pub(crate) copy: fn(&mut QueueOptions, &QueueOptions),
    pub(crate) show: fn(&QueueOptions) -> String,
}

impl QueueOption {
    pub(crate) fn named(name: &str) -> Result<&'static Self, Error> {
        OPTIONS.iter().find(|option| option.name == name).ok_or_else(|| {
            let names: Vec<_> = OPTIONS.iter().map(|option| option.name).collect();
            Error::Invalid(format!(
                "{name:?} is no option for a whole queue: use one of {}",
                names.join(", ")
            ))
        })
    }

    pub(crate) fn is_equal(&self, one: &QueueOptions, other: &QueueOptions) -> bool {
        let mut changed = *one;
        (self.copy)(&mut changed, other);
        changed == *one
    }

    pub(crate) fn is_default(&self, options: &QueueOptions) -> bool {
        self.is_equal(options, &QueueOptions::default())
    }

    pub(crate) fn reset(&self, options: &mut QueueOptions) {
        (self.copy)(options, &QueueOptions::default());
    }

    /// Returns true if a node has set the option. A value may lack its source, for example after a full store.
    pub(crate) fn is_set(&self, record: &QueueRecord) -> bool {
        record.option_sources.contains_key(self.name) || !self.is_default(&record.options)
    }

    pub(crate) fn status(&self, record: &QueueRecord) -> QueueOptionStatus {
        let source = record.option_sources.get(self.name);
        QueueOptionStatus {
            name: self.name.to_owned(),
            value: (self.show)(&record.options),
            is_set: self.is_set(record),
            node: source.and_then(|source| source.node.clone()),
            set_ms: source.map(|source| source.set_ms),
        }
    }
}

fn time(time_ms: u64) -> String {
    format_duration(Duration::from_millis(time_ms)).to_string()
}
