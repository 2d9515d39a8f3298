//! The supervision suite: how fast a crash is healed, what a handle costs, and what many children
//! cost, each beside plain ractor in the same run. Rows that begin with `actor_` are those of an `#[actor]`, and
//! the others those of a hand-written actor.

mod actors;
mod children;
mod messages;
mod restarts;

use std::time::Duration;

use super::Amounts;
use super::report::Suite;

/// Number of rounds of a measurement. The median counts.
const ROUNDS: usize = 5;

/// Runs the suite.
pub(super) fn run(amounts: Amounts) -> anyhow::Result<Suite> {
    // Crash reports go to a subscriber that discards them: the panic messages are formatted, but
    // not printed. The level is that of a node, whose log does not show each start and stop.
    let silent =
        tracing_subscriber::fmt().with_max_level(tracing::Level::INFO).with_writer(std::io::sink);
    // A subscriber that was set before serves as well.
    drop(silent.try_init());
    // Raw ractor's panics are not printed either, so that both sides pay for the same.
    std::panic::set_hook(Box::new(|_| {}));

    let runtime = macula_terminal::process::runtime()?;
    let scale = amounts.scale;
    let results = runtime.block_on(async {
        // The children come first: their memory is measured while the heap is still small.
        let children = children::measure(100_000 / scale).await?;
        let mut results = restarts::measure(20_000 / scale).await?;
        results.extend(messages::measure(400_000 / scale, 40_000 / scale).await?);
        results.extend(children);
        anyhow::Ok(results)
    })?;
    Ok(Suite::new("supervision", results))
}

#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
fn per_second(count: usize, elapsed: Duration) -> f64 {
    count as f64 / elapsed.as_secs_f64()
}
