//! Tests of the wire format: stable encoding, limits, and compatibility of old and new nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use data_encoding::HEXLOWER;
use macula_core::wire::to_body;
use macula_infra_transport::contact::Contact;
use proptest::prelude::*;
use serde::Serialize;

use super::{
    BODY_LEN_MAX, CONTACTS_MAX, DhtDecodeError, DhtRejectReason, DhtReply, KademliaRpc, OPS_MAX,
    OpKind, OpResult, Request,
};
use crate::dht::key::KademliaId;
use crate::dht::proto::records::RecordCondition;
use crate::dht::provider::tests::provider;
use crate::dht::record::tests::{keypair, record};
use crate::dht::record::{Record, SignedRecordEnvelope};

fn key() -> KademliaId {
    KademliaId::from_bytes([7; 32])
}

fn contact(seed: u8) -> Contact {
    let addresses = [
        SocketAddr::from(([10, 0, 0, seed], 4433)),
        SocketAddr::from(([0xfd00, 0, 0, 0, 0, 0, 0, 1], 4433)),
    ];
    Contact::new(keypair(seed).node_id(), addresses)
}

fn ops() -> Vec<KademliaRpc> {
    let record = record(1, "name", 7).sign(&keypair(1)).unwrap();
    let provider = provider(1, "name").sign(&keypair(1)).unwrap();
    let conditions = [RecordCondition::Any, RecordCondition::Absent, RecordCondition::Sequence(6)];
    let stores =
        conditions.map(|condition| KademliaRpc::Store { record: record.clone(), condition });
    let mut ops = vec![
        KademliaRpc::Ping,
        KademliaRpc::FindNode { target: key() },
        KademliaRpc::FindValue { key: key() },
        KademliaRpc::FindProviders { key: key(), max: 5 },
        KademliaRpc::Provide { provider },
    ];
    ops.extend(stores);
    ops
}

fn refusals() -> Vec<DhtRejectReason> {
    let text = || "why".to_owned();
    vec![
        DhtRejectReason::Forged,
        DhtRejectReason::Malformed { text: text() },
        DhtRejectReason::OtherRealm,
        DhtRejectReason::Oversized { len: 9, max: 4 },
        DhtRejectReason::WrongKey,
        DhtRejectReason::Expired,
        DhtRejectReason::FromTheFuture,
        DhtRejectReason::LivesTooLong,
        DhtRejectReason::Invalid { text: text() },
        DhtRejectReason::Older { stored: 7 },
        DhtRejectReason::ConditionFailed { stored: None },
        DhtRejectReason::ConditionFailed { stored: Some(7) },
        DhtRejectReason::Conflict { stored: 7 },
        DhtRejectReason::Full,
        DhtRejectReason::Busy { retry_in: Duration::from_millis(250) },
        DhtRejectReason::NoRoom,
        DhtRejectReason::Unsupported,
        DhtRejectReason::SequenceTooHigh { max: 9 },
        DhtRejectReason::Forbidden { text: text() },
    ]
}

fn results() -> Vec<OpResult> {
    let record = record(1, "name", 7).sign(&keypair(1)).unwrap();
    let provider = provider(1, "name").sign(&keypair(1)).unwrap();
    let contacts = || vec![contact(2), contact(3)];
    vec![
        OpResult::Pong,
        OpResult::Nodes { contacts: contacts() },
        OpResult::Nodes { contacts: Vec::new() },
        OpResult::Value { record, contacts: contacts() },
        OpResult::Providers { providers: vec![provider], total: 70, contacts: contacts() },
        OpResult::Kept { already: false },
        OpResult::Kept { already: true },
    ]
}

fn golden(values: Vec<impl Serialize>) -> String {
    let bytes = values.iter().map(|value| HEXLOWER.encode(&to_body(value, 65_536).unwrap()));
    bytes.collect::<Vec<_>>().join("\n")
}

#[test]
fn dht_message_encodings_are_stable() {
    insta::assert_snapshot!("ops", golden(ops()));
    insta::assert_snapshot!("results", golden(results()));
    insta::assert_snapshot!(
        "refusals",
        golden(refusals().into_iter().map(OpResult::Refused).collect())
    );
    insta::assert_snapshot!("request", golden(vec![Request { ops: vec![KademliaRpc::Ping] }]));
    insta::assert_snapshot!("reply", golden(vec![DhtReply { results: vec![OpResult::Pong] }]));
}

#[test]
fn dht_messages_round_trip() {
    let request = Request { ops: ops() };
    assert_eq!(Request::decode(&request.encode().unwrap()).unwrap(), request);
    let refused = refusals().into_iter().map(OpResult::Refused);
    let reply = DhtReply { results: results().into_iter().chain(refused).collect() };
    assert_eq!(DhtReply::decode(&reply.encode().unwrap()).unwrap(), reply);
    assert_eq!(DhtReply::fitting(reply.results.clone()), reply);
}

