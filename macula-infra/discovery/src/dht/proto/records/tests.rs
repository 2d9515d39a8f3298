//! The store of records: what becomes of each put, and that it is never more than it may be.

mod model;

use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::Envelope;
use macula_core::random::SeededRng;
use macula_core::wire::{Limits, from_body, to_body};

use super::{Bound, Config, EntryOrigin, Output, PutOutcome, RecordCondition, Records};
use crate::dht::key::{KademliaId, RealmId};
use crate::dht::proto::time::ClockReading;
use crate::dht::record::tests::{NOW, begin, keypair, later, own, record, rules};
use crate::dht::record::{ContentRejected, Record, SignedRecordEnvelope, VerifiedRecordEntry};
use crate::dht::wire;

const HOUR: Duration = Duration::from_secs(3600);

fn store(config: Config) -> Records {
    Records::new(own(), config, SeededRng::from_seed(1))
}

fn verified(record: &Record) -> VerifiedRecordEntry {
    let seed = (1..=9).find(|seed| keypair(*seed).node_id() == record.author).unwrap();
    record.sign(&keypair(seed)).unwrap().verify(NOW, None, &rules()).unwrap()
}

fn put(store: &mut Records, at: ClockReading, record: &Record) -> PutOutcome {
    store.put(at, &verified(record), RecordCondition::Any)
}

fn outputs(store: &mut Records) -> Vec<Output> {
    std::iter::from_fn(|| store.poll_output()).collect()
}

/// Handles a record sent by a peer, as a node does.
fn receive(store: &mut Records, at: ClockReading, signed: &SignedRecordEnvelope) -> wire::OpResult {
    match signed.verify(at.since_epoch, None, &rules()) {
        Ok(verified) => store.put(at, &verified, RecordCondition::Any).into(),
        Err(refusal) => refusal.into(),
    }
}

#[test]
fn record_store_reports_reason_for_each_invalid_record() {
    use wire::{DhtRejectReason as Rejected, OpResult};
    let (mut store, at) = (store(Config::default()), begin());
    let good = record(1, "name", 7);
    let mut give = |record: &Record| receive(&mut store, at, &record.sign(&keypair(1)).unwrap());
    assert_eq!(give(&good), OpResult::Kept { already: false });
    assert_eq!(give(&good), OpResult::Kept { already: true });
    let replayed = record(1, "name", 6);
    let other_realm = Record { realm: RealmId::named("other"), ..good.clone() };
    let oversized = Record { value: vec![0; 65_537].into(), ..good.clone() };
    let expired = Record { expires_at: NOW, ..good.clone() };
    let immortal = Record { expires_at: NOW + 100 * HOUR, ..good.clone() };
    let equivocal = Record { value: Bytes::from_static(b"other"), ..good.clone() };
    let refused_records = [replayed, other_realm, oversized, expired, immortal, equivocal];
    assert_eq!(
        refused_records.map(|record| give(&record)),
        [
            Rejected::Older { stored: 7 },
            Rejected::OtherRealm,
            Rejected::Oversized { len: 65_537, max: 65_536 },
            Rejected::Expired,
            Rejected::LivesTooLong,
            Rejected::Conflict { stored: 7 },
        ]
        .map(OpResult::Refused)
    );
    let forged = Envelope::sign(&keypair(1), "another context", "body");
    let forged = from_body(&to_body(&forged, 4096).unwrap(), &Limits::default()).unwrap();
    assert_eq!(receive(&mut store, at, &forged), OpResult::Refused(Rejected::Forged));
    let kept = store.get(at.now, &good.key()).unwrap();
    assert_eq!(kept.verify(NOW, Some(good.key()), &rules()).unwrap().record(), &good);
}

#[test]
fn reader_rejects_invalid_records_from_malicious_node() {
    let good = record(1, "name", 7);
    let signed = good.sign(&keypair(1)).unwrap();
    let read = |at, key| signed.verify(at, Some(key), &rules());
    assert!(read(NOW, good.key()).is_ok());
    let asked = record(1, "other", 7).key();
    assert_eq!(read(NOW, asked), Err(ContentRejected::WrongKey { belongs: good.key(), asked }));
    let ago = Duration::ZERO;
    assert_eq!(read(good.expires_at, good.key()), Err(ContentRejected::Expired { ago }));
    let older = verified(&record(1, "name", 6));
    assert!(verified(&good).supersedes(&older), "a replayed older one does not count");
}

