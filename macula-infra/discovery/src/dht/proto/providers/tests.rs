//! The store of providers.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_core::random::SeededRng;

use super::{Bound, Config, EntryOrigin, ProvideOutcome, Providers, TTL};
use crate::dht::proto::time::ClockReading;
use crate::dht::provider::tests::provider;
use crate::dht::provider::{DhtProviderRecord, SignedProviderEnvelope, VerifiedProviderEntry};
use crate::dht::record::tests::{NOW, begin, keypair, later, own, rules};

const SECOND: Duration = Duration::from_secs(1);

fn store(config: Config) -> Providers {
    Providers::new(own(), config, SeededRng::from_seed(1))
}

fn verified_at(seed: u8, at: ClockReading, provider: &DhtProviderRecord) -> VerifiedProviderEntry {
    provider.sign(&keypair(seed)).unwrap().verify(at.since_epoch, None, &rules()).unwrap()
}

fn put(store: &mut Providers, seed: u8, name: &str) -> ProvideOutcome {
    let at = begin();
    store.put(at, &verified_at(seed, at, &provider(seed, name)))
}

/// Returns the outcome for a provider that `by` hands over, and that is no member of the mesh.
fn relay(store: &mut Providers, by: u8, seed: u8, name: &str) -> ProvideOutcome {
    let at = begin();
    let origin = EntryOrigin { relayed_by: Some(keypair(by).node_id()), is_member: false };
    store.put_from(at, &verified_at(seed, at, &provider(seed, name)), origin)
}

/// Returns the same provider, reissued.
fn reissued(provider: &DhtProviderRecord, wait: Duration) -> DhtProviderRecord {
    DhtProviderRecord { issued_at: NOW + wait, expires_at: NOW + wait + TTL, ..provider.clone() }
}

#[test]
fn provider_expires_after_ttl_unless_reissued() {
    let (mut store, at) = (store(Config::default()), begin());
    let first = provider(1, "name");
    let key = first.key();
    assert_eq!(store.put(at, &verified_at(1, at, &first)), ProvideOutcome::Stored);
    assert_eq!(store.put(at, &verified_at(1, at, &first)), ProvideOutcome::Same);
    let half = later(at, TTL / 2);
    let again = verified_at(1, half, &reissued(&first, TTL / 2));
    assert_eq!(store.put(half, &again), ProvideOutcome::Stored);
    let older = verified_at(1, half, &first);
    let stored = NOW + TTL / 2;
    assert_eq!(store.put(half, &older), ProvideOutcome::Older { stored });
    let twin = DhtProviderRecord { metadata: "other".into(), ..reissued(&first, TTL / 2) };
    let twin = verified_at(1, half, &twin);
    assert_eq!(store.put(half, &twin), ProvideOutcome::Older { stored });
    let end = later(at, TTL);
    store.handle_timeout(end.now);
    assert_eq!(store.find(end.now, &key, 5), [again.signed().clone()]);
    let end = later(half, TTL);
    assert_eq!(store.count(end.now, &key), 0, "before the deadline was seen to");
    assert_eq!(store.poll_timeout(), Some((end.now, "expire")));
    store.handle_timeout(end.now);
    assert_eq!((store.len(), store.bytes(), store.poll_timeout()), (0, 0, None));
    assert_eq!(store.put(end, &again), ProvideOutcome::Expired);
}

#[test]
fn withdrawn_provider_is_not_restored_by_older_record() {
    let (mut store, at) = (store(Config::default()), begin());
    let first = provider(1, "name");
    let shown = verified_at(1, at, &first);
    assert_eq!(store.put(at, &shown), ProvideOutcome::Stored);
    let at = later(at, SECOND);
    let gone = verified_at(1, at, &first.withdrawal(at.since_epoch));
    assert_eq!(store.put(at, &gone), ProvideOutcome::Withdrawn);
    assert_eq!(store.put(at, &gone), ProvideOutcome::Same);
    assert_eq!((store.count(at.now, &first.key()), store.len()), (0, 1));
    assert_eq!(store.put(at, &shown), ProvideOutcome::Older { stored: at.since_epoch });
    let back = verified_at(1, at, &reissued(&first, 2 * SECOND));
    assert_eq!(store.put(at, &back), ProvideOutcome::Stored);
    assert_eq!(store.count(at.now, &first.key()), 1);
}

#[test]
fn withdrawal_outlasts_expired_provider_whose_timer_is_pending() {
    let (mut store, at) = (store(Config::default()), begin());
    let first = provider(1, "name");
    assert_eq!(store.put(at, &verified_at(1, at, &first)), ProvideOutcome::Stored);
    let end = later(at, TTL);
    let gone = verified_at(1, end, &first.withdrawal(end.since_epoch));
    assert_eq!(store.put(end, &gone), ProvideOutcome::Withdrawn);
    store.handle_timeout(end.now);
    assert_eq!(store.len(), 1, "the withdrawal ended with the expired provider");
}

