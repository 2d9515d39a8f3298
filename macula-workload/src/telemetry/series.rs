//! Series of metrics that end with the thing that their label names.
//!
//! The Prometheus exporter keeps each series for ever. That suits all labels with a fixed set of values. The
//! labels `child` and `bucket` have values that programs choose, so their series are here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use metrics::atomics::AtomicU64;
use metrics::{Key, KeyName, Label, SharedString};
use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::{
    write_help_line, write_metric_line, write_type_line,
};
use parking_lot::Mutex;

/// Label with the path of an actor. Its series ends with the actor.
pub(super) const CHILD: &str = "child";

/// Value of [`CHILD`] for actors without a series of their own.
pub(super) const OTHER_CHILDREN: &str = "other";

/// Label with the name of a CRDT bucket. A node records the metrics of its buckets every second.
const BUCKET: &str = "bucket";

/// Time without records after which the series of a bucket end.
const BUCKET_IDLE_MAX: Duration = Duration::from_secs(60);

/// The series of this process.
pub(super) static SERIES: Mutex<TransientSeries> = Mutex::new(TransientSeries::new());

/// Counter or gauge.
#[derive(Debug)]
struct SeriesValue {
    /// The count, or the bits of the gauge's `f64`.
    bits: Arc<AtomicU64>,
    recorded_at: Instant,
}

/// Counters and gauges with one of the labels. The name of a counter ends in `_total`.
#[derive(Debug)]
pub(super) struct TransientSeries {
    values: BTreeMap<Key, SeriesValue>,
    descriptions: BTreeMap<String, SharedString>,
}

/// Returns true if the series of a key can end.
pub(super) fn is_transient(key: &Key) -> bool {
    key.labels().any(|label| matches!(label.key(), CHILD | BUCKET))
        && key.name().starts_with("macula_")
}

fn value_of<'a>(key: &'a Key, label: &str) -> Option<&'a str> {
    key.labels().find(|other| other.key() == label).map(Label::value)
}

impl TransientSeries {
    const fn new() -> Self {
        Self { values: BTreeMap::new(), descriptions: BTreeMap::new() }
    }

    pub(super) fn describe(&mut self, name: &KeyName, help: SharedString) {
        self.descriptions.entry(name.as_str().to_owned()).or_insert(help);
    }

    /// Returns the value of a series, which begins if it does not exist.
    pub(super) fn register(&mut self, now: Instant, key: &Key) -> Arc<AtomicU64> {
        if let Some(value) = self.values.get_mut(key) {
            value.recorded_at = now;
            return Arc::clone(&value.bits);
        }
        self.end_buckets(now);
        let bits = Arc::<AtomicU64>::default();
        self.values.insert(key.clone(), SeriesValue { bits: Arc::clone(&bits), recorded_at: now });
        bits
    }

    /// Returns the actors that have a series; `None` if the series of actors go to another recorder.
    pub(super) fn children(&self) -> Option<BTreeSet<String>> {
        let all: BTreeSet<&str> =
            self.values.keys().filter_map(|key| value_of(key, CHILD)).collect();
        let named = all.iter().filter(|child| **child != OTHER_CHILDREN);
        (!all.is_empty()).then(|| named.map(|child| (*child).to_owned()).collect())
    }

    /// Ends the series of buckets that the process no longer holds.
    pub(super) fn end_buckets(&mut self, now: Instant) {
        self.values.retain(|key, value| {
            now.saturating_duration_since(value.recorded_at) < BUCKET_IDLE_MAX
                || Arc::strong_count(&value.bits) > 1
                || value_of(key, BUCKET).is_none()
        });
    }

