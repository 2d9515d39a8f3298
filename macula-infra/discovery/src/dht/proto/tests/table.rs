//! Tests of the routing table: entry, replacement, responses, pings and refreshes.

mod admission;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use macula_core::random::SeededRng;
use proptest::prelude::*;

use super::super::diversity::{Limits, NetworkPrefix};
use super::super::peer::KeyedContact;
use super::super::table::{Config, KBuckets, OUTPUTS_MAX, Output, PeerInsertResult};
use super::{begin, peer, peers};
use crate::dht::key::{BITS, KademliaId};
use crate::dht::proto::bug::DhtDefect;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

/// The key of a table that has some peers in its farthest bucket.
fn own() -> KademliaId {
    KademliaId::from_bytes([0; 32])
}

fn table(now: Instant, config: Config) -> KBuckets {
    KBuckets::new(now, own(), config, SeededRng::from_seed(1))
}

fn small(k: usize) -> Config {
    Config { k, ..Config::default() }
}

fn enter(table: &mut KBuckets, now: Instant, peers: &[KeyedContact]) {
    for peer in peers {
        table.on_alive(now, peer);
    }
}

fn outputs(table: &mut KBuckets) -> Vec<Output> {
    std::iter::from_fn(|| table.poll_output()).collect()
}

/// Peers of the farthest bucket, each in a network of its own.
fn far(count: u32) -> Vec<KeyedContact> {
    let far = peers(count * 3).into_iter().filter(|peer| bucket(peer) == 0);
    far.take(usize::try_from(count).unwrap()).collect()
}

fn bucket(peer: &KeyedContact) -> usize {
    own().common_prefix(&peer.key())
}

fn ping(peer: &KeyedContact) -> Output {
    Output::Ping { peer: peer.clone() }
}

#[test]
fn full_bucket_pings_oldest_entry_before_replacement() {
    let (now, peers) = (begin(), far(3));
    let mut table = table(now, small(2));
    assert_eq!(table.on_alive(now, &peers[0]), PeerInsertResult::Entered);
    assert_eq!(table.on_alive(now, &peers[1]), PeerInsertResult::Entered);
    let later = now + MINUTE;
    assert_eq!(table.on_alive(later, &peers[2]), PeerInsertResult::Cached);
    assert_eq!(outputs(&mut table), [ping(&peers[0])]);
    // The entry responds and stays; the newcomer continues to wait.
    assert_eq!(table.on_alive(later, &peers[0]), PeerInsertResult::Known);
    assert!(!table.contains(&peers[2]));
    // Now the other entry is the oldest. Its first ping fails, and so does the second, which
    // removes it.
    assert_eq!(table.on_alive(later, &peers[2]), PeerInsertResult::Cached);
    assert_eq!(outputs(&mut table), [ping(&peers[1])]);
    table.on_failure(later, &peers[1]);
    assert!(table.contains(&peers[1]));
    assert_eq!(outputs(&mut table), [ping(&peers[1])]);
    table.on_failure(later, &peers[1]);
    assert!(!table.contains(&peers[1]) && table.contains(&peers[2]));
    assert_eq!(table.stats().replaced, 1);
}

#[test]
fn recently_seen_entry_is_not_pinged() {
    let (now, peers) = (begin(), far(3));
    let mut table = table(now, small(2));
    enter(&mut table, now, &peers);
    assert_eq!(outputs(&mut table), []);
}

#[test]
fn bucket_has_one_pending_ping_at_a_time() {
    let (now, peers) = (begin(), far(9));
    let mut table = table(now, small(2));
    enter(&mut table, now, &peers[..2]);
    enter(&mut table, now + MINUTE, &peers[2..]);
    assert_eq!(outputs(&mut table), [ping(&peers[0])]);
    // A ping without a response expires.
    table.on_alive(now + 3 * MINUTE, &peers[8]);
    assert_eq!(outputs(&mut table), [ping(&peers[0])]);
}

