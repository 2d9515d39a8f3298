//! Runs the program on the node of a folder: `cargo run -- FOLDER`. The default is `node`.

use macula_workload::{Node, Result};

// With this allocator, the node returns freed memory to the system, and reports the heap in use.
#[global_allocator]
static ALLOCATOR: macula_workload::MiMalloc = macula_workload::MiMalloc;

#[tokio::main]
async fn main() -> Result<()> {
    // `MACULA_LOG` or `RUST_LOG` sets another filter, and `macula log-level` changes it while the program runs.
    let _log = macula_workload::telemetry::start_log("info")?;
    let folder = std::env::args().nth(1).unwrap_or_else(|| "node".to_owned());
    let node = Node::open(folder).await?;
    project_name::start(node.clone()).await?;
    Ok(node.run_until_signal().await?)
}
