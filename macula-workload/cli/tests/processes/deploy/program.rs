//! The program that is deployed. Each node provides all services, and puts load on them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use macula_workload::prelude::*;
use macula_workload::rpc::{CallOptions, StreamReceiver, StreamSender};
use macula_workload::topic::Topic;
use macula_workload::{Error, Result, telemetry};
use tokio::time::sleep;

use super::journal::{Record, Switch};
use super::versions::Version;

/// Variable with the folder of the node.
pub(super) const FOLDER: &str = "DEPLOYED_FOLDER";

/// Variable with the name of the version.
pub(super) const VERSION: &str = "DEPLOYED_VERSION";

/// Variable with the number of the process.
pub(super) const NUMBER: &str = "DEPLOYED_NUMBER";

/// Key of the replicated counter.
pub(super) const COUNTER: &str = "shop/orders";

/// Duration of a job, and of each item of a stream.
const WORK: Duration = Duration::from_millis(30);

/// Number of items of a stream.
const ITEMS: u64 = 5;

/// Number of jobs that a cycle publishes.
const JOBS: u64 = 4;

#[derive(Clone)]
struct Program {
    node: Node,
    /// Folder of the journal and the switches.
    shared: Arc<Path>,
    number: u32,
}

/// Runs the program until SIGTERM.
pub(super) fn run<V: Version>() {
    let _log = telemetry::start_log("info").unwrap();
    let folder = PathBuf::from(std::env::var(FOLDER).unwrap());
    let (shared, number) = (folder.parent().unwrap().into(), std::env::var(NUMBER).unwrap());
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let node = Node::open(&folder).await.unwrap();
        let program = Program { node: node.clone(), shared, number: number.parse().unwrap() };
        program.provide::<V>().await.unwrap();
        tokio::spawn(program.load::<V>());
        node.run_until_signal().await.unwrap();
    });
}

impl Program {
    async fn provide<V: Version>(&self) -> Result<()> {
        let price = async |order: V| {
            sleep(WORK).await;
            order.id()
        };
        let pool = self.node.spawn_pool(WorkerPool::new("prices", 2, price)?).await?;
        let price = move |order: V| {
            let pool = pool.clone();
            async move { pool.call(order).await }
        };
        self.node.rpc().serve("orders.price", price).await?;
        let lines = Topic::new("orders.lines")?;
        self.node.rpc().serve_stream(&lines, send_lines).scoped()?.keep();
        self.handle_jobs::<V>().await?;
        let program = self.clone();
        self.node.spawn_singleton_task("billing", move |lead| program.clone().lead(lead)).await?;
        Ok(())
    }

    async fn handle_jobs<V: Version>(&self) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let ship = move |order: V| {
            let shared = Arc::clone(&shared);
            async move {
                sleep(WORK).await;
                Record::Handled(order.id()).append(&shared);
                Ok::<_, Error>(())
            }
        };
        self.node.pubsub().receive("orders.ship").group("shippers").handle(ship).await?;
        Ok(())
    }

    /// Writes under the leadership for as long as it lasts.
    async fn lead(self, leadership: Leadership) -> Result<()> {
        let token = leadership.token();
        loop {
            self.node.kv().guarded("billing", token).put("billing/last", "done").await?;
            Record::Led(token.0).append(&self.shared);
            sleep(WORK * 10).await;
        }
    }

    /// Puts load on the services from the node's readiness until its drain, as an HTTP server would.
    async fn load<V: Version>(self) {
        let drain = self.node.drain_signal();
        let _hold = drain.hold("load");
        while !self.node.health().await.is_ready() && !drain.is_draining() {
            sleep(WORK).await;
        }
        let mut id = u64::from(self.number) << 32;
        while !drain.is_draining() {
            id += JOBS;
            if !Switch::Load.is_on(&self.shared) {
                sleep(WORK).await;
            } else if let Err(error) = self.cycle::<V>(id).await {
                Record::Failed(format!("process {}: {error:?}", self.number)).append(&self.shared);
            }
            Record::Cycle(self.number).append(&self.shared);
        }
    }

    async fn cycle<V: Version>(&self, id: u64) -> Result<()> {
        let is_allowed = Switch::NewVariant.is_on(&self.shared);
        let order = |id: u64, is_new: bool| V::new(id, is_allowed && is_new);
        for order in [order(id, false), order(id, true)] {
            let price: u64 = self.node.rpc().request("orders.price", &order).await?;
            ensure(price == id, "a call has returned the response of another one")?;
            if order.has_new_variant() {
                Record::NewVariant.append(&self.shared);
            }
        }
        for job in id..id + JOBS {
            self.node.pubsub().send("orders.ship", &order(job, job == id)).at_least_once().await?;
            Record::Published(job).append(&self.shared);
        }
        self.node.crdt().counter(COUNTER).increment(1).await?;
        Record::Incremented.append(&self.shared);
        let (name, options) = (Topic::new("orders.lines")?, CallOptions::default());
        let (request, mut lines) =
            self.node.rpc().stream::<(), u64>(&name).options(options.clone()).await?;
        request.finish();
        for line in 0..ITEMS {
            ensure(lines.next().await? == Some(line), "a stream has lost an item")?;
        }
        ensure(lines.next().await?.is_none(), "a stream has a further item")
    }
}

async fn send_lines(
    _request: StreamReceiver<()>,
    mut lines: StreamSender<u64>,
) -> Result<(), CallError> {
    for line in 0..ITEMS {
        sleep(WORK).await;
        lines.send(&line).await?;
    }
    lines.finish();
    Ok(())
}

fn ensure(holds: bool, otherwise: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(Error::other(otherwise)) }
}
