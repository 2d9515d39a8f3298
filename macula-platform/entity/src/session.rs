//! Calls of a node that are in flight: their identities, by which an entity recognizes a retry, and their limit.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::address::EntityAddress;
use super::wire::EntityCallId;

/// Maximum number of calls from a node to one entity. Further ones wait here, and leave the connection to other entities.
pub(super) const ENTITY_CALLS_MAX: usize = 512;

/// Length of a request for which it counts as one more call, in bytes.
const CALL_UNIT_LEN: usize = 8 << 10;

#[derive(Debug)]
pub(super) struct CallSessions {
    client: u64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last_serial: u64,
    entities: HashMap<EntityAddress, CalledEntity>,
}

#[derive(Debug)]
struct CalledEntity {
    tickets: usize,
    permits: Arc<Semaphore>,
    in_flight: BTreeSet<u64>,
}

/// Call in flight. While it exists, its entity keeps its outcome.
#[derive(Debug)]
pub(super) struct CallTicket<'a> {
    sessions: &'a CallSessions,
    to: &'a EntityAddress,
    permit: Option<OwnedSemaphorePermit>,
    pub(super) id: EntityCallId,
    pub(super) done_below: u64,
}

impl CallSessions {
    pub(super) fn new(client: u64) -> Self {
        Self { client, state: Mutex::default() }
    }

    /// Waits until a request of `len` bytes may be sent to an entity.
    pub(super) async fn begin<'a>(&'a self, to: &'a EntityAddress, len: usize) -> CallTicket<'a> {
        let (permits, id) = (self.add_ticket(to), EntityCallId { client: self.client, serial: 0 });
        let mut ticket = CallTicket { sessions: self, to, permit: None, id, done_below: 0 };
        let count = u32::try_from((len / CALL_UNIT_LEN + 1).min(ENTITY_CALLS_MAX)).unwrap_or(1);
        // The call yields later, when it waits for its response.
        ticket.permit = tokio::task::unconstrained(permits.acquire_many_owned(count)).await.ok();
        let mut state = self.state.lock();
        state.last_serial += 1;
        ticket.id.serial = state.last_serial;
        if let Some(CalledEntity { in_flight, .. }) = state.entities.get_mut(to) {
            in_flight.insert(ticket.id.serial);
            ticket.done_below = in_flight.first().copied().unwrap_or_default();
        }
        ticket
    }

    fn add_ticket(&self, to: &EntityAddress) -> Arc<Semaphore> {
        let mut state = self.state.lock();
        let entity = state.entities.entry(to.clone()).or_insert_with(|| CalledEntity {
            tickets: 0,
            permits: Arc::new(Semaphore::new(ENTITY_CALLS_MAX)),
            in_flight: BTreeSet::new(),
        });
        entity.tickets += 1;
        Arc::clone(&entity.permits)
    }
}

impl Drop for CallTicket<'_> {
    fn drop(&mut self) {
        let entities = &mut self.sessions.state.lock().entities;
        if let Some(entity) = entities.get_mut(self.to) {
            entity.in_flight.remove(&self.id.serial);
            entity.tickets -= 1;
            if entity.tickets == 0 {
                entities.remove(self.to);
            }
        }
    }
}
