//! Callers at one client, and what they measure.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::kv::{Consistency, Kv};
use tokio::task::JoinSet;

/// Number of keys that callers put and get.
const KEYS: u64 = 1_024;

/// Operation of the callers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KvOperation {
    Put,
    Get(Consistency),
}

/// Times of a load run.
pub(super) struct KvTimings {
    /// Time of each operation.
    pub(super) each: Vec<Duration>,
    took: Duration,
}

impl KvTimings {
    /// Returns the operations per second.
    pub(super) fn rate(&self) -> f64 {
        rate(self.each.len(), self.took)
    }
}

/// Load generator for a client.
#[derive(Clone)]
pub(super) struct Load {
    kv: Kv,
    value: Bytes,
}

/// Returns the operations per second.
#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
pub(crate) fn rate(count: usize, took: Duration) -> f64 {
    count as f64 / took.as_secs_f64()
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("bench/{:06}", number % KEYS))
}

impl Load {
    pub(super) fn new(kv: Kv, value_len: usize) -> Self {
        Self { kv, value: Bytes::from(vec![7; value_len]) }
    }

    /// Runs `callers` concurrent callers with `each` sequential operations each.
    pub(super) async fn run(
        &self,
        operation: KvOperation,
        callers: u64,
        each: usize,
    ) -> anyhow::Result<KvTimings> {
        let mut calling = JoinSet::new();
        let began = TokioClock.now();
        for caller in 0..callers {
            let load = self.clone();
            calling.spawn(async move {
                let mut took = Vec::with_capacity(each);
                for number in (caller..).step_by(37).take(each) {
                    let began = TokioClock.now();
                    load.once(operation, key(number)).await?;
                    took.push(TokioClock.now() - began);
                }
                anyhow::Ok(took)
            });
        }

        let mut all = Vec::new();
        while let Some(called) = calling.join_next().await {
            all.extend(called??);
        }
        Ok(KvTimings { each: all, took: TokioClock.now() - began })
    }

    /// Puts `puts` values, each after a `rest`. Returns the time of each put.
    pub(super) async fn put_after_rest(
        &self,
        rest: Duration,
        puts: usize,
    ) -> anyhow::Result<Vec<Duration>> {
        let mut took = Vec::with_capacity(puts);
        for number in (0..).take(puts) {
            tokio::time::sleep(rest).await;

            let began = TokioClock.now();
            self.once(KvOperation::Put, key(number)).await?;
            took.push(TokioClock.now() - began);
        }
        Ok(took)
    }

    async fn once(&self, operation: KvOperation, key: Bytes) -> anyhow::Result<()> {
        match operation {
            KvOperation::Put => drop(self.kv.put(key, self.value.clone()).await?),
            KvOperation::Get(level) => {
                let found = self.kv.get(key).consistency(level).await?;
                // The key may not have been put yet.
                let is_ours = found.is_none_or(|item| item.value == self.value);
                ensure!(is_ours, "a read returned an unexpected value");
            }
        }
        Ok(())
    }

    /// Puts `puts` values. Returns the events per second that `watches` watchers receive together.
    pub(super) async fn watch_rate(&self, watches: usize, puts: usize) -> anyhow::Result<f64> {
        let mut watching = JoinSet::new();
        let began = TokioClock.now();
        for _ in 0..watches {
            let mut watch = self.kv.watch("bench/", None).await?;
            watching.spawn(async move {
                for _ in 0..puts {
                    watch.next().await?;
                }
                anyhow::Ok(())
            });
        }

        // The callers share one count, so that each watch gets exactly `puts` events.
        let callers = 64;
        let begun = Arc::new(AtomicUsize::new(0));
        let mut putting = JoinSet::new();
        for caller in 0..callers {
            let load = self.clone();
            let begun = Arc::clone(&begun);
            putting.spawn(async move {
                while begun.fetch_add(1, Ordering::Relaxed) < puts {
                    load.once(KvOperation::Put, key(caller)).await?;
                }
                anyhow::Ok(())
            });
        }

        while let Some(put) = putting.join_next().await {
            put??;
        }
        while let Some(watched) = watching.join_next().await {
            watched?.context("a watch")?;
        }
        Ok(rate(watches * puts, TokioClock.now() - began))
    }
}