#[test]
fn compare_and_set_accepts_only_one_of_two_records() {
    let (mut store, at) = (store(Config::default()), begin());
    let mut put = |record: &Record, condition| store.put(at, &verified(record), condition);
    let first = record(1, "name", 1);
    let failed = |stored| PutOutcome::ConditionFailed { stored };
    assert_eq!(put(&first, RecordCondition::Sequence(0)), failed(None));
    assert_eq!(put(&first, RecordCondition::Absent), PutOutcome::Stored);
    assert_eq!(put(&first, RecordCondition::Absent), PutOutcome::Same, "repeated without harm");
    assert_eq!(put(&record(2, "name", 1), RecordCondition::Absent), failed(Some(1)));
    assert_eq!(put(&record(1, "name", 2), RecordCondition::Sequence(1)), PutOutcome::Stored);
    assert_eq!(put(&record(1, "name", 2), RecordCondition::Sequence(1)), PutOutcome::Same);
    assert_eq!(put(&record(2, "name", 2), RecordCondition::Sequence(1)), failed(Some(2)));
    assert_eq!(
        put(&record(2, "name", 2), RecordCondition::Any),
        PutOutcome::Conflict { stored: 2 }
    );
    assert_eq!(put(&record(2, "name", 3), RecordCondition::Sequence(2)), PutOutcome::Stored);
}

#[test]
fn expired_record_does_not_restore_predecessor() {
    let (mut store, at) = (store(Config::default()), begin());
    let old = Record { expires_at: NOW + 40 * HOUR, ..record(1, "name", 1) };
    let new = Record { expires_at: NOW + HOUR, ..record(1, "name", 2) };
    assert_eq!(put(&mut store, at, &old), PutOutcome::Stored);
    assert_eq!(put(&mut store, at, &new), PutOutcome::Stored);
    let before = later(at, HOUR - Duration::from_millis(1));
    store.handle_timeout(before.now);
    assert!(store.get(before.now, &new.key()).is_some());
    let end = later(at, HOUR);
    assert!(store.get(end.now, &new.key()).is_none(), "before the deadline was seen to");
    store.handle_timeout(end.now);
    assert_eq!((store.len(), store.bytes()), (0, 0));
    assert_eq!(store.poll_timeout(), Some((at.now + 40 * HOUR, "forget")));
    assert_eq!(put(&mut store, end, &old), PutOutcome::Older { stored: 2 });
    assert_eq!(put(&mut store, later(at, 2 * HOUR), &new), PutOutcome::Expired);
    store.handle_timeout(later(at, 40 * HOUR).now);
    assert_eq!(store.poll_timeout(), None, "nothing is remembered for ever");
}

#[test]
fn replaced_record_stays_replaced_after_two_successors_expire() {
    let (mut store, at) = (store(Config::default()), begin());
    let minute = HOUR / 60;
    let of = |sequence, until| Record { expires_at: NOW + until, ..record(1, "name", sequence) };
    let (old, second, third) = (of(1, HOUR), of(2, 10 * minute), of(3, 25 * minute));
    assert_eq!(put(&mut store, at, &old), PutOutcome::Stored);
    assert_eq!(put(&mut store, at, &second), PutOutcome::Stored);
    let at_15 = later(at, 15 * minute);
    store.handle_timeout(at_15.now);
    assert_eq!(put(&mut store, at_15, &third), PutOutcome::Stored);
    let at_30 = later(at, 30 * minute);
    store.handle_timeout(at_30.now);
    assert_eq!(put(&mut store, at_30, &old), PutOutcome::Older { stored: 3 });
    store.handle_timeout(later(at, HOUR).now);
    assert_eq!(store.poll_timeout(), None, "nothing is remembered for ever");
}

