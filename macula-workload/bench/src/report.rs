//! The shape of every suite's result.

use std::fmt::Write as _;

use serde::Serialize;

/// Results of a benchmark suite.
#[derive(Debug, Serialize)]
pub(crate) struct Suite {
    /// Name of the suite.
    pub(crate) suite: &'static str,
    /// Seed that reproduces the random choices, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) seed: Option<u64>,
    /// The file system and the device on which files were, if there were any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) disk: Option<String>,
    /// Results, in the order of measurement.
    pub(crate) results: Vec<Measure>,
}

/// Measured value, with its baseline.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Measure {
    pub(crate) name: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) value: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) p99: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) baseline: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) baseline_value: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ratio: Option<f64>,
    /// Explanation of the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) note: Option<&'static str>,
}

impl Measure {
    pub(crate) fn new(name: &'static str, unit: &'static str, value: f64) -> Self {
        Self { name, unit, value, ..Self::default() }
    }

    pub(crate) fn p99(self, p99: f64) -> Self {
        Self { p99: Some(p99), ..self }
    }

    pub(crate) fn note(self, note: &'static str) -> Self {
        Self { note: Some(note), ..self }
    }

    /// Sets the baseline: another figure of the same run.
    pub(crate) fn against(self, baseline: &'static str, value: f64) -> Self {
        let ratio = if value == 0.0 { None } else { Some(self.value / value) };
        Self { baseline: Some(baseline), baseline_value: Some(value), ratio, ..self }
    }
}

/// Returns the value below which the fraction `part` of the samples lies. Sorts them; 0 if there
/// are none.
pub(super) fn quantile(samples: &mut [f64], part: f64) -> f64 {
    samples.sort_by(f64::total_cmp);
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "an index from a part of a length"
    )]
    let at = ((samples.len().saturating_sub(1)) as f64 * part.clamp(0.0, 1.0)) as usize;
    samples.get(at).copied().unwrap_or(0.0)
}

/// Returns the resident memory of this process, in bytes.
pub(super) fn resident_bytes() -> anyhow::Result<u64> {
    crate::os::resident_bytes_of(std::process::id())
}

impl Suite {
    /// Returns a result without a seed.
    pub(crate) const fn new(suite: &'static str, results: Vec<Measure>) -> Self {
        Self { suite, seed: None, disk: None, results }
    }

    /// Formats the figures as a table.
    pub(crate) fn table(&self) -> String {
        let seed = self.seed.map_or_else(String::new, |seed| format!(", seed {seed}"));
        let disk = self.disk.as_ref().map_or_else(String::new, |disk| format!(", files in {disk}"));
        let mut text = format!("suite {}{seed}{disk}\n", self.suite);
        for measure in &self.results {
            let Measure { name, unit, value, p99, baseline, baseline_value, ratio, note } = measure;
            // Writing to a string cannot fail.
            let mut line = format!("  {name:<22} {value:>14.2} {unit:<12}");
            if let Some(p99) = p99 {
                write!(line, " p99 {p99:.2}").ok();
            }
            if let (Some(baseline), Some(value), Some(ratio)) = (baseline, baseline_value, ratio) {
                write!(line, " ratio {ratio:.2} to {baseline} ({value:.2})").ok();
            }
            text.push_str(line.trim_end());
            text.push('\n');
            if let Some(note) = note {
                writeln!(text, "    {note}").ok();
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::{Measure, Suite, quantile};

    #[test]
    fn measure_ratio_is_value_divided_by_baseline() {
        let measure = Measure::new("cast", "1/s", 90.0).against("raw", 100.0);
        assert_eq!(measure.ratio, Some(0.9));
        assert_eq!(Measure::new("cast", "1/s", 90.0).against("raw", 0.0).ratio, None);
    }

    #[test]
    fn quantile_is_taken_from_sorted_samples() {
        let mut samples = [5.0, 1.0, 4.0, 2.0, 3.0];
        assert_eq!(quantile(&mut samples, 0.5), 3.0);
        assert_eq!(quantile(&mut samples, 1.0), 5.0);
        assert_eq!(quantile(&mut [], 0.5), 0.0);
    }

    #[test]
    fn suite_json_omits_absent_fields() {
        let suite = Suite::new("s", vec![Measure::new("a", "s", 1.0)]);
        let json = serde_json::to_string(&suite).unwrap();
        assert_eq!(json, r#"{"suite":"s","results":[{"name":"a","unit":"s","value":1.0}]}"#);
    }
}
