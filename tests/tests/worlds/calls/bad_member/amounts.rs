//! Comparison of what a node holds with the usual amounts.

use std::collections::BTreeMap;

/// Gauges that are no amounts which other nodes could cause: numbers that grow, and properties.
const NOT_HELD: [&str; 13] = [
    "macula_dht_estimated_nodes",
    "macula_dht_table_buckets",
    "macula_kv_revision",
    "macula_membership_probe_round_trip_seconds",
    "macula_raft_applied_index",
    "macula_raft_committed_index",
    "macula_raft_has_leader",
    "macula_raft_last_index",
    "macula_raft_leads",
    "macula_raft_snapshot_index",
    "macula_raft_term",
    "macula_raft_voters",
    "macula_crdt_collections",
];

/// Gauges that are the same after the misbehaviour as before.
const UNCHANGED: [&str; 3] =
    ["macula_membership_members", "macula_raft_term", "macula_raft_voters"];

/// Amounts that are small beside the memory of a node, which takes some MiB: entries, and bytes.
const SMALL: u64 = 64;
const SMALL_LEN: u64 = 4 << 20;

/// Number of entries that may remain afterwards, such as withdrawn providers until they expire.
const REMAINING_MAX: u64 = 8;

/// Amounts by the names of their gauges.
pub(super) type Amounts = BTreeMap<String, u64>;

/// Gauge of the address book, which keeps reported peers until it has 100,000, and removes them first.
const ADDRESS_BOOK: &str = "known_addresses";

/// Gauge of the tables that forget a reported node after an hour, which is longer than a run.
const REMEMBERED: &str = "macula_remembered_nodes";

fn small(name: &str) -> u64 {
    if name.ends_with("_bytes") { SMALL_LEN } else { SMALL }
}

/// Takes the greater amounts of two.
pub(super) fn merge(all: &mut Amounts, other: &Amounts) {
    for (name, amount) in other {
        let greatest = all.entry(name.clone()).or_default();
        *greatest = (*greatest).max(*amount);
    }
}

/// Returns the amounts above twice the usual ones, in words.
pub(super) fn excesses(held: &Amounts, before: &Amounts) -> Vec<String> {
    let held = held.iter().filter(|(name, _)| !NOT_HELD.contains(&name.as_str()));
    let excess = |(name, amount): (&String, &u64)| {
        let usual = before.get(name).copied().unwrap_or(0);
        (*amount > 2 * usual.max(small(name)))
            .then(|| format!("{name} is {amount}, usually {usual}"))
    };
    held.filter_map(excess).collect()
}

/// Returns the amounts that are still not as before, in words.
pub(super) fn differences(held: &Amounts, before: &Amounts) -> Vec<String> {
    let mut different = Vec::new();
    for (name, amount) in held.iter().filter(|(name, _)| !NOT_HELD.contains(&name.as_str())) {
        let remaining_max = match name.as_str() {
            name if [ADDRESS_BOOK, REMEMBERED].contains(&name) || name.ends_with("_bytes") => {
                small(name)
            }
            _ => REMAINING_MAX,
        };
        if *amount > before.get(name).copied().unwrap_or(0) + remaining_max {
            different.push(format!("{name} is {amount}"));
        }
    }
    for name in UNCHANGED {
        // Clients of the cluster have no gauges of it.
        let now = held.get(name);
        if now.is_some() && now != before.get(name) {
            different.push(format!("{name} is {now:?}, before {:?}", before.get(name)));
        }
    }
    different
}
