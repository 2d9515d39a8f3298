//! The scenario: two nodes without a direct link call each other and stream to each
//! other all the time, over three others that relay.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_core::random::SeededRng;
use macula_core::topic::Topic;
use macula_infra::remote::CallError;
use macula_infra::rpc::{CallOptions, StreamReceiver, StreamSender};
use macula_infra::transport::overlay::is_overlay;
use macula_tests::nodes::{Request, responder};
use macula_tests::world::{Incarnation, Log, LogEvent, Scenario, View};
use macula_workload::{Node, NodeId};

use super::invariants;

/// Number of relays, which are the first nodes.
pub(crate) const RELAYS: usize = 3;

/// Number of other nodes.
pub(crate) const EDGES: usize = 2;

/// Duration of the faults.
pub(crate) const STORM: Duration = Duration::from_secs(20);

/// Timeout of a call.
const TIMEOUT: Duration = Duration::from_secs(4);

/// Number of items of a stream.
const ITEMS: u64 = 60;

const NAME: &str = "workload/edge";

/// Entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Observation {
    /// A request is sent to a node.
    Requested { call: u64, of: usize },
    /// The call got a response.
    Responded { call: u64, answer: u64 },
    /// The call failed.
    Failed { call: u64, may_have_run: bool, reason: String },
    /// A node handles a request.
    Handled { call: u64 },
    /// A stream is opened to a node.
    Opened { stream: u64, of: usize },
    /// An item of it has arrived there.
    Arrived { stream: u64, item: u64 },
    /// The item has come back.
    Echoed { stream: u64, item: u64 },
    /// All of it was handled, and both sides know.
    Finished { stream: u64 },
    /// The stream has broken.
    Broke { stream: u64, reason: String },
    /// Current connection to the other node, and whether relays carry it.
    Linked { number: u64, relayed: bool },
}

/// Returns the response to a request.
pub(crate) const fn response_to(call: u64) -> u64 {
    !call
}

/// The scenario.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Storm {
    /// True if the nodes can connect directly in the end.
    pub(crate) meets: bool,
    /// True if no stream may break and no call may fail.
    pub(crate) is_gentle: bool,
}

impl Storm {
    /// The nodes never reach each other.
    pub(crate) const APART: Self = Self { meets: false, is_gentle: false };

    /// The nodes never reach each other, and no call or stream may fail.
    pub(crate) const GENTLE: Self = Self { is_gentle: true, ..Self::APART };

    /// The nodes can connect directly in the end, and nothing breaks when they switch to that
    /// connection.
    pub(crate) const MEETING: Self = Self { meets: true, is_gentle: true };
}

/// Sends back what it gets. The first item is the number of the stream.
async fn echo(
    incarnation: Incarnation<Observation>,
    mut items: StreamReceiver<u64>,
    mut back: StreamSender<u64>,
) -> Result<(), CallError> {
    let stream = items.next().await?.unwrap_or_default();
    while let Some(item) = items.next().await? {
        incarnation.record(Observation::Arrived { stream, item });
        back.send(&item).await?;
    }
    Ok(())
}

fn topic(index: usize) -> Topic {
    format!("echo{index}").parse().unwrap()
}

impl Scenario for Storm {
    type Observation = Observation;

    async fn run_node(&self, mut incarnation: Incarnation<Observation>) {
        if incarnation.index < RELAYS {
            return;
        }
        let serves = incarnation.clone();
        let edge = responder("edge", move |call| {
            serves.record(Observation::Handled { call });
            response_to(call)
        });
        let edge = incarnation.node.spawn(edge).await.unwrap();
        incarnation.node.register(NAME, &edge, Request).scoped().unwrap().keep();
        let serves = incarnation.clone();
        let handler = move |items: StreamReceiver<u64>, back: StreamSender<u64>| {
            echo(serves.clone(), items, back)
        };
        let rpc = incarnation.node.mesh().rpc();
        rpc.serve_stream(&topic(incarnation.index), handler).scoped().unwrap().keep();
        for (of, id) in incarnation.others().filter(|(of, _)| *of >= RELAYS) {
            let (one, other) = (incarnation.rng.split(), incarnation.rng.split());
            let client = |rng| Client { incarnation: incarnation.clone(), of, id, rng };
            incarnation.spawn(client(one).call_always());
            incarnation.spawn(client(other).stream_always());
            incarnation.spawn(watch(incarnation.clone(), id));
        }
    }

    fn healed(&self, view: &View<'_, Observation>) -> bool {
        let nodes: Option<Vec<_>> = view.nodes().iter().map(Option::as_ref).collect();
        let Some(nodes) = nodes else { return false };
        let [.., one, other] = nodes.as_slice() else { return false };
        is_linked(one, other, self.meets)
            && is_linked(other, one, self.meets)
            && calls_and_streams_succeed(view)
            && (self.meets || [one, other].iter().all(|node| has_reservations(node)))
    }

    fn check(&self, log: &Log<Observation>) -> Result<(), String> {
        log.read(|entries| invariants::check(entries, self.is_gentle))
    }
}

