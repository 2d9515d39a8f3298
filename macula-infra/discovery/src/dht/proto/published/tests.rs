//! Tests of republication and its end.

use std::time::Duration;

use macula_core::random::SeededRng;

use super::{Config, Output, RepublishKey, Republisher, RepublisherFull};
use crate::dht::proto::providers::{self, ProvideOutcome, Providers, TTL};
use crate::dht::proto::time::ClockReading;
use crate::dht::provider::tests::provider;
use crate::dht::record::tests::{NOW, begin, keypair, record, rules};
use crate::dht::record::{Record, VerifiedRecordEntry};

const HOUR: Duration = Duration::from_secs(3600);
const SKEW_MAX: Duration = Duration::from_secs(300);

fn published() -> Republisher {
    Republisher::new(Config::default(), SKEW_MAX, SeededRng::from_seed(1))
}

fn verified(record: &Record) -> VerifiedRecordEntry {
    record.sign(&keypair(1)).unwrap().verify(NOW, None, &rules()).unwrap()
}

/// The next output, at its time.
fn next(published: &mut Republisher, at: &mut ClockReading) -> Option<Output> {
    loop {
        if let Some(output) = published.poll_output() {
            return Some(output);
        }
        let (due, _) = published.poll_timeout()?;
        at.since_epoch += due - at.now;
        at.now = due;
        published.handle_timeout(*at);
    }
}

#[test]
fn republisher_stores_record_repeatedly_until_expiry() {
    let (mut published, mut at) = (published(), begin());
    let record = verified(&Record { expires_at: NOW + 48 * HOUR, ..record(1, "name", 7) });
    published.record(at, &record).unwrap();
    let mut times = 0;
    while let Some(output) = next(&mut published, &mut at) {
        let expected = Output::Store { key: record.key(), record: record.signed().clone() };
        assert_eq!(output, expected);
        times += 1;
    }
    assert!((3..=4).contains(&times), "{times}");
    assert!(published.is_empty() && at.since_epoch >= NOW + 43 * HOUR);
}

#[test]
fn republisher_reissues_provider_before_expiry_until_withdrawal() {
    let (mut published, mut at) = (published(), begin());
    let own = crate::dht::key::KademliaId::of_node(keypair(9).node_id());
    let mut store = Providers::new(own, providers::Config::default(), SeededRng::from_seed(2));
    let provider = provider(1, "name");
    let key = provider.key();
    published.provide(at, provider, TTL).unwrap();
    for _ in 0..20 {
        let Some(Output::Issue { key, provider }) = next(&mut published, &mut at) else { panic!() };
        store.handle_timeout(at.now);
        let signed = provider.sign(&keypair(1)).unwrap();
        let verified = signed.verify(at.since_epoch, Some(key), &rules()).unwrap();
        assert_eq!(store.put(at, &verified), ProvideOutcome::Stored);
        assert_eq!((store.len(), store.count(at.now, &key)), (1, 1), "it is never away");
    }
    assert!(at.since_epoch > NOW + 8 * TTL && at.since_epoch < NOW + 12 * TTL);
    let withdrawal = published.withdraw(at, key).unwrap();
    let signed = withdrawal.sign(&keypair(1)).unwrap();
    let verified = signed.verify(at.since_epoch, Some(key), &rules()).unwrap();
    assert_eq!(store.put(at, &verified), ProvideOutcome::Withdrawn);
    assert_eq!(store.count(at.now, &key), 0);
    assert_eq!((published.poll_timeout(), published.withdraw(at, key)), (None, None));
}

/// The time of the next issue of a provider.
fn issued(published: &mut Republisher, at: ClockReading) -> Duration {
    published.provide(at, provider(1, "name"), TTL).unwrap();
    let Some(Output::Issue { provider, .. }) = published.poll_output() else { panic!() };
    provider.issued_at
}

#[test]
fn provider_issue_time_resets_after_clock_was_too_far_ahead() {
    let (mut published, mut at) = (published(), begin());
    issued(&mut published, at);
    at.since_epoch -= HOUR;
    assert_eq!(issued(&mut published, at), NOW - HOUR);
}

#[test]
fn provider_issue_time_exceeds_stored_time_within_allowed_skew() {
    let (mut published, mut at) = (published(), begin());
    let (key, second) = (provider(1, "name").key(), Duration::from_secs(1));
    let first = issued(&mut published, at);
    published.on_newer_issue(at, key, first + 60 * second, second);
    assert_eq!(published.poll_timeout(), Some((at.now + second, "republish")));
    (at.now, at.since_epoch) = (at.now + second, at.since_epoch + second);
    published.handle_timeout(at);
    let Some(Output::Issue { provider, .. }) = published.poll_output() else { panic!() };
    let exceeded = first + 60 * second + Duration::from_millis(1);
    assert_eq!(provider.issued_at, exceeded);
    published.on_newer_issue(at, key, at.since_epoch + 300 * second, second);
    published.on_newer_issue(at, key, first, second);
    assert_eq!(issued(&mut published, at), exceeded + Duration::from_millis(1));
}