    /// Ends the series of actors that no longer exist. Their counts go to [`OTHER_CHILDREN`], so no sum falls.
    pub(super) fn end_children(&mut self, now: Instant, exists: impl Fn(&str) -> bool) {
        let has_ended = |child: &str| child != OTHER_CHILDREN && !exists(child);
        let ended =
            self.values.extract_if(.., |key, _| value_of(key, CHILD).is_some_and(has_ended));
        for (key, value) in ended.collect::<Vec<_>>() {
            let renamed = |label: &Label| match label.key() {
                CHILD => Label::new(CHILD, OTHER_CHILDREN),
                _ => label.clone(),
            };
            let other = Key::from_parts(
                key.name().to_owned(),
                key.labels().map(renamed).collect::<Vec<_>>(),
            );
            self.register(now, &other)
                .fetch_add(value.bits.load(Ordering::Relaxed), Ordering::Relaxed);
        }
    }

    /// Appends all series in the text format of Prometheus.
    pub(super) fn render(&self, out: &mut String) {
        let mut by_name: BTreeMap<&str, Vec<(&Key, u64)>> = BTreeMap::new();
        for (key, value) in &self.values {
            by_name.entry(key.name()).or_default().push((key, value.bits.load(Ordering::Relaxed)));
        }
        for (name, series) in by_name {
            if let Some(help) = self.descriptions.get(name) {
                write_help_line(out, name, None, None, help);
            }
            let is_counter = name.ends_with("_total");
            write_type_line(out, name, None, None, if is_counter { "counter" } else { "gauge" });
            for (key, bits) in series {
                let labels = LabelSet::from_key_and_global(key, &Default::default());
                let value =
                    if is_counter { bits.to_string() } else { f64::from_bits(bits).to_string() };
                write_metric_line::<&str, _>(out, name, None, &labels, None, value, None);
            }
            out.push('\n');
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};
    use metrics::{Counter, Gauge, Key, Label};

    use super::{BUCKET, BUCKET_IDLE_MAX, CHILD, TransientSeries, is_transient};

    fn key(name: &'static str, label: &'static str, value: &str) -> Key {
        Key::from_parts(name, vec![Label::new(label, value.to_owned())])
    }

    fn text(series: &TransientSeries) -> String {
        let mut text = String::new();
        series.render(&mut text);
        text
    }

    #[test]
    fn series_of_ended_children_are_added_to_other() {
        let (mut series, now) = (TransientSeries::new(), TokioClock.now());
        assert_eq!(series.children(), None);
        for number in 0..100 {
            let key = key("macula_restarts_total", CHILD, &format!("workload/room-{number}"));
            assert!(is_transient(&key));
            Counter::from_arc(series.register(now, &key)).increment(2);
        }
        series.end_children(now, |child| child == "workload/room-7");
        let expected = "# TYPE macula_restarts_total counter
macula_restarts_total{child=\"other\"} 198
macula_restarts_total{child=\"workload/room-7\"} 2\n\n";
        assert_eq!(text(&series), expected);
        assert_eq!(series.children(), Some(["workload/room-7".to_owned()].into()));
    }

    #[test]
    fn series_of_ended_child_keeps_its_other_labels() {
        let (mut series, now) = (TransientSeries::new(), TokioClock.now());
        let labels = vec![Label::new(CHILD, "workload/room"), Label::new("path", "workload")];
        let restarts = Key::from_parts("macula_restarts_total", labels);
        Counter::from_arc(series.register(now, &restarts)).increment(2);
        series.end_children(now, |_child| false);
        let expected = "# TYPE macula_restarts_total counter
macula_restarts_total{child=\"other\",path=\"workload\"} 2\n\n";
        assert_eq!(text(&series), expected);
    }

    #[test]
    fn series_of_bucket_ends_when_it_is_no_longer_recorded() {
        let (mut series, now) = (TransientSeries::new(), TokioClock.now());
        series.describe(&"macula_keys".into(), "Keys.".into());
        Gauge::from_arc(series.register(now, &key("macula_keys", BUCKET, "old"))).set(1.0);
        let later = now + BUCKET_IDLE_MAX;
        Gauge::from_arc(series.register(later, &key("macula_keys", BUCKET, "new"))).set(2.5);
        let expected = "# HELP macula_keys Keys.\n# TYPE macula_keys gauge\nmacula_keys{bucket=\"new\"} 2.5\n\n";
        assert_eq!(text(&series), expected);
        assert!(!is_transient(&key("of_program", BUCKET, "any")));
    }
}
