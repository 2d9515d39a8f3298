//! Work of an honest node: it calls procedures, writes, publishes and watches all the time.

use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use macula_core::topic::{Pattern, Topic};
use macula_infra::pubsub::{Event, PublishOptions, Subscription};
use macula_infra::remote::CallError;
use macula_infra::rpc::{CallOptions, Options};
use macula_platform::crdt::ConsistencyLevel;
use macula_platform::kv::{self, Kv, StoreClientParts};
use macula_tests::world::Incarnation;
use serde::{Deserialize, Serialize};

use super::{HONEST, Observation, POLL_INTERVAL, VOTERS, Work};

/// Interval between operations of one kind.
const INTERVAL: Duration = Duration::from_millis(250);

/// Interval of the first reads of new clients.
const FIRST_READ_INTERVAL: Duration = Duration::from_millis(80);

/// Interval at which a node reports what it holds.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// Time limit of an operation.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Time that a usual call takes.
const USUAL_CALL_MS: u64 = 20;

/// Name of the procedure that the voters provide.
pub(super) const SHARED_PROCEDURE: &str = "work.any";

/// Name of the procedure that takes many calls at once. One client of the cluster provides it.
pub(super) const BULK_PROCEDURE: &str = "work.bulk";

/// Key that the founder of the cluster writes, and its value.
const KNOWN: (&str, &str) = ("app/known", "right");

/// Prefix of the keys that the nodes write.
const KEYS: &str = "app/n";

/// Request to the procedures of the nodes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct WorkRequest {
    /// Duration of the call.
    pub(super) takes_ms: u64,
    #[serde(with = "serde_bytes")]
    pub(super) body: Vec<u8>,
}

/// Returns the name of the procedure that only one node provides.
pub(super) fn procedure_of(index: usize) -> Topic {
    topic(&format!("work.n{index}"))
}

pub(super) fn topic(name: &str) -> Topic {
    name.parse().unwrap()
}

/// Returns a new client of the key-value store, which has used no cluster yet.
pub(super) fn new_client(incarnation: &Incarnation<Observation>, seed: u64) -> Kv {
    let mesh = incarnation.node.mesh();
    let parts = StoreClientParts {
        node: incarnation.node.id(),
        call: Arc::new(mesh.port_client("macula/kv")),
        change: Arc::new(mesh.port_client("macula/raft/change")),
        directory: mesh.directory(),
        local: None,
        seed,
    };
    Kv::new(kv::Config::default(), parts).unwrap().timeout(TIMEOUT)
}

/// Body of a running call.
struct HeldBody(Arc<AtomicU64>, u64);

impl Drop for HeldBody {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

/// An honest node at work.
#[derive(Clone)]
pub(super) struct Worker {
    incarnation: Incarnation<Observation>,
    /// Length of the bodies of all running calls.
    held: Arc<AtomicU64>,
    next: Arc<AtomicU64>,
}

impl Worker {
    /// Provides the procedures, and begins to receive messages.
    pub(super) fn start(incarnation: Incarnation<Observation>) -> Self {
        let worker = Self { incarnation, held: Arc::default(), next: Arc::default() };
        let rpc = worker.incarnation.node.mesh().rpc().clone();
        let options = Options { concurrency_max: 16, queue_max: 16, ..Options::default() };
        let handler = {
            let held = Arc::clone(&worker.held);
            move |request: WorkRequest| {
                let len = u64::try_from(request.body.len()).unwrap();
                held.fetch_add(len, Ordering::Relaxed);
                let body = HeldBody(Arc::clone(&held), len);
                async move {
                    tokio::time::sleep(Duration::from_millis(request.takes_ms)).await;
                    drop(body);
                    Ok::<_, Infallible>(len)
                }
            }
        };
        rpc.serve(&procedure_of(worker.incarnation.index), handler.clone())
            .options(options.clone())
            .scoped()
            .unwrap()
            .keep();
        if worker.incarnation.index < VOTERS {
            let options = Options { idempotent: true, ..options };
            rpc.serve(SHARED_PROCEDURE, handler).options(options.clone()).scoped().unwrap().keep();
        } else if worker.incarnation.index == VOTERS {
            let bulk = topic(BULK_PROCEDURE);
            rpc.serve(&bulk, handler).scoped().unwrap().keep();
        }
        let pattern: Pattern = "news.*".parse().unwrap();
        let pubsub = worker.incarnation.node.pubsub();
        let subscription = pubsub
            .receive(pattern.as_str())
            .acknowledge_on_arrival()
            .into_future()
            .into_inner()
            .unwrap();
        worker.incarnation.spawn(worker.clone().receive_always(subscription));
        worker
    }

