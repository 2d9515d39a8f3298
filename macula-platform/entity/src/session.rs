//! Identities of a node's calls, by which an entity recognizes a retry.

use std::collections::{BTreeSet, HashMap};

use parking_lot::Mutex;

use super::address::EntityAddress;
use super::wire::EntityCallId;

#[derive(Debug)]
pub(super) struct CallSessions {
    client: u64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last_serial: u64,
    in_flight: HashMap<EntityAddress, BTreeSet<u64>>,
}

/// Call in flight. While it exists, its entity keeps its outcome.
#[derive(Debug)]
pub(super) struct CallTicket<'a> {
    sessions: &'a CallSessions,
    to: &'a EntityAddress,
    pub(super) id: EntityCallId,
    pub(super) done_below: u64,
}

impl CallSessions {
    pub(super) fn new(client: u64) -> Self {
        Self { client, state: Mutex::default() }
    }

    pub(super) fn begin<'a>(&'a self, to: &'a EntityAddress) -> CallTicket<'a> {
        let mut state = self.state.lock();
        state.last_serial += 1;
        let serial = state.last_serial;
        let serials = state.in_flight.entry(to.clone()).or_default();
        serials.insert(serial);
        let done_below = serials.first().copied().unwrap_or(serial);
        CallTicket {
            sessions: self,
            to,
            id: EntityCallId { client: self.client, serial },
            done_below,
        }
    }
}

impl Drop for CallTicket<'_> {
    fn drop(&mut self) {
        let in_flight = &mut self.sessions.state.lock().in_flight;
        if in_flight
            .get_mut(self.to)
            .is_some_and(|serials| serials.remove(&self.id.serial) && serials.is_empty())
        {
            in_flight.remove(self.to);
        }
    }
}
