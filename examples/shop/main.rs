//! A shop: orders reserve stock, are paid through a bank that fails at times, and get a shipping label.
//!
//! `cargo run -p macula-examples --example shop` follows one order on one node. Three nodes survive the loss of any one:
//!
//! ```sh
//! macula init mesh/a
//! macula init mesh/b --join mesh/a --voter
//! macula init mesh/c --join mesh/a --voter
//! shop bank 127.0.0.1:9000           # target/debug/examples/shop; each in a terminal of its own
//! shop node mesh/a 127.0.0.1:9000    # also mesh/b and mesh/c
//! macula entity call stock tea Supply '{"count": 5, "cents": 350}' --config mesh/a
//! macula entity call order 1 Place '{"item": "tea", "pay_within_s": 900}' --config mesh/a
//! macula entity call order 1 Pay '{"card": 4242}' --config mesh/a
//! macula rpc call shop.stuck 60 --config mesh/a    # orders that have waited for a minute, as they do without the bank
//! ```
//!
//! `SHOP_REPORT_CRON` sets other times for the nightly report.

mod bank;
mod order;
mod staff;

use std::net::SocketAddr;

use anyhow::{Result, bail};
use macula_workload::job::{Cron, JobContext, JobError, Queue};
use macula_workload::prelude::*;
use tokio::net::TcpListener;

use order::{Order, OrderStatus, RenderLabel, Step, Stock};

#[tokio::main]
async fn main() -> Result<()> {
    let _log = macula_workload::telemetry::start_log("info")?;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        [] => demo().await,
        ["bank", address] => Ok(bank::simulate(TcpListener::bind(address).await?).await?),
        ["node", folder, bank] => {
            let (bank, node) = (bank.parse()?, Node::open(folder).await?);
            start(&node, bank).await?;
            Ok(node.run_until_signal().await?)
        }
        _ => bail!("usage: shop [bank ADDRESS | node FOLDER BANK_ADDRESS]"),
    }
}

async fn start(node: &Node, bank: SocketAddr) -> Result<()> {
    node.spawn_entities(Stock::entities()).await?;
    node.spawn_entities(staff::with_labels(Order::entities())).await?;
    node.rpc().serve("shop.stuck", with_state(node, staff::stuck)).idempotent().await?;

    // The bank gets at most 20 requests at a time, however many nodes the shop has.
    node.spawn_queue(Queue::new().running_max(20).handle(with_state(&bank, bank::charge))).await?;
    node.spawn_queue(Queue::new().handle_blocking(render_label)).await?;

    let times = std::env::var("SHOP_REPORT_CRON");
    let nightly = Cron::new(times.as_deref().unwrap_or("30 2 * * *"), "Europe/Berlin")?;
    let reports = Queue::new().schedule("nightly", nightly, &staff::SalesReport);
    node.spawn_queue(reports.handle(with_state(node, staff::report))).await?;
    Ok(())
}

/// Stands for code that keeps a thread busy, such as a PDF library.
fn render_label(job: RenderLabel, _: JobContext) -> Result<String, JobError> {
    Ok(format!("{} for order {}", job.item, job.order))
}

/// Buys an item, and follows the order. A client on any other node has the same code.
async fn demo() -> Result<()> {
    let (node, bank) = (Node::start().await?, TcpListener::bind("127.0.0.1:0").await?);
    start(&node, bank.local_addr()?).await?;
    tokio::spawn(bank::simulate(bank));
    node.entity::<Stock>("tea").supply(5, 350).await?;

    let order = node.entity::<Order>("1");
    order.place("tea".into(), 900).await?;
    let mut status = order.follow(&OrderStatus);
    loop {
        let step = status.next().await?;
        macula_examples::say(&format!("{step:?}"));
        match step {
            Step::Unpaid { .. } => drop(order.pay(4242).await?),
            Step::Shipped { .. } | Step::Cancelled { .. } => break,
            _ => {}
        }
    }
    node.shutdown().await?;
    Ok(())
}
