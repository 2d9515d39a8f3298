//! Refusals and failures of repairs, deletions, copies and exports.

use std::fmt::Debug;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::settings::{ms, secs};
use macula_platform_raft::harness::until;
use macula_platform_store::kv::limits::ROW_STORE;

use super::account::{Account, AccountOp, KIND, address, call, request, send};
use super::cluster::{AccountCluster, CALLER, ClusterSetup};
use super::shelf::{ShelfOp, run_ops};
use crate::limits::{PAGE_ROWS, RECORD_LEN_MAX};
use crate::placement::table::COPY_KEY;
use crate::rows::record::{EntityRecord, encode};
use crate::wire::REPAIR_REQUEST;
use crate::wire::repair::DROPS_MAX;
use crate::{
    EntityClient, EntityMessage, EntityRepair, EntityRequest, EntityRuntimeInternals as _, Error,
    KindOptions, StoredEntryPage, read_entries, rows,
};

/// Checks the variant of an error, and a part of its text.
#[track_caller]
pub(super) fn assert_fails<T: Debug>(
    result: Result<T, Error>,
    variant: fn(String) -> Error,
    part: &str,
) {
    let error = result.unwrap_err();
    let is_variant =
        std::mem::discriminant(&error) == std::mem::discriminant(&variant(String::new()));
    assert!(is_variant && error.to_string().contains(part), "{error:?}");
}

fn valid_state() -> EntityRepair {
    EntityRepair::ReplaceState(encode(&Account::default()))
}

#[tokio::test(start_paused = true)]
async fn repair_without_a_host_retries_and_removes_a_failing_reminder() {
    let mut cluster = AccountCluster::of(1).await;
    let (operator, a) = (cluster.caller.clone(), address("a"));
    cluster.probe.lock().is_poisoned = true;
    call(&operator, "a", AccountOp::Remind { token: 1, delay_ms: 1 }).await.unwrap();
    until(|| cluster.probe.lock().later_attempts > 0).await;
    cluster.stop(11).await;

    assert_eq!(operator.repair(&a, EntityRepair::Retry).await, Ok(1));
    for count in [1, 0] {
        let removal = EntityRepair::RemoveReminder("1".to_owned());
        assert_eq!(operator.repair(&a, removal).await, Ok(count));
    }
    assert!(operator.stored(&a).await.unwrap().unwrap().reminders.is_empty());
    assert_eq!(cluster.stored("a").await.log, [1]);
}

#[tokio::test(start_paused = true)]
async fn repair_without_a_host_names_its_failure_and_changes_nothing() {
    let mut cluster = AccountCluster::of(1).await;
    let (operator, a) = (cluster.caller.clone(), address("a"));
    call(&operator, "a", AccountOp::Append(1)).await.unwrap();
    cluster.stop(11).await;

    let unstored = operator.repair(&address("b"), valid_state()).await;
    assert_fails(unstored, Error::Invalid, "nothing is stored for account/b");
    let too_long = EntityRepair::ReplaceState(vec![0; RECORD_LEN_MAX + 1].into());
    assert_fails(operator.repair(&a, too_long).await, Error::Full, "1000001 bytes");
    assert_eq!(operator.repair(&address("b"), EntityRepair::Erase).await, Ok(0));

    cluster.rates.lock().is_full = true;
    let longer = EntityRepair::ReplaceState(encode(&"x".repeat(1_000)));
    assert_fails(operator.repair(&a, longer).await, Error::Full, "the entity store is full");
    cluster.rates.lock().is_full = false;

    cluster.setup.faults.lock().failing = "commit";
    assert_fails(operator.repair(&a, valid_state()).await, Error::Unknown, "commit is refused");
    let erased = operator.repair(&a, EntityRepair::Erase).await;
    assert_fails(erased, Error::Unknown, "the deletion of account/a is not complete");
    let deleted = operator.delete_prefix("a").await;
    assert_fails(deleted, Error::Unknown, "the deletion is incomplete, so repeat it (0 deleted)");
    assert_eq!(cluster.stored("a").await.log, [1]);
}

#[tokio::test(start_paused = true)]
async fn repair_whose_last_host_crashes_has_an_unknown_outcome_if_the_store_fails() {
    for failing in ["acquire", "commit"] {
        let mut cluster = AccountCluster::of(1).await;
        call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap();
        cluster.kill(11);
        cluster.setup.faults.lock().failing = failing;

        let repaired = cluster.caller.repair(&address("a"), valid_state()).await;
        assert_fails(repaired, Error::Unknown, &format!("{failing} is refused"));
    }
}

#[tokio::test(start_paused = true)]
async fn repair_of_a_later_release_is_unsupported() {
    let cluster = AccountCluster::of(1).await;
    let message = EntityMessage { name: REPAIR_REQUEST.to_owned(), body: encode(&"compact") };
    let repair = EntityRequest { message, ..request("a", &AccountOp::Read) };
    let client = EntityClient::new(&cluster.caller);
    let reply = Box::pin(client.call_with_retries(None, repair)).await;
    assert_fails(reply, Error::Unsupported, "compact");
}

