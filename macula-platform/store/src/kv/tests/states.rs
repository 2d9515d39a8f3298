//! The state against a model that is as simple as can be.

use std::collections::BTreeMap;

use bytes::Bytes;
use macula_core::wire::decode;
use macula_platform_raft::ReplicatedState as _;
use macula_platform_raft::bootstrap::Beginning;
use proptest::prelude::*;

use crate::kv::command::{
    Command, Compare, Event, KeyValue, KvCommandResult, KvRejection, KvSessionRequest, Txn,
    TxnCondition, TxnOp,
};
use crate::kv::limits::{ANSWERS_MAX, EVENTS_LEN_MAX, LEASE_KEYS_MAX, SESSIONS_MAX, VALUE_LEN_MAX};
use crate::kv::state::quota::WriteLoad;
use crate::kv::state::{Events, State, after_prefix};

fn key(number: u8) -> Bytes {
    Bytes::from(format!("key/{number}"))
}

fn put(number: u8, value: &str) -> TxnOp {
    TxnOp::Put { key: key(number), value: Bytes::from(value.to_owned()), lease: None }
}

/// A client that counts its commands, and a state that they are applied to.
#[derive(Debug, Clone, Default)]
struct Client {
    state: State,
    index: u64,
    serial: u64,
    opened: u64,
}

impl Client {
    fn give(&mut self, command: Command) -> KvCommandResult {
        if self.serial == 0 {
            self.serial += 1;
            let (session, opened, serial, done_below) = (7, 0, 1, 0);
            let open =
                KvSessionRequest { session, opened, serial, done_below, command: Command::Open };
            let at = self.index + 1;
            assert_eq!(self.apply(open), KvCommandResult::Opened { at });
            self.opened = at;
        }
        self.serial += 1;
        let (opened, serial, done_below) = (self.opened, self.serial, self.serial);
        self.apply(KvSessionRequest { session: 7, opened, serial, done_below, command })
    }

    fn apply(&mut self, once: KvSessionRequest) -> KvCommandResult {
        self.index += 1;
        let bytes = Bytes::from(rmp_serde::to_vec_named(&once).unwrap());
        decode(&self.state.apply(self.index, &bytes)).unwrap()
    }

    fn txn(
        &mut self,
        conditions: Vec<TxnCondition>,
        then: Vec<TxnOp>,
        otherwise: Vec<TxnOp>,
    ) -> KvCommandResult {
        self.give(Command::Txn(Txn { conditions, then, otherwise }))
    }

    fn restored(&self) -> State {
        State::restore(&mut self.state.chunks()).unwrap()
    }
}

/// Values of all keys in the model.
type Model = BTreeMap<Bytes, KeyValue>;

/// Applies a transaction to the model, and returns the expected result.
fn expected(model: &mut Model, index: u64, txn: &Txn) -> (bool, Vec<Option<KeyValue>>) {
    let held = txn.conditions.iter().all(|TxnCondition { key, holds }| {
        let item = model.get(key);
        match holds {
            Compare::Exists => item.is_some(),
            Compare::Absent => item.is_none(),
            Compare::ModifiedAt(at) => item.is_some_and(|item| item.modified == *at),
            Compare::CreatedAt(at) => item.is_some_and(|item| item.created == *at),
            Compare::Is(value) => item.is_some_and(|item| item.value == value),
        }
    });
    let mut found = Vec::new();
    for op in if held { &txn.then } else { &txn.otherwise } {
        let before = model.get(op.key()).cloned();
        match op {
            TxnOp::Get(_) => {}
            TxnOp::Put { key, value, lease } => {
                let (created, version) =
                    before.as_ref().map_or((index, 0), |before| (before.created, before.version));
                let item = KeyValue {
                    value: value.clone(),
                    created,
                    modified: index,
                    version: version + 1,
                    lease: *lease,
                };
                model.insert(key.clone(), item);
            }
            TxnOp::Delete(key) => {
                model.remove(key);
            }
        }
        found.push(before);
    }
    (held, found)
}

