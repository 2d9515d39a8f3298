//! Plan for the shards of a kind. All hosts compute the same plan from the same table, and each does its own part.

use std::collections::BTreeMap;

use macula_platform_store::kv::command::LeaseId;

use super::deploy::target_version;
use crate::limits::SHARDS;
use crate::placement::table::KindTable;

/// Part of one host in the plan.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct BalancePlan {
    /// Free shards that the host takes.
    pub(crate) take: Vec<u8>,
    /// Number of shards that it gives up.
    pub(crate) release: usize,
}

#[derive(Debug)]
struct HostLoad {
    lease: LeaseId,
    shards: usize,
    /// Number of the free shards that the host takes.
    share: usize,
    is_leaving: bool,
    receives: bool,
}

pub(crate) fn free_shards(table: &KindTable) -> impl Iterator<Item = u8> {
    (0..SHARDS).filter(|shard| !table.assignments.contains_key(shard))
}

/// Returns the part of the host with a lease. During a deploy, only hosts of the version that is being started receive shards.
pub(crate) fn plan(
    table: &KindTable,
    own: LeaseId,
    is_deploying: bool,
    moves_max: usize,
) -> BalancePlan {
    let mut loads = loads(table, is_deploying);
    let mut plan = BalancePlan::default();
    let free: Vec<u8> = free_shards(table).collect();

    // Each host takes a slice of the free shards, so that the assignments of the others do not change its part.
    for _ in &free {
        let Some(load) = least_loaded(&mut loads) else { break };
        load.shards += 1;
        load.share += 1;
    }

    let mut rest = free.iter().copied();
    for load in &loads {
        let slice: Vec<u8> = rest.by_ref().take(load.share).collect();
        if load.lease == own {
            plan.take = slice;
        }
    }

    // Free shards count as moves in progress. Each further move goes from a host that leaves, or else from the most loaded
    // one, to the least loaded one.
    for _ in free.len()..moves_max {
        let Some(receiver) = least_loaded(&mut loads) else { break };
        let least = receiver.shards;
        let has_successor = !receiver.is_leaving;
        receiver.shards += 1;
        let must_leave = |load: &HostLoad| load.is_leaving && has_successor && load.shards > 0;
        // An outdated host would take each shard that moves.
        let may_balance = has_successor && table.outdated.is_empty();
        let givers = loads
            .iter_mut()
            .filter(|load| must_leave(load) || (may_balance && load.shards > least + 1));
        let Some(giver) = givers.max_by_key(|load| (load.is_leaving, load.shards)) else { break };
        giver.shards -= 1;
        plan.release += usize::from(giver.lease == own);
    }
    plan
}

/// Returns the hosts in the order in which they joined.
fn loads(table: &KindTable, is_deploying: bool) -> Vec<HostLoad> {
    let mut hosts: Vec<_> = table.supported().map(|(_, host)| host).collect();
    hosts.sort_by_cached_key(|host| host.joined);
    let target = target_version(table);
    let mut shards = BTreeMap::new();
    table
        .assignments
        .values()
        .for_each(|assignment| *shards.entry(assignment.lease).or_insert(0) += 1);
    let loads = hosts.iter().map(|host| HostLoad {
        lease: host.lease,
        shards: shards.get(&host.lease).copied().unwrap_or(0),
        share: 0,
        is_leaving: host.offer.is_leaving,
        // If all hosts leave, they serve as long as they run.
        receives: target.is_none_or(|target| {
            !host.offer.is_leaving && (!is_deploying || host.offer.version == target)
        }),
    });
    loads.collect()
}

fn least_loaded(loads: &mut [HostLoad]) -> Option<&mut HostLoad> {
    loads.iter_mut().filter(|load| load.receives).min_by_key(|load| load.shards)
}
