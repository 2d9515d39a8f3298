//! Requests of a client whose voter fails, refuses, or runs another release.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use macula_platform_raft::harness::Lane;
use macula_platform_raft::timer;
use macula_platform_storage::harness::{assert_fails, node};

use super::scripted::{applied, declined, denied, is_get, is_txn, single, unknown_request};
use crate::kv::command::{KvCommandResult, KvRejection};
use crate::kv::limits::{RESTORING, VALUE_LEN_MAX};
use crate::kv::voters::NO_MEMBER;
use crate::kv::wire::{KvErrorResponse, KvRequest, KvResponse};
use crate::kv::{Error, Kv};

const TTL: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(100);

#[tokio::test(start_paused = true)]
async fn client_reports_beginning_of_unexpected_response() {
    let (world, kv) = single().await;
    let unexpected =
        |shown: &str| Error::Unknown(format!("unexpected response of a voter: {shown}"));
    let long = KvResponse::Applied(vec![b'x'; 200].into());
    world.reply_always(is_get, Some(Ok(long)));
    assert_eq!(kv.get("a").await, Err(unexpected(&format!("Applied(b\"{}", "x".repeat(90)))));
    world.reply_always(|ask| matches!(ask, KvRequest::Apply(_)), applied(&KvCommandResult::Noted));
    assert_eq!(kv.put("a", "1").await, Err(unexpected("Noted")));
}

#[tokio::test(start_paused = true)]
async fn write_in_forgotten_session_is_repeated_unless_it_may_have_run() {
    let (world, kv) = single().await;
    let forgotten = || applied(&KvCommandResult::Refused(KvRejection::Forgotten));
    world.reply_next(|ask| matches!(ask, KvRequest::Apply(_)), vec![forgotten()]);
    let taken = Error::NotDone("the session id belongs to another client".to_owned());
    assert_eq!(kv.put("a", "1").await, Err(taken));
    world.reply_next(is_txn, vec![forgotten()]);
    kv.put("a", "2").await.unwrap();

    let lost = || declined(KvErrorResponse::Unknown { reason: "lost".to_owned(), leader: None });
    let full = KvRejection::Full { what: "bytes".to_owned(), len: 2, max: 1 };
    for (why, reply) in [
        (KvRejection::Forgotten.to_string(), forgotten()),
        ("denied".to_owned(), denied()),
        (full.to_string(), declined(full)),
    ] {
        world.reply_next(is_txn, vec![lost(), reply]);
        assert_eq!(kv.put("a", "3").await, Err(Error::Unknown(why)));
    }
    assert_eq!(kv.get("a").await.unwrap().unwrap().version, 1);
}

#[tokio::test(start_paused = true)]
async fn writes_without_response_are_unknown_and_unsent_ones_are_not_done() {
    let (world, kv) = single().await;
    kv.put("a", "1").await.unwrap();
    world.group.wires.paused.lock().insert(node(1), (timer::now() + TTL).into());
    let impatient = kv.timeout(SHORT);
    for written in join_all(["a", "b", "c"].map(|key| impatient.put(key, "2"))).await {
        assert!(matches!(written, Err(Error::Unknown(_))), "{written:?}");
    }
    let large = || vec![0; VALUE_LEN_MAX];
    let in_flight = join_all((0..4).map(|_| kv.put("a", large())));
    let (_, waiting) = tokio::join!(biased; in_flight, impatient.put("b", large()));
    assert_eq!(waiting, Err(Error::NotDone("too many commands are in flight".to_owned())));
}

#[tokio::test(start_paused = true)]
async fn reads_are_sent_alone_when_voter_does_not_understand_their_batch() {
    let (world, kv) = single().await;
    let keys = ["a", "b", "c"];
    for key in keys {
        kv.put(key, key).await.unwrap();
    }
    for reply in [unknown_request(), Some(Ok(KvResponse::Batch(Vec::new())))] {
        world.reply_always(|ask| matches!(ask, KvRequest::Reads { .. }), reply);
        let found = join_all(keys.map(|key| kv.get(key))).await;
        let values: Vec<_> = found.into_iter().map(|item| item.unwrap().unwrap().value).collect();
        assert_eq!(values, keys);
    }
}