fn ops() -> impl Strategy<Value = Vec<TxnOp>> {
    let op = prop_oneof![
        (0..6_u8).prop_map(|number| TxnOp::Get(key(number))),
        (0..6_u8, "[a-c]{0,3}").prop_map(|(number, value)| put(number, &value)),
        (0..6_u8).prop_map(|number| TxnOp::Delete(key(number))),
    ];
    prop::collection::vec(op, 0..5)
}

fn conditions() -> impl Strategy<Value = Vec<TxnCondition>> {
    let holds = prop_oneof![
        Just(Compare::Exists),
        Just(Compare::Absent),
        (0..40_u64).prop_map(Compare::ModifiedAt),
        (0..40_u64).prop_map(Compare::CreatedAt),
        "[a-c]{0,3}".prop_map(|value| Compare::Is(Bytes::from(value))),
    ];
    let condition = (0..6_u8, holds).prop_map(|(at, holds)| TxnCondition { key: key(at), holds });
    prop::collection::vec(condition, 0..3)
}

fn txns() -> impl Strategy<Value = Vec<Txn>> {
    let txn = (conditions(), ops(), ops()).prop_map(|(conditions, then, otherwise)| Txn {
        conditions,
        then,
        otherwise,
    });
    prop::collection::vec(txn, 1..40)
}

proptest! {
    #[test]
    fn state_matches_model(txns in txns()) {
        let (mut client, mut model) = (Client::default(), Model::new());
        for txn in txns {
            let index = client.index + if client.index == 0 { 2 } else { 1 };
            let (held, found) = expected(&mut model, index, &txn);
            let answer = client.give(Command::Txn(txn));
            let revision = client.state.revision();
            prop_assert_eq!(answer, KvCommandResult::Done { held, found, revision });
            let page = client.state.range(&Bytes::new(), None, 100);
            prop_assert_eq!(page.items, model.clone().into_iter().collect::<Vec<_>>());
        }
        let len: usize = model.iter().map(|(key, item)| key.len() + item.value.len()).sum();
        prop_assert_eq!(client.state.len(), len as u64);
        prop_assert_eq!(&client.restored(), &client.state);
    }

    #[test]
    fn events_from_any_revision_reproduce_current_state(
        txns in txns(),
        from in any::<prop::sample::Index>(),
        max in 1..10_usize,
    ) {
        let mut client = Client::default();
        let mut states = vec![client.state.clone()];
        for txn in txns {
            client.give(Command::Txn(txn));
            states.push(client.state.clone());
        }
        let begin = from.get(&states);
        let mut known: BTreeMap<Bytes, KeyValue> =
            begin.range(&Bytes::new(), None, 100).items.into_iter().collect();
        let mut at = begin.revision();
        loop {
            let events = client.state.events_after(at, b"", max).unwrap();
            let Events { events, upto, has_more } = events;
            prop_assert!(events.iter().all(|event| at < event.revision && event.revision <= upto));
            at = upto;
            for Event { key, item, .. } in events {
                match item {
                    Some(item) => drop(known.insert(key, item)),
                    None => drop(known.remove(&key)),
                }
            }
            if !has_more {
                break;
            }
        }
        prop_assert_eq!(at, client.state.revision());
        let there = client.state.range(&Bytes::new(), None, 100).items;
        prop_assert_eq!(known.into_iter().collect::<Vec<_>>(), there);
    }
}

#[test]
fn repeated_command_is_applied_once() {
    let mut client = Client::default();
    let add = |serial| KvSessionRequest {
        session: 1,
        opened: 2,
        serial,
        done_below: 0,
        command: Command::Txn(Txn { then: vec![put(1, "x")], ..Txn::default() }),
    };
    // Before its session is known it may be one that was forgotten.
    assert_eq!(client.apply(add(2)), KvCommandResult::Refused(KvRejection::Forgotten));
    let open = KvSessionRequest { command: Command::Open, ..add(1) };
    assert_eq!(client.apply(open.clone()), KvCommandResult::Opened { at: 2 });
    assert_eq!(client.apply(open), KvCommandResult::Opened { at: 2 });
    let first = client.apply(add(2));
    assert_eq!(client.apply(add(2)), first);
    assert_eq!(client.state.get(&key(1)).unwrap().version, 1);
    // As over a snapshot.
    client.state = client.restored();
    assert_eq!(client.apply(add(2)), first);
    // Results of an unknown session are unknown.
    let stranger = KvSessionRequest { session: 2, ..add(5) };
    assert_eq!(client.apply(stranger), KvCommandResult::Refused(KvRejection::Forgotten));
    for serial in 3..=u64::try_from(ANSWERS_MAX).unwrap() + 2 {
        client.apply(add(serial));
    }
    assert_eq!(client.apply(add(2)), KvCommandResult::Refused(KvRejection::Forgotten));
    // Acknowledged results are deleted at once.
    client.apply(KvSessionRequest { done_below: 1_000, ..add(1_000) });
    assert_eq!(client.apply(add(999)), KvCommandResult::Refused(KvRejection::Forgotten));
}