#[test]
fn withdrawal_blocks_older_provider_that_arrives_later() {
    let (mut store, at) = (store(Config::default()), begin());
    let first = provider(1, "name");
    let gone = verified_at(1, at, &first.withdrawal(NOW + SECOND));
    assert_eq!(store.put(at, &gone), ProvideOutcome::Withdrawn);
    let shown = verified_at(1, at, &first);
    assert_eq!(store.put(at, &shown), ProvideOutcome::Older { stored: NOW + SECOND });
}

#[test]
fn provider_store_limits_entries_per_key_per_node_and_in_total() {
    use ProvideOutcome::{Full, Stored};
    let mut crowded = store(Config { key_count_max: 2, ..Config::default() });
    let outcomes = [1, 2, 3].map(|seed| put(&mut crowded, seed, "name"));
    assert_eq!(outcomes, [Stored, Stored, Full(Bound::Key)]);
    assert_eq!(put(&mut crowded, 3, "other"), Stored);
    let mut greedy = store(Config { node_count_max: 1, ..Config::default() });
    assert_eq!(put(&mut greedy, 1, "a"), Stored);
    assert_eq!(put(&mut greedy, 1, "b"), Full(Bound::Author));
    assert_eq!(put(&mut greedy, 2, "b"), Stored);
}

#[test]
fn full_provider_store_keeps_closest_keys() {
    let (mut store, at) = (store(Config { count_max: 4, ..Config::default() }), begin());
    let names: Vec<String> = (0..24).map(|n: u8| n.to_string()).collect();
    for name in &names {
        assert_ne!(put(&mut store, 1, name), ProvideOutcome::Same);
        assert!(store.len() <= 4);
    }
    let near = |name: &String| own().common_prefix(&provider(1, name).key());
    let kept: Vec<usize> = names
        .iter()
        .filter(|name| store.count(at.now, &provider(1, name).key()) > 0)
        .map(near)
        .collect();
    let mut all: Vec<usize> = names.iter().map(near).collect();
    all.sort_unstable();
    assert_eq!(kept.len(), 4);
    assert!(kept.iter().all(|prefix| *prefix >= all[20]), "{kept:?} of {all:?}");
    let refused = names.iter().find(|name| near(name) == 0).unwrap();
    assert_eq!(put(&mut store, 2, refused), ProvideOutcome::Full(Bound::All));
    assert_eq!(relay(&mut store, 9, 2, refused), ProvideOutcome::Full(Bound::All));
    let stored = names.iter().flat_map(|name| store.entries(at.now, &provider(1, name).key()));
    let len =
        |signed: &SignedProviderEnvelope| signed.verify(NOW, None, &rules()).unwrap().stored_len();
    assert_eq!(store.bytes(), stored.map(len).sum::<usize>());
}

#[test]
fn provider_query_returns_random_sample_without_duplicates() {
    let (mut store, at) = (store(Config::default()), begin());
    for seed in 1..=10 {
        assert_eq!(put(&mut store, seed, "name"), ProvideOutcome::Stored);
        assert_eq!(put(&mut store, seed, "other"), ProvideOutcome::Stored);
    }
    let key = provider(1, "name").key();
    let mut seen = [0_u32; 10];
    for _ in 0..200 {
        let found = store.find(at.now, &key, 3);
        let nodes: BTreeSet<_> = found.iter().map(SignedProviderEnvelope::author).collect();
        assert_eq!((found.len(), nodes.len()), (3, 3));
        for seed in 1..=10_u8 {
            seen[usize::from(seed) - 1] += u32::from(nodes.contains(&keypair(seed).node_id()));
        }
    }
    assert!(seen.iter().all(|n| (30..=90).contains(n)), "{seen:?}");
    assert_eq!(store.find(at.now, &key, 100).len(), 10);
    assert_eq!(store.count(at.now, &provider(1, "nobody").key()), 0);
}

#[test]
fn invented_providers_neither_fill_a_key_nor_displace_members() {
    let (mut store, at) = (store(Config { key_count_max: 8, ..Config::default() }), begin());
    let invented = 101..=108;
    for seed in invented.clone() {
        assert_eq!(relay(&mut store, 9, seed, "name"), ProvideOutcome::Stored);
    }
    assert_eq!(relay(&mut store, 9, 109, "name"), ProvideOutcome::Full(Bound::Key));
    for seed in 1..=8 {
        assert_eq!(put(&mut store, seed, "name"), ProvideOutcome::Stored);
    }
    assert_eq!(relay(&mut store, 9, 101, "name"), ProvideOutcome::Full(Bound::Key));
    assert_eq!(put(&mut store, 10, "name"), ProvideOutcome::Full(Bound::Key));
    let key = provider(1, "name").key();
    let found = store.find(at.now, &key, 20);
    let authors: BTreeSet<_> = found.iter().map(SignedProviderEnvelope::author).collect();
    assert_eq!(authors, (1..=8).map(|seed| keypair(seed).node_id()).collect());
}