#[test]
fn evicted_record_can_be_stored_again_but_replaced_record_cannot() {
    let (mut store, at) = (store(Config { count_max: 1, ..Config::default() }), begin());
    let names = ["a", "b", "c", "d"].map(|name| (record(1, name, 1).key(), name));
    let near = names.iter().max_by_key(|(key, _)| own().common_prefix(key)).unwrap();
    let far = names.iter().min_by_key(|(key, _)| own().common_prefix(key)).unwrap();
    assert!(own().common_prefix(&near.0) > own().common_prefix(&far.0));
    let of = |name: &str, sequence, hours| Record {
        expires_at: NOW + hours * HOUR,
        ..record(1, name, sequence)
    };
    let (old, new) = (of(far.1, 1, 9), of(far.1, 2, 8));
    assert_eq!(put(&mut store, at, &old), PutOutcome::Stored);
    assert_eq!(put(&mut store, at, &new), PutOutcome::Stored);
    assert_eq!(put(&mut store, at, &of(near.1, 1, 1)), PutOutcome::Stored);
    assert!(store.get(at.now, &new.key()).is_none(), "it has given way");
    let end = later(at, HOUR);
    store.handle_timeout(end.now);
    assert_eq!(put(&mut store, end, &old), PutOutcome::Older { stored: 2 });
    let other = Record { value: Bytes::from_static(b"other"), ..new.clone() };
    assert_eq!(put(&mut store, end, &other), PutOutcome::Conflict { stored: 2 });
    assert_eq!(put(&mut store, end, &new), PutOutcome::Stored);
    assert_eq!(put(&mut store, end, &old), PutOutcome::Older { stored: 2 });
}

#[test]
fn record_is_replicated_hourly_unless_recently_received() {
    let (mut store, at) = (store(Config::default()), begin());
    let record = Record { expires_at: NOW + 40 * HOUR, ..record(1, "name", 1) };
    let key = record.key();
    assert_eq!(put(&mut store, at, &record), PutOutcome::Stored);
    let (due, reason) = store.poll_timeout().unwrap();
    assert_eq!(reason, "replicate");
    let wait = due - at.now;
    assert!(wait >= HOUR.mul_f64(0.75) && wait <= HOUR.mul_f64(1.25), "{wait:?}");
    let shortly_before = later(at, wait - Duration::from_secs(1));
    assert_eq!(put(&mut store, shortly_before, &record), PutOutcome::Same);
    store.handle_timeout(due);
    assert_eq!(outputs(&mut store), []);
    let (due, _) = store.poll_timeout().unwrap();
    assert!(due >= shortly_before.now + HOUR.mul_f64(0.75));
    store.handle_timeout(due);
    assert_eq!(outputs(&mut store), [Output::Replicate { key }]);
    let (again, _) = store.poll_timeout().unwrap();
    assert!(again >= due + HOUR.mul_f64(0.75), "it goes on");
}

#[test]
fn full_record_store_evicts_most_distant_record() {
    let (mut store, at) = (store(Config { count_max: 3, ..Config::default() }), begin());
    let mut records: Vec<Record> = (0..20).map(|n| record(1, &n.to_string(), 1)).collect();
    records.sort_by_key(|record| own().common_prefix(&record.key()));
    for record in records.iter().rev().take(3) {
        assert_eq!(put(&mut store, at, record), PutOutcome::Stored);
    }
    assert_eq!(put(&mut store, at, &records[0]), PutOutcome::Full(Bound::All));
    let near = |n: usize| own().common_prefix(&records[n].key());
    assert!(near(19) >= near(16) && store.get(at.now, &records[19].key()).is_some());
    let mut store = self::store(Config { count_max: 3, ..Config::default() });
    for record in &records {
        assert_ne!(put(&mut store, at, record), PutOutcome::Same);
    }
    let kept: Vec<usize> = store.keys(at.now).map(|key| own().common_prefix(&key)).collect();
    assert_eq!(kept.len(), 3);
    assert!(kept.iter().all(|prefix| *prefix >= near(17)), "{kept:?}");
}