#[test]
fn failed_entry_without_replacement_stays_but_is_not_returned() {
    let (now, peers) = (begin(), far(3));
    let mut table = table(now, small(2));
    table.on_alive(now, &peers[0]);
    table.on_failure(now, &peers[0]);
    assert_eq!(table.closest(own(), 20), [peers[0].clone()]);
    assert_eq!(outputs(&mut table), [ping(&peers[0])]);
    table.on_failure(now, &peers[0]);
    assert_eq!(table.closest(own(), 20), []);
    assert_eq!(table.closest_known(own(), 20), [peers[0].clone()]);
    assert_eq!(table.stats().questionable, 1);
    // The next newcomers replace it without a ping.
    assert_eq!(table.on_alive(now, &peers[1]), PeerInsertResult::Entered);
    assert_eq!(table.on_alive(now, &peers[2]), PeerInsertResult::Entered);
    assert!(!table.contains(&peers[0]));
    assert_eq!(outputs(&mut table), []);
}

#[test]
fn recovered_entry_has_no_failures() {
    let (now, peers) = (begin(), far(1));
    let mut table = table(now, small(2));
    table.on_alive(now, &peers[0]);
    table.on_failure(now, &peers[0]);
    table.on_failure(now, &peers[0]);
    table.on_alive(now, &peers[0]);
    table.on_failure(now, &peers[0]);
    assert_eq!(table.stats().questionable, 0);
}

#[test]
fn reported_peer_is_pinged_once_before_entry() {
    let (now, peers) = (begin(), peers(200));
    let mut table = table(now, Config { candidates_max: 3, ..Config::default() });
    table.add_candidate(now, &peers[0]);
    table.add_candidate(now, &peers[0]);
    assert_eq!(outputs(&mut table), [ping(&peers[0])]);
    assert!(!table.contains(&peers[0]));
    // Many peers reported by a malicious node: three pings at a time, and no peer again within a
    // minute.
    peers.iter().for_each(|peer| table.add_candidate(now, peer));
    assert_eq!(outputs(&mut table).len(), 2);
    table.add_candidate(now + 2 * MINUTE, &peers[0]);
    assert_eq!(outputs(&mut table).len(), 1);
    table.on_alive(now, &peers[0]);
    assert!(table.contains(&peers[0]));
}

#[test]
fn routing_table_limits_pending_outputs() {
    let (now, peers) = (begin(), peers(200));
    let mut table = table(now, Config { candidates_max: 1_000, ..Config::default() });
    peers.iter().for_each(|peer| table.add_candidate(now, peer));
    assert_eq!(outputs(&mut table).len(), OUTPUTS_MAX);
}

#[test]
fn network_prefix_gets_two_entries_per_bucket_and_ten_per_table() {
    let now = begin();
    let mut table = table(now, Config::default());
    let net = 0x0808_0800;
    let results: Vec<(usize, PeerInsertResult)> = (0..200)
        .map(|number| peer(number, net | number))
        .map(|peer| (bucket(&peer), table.on_alive(now, &peer)))
        .collect();
    let entered = |index: usize| {
        results.iter().filter(|result| **result == (index, PeerInsertResult::Entered)).count()
    };
    assert_eq!((entered(0), entered(1)), (2, 2));
    assert_eq!(table.stats().entries, (0..BITS).map(entered).sum::<usize>());
    assert_eq!(table.stats().entries, 10);
    assert_eq!(table.stats().crowded, 190);
    assert_eq!(table.stats().cached, 0);
    // A loopback or private network has no share.
    let lan = |number| {
        table.on_alive(now, &peer(number, 0x7f00_0000 | number)) == PeerInsertResult::Entered
    };
    assert!((300..310).all(lan));
}

#[test]
fn private_host_with_many_nodes_does_not_keep_other_hosts_out_of_a_bucket() {
    let now = begin();
    let mut table = table(now, small(8));
    let host = |host: u32, first: u32| {
        let nodes = (first..first + 100).map(move |number| peer(number, 0x0a00_0000 | host));
        nodes.filter(|peer| bucket(peer) == 0)
    };
    let crowd: Vec<KeyedContact> = host(1, 1_000).take(20).collect();
    enter(&mut table, now, &crowd);
    for (number, first) in [(2, 2_000), (3, 3_000), (4, 4_000)] {
        let nodes: Vec<KeyedContact> = host(number, first).take(5).collect();
        enter(&mut table, now, &nodes);
        let entered = nodes.iter().filter(|node| table.contains(node)).count();
        assert_eq!(entered, 2, "host {number}");
    }
    let left = crowd.iter().filter(|node| table.contains(node)).count();
    assert_eq!((left, table.stats().entries), (2, 8));
    // Without a host that has more than its share, those who were there first stay.
    let late: Vec<KeyedContact> = host(5, 5_000).take(5).collect();
    enter(&mut table, now, &late);
    assert!(!late.iter().any(|node| table.contains(node)));
}

