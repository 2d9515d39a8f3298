//! Backups under load, their restore, and deletion by prefix.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use macula_platform_raft as raft;

use crate::kv::command::{Txn, TxnOp};
use crate::kv::harness::World;
use crate::kv::limits::{CLAIMS, OPS_MAX, PAGE_MAX, RESTORING, VALUE_LEN_MAX};
use crate::kv::{Backup, Error, Kv};

const TTL: Duration = Duration::from_secs(60);

async fn store(voters: u8) -> (World, Kv) {
    let mut world = World::of(voters, raft::Config::default()).await;
    let kv = world.client();
    (world, kv)
}

fn put(key: String, value: &str) -> TxnOp {
    TxnOp::Put { key: key.into(), value: value.to_owned().into(), lease: None }
}

/// Puts `count` keys with a prefix.
async fn fill(kv: &Kv, prefix: &str, count: usize) {
    let puts: Vec<_> = (0..count).map(|at| put(format!("{prefix}{at:05}"), "first")).collect();
    for then in puts.chunks(OPS_MAX) {
        kv.txn(Txn { then: then.to_vec(), ..Txn::default() }).await.unwrap();
    }
}

async fn all(kv: &Kv) -> BTreeMap<Bytes, Bytes> {
    let (mut pages, mut all) = (kv.prefix(""), BTreeMap::new());
    while let Some(page) = pages.next().await.unwrap() {
        all.extend(page.items.into_iter().map(|(key, item)| (key, item.value)));
    }
    all
}

/// Changes, adds and deletes keys on all pages, without end.
async fn write(kv: Kv, writer: usize) {
    for round in 0..usize::MAX {
        let key = |step: usize| format!("k/{:05}", (round * step + writer * 700) % (3 * PAGE_MAX));
        let value = format!("{writer}/{round}");
        let then = vec![
            put(key(991), &value),
            put(key(617) + "+", &value),
            TxnOp::Delete(key(331).into()),
        ];
        drop(kv.txn(Txn { then, ..Txn::default() }).await);
    }
}

#[tokio::test(start_paused = true)]
async fn backup_under_load_has_keys_of_one_revision_when_leader_fails() {
    let (mut world, kv) = store(3).await;
    let mut history = kv.watch("", None).await.unwrap();
    fill(&kv, "k/", 3 * PAGE_MAX).await;
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..4 {
        writers.spawn(write(world.client(), writer));
    }
    let acknowledged = kv.put("acknowledged", "1").await.unwrap();
    let calm = kv.backup().await.unwrap();
    let leader = world.leader().await;
    let killing = async {
        tokio::time::sleep(Duration::from_millis(8)).await;
        world.kill(leader).await;
    };
    let (disturbed, ()) = tokio::join!(kv.backup(), killing);
    drop(writers);
    kv.put("end", "1").await.unwrap();
    assert!(calm.revision() > acknowledged, "no key changed during the backup");

    let (_other_world, other) = store(1).await;
    let (mut expected, mut next) = (BTreeMap::new(), history.next().await.unwrap());
    for backup in [calm, disturbed.unwrap()] {
        while next.revision <= backup.revision() {
            match next.item {
                Some(item) => expected.insert(next.key, item.value),
                None => expected.remove(&next.key),
            };
            next = history.next().await.unwrap();
        }
        let backup = Backup::from_bytes(backup.as_bytes().to_vec()).unwrap();
        other.restore(&backup).force().await.unwrap();
        assert!(all(&other).await == expected, "other keys than at revision {}", backup.revision());
    }
}

#[tokio::test(start_paused = true)]
async fn restore_keeps_large_values_and_leases_but_no_elections() {
    let (_world, kv) = store(1).await;
    for key in ["large/1", "large/2", "large/3"] {
        kv.put(key, vec![0xff; VALUE_LEN_MAX]).await.unwrap();
    }
    let (shared, leads) = (kv.grant(TTL).await.unwrap().lease, kv.grant(TTL).await.unwrap().lease);
    for key in [&b"a"[..], b"z\xff"] {
        kv.put(key, "").lease(shared).await.unwrap();
    }
    let expected = all(&kv).await;
    kv.put(format!("{CLAIMS}job"), "").lease(leads).await.unwrap();
    let backup = kv.backup().await.unwrap();
    assert_eq!((backup.keys(), backup.leases()), (5, 1));

    let (_other_world, other) = store(1).await;
    other.restore(&backup).await.unwrap();
    assert!(all(&other).await == expected, "the keys differ");
    let leases = other.leases(None).await.unwrap().leases;
    assert_eq!((leases.len(), leases[0].ttl, leases[0].keys.len()), (1, TTL, 2));
    tokio::time::sleep(TTL * 2).await;
    assert_eq!(all(&other).await.len(), 3, "the restored lease did not expire");
}

#[tokio::test(start_paused = true)]
async fn restore_needs_force_for_store_with_keys_and_after_interruption() {
    let (_world, kv) = store(1).await;
    fill(&kv, "k/", 4 * OPS_MAX).await;
    let (backup, expected) = (kv.backup().await.unwrap(), all(&kv).await);
    let (_other_world, other) = store(1).await;
    other.put("own", "1").await.unwrap();
    assert_eq!(other.restore(&backup).await, Err(Error::NotEmpty { key: "own".to_owned() }));
    assert_eq!(all(&other).await.len(), 1);

    // A restore stops when another one begins.
    let mut watch = other.watch("k/", None).await.unwrap();
    let disturbing = async {
        watch.next().await.unwrap();
        other.put(RESTORING, "another").await.unwrap();
    };
    let (stopped, ()) = tokio::join!(other.restore(&backup).force().into_future(), disturbing);
    assert!(stopped.unwrap_err().may_have_run());
    assert_eq!(other.restore(&backup).await, Err(Error::Restoring));
    assert_eq!(other.backup().await.unwrap_err(), Error::Restoring);

    assert!(other.restore(&backup).force().await.unwrap().deleted > 0);
    assert_eq!(all(&other).await, expected);
}

#[tokio::test(start_paused = true)]
async fn delete_prefix_deletes_many_and_large_keys_but_no_others() {
    let (_world, kv) = store(1).await;
    fill(&kv, "m/", 2 * OPS_MAX + 1).await;
    for number in 0..5 {
        kv.put(format!("m/large/{number}"), vec![0; VALUE_LEN_MAX]).await.unwrap();
    }
    for key in ["m", "m0"] {
        kv.put(key, "").await.unwrap();
    }
    let (election, lease) = (format!("{CLAIMS}job"), kv.grant(TTL).await.unwrap().lease);
    kv.put(election.clone(), "").lease(lease).await.unwrap();
    assert_eq!(kv.delete_prefix("m/").await, Ok(2 * 128 + 6));
    assert_eq!(all(&kv).await.into_keys().collect::<Vec<_>>(), ["m", "m0", &election]);
    assert_eq!(kv.delete_prefix("m/").await, Ok(0));
    assert_eq!(kv.delete_prefix("").await, Ok(2));
    assert_eq!(all(&kv).await.into_keys().collect::<Vec<_>>(), [election]);
}
