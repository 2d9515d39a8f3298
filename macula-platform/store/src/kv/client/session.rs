//! Sessions of a client. Few commands of a session are in flight, so that the voters can store all their results.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, Semaphore, SemaphorePermit};

use crate::kv::command::{Command, TxnOp};
use crate::kv::limits::ANSWERS_MAX;

/// Maximum distance between the commands of a session that are in flight. Voters store more
/// results.
const WINDOW: u64 = (ANSWERS_MAX / 2) as u64;

/// Maximum size of the values in flight, in KiB. A stored result has the value that a put has replaced, so these values
/// are part of each snapshot.
const VALUES_KIB_MAX: usize = 4 << 10;

/// The command that opens a session.
pub(super) const OPENING: u64 = 1;

/// Sessions of a client.
#[derive(Debug)]
pub(super) struct KvSessionPool {
    max: usize,
    list: Mutex<Vec<Arc<KvSessionState>>>,
    freed: Notify,
    values_kib: Semaphore,
}

/// Session of a client.
#[derive(Debug)]
pub(super) struct KvSessionState {
    pub(in crate::kv) id: u128,
    /// Index at which the session was opened. Set once the cluster has opened it.
    pub(in crate::kv) opened: OnceCell<u64>,
    flight: Mutex<Flight>,
}

#[derive(Debug)]
struct Flight {
    next: u64,
    open: BTreeSet<u64>,
}

/// Command in flight. Dropped when the client has the result, or no longer needs it.
#[derive(Debug)]
pub(super) struct InFlightCommand<'a> {
    sessions: &'a KvSessionPool,
    pub(in crate::kv) session: Arc<KvSessionState>,
    pub(in crate::kv) serial: u64,
    /// First serial number whose result the client may still need.
    pub(in crate::kv) done_below: u64,
}

impl Drop for InFlightCommand<'_> {
    fn drop(&mut self) {
        self.session.flight.lock().open.remove(&self.serial);
        self.sessions.freed.notify_waiters();
    }
}

impl KvSessionPool {
    /// Creates a pool of at most `max` sessions.
    pub(in crate::kv) fn new(max: usize) -> Self {
        Self {
            max,
            list: Mutex::default(),
            freed: Notify::new(),
            values_kib: Semaphore::new(VALUES_KIB_MAX),
        }
    }

    /// Waits until the values of a valid command fit among those in flight.
    pub(super) async fn reserve(&self, command: &Command) -> Option<SemaphorePermit<'_>> {
        let Command::Txn(txn) = command else { return None };
        let len = |op: &TxnOp| if let TxnOp::Put { value, .. } = op { value.len() } else { 0 };
        let kib = txn.then.iter().chain(&txn.otherwise).map(len).sum::<usize>() >> 10;
        self.values_kib.acquire_many(u32::try_from(kib).ok().filter(|kib| *kib > 0)?).await.ok()
    }

    /// Begins a command as soon as a session has capacity. `id` generates the id of a new session.
    pub(in crate::kv) async fn begin(&self, id: impl Fn() -> u128) -> InFlightCommand<'_> {
        loop {
            let freed = self.freed.notified();
            tokio::pin!(freed);
            freed.as_mut().enable();
            if let Some(ticket) = self.try_begin(&id) {
                return ticket;
            }
            freed.await;
        }
    }

    fn try_begin(&self, id: &impl Fn() -> u128) -> Option<InFlightCommand<'_>> {
        let mut list = self.list.lock();
        let ticket = |session: &Arc<KvSessionState>| {
            let (serial, done_below) = session.flight.lock().begin()?;
            Some(InFlightCommand {
                sessions: self,
                session: Arc::clone(session),
                serial,
                done_below,
            })
        };
        if let Some(found) = list.iter().find_map(ticket) {
            return Some(found);
        }
        if list.len() >= self.max {
            return None;
        }
        let flight = Flight { next: OPENING + 1, open: BTreeSet::new() };
        let (opened, flight) = (OnceCell::new(), Mutex::new(flight));
        list.push(Arc::new(KvSessionState { id: id(), opened, flight }));
        list.last().and_then(ticket)
    }

    /// Drops all sessions, because another cluster knows none of them.
    pub(in crate::kv) fn clear(&self) {
        self.list.lock().clear();
        self.freed.notify_waiters();
    }

    /// Drops a session that the cluster has evicted.
    pub(super) fn forget(&self, session: &Arc<KvSessionState>) {
        self.list.lock().retain(|known| !Arc::ptr_eq(known, session));
    }
}

impl Flight {
    fn begin(&mut self) -> Option<(u64, u64)> {
        let serial = self.next;
        let done_below = self.open.first().copied().unwrap_or(serial);
        if serial - done_below >= WINDOW {
            return None;
        }
        self.next += 1;
        self.open.insert(serial);
        Some((serial, done_below))
    }
}

#[cfg(test)]
mod tests {
    use super::{KvSessionPool, WINDOW};

    #[tokio::test]
    async fn long_running_command_blocks_only_its_own_session() {
        let sessions = KvSessionPool::new(2);
        let ids = parking_lot::Mutex::new(0_u128);
        let id = || {
            let mut ids = ids.lock();
            *ids += 1;
            *ids
        };
        let first = sessions.begin(&id).await;
        assert_eq!((first.session.id, first.serial, first.done_below), (1, 2, 2));
        for _ in 1..WINDOW {
            let next = sessions.begin(&id).await;
            assert_eq!((next.session.id, next.done_below), (1, 2));
        }
        let held: Vec<_> = (0..WINDOW).map(|_| sessions.try_begin(&id).unwrap()).collect();
        assert!(held.iter().all(|ticket| ticket.session.id == 2));
        assert!(sessions.try_begin(&id).is_none());
        // A waiting command begins when another one ends.
        let (waited, ()) = tokio::join!(sessions.begin(&id), async { drop(first) });
        assert_eq!((waited.session.id, waited.serial), (1, WINDOW + 2));
        assert_eq!(waited.done_below, WINDOW + 2);
    }

    #[tokio::test]
    async fn session_pool_never_reuses_forgotten_session() {
        let sessions = KvSessionPool::new(1);
        let first = sessions.begin(|| 1).await;
        sessions.forget(&first.session);
        assert_eq!(sessions.begin(|| 2).await.session.id, 2);
    }
}
