//! Long bodies of outgoing frames, from their admission until the peer has them.
//!
//! Protocols repeat a message that has no response after some time. On a slow link, a long body takes longer than that.
//! Its copies would then share the link, slow each other down, and cause further copies. QUIC delivers a body unless the
//! connection ends, so a connection takes no second copy while the first one is in transit.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;

use macula_core::fair_shares::FairShares;
use macula_infra_transport::lane::BULKS_MAX;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::link::ConnId;

/// Maximum number of long bodies of all connections. The connections have fair shares, so a slow one stops no other.
const BODIES_MAX: usize = 256;

/// Maximum number of bodies in transit on a connection. Its other streams stay free for the long bodies of calls.
const STREAMS_MAX: usize = BULKS_MAX / 2;

/// Identity of a message that its protocol may repeat. The copies need not be equal in each byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContentKey(u64);

impl ContentKey {
    /// Returns the key of the message that these fields identify.
    pub fn of(fields: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        fields.hash(&mut hasher);
        Self(hasher.finish())
    }
}

/// Long bodies of one sender. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct BodyTransfers(Arc<Mutex<TransferTable>>);

#[derive(Debug)]
struct TransferTable {
    shares: FairShares<ConnId>,
    /// Connections that have a body in `shares`.
    connections: BTreeMap<ConnId, ConnectionTransfers>,
}

#[derive(Debug)]
struct ConnectionTransfers {
    contents: BTreeSet<ContentKey>,
    /// Limits the bodies in transit. The others wait here, so that the long body of a call does not queue behind them.
    streams: Arc<Semaphore>,
}

/// Decision about a long body.
#[derive(Debug)]
pub(super) enum BodyAdmission {
    Admitted(BodyTransfer),
    /// The connection already has a body with this content.
    Repeated,
    /// The connection has its share of the bodies.
    Full,
}

/// Admitted body, which counts until this is dropped.
#[derive(Debug)]
pub(super) struct BodyTransfer {
    transfers: BodyTransfers,
    connection: ConnId,
    content: Option<ContentKey>,
    streams: Arc<Semaphore>,
}

impl Default for BodyTransfers {
    fn default() -> Self {
        let shares = FairShares::new(BODIES_MAX);
        Self(Arc::new(Mutex::new(TransferTable { shares, connections: BTreeMap::new() })))
    }
}

impl Default for ConnectionTransfers {
    fn default() -> Self {
        Self { contents: BTreeSet::new(), streams: Arc::new(Semaphore::new(STREAMS_MAX)) }
    }
}

impl BodyTransfers {
    /// Decides whether a connection takes another body.
    pub(super) fn admit(&self, connection: ConnId, content: Option<ContentKey>) -> BodyAdmission {
        let mut table = self.0.lock();
        if let Some(content) = content
            && table.connections.get(&connection).is_some_and(|own| own.contents.contains(&content))
        {
            return BodyAdmission::Repeated;
        }
        if !table.shares.take(connection, 1) {
            return BodyAdmission::Full;
        }

        let own = table.connections.entry(connection).or_default();
        own.contents.extend(content);
        let streams = Arc::clone(&own.streams);
        let transfers = self.clone();
        BodyAdmission::Admitted(BodyTransfer { transfers, connection, content, streams })
    }
}

impl BodyTransfer {
    /// Waits until the body may have a stream.
    pub(super) async fn permit(&self) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed.
        self.streams.acquire().await.ok()
    }
}

impl Drop for BodyTransfer {
    fn drop(&mut self) {
        let mut table = self.transfers.0.lock();
        table.shares.release(self.connection, 1);

        if table.shares.used_by(self.connection) == 0 {
            table.connections.remove(&self.connection);
        } else if let Some(own) = table.connections.get_mut(&self.connection)
            && let Some(content) = &self.content
        {
            own.contents.remove(content);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{BODIES_MAX, BodyAdmission, BodyTransfers, ConnId, ContentKey};

    #[test]
    fn connection_takes_a_content_again_only_after_its_transfer() {
        let transfers = BodyTransfers::default();
        let admit = |id, content: u8| transfers.admit(ConnId(id), Some(ContentKey::of(content)));
        let (first, other) = (admit(1, 1), admit(1, 2));
        assert!(matches!(other, BodyAdmission::Admitted(_)));
        assert!(matches!(admit(1, 1), BodyAdmission::Repeated));
        assert!(matches!(admit(2, 1), BodyAdmission::Admitted(_)), "another connection");

        drop(first);
        assert!(matches!(admit(1, 1), BodyAdmission::Admitted(_)));
        drop(other);
        assert!(transfers.0.lock().connections.is_empty());
    }

    #[test]
    fn slow_connection_leaves_capacity_for_others() {
        let transfers = BodyTransfers::default();
        let slow: Vec<_> = (0..BODIES_MAX).map(|_| transfers.admit(ConnId(1), None)).collect();
        assert!(matches!(slow.last(), Some(BodyAdmission::Full)));
        assert!(matches!(transfers.admit(ConnId(2), None), BodyAdmission::Admitted(_)));
    }
}
