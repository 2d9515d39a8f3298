//! Load generator: many concurrent callers of the DHT, each with its own name.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::dht::Dht;
use macula_workload::dht::proto::records::RecordCondition;
use macula_workload::dht::rules::space;
use macula_workload::remote::RemoteHandle;
use serde_bytes::ByteBuf;
use tokio::task::JoinSet;

/// Length of a value, in bytes.
const VALUE_LEN: usize = 128;

/// TTL of records and providers: longer than any run.
const TTL: Duration = Duration::from_secs(3_600);

/// Operation that a caller repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DhtOperation {
    /// Replaces the caller's own record, whose sequence number is known. The first put creates the
    /// record.
    Put {
        /// Number of earlier puts.
        before: u64,
    },
    /// Gets the caller's own record from the nodes that store it.
    Get,
    /// Gets the caller's own record, if possible from the cache.
    GetCached,
    /// Makes the node a provider of the caller's name.
    Provide,
    /// Finds a provider of the caller's name.
    Find,
    /// Looks up the nodes closest to the caller's name.
    Lookup,
}

/// Returns the name of a caller's record and providers.
pub(super) fn name(caller: usize) -> [u8; 8] {
    (caller as u64).to_be_bytes()
}

/// Runs `callers` concurrent callers with `each` operations each. Returns the total time, and that
/// of each operation.
pub(super) async fn run_operations(
    dht: &Dht,
    operation: DhtOperation,
    callers: usize,
    each: usize,
) -> anyhow::Result<DhtTimings> {
    all(callers, |caller| {
        let dht = dht.clone();
        async move {
            let mut times = Vec::with_capacity(each);
            for turn in 0..each as u64 {
                let begin = TokioClock.now();
                once(&dht, operation, &name(caller), turn).await?;
                times.push(TokioClock.now() - begin);
            }
            Ok(times)
        }
    })
    .await
}

/// Runs plain calls, to each of the nodes in turn.
pub(super) async fn call(
    handles: &[RemoteHandle<ByteBuf, ByteBuf>],
    len: usize,
    callers: usize,
    each: usize,
) -> anyhow::Result<DhtTimings> {
    all(callers, |caller| {
        let handles = handles.to_vec();
        async move {
            let request = ByteBuf::from(vec![7; len]);
            let mut times = Vec::with_capacity(each);
            for handle in handles.iter().cycle().skip(caller % handles.len()).take(each) {
                let begin = TokioClock.now();
                handle.call(&request).await?;
                times.push(TokioClock.now() - begin);
            }
            Ok(times)
        }
    })
    .await
}

/// Times of a load run.
pub(super) struct DhtTimings {
    /// Time from the first request to the last response.
    whole: Duration,
    /// Time of each operation.
    pub(super) each: Vec<Duration>,
}

impl DhtTimings {
    /// Returns the operations per second.
    #[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
    pub(super) fn rate(&self) -> f64 {
        self.each.len() as f64 / self.whole.as_secs_f64()
    }
}

async fn all<F>(callers: usize, caller: impl Fn(usize) -> F) -> anyhow::Result<DhtTimings>
where
    F: Future<Output = anyhow::Result<Vec<Duration>>> + Send + 'static,
{
    let begin = TokioClock.now();
    let mut tasks: JoinSet<_> = (0..callers).map(caller).collect();
    let mut each = Vec::new();
    while let Some(done) = tasks.join_next().await {
        each.extend(done??);
    }
    Ok(DhtTimings { whole: TokioClock.now() - begin, each })
}

async fn once(dht: &Dht, operation: DhtOperation, name: &[u8], turn: u64) -> anyhow::Result<()> {
    match operation {
        DhtOperation::Put { before } => {
            let condition = match before + turn {
                0 => RecordCondition::Absent,
                sequence => RecordCondition::Sequence(sequence),
            };
            let value = Bytes::from(vec![7; VALUE_LEN]);
            let put = dht.entry(space::ANY, name).ttl(TTL).condition(condition).put(value);
            let (_, stored) = put.await?;
            anyhow::ensure!(stored.is_reached(), "a put did not reach its quorum");
        }
        DhtOperation::Get | DhtOperation::GetCached => {
            let entry = dht.entry(space::ANY, name);
            let entry = if operation == DhtOperation::Get { entry.fresh() } else { entry };
            let got = entry.get().await?;
            anyhow::ensure!(got.record.is_some(), "a stored record was not found");
        }
        DhtOperation::Lookup => {
            let found = dht.lookup(dht.key(space::ANY, name)).await?;
            anyhow::ensure!(!found.closest.is_empty(), "a lookup found no node");
        }
        DhtOperation::Provide => {
            let stored = dht.entry(space::ANY, name).ttl(TTL).provide(Bytes::new()).await?;
            anyhow::ensure!(stored.is_reached(), "a provider record did not reach its quorum");
        }
        DhtOperation::Find => {
            let found = dht.entry(space::ANY, name).providers(1).await?;
            anyhow::ensure!(
                !found.providers.is_empty(),
                "no provider of a provided name was found"
            );
        }
    }
    Ok(())
}