#[tokio::test(start_paused = true)]
async fn damaged_rows_stay_if_their_repair_cannot_finish() {
    let cluster = AccountCluster::of(1).await;
    let (host, a) = (&cluster.hosts[&11].runtime, address("a"));
    let keys = [rows::state(&a), rows::own_rows(&a) + "entry"];
    cluster.memory.rows.lock().extend(keys.clone().map(|key| (key, "junk".into())));

    cluster.setup.faults.lock().undecodable = Some("a");
    assert_fails(host.repair(&a, valid_state()).await, Error::Invalid, "the new state is refused");

    cluster.setup.faults.lock().failing = "commit";
    let failed = host.repair(&a, EntityRepair::Delete).await;
    assert_fails(failed, Error::Unknown, "damaged rows of account/a may be left");
    cluster.setup.faults.lock().failing = "";

    cluster.caller.0.parts.kv.put(COPY_KEY, "").await.unwrap();
    let refused = host.repair(&a, EntityRepair::Delete).await;
    assert_fails(refused, Error::Conflict, "being copied to another store");
    assert!(keys.iter().all(|key| cluster.memory.rows.lock().contains_key(key)));
}

#[tokio::test(start_paused = true)]
async fn deletion_of_a_prefix_finds_damaged_records_and_receivers_behind_a_long_inbox() {
    let cluster = AccountCluster::without_host().await;
    let message = encode(&request("a", &AccountOp::Read).message);
    for to in ["acme/a", "acme/b"] {
        let key = |stamp| rows::message(&address(to), stamp, &address("zeta/a"));
        let inbox = (0..=PAGE_ROWS as u64).map(|stamp| (key(stamp), message.clone()));
        cluster.memory.rows.lock().extend(inbox);
    }
    cluster.memory.rows.lock().insert(rows::state(&address("acme/c")), "junk".into());

    assert_eq!(cluster.caller.count_prefix("acme/", None).await.unwrap()[KIND], 3);
    assert_eq!(cluster.caller.delete_tenant("acme").await, Ok(3));
    assert!(cluster.caller.count_prefix("acme/", None).await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn count_of_volatile_entities_fails_while_their_host_is_silent() {
    let options = KindOptions { is_volatile: true, ..KindOptions::default() };
    let cluster =
        AccountCluster::start(1, ClusterSetup { options, ..ClusterSetup::default() }).await;
    cluster.world.group.wires.cut_pair(CALLER, 11, true);
    let counted = cluster.caller.count_prefix("acme/", None).await;
    assert_fails(counted, Error::Unavailable, "does not respond: try again");
}

#[tokio::test(start_paused = true)]
async fn deletion_of_one_entity_refuses_a_kind() {
    let cluster = AccountCluster::of(0).await;
    let refused = cluster.caller.delete(KIND, "a").kind(KIND).await;
    assert_fails(refused, Error::Invalid, "has the option `kind`");
}

#[tokio::test(start_paused = true)]
async fn deletion_whose_purge_misses_a_voter_has_an_unknown_outcome() {
    let mut cluster = AccountCluster::without_host().await;
    cluster.world.kill(3).await;
    let purged = cluster.caller.delete_tenant("acme").purge().await;
    assert_fails(purged, Error::Unknown, "voters may still have their bytes, so repeat the purge");
}

#[tokio::test(start_paused = true)]
async fn final_deletion_removes_the_content_of_replies_in_rows_of_their_own() {
    for has_host in [true, false] {
        let mut cluster = AccountCluster::of(1).await;
        let (operator, a) = (cluster.caller.clone(), address("a"));
        let once = Some("secret".to_owned());
        send(&operator, EntityRequest { once, ..request("a", &AccountOp::Append(1)) })
            .await
            .unwrap();
        call(&operator, "a", AccountOp::Pad(RECORD_LEN_MAX - 300)).await.unwrap();
        let keyed = rows::replies(&a) + "once/secret";
        assert!(cluster.memory.rows.lock().contains_key(&keyed));
        if !has_host {
            cluster.stop(11).await;
        }

        assert_eq!(operator.delete(KIND, "a").await, Ok(1));
        let stored = cluster.memory.rows.lock().clone();
        assert!(!stored.contains_key(&keyed));
        assert!(!EntityRecord::from_row(&stored[&rows::state(&a)]).unwrap().rows.erases_replies);
    }
}

#[tokio::test(start_paused = true)]
async fn copy_is_refused_without_entities_and_during_another_copy() {
    let mut cluster = AccountCluster::of(0).await;
    let operator = cluster.caller.clone();
    assert_fails(operator.copy_to("kv", false).await, Error::Conflict, "no entities to copy");

    cluster.add_host().await;
    call(&operator, "a", AccountOp::Append(1)).await.unwrap();
    let unset = operator.copy_to("memory-next", false).await;
    assert_fails(unset, Error::Conflict, "set entities.postgres_next_url_file");

    let kv = &operator.0.parts.kv;
    let marker = kv.get(ROW_STORE).await.unwrap();
    kv.put(COPY_KEY, "").await.unwrap();
    assert_fails(operator.copy_to("kv", false).await, Error::Conflict, "another copy");
    assert_eq!(kv.get(ROW_STORE).await.unwrap(), marker);
}

#[tokio::test(start_paused = true)]
async fn reads_of_entries_refuse_bad_cursors_and_name_damaged_rows() {
    let cluster = AccountCluster::of(1).await;
    let (operator, a) = (&cluster.caller, address("a"));
    let ops =
        [ShelfOp::Push { count: 2, padding: 0 }, ShelfOp::Insert { from: 0, count: 1, padding: 0 }];
    run_ops(operator, a.clone(), 1, &ops).await.unwrap();
    let collections = operator.stored(&a).await.unwrap().unwrap().collections;
    let [log, map] = [collections[0].id, collections[1].id];

    assert_eq!(read_entries(operator, &a, log ^ map, None, 1).await, Ok(None));
    let behind = read_entries(operator, &a, log, Some("1"), 1).await;
    assert_eq!(behind, Ok(Some(StoredEntryPage::default())));
    let invalid = read_entries(operator, &a, log, Some("x"), 1).await;
    assert_fails(invalid, Error::Invalid, "`after` is no index of a log");

    let entry = rows::own_rows(&a) + &rows::reference::entry_key(map, "z");
    cluster.memory.rows.lock().insert(entry, Bytes::from("junk"));
    let damaged = read_entries(operator, &a, map, None, 10).await;
    assert_fails(damaged, Error::Undecodable, "the entry \"z\" of account/a is damaged");
    // The map now has one row more than its reference says.
    assert_fails(operator.export(&a).await, Error::Conflict, "export with `--references`");
}

#[tokio::test(start_paused = true)]
async fn collections_limit_a_request_a_page_and_an_export() {
    let cluster = AccountCluster::of(1).await;
    let run = async |op| run_ops(&cluster.caller, address("a"), 1, &[op]).await;
    let push = |count| ShelfOp::Push { count, padding: 500_000 };
    assert_fails(run(push(34)).await, Error::Full, "add the rest in further requests");

    run(push(17)).await.unwrap();
    run(push(17)).await.unwrap();
    assert_fails(run(ShelfOp::ReadAll).await, Error::Invalid, "ask for fewer entries");
    let exported = cluster.caller.export(&address("a")).await.map(drop);
    assert_fails(exported, Error::Invalid, "bytes with its collections");
}

#[tokio::test(start_paused = true)]
async fn commits_take_the_time_that_a_benchmark_sets() {
    let cluster = AccountCluster::of(1).await;
    let host = &cluster.hosts[&11].runtime;
    let keeper_writes = host.keeper_writes();
    host.slow_down_commits(700);
    let began = TokioClock.now();
    call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap();
    let took = TokioClock.now() - began;
    assert!((ms(700)..secs(1)).contains(&took), "the call took {took:?}");
    assert_eq!(host.keeper_writes(), keeper_writes, "an account counts as a keeper");
}

#[tokio::test(start_paused = true)]
async fn drop_of_many_messages_says_how_many_were_dropped_before_a_failure() {
    let cluster = AccountCluster::without_host().await;
    let a = address("a");
    let key = |stamp| rows::message(&a, stamp, &address("b"));
    let keys: Vec<_> = (0..=DROPS_MAX as u64).map(key).collect();
    cluster.memory.rows.lock().extend(keys.iter().map(|key| (key.clone(), Bytes::new())));
    let ids = keys.iter().map(|key| rows::message_id(key).to_owned()).collect();

    // The reads before the second commit take longer than this wait needs to see the first one.
    let fail = async {
        until(|| !cluster.memory.rows.lock().contains_key(&keys[0])).await;
        cluster.setup.faults.lock().failing = "commit";
    };
    let repair = Box::pin(cluster.caller.repair(&a, EntityRepair::DropMessages(ids)));
    let (dropped, ()) = tokio::join!(repair, fail);
    assert_fails(dropped, Error::Unknown, "64 messages were dropped, and then");
    assert!(cluster.memory.rows.lock().contains_key(&keys[DROPS_MAX]));
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_deletion_refuses_an_invalid_id() {
    let cluster = AccountCluster::of(0).await;
    let refused = cluster.caller.delete(KIND, "").wait_only().await;
    assert_fails(refused, Error::Invalid, "the id of an entity");
}
