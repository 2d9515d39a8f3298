//! Tests of the cache: lifetime of results, their removal, and the number of lookups.

use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Keypair, NodeId};
use macula_core::network::{AnnouncedProvider, NameStoreError};

use super::{
    FOLLOW_AFTER, FOLLOW_RATE, Freshness, NAMES_MAX, NODES_MAX, REFRESH_AFTER, ResolverCache,
    SLOW_AFTER, TTL,
};
use crate::names::LocateError;

const ANY: Freshness = Freshness::Within(TTL);

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn id(number: u8) -> NodeId {
    Keypair::from_seed([number; 32]).node_id()
}

fn node(number: u8) -> AnnouncedProvider {
    AnnouncedProvider { node: id(number), metadata: Bytes::new() }
}

/// Returns the nodes that a caller gets, and whether a lookup began. The lookup ends at once with `truth`.
fn ask(
    cache: &mut ResolverCache,
    now: Instant,
    name: &str,
    truth: &[AnnouncedProvider],
) -> (Vec<AnnouncedProvider>, bool) {
    let cached = cache.get(now, name, ANY);
    if let Some(lookup) = &cached.start {
        cache.finish(lookup, truth.to_vec(), None);
    }
    let found = cached.wait.map_or(cached.known, |wait| wait.result.borrow().clone().unwrap());
    (found.nodes.to_vec(), cached.start.is_some())
}

fn cache() -> (ResolverCache, Instant) {
    let now = TokioClock.now();
    (ResolverCache::new(now), now)
}

#[test]
fn resolver_cache_returns_nodes_until_ttl() {
    let (mut cache, now) = cache();
    let (one, two) = (vec![node(1)], vec![node(2)]);
    assert_eq!(ask(&mut cache, now, "a", &one), (one.clone(), true));
    assert_eq!(ask(&mut cache, now, "a", &two), (one, false));
    assert_eq!(ask(&mut cache, now, "b", &two), (two.clone(), true), "names are apart");
    assert_eq!(ask(&mut cache, now + TTL, "a", &two), (two, true));
    assert_eq!(cache.names.len(), 1, "an unused name is still cached");
}

#[test]
fn resolver_cache_forgets_node_for_one_name_or_for_all() {
    let (mut cache, now) = cache();
    let both = vec![node(1), node(2)];
    ask(&mut cache, now, "a", &both);
    ask(&mut cache, now, "b", &both);
    cache.forget("a", id(1));
    cache.forget("a", id(9));
    assert_eq!(ask(&mut cache, now, "a", &both).0, [node(2)]);
    assert_eq!(ask(&mut cache, now, "b", &both).0, both);
    cache.gone(id(2));
    assert_eq!(ask(&mut cache, now, "a", &both).0, []);
    assert_eq!(ask(&mut cache, now, "b", &both).0, [node(1)]);
}

#[test]
fn callers_share_a_lookup_unless_it_began_before_their_call() {
    let (mut cache, now) = cache();
    let first = cache.get(now, "a", Freshness::Since(now)).start.unwrap();
    let joined = cache.get(now + ms(1), "a", Freshness::Since(now));
    let later = cache.get(now + ms(1), "a", Freshness::Since(now + ms(1)));
    assert!(joined.start.is_none());
    // The newer lookup ends first, and the older one does not replace its result.
    cache.finish(&later.start.unwrap(), vec![node(2)], None);
    cache.finish(&first, vec![node(1)], None);
    for result in [joined.wait.unwrap().result, later.wait.unwrap().result] {
        assert_eq!(*result.borrow().clone().unwrap().nodes, [node(2)]);
    }
}

#[test]
fn resolver_cache_limits_number_of_names() {
    let (mut cache, now) = cache();
    for number in 0..NAMES_MAX + 100 {
        let later = now + ms(u64::try_from(number).unwrap());
        ask(&mut cache, later, &number.to_string(), &[]);
    }
    assert_eq!(cache.names.len(), NAMES_MAX);
    assert!(cache.names.contains_key("4195") && !cache.names.contains_key("0"));
}

#[test]
fn resolver_cache_refreshes_used_name_without_delaying_callers() {
    for (name, every) in [("actor", REFRESH_AFTER), ("!procedure", FOLLOW_AFTER)] {
        let (mut cache, mut now) = cache();
        ask(&mut cache, now, name, &[node(0)]);
        for number in 0..10 {
            let (old, new) = (vec![node(number)], vec![node(number + 1)]);
            assert_eq!(ask(&mut cache, now + every - ms(1), name, &new), (old.clone(), false));
            now += every;
            assert_eq!(ask(&mut cache, now, name, &new), (old, true));
            assert_eq!(ask(&mut cache, now, name, &new), (new, false));
        }
    }
}

