//! Histograms that count each value in its bucket at once.
//!
//! The Prometheus exporter stores each value with a timestamp until its next upkeep. With two million
//! messages per second, that takes 160 MB and 7 % of the throughput.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use metrics::atomics::AtomicU64;
use metrics::{GaugeFn as _, Histogram, HistogramFn, Key, KeyName, SharedString};
use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::{
    sanitize_metric_name, write_help_line, write_metric_line, write_type_line,
};
use metrics_util::registry::{Registry, Storage};
use parking_lot::Mutex;

/// Bounds of the buckets of durations, in seconds.
const SECONDS: &[f64] = &[
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0, 30.0, 60.0,
];

/// Bounds of the buckets of sizes, in bytes.
const BYTES: &[f64] =
    &[64.0, 256.0, 1_024.0, 4_096.0, 16_384.0, 65_536.0, 262_144.0, 1_048_576.0, 4_194_304.0];

/// Bounds of the buckets of counts.
const COUNTS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0];

/// Returns the upper bounds of the buckets for the unit at the end of a name, if the unit is known.
fn bounds_of(key: &Key) -> Option<&'static [f64]> {
    // The exporter writes other separators, such as dots, as underscores.
    match key.name().rsplit_once(|c: char| !c.is_ascii_alphanumeric() && c != ':')?.1 {
        "seconds" => Some(SECONDS),
        "bytes" => Some(BYTES),
        "writes" => Some(COUNTS),
        _ => None,
    }
}

/// Counts of one histogram.
struct BucketCounts {
    bounds: &'static [f64],
    /// Number of values in each bucket, and then above the last bound.
    counts: Box<[AtomicU64]>,
    /// Sum of the values, as the bits of an `f64`.
    sum: AtomicU64,
}

impl HistogramFn for BucketCounts {
    fn record(&self, value: f64) {
        let bucket = self.bounds.iter().position(|bound| value <= *bound);
        if let Some(count) = self.counts.get(bucket.unwrap_or(self.bounds.len())) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.sum.increment(value);
    }
}

impl BucketCounts {
    fn render(&self, out: &mut String, name: &str, labels: &LabelSet) {
        let bounds = self.bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
        let mut total = 0;
        for (bound, count) in bounds.zip(&self.counts) {
            total += count.load(Ordering::Relaxed);
            write_metric_line(out, name, Some("bucket"), labels, Some(("le", bound)), total, None);
        }
        let sum = f64::from_bits(self.sum.load(Ordering::Relaxed));
        write_metric_line::<&str, _>(out, name, Some("sum"), labels, None, sum, None);
        write_metric_line::<&str, _>(out, name, Some("count"), labels, None, total, None);
    }
}

/// Storage of the registry, which is asked only for histograms.
struct HistogramStorage;

impl Storage<Key> for HistogramStorage {
    type Counter = Arc<AtomicU64>;
    type Gauge = Arc<AtomicU64>;
    type Histogram = Arc<BucketCounts>;

    fn counter(&self, _key: &Key) -> Self::Counter {
        Arc::default()
    }

    fn gauge(&self, _key: &Key) -> Self::Gauge {
        Arc::default()
    }

    fn histogram(&self, key: &Key) -> Self::Histogram {
        let bounds = bounds_of(key).unwrap_or_default();
        let counts = (0..=bounds.len()).map(|_| AtomicU64::default()).collect();
        Arc::new(BucketCounts { bounds, counts, sum: AtomicU64::default() })
    }
}

/// All histograms whose names end in `_seconds`, `_bytes` or `_writes`.
pub(super) struct BucketedHistograms {
    registry: Registry<Key, HistogramStorage>,
    descriptions: Mutex<BTreeMap<String, SharedString>>,
}

impl BucketedHistograms {
    pub(super) fn new() -> Self {
        Self { registry: Registry::new(HistogramStorage), descriptions: Mutex::default() }
    }

    /// Sets the description of a histogram, unless it has one.
    pub(super) fn describe(&self, name: &KeyName, help: SharedString) {
        self.descriptions.lock().entry(sanitize_metric_name(name.as_str())).or_insert(help);
    }

    /// Returns the histogram of a key, or `None` if no buckets are known for its unit.
    pub(super) fn register(&self, key: &Key) -> Option<Histogram> {
        let handle = |counts: &Arc<BucketCounts>| Histogram::from_arc(Arc::clone(counts));
        bounds_of(key).map(|_| self.registry.get_or_create_histogram(key, handle))
    }

    /// Appends all histograms in the text format of Prometheus.
    pub(super) fn render(&self, out: &mut String) {
        let mut by_name: BTreeMap<String, BTreeMap<Key, Arc<BucketCounts>>> = BTreeMap::new();
        self.registry.visit_histograms(|key, counts| {
            let of_name = by_name.entry(sanitize_metric_name(key.name())).or_default();
            of_name.insert(key.clone(), Arc::clone(counts));
        });
        for (name, histograms) in by_name {
            if let Some(help) = self.descriptions.lock().get(&name) {
                write_help_line(out, &name, None, None, help);
            }
            write_type_line(out, &name, None, None, "histogram");
            for (key, counts) in histograms {
                counts.render(
                    out,
                    &name,
                    &LabelSet::from_key_and_global(&key, &Default::default()),
                );
            }
            out.push('\n');
        }
    }
}

#[cfg(test)]
mod tests {
    use metrics::{Label, Level, Metadata, Recorder as _};
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    #[test]
    fn histograms_render_same_text_as_exporter() {
        let values = [-1.0, 0.0, 0.000_25, 1.0, 1.5, 64.0, 65.0, 256.0, 1e9];
        for (name, bounds) in [("a_seconds", SECONDS), ("b.bytes", BYTES), ("c_writes", COUNTS)] {
            let key = Key::from_parts(name, vec![Label::new("peer", "say \"hi\"\n")]);
            let exporter = PrometheusBuilder::new().set_buckets(bounds).unwrap().build_recorder();
            exporter.describe_histogram(name.into(), None, "Help.".into());
            let theirs = exporter.register_histogram(&key, &Metadata::new("", Level::INFO, None));
            let histograms = BucketedHistograms::new();
            histograms.describe(&name.into(), "Help.".into());
            for value in values {
                theirs.record(value);
                histograms.register(&key).unwrap().record(value);
            }
            let mut text = String::new();
            histograms.render(&mut text);
            assert_eq!(text, exporter.handle().render());
        }
    }

    #[test]
    fn histograms_with_unknown_unit_are_left_to_exporter() {
        for name in ["queue_depth", "seconds", "idle_milliseconds"] {
            assert!(BucketedHistograms::new().register(&Key::from_name(name)).is_none(), "{name}");
        }
    }
}
