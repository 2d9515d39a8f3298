//! Plans for given tables: the shards that each host takes and releases.

use macula_platform_storage::harness::node;

use crate::placement::table::{HostEntry, HostOffer, KindTable, ShardAssignment, VersionStart};
use crate::proto::balance::plan;

use TableHost::{Leaving, Staying, Upgraded};

/// Host with a number of shards.
#[derive(Debug, Clone, Copy)]
pub(super) enum TableHost {
    Staying(usize),
    Leaving(usize),
    /// Staying host of another version.
    Upgraded(usize),
}

/// Returns a table of hosts with consecutive shards. Host `n` has lease `n`, and wrote its keys at revision `n`.
pub(super) fn table(hosts: &[TableHost]) -> KindTable {
    let (mut table, mut shards) = (KindTable::default(), 0..128_u8);
    for (number, host) in (1_u8..).zip(hosts) {
        let (version, is_leaving, count) = match *host {
            Staying(count) => ("old", false, count),
            Leaving(count) => ("old", true, count),
            Upgraded(count) => ("new", false, count),
        };
        let (node, lease) = (node(number), u64::from(number));
        let mut offer = HostOffer::of_this_release();
        offer.version = version.to_owned();
        offer.is_leaving = is_leaving;
        // The old version once had all hosts, so a later start of it is a restart.
        let peak = if version == "old" { (hosts.len(), 1) } else { (1, lease) };
        offer.start = VersionStart { revision: lease, hosts: 1, peak };
        table.hosts.insert(node, HostEntry { offer, lease, joined: lease });
        let assignment = ShardAssignment { node, lease, created: lease };
        table.assignments.extend(shards.by_ref().take(count).map(|shard| (shard, assignment)));
    }
    table
}

#[test]
fn plan_gives_slices_of_free_shards_to_least_loaded_eligible_hosts() {
    for (hosts, is_deploying, expected) in [
        ([Staying(0), Staying(0), Staying(0)], false, [0..43, 43..86, 86..128]),
        ([Staying(60), Staying(30), Staying(20)], false, [0..0, 110..114, 114..128]),
        ([Leaving(0), Staying(0), Upgraded(0)], false, [0..0, 0..64, 64..128]),
        ([Leaving(0), Leaving(0), Leaving(0)], false, [0..43, 43..86, 86..128]),
        ([Staying(0), Upgraded(0), Upgraded(0)], true, [0..0, 0..64, 64..128]),
        // A restart of an old host does not make its version the newest.
        ([Staying(0), Upgraded(0), Staying(0)], true, [0..0, 0..128, 0..0]),
    ] {
        let table = table(&hosts);
        let taken = [1, 2, 3].map(|lease| plan(&table, lease, is_deploying, 8).take);
        assert_eq!(taken, expected.map(Vec::<u8>::from_iter), "{hosts:?}");
    }
}

#[test]
fn plan_releases_shards_of_leaving_hosts_first_and_within_move_limit() {
    for (hosts, expected) in [
        ([Staying(43), Staying(43), Staying(42)], [0, 0, 0]),
        ([Staying(44), Staying(42), Staying(42)], [1, 0, 0]),
        ([Staying(45), Staying(45), Staying(38)], [2, 2, 0]),
        ([Staying(64), Staying(64), Staying(0)], [4, 4, 0]),
        // Free shards count as moving.
        ([Staying(125), Staying(0), Staying(0)], [5, 0, 0]),
        ([Leaving(3), Staying(100), Staying(25)], [3, 5, 0]),
        ([Leaving(128), Leaving(0), Leaving(0)], [0, 0, 0]),
    ] {
        let table = table(&hosts);
        assert_eq!(
            [1, 2, 3].map(|lease| plan(&table, lease, false, 8).release),
            expected,
            "{hosts:?}"
        );
    }
}

#[test]
fn plan_beside_an_outdated_host_moves_only_shards_that_are_free_or_must_leave() {
    for (first, takes, releases) in [
        (Staying(128), [0, 0], [0, 0]),
        (Staying(100), [0, 28], [0, 0]),
        (Leaving(128), [0, 0], [8, 0]),
    ] {
        let mut table = table(&[first, Staying(0), Staying(0)]);
        table.outdated.insert(node(3));
        let plans = [1, 2].map(|lease| plan(&table, lease, false, 8));
        assert_eq!(plans.each_ref().map(|plan| plan.take.len()), takes, "{first:?}");
        assert_eq!(plans.map(|plan| plan.release), releases, "{first:?}");
    }
}