#[test]
fn replacement_cache_limits_entries_per_network_prefix() {
    let now = begin();
    let mut table = table(now, small(2));
    let far = far(6);
    enter(&mut table, now, &far[..2]);
    let crowd = (1_000..1_040).map(|number| peer(number, 0x0909_0900 | (number - 999)));
    let crowd: Vec<KeyedContact> = crowd.filter(|peer| bucket(peer) == 0).collect();
    assert!(crowd.len() > 8);
    let cached =
        crowd.iter().filter(|peer| table.on_alive(now, peer) == PeerInsertResult::Cached).count();
    assert_eq!((cached, table.stats().cached), (2, 2));
}

#[test]
fn network_prefix_has_24_bits_for_ipv4_and_48_bits_for_ipv6() {
    let of = |ip: &str| NetworkPrefix::of(ip.parse().unwrap());
    assert_eq!(of("1.2.3.4"), of("1.2.3.200"));
    assert_ne!(of("1.2.3.4"), of("1.2.4.4"));
    assert_eq!(of("2001:db8:1:2::1"), of("2001:db8:1:ffff::2"));
    assert_ne!(of("2001:db8:1::1"), of("2001:db8:2::1"));
    let limits = Limits::default();
    let is_limited = |ip: [u8; 4]| limits.prefix(&peer(1, u32::from_be_bytes(ip))).is_some();
    assert!(is_limited([100, 63, 0, 1]) && is_limited([172, 32, 0, 1]));
    assert!(![10, 127].iter().any(|first| is_limited([*first, 0, 0, 1])));
    assert!(!is_limited([100, 64, 0, 1]) && !is_limited([192, 168, 3, 4]));
}

#[test]
fn bucket_is_refreshed_an_hour_after_last_lookup() {
    let now = begin();
    let mut table = table(now, small(1));
    let one = |index: usize| peers(600).into_iter().find(|peer| bucket(peer) == index).unwrap();
    enter(&mut table, now, &[one(0), one(1), one(2)]);
    table.on_lookup_started(now + HOUR / 2, own().with_flipped(1));
    let (mut at, mut refreshed) = (now, Vec::new());
    while at < now + HOUR + 7 * MINUTE {
        at = table.poll_timeout().unwrap().0;
        table.handle_timeout(at);
        let keys = outputs(&mut table).into_iter().map(|output| match output {
            Output::Refresh { key } => own().common_prefix(&key),
            Output::Ping { .. } => panic!("nobody is in doubt"),
        });
        refreshed.extend(keys.map(|bucket| (bucket, (at - now).as_secs() / 60)));
    }
    let mut early: Vec<usize> =
        refreshed.iter().filter(|(_, at)| (54..=66).contains(at)).map(|(b, _)| *b).collect();
    early.sort_unstable();
    // The second one had a lookup meanwhile; the own key is beyond all buckets.
    early.retain(|index| *index != BITS);
    assert_eq!(early, [0, 2], "{refreshed:?}");
    let own = refreshed.iter().filter(|(index, _)| *index == BITS).count();
    assert!((5..=8).contains(&own), "the neighbourhood is looked at every ten minutes: {own}");
}

#[test]
fn refreshes_after_join_run_one_at_a_time() {
    let now = begin();
    let mut table = table(now, small(1));
    enter(&mut table, now, &peers(50));
    table.refresh_all(now);
    let mut at = now;
    for index in 0..4 {
        assert_eq!(table.poll_timeout(), Some((at, "refresh")));
        table.handle_timeout(at);
        let refreshed = outputs(&mut table);
        assert!(
            matches!(refreshed[..], [Output::Refresh { key }] if own().common_prefix(&key) == index)
        );
        table.handle_timeout(at);
        assert_eq!(outputs(&mut table), []);
        at += Duration::from_secs(1);
    }
}

#[test]
fn refresh_pings_questionable_entries_again() {
    let (now, peers) = (begin(), far(2));
    let mut table = table(now, small(2));
    enter(&mut table, now, &peers);
    (0..2).for_each(|_| table.on_failure(now, &peers[1]));
    assert_eq!(outputs(&mut table), [ping(&peers[1])]);
    table.refresh_all(now);
    table.handle_timeout(now);
    assert_eq!(outputs(&mut table)[1..], [ping(&peers[1])]);
}