#[test]
fn reject_reason_messages_match_snapshot() {
    let texts: Vec<String> = refusals().iter().map(DhtRejectReason::to_string).collect();
    insta::assert_snapshot!(texts.join("\n"));
}

/// The fields of a newer writer.
#[derive(Serialize, Default)]
struct Newer<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    op: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    result: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    refusal: Option<Code<'a>>,
    priority: u8,
}

#[derive(Serialize)]
struct Code<'a> {
    code: &'a str,
    since: u64,
}

#[derive(Serialize)]
struct NewerRequest<'a> {
    ops: Vec<Newer<'a>>,
    trace: u64,
}

#[derive(Serialize)]
struct NewerReply<'a> {
    results: Vec<Newer<'a>>,
    trace: u64,
}

#[test]
fn dht_messages_are_compatible_with_older_and_newer_versions() {
    let ops = ["ping", "scan"].map(|op| Newer { op, priority: 3, ..Newer::default() });
    let body = to_body(&NewerRequest { ops: ops.into(), trace: 9 }, 4096).unwrap();
    let unknown = KademliaRpc::Unknown { word: "scan".to_owned() };
    assert_eq!(Request::decode(&body).unwrap().ops, [KademliaRpc::Ping, unknown.clone()]);
    assert_eq!((unknown.kind(), unknown.cost()), (None, 1));
    let refusal = Some(Code { code: "tired", since: 4 });
    let results = vec![
        Newer { result: "pong", ..Newer::default() },
        Newer { result: "range", ..Newer::default() },
        Newer { result: "refused", refusal, ..Newer::default() },
    ];
    let body = to_body(&NewerReply { results, trace: 9 }, 4096).unwrap();
    let read = DhtReply::decode(&body).unwrap().results;
    let other = DhtRejectReason::Other { code: "tired".to_owned() };
    let unknown = OpResult::Unknown { word: "range".to_owned() };
    assert_eq!(read, [OpResult::Pong, unknown, OpResult::Refused(other)]);
    // An older node sends no numbers.
    #[derive(Serialize)]
    struct Older<'a> {
        code: &'a str,
    }
    #[derive(Serialize)]
    struct OlderResult<'a> {
        result: &'a str,
        refusal: Older<'a>,
    }
    #[derive(Serialize)]
    struct OlderReply<'a> {
        results: [OlderResult<'a>; 1],
    }
    let result = OlderResult { result: "refused", refusal: Older { code: "busy" } };
    let body = to_body(&OlderReply { results: [result] }, 4096).unwrap();
    let busy = OpResult::Refused(DhtRejectReason::Busy { retry_in: Duration::ZERO });
    assert_eq!(DhtReply::decode(&body).unwrap().results, [busy]);
}

#[test]
fn decoding_rejects_messages_above_limits() {
    let many = Request { ops: vec![KademliaRpc::Ping; OPS_MAX + 1] }.encode().unwrap();
    assert_eq!(Request::decode(&many).unwrap_err(), DhtDecodeError::TooMany { len: OPS_MAX + 1 });
    Request::decode(&Request { ops: vec![KademliaRpc::Ping; OPS_MAX] }.encode().unwrap()).unwrap();
    let many = DhtReply { results: vec![OpResult::Pong; OPS_MAX + 1] }.encode().unwrap();
    assert_eq!(DhtReply::decode(&many).unwrap_err(), DhtDecodeError::TooMany { len: OPS_MAX + 1 });
    let mut crowded = contact(1);
    crowded.addresses = vec![crowded.addresses[0]; 9];
    let provider = provider(1, "name").sign(&keypair(1)).unwrap();
    for result in [
        OpResult::Nodes { contacts: vec![contact(1); CONTACTS_MAX + 1] },
        OpResult::Nodes { contacts: vec![crowded] },
        OpResult::Providers {
            providers: vec![provider; super::PROVIDERS_MAX + 1],
            total: 0,
            contacts: Vec::new(),
        },
    ] {
        let body = DhtReply { results: vec![result] }.encode().unwrap();
        let refused = DhtReply::decode(&body).unwrap_err();
        assert!(matches!(refused, DhtDecodeError::Body(_)), "{refused}");
    }
    let long = vec![0; BODY_LEN_MAX + 1];
    assert!(matches!(Request::decode(&long).unwrap_err(), DhtDecodeError::Body(_)));
    for body in [&b"\x81\xa3ops\x91\x81\xa2op\xa9find_node"[..], b"\xc0", b""] {
        assert!(matches!(Request::decode(body).unwrap_err(), DhtDecodeError::Body(_)), "{body:?}");
    }
}

