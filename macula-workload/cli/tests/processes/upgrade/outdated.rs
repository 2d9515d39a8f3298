//! Hosts and callers of release 0.3.0 meet those of this release, in both orders of starting.

use macula_core::identity::NodeId;
use serde_json::json;
use test_needs::needs;

use super::collections::MixedHosts;
use crate::{Polling, run, run_json, text, until_done};

/// Waits until the status of a node has a finding that names one of the hosts. Returns true if the node is ready then.
fn until_finding(cluster: &MixedHosts, through: &str, kind: &str, hosts: &[&str]) -> bool {
    let short_id = |host: &&str| {
        let identity =
            run_json(&["identity", "show", "--json", "--dir", &cluster.folders.at(host)]);
        identity["node"].as_str().unwrap().parse::<NodeId>().unwrap().short()
    };
    let ids: Vec<_> = hosts.iter().map(short_id).collect();

    Polling::SLOW.until(kind, || {
        let status = run(&cluster.folders, through, &["status", "--json"]);
        let shown = text(&status.stdout);
        let names_host = ids.iter().any(|id| shown.contains(&format!("the host {id}")));
        let is_found = shown.contains(kind) && names_host && shown.contains("upgrade it to 0.4.0");
        if is_found { Ok(status.status.success()) } else { Err(shown) }
    })
}

#[track_caller]
fn assert_write_fails(cluster: &MixedHosts, through: &str, expected: &str) {
    let reply = cluster.write(through, "0", "5s");
    let error = text(&reply.stderr);
    assert!(!reply.status.success() && error.contains(expected), "{error}");
}

#[needs(MACULA_OLDER)]
#[test]
fn outdated_hosts_are_named_and_harm_no_data_in_either_order_of_starting() {
    let older = std::env::var("MACULA_OLDER").expect("MACULA_OLDER is not set");
    let mut cluster = MixedHosts::start("outdated-hosts", older);
    cluster.write_all("a");

    // The new host starts last. It gets no shard, and so adds nothing to a log.
    cluster.start_new(2);
    assert!(!until_finding(&cluster, "c", "entity_upgrade_blocked", &["a", "b"]));
    assert_write_fails(&cluster, "client", "upgrade it to 0.4.0 first");
    cluster.write_all("a");
    assert!(cluster.logs(&[]).iter().all(|log| log.is_null()));

    (0..2).for_each(|index| cluster.start_new(index));
    cluster.until_ready();
    cluster.write_all("client");
    until_done(&cluster.folders, "client", &["job", "add", "parked", "7", "--priority", "high"]);

    // The outdated host starts last. The others stay ready, and refuse its calls.
    let late = cluster.add_old_host("late");
    assert!(until_finding(&cluster, "a", "entity_host_outdated", &["late"]));
    assert_write_fails(&cluster, "late", "runs release 0.3.0 of Macula: upgrade it to 0.4.0");
    cluster.write_all("client");

    // A restarted host does not work again, so the outdated one gets all shards in the end. It refuses what it would damage.
    (0..3).for_each(|index| cluster.start_new(index));
    assert!(!until_finding(&cluster, "c", "entity_upgrade_blocked", &["late"]));
    assert_write_fails(&cluster, "late", "cannot be decoded, and is kept");
    let pause = run(&cluster.folders, "late", &["job", "pause", "parked"]);
    assert!(text(&pause.stderr).contains("cannot be decoded"), "{}", text(&pause.stderr));

    late.stop();
    cluster.until_ready();
    cluster.write_all("client");
    assert_eq!(cluster.logs(&[]), vec![json!([3, 4, 5]); 12]);
    let jobs = until_done(&cluster.folders, "client", &["job", "list", "parked", "--json"]);
    assert!(jobs.contains(r#""high""#), "{jobs}");
    cluster.stop_all();
}
