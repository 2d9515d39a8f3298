//! Cycles between independent calls: the handler of A calls B, while the handler of B calls A.
//!
//! A cycle within one chain of calls needs no search, because each call carries its chain.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use macula_core::backoff::exponential_delay;
use tokio::time::sleep;

use super::address::EntityAddress;
use super::directory::owner_in;
use super::runtime::EntityRuntime;
use super::wire::{EntityCallId, Request, Response};

/// Time for which a call waits before the first search, and the longest time between two searches.
const SEARCH_DELAYS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Maximum number of entities that one search visits.
const VISITS_MAX: usize = 64;

/// Entry in the node's list of the calls that handlers wait for.
struct CalleeEntry<'a> {
    runtime: &'a EntityRuntime,
    caller: &'a EntityAddress,
    callee: &'a EntityAddress,
}

impl Drop for CalleeEntry<'_> {
    fn drop(&mut self) {
        let mut all = self.runtime.0.callees.lock();
        let Some(callees) = all.get_mut(self.caller) else { return };
        if let Some(at) = callees.iter().position(|callee| callee == self.callee) {
            callees.swap_remove(at);
        }
        if callees.is_empty() {
            all.remove(self.caller);
        }
    }
}

impl EntityRuntime {
    /// Runs beside the call of a handler, and withdraws it if it closes a cycle.
    pub(super) async fn break_cycles(
        &self,
        caller: EntityAddress,
        callee: &EntityAddress,
        id: EntityCallId,
    ) -> Infallible {
        self.0.callees.lock().entry(caller.clone()).or_default().push(callee.clone());
        let _entry = CalleeEntry { runtime: self, caller: &caller, callee };
        let mut searches = 0_u32;
        loop {
            searches = searches.saturating_add(1);
            sleep(exponential_delay(SEARCH_DELAYS.0, SEARCH_DELAYS.1, searches)).await;
            if let Some(cycle) = self.find_cycle(&caller, callee).await {
                self.ask_owner(callee, Request::Withdraw { to: callee.clone(), id, cycle }).await;
            }
        }
    }

    async fn find_cycle(
        &self,
        caller: &EntityAddress,
        callee: &EntityAddress,
    ) -> Option<Vec<String>> {
        let mut paths = vec![(callee.clone(), vec![caller.to_string()])];
        let mut visited = BTreeSet::new();
        while let Some((entity, mut path)) = paths.pop() {
            path.push(entity.to_string());
            if entity == *caller {
                return Some(path);
            }
            if visited.len() < VISITS_MAX
                && visited.insert(entity.clone())
                && let Some(Response::Callees(next)) =
                    self.ask_owner(&entity, Request::Callees(entity.clone())).await
            {
                paths.extend(next.into_iter().map(|next| (next, path.clone())));
            }
        }
        None
    }

    async fn ask_owner(&self, entity: &EntityAddress, request: Request) -> Option<Response> {
        let owner = owner_in(&self.0.directory.view(), entity).ok()?;
        Some(self.request(owner.node, request, SEARCH_DELAYS.1).await)
    }
}
