//! Calls of a node that are in flight: their identities, by which an entity recognizes a retry, and their limit.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::address::EntityAddress;
use crate::wire::EntityCallId;

/// Maximum number of calls from a node to one entity. Further ones wait here, and leave the connection to other entities.
pub(crate) const ENTITY_CALLS_MAX: usize = 512;

/// Length of a request for which it counts as one more call, in bytes.
const CALL_UNIT_LEN: usize = 8 << 10;

#[derive(Debug)]
pub(crate) struct CallSessions {
    client: u64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last_serial: u64,
    entities: HashMap<EntityAddress, CalledEntity>,
}

#[derive(Debug, Default)]
struct CalledEntity {
    tickets: usize,
    /// Call that has found no other one, while it is in flight. Such a call allocates nothing.
    first: Option<FirstCall>,
    /// Permits for the other calls.
    permits: Option<Arc<Semaphore>>,
    /// Serials of the other calls.
    in_flight: BTreeSet<u64>,
}

#[derive(Debug, Clone, Copy)]
struct FirstCall {
    serial: u64,
    /// Number of permits that the semaphore lacks until this call ends.
    permits: usize,
}

/// Call in flight. While it exists, its entity keeps its outcome.
#[derive(Debug)]
pub(crate) struct CallTicket<'a> {
    sessions: &'a CallSessions,
    to: &'a EntityAddress,
    permit: Option<OwnedSemaphorePermit>,
    pub(crate) id: EntityCallId,
    pub(crate) done_below: u64,
}

impl CallSessions {
    pub(crate) fn new(client: u64) -> Self {
        Self { client, state: Mutex::default() }
    }

    /// Waits until a request of `len` bytes may be sent to an entity.
    pub(crate) async fn begin<'a>(&'a self, to: &'a EntityAddress, len: usize) -> CallTicket<'a> {
        let count = (len / CALL_UNIT_LEN + 1).min(ENTITY_CALLS_MAX);
        let (mut ticket, permits) = self.add_ticket(to, count);
        let Some(permits) = permits else { return ticket };

        let count = u32::try_from(count).unwrap_or(1);
        // The call yields later, when it waits for its response.
        ticket.permit = tokio::task::unconstrained(permits.acquire_many_owned(count)).await.ok();

        let mut state = self.state.lock();
        state.last_serial += 1;
        ticket.id.serial = state.last_serial;
        if let Some(CalledEntity { first, in_flight, .. }) = state.entities.get_mut(to) {
            in_flight.insert(ticket.id.serial);
            let oldest = first.map(|first| first.serial).or_else(|| in_flight.first().copied());
            ticket.done_below = oldest.unwrap_or_default();
        }
        ticket
    }

    /// Returns a ticket, and the semaphore unless the ticket has its permits and its serial.
    fn add_ticket<'a>(
        &'a self,
        to: &'a EntityAddress,
        count: usize,
    ) -> (CallTicket<'a>, Option<Arc<Semaphore>>) {
        let State { last_serial, entities } = &mut *self.state.lock();
        let entity = entities.entry(to.clone()).or_default();
        entity.tickets += 1;
        let (serial, permits) = if entity.tickets == 1 {
            *last_serial += 1;
            entity.first = Some(FirstCall { serial: *last_serial, permits: count });
            (*last_serial, None)
        } else {
            let free = ENTITY_CALLS_MAX - entity.first.map_or(0, |first| first.permits);
            let permits = entity.permits.get_or_insert_with(|| Semaphore::new(free).into());
            // The call gets its serial together with its permits.
            (0, Some(Arc::clone(permits)))
        };

        let id = EntityCallId { client: self.client, serial };
        (CallTicket { sessions: self, to, permit: None, id, done_below: serial }, permits)
    }
}

impl Drop for CallTicket<'_> {
    fn drop(&mut self) {
        let entities = &mut self.sessions.state.lock().entities;
        let Entry::Occupied(mut entry) = entities.entry(self.to.clone()) else { return };
        let CalledEntity { tickets, first, permits, in_flight } = entry.get_mut();
        if let Some(ended) = first.take_if(|first| first.serial == self.id.serial)
            && let Some(permits) = permits
        {
            permits.add_permits(ended.permits);
        }

        in_flight.remove(&self.id.serial);
        *tickets -= 1;
        if *tickets == 0 {
            entry.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::{CALL_UNIT_LEN, CallSessions, ENTITY_CALLS_MAX, EntityAddress};

    #[test]
    fn first_call_holds_its_permits_and_its_outcome_until_it_ends() {
        let (sessions, to) = (CallSessions::new(1), EntityAddress::new("cart", "a").unwrap());
        let begin = |count| sessions.begin(&to, (count - 1) * CALL_UNIT_LEN).now_or_never();
        let (first, second) = (begin(ENTITY_CALLS_MAX - 1).unwrap(), begin(1).unwrap());
        assert_eq!(second.done_below, first.id.serial);
        assert!(begin(1).is_none());
        drop(first);
        assert_eq!(begin(ENTITY_CALLS_MAX - 1).unwrap().done_below, second.id.serial);
        drop(second);
        assert!(sessions.state.lock().entities.is_empty());
    }
}
