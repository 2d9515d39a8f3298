//! Candidates, replacement caches, changed addresses, and the order of returned entries.

use std::net::SocketAddr;

use macula_core::settings::ms;
use macula_infra_transport::contact::Contact;

use super::*;
use crate::dht::proto::bucket::{KBucketState, RoutingEntry};

fn moved(peer: &KeyedContact, ip: &str) -> KeyedContact {
    Contact::new(peer.node(), [SocketAddr::new(ip.parse().unwrap(), 1)]).into()
}

#[test]
fn candidate_is_pinged_only_if_it_is_new_and_its_bucket_and_network_have_space() {
    let (now, peers) = (begin(), far(9));
    let crowd = [0, 1, 2].map(|at| moved(&peers[at], "192.0.2.1"));
    for (k, candidate, pings) in
        [(3, &peers[2], 1), (3, &peers[0], 0), (2, &peers[2], 0), (3, &crowd[2], 0)]
    {
        let mut table = table(now, small(k));
        enter(&mut table, now, &crowd[..2]);
        table.add_candidate(now, candidate);
        assert_eq!(outputs(&mut table).len(), pings, "k = {k}, {candidate:?}");
    }
}

#[test]
fn candidate_is_pinged_again_after_a_minute() {
    let (now, peers) = (begin(), far(1));
    let mut table = table(now, small(1));
    for (after_ms, pings) in [(0, 1), (59_999, 0), (60_000, 1)] {
        table.add_candidate(now + ms(after_ms), &peers[0]);
        assert_eq!(outputs(&mut table).len(), pings, "{after_ms} ms");
    }
}

#[test]
fn ping_after_failure_blocks_further_pings_for_a_minute_even_if_other_peers_fail() {
    let (now, peers) = (begin(), far(3));
    let mut table = table(now, Config { fresh: Duration::ZERO, ..small(1) });
    table.on_alive(now, &peers[0]);
    table.on_failure(now, &peers[0]);
    table.on_failure(now, &peers[2]);
    assert_eq!(outputs(&mut table), [ping(&peers[0])]);
    for (after_ms, pings) in [(59_999, 0), (60_000, 1)] {
        table.on_alive(now + ms(after_ms), &peers[1]);
        assert_eq!(outputs(&mut table).len(), pings, "{after_ms} ms");
    }
}

#[test]
fn entry_takes_new_address_unless_that_network_is_at_its_limit() {
    let (now, peers) = (begin(), far(3));
    let mut table = table(now, small(3));
    let crowd = [0, 1, 2].map(|at| moved(&peers[at], "192.0.2.1"));
    enter(&mut table, now, &peers);
    enter(&mut table, now, &crowd);
    assert_eq!(table.entries().collect::<Vec<_>>(), [&crowd[0], &crowd[1], &peers[2]]);
}

#[test]
fn replacement_cache_keeps_most_recent_peers_that_have_not_failed() {
    let (now, peers) = (begin(), far(9));
    for (cache_len, successor) in [(0, None), (1, None), (2, Some(&peers[3]))] {
        let mut table = table(now, Config { cache_len, ..small(1) });
        enter(&mut table, now, &peers[..5]);
        assert_eq!(table.stats().cached, cache_len);
        table.on_failure(now, &peers[4]);
        table.forget(&peers[0]);
        assert_eq!(table.entries().next(), successor);
    }
}

#[test]
fn newcomer_that_displaces_questionable_entry_counts_as_replacement() {
    let (now, peers) = (begin(), far(2));
    let mut table = table(now, Config { failures_max: 1, ..small(1) });
    table.on_alive(now, &peers[0]);
    table.on_failure(now, &peers[0]);
    assert_eq!(table.on_alive(now, &peers[1]), PeerInsertResult::Entered);
    assert_eq!(table.stats().replaced, 1);
}

#[test]
fn seeds_are_three_times_k_closest_entries_with_k_reliable_ones_first() {
    let (now, mut peers) = (begin(), peers(16));
    for key in [own(), peers[0].key(), peers[1].key()] {
        let mut table = table(now, Config { failures_max: 1, ..small(20) });
        enter(&mut table, now, &peers);
        peers.sort_by_key(|peer| key.distance(&peer.key()));
        table.on_failure(now, &peers[0]);
        assert_eq!(table.seeds(key, 2), [1, 2, 0, 3, 4, 5].map(|at| peers[at].clone()));
    }
}

#[test]
fn lookup_of_own_key_postpones_refresh_of_neighbourhood() {
    let now = begin();
    let mut table = table(now, small(1));
    enter(&mut table, now, &far(1));
    assert_eq!(table.poll_timeout(), Some((now + 10 * MINUTE, "refresh")));
    table.on_lookup_started(now + 5 * MINUTE, own());
    let wait = table.poll_timeout().unwrap().0 - now;
    assert!((14 * MINUTE..=16 * MINUTE).contains(&wait), "{wait:?}");
}

#[test]
fn refresh_is_dropped_while_outputs_are_not_taken() {
    let (now, peers) = (begin(), peers(70));
    let mut table = table(now, Config::default());
    table.on_alive(now, &peers[0]);
    peers.iter().for_each(|peer| table.add_candidate(now, peer));
    table.handle_timeout(now + HOUR);
    assert_eq!(outputs(&mut table).len(), OUTPUTS_MAX);
}

#[test]
fn local_ipv6_addresses_count_under_no_network() {
    let is_limited = |ip| Limits::default().prefix(&moved(&peer(1, 1), ip)).is_some();
    assert_eq!(
        ["::1", "fd00::1", "fe80::1", "2001:db8::1"].map(is_limited),
        [false, false, false, true]
    );
}

#[test]
fn memory_grows_with_entries_cached_peers_and_outputs() {
    let now = begin();
    let (far, near): (Vec<_>, Vec<_>) = peers(60).into_iter().partition(|peer| bucket(peer) == 0);
    let mut table = table(now, small(8));
    let mut before = table.memory();
    assert_eq!(before, size_of::<KBuckets>());
    // Lists may reserve more than they use.
    let mut assert_growth = |table: &KBuckets, used: usize| {
        let grown = table.memory() - before;
        assert!((used..=4 * used).contains(&grown), "{grown} bytes for {used}");
        before += grown;
    };
    enter(&mut table, now, &far[..8]);
    assert_growth(&table, size_of::<KBucketState>() + 8 * size_of::<RoutingEntry>());
    enter(&mut table, now, &far[8..16]);
    assert_growth(&table, 8 * size_of::<RoutingEntry>());
    near[..8].iter().for_each(|peer| table.add_candidate(now, peer));
    assert_growth(&table, 8 * size_of::<Output>());
}
