//! Sessions of a client. Few commands of a session are in flight, so that the voters can store all their results.

use std::sync::Arc;

use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, Semaphore, SemaphorePermit};

use crate::kv::command::{BRIEF_SESSION_MARK, SessionHeader, is_brief};
use crate::kv::limits::ANSWERS_MAX;

/// Maximum distance between the commands of a session that are in flight. Voters store more
/// results.
const WINDOW: u64 = u64::BITS as u64;
const _: () = assert!(2 * WINDOW <= ANSWERS_MAX as u64, "voters store the results of a window");

/// Maximum size of the values in flight, in KiB. A stored result counts the value that a put has replaced, so that much
/// is part of each snapshot.
const VALUES_KIB_MAX: usize = 4 << 10;

/// The command that opens a session.
pub(super) const OPENING: u64 = 1;

/// Time for which the client may need the results of a session.
#[derive(Debug, Clone, Copy)]
pub(super) enum KvSessionKind {
    /// The session is [brief](BRIEF_SESSION_MARK), so the leader soon frees its large results.
    Brief,
    /// The commands have any time limit.
    Patient,
}

impl KvSessionKind {
    /// Returns the id of a session from a random number. The id is never `NO_SESSION`.
    fn id(self, random: u128) -> u128 {
        match self {
            Self::Brief => random << u32::BITS | u128::from(BRIEF_SESSION_MARK),
            Self::Patient => random | 1,
        }
    }

    /// Returns the distance between the serial numbers that voters see.
    const fn serial_step(self) -> u64 {
        match self {
            Self::Brief => 2,
            Self::Patient => 1,
        }
    }
}

/// Sessions of a client that have one kind.
#[derive(Debug)]
pub(super) struct KvSessionPool {
    kind: KvSessionKind,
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

/// Serial numbers of a session.
#[derive(Debug)]
struct Flight {
    next: u64,
    /// Commands in flight: bit `n` is the number `next - 1 - n`.
    open: u64,
}

/// Command in flight. Dropped when the client has the result, or no longer needs it.
#[derive(Debug)]
pub(super) struct InFlightCommand<'a> {
    sessions: &'a KvSessionPool,
    pub(in crate::kv) session: Arc<KvSessionState>,
    pub(in crate::kv) serial: u64,
    /// First serial number whose result the client may still need.
    pub(in crate::kv) done_below: u64,
    values: Option<SemaphorePermit<'a>>,
}

impl Drop for InFlightCommand<'_> {
    fn drop(&mut self) {
        let freed = self.session.flight.lock().end(self.serial);
        for _ in 0..freed {
            self.sessions.freed.notify_one();
        }
    }
}

impl InFlightCommand<'_> {
    /// Returns the header of the command, in a session that was opened at this position.
    pub(super) fn header(&self, opened: u64) -> SessionHeader {
        let step = self.sessions.kind.serial_step();
        let serial = self.serial * step;
        debug_assert!(
            !is_brief(self.session.id) || serial.is_multiple_of(2),
            "the leader takes the odd serial numbers of a brief session"
        );
        SessionHeader {
            session: self.session.id,
            opened,
            serial,
            done_below: self.done_below * step,
        }
    }
}

impl KvSessionPool {
    /// Creates a pool of at most `max` sessions.
    pub(super) fn new(kind: KvSessionKind, max: usize) -> Self {
        Self {
            kind,
            max,
            list: Mutex::default(),
            freed: Notify::new(),
            values_kib: Semaphore::new(VALUES_KIB_MAX),
        }
    }