#[test]
fn provider_issue_time_increases_when_clock_is_set_back() {
    let (mut published, mut at) = (published(), begin());
    published.provide(at, provider(1, "name"), TTL).unwrap();
    let Some(Output::Issue { provider: first, .. }) = published.poll_output() else { panic!() };
    at.since_epoch -= Duration::from_secs(290);
    published.provide(at, provider(1, "name"), TTL).unwrap();
    let Some(Output::Issue { provider: second, key }) = published.poll_output() else { panic!() };
    assert!(second.issued_at > first.issued_at);
    let withdrawal = published.withdraw(at, key).unwrap();
    assert!(withdrawal.issued_at > second.issued_at);
}

#[test]
fn republisher_retries_failed_store_sooner() {
    let (mut published, at) = (published(), begin());
    let record = verified(&record(1, "name", 7));
    published.record(at, &record).unwrap();
    let item_key = RepublishKey::Record(record.key());
    published.reschedule(at.now, item_key, Duration::from_secs(60));
    let soon = at.now + Duration::from_secs(60);
    assert_eq!(published.poll_timeout(), Some((soon, "republish")));
    published.reschedule(at.now, item_key, HOUR);
    assert_eq!(published.poll_timeout(), Some((soon, "republish")), "never later");
}

#[test]
fn republisher_limits_number_of_entries() {
    let config = Config { count_max: 1, ..Config::default() };
    let mut published = Republisher::new(config, SKEW_MAX, SeededRng::from_seed(1));
    let at = begin();
    published.record(at, &verified(&record(1, "a", 1))).unwrap();
    published.record(at, &verified(&record(1, "a", 2))).unwrap();
    assert_eq!(
        published.record(at, &verified(&record(1, "b", 1))),
        Err(RepublisherFull { max: 1 })
    );
    published.provide(at, provider(1, "c"), TTL).expect("a record has displaced a provider");
    published.poll_output().unwrap();
    let refused = published.provide(at, provider(1, "d"), TTL);
    assert_eq!((refused, published.poll_output()), (Err(RepublisherFull { max: 1 }), None));
}

#[test]
fn republisher_frees_capacity_of_expired_or_superseded_record() {
    let config = Config { count_max: 1, ..Config::default() };
    let mut published = Republisher::new(config, SKEW_MAX, SeededRng::from_seed(1));
    let (mut at, minute) = (begin(), Duration::from_secs(60));
    published
        .record(at, &verified(&Record { expires_at: NOW + minute, ..record(1, "a", 1) }))
        .unwrap();
    assert!(published.is_full());
    assert_eq!((next(&mut published, &mut at), at.since_epoch), (None, NOW + minute));
    let (old, new) = (verified(&record(1, "b", 1)), verified(&record(1, "b", 2)));
    published.record(at, &new).unwrap();
    published.on_superseded(&old);
    assert!(published.is_full(), "the later record is not republished");
    published.on_superseded(&new);
    assert_eq!((published.is_full(), published.poll_timeout()), (false, None));
}

#[test]
fn republisher_shortens_ttl_that_another_node_has_refused() {
    let (mut published, mut at) = (published(), begin());
    published.provide(at, provider(1, "name"), 24 * HOUR).unwrap();
    let mut next_issue = |published: &mut Republisher| {
        let Some(Output::Issue { provider, .. }) = next(published, &mut at) else { panic!() };
        (provider.issued_at - NOW, provider.expires_at - provider.issued_at)
    };
    assert_eq!(next_issue(&mut published).1, 24 * HOUR);
    published.shorten_ttl(begin().now, Duration::from_secs(1));
    let (issued_after, ttl) = next_issue(&mut published);
    assert!(issued_after <= Duration::from_secs(1) && ttl == HOUR, "{issued_after:?}, {ttl:?}");
    assert!(next_issue(&mut published).0 < HOUR);
}

#[test]
fn record_is_available_for_handoff_until_it_expires() {
    let (mut published, at, record) = (published(), begin(), verified(&record(1, "a", 1)));
    published.record(at, &record).unwrap();
    let is_there = |after: Duration| {
        published.request(at.now + after, RepublishKey::Record(record.key())).is_some()
    };
    assert_eq!([HOUR - Duration::from_millis(1), HOUR].map(is_there), [true, false]);
}

#[test]
fn republisher_counts_records_and_providers_separately() {
    let (config, at) = (Config { count_max: 2, ..Config::default() }, begin());
    let mut published = Republisher::new(config, SKEW_MAX, SeededRng::from_seed(1));
    published.record(at, &verified(&record(1, "a", 1))).unwrap();
    published.provide(at, provider(1, "a"), TTL).unwrap();
    assert!(!published.is_empty() && !published.is_full());
    published.provide(at, provider(1, "b"), TTL).unwrap();
    assert!(published.is_full());
}

#[test]
fn provider_is_not_reissued_early_for_stored_issue_of_its_own_time() {
    let (mut published, at) = (published(), begin());
    let (last, due) = (issued(&mut published, at), published.poll_timeout());
    published.on_newer_issue(at, provider(1, "name").key(), last, Duration::from_secs(1));
    assert_eq!(published.poll_timeout(), due);
}

#[test]
fn provider_issue_time_may_lead_clock_by_exactly_the_allowed_skew() {
    let (mut published, mut at) = (published(), begin());
    let next = issued(&mut published, at) + Duration::from_millis(1);
    at.since_epoch = next - SKEW_MAX;
    assert_eq!(issued(&mut published, at), next);
    assert_eq!(issued(&mut published, at), at.since_epoch);
}
