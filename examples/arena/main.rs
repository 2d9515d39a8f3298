//! A game server with matchmaking, turn timers and leaderboards, for many tenants.
//!
//! `cargo run --example arena` starts one node, and two tabs of <http://127.0.0.1:8080> play against each other.
//! `arena FOLDER ADDRESS` starts the node of a folder. Matches continue when one of several such nodes is killed.

mod door;
mod game;

use macula_workload::{Node, Result, telemetry};

#[tokio::main]
async fn main() -> Result<()> {
    let _log = telemetry::start_log("info")?;
    let mut arguments = std::env::args().skip(1);
    let node = match arguments.next() {
        Some(folder) => Node::open(folder).await?,
        None => Node::start().await?,
    };
    game::host(&node).await?;
    door::open(&node, arguments.next().unwrap_or_else(|| "127.0.0.1:8080".to_owned())).await?;
    Ok(node.run_until_signal().await?)
}