#[tokio::test(start_paused = true)]
async fn refused_write_is_not_done_and_node_without_voter_is_named() {
    let (world, kv) = single().await;
    world.reply_always(is_txn, unknown_request());
    let why = format!("{}: unknown variant", node(1).short());
    assert_eq!(kv.put("a", "1").await, Err(Error::NotDone(why)));
    world.group.wires.serve(node(9), Lane::KnownVoters, Arc::new(world.services[&1].clone()));
    assert_fails(kv.operator().status(Some(node(9))).await, NO_MEMBER);
}

/// Puts the key `a` with a TTL again, and returns true if the key keeps its lease.
async fn keeps_lease(kv: &Kv) -> bool {
    let before = kv.get("a").await.unwrap().unwrap();
    kv.put("a", "1").ttl(TTL).await.unwrap();
    let after = kv.get("a").await.unwrap().unwrap();
    assert!(after.version == before.version + 1 && after.lease.is_some(), "{after:?}");
    after.lease == before.lease
}

#[tokio::test(start_paused = true)]
async fn put_with_ttl_takes_new_lease_only_when_old_one_is_unusable() {
    let (world, kv) = single().await;
    kv.put("a", "1").ttl(TTL).await.unwrap();
    let conflict =
        |item| applied(&KvCommandResult::Done { held: false, found: vec![item], revision: 0 });
    world.reply_next(is_txn, vec![conflict(kv.get("a").await.unwrap())]);
    assert!(keeps_lease(&kv).await, "a concurrent refresh has cost the lease");
    for reply in [conflict(None), applied(&KvCommandResult::Refused(KvRejection::NoLease(1)))] {
        world.reply_next(is_txn, vec![reply]);
        assert!(!keeps_lease(&kv).await);
    }
    let replies = vec![declined(KvRejection::NoLease(1)), denied()];
    world.reply_next(|ask| matches!(ask, KvRequest::KeepAlive(_)), replies);
    assert!(!keeps_lease(&kv).await);
    assert_eq!(kv.put("a", "1").ttl(TTL).await, Err(Error::Forbidden("denied".to_owned())));

    world.reply_always(|ask| matches!(ask, KvRequest::Leases { .. }), unknown_request());
    assert_eq!(kv.leases(None).await, Err(Error::Unsupported("list leases".to_owned())));
    assert!(!keeps_lease(&kv).await);
}

#[tokio::test(start_paused = true)]
async fn delete_prefix_deletes_grown_values_one_by_one_and_reports_partial_deletion() {
    let (world, kv) = single().await;
    for key in ["a", "b", "c"] {
        kv.put(key, "1").await.unwrap();
    }
    let grown = || declined(KvRejection::TooLong { what: "answer".to_owned(), len: 2, max: 1 });
    world.reply_next(is_txn, vec![grown(), None, denied(), grown()]);
    let partial = Error::Unknown("denied; 1 keys were deleted before".to_owned());
    assert_eq!(kv.delete_prefix("").await, Err(partial));
    assert_eq!(kv.delete_prefix("").await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn restore_of_many_leases_skips_one_that_expires_meanwhile() {
    let (world, kv) = single().await;
    for number in 0..20 {
        kv.put(format!("k/{number}"), "1").ttl(TTL).await.unwrap();
    }
    let backup = kv.backup().await.unwrap();
    let shown = format!("{backup:?}");
    assert!(shown.ends_with("keys: 20, leases: 20 }, .. }"), "{shown}");
    kv.delete_prefix("").await.unwrap();
    world.reply_next(is_txn, vec![None, declined(KvRejection::NoLease(1))]);
    kv.restore(&backup).await.unwrap();
    assert_eq!(kv.get(RESTORING).await, Ok(None));
    assert_eq!(kv.delete_prefix("k/").await, Ok(19));
}

#[tokio::test(start_paused = true)]
async fn map_write_is_not_done_when_no_transaction_holds() {
    let (world, kv) = single().await;
    let map = kv.timeout(SHORT).map::<u8>("m/");
    map.insert("a", &1).await.unwrap();
    let conflict = KvCommandResult::Done { held: false, found: Vec::new(), revision: 0 };
    world.reply_always(is_txn, applied(&conflict));
    assert_fails(map.update("a", |value| *value += 1).await, "other clients changed the entry");
    assert_fails(map.insert("a", &2).await, "without conditions was refused");
}
