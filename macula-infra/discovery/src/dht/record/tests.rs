//! Records: each refusal has its own error.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Envelope, Keypair, NodeId};
use macula_core::wire::to_body;
use macula_infra_peers::access::Verdict;

use super::{
    ContentRejected, Record, SIGNED_LEN_MAX, SignError, SignableContent as _, SignedRecordEnvelope,
};
use crate::dht::key::{KademliaId, RealmId};
use crate::dht::proto::time::ClockReading;
use crate::dht::validation::{
    Oversized, Part, RecordPolicy, StoreAccess, Validators, own_name, space,
};

/// Now, since the Unix epoch.
pub(in crate::dht) const NOW: Duration = Duration::from_secs(1_800_000_000);

/// Now, on both clocks.
pub(in crate::dht) fn begin() -> ClockReading {
    ClockReading { now: TokioClock.now(), since_epoch: NOW }
}

pub(in crate::dht) fn later(at: ClockReading, wait: Duration) -> ClockReading {
    ClockReading { now: at.now + wait, since_epoch: at.since_epoch + wait }
}

/// Returns the key of the storing node.
pub(in crate::dht) fn own() -> KademliaId {
    KademliaId::of_node(keypair(99).node_id())
}

pub(in crate::dht) fn keypair(seed: u8) -> Keypair {
    Keypair::from_seed([seed; 32])
}

pub(in crate::dht) fn rules() -> RecordPolicy {
    RecordPolicy::new(RealmId::named("tests"))
}

pub(in crate::dht) fn record(seed: u8, name: &str, sequence: u64) -> Record {
    Record {
        realm: RealmId::named("tests"),
        space: space::ANY.to_owned(),
        name: name.as_bytes().to_vec(),
        author: keypair(seed).node_id(),
        sequence,
        expires_at: NOW + Duration::from_secs(3600),
        value: Bytes::from(format!("{seed} says {sequence}")),
    }
}

fn refused(record: &Record) -> ContentRejected {
    signed(record).verify(NOW, None, &rules()).unwrap_err()
}

fn signed(record: &Record) -> SignedRecordEnvelope {
    record.sign(&keypair(1)).unwrap()
}

#[test]
fn record_encoding_is_stable() {
    let bytes = to_body(&signed(&record(1, "name", 7)), 4096).unwrap();
    insta::assert_snapshot!(HEXLOWER.encode(&bytes));
}

#[test]
fn signed_record_verifies_and_round_trips() {
    let record = record(1, "name", 7);
    let signed = signed(&record);
    assert_eq!(signed.author(), record.author);
    let verified = signed.verify(NOW, Some(record.key()), &rules()).unwrap();
    assert_eq!(verified.record(), &record);
    assert_eq!((verified.key(), verified.signed()), (record.key(), &signed));
    assert!(verified.stored_len() > record.value.len());
    assert_eq!(verified.into_what(), record);
}

#[test]
fn modified_record_is_rejected_as_forged() {
    let all = to_body(&signed(&record(1, "name", 7)), 4096).unwrap();
    let index = all.windows(6).position(|bytes| bytes == b"1 says").unwrap();
    let mut changed = all.to_vec();
    changed[index] = b'2';
    let changed: SignedRecordEnvelope =
        macula_core::wire::from_body(&changed, &Default::default()).unwrap();
    assert_eq!(changed.verify(NOW, None, &rules()).unwrap_err(), ContentRejected::Forged);
}

#[test]
fn signature_of_another_context_is_rejected_as_forged() {
    let body = record(1, "name", 7).encode().unwrap();
    let other =
        SignedRecordEnvelope::from(Envelope::sign(&keypair(1), "macula dht provider 1", body));
    assert_eq!(other.verify(NOW, None, &rules()).unwrap_err(), ContentRejected::Forged);
}

#[test]
fn signed_data_that_is_not_a_record_is_rejected_as_malformed() {
    let garbage =
        SignedRecordEnvelope::from(Envelope::sign(&keypair(1), Record::CONTEXT, &b"\x93\x01"[..]));
    let refused = garbage.verify(NOW, None, &rules()).unwrap_err();
    assert!(matches!(refused, ContentRejected::Malformed(_)), "{refused}");
}