#[test]
fn full_record_store_evicts_earliest_expiry_at_equal_distance() {
    let (mut store, at) = (store(Config { count_max: 1, ..Config::default() }), begin());
    let names: Vec<Record> = (0..40)
        .map(|n| record(1, &n.to_string(), 1))
        .filter(|record| own().common_prefix(&record.key()) == 1)
        .collect();
    let until =
        |n: usize, hours: u32| Record { expires_at: NOW + hours * HOUR, ..names[n].clone() };
    assert_eq!(put(&mut store, at, &until(0, 5)), PutOutcome::Stored);
    assert_eq!(put(&mut store, at, &until(1, 4)), PutOutcome::Full(Bound::All));
    assert_eq!(put(&mut store, at, &until(1, 6)), PutOutcome::Stored);
    assert_eq!(store.keys(at.now).collect::<Vec<_>>(), [names[1].key()]);
}

#[test]
fn record_store_limits_share_of_each_author() {
    let config = Config { author_count_max: 2, ..Config::default() };
    let (mut store, at) = (store(config), begin());
    assert_eq!(put(&mut store, at, &record(2, "theirs", 1)), PutOutcome::Stored);
    let outcomes: Vec<PutOutcome> =
        (0..20).map(|n| put(&mut store, at, &record(1, &n.to_string(), 1))).collect();
    let refused = outcomes.iter().filter(|outcome| **outcome == PutOutcome::Full(Bound::Author));
    assert_eq!((refused.count(), store.crowded_out()), (18, 18), "a record displaced another one");
    assert_eq!(put(&mut store, at, &record(1, "0", 2)), PutOutcome::Stored);
    assert_eq!(store.len(), 3);
    assert!(store.get(at.now, &record(2, "theirs", 1).key()).is_some());
    let none = Config { author_bytes_max: 10, ..Config::default() };
    let mut store = self::store(none);
    assert_eq!(put(&mut store, at, &record(1, "a", 1)), PutOutcome::Full(Bound::Author));
}

#[test]
fn record_store_limits_bytes_and_releases_replaced_records() {
    let big = |name: &str, sequence| Record {
        value: vec![0; 40_000].into(),
        ..record(1, name, sequence)
    };
    let (mut store, at) = (store(Config { bytes_max: 100_000, ..Config::default() }), begin());
    for n in 0..10 {
        assert_ne!(put(&mut store, at, &big(&n.to_string(), 1)), PutOutcome::Same);
        assert!(store.bytes() <= 100_000 && store.len() <= 2);
    }
    let name = store.keys(at.now).next().unwrap();
    let number = (0..10).find(|n| big(&n.to_string(), 1).key() == name).unwrap();
    for sequence in 2..5 {
        assert_eq!(put(&mut store, at, &big(&number.to_string(), sequence)), PutOutcome::Stored);
        assert_eq!(store.len(), 2);
    }
}

/// Returns the outcome for a record that another node hands over for its author.
fn relay(store: &mut Records, by: u8, is_member: bool, record: &Record) -> PutOutcome {
    let origin = EntryOrigin { relayed_by: Some(keypair(by).node_id()), is_member };
    store.put_from(begin(), &verified(record), RecordCondition::Any, origin)
}

/// Returns records in the order of their distance, the most distant first.
fn by_distance(author: u8, count: usize) -> Vec<Record> {
    let mut records: Vec<Record> =
        (0..count).map(|n| record(author, &format!("{author} has {n}"), 1)).collect();
    records.sort_by_key(|record| own().common_prefix(&record.key()));
    records
}

#[test]
fn full_record_store_evicts_records_of_invented_authors_first() {
    let (mut store, at) = (store(Config { count_max: 8, ..Config::default() }), begin());
    // One member fills the store, close to this node, with authors that it has made up.
    let flood = by_distance(2, 64);
    for record in flood.iter().rev().take(8) {
        assert_eq!(relay(&mut store, 9, false, record), PutOutcome::Stored);
    }
    let wanted = by_distance(1, 8);
    for record in &wanted {
        assert_eq!(put(&mut store, at, record), PutOutcome::Stored);
    }
    let nearest = flood.last().unwrap();
    assert_eq!(relay(&mut store, 9, false, nearest), PutOutcome::Full(Bound::All));
    assert!(wanted.iter().all(|record| store.get(at.now, &record.key()).is_some()));
}