#[test]
fn routing_table_is_restored_from_saved_state() {
    let now = begin() + HOUR;
    let mut table = table(now, small(2));
    let peers = peers(60);
    for (at, peer) in (0..).zip(&peers) {
        table.on_alive(now + Duration::from_secs(at), peer);
    }
    let later = now + 2 * MINUTE;
    let saved = table.save(later);
    assert!(saved.entries.iter().all(|saved| (60..=120).contains(&saved.seen_ago_s)));
    let mut again = self::table(later, small(2));
    again.restore(later, &saved);
    assert_eq!(again.save(later), saved);
    assert_eq!(again.closest(peers[7].key(), 2), table.closest(peers[7].key(), 2));
    // A single failure now makes an entry questionable.
    again.on_failure(later, &again.closest(own(), 1)[0].clone());
    assert_eq!(again.stats().questionable, 1);
    // The table observes its limits, whatever a file contains.
    let mut tiny = self::table(later, Config { k: 1, ..Config::default() });
    tiny.restore(later, &saved);
    assert_eq!(tiny.stats().entries, tiny.stats().buckets);
}

#[test]
fn restore_reads_as_many_entries_as_a_full_table_has() {
    let now = begin();
    let mut before = table(now, small(3));
    enter(&mut before, now, &peers(3));
    let mut saved = before.save(now);
    let expected = saved.entries[..2].to_vec();
    // The second peer is the last entry of a full table, and the third one is beyond it.
    saved.entries.splice(..1, vec![expected[0].clone(); BITS * 3 - 1]);
    let mut restored = table(now, small(3));
    restored.restore(now, &saved);
    assert_eq!(restored.save(now).entries, expected);
}

#[test]
fn saved_peer_that_cannot_be_dialled_is_not_restored() {
    let (now, peers) = (begin(), peers(2));
    let mut before = table(now, small(2));
    for peer in &peers {
        before.on_alive(now, peer);
    }
    let mut saved = before.save(now);
    saved.entries[0].contact.addresses = vec![([0, 0, 0, 0], 1).into()];
    let mut restored = table(now, small(2));
    restored.restore(now, &saved);
    assert_eq!(restored.save(now).entries, saved.entries[1..]);
}

#[test]
fn forgotten_entry_is_replaced_from_cache() {
    let (now, peers) = (begin(), far(3));
    let mut table = table(now, small(2));
    enter(&mut table, now, &peers);
    table.forget(&peers[0]);
    assert!(!table.contains(&peers[0]) && table.contains(&peers[2]));
}

#[derive(Debug, Clone)]
enum Op {
    Seen(usize),
    Heard(usize),
    Failed(usize),
    Forget(usize),
    Wait(u64),
    LookedUp(usize),
    SaveAndRestore,
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        8 => (0..80_usize).prop_map(Op::Seen),
        2 => (0..80_usize).prop_map(Op::Heard),
        4 => (0..80_usize).prop_map(Op::Failed),
        1 => (0..80_usize).prop_map(Op::Forget),
        3 => (0..5_000_u64).prop_map(Op::Wait),
        1 => (0..80_usize).prop_map(Op::LookedUp),
        1 => Just(Op::SaveAndRestore),
    ]
}