    /// Waits until all services work.
    pub(super) async fn wait_ready(&self) {
        while self.check_ready().await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn check_ready(&self) -> Result<(), String> {
        let (node, index) = (&self.incarnation.node, self.incarnation.index);
        if node.mesh().membership().members().len() < HONEST {
            return Err("not all members are known".to_owned());
        }
        for peer in 0..HONEST {
            self.call(&procedure_of(peer)).await.map_err(text)?;
        }
        let kv = node.kv().timeout(TIMEOUT);
        if kv.operator().status(None).await.map_err(text)?.members.voters.len() < VOTERS {
            return Err("not all voters have joined".to_owned());
        }
        if index == 0 {
            kv.put(KNOWN.0, KNOWN.1).await.map_err(text)?;
        }
        self.first_read().await?;
        self.count().await?;
        let news = topic(&format!("news.n{index}"));
        match node.pubsub().subscriber_count(&news).await {
            // The node itself may not count.
            Ok(found) if found + 1 >= HONEST => Ok(()),
            found => Err(format!("subscribers: {found:?}")),
        }
    }

    /// Starts all tasks of the node.
    pub(super) fn work_always(self) {
        let next = procedure_of((self.incarnation.index + 1) % HONEST);
        self.repeat(Work::Call, INTERVAL, move |worker| {
            let next = next.clone();
            async move { worker.call(&next).await.map_err(text) }
        });
        self.repeat(Work::Call, INTERVAL, |worker| async move {
            worker.call(&topic(SHARED_PROCEDURE)).await.map_err(text)
        });
        self.repeat(Work::Put, INTERVAL, |worker| async move { worker.put().await });
        self.repeat(Work::Count, INTERVAL, |worker| async move { worker.count().await });
        if self.incarnation.index >= VOTERS {
            let read = |worker: Self| async move { worker.first_read().await };
            self.repeat(Work::FirstRead, FIRST_READ_INTERVAL, read);
        }
        self.incarnation.spawn(self.clone().publish_always());
        self.incarnation.spawn(self.clone().watch_always());
        self.incarnation.spawn(self.clone().report_always());
    }

    /// Repeats an operation, and logs how each one ends.
    fn repeat<F: Future<Output = Result<(), String>> + Send + 'static>(
        &self,
        kind: Work,
        every: Duration,
        operate: impl Fn(Self) -> F + Send + 'static,
    ) {
        let worker = self.clone();
        self.incarnation.spawn(async move {
            loop {
                let began = worker.incarnation.now();
                let error = Box::pin(operate(worker.clone())).await.err();
                worker.incarnation.record(Observation::Ended { kind, began, error });
                tokio::time::sleep(every).await;
            }
        });
    }

    /// Returns a number that no other node has.
    fn number(&self) -> u64 {
        let index = u64::try_from(self.incarnation.index).unwrap();
        (index << 32) | self.next.fetch_add(1, Ordering::Relaxed)
    }

    async fn call(&self, procedure: &Topic) -> Result<(), CallError> {
        let request = WorkRequest { takes_ms: USUAL_CALL_MS, body: vec![0; 1_000] };
        let options = CallOptions { within: TIMEOUT, ..CallOptions::default() };
        let rpc = self.incarnation.node.mesh().rpc();
        rpc.request::<_, u64>(procedure, &request).options(options.clone()).await.map(drop)
    }

    async fn put(&self) -> Result<(), String> {
        let (number, kv) = (self.number(), self.incarnation.node.kv().timeout(TIMEOUT));
        let key = format!("{KEYS}{}", self.incarnation.index);
        kv.put(key, number.to_be_bytes().to_vec()).await.map_err(text)?;
        self.incarnation.record(Observation::Sent { kind: Work::Event, number });
        Ok(())
    }

    async fn count(&self) -> Result<(), String> {
        let counter = self.incarnation.node.crdt().counter("app/count").timeout(TIMEOUT);
        let counted = counter.with_level(ConsistencyLevel::Majority).increment(1).await;
        counted.map(drop).map_err(text)
    }

    async fn first_read(&self) -> Result<(), String> {
        let found =
            new_client(&self.incarnation, self.number()).get(KNOWN.0).await.map_err(text)?;
        match found {
            Some(found) if found.value == KNOWN.1 => Ok(()),
            other => Err(format!("found {other:?}")),
        }
    }

    async fn publish_always(self) {
        let news = topic(&format!("news.n{}", self.incarnation.index));
        loop {
            let number = self.number();
            self.incarnation.record(Observation::Sent { kind: Work::Message, number });
            let payload = Bytes::from(number.to_be_bytes().to_vec());
            let options = PublishOptions::at_least_once();
            // A message that is not published does not arrive.
            drop(
                self.incarnation
                    .node
                    .pubsub()
                    .send_bytes(&news, payload)
                    .options(options)
                    .outcome()
                    .await,
            );
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn receive_always(self, mut subscription: Subscription) {
        while let Some(event) = subscription.next().await {
            if let Event::Message(message) = event {
                self.arrived(Work::Message, &message.payload);
            }
        }
    }

    async fn watch_always(self) {
        let (kv, mut after) = (self.incarnation.node.kv().clone(), None);
        loop {
            if let Ok(mut watch) = kv.watch(KEYS, after).await {
                while let Ok(event) = watch.next().await {
                    if let Some(item) = event.item {
                        self.arrived(Work::Event, &item.value);
                    }
                }
                after = Some(watch.revision());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn arrived(&self, kind: Work, payload: &[u8]) {
        // The test double may send other payloads.
        if let Some(number) = payload.first_chunk().map(|bytes| u64::from_be_bytes(*bytes)) {
            self.incarnation.record(Observation::Arrived { kind, number });
        }
    }

    async fn report_always(self) {
        loop {
            let (mesh, mut held) = (self.incarnation.node.mesh(), self.incarnation.gauges());
            let count = |count: usize| u64::try_from(count).unwrap();
            held.insert("running_call_bytes".to_owned(), self.held.load(Ordering::Relaxed));
            held.insert("open_calls".to_owned(), mesh.open_calls());
            held.insert("known_addresses".to_owned(), count(mesh.known_peers().len()));
            self.incarnation.record(Observation::Holds(held));
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }
}

fn text(error: impl Display) -> String {
    error.to_string()
}
