//! Entities of the benchmark.

use std::time::Duration;

use bytes::Bytes;
use macula_workload::entity::{Entities, Entity, EntityContext, Request};
use macula_workload::{Error, Node, Result};
use serde::{Deserialize, Serialize};

/// Procedure that returns its argument.
pub(super) const ECHO: &str = "bench.echo";

/// Length of an entity's state, in bytes.
pub(super) const VALUE_LEN: usize = 256;

pub(super) const COLD_IDLE: Duration = Duration::from_millis(500);

#[derive(Default, Serialize, Deserialize)]
pub(super) struct BenchCounter<const IS_HOT: bool> {
    writes: u64,
    value: Bytes,
}

/// Entity that stays in memory.
pub(super) type Hot = BenchCounter<true>;

/// Entity that leaves memory after [`COLD_IDLE`].
pub(super) type Cold = BenchCounter<false>;

impl<const IS_HOT: bool> Entity for BenchCounter<IS_HOT> {
    const KIND: &str = if IS_HOT { "hot" } else { "cold" };
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Work {
    Read,
    Write,
    WriteAndRemind,
    /// Also sends a write to the entity with this number.
    WriteAndTell(usize),
}

impl<const IS_HOT: bool> Request<BenchCounter<IS_HOT>> for Work {
    /// Number of writes so far.
    type Reply = u64;

    async fn handle(
        self,
        counter: &mut BenchCounter<IS_HOT>,
        cx: &mut EntityContext<BenchCounter<IS_HOT>>,
    ) -> Result<u64> {
        if self != Self::Read {
            counter.writes += 1;
            counter.value = Bytes::from_static(&[7; VALUE_LEN]);
        }
        if self == Self::WriteAndRemind {
            cx.remind("tomorrow", Duration::from_secs(86_400), &Self::Write)?;
        }
        if let Self::WriteAndTell(receiver) = self {
            cx.tell::<BenchCounter<IS_HOT>>(&receiver.to_string(), &Self::Write)?;
        }
        Ok(counter.writes)
    }
}

/// Makes a node a host of the counters.
pub(super) async fn host(node: &Node) -> Result<()> {
    node.spawn_entities(Entities::<Hot>::new().on::<Work>()).await?;
    node.spawn_entities(Entities::<Cold>::new().on::<Work>().idle(COLD_IDLE)).await?;
    node.rpc().serve(ECHO, |number: usize| async move { Ok::<_, Error>(number) }).await?;
    Ok(())
}