#[test]
fn refreshes_of_many_procedures_stay_within_their_rate() {
    let (mut cache, start) = cache();
    let (names, truth): (Vec<_>, _) = ((0..1_000).map(|n| format!("!{n}")).collect(), [node(1)]);
    let mut lookups_at =
        |at| names.iter().filter(|name| ask(&mut cache, at, name, &truth).1).count();
    assert_eq!(lookups_at(start), 1_000);
    let lookups: usize = (1..=100).map(|step| lookups_at(start + ms(100 * step))).sum();
    let max = usize::try_from(FOLLOW_RATE.per_s * 10).unwrap();
    assert!((max - 5..=max).contains(&lookups), "{lookups} lookups in ten seconds");
}

#[test]
fn calls_of_missing_name_cause_fewer_than_three_lookups_a_second() {
    let (mut cache, start) = cache();
    let mut lookups = 0;
    for now in (0..10_000).map(|step| start + ms(step)) {
        if let Some(lookup) = cache.get(now, "!a", Freshness::Since(now)).start {
            cache.finish(&lookup, Vec::new(), None);
            lookups += 1;
        }
    }
    assert!((20..30).contains(&lookups), "{lookups} lookups in ten seconds");
}

#[test]
fn slow_or_failed_lookup_leaves_known_nodes_to_callers() {
    let (mut cache, start) = cache();
    ask(&mut cache, start, "!a", &[node(1)]);
    let (recent, now) = (Freshness::Within(ms(1_500)), start + ms(5_000));
    let first = cache.get(now, "!a", recent);
    let second = cache.get(now + ms(2_000), "!a", recent);
    assert_eq!(second.wait.unwrap().until, Some(now + SLOW_AFTER), "a later caller waits again");
    cache.finish(
        &first.start.unwrap(),
        Vec::new(),
        Some(NameStoreError::Unavailable("busy".into())),
    );
    let found = cache.get(now + ms(2_000), "!a", ANY).known;
    assert_eq!(*found.nodes, [node(1)]);
    assert!(matches!(found.lookup_error, Some(LocateError::Directory(_))), "{found:?}");
}

#[test]
fn partial_lookup_keeps_known_nodes_and_says_that_it_is_incomplete() {
    let (mut cache, now) = cache();
    ask(&mut cache, now, "a", &[node(1), node(2)]);
    let later = now + ms(2_000);
    let lookup = cache.get(later, "a", Freshness::Since(later)).start.unwrap();
    let failure = NameStoreError::Unavailable("timeout".into());
    cache.finish(&lookup, vec![node(3), node(2)], Some(failure.clone()));
    let found = cache.get(later, "a", ANY).known;
    assert_eq!(*found.nodes, [node(3), node(2), node(1)]);
    assert_eq!(found.lookup_error, Some(failure.into()));
}

#[test]
fn list_of_too_many_providers_says_that_it_is_incomplete() {
    let (mut cache, now) = cache();
    let many: Vec<_> = (0..).take(NODES_MAX + 1).map(node).collect();
    assert_eq!(ask(&mut cache, now, "!all", &many[..NODES_MAX]).0.len(), NODES_MAX);
    assert_eq!(cache.get(now, "!all", ANY).known.lookup_error, None);
    assert_eq!(ask(&mut cache, now, "!more", &many).0.len(), NODES_MAX);
    let lookup_error = cache.get(now, "!more", ANY).known.lookup_error;
    assert_eq!(lookup_error, Some(LocateError::TooMany("more".to_owned())));
}

#[test]
fn resolver_cache_expires_nodes_that_later_lookups_do_not_find() {
    let (mut cache, now) = cache();
    ask(&mut cache, now, "a", &[node(1)]);
    assert_eq!(ask(&mut cache, now + REFRESH_AFTER, "a", &[]), (vec![node(1)], true));
    assert_eq!(ask(&mut cache, now + TTL - ms(1), "a", &[]).0, [node(1)]);
    assert_eq!(ask(&mut cache, now + TTL, "a", &[]).0, []);
}

#[test]
fn resolver_cache_forgets_node_only_for_named_entry() {
    let (mut cache, now) = cache();
    let nodes = vec![node(1)];
    ask(&mut cache, now, "a", &nodes);

    cache.forget("b", id(1));

    assert_eq!(cache.names.len(), 1);
    assert_eq!(ask(&mut cache, now, "a", &[]), (nodes, false));
}
