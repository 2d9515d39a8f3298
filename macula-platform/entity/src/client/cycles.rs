//! Cycles between independent calls: the handler of A calls B, while the handler of B calls A.
//!
//! A cycle within one chain of calls needs no search, because each call carries its chain.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use macula_core::backoff::exponential_delay;
use tokio::time::sleep;

use crate::address::EntityAddress;
use crate::placement::directory::owner_in;
use crate::runtime::EntityRuntime;
use crate::service;
use crate::wire::{EntityCallId, Request, Response};

/// Time for which a call waits before the first search.
const SEARCH_DELAY_MIN: Duration = Duration::from_millis(20);

/// Longest time between two searches.
const SEARCH_DELAY_MAX: Duration = Duration::from_secs(1);

/// Maximum number of entities that one search visits.
const VISITS_MAX: usize = 64;

/// Runs beside the call of a handler, and withdraws it if it closes a cycle.
pub(super) async fn break_cycles(
    runtime: &EntityRuntime,
    caller: EntityAddress,
    callee: &EntityAddress,
    id: EntityCallId,
) -> Infallible {
    let mut searches = 0_u32;
    loop {
        searches = searches.saturating_add(1);
        sleep(exponential_delay(SEARCH_DELAY_MIN, SEARCH_DELAY_MAX, searches)).await;
        if let Some(cycle) = find_cycle(runtime, &caller, callee).await {
            request_owner(runtime, callee, Request::Withdraw { to: callee.clone(), id, cycle })
                .await;
        }
    }
}

/// Looks for the callee among the entities that wait for the caller, directly or through others.
async fn find_cycle(
    runtime: &EntityRuntime,
    caller: &EntityAddress,
    callee: &EntityAddress,
) -> Option<Vec<String>> {
    let mut paths = vec![(caller.clone(), Vec::new())];
    let mut visited = BTreeSet::new();
    while let Some((entity, mut path)) = paths.pop() {
        path.push(entity.to_string());
        if entity == *callee {
            return Some(
                std::iter::once(caller.to_string()).chain(path.into_iter().rev()).collect(),
            );
        }

        if visited.len() < VISITS_MAX
            && visited.insert(entity.clone())
            && let Some(Response::Waiters(waiters)) =
                request_owner(runtime, &entity, Request::Waiters(entity.clone())).await
        {
            // The callee is looked at first.
            let (found, others): (Vec<_>, Vec<_>) =
                waiters.into_iter().partition(|waiter| waiter == callee);
            paths.extend(
                others
                    .into_iter()
                    .take(VISITS_MAX)
                    .chain(found)
                    .map(|waiter| (waiter, path.clone())),
            );
        }
    }
    None
}

async fn request_owner(
    runtime: &EntityRuntime,
    entity: &EntityAddress,
    request: Request,
) -> Option<Response> {
    let owner = owner_in(&runtime.0.directory.view(), entity).ok()?;
    Some(service::request(runtime, owner.node, request, SEARCH_DELAY_MAX).await)
}
