//! Cost of metrics: the same work with them and without.

use macula_workload::telemetry;

use super::report::{Measure, quantile};

/// Number of pairs of runs, one with metrics and one without.
const PAIRS: usize = 40;

/// Measures a rate with metrics and without. The median ratio of all pairs counts: a slow moment of the machine
/// hits both runs of a pair, or is one pair of many.
pub(super) async fn compare(
    mut rate: impl AsyncFnMut(bool) -> anyhow::Result<f64>,
) -> anyhow::Result<Measure> {
    let mut rates = Vec::new();
    let mut ratios = Vec::new();
    for pair in 0..PAIRS {
        let records_first = pair % 2 == 0;
        let mut with = 0.0;
        let mut without = 0.0;
        for records in [records_first, !records_first] {
            telemetry::set_recording(records);
            let rate = rate(records).await?;
            if records {
                with = rate;
            } else {
                without = rate;
            }
        }
        rates.push(with);
        ratios.push(with / without);
    }
    telemetry::set_recording(true);

    let with = quantile(&mut rates, 0.5);
    let ratio = quantile(&mut ratios, 0.5);
    Ok(Measure::new("with_metrics", "1/s", with).against("without metrics", with / ratio))
}
