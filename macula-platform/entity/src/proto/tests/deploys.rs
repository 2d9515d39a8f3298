//! Versions to which shards move in deploys and rollbacks.

use std::collections::BTreeMap;

use macula_platform_storage::harness::node;

use crate::placement::table::{HostEntry, KindTable};
use crate::proto::deploy::target_version;
use crate::proto::offer::OwnOffer;

/// Returns the target after each step. `+a1` starts host 1 with version `a`, `-a1` removes its key, and `=a1` gives it a
/// new lease.
fn targets(steps: &str) -> String {
    let (mut table, mut offers) = (KindTable::default(), BTreeMap::new());
    let targets = steps.split(' ').zip(1..).map(|(step, revision)| {
        let (change, number) = step.split_at(2);
        let ((action, version), host) = (change.split_at(1), node(number.parse().unwrap()));
        table.hosts.remove(&host);
        if action == "+" {
            offers.insert(host, OwnOffer::new(version.to_owned()));
        }
        let joins = (action != "-").then_some(host);
        for host in joins.into_iter().chain(table.hosts.clone().into_keys()) {
            let own = offers.get_mut(&host).unwrap();
            own.set_condition(false, None);
            own.observe_starts(host, &table, revision - 1);
            let found = table.hosts.get(&host);
            let joined = found.map_or(revision, |found| found.joined);
            table.hosts.insert(host, HostEntry { offer: own.value.clone(), lease: joined, joined });
        }
        target_version(&table).unwrap().to_owned()
    });
    targets.collect()
}

#[test]
fn rollback_makes_the_earlier_version_the_target() {
    assert_eq!(targets("+a1 +b2 +b3 +a4 -b2 +a5 -b3"), "abbaaaa");
    // In place, in both orders.
    assert_eq!(targets("+a1 +a2 +a3 -a1 +b1 -a2 +b2 -b1 +a1"), "aaaabbbba");
    assert_eq!(targets("+a1 +a2 +a3 -a1 +b1 -a2 +b2 -b2 +a2"), "aaaabbbba");
    // Host 6 looks like a restart of host 2, until a host of the bad version leaves.
    assert_eq!(targets("+a1 +a2 +a3 +b4 -a1 +b5 -a2 +a6 -b5 +a7"), "aaabbbbbaa");
    // After the end of the deploy, and forward again.
    assert_eq!(targets("+a1 +b2 +b3 -a1 +a4 +b5 +c6"), "abbbabc");
}

#[test]
fn restart_or_new_lease_of_a_host_keeps_the_target() {
    assert_eq!(targets("+a1 +a2 +b3 -a2 +a2 +a1"), "aabbbb");
    assert_eq!(targets("+a1 +a2 +a3 +b4 -a2 +a5 +b6 -a1 +a3"), "aaabbbbbb");
    assert_eq!(targets("+a1 +a2 -a2 +b3 +a2"), "aaabb");
    assert_eq!(targets("+a1 +b2 +a3 -a3 +a3"), "abaaa");
    assert_eq!(targets("+a1 +b2 -a1 =a1 =b2 =a1"), "abbbbb");
    assert_eq!(targets("+a1 +b2 +b3 +a4 -b3 +b3 =b2"), "abbaaaa");
}