#[test]
fn full_record_store_leaves_each_sender_an_eighth() {
    let (mut store, at) = (store(Config { count_max: 16, ..Config::default() }), begin());
    let flood = by_distance(2, 64);
    for record in flood.iter().rev().take(16) {
        assert_eq!(relay(&mut store, 9, true, record), PutOutcome::Stored);
    }
    // Another sender has its part, however distant its records are, and no more.
    let others = by_distance(1, 64);
    let outcomes: Vec<_> = others.iter().take(2).map(|r| relay(&mut store, 8, true, r)).collect();
    assert_eq!(outcomes, [PutOutcome::Stored; 2]);
    for record in others.iter().skip(2) {
        assert_ne!(relay(&mut store, 8, true, record), PutOutcome::Same);
    }
    let count = |of: &[Record]| of.iter().filter(|r| store.get(at.now, &r.key()).is_some()).count();
    assert_eq!((count(&others), count(&flood)), (2, 14));
}

#[test]
fn record_loses_precedence_when_its_author_leaves_and_regains_it_by_a_put() {
    let (mut store, at) = (store(Config { count_max: 2, ..Config::default() }), begin());
    let (near, far) = (by_distance(2, 64).pop().unwrap(), by_distance(1, 64).swap_remove(0));
    let farther = by_distance(3, 64).swap_remove(0);
    assert_eq!(put(&mut store, at, &near), PutOutcome::Stored);
    assert_eq!(put(&mut store, at, &far), PutOutcome::Stored);
    store.set_member(near.author, false);
    assert_eq!(put(&mut store, at, &near), PutOutcome::Same);
    store.set_member(far.author, false);
    assert_eq!(put(&mut store, at, &farther), PutOutcome::Stored);
    assert!(store.get(at.now, &near.key()).is_some() && store.get(at.now, &far.key()).is_none());
}

#[test]
fn record_of_departed_author_gives_way_to_more_distant_record() {
    let (mut store, at) = (store(Config { count_max: 1, ..Config::default() }), begin());
    let (near, far) = (by_distance(2, 16).pop().unwrap(), by_distance(1, 16).swap_remove(0));
    assert_eq!(put(&mut store, at, &near), PutOutcome::Stored);
    assert_eq!(put(&mut store, at, &far), PutOutcome::Full(Bound::All));
    store.set_member(near.author, false);
    assert_eq!(put(&mut store, at, &far), PutOutcome::Stored);
    assert_eq!(store.crowded_out(), 2);
    assert!(store.remembered.is_empty(), "the evicted record has replaced none");
}

#[test]
fn replacing_a_record_frees_no_quota_of_its_author() {
    let (mut store, at) = (store(Config { author_count_max: 2, ..Config::default() }), begin());
    for (name, sequence) in [("a", 1), ("b", 1), ("a", 2)] {
        assert_eq!(put(&mut store, at, &record(1, name, sequence)), PutOutcome::Stored);
    }
    assert_eq!(put(&mut store, at, &record(1, "c", 1)), PutOutcome::Full(Bound::Author));
}

#[test]
fn sequence_numbers_of_expired_records_are_remembered_only_up_to_limit() {
    for (remembered_max, replay) in [(1, PutOutcome::Older { stored: 2 }), (0, PutOutcome::Stored)]
    {
        let (mut store, at) = (store(Config { remembered_max, ..Config::default() }), begin());
        let old = Record { expires_at: NOW + 2 * HOUR, ..record(1, "a", 1) };
        assert_eq!(put(&mut store, at, &old), PutOutcome::Stored);
        assert_eq!(put(&mut store, at, &record(1, "a", 2)), PutOutcome::Stored);
        assert_eq!(store.keys(at.now + HOUR).count(), 0);
        assert_eq!(put(&mut store, later(at, HOUR), &old), replay);
    }
}

#[test]
fn config_rejects_author_quota_beyond_size_of_store() {
    let config = Config { bytes_max: 200_000, author_bytes_max: 200_001, ..Config::default() };
    let expected = "records.author_bytes_max is 200001, and has to be 131072 to 200000";
    assert_eq!(config.check().unwrap_err().to_string(), expected);
}
