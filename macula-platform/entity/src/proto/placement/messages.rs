//! Inputs and outputs of the placement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_platform_store::kv::command::{LeaseId, Revision, Txn};

use crate::address::ShardId;
use crate::placement::table::PlacementTable;
use crate::wire::StoreMarker;

/// Kinds whose states were sampled, each with the reason if this program cannot decode them.
pub(crate) type SampledKinds = BTreeMap<Arc<str>, Option<String>>;

#[derive(Debug)]
pub(crate) enum Input {
    Table(Arc<PlacementTable>),
    /// The node hosts this kind, or no longer does.
    Kind {
        kind: Arc<str>,
        is_hosted: bool,
    },
    Drain(bool),
    Stop,
    /// A new lease and its end, unless the grant has failed.
    Granted(Option<(LeaseId, Instant)>),
    Renewed {
        lease: LeaseId,
        renewal: LeaseRenewal,
    },
    TxnDone,
    /// The store has other data, or belongs to another cluster. So memory no longer matches it.
    StoreLost,
    Revoked,
    /// Result of checking the store of the marker with this revision.
    StoreChecked {
        marker: Option<Revision>,
        result: Result<SampledKinds, String>,
    },
    /// The store has responded to nothing for about the time of a lease.
    StoreSilent(String),
    /// No entity of this shard runs any longer.
    Closed(ShardId),
}

#[derive(Debug)]
pub(crate) enum LeaseRenewal {
    Until(Instant),
    Failed,
    /// The lease no longer exists.
    Ended,
}

#[derive(Debug)]
pub(crate) enum Output {
    /// Requests a lease, and ends the renewals of the last one.
    Grant(Duration),
    /// Asks for the renewals to go on for another time to live.
    Renew(LeaseId),
    Revoke(LeaseId),
    /// The lease was not renewed in time.
    Lapsed,
    /// Revokes a lease that the node no longer uses, and needs no response.
    RevokeLapsed(LeaseId),
    Txn(Txn),
    /// The table shows this node as a working host of the kind, for the first time.
    Joined(Arc<str>),
    /// Opens and checks the store of a marker, or chooses a store.
    CheckStore(Option<(StoreMarker, Revision)>),
    RefreshTable,
    /// True while a drain has to wait for this node's shards.
    DelayDrain(bool),
    Stopped,
}

/// Order to the host.
#[derive(Debug)]
pub(crate) enum ShardOrder {
    Open(ShardId),
    /// Finishes running requests, and reports the end.
    Close(ShardId),
    /// Stops at once, for this reason.
    Abort(ShardId, &'static str),
}