#[test]
fn record_of_another_realm_is_rejected() {
    let other = Record { realm: RealmId::named("other"), ..record(1, "name", 7) };
    assert_eq!(refused(&other), ContentRejected::OtherRealm);
}

#[test]
fn record_parts_are_accepted_up_to_length_limits() {
    let limits = rules().limits;
    let with = |value: usize, name: usize, space: usize| Record {
        value: vec![1; value].into(),
        name: vec![2; name],
        space: "s".repeat(space),
        ..record(1, "", 7)
    };
    let (value, name, space) = (limits.value_len_max, limits.name_len_max, limits.space_len_max);
    for (record, part, len, max) in [
        (with(value + 1, name, space), Part::Value, value + 1, value),
        (with(0, name + 1, space), Part::Name, name + 1, name),
        (with(0, name, space + 1), Part::Space, space + 1, space),
    ] {
        assert_eq!(refused(&record), ContentRejected::Oversized(Oversized { part, len, max }));
    }
    let whole = refused(&with(value + 10_000, name, space));
    assert!(
        matches!(whole, ContentRejected::Oversized(Oversized { part: Part::Whole, .. })),
        "{whole}"
    );
    let rules = RecordPolicy { validators: Validators::default().allowing_unknown(), ..rules() };
    signed(&with(value, name, space)).verify(NOW, None, &rules).unwrap();
}

#[test]
fn record_under_another_key_is_rejected() {
    let record = record(1, "name", 7);
    let asked = KademliaId::of_name(record.realm, &record.space, b"other");
    let refused = signed(&record).verify(NOW, Some(asked), &rules()).unwrap_err();
    assert_eq!(refused, ContentRejected::WrongKey { belongs: record.key(), asked });
}

#[test]
fn record_must_expire_in_the_future_and_within_maximum_ttl() {
    let until = |expires_at| Record { expires_at, ..record(1, "name", 7) };
    let ms = Duration::from_millis(1);
    assert_eq!(refused(&until(NOW)), ContentRejected::Expired { ago: Duration::ZERO });
    let hour = Duration::from_secs(3600);
    assert_eq!(refused(&until(NOW - hour)), ContentRejected::Expired { ago: hour });
    signed(&until(NOW + ms)).verify(NOW, None, &rules()).unwrap();
    let max = 48 * hour + Duration::from_secs(300);
    signed(&until(NOW + max)).verify(NOW, None, &rules()).unwrap();
    assert_eq!(
        refused(&until(NOW + max + ms)),
        ContentRejected::LivesTooLong { ttl: max + ms, max }
    );
    let never = refused(&until(Duration::from_millis(u64::MAX)));
    assert!(matches!(never, ContentRejected::LivesTooLong { .. }), "{never}");
}

#[test]
fn record_sequence_number_must_not_leap_ahead_of_the_time() {
    let of = |sequence| record(1, "name", sequence);
    let max = u64::try_from(NOW.as_millis()).unwrap() + (1 << 32);
    signed(&of(max)).verify(NOW, None, &rules()).unwrap();
    let leaps = |sequence| ContentRejected::SequenceTooHigh { sequence, max };
    assert_eq!(refused(&of(max + 1)), leaps(max + 1));
    assert_eq!(refused(&of(u64::MAX)), leaps(u64::MAX));
    // There is always a next number.
    let next = signed(&of(max + 1)).verify(NOW + Duration::from_millis(1), None, &rules());
    assert!(next.is_ok(), "{next:?}");
}

/// Access rules by which only node 1 may store under `bank`. The roles of node 3 are unknown.
#[derive(Debug)]
struct Bank;

impl StoreAccess for Bank {
    fn verdict(&self, node: NodeId, _space: &str, name: &[u8]) -> Verdict {
        match node {
            _ if name != b"bank" => Verdict::Allowed,
            node if node == keypair(1).node_id() => Verdict::Allowed,
            node if node == keypair(3).node_id() => Verdict::Unknown,
            _ => Verdict::Denied("no teller".to_owned()),
        }
    }
}