#[test]
fn decoding_rejects_store_with_two_conditions() {
    #[derive(Serialize)]
    struct Store {
        op: &'static str,
        record: SignedRecordEnvelope,
        if_absent: bool,
        if_sequence: u64,
    }
    let record = record(1, "name", 7).sign(&keypair(1)).unwrap();
    let store = Store { op: "store", record, if_absent: true, if_sequence: 6 };
    let body = to_body(&BTreeMap::from([("ops", vec![store])]), 4096).unwrap();
    let error = Request::decode(&body).unwrap_err().to_string();
    assert!(error.contains("store with two conditions"), "{error}");
}

#[test]
fn response_marks_results_that_do_not_fit() {
    let big = Record { value: vec![7; 65_536].into(), ..record(1, "name", 7) };
    let record = big.sign(&keypair(1)).unwrap();
    let value = OpResult::Value { record, contacts: vec![contact(1); CONTACTS_MAX] };
    let reply = DhtReply::fitting(vec![value.clone(); OPS_MAX]);
    assert_eq!(reply.results.len(), OPS_MAX);
    let fitting = reply.results.iter().filter(|result| **result == value).count();
    assert!((10..16).contains(&fitting), "{fitting}");
    assert!(
        reply.results[fitting..].iter().all(|r| *r == OpResult::Refused(DhtRejectReason::NoRoom))
    );
    assert_eq!(DhtReply::decode(&reply.encode().unwrap()).unwrap(), reply);
}

#[test]
fn results_answer_only_matching_operations() {
    let kinds = [
        OpKind::Ping,
        OpKind::FindNode,
        OpKind::FindValue,
        OpKind::Store,
        OpKind::FindProviders,
        OpKind::Provide,
    ];
    let mut table = String::new();
    for result in results() {
        let answered: Vec<OpKind> =
            kinds.into_iter().filter(|kind| result.answers(*kind)).collect();
        let name = format!("{result:?}");
        let name = name.split([' ', '{']).next().unwrap_or_default();
        table.push_str(&format!("{name}: {answered:?}\n"));
    }
    insta::assert_snapshot!(table);
}

proptest! {
    #[test]
    fn decoding_random_bytes_does_not_panic(mut body in prop::collection::vec(any::<u8>(), 0..64), at in 0_usize..600) {
        drop(Request::decode(&body));
        drop(DhtReply::decode(&body));
        let mut good = Request { ops: ops() }.encode().unwrap().to_vec();
        let at = at.min(good.len());
        body.truncate(8);
        good.splice(at..(at + body.len()).min(good.len()), body);
        drop(Request::decode(&good));
    }
}

#[test]
fn words_of_later_releases_round_trip() {
    let word = || "later".to_owned();
    let request = Request { ops: vec![KademliaRpc::Unknown { word: word() }] };
    assert_eq!(Request::decode(&request.encode().unwrap()), Ok(request));
    let refused = OpResult::Refused(DhtRejectReason::Other { code: word() });
    let reply = DhtReply { results: vec![OpResult::Unknown { word: word() }, refused] };
    assert_eq!(DhtReply::decode(&reply.encode().unwrap()), Ok(reply));
}

#[test]
fn rejected_entry_is_refused_with_its_reason() {
    use macula_core::wire::BodyError::TooDeep;

    use crate::dht::proto::providers::ProvideOutcome;
    use crate::dht::proto::records::PutOutcome;
    use crate::dht::signed::ContentRejected::{
        Invalid, Malformed, SequenceTooHigh, TooManyAddresses, WrongKey,
    };

    let [belongs, asked] = [[1; 32], [2; 32]].map(KademliaId::from_bytes);
    let cases: [(OpResult, &str); 7] = [
        (Malformed(TooDeep { offset: 1, max: 8 }).into(), "malformed: byte 1: nested deeper"),
        (TooManyAddresses { len: 99 }.into(), "malformed: too many addresses: 99"),
        (WrongKey { belongs, asked }.into(), "under another key"),
        (Invalid("odd".into()).into(), "not valid in its key space: odd"),
        (SequenceTooHigh { sequence: 9, max: 7 }.into(), "must be at most 7 now"),
        (PutOutcome::Expired.into(), "has expired"),
        (ProvideOutcome::Expired.into(), "has expired"),
    ];
    for (result, text) in cases {
        let OpResult::Refused(reason) = result else { panic!("{result:?}") };
        assert!(reason.to_string().contains(text), "{reason}");
    }
}