#[test]
fn late_command_of_evicted_session_is_not_applied_again() {
    let mut client = Client::default();
    let of = |session, opened, command| KvSessionRequest {
        session,
        opened,
        serial: 2,
        done_below: 2,
        command,
    };
    let open = |session| KvSessionRequest { serial: 1, ..of(session, 0, Command::Open) };
    let add = Command::Txn(Txn { then: vec![put(1, "x")], ..Txn::default() });
    assert_eq!(client.apply(open(1)), KvCommandResult::Opened { at: 1 });
    assert!(matches!(client.apply(of(1, 1, add.clone())), KvCommandResult::Done { .. }));
    // Enough other clients evict the session.
    for other in 2..=u128::try_from(SESSIONS_MAX).unwrap() + 1 {
        client.apply(open(other));
    }
    let late = of(1, 1, add);
    assert_eq!(client.apply(late.clone()), KvCommandResult::Refused(KvRejection::Forgotten));
    // A late copy of the opening arrives, and opens another session.
    let KvCommandResult::Opened { at } = client.apply(open(1)) else { panic!() };
    assert!(at > 1);
    assert_eq!(client.apply(late.clone()), KvCommandResult::Refused(KvRejection::Forgotten));
    assert_eq!(client.state.get(&key(1)).unwrap().version, 1);
    client.state = client.restored();
    assert_eq!(client.apply(late.clone()), KvCommandResult::Refused(KvRejection::Forgotten));
    assert!(matches!(
        client.apply(KvSessionRequest { opened: at, ..late }),
        KvCommandResult::Done { .. }
    ));
}

#[test]
fn revoked_lease_deletes_its_keys() {
    let mut client = Client::default();
    let KvCommandResult::Granted(lease) = client.give(Command::Grant { ttl_ms: 1_000 }) else {
        panic!()
    };
    let hangs = |number, lease| TxnOp::Put { key: key(number), value: Bytes::new(), lease };
    client.txn(vec![], vec![hangs(1, Some(lease)), hangs(2, Some(lease)), put(3, "x")], vec![]);
    // A key that is put again without the lease remains.
    client.txn(vec![], vec![hangs(2, None)], vec![]);
    assert_eq!(client.state.lease(lease).unwrap().keys.len(), 1);
    assert_eq!(client.restored(), client.state);
    let before = client.state.revision();
    assert_eq!(client.give(Command::Revoke { lease }), KvCommandResult::Revoked(1));
    assert!(client.state.get(&key(1)).is_none() && client.state.get(&key(2)).is_some());
    let events = client.state.events_after(before, b"key/", 10).unwrap();
    assert_eq!(events.events, [Event { revision: client.index, key: key(1), item: None }]);
    let gone = KvCommandResult::Refused(KvRejection::NoLease(lease));
    assert_eq!(client.give(Command::Revoke { lease }), gone);
    assert_eq!(client.txn(vec![], vec![hangs(4, Some(lease))], vec![]), gone);
}