fn has_reservations(node: &Node) -> bool {
    node.mesh().relay().places().len() == RELAYS
}

/// Returns true if there is exactly one connection, and it is direct or relayed as given.
fn is_linked(one: &Node, other: &Node, directly: bool) -> bool {
    let links = one.mesh().links();
    let links = links.iter().filter(|link| link.node() == other.id() && !link.is_draining());
    let kinds: Vec<bool> = links.map(|link| is_overlay(link.peer().address)).collect();
    kinds == [!directly]
}

/// Returns true if calls and streams have succeeded in both directions since the faults ended.
fn calls_and_streams_succeed(view: &View<'_, Observation>) -> bool {
    view.log().read(|entries| {
        let first = entries.partition_point(|entry| entry.at < view.since());
        let (mut begun, mut gone) = (BTreeMap::new(), BTreeSet::new());
        for entry in entries.iter().skip(first) {
            match entry.event {
                LogEvent::Observation(Observation::Requested { call, .. }) => {
                    begun.insert(call, "call");
                }
                LogEvent::Observation(Observation::Opened { stream, .. }) => {
                    begun.insert(stream, "stream");
                }
                LogEvent::Observation(
                    Observation::Responded { call: number, .. }
                    | Observation::Finished { stream: number },
                ) => {
                    if let Some(kind) = begun.get(&number) {
                        gone.insert((entry.node, *kind));
                    }
                }
                _ => {}
            }
        }
        gone.len() == EDGES * 2
    })
}

/// Logs the connection to a node whenever it changes.
async fn watch(incarnation: Incarnation<Observation>, id: NodeId) {
    let mut known = None;
    loop {
        let links = incarnation.node.mesh().links();
        let link = links.iter().find(|link| link.node() == id && !link.is_draining());
        let now = link.map(|link| (link.id.0, is_overlay(link.peer().address)));
        if let Some((number, relayed)) = now.filter(|_| now != known) {
            incarnation.record(Observation::Linked { number, relayed });
        }
        known = now;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Client on one node, with calls and streams to another.
struct Client {
    incarnation: Incarnation<Observation>,
    of: usize,
    id: NodeId,
    rng: SeededRng,
}

impl Client {
    /// Returns a number that no other call and no other stream has.
    fn number(&self, n: u64) -> u64 {
        (u64::try_from(self.incarnation.index).unwrap() << 56) | (self.incarnation.number << 32) | n
    }

    async fn call_always(mut self) {
        let edge = self.incarnation.node.remote(self.id).handle::<u64, u64>(NAME);
        for n in 0..u64::MAX {
            let call = self.number(2 * n);
            self.incarnation.record(Observation::Requested { call, of: self.of });
            let answer = edge.timeout(TIMEOUT).call(&call).await;
            self.incarnation.record(match answer {
                Ok(answer) => Observation::Responded { call, answer },
                Err(error) => {
                    let (may_have_run, reason) = (error.may_have_run(), error.to_string());
                    Observation::Failed { call, may_have_run, reason }
                }
            });
            self.pause(100).await;
        }
    }

    async fn stream_always(mut self) {
        for n in 0..u64::MAX {
            let stream = self.number(2 * n + 1);
            if let Err(error) = self.stream(stream).await {
                self.incarnation.record(Observation::Broke { stream, reason: error.to_string() });
            }
            self.pause(100).await;
        }
    }

    /// Sends items one after the other, each once the one before it has come back or a few are under
    /// way.
    async fn stream(&mut self, stream: u64) -> Result<(), CallError> {
        let options = CallOptions { within: Duration::from_secs(60), ..CallOptions::default() };
        let rpc = self.incarnation.node.mesh().rpc().clone();
        let (mut items, mut back) =
            rpc.stream::<u64, u64>(&topic(self.of)).options(options.clone()).await?;
        self.incarnation.record(Observation::Opened { stream, of: self.of });
        items.send(&stream).await?;
        for item in 0..ITEMS {
            items.send(&item).await?;
            if let Some(before) = item.checked_sub(4) {
                self.echoed(stream, before, &mut back).await?;
            }
            self.pause(40).await;
        }
        items.finish();
        for item in ITEMS - 4..ITEMS {
            self.echoed(stream, item, &mut back).await?;
        }
        if back.next().await?.is_none() {
            self.incarnation.record(Observation::Finished { stream });
        }
        Ok(())
    }

    async fn echoed(
        &self,
        stream: u64,
        expected: u64,
        back: &mut StreamReceiver<u64>,
    ) -> Result<(), CallError> {
        // A stream that ends too early is logged with an item that was never sent.
        let item = back.next().await?.unwrap_or(u64::MAX - expected);
        self.incarnation.record(Observation::Echoed { stream, item });
        Ok(())
    }

    async fn pause(&mut self, max_ms: u64) {
        tokio::time::sleep(Duration::from_millis(self.rng.gen_range(max_ms) + 1)).await;
    }
}
