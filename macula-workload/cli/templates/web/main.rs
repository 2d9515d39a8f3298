//! `cargo run -- [FOLDER] [ADDRESS]` serves the page. `cargo run -- schema` prints the types for clients.

use std::io::Write as _;

use macula_workload::{Node, Result};

// With this allocator, the node returns freed memory to the system, and reports the heap in use.
#[cfg(not(test))]
#[global_allocator]
static ALLOCATOR: macula_workload::MiMalloc = macula_workload::MiMalloc;

#[tokio::main]
async fn main() -> Result<()> {
    let argument = |at, default: &str| std::env::args().nth(at).unwrap_or_else(|| default.into());
    if argument(1, "") == "schema" {
        let schema = project_name::gateway().schema();
        return Ok(writeln!(std::io::stdout(), "{schema}")?);
    }
    let _log = macula_workload::telemetry::start_log("info")?;
    let node = Node::open(argument(1, "node")).await?;
    project_name::host(node.clone()).await?;
    let serve = async {
        let address = project_name::serve(&node, &argument(2, "127.0.0.1:8080")).await;
        address.map(|address| println!("open http://{address}"))
    };
    // The node handles signals while the server still waits for the store.
    tokio::select! {
        Err(error) = serve => Err(error),
        stopped = node.run_until_signal() => Ok(stopped?),
    }
}