#[test]
fn state_rejects_oversized_commands_without_effect() {
    let mut client = Client::default();
    client.txn(vec![], vec![put(1, "x")], vec![]);
    let before = client.state.range(&Bytes::new(), None, 10);
    let long = Bytes::from(vec![0; VALUE_LEN_MAX + 1]);
    let put_long = TxnOp::Put { key: key(2), value: long, lease: None };
    let no_lease = TxnOp::Put { key: key(2), value: Bytes::new(), lease: Some(99) };
    let answers = [
        // Also in the half that is not done.
        client.txn(vec![], vec![put(1, "y")], vec![put_long]),
        client.txn(vec![], vec![put(1, "y"), no_lease], vec![]),
        client.txn(vec![], (0..129).map(|_| put(1, "y")).collect(), vec![]),
        client.txn(vec![], vec![TxnOp::Get(Bytes::from(vec![0; 5_000]))], vec![]),
        client.give(Command::Compact { revision: 99 }),
    ];
    let told = answers.map(|answer| match answer {
        KvCommandResult::Refused(why) => why.to_string(),
        other => panic!("{other:?}"),
    });
    insta::assert_snapshot!(told.join("\n"));
    assert_eq!(client.state.range(&Bytes::new(), None, 10), before);
    client.index += 1;
    let nonsense = client.state.apply(client.index, &Bytes::from_static(b"nonsense"));
    let answer: KvCommandResult = decode(&nonsense).unwrap();
    assert!(matches!(answer, KvCommandResult::Refused(KvRejection::Unreadable(_))), "{answer:?}");
}

#[test]
fn compacted_events_are_reported_as_gap() {
    let mut client = Client::default();
    for _ in 0..10 {
        client.txn(vec![], vec![put(1, "x")], vec![]);
    }
    let revision = client.state.revision();
    client.give(Command::Compact { revision: revision - 3 });
    assert_eq!(client.state.events_after(revision - 3, b"", 100).unwrap().events.len(), 3);
    let gap = client.state.events_after(revision - 4, b"", 100);
    let (oldest, newest) = (revision - 3, revision);
    assert_eq!(gap, Err(KvRejection::NoRevision { revision: revision - 4, oldest, newest }));
    assert!(client.state.events_after(revision + 1, b"", 100).is_err());
    assert_eq!(client.restored(), client.state);
}

#[test]
fn ranges_are_paged_and_prefixes_have_exact_end() {
    let mut client = Client::default();
    for number in 0..10 {
        client.txn(vec![], vec![put(number, "x")], vec![]);
    }
    let (from, to) = (Bytes::from_static(b"key/"), after_prefix(b"key/"));
    assert_eq!(to, Some(Bytes::from_static(b"key0")));
    let page = client.state.range(&from, to.as_ref(), 4);
    assert_eq!((page.items.len(), page.has_more), (4, true));
    let all = client.state.range(&from, to.as_ref(), 10);
    assert_eq!((all.items.len(), all.has_more), (10, false));
    assert!(client.state.range(&Bytes::from_static(b"z"), to.as_ref(), 10).items.is_empty());
    assert_eq!(after_prefix(b"\xff\xff"), None);
    assert_eq!(after_prefix(b"a\xff"), Some(Bytes::from_static(b"b")));
}

#[test]
fn lease_bound_key_is_deleted_only_with_its_lease() {
    let mut client = Client::default();
    let claim = Bytes::from("macula/election/a");
    let put = |lease| TxnOp::Put { key: claim.clone(), value: "x".into(), lease };
    let mut lease = || match client.give(Command::Grant { ttl_ms: 1_000 }) {
        KvCommandResult::Granted(lease) => lease,
        other => panic!("{other:?}"),
    };
    let (own, other) = (lease(), lease());
    let is_refused = |answer: &KvCommandResult| matches!(answer, KvCommandResult::Refused(KvRejection::Claim { key }) if *key == "macula/election/a");
    assert!(is_refused(&client.txn(vec![], vec![put(None)], vec![])));
    assert!(is_refused(&client.txn(vec![], vec![TxnOp::Delete(claim.clone())], vec![])));
    let made = client.txn(vec![], vec![put(Some(own))], vec![]);
    assert!(matches!(made, KvCommandResult::Done { held: true, .. }), "{made:?}");
    let before = client.state.get(&claim).cloned().unwrap();
    for op in [put(None), put(Some(other)), TxnOp::Delete(claim.clone())] {
        let with_others = vec![self::put(1, "y"), op];
        assert!(is_refused(&client.txn(vec![], with_others, vec![])));
    }
    assert_eq!(client.state.get(&claim), Some(&before));
    assert!(client.state.get(&key(1)).is_none(), "nothing else of it was done");
    let changed = client.txn(vec![], vec![put(Some(own)), self::put(1, "y")], vec![]);
    assert!(matches!(changed, KvCommandResult::Done { held: true, .. }), "{changed:?}");
    assert_eq!(client.state.get(&claim).unwrap().created, before.created);
    assert_eq!(client.give(Command::Revoke { lease: other }), KvCommandResult::Revoked(0));
    assert_eq!(client.give(Command::Revoke { lease: own }), KvCommandResult::Revoked(1));
    assert!(client.state.get(&claim).is_none());
}

