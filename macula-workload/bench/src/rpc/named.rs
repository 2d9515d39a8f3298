//! Procedures: called by their names, and streamed to.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::Node;
use macula_workload::remote::CallError;
use macula_workload::rpc::{StreamReceiver, StreamSender};
use serde_bytes::ByteBuf;

use super::BODY_LEN;
use super::nodes::{EchoHandle, EchoRequest};

const ECHO: &str = "bench.echo";

const COUNT: &str = "bench.count";

/// Maximum time until the procedures are known.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum duration of a stream.
const STREAM_TIMEOUT: Duration = Duration::from_secs(600);

/// Counts the items of a stream, and sends the result.
async fn count(
    mut items: StreamReceiver<ByteBuf>,
    mut reported: StreamSender<u64>,
) -> Result<(), CallError> {
    let mut count = 0;
    while items.next().await?.is_some() {
        count += 1;
    }
    reported.send(&count).await
}

/// Provides both procedures, and waits until another node knows of them.
pub(super) async fn provide(on: &Node, echoes: &EchoHandle, to: &Node) -> anyhow::Result<()> {
    let to_request = |request, reply| EchoRequest { request, reply, discard: false };
    on.rpc().serve_actor(ECHO, echoes, to_request).await?;
    on.rpc().serve_stream(COUNT, count).await?;
    wait_for_providers(to, &[ECHO, COUNT], 1).await
}

/// Waits until a node knows `count` providers of each of these procedures.
pub(super) async fn wait_for_providers(
    to: &Node,
    names: &[&str],
    count: usize,
) -> anyhow::Result<()> {
    let known = async {
        for name in names {
            while to.rpc().list_providers(name).await.is_ok_and(|found| found.len() < count) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(DISCOVERY_TIMEOUT, known).await?
}

/// Calls by name, one after the other; gives the time of each.
pub(super) async fn sequential(from: &Node, calls: usize) -> anyhow::Result<Vec<Duration>> {
    let rpc = from.rpc().clone();
    tokio::spawn(async move {
        let request = ByteBuf::from(vec![7; BODY_LEN]);
        let mut times = Vec::with_capacity(calls);
        for _ in 0..calls {
            let begin = TokioClock.now();
            let response: ByteBuf = rpc.request(ECHO, &request).await?;
            times.push(TokioClock.now() - begin);
            anyhow::ensure!(response == request, "unexpected response");
        }
        Ok(times)
    })
    .await?
}

/// Sends `items` items on one stream, until all are counted. Returns the time.
pub(super) async fn stream(from: &Node, items: usize) -> anyhow::Result<Duration> {
    let rpc = from.rpc().clone();
    tokio::spawn(async move {
        let (mut sender, mut receiver) =
            rpc.stream::<ByteBuf, u64>(COUNT).timeout(STREAM_TIMEOUT).await?;
        let item = ByteBuf::from(vec![7; BODY_LEN]);
        let begin = TokioClock.now();
        for _ in 0..items {
            sender.send(&item).await?;
        }
        sender.finish();
        let counted = receiver.next().await?;
        let took = TokioClock.now() - begin;
        anyhow::ensure!(
            counted == Some(u64::try_from(items)?),
            "the receiver counted {counted:?} of {items} items"
        );
        Ok(took)
    })
    .await?
}
