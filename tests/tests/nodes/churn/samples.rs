//! Gauges, series and heap of all nodes together, round by round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use macula_workload::Node;
use metrics::{
    Counter, Gauge, GaugeFn, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit,
};
use parking_lot::Mutex;
use peak_alloc::PeakAlloc;

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

/// Gauges that are no sizes: positions in the log, and estimates.
const NO_SIZES: [&str; 4] = ["revision", "_index", "round_trip_seconds", "estimated_nodes"];

/// Growth of a gauge that chance explains: so much, and a quarter.
const GAUGE_SLACK: f64 = 4.0;

/// Growth of the heap that chance explains, in bytes.
const HEAP_SLACK: usize = 64 << 10;

/// Current and greatest value of a gauge. All nodes write the same one.
#[derive(Default)]
struct PeakGauge(Mutex<(f64, f64)>);

impl PeakGauge {
    fn change(&self, change: impl FnOnce(f64) -> f64) {
        let mut values = self.0.lock();
        let value = change(values.0);
        *values = (value, values.1.max(value));
    }

    /// Returns the greatest value since the last call.
    fn take_peak(&self) -> f64 {
        let mut values = self.0.lock();
        let value = values.0;
        std::mem::replace(&mut values.1, value)
    }
}

impl GaugeFn for PeakGauge {
    fn increment(&self, by: f64) {
        self.change(|value| value + by);
    }

    fn decrement(&self, by: f64) {
        self.change(|value| value - by);
    }

    fn set(&self, value: f64) {
        self.change(|_before| value);
    }
}

/// Recorder of the gauges, and of the keys of all other series.
#[derive(Default)]
pub(crate) struct PeakRecorder {
    gauges: Mutex<BTreeMap<Key, Arc<PeakGauge>>>,
    others: Mutex<BTreeSet<Key>>,
}

impl PeakRecorder {
    fn add_other(&self, key: &Key) {
        let mut others = self.others.lock();
        if !others.contains(key) {
            others.insert(key.clone());
        }
    }
}

impl Recorder for PeakRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        self.add_other(key);
        Counter::noop()
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(Arc::clone(self.gauges.lock().entry(key.clone()).or_default()))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        self.add_other(key);
        Histogram::noop()
    }
}

/// Samples of a run, which has two periods. Tables may fill in the first one.
#[derive(Default)]
pub(crate) struct Samples {
    recorder: Arc<PeakRecorder>,
    /// Greatest value of each gauge in each period.
    peaks: BTreeMap<String, [f64; 2]>,
    /// Bytes on the heap at the end of each period.
    heap: Vec<usize>,
}

impl Samples {
    pub(crate) fn recorder(&self) -> Arc<PeakRecorder> {
        Arc::clone(&self.recorder)
    }

    pub(crate) fn end_round(&mut self, nodes: &[&Node]) {
        nodes.iter().for_each(|node| macula_infra::metrics::record(node.mesh()));
        let gauges = self.recorder.gauges.lock();
        let series = gauges.len() + self.recorder.others.lock().len();
        let values = gauges.iter().map(|(key, gauge)| {
            let labels = key.labels().map(|label| format!(" {}={}", label.key(), label.value()));
            (format!("{}{}", key.name(), labels.collect::<String>()), gauge.take_peak())
        });
        for (name, value) in
            values.chain([("series".to_owned(), macula_core::metrics::gauge_value(series))])
        {
            let [first, later] = self.peaks.entry(name).or_default();
            let peak = if self.heap.is_empty() { first } else { later };
            *peak = peak.max(value);
        }
    }

    pub(crate) fn end_period(&mut self) {
        self.heap.push(HEAP.current_usage());
    }

    /// Prints all samples, and returns those that have grown after the first period.
    pub(crate) fn grown(&self) -> Vec<String> {
        let mut grown = Vec::new();
        for (name, [first, later]) in &self.peaks {
            let line = format!("{name}: {first}, then {later}");
            let is_size = !NO_SIZES.iter().any(|other| name.contains(other));
            println!("{line}");
            grown.extend((is_size && *later > first * 1.25 + GAUGE_SLACK).then_some(line));
        }
        if let [first, last] = self.heap[..] {
            let line = format!("heap: {first} bytes, then {last}");
            println!("{line}");
            grown.extend((last > first + HEAP_SLACK).then_some(line));
        }
        grown
    }
}
