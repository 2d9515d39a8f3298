//! `macula demo`: a game lobby on some nodes that is broken while it runs, and heals.
//!
//! The package has a program of its own, which compiles sooner than the whole command.

mod cluster;
mod duel;
mod game;
mod lobby;
mod matchmaker;
mod narrator;
mod scores;
mod story;

use clap::Args;
use macula_terminal::process::runtime;
use macula_terminal::term::{AnsiStyle, Color};

use narrator::Narrator;
use story::Story;

/// Options of the demo.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// Print events as JSON, one object a line.
    #[arg(long)]
    json: bool,
    /// Replay the game of this seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of nodes. The first runs the players, the next the rooms, the third the scores.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=16))]
    nodes: u8,
    /// Coloured output.
    #[arg(long, value_enum, default_value_t = Color::Auto)]
    color: Color,
}

/// Runs the demo to its end.
///
/// # Errors
///
/// Unless all trees are whole again, every failure that was made was seen, and each score is what the rounds that were
/// played add up to.
pub fn run(args: &DemoArgs) -> anyhow::Result<()> {
    // The story tells each failure, so neither a crash report nor the panic of the game is printed.
    drop(tracing::subscriber::set_global_default(tracing::subscriber::NoSubscriber::default()));
    hide_injected_panic();
    let narrator = Narrator::new(args.json, AnsiStyle::new(args.color));
    runtime()?.block_on(Story::play(narrator, args.seed, args.nodes))
}

/// Keeps the panic of the game from the panic hook, which still gets all others.
fn hide_injected_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if panic.payload_as_str() != Some(game::INJECTED_PANIC) {
            report(panic);
        }
    }));
}

#[cfg(test)]
mod tests {
    use std::panic::{catch_unwind, set_hook, take_hook};

    use parking_lot::Mutex;

    use super::game::INJECTED_PANIC;
    use super::hide_injected_panic;

    #[test]
    fn panic_hook_gets_all_panics_but_the_injected_one() {
        static REPORTED: Mutex<Vec<String>> = Mutex::new(Vec::new());

        // Other tests share the hook, and keep their reports.
        let own_thread = std::thread::current().id();
        let report = take_hook();
        set_hook(Box::new(move |panic| {
            if std::thread::current().id() == own_thread {
                REPORTED.lock().extend(panic.payload_as_str().map(str::to_owned));
            }
            report(panic);
        }));

        hide_injected_panic();
        for message in [INJECTED_PANIC, "a bug"] {
            assert!(catch_unwind::<_, ()>(|| panic!("{message}")).is_err());
        }
        let reported = REPORTED.lock().clone();
        assert_eq!(reported, ["a bug"]);
    }
}
