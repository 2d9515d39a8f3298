//! `macula demo`: a game lobby on some nodes that is broken while it runs, and heals.

mod cluster;
mod duel;
mod game;
mod lobby;
mod matchmaker;
mod narrator;
mod scores;
mod story;

use clap::Args;

use crate::log::log;
use crate::process::{CommandFailure, runtime};
use crate::term::{AnsiStyle, Color};

use narrator::Narrator;
use story::Story;

#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Print events as JSON, one object a line.
    #[arg(long)]
    pub(crate) json: bool,
    /// Replay the game of this seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Number of nodes. The first runs the players, the next the rooms, the third the scores.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub(crate) nodes: u8,
    /// Coloured output.
    #[arg(long, value_enum, default_value_t = Color::Auto)]
    pub(crate) color: Color,
}

/// Runs the demo to its end.
///
/// It succeeds only if all trees are whole again, every failure that was made was seen, and each
/// score is what the rounds that were played add up to.
pub(crate) fn run(args: &DemoArgs) -> Result<(), CommandFailure> {
    // The demo shows crash reports itself.
    let _log = log("off").map_err(CommandFailure::Usage)?;
    let narrator = Narrator::new(args.json, AnsiStyle::new(args.color));
    runtime()?.block_on(Story::play(narrator, args.seed, args.nodes))?;
    Ok(())
}