/// Does something random, and holds the table to what it has promised.
fn run(ops: Vec<Op>, k: usize, bug: Option<DhtDefect>) -> Result<(), TestCaseError> {
    // Two of three share a network with others.
    let peers: Vec<KeyedContact> = (0..80)
        .map(|n| peer(n, if n % 3 == 0 { n << 8 } else { 0x0101_0100 | ((n % 7) << 8) } | 1))
        .collect();
    let mut now = begin();
    let own = peers[0].key();
    let config = Config { k, bug, ..Config::default() };
    let mut table = KBuckets::new(now, own, config.clone(), SeededRng::from_seed(3));
    let mut seen: BTreeSet<usize> = BTreeSet::new();
    let mut last_refresh = now;
    for op in ops {
        match op {
            Op::Seen(at) => {
                let result = table.on_alive(now, &peers[at]);
                seen.insert(at);
                prop_assert_eq!(
                    at == 0,
                    result == PeerInsertResult::Refused && peers[at].key() == own
                );
            }
            Op::Heard(at) => table.add_candidate(now, &peers[at]),
            Op::Failed(at) => table.on_failure(now, &peers[at]),
            Op::Forget(at) => table.forget(&peers[at]),
            Op::LookedUp(at) => table.on_lookup_started(now, peers[at].key()),
            Op::Wait(secs) => {
                let until = now + Duration::from_secs(secs);
                while let Some((at, _)) = table.poll_timeout().filter(|(at, _)| *at <= until) {
                    now = now.max(at);
                    table.handle_timeout(now);
                    prop_assert!(table.poll_timeout().unwrap().0 > now, "time stands still");
                    for output in outputs(&mut table) {
                        if let Output::Refresh { key } = output {
                            table.on_lookup_started(now, key);
                            last_refresh = now;
                        }
                    }
                }
                now = until;
                let due = table.stats().entries > 0 && secs > 4_500;
                prop_assert!(!due || now - last_refresh < 2 * HOUR, "nothing was refreshed");
            }
            Op::SaveAndRestore => {
                let saved = table.save(now);
                let before: Vec<KeyedContact> = table.entries().cloned().collect();
                table = KBuckets::new(now, own, config.clone(), SeededRng::from_seed(3));
                table.restore(now, &saved);
                prop_assert_eq!(table.entries().count(), before.len());
            }
        }
        for output in outputs(&mut table) {
            let itself = matches!(output, Output::Ping { peer } if peer.key() == own);
            prop_assert!(!itself, "it questions itself");
        }
        check(&table, &config, own, &peers, &seen)?;
    }
    Ok(())
}

fn check(
    table: &KBuckets,
    config: &Config,
    own: KademliaId,
    peers: &[KeyedContact],
    seen: &BTreeSet<usize>,
) -> Result<(), TestCaseError> {
    let entries: Vec<KeyedContact> = table.entries().cloned().collect();
    let (mut buckets, mut nets) = (BTreeMap::<_, usize>::new(), BTreeMap::<_, usize>::new());
    for entry in &entries {
        let bucket = own.common_prefix(&entry.key());
        *buckets.entry((bucket, None)).or_default() += 1;
        let prefix = config.limits.prefix(entry);
        *buckets.entry((bucket, prefix)).or_default() += usize::from(prefix.is_some());
        *nets.entry(prefix).or_default() += 1;
        prop_assert!(entry.key() != own, "itself");
        let at = peers.iter().position(|peer| peer == entry).unwrap();
        prop_assert!(seen.contains(&at), "hearsay has entered");
    }
    for ((_, prefix), count) in buckets {
        let most = if prefix.is_some() { 2 } else { config.k };
        prop_assert!(count <= most, "{count} in a bucket");
    }
    prop_assert!(nets.iter().all(|(prefix, count)| prefix.is_none() || *count <= 10));
    let ids: BTreeSet<_> = entries.iter().map(KeyedContact::node).collect();
    prop_assert_eq!(ids.len(), entries.len(), "nobody is in it twice");
    for target in peers.iter().step_by(9).map(KeyedContact::key).chain([own]) {
        let mut sorted = entries.clone();
        sorted.sort_by_key(|peer| target.distance(&peer.key()));
        prop_assert_eq!(&table.closest_known(target, 1_000), &sorted, "really the closest");
        sorted.truncate(config.k);
        prop_assert_eq!(&table.closest_known(target, config.k), &sorted, "and as many as asked");
        let good = table.closest(target, 1_000);
        prop_assert!(good.len() <= config.k, "never over k");
        prop_assert!(good.is_sorted_by_key(|peer| target.distance(&peer.key())));
        prop_assert_eq!(&table.closest(target, 1)[..], &good[..good.len().min(1)]);
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn routing_table_invariants_hold_for_random_operations(ops in prop::collection::vec(op(), 1..60), k in 1..6_usize) {
        run(ops, k, None)?;
    }
}

#[test]
fn model_detects_missing_refresh() {
    let ops = vec![Op::Seen(1), Op::Wait(4_600), Op::Wait(4_600)];
    assert!(run(ops.clone(), 5, None).is_ok());
    assert!(run(ops, 5, Some(DhtDefect::NeverRefreshes)).is_err());
}
