//! Final deletion of entities that have jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use macula_core::random::SeededRng;
use macula_platform_entity::harness::{millis, pick};
use macula_platform_entity::{
    CallOrigin, EntityAddress, EntityClient, EntityMessage, EntityRepair, EntityRequest, Error,
    SessionCall,
};
use tokio::time::sleep;

use super::audit::{RECORD, Snapshot, require};
use super::cluster::{HOUR, JobCluster, MS, SECOND, queue, setup};
use super::defects::QueueDefect;
use super::program::{ORDER, Step, Submission, Task, peak, slow, task};
use crate::JobsInternals as _;
use crate::record::QueueSenders;
use crate::rows::{self, decode, encode};
use crate::wire::Request;

fn order(id: &str) -> EntityAddress {
    EntityAddress::new(ORDER, id).unwrap()
}

fn plain(token: u64) -> Submission {
    Submission::of(task(token, &[]))
}

fn delayed(token: u64) -> Submission {
    Submission { delay_ms: 36_000_000, omits_report: true, ..plain(token) }
}

fn goodbye(token: u64) -> Submission {
    Submission { deletes: true, ..plain(token) }
}

fn reported(end: &Snapshot) -> Vec<u64> {
    end.orders.reports.iter().map(|(token, ..)| *token).collect()
}

async fn start() -> JobCluster {
    let (mut cluster, _) = JobCluster::of(queue()).await;
    cluster.host_orders().await;
    cluster
}

async fn erase(cluster: &JobCluster, id: &str) -> Result<usize, Error> {
    Box::pin(cluster.nodes.caller.repair(&order(id), EntityRepair::Erase)).await
}

fn last_host(cluster: &JobCluster) -> u8 {
    *cluster.nodes.hosts.keys().next_back().unwrap()
}

/// Waits until no job is ready, no message waits, and no record has a deletion.
async fn settled(cluster: &JobCluster) -> Snapshot {
    let is_settled = |it: &Snapshot| {
        let stored = cluster.nodes.memory.rows.lock();
        it.messages == 0
            && it.jobs(rows::READY).next().is_none()
            && !stored.values().any(|row| String::from_utf8_lossy(row).contains("is_closed"))
    };
    cluster.until_stored(is_settled).await
}

#[tokio::test(start_paused = true)]
async fn deletion_removes_jobs_in_all_states_and_spares_new_ones() {
    let cluster = start().await;
    let keyed = |task| Submission { key: Some("k".to_owned()), ..Submission::of(task) };
    let unique = |token| Submission { unique: Some("u".to_owned()), ..delayed(token) };
    let dead = Submission { omits_report: true, ..Submission::of(task(1, &[Step::GiveUp])) };
    let old = [dead, keyed(task(2, &[Step::Hang])), keyed(task(3, &[])), unique(4)];
    for new in old.into_iter().chain((100..170).map(delayed)) {
        new.place(&cluster.jobs, "a").await.unwrap();
    }
    delayed(5).place(&cluster.jobs, "b").await.unwrap();
    cluster.until(|it| [it.dead, it.running, it.blocked, it.delayed] == [1, 1, 1, 72]).await;

    for new in [goodbye(6), plain(7), keyed(task(8, &[])), unique(9)] {
        new.place(&cluster.jobs, "a").await.unwrap();
    }
    let end = settled(&cluster).await;
    assert_eq!(end.orders.placed, [7, 8, 9, 5]);
    assert_eq!(BTreeSet::from_iter(reported(&end)), BTreeSet::from([7, 8]));
    cluster.until(|it| [it.dead, it.blocked, it.delayed, it.done] == [0, 0, 2, 3]).await;

    let runs = cluster.runs(Clone::clone);
    assert!(runs.iter().all(|run| run.token != 3), "a deleted job has started");
    assert_eq!(peak(runs.iter().filter(|run| matches!(run.token, 2 | 8))), 1);
}