#[test]
fn access_rules_decide_who_stores_under_a_name() {
    let validators = Validators::default().with_access(Arc::new(Bank));
    let rules = RecordPolicy { validators, ..rules() };
    let from = |author: u8, sender: u8, name: &str| {
        let signed = record(author, name, 1).sign(&keypair(author)).unwrap();
        signed.verify_from(keypair(sender).node_id(), NOW, &rules).map(drop)
    };
    let denied = |reason: &str| Err(ContentRejected::Forbidden(reason.to_owned()));
    assert_eq!(from(1, 1, "bank"), Ok(()));
    assert_eq!(from(1, 2, "bank"), Ok(()), "any node may pass on what is allowed");
    assert_eq!(from(2, 2, "bank"), denied("no teller"));
    assert_eq!(from(2, 1, "bank"), denied("no teller"));
    assert_eq!(from(2, 2, "other"), Ok(()));
    // Without the author's roles, the sender has to be allowed.
    assert_eq!(from(3, 1, "bank"), Ok(()));
    assert_eq!(from(3, 2, "bank"), denied("no teller"));
    assert_eq!(from(3, 3, "bank"), denied("the roles of the author are unknown"));
    // A reader accepts what the storing node has checked.
    let signed = record(3, "bank", 1).sign(&keypair(3)).unwrap();
    assert!(signed.verify(NOW, None, &rules).is_ok());
}

#[test]
fn key_space_determines_allowed_authors() {
    let (own, other) = (keypair(1).node_id(), keypair(2).node_id());
    let under =
        |space: &str, name: Vec<u8>| Record { space: space.to_owned(), name, ..record(1, "", 7) };
    let taken = |space: &str, name: Vec<u8>| {
        signed(&under(space, name)).verify(NOW, None, &rules()).map(drop)
    };
    taken(space::NODE, own.as_bytes().to_vec()).unwrap();
    taken(space::OWN, own_name(own, b"anything")).unwrap();
    taken(space::NAME, b"anything".to_vec()).unwrap();
    taken(space::ANY, Vec::new()).unwrap();
    for (space, name) in [
        (space::NODE, other.as_bytes().to_vec()),
        (space::NODE, own_name(own, b"more")),
        (space::OWN, own_name(other, b"anything")),
        ("unknown", b"anything".to_vec()),
    ] {
        let refused = taken(space, name).unwrap_err();
        assert!(matches!(refused, ContentRejected::Invalid(_)), "{space}: {refused}");
    }
    let rules = RecordPolicy { validators: Validators::default().allowing_unknown(), ..rules() };
    signed(&under("unknown", Vec::new())).verify(NOW, None, &rules).unwrap();
}

#[test]
fn record_can_only_be_signed_by_author() {
    let (author, signer) = (keypair(1).node_id(), keypair(2).node_id());
    let error = record(1, "name", 7).sign(&keypair(2)).unwrap_err();
    assert_eq!(error, SignError::NotTheAuthor { author, signer });
    let huge = Record { value: vec![0; SIGNED_LEN_MAX].into(), ..record(1, "name", 7) };
    assert!(matches!(huge.sign(&keypair(1)), Err(SignError::Encode(_))));
}

#[test]
fn supersedes_orders_any_two_records() {
    let verified = |record: Record| signed(&record).verify(NOW, None, &rules()).unwrap();
    let (old, new) = (verified(record(1, "name", 7)), verified(record(1, "name", 8)));
    assert!(new.supersedes(&old) && !old.supersedes(&new) && !new.supersedes(&new));
    let twin = verified(Record { value: Bytes::new(), ..record(1, "name", 7) });
    assert_ne!(old.supersedes(&twin), twin.supersedes(&old));
}

#[test]
fn rejection_messages_match_snapshot() {
    let key = |name: &str| record(1, name, 7).key();
    let all = [
        ContentRejected::Forged,
        ContentRejected::OtherRealm,
        ContentRejected::Oversized(Oversized { part: Part::Value, len: 9, max: 4 }),
        ContentRejected::WrongKey { belongs: key("a"), asked: key("b") },
        ContentRejected::Expired { ago: Duration::from_secs(3) },
        ContentRejected::LivesTooLong { ttl: Duration::from_secs(9), max: Duration::from_secs(4) },
        ContentRejected::Invalid("no".into()),
    ];
    insta::assert_snapshot!(all.map(|refusal| refusal.to_string()).join("\n"));
}