    /// Begins a command with values of `len` bytes, if there is capacity now. `id` generates a random number for the id of a new session.
    pub(super) fn try_begin(
        &self,
        len: usize,
        id: impl Fn() -> u128,
    ) -> Option<InFlightCommand<'_>> {
        let values = match kib(len) {
            Some(kib) => Some(self.values_kib.try_acquire_many(kib).ok()?),
            None => None,
        };
        let mut command = self.take_serial(&id)?;
        command.values = values;
        Some(command)
    }

    /// Begins a command as soon as there is capacity.
    pub(super) async fn begin(&self, len: usize, id: impl Fn() -> u128) -> InFlightCommand<'_> {
        let values =
            OptionFuture::from(kib(len).map(|kib| self.values_kib.acquire_many(kib))).await;
        loop {
            // The waiter is registered before the attempt, so that it misses no command that ends in between.
            let freed = self.freed.notified();
            tokio::pin!(freed);
            freed.as_mut().enable();
            if let Some(mut command) = self.take_serial(&id) {
                command.values = values.and_then(Result::ok);
                return command;
            }
            freed.await;
        }
    }

    fn take_serial(&self, id: &impl Fn() -> u128) -> Option<InFlightCommand<'_>> {
        let mut list = self.list.lock();
        let ticket = |session: &Arc<KvSessionState>| {
            let (serial, done_below) = session.flight.lock().begin()?;
            Some(InFlightCommand {
                sessions: self,
                session: Arc::clone(session),
                serial,
                done_below,
                values: None,
            })
        };

        let found = list.iter().enumerate().find_map(|(at, session)| Some((at, ticket(session)?)));
        if let Some((at, found)) = found {
            // The next search begins with this session.
            list.rotate_left(at);
            return Some(found);
        }

        if list.len() >= self.max {
            return None;
        }
        let flight = Flight { next: OPENING + 1, open: 0 };
        list.push(Arc::new(KvSessionState {
            id: self.kind.id(id()),
            opened: OnceCell::new(),
            flight: Mutex::new(flight),
        }));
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
        self.freed.notify_waiters();
    }
}

/// Returns the whole KiB of a valid command's values, if there are any.
fn kib(len: usize) -> Option<u32> {
    u32::try_from(len >> 10).ok().filter(|kib| *kib > 0)
}

impl Flight {
    /// Returns the next serial number and the first one in flight, unless they are too far apart.
    fn begin(&mut self) -> Option<(u64, u64)> {
        // The highest bit that is set belongs to the oldest command in flight.
        let serial = self.next;
        let distance = u64::from(u64::BITS - self.open.leading_zeros());
        if distance >= WINDOW {
            return None;
        }

        self.next = serial + 1;
        self.open = self.open << 1 | 1;
        Some((serial, serial - distance))
    }

    /// Ends a command, and returns how many further ones may begin because of that.
    fn end(&mut self, serial: u64) -> u32 {
        let before = self.open.leading_zeros();
        self.open &= !(1 << (self.next - 1 - serial));
        self.open.leading_zeros() - before
    }
}

#[cfg(test)]
mod tests {
    use super::{KvSessionKind, KvSessionPool, WINDOW};

    #[tokio::test]
    async fn long_running_command_blocks_only_its_own_session() {
        let sessions = KvSessionPool::new(KvSessionKind::Patient, 2);
        let ids = parking_lot::Mutex::new(0_u128);
        let id = || {
            let mut ids = ids.lock();
            *ids += 2;
            *ids - 1
        };
        let first = sessions.begin(0, id).await;
        assert_eq!((first.session.id, first.serial, first.done_below), (1, 2, 2));
        for _ in 1..WINDOW {
            let next = sessions.begin(0, id).await;
            assert_eq!((next.session.id, next.done_below), (1, 2));
        }
        let held: Vec<_> = (0..WINDOW).map(|_| sessions.try_begin(0, id).unwrap()).collect();
        assert!(held.iter().all(|ticket| ticket.session.id == 3));
        assert!(sessions.try_begin(0, id).is_none());
        // A waiting command begins when another one ends.
        let (waited, ()) = tokio::join!(sessions.begin(0, id), async { drop(first) });
        assert_eq!((waited.session.id, waited.serial), (1, WINDOW + 2));
        assert_eq!(waited.done_below, WINDOW + 2);
    }

    #[tokio::test]
    async fn session_pool_never_reuses_forgotten_session() {
        let sessions = KvSessionPool::new(KvSessionKind::Patient, 1);
        let first = sessions.begin(0, || 1).await;
        sessions.forget(&first.session);
        assert_eq!(sessions.begin(0, || 3).await.session.id, 3);
    }
}