#[test]
fn provider_query_returns_members_before_others() {
    let (mut store, at) = (store(Config::default()), begin());
    for seed in 101..=140 {
        assert_eq!(relay(&mut store, 9, seed, "name"), ProvideOutcome::Stored);
    }
    assert_eq!(put(&mut store, 1, "name"), ProvideOutcome::Stored);
    let joined = keypair(120).node_id();
    store.set_member(at.now, joined, true);
    let found = store.find(at.now, &provider(1, "name").key(), 16);
    let first: BTreeSet<_> = found.iter().take(2).map(SignedProviderEnvelope::author).collect();
    assert_eq!((found.len(), first), (16, BTreeSet::from([joined, keypair(1).node_id()])));
}

/// Stores the withdrawal of a provider.
fn withdraw(store: &mut Providers, seed: u8, name: &str) -> ProvideOutcome {
    let at = begin();
    store.put(at, &verified_at(seed, at, &provider(seed, name).withdrawal(NOW)))
}

#[test]
fn withdrawals_keep_no_provider_out_at_any_limit() {
    let usual = Config::default();
    let limits = [
        Config { node_count_max: 4, ..usual },
        Config { key_count_max: 4, ..usual },
        Config { count_max: 4, ..usual },
    ];
    for config in limits {
        let mut store = store(config);
        assert_eq!(put(&mut store, 1, "name"), ProvideOutcome::Stored);
        for number in 2..40 {
            let (seed, name) = if config.key_count_max == 4 {
                (number, "name".to_owned())
            } else {
                (1, number.to_string())
            };
            assert_eq!(put(&mut store, seed, &name), ProvideOutcome::Stored, "{config:?}");
            assert_eq!(withdraw(&mut store, seed, &name), ProvideOutcome::Withdrawn);
        }
        assert_eq!(store.count(begin().now, &provider(1, "name").key()), 1, "{config:?}");
        assert_eq!((store.len(), store.crowded_out()), (4, 0), "{config:?}");
    }
}

#[test]
fn withdrawal_ends_with_issue_that_it_withdraws() {
    let mut store = store(Config::default());
    assert_eq!(put(&mut store, 1, "name"), ProvideOutcome::Stored);
    assert_eq!(withdraw(&mut store, 1, "name"), ProvideOutcome::Withdrawn);
    store.handle_timeout(later(begin(), TTL + SECOND).now);
    assert_eq!((store.len(), store.bytes(), store.withdrawals.len()), (0, 0, 0));
}

#[test]
fn provider_store_counts_refusals_at_its_limits() {
    let mut store = store(Config { node_count_max: 1, ..Config::default() });
    assert_eq!(put(&mut store, 1, "a"), ProvideOutcome::Stored);
    assert_eq!(put(&mut store, 1, "b"), ProvideOutcome::Full(Bound::Author));
    assert_eq!(store.crowded_out(), 1);
}

#[test]
fn only_provider_of_departed_member_ends_after_five_minutes() {
    let hour = 3_600 * SECOND;
    for (is_member, is_withdrawn, kept) in
        [(false, false, 300 * SECOND), (true, false, hour), (false, true, hour)]
    {
        let (mut store, at) = (store(Config::default()), begin());
        let issue = DhtProviderRecord { expires_at: NOW + hour, ..provider(1, "name") };
        assert_eq!(store.put(at, &verified_at(1, at, &issue)), ProvideOutcome::Stored);
        if is_withdrawn {
            assert_eq!(withdraw(&mut store, 1, "name"), ProvideOutcome::Withdrawn);
        }
        store.set_member(at.now, issue.node(), is_member);
        assert_eq!(store.poll_timeout(), Some((at.now + kept, "expire")));
    }
}

#[test]
fn provider_of_departed_member_gives_way_under_a_full_key() {
    let mut store = store(Config { key_count_max: 1, ..Config::default() });
    assert_eq!(put(&mut store, 1, "name"), ProvideOutcome::Stored);
    store.set_member(begin().now, keypair(1).node_id(), false);
    assert_eq!(put(&mut store, 2, "name"), ProvideOutcome::Stored);
}

#[test]
fn provider_is_available_for_handoff_until_it_expires() {
    let (mut store, at, issue) = (store(Config::default()), begin(), provider(1, "name"));
    assert_eq!(store.put(at, &verified_at(1, at, &issue)), ProvideOutcome::Stored);
    let is_there = |after: Duration| store.get(at.now + after, issue.key(), issue.node()).is_some();
    assert_eq!([TTL - SECOND, TTL].map(is_there), [true, false]);
}