#[test]
fn state_has_all_events_since_revision_0_until_compaction() {
    let mut client = Client { index: 1_000_000, ..Client::default() };
    client.state.begin(Beginning { index: client.index, unknown_ttl_ms: None });
    client.txn(vec![], vec![put(1, "a")], vec![]);
    client.state = client.restored();
    let events = |client: &Client, after| {
        client.state.events_after(after, b"", 10).map(|found| found.events.len())
    };
    assert_eq!(events(&client, 0), Ok(1));
    // Another group has given that one out.
    assert!(events(&client, 999_999).is_err());
    let mut compacted = client.clone();
    compacted.give(Command::Compact { revision: compacted.state.revision() });
    assert!(events(&compacted, 0).is_err());
    // A group that goes on with the data of an earlier one does not know what happened to it.
    client.state.begin(Beginning { index: 2_000_000, unknown_ttl_ms: None });
    assert!(events(&client, 0).is_err());
}

#[test]
fn state_limits_size_of_results_and_of_history() {
    let (mut client, value) = (Client::default(), "x".repeat(VALUE_LEN_MAX));
    assert!(client.state.is_empty());
    client.txn(vec![], vec![put(1, &value)], vec![]);
    let first = client.state.revision();
    assert!(!client.state.is_empty());
    let read = client.txn(vec![], vec![TxnOp::Get(key(1)); 4], vec![]);
    let long = KvRejection::TooLong {
        what: "answer".to_owned(),
        len: 4 * client.state.len(),
        max: 4 << 20,
    };
    assert_eq!(read, KvCommandResult::Refused(long));
    // A read after a put does not hide the growth.
    let txn = Txn { then: vec![put(2, "x"), TxnOp::Get(key(2))], ..Txn::default() };
    let load = WriteLoad::idle(macula_platform_storage::harness::node(1).into());
    assert!(client.state.check_quota(&txn, client.state.len(), load).is_err());
    for _ in 0..EVENTS_LEN_MAX / client.state.len() {
        assert_eq!(client.state.compacted(), 0);
        client.txn(vec![], vec![put(1, &value)], vec![]);
    }
    assert_eq!(client.state.compacted(), first);
}

#[test]
fn full_lease_accepts_only_puts_of_its_own_keys() {
    let mut client = Client::default();
    client.give(Command::Grant { ttl_ms: 1_000 });
    let lease = Some(client.index);
    let mut is_full = |number: usize| {
        let put = TxnOp::Put { key: number.to_string().into(), value: Bytes::new(), lease };
        matches!(
            client.txn(vec![], vec![put], vec![]),
            KvCommandResult::Refused(KvRejection::Full { .. })
        )
    };
    assert_eq!((0..=LEASE_KEYS_MAX).position(&mut is_full), Some(LEASE_KEYS_MAX));
    assert!(!is_full(0));
}

#[test]
fn state_reports_gap_for_skipped_revisions_after_many_restarts() {
    let mut state = State::default();
    for restart in 1..=1_025 {
        assert_eq!(state.compacted(), 0);
        state.resume(Beginning { index: restart * 10, unknown_ttl_ms: None });
    }
    let gap = KvRejection::NoRevision { revision: 5, oldest: 10, newest: 10_250 };
    assert_eq!(state.events_after(5, b"", 1), Err(gap));
    assert_eq!(state.compacted(), 10);
}
