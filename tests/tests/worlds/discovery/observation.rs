//! Log entries of the scenario.

use macula_infra::dht::proto::records::RecordCondition;

/// Unique number of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Op(pub(crate) u64);

/// Operation of the DHT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// A value is put.
    Put { key: u8, condition: RecordCondition },
    /// A value is read.
    Get { key: u8 },
    /// The node provides something.
    Provide { key: u8 },
    /// The node no longer provides the key.
    Withdraw { key: u8 },
    /// The providers of a key are looked up.
    Find { key: u8 },
    /// The closest nodes are looked up.
    Lookup,
}

impl std::hash::Hash for Operation {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        format!("{self:?}").hash(state);
    }
}

/// Found value, with its author and the operation that stored it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Value {
    pub(crate) by: usize,
    pub(crate) op: Op,
    pub(crate) sequence: u64,
}

/// Result of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum End {
    /// The value was stored on the nodes in `kept`, and `wanted` were required.
    Stored { sequence: u64, kept: Vec<usize>, of: usize, wanted: usize },
    /// The value was read.
    Got { value: Option<Value>, agreed: usize, answered: usize },
    /// Providers of the key.
    Found { nodes: Vec<usize> },
    /// Nodes that were found, without the local one.
    Nodes { nodes: Vec<usize> },
    /// The operation failed. With `outcome_unknown`, it may have had an effect.
    Failed { reason: String, outcome_unknown: bool },
}

/// Entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Observation {
    /// An operation begins.
    Requested { op: Op, operation: Operation },
    /// An operation ends.
    Ended { op: Op, end: End },
    /// The DHT has blamed a peer.
    Blamed { times: u64 },
    /// Supervision has restarted an actor.
    Restarted { part: String, incarnation: u64 },
}