#[tokio::test(start_paused = true)]
async fn deletion_drops_messages_and_leaves_no_row_with_or_without_a_host() {
    for has_host in [true, false] {
        let mut cluster = start().await;
        cluster.queue.pause().await.unwrap();
        plain(1).place(&cluster.jobs, "a").await.unwrap();
        if !has_host {
            cluster.stop(last_host(&cluster)).await;
        }
        let shard = order("a").shard_number();
        let key = |stamp: u64| format!("inbox/order/{shard:03}/a\t{stamp:016x}-order/b");
        let messages = (0..300).map(|stamp| (key(stamp), encode(&"undecodable")));
        cluster.nodes.memory.rows.lock().extend(messages);

        assert_eq!(erase(&cluster, "a").await, Ok(1));
        assert!(!cluster.nodes.memory.rows.lock().contains_key(&key(299)));
        if !has_host {
            cluster.host_orders().await;
        }
        assert!(settled(&cluster).await.rows.is_empty());
        assert_eq!(erase(&cluster, "a").await, Ok(0));

        cluster.skip(HOUR);
        let stored = &cluster.nodes.memory.rows;
        cluster.until_stored(|_| !stored.lock().keys().any(|key| key.ends_with("/a"))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_refuses_waiting_calls_and_retries() {
    let cluster = start().await;
    delayed(1).place(&cluster.jobs, "b").await.unwrap();

    // Both calls wait for the read of the record.
    cluster.nodes.setup.faults.lock().delay = 300 * MS;
    let first = goodbye(2);
    let (deleted, overtaken) = tokio::join!(first.place(&cluster.jobs, "a"), async {
        sleep(50 * MS).await;
        plain(3).place(&cluster.jobs, "a").await
    });
    cluster.nodes.setup.faults.lock().delay = MS;
    assert_eq!(deleted, Ok(()));
    assert!(matches!(overtaken, Err(Error::Conflict(_))), "{overtaken:?}");

    let session = Some(SessionCall::new(77, 1).resend(true));
    let origin = Box::new(CallOrigin { user: "ada".into(), session });
    let message = EntityMessage { name: "place".to_owned(), body: encode(&plain(4)) };
    let request = EntityRequest { to: order("a"), message, once: None, timeout: 5 * SECOND };
    let retried = EntityClient::new(&cluster.nodes.caller).call_from(Some(origin), request).await;
    assert!(matches!(retried, Err(Error::Unknown(_))), "{retried:?}");
    assert_eq!(settled(&cluster).await.orders.placed, [1]);
}

#[tokio::test(start_paused = true)]
async fn deletion_works_beyond_the_quota_and_in_a_full_store() {
    let mut setup = setup();
    setup.config.tenant_quota_kib = 8;
    let (mut cluster, _) = JobCluster::with(setup, queue()).await;
    cluster.host_orders().await;
    delayed(1).place(&cluster.jobs, "acme/a").await.unwrap();

    cluster.nodes.rates.lock().is_full = true;
    let mut last = goodbye(2);
    last.task.padding = "x".repeat(20_000);
    last.place(&cluster.jobs, "acme/a").await.unwrap();
    let end = settled(&cluster).await;
    assert!(end.rows.is_empty() && end.orders.placed.is_empty(), "{end:?}");
    assert_eq!(cluster.runs(|run| run.token), [2]);
}

#[tokio::test(start_paused = true)]
async fn deletion_frees_the_once_keys_of_the_jobs_that_it_removes() {
    let cluster = start().await;
    let once = |token: u64| Submission {
        once: Some(token.to_string()),
        omits_report: true,
        ..plain(token)
    };
    once(1).place(&cluster.jobs, "a").await.unwrap();
    Submission { delay_ms: 36_000_000, ..once(2) }.place(&cluster.jobs, "a").await.unwrap();
    cluster.until(|it| [it.done, it.delayed] == [1, 1]).await;

    erase(&cluster, "a").await.unwrap();
    for token in [1, 2] {
        once(token).place(&cluster.jobs, "a").await.unwrap();
    }
    settled(&cluster).await;
    assert_eq!(cluster.runs(|run| run.token), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn deletion_of_a_prefix_removes_the_jobs_of_entities_without_a_record() {
    let cluster = start().await;
    delayed(1).place(&cluster.jobs, "acme/a").await.unwrap();
    Submission { omits_report: false, ..delayed(2) }.place(&cluster.jobs, "acme/a").await.unwrap();
    delayed(3).place(&cluster.jobs, "zeta/a").await.unwrap();
    cluster.until(|it| it.delayed == 3).await;
    cluster.nodes.memory.rows.lock().remove("state/order/acme/a").unwrap();

    assert_eq!(cluster.nodes.caller.delete_tenant("acme").await, Ok(0));
    let end = settled(&cluster).await;
    let left = end.jobs(rows::DELAYED).map(|(_, job)| job.entity().cloned());
    assert_eq!(left.collect::<Vec<_>>(), [Some(order("zeta/a"))]);
}

fn has_record(cluster: &JobCluster, id: &str) -> bool {
    cluster.nodes.memory.rows.lock().contains_key(&format!("state/order/{id}"))
}

/// Returns the number of the delayed jobs in all queues.
async fn delayed_count(cluster: &JobCluster) -> u64 {
    cluster.jobs.queues("").await.unwrap().iter().map(|queue| queue.delayed).sum()
}

/// Waits until the record of an expired entity has left the store.
async fn until_forgotten(cluster: &JobCluster, id: &str) {
    let is_gone = |_: &Snapshot| {
        cluster.skip(HOUR / 60);
        !has_record(cluster, id)
    };
    cluster.until_stored(is_gone).await;
}

#[tokio::test(start_paused = true)]
async fn deletion_removes_the_jobs_of_an_entity_whose_record_is_gone() {
    let mut cluster = start().await;
    let ids = ["acme/outside", "acme/itself", "zeta/unhosted", "zeta/spared"];
    for id in ids {
        for tenant in [None, Some(order(id).tenant().to_owned())] {
            Submission { expires: true, tenant, ..delayed(1) }
                .place(&cluster.jobs, id)
                .await
                .unwrap();
        }
    }
    for id in ids {
        until_forgotten(&cluster, id).await;
    }
    assert_eq!(delayed_count(&cluster).await, 8);

    cluster.nodes.caller.delete(ORDER, "acme/outside").await.unwrap();
    assert_eq!(delayed_count(&cluster).await, 6);

    goodbye(2).place(&cluster.jobs, "acme/itself").await.unwrap();
    settled(&cluster).await;
    assert_eq!(delayed_count(&cluster).await, 4);

    cluster.stop(last_host(&cluster)).await;
    cluster.nodes.caller.delete(ORDER, "zeta/unhosted").await.unwrap();
    assert_eq!(delayed_count(&cluster).await, 2);
}

/// Drops the record of an entity and leaves no note, as a restore or a host of release 0.4.0 does.
fn drop_record(cluster: &JobCluster, id: &str) {
    cluster.nodes.memory.rows.lock().remove(&format!("state/order/{id}")).unwrap();
}

#[tokio::test(start_paused = true)]
async fn deletion_removes_the_jobs_in_queues_that_neither_a_record_nor_a_note_names() {
    let mut cluster = start().await;
    let ids = ["acme/outside", "acme/itself", "acme/unhosted", "acme/spared"];
    for id in ids {
        for tenant in [None, Some("acme".to_owned()), Some("zeta".to_owned())] {
            Submission { tenant, ..delayed(1) }.place(&cluster.jobs, id).await.unwrap();
        }
    }
    settled(&cluster).await;
    cluster.stop(last_host(&cluster)).await;
    ids.iter().for_each(|id| drop_record(&cluster, id));

    cluster.nodes.caller.delete(ORDER, "acme/unhosted").await.unwrap();
    assert_eq!(delayed_count(&cluster).await, 9);

    cluster.host_orders().await;
    goodbye(2).place(&cluster.jobs, "acme/itself").await.unwrap();
    settled(&cluster).await;
    assert_eq!(delayed_count(&cluster).await, 6);

    // A new host has read no list for an earlier deletion.
    cluster.stop(last_host(&cluster)).await;
    cluster.host_orders().await;
    delayed(3).place(&cluster.jobs, "acme/outside").await.unwrap();
    cluster.nodes.caller.delete(ORDER, "acme/outside").await.unwrap();
    assert_eq!(delayed_count(&cluster).await, 3);
}

#[tokio::test(start_paused = true)]
async fn deletion_removes_a_job_that_waits_as_a_message_without_a_record() {
    // The larger number of messages fills a page.
    for further in [0, 300] {
        let mut cluster = start().await;
        cluster.stop(cluster.owner().await).await;
        for token in 0..further {
            delayed(token).place(&cluster.jobs, "b").await.unwrap();
        }
        delayed(1).place(&cluster.jobs, "a").await.unwrap();
        cluster.stop(last_host(&cluster)).await;
        drop_record(&cluster, "a");

        erase(&cluster, "a").await.unwrap();
        cluster.add(queue()).await;
        cluster.host_orders().await;
        settled(&cluster).await;
        assert_eq!(delayed_count(&cluster).await, further);
    }
}

#[tokio::test(start_paused = true)]
async fn queue_that_has_not_noted_its_senders_is_asked_until_it_has_collected_them() {
    let mut cluster = start().await;
    for id in ["a", "b"] {
        delayed(1).place(&cluster.jobs, id).await.unwrap();
    }
    cluster.fill(300, |jobs, token| jobs.enqueue(&task(token, &[])).delay(HOUR)).await;
    let queue_host = cluster.owner().await;
    cluster.stop(last_host(&cluster)).await;
    cluster.stop(queue_host).await;
    ["a", "b"].iter().for_each(|id| drop_record(&cluster, id));

    // The record is as an owner of release 0.4.0 writes it.
    let mut record = cluster.snapshot().await.record;
    record.senders = QueueSenders::default();
    record.timer_ms = None;
    let row = encode(&BTreeMap::from([("state", encode(&record))]));
    cluster.nodes.memory.rows.lock().insert(RECORD.to_owned(), row);

    erase(&cluster, "a").await.unwrap();
    let queue_host = cluster.add(queue()).await;
    cluster.until(|it| it.delayed == 301).await;
    cluster.until_stored(|it| it.record.senders.cursor.is_none()).await;

    cluster.skip(HOUR / 60);
    cluster.nodes.caller.delete(ORDER, "b").await.unwrap();
    assert_eq!(delayed_count(&cluster).await, 300);

    // Another kind does not wait for this queue.
    cluster.stop(queue_host).await;
    cluster
        .nodes
        .memory
        .rows
        .lock()
        .insert("state/other/a".to_owned(), encode(&BTreeMap::from([("state", encode(&1))])));
    assert_eq!(cluster.nodes.caller.delete("other", "a").timeout(10 * SECOND).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn entity_that_deletes_itself_leaves_no_message_to_a_dropped_queue() {
    let mut cluster = start().await;
    for id in ["early", "emptied", "removed"] {
        plain(1).place(&cluster.jobs, id).await.unwrap();
    }
    delayed(2).place(&cluster.jobs, "other").await.unwrap();
    cluster.until(|it| [it.done, it.delayed] == [3, 1]).await;
    settled(&cluster).await;
    cluster.stop(cluster.owner().await).await;

    let deletion = Submission { deletes: true, omits_job: true, ..Submission::default() };
    let is_answered = |it: &Snapshot| it.messages == 0;

    // The queue still has a job, so the request has to wait.
    deletion.place(&cluster.jobs, "early").await.unwrap();
    sleep(5 * SECOND).await;
    assert_eq!(cluster.snapshot().await.messages, 1);
    cluster.queue.select().delete().await.unwrap();
    cluster.queue.remove().await.unwrap();
    cluster.until_stored(is_answered).await;

    deletion.place(&cluster.jobs, "removed").await.unwrap();
    cluster.until_stored(is_answered).await;

    let host = cluster.add(queue()).await;
    cluster.until(|_| true).await;
    cluster.stop(host).await;
    deletion.place(&cluster.jobs, "emptied").await.unwrap();
    settled(&cluster).await;
    assert_eq!(cluster.jobs.queues("").await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn deletion_removes_the_jobs_in_any_number_of_queues() {
    for expires in [false, true] {
        let cluster = start().await;
        // The names of these queues take over 4 KiB, and the kind notes only some of them.
        for number in 0..20 {
            let tenant = Some(format!("{number:0>240}"));
            Submission { tenant, expires, ..delayed(1) }.place(&cluster.jobs, "a").await.unwrap();
        }
        Submission { expires: true, ..delayed(2) }.place(&cluster.jobs, "b").await.unwrap();
        until_forgotten(&cluster, "b").await;
        assert_eq!(delayed_count(&cluster).await, 21);

        assert_eq!(cluster.nodes.caller.delete(ORDER, "a").await, Ok(1));
        assert_eq!(delayed_count(&cluster).await, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_of_a_prefix_waits_for_the_jobs_on_their_way_to_a_full_queue() {
    let (mut cluster, _) = JobCluster::of(queue().bytes_max(1_000)).await;
    cluster.host_orders().await;
    let large = Task { padding: "x".repeat(2_000), ..Task::default() };
    let first = cluster.jobs.enqueue(&large).delay(HOUR).await.unwrap().id;
    delayed(1).place(&cluster.jobs, "acme/a").await.unwrap();
    cluster.nodes.memory.rows.lock().remove("state/order/acme/a").unwrap();

    let deletion = || cluster.nodes.caller.delete_tenant("acme").timeout(10 * SECOND);
    let early = deletion().await;
    assert!(matches!(early, Err(Error::Unknown(_))), "{early:?}");

    cluster.queue.cancel(&first).await.unwrap();
    deletion().await.unwrap();
    assert_eq!(settled(&cluster).await.jobs(rows::DELAYED).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn deletion_without_a_host_spares_the_messages_to_a_new_entity() {
    let mut cluster = start().await;
    delayed(1).place(&cluster.jobs, "a").await.unwrap();
    let queue_host = cluster.owner().await;
    cluster.stop(last_host(&cluster)).await;
    cluster.stop(queue_host).await;

    // The deletion has emptied the inbox, and waits for the queue.
    let deletion = tokio::spawn(cluster.nodes.caller.delete(ORDER, "a").into_future());
    cluster.until_stored(|it| it.orders.placed.is_empty()).await;
    let key = format!("inbox/order/{:03}/a\t{:016x}-order/b", order("a").shard_number(), 1);
    let message = EntityMessage { name: "place".to_owned(), body: encode(&plain(2)) };
    cluster.nodes.memory.rows.lock().insert(key.clone(), encode(&message));

    cluster.add(queue()).await;
    assert_eq!(deletion.await.unwrap(), Ok(1));
    assert!(cluster.nodes.memory.rows.lock().contains_key(&key), "the new message is lost");
}

#[tokio::test(start_paused = true)]
async fn accepted_deletion_outlasts_a_failing_store_and_spares_a_new_entity() {
    let mut cluster = start().await;
    delayed(1).place(&cluster.jobs, "a").await.unwrap();
    cluster.until(|it| it.delayed == 1).await;
    cluster.stop(cluster.owner().await).await;

    let deletion = || cluster.nodes.caller.delete(ORDER, "a").timeout(20 * SECOND);
    let rates = Arc::clone(&cluster.nodes.rates);
    let failing = deletion().on_progress(move |_| rates.lock().store = 1.0);
    let progress = failing.run_until_timeout().await.unwrap();
    assert!(progress.is_accepted && !progress.is_finished, "{progress:?}");
    assert!(progress.to_string().contains("store has failed"), "{progress}");

    let waiting = tokio::spawn(deletion().wait_only().timeout(600 * SECOND).into_future());
    sleep(SECOND).await;
    cluster.nodes.rates.lock().store = 0.0;
    cluster.add(queue()).await;
    delayed(2).place(&cluster.jobs, "a").await.unwrap();
    assert_eq!(waiting.await.unwrap(), Ok(0));
    assert_eq!(settled(&cluster).await.orders.placed, [2]);
}

#[tokio::test(start_paused = true)]
async fn deletion_waits_for_a_queue_without_a_host_only_until_that_is_removed() {
    let mut cluster = start().await;
    let operator = cluster.nodes.caller.clone();
    for tenant in [None, Some("acme".to_owned())] {
        let expiring = Submission { expires: true, tenant, ..delayed(1) };
        expiring.place(&cluster.jobs, "acme/old").await.unwrap();
    }
    until_forgotten(&cluster, "acme/old").await;
    cluster.stop(cluster.owner().await).await;
    sleep(5 * SECOND).await;

    let error = operator.delete(ORDER, "acme/a").timeout(10 * SECOND).await.unwrap_err();
    assert!(error.to_string().contains("macula job remove"), "{error}");
    assert_eq!(delayed_count(&cluster).await, 2);

    // Both forms of a deletion go on without a removed queue.
    let queues = cluster.jobs.queues("").await.unwrap();
    erase(&cluster, "zeta/a").await.unwrap();
    for status in queues {
        let queue = cluster.jobs.queue(&status.name);
        queue.select().delete().await.unwrap();
        queue.remove().await.unwrap();
    }
    operator.delete_tenant("zeta").timeout(60 * SECOND).await.unwrap();
    operator.delete(ORDER, "acme/a").wait_only().timeout(60 * SECOND).await.unwrap();
    assert_eq!(settled(&cluster).await.messages, 0);

    // The next list lacks the queues, so a further deletion asks none.
    cluster.skip(HOUR / 60);
    erase(&cluster, "acme/b").await.unwrap();
    assert!(!cluster.nodes.memory.rows.lock().keys().any(|key| key.starts_with("inbox/")));
}

#[test]
fn body_of_an_erasure_is_the_empty_request() {
    assert_eq!(Request::Empty.message().body, encode(&"wait"));
}

/// Enqueues and deletes while stores and calls fail, and the owners of both sides crash.
async fn world(seed: u64, defect: Option<QueueDefect>) -> Result<(), String> {
    let mut rng = SeededRng::from_seed(seed);
    let (mut cluster, mut queue_host) = JobCluster::for_crashes(queue()).await;
    cluster.host_orders().await;
    let mut order_host = last_host(&cluster);
    cluster.nodes.probe.lock().defect = defect;
    cluster.nodes.rates.lock().store = 0.02;
    cluster.nodes.rates.lock().calls = 0.05;

    // Tokens of the acknowledged jobs: of each living entity, and of all deleted ones.
    let mut living = [BTreeSet::new(), BTreeSet::new()];
    let mut deleted = BTreeSet::new();
    for token in 0..40 {
        let index = pick(&mut rng, 0..living.len());
        let id = index.to_string();
        match rng.gen_range(20) {
            0 => {
                cluster.kill(queue_host);
                queue_host = cluster.add(queue()).await;
            }
            1 => {
                cluster.kill(order_host);
                cluster.host_orders().await;
                order_host = last_host(&cluster);
            }
            2..=6 => {
                let mut failures = 0;
                while let Err(error) = erase(&cluster, &id).await {
                    failures += 1;
                    require!(failures < 10, "no deletion succeeds: {error}");
                }
                deleted.append(&mut living[index]);
            }
            draw => {
                let running = Submission::of(slow(token, rng.gen_range(200)));
                let new = if draw < 11 { delayed(token) } else { running };
                if new.place(&cluster.jobs, &id).await.is_ok() {
                    living[index].insert(token);
                }
            }
        }
        sleep(millis(&mut rng, 50)).await;
    }

    cluster.nodes.heal().await;
    let end = settled(&cluster).await;
    let waiting = end.jobs(rows::DELAYED).map(|(key, job)| decode::<Task>(key, &job.body).unwrap());
    let mut found: BTreeSet<_> = waiting.map(|task| task.token).chain(reported(&end)).collect();
    require!(living.iter().all(|it| it.is_subset(&found)), "lost some of {living:?}: {found:?}");
    found.extend(&end.orders.placed);
    require!(found.is_disjoint(&deleted), "kept some of {deleted:?}: {found:?}");
    Ok(())
}

fn run_world(seed: u64, defect: Option<QueueDefect>) -> Result<(), String> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(Box::pin(world(seed, defect)))
}

#[test]
fn deletion_is_final_under_faults() {
    for seed in macula_core::sim::seeds(4) {
        assert_eq!(run_world(seed, None), Ok(()), "MACULA_SEED={seed} replays this");
    }
}

#[test]
fn deletion_world_detects_a_planted_bug() {
    let mut found =
        (0..8).filter_map(|seed| run_world(seed, Some(QueueDefect::ForgetsSender)).err());
    assert!(found.any(|why| why.starts_with("kept")));
}
