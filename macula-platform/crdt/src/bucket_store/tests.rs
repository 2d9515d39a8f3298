//! Buckets that are opened concurrently, and disks that fail.

use futures_util::FutureExt as _;
use macula_core::identity::Keypair;
use macula_platform_storage::harness::faulty::Faulty;
use macula_platform_storage::harness::{Files, assert_fails, node};
use macula_platform_storage::media::{DatabaseFile, Memory};
use redb::TableDefinition;
use tokio::sync::oneshot;

use super::*;
use crate::Crdts;
use crate::CrdtsInternals as _;
use crate::tests::until;

#[tokio::test]
async fn bucket_store_serves_other_buckets_while_one_loads_from_disk() {
    let node = Keypair::from_seed([1; 32]).node_id();
    let origin = ReplicaOrigin { node, new_life: 1, seed: 1 };
    let settings = ReplicationConfig {
        folder: Some("unused".into()),
        durable: vec!["kept".to_owned()],
        hold: vec!["later".to_owned()],
        ..ReplicationConfig::default()
    };
    let store =
        BucketStore::with_storage(settings, Kinds::default(), origin, Some(&Memory::default()))
            .unwrap();
    let (done, end) = oneshot::channel::<()>();
    let (begun, loading) = oneshot::channel::<()>();
    let holder = store.clone();
    // Keeps the disk busy until the test releases it.
    let disk = std::thread::spawn(move || {
        let busy = "busy".into();
        let _loading = holder.0.loader.wait_for_turn(&busy);
        begun.send(()).unwrap();
        end.blocking_recv().unwrap();
    });
    loading.await.unwrap();
    let (kept, taking) = ("kept".into(), store.clone());
    let held = tokio::spawn(async move { taking.open(&kept).await.map(drop) });
    until(async || store.0.loader.is_loading("kept")).await;
    assert!(store.open(&"others".into()).now_or_never().unwrap().is_ok());
    assert_eq!(store.buckets(), ["others".into()]);
    for (bucket, is_known) in [("others", true), ("kept", true), ("later", true), ("no", false)] {
        assert_eq!(store.receive(node, bucket, Replica::not_member_frame()), is_known, "{bucket}");
    }
    done.send(()).unwrap();
    held.await.unwrap().unwrap();
    disk.join().unwrap();
    assert_eq!(store.buckets(), ["kept".into(), "others".into()]);
    assert!(!store.0.loader.is_loading("kept"));
}

/// Returns the store of a node without peers, whose buckets are durable if it has a disk.
fn store_on(disk: Option<&dyn FileStorage>) -> BucketStore {
    let origin = ReplicaOrigin { node: node(1), new_life: 1, seed: 1 };
    let (folder, durable) = (Some("unused".into()), disk.iter().map(|_| "*".to_owned()).collect());
    let settings = ReplicationConfig { folder, durable, ..ReplicationConfig::default() };
    let store = BucketStore::with_storage(settings, Kinds::default(), origin, disk).unwrap();
    store.set_knows_mesh(true);
    store
}

/// Waits for another thread.
fn wait_until(holds: impl Fn() -> bool) {
    let mut polls = (0..60_000).inspect(|_| std::thread::sleep(Duration::from_millis(1)));
    assert!(polls.any(|_| holds()), "the state was not reached");
}

#[test]
fn mesh_change_does_not_overtake_earlier_state_for_new_bucket() {
    let store = store_on(None);
    std::thread::scope(|scope| {
        // Stops the opening thread after it has published the bucket.
        let left = store.0.initial.left.lock();
        scope.spawn(|| store.open(&"a".into()).now_or_never().unwrap().unwrap());
        wait_until(|| store.get("a").is_some());
        // The replica is locked, so the opening thread reads the state and cannot deliver it.
        let meanwhile = store.get("a").unwrap().with_replica(|_| {
            drop(left);
            wait_until(|| store.0.mesh_update.is_locked());
            scope.spawn(|| store.set_reachable(&[node(2)].into()));
            scope.spawn(|| store.set_knows_mesh(false));
            // Time in which unordered changes would take effect.
            std::thread::sleep(Duration::from_millis(100));
            (store.outputs().reachable(), store.knows_mesh())
        });
        assert_eq!(meanwhile, Ok((BTreeSet::new(), true)));
    });
    let replica = store.get("a").unwrap().with_replica(|replica| format!("{replica:?}")).unwrap();
    let latest = format!("reachable: {{{}}}, knows_mesh: false", number_of(node(2)));
    assert!(replica.contains(&latest), "{replica}");
}

#[tokio::test(start_paused = true)]
async fn failed_write_closes_each_durable_bucket_that_writes() {
    let disk = Faulty::new(1);
    let crdts = Crdts(store_on(Some(&disk)));
    for key in ["a/sum", "b/sum"] {
        crdts.counter(key).increment(1).await.unwrap();
    }
    disk.fail_sync_after(0);
    for key in ["a/sum", "a/sum", "b/sum"] {
        let error = crdts.counter(key).increment(1).await.unwrap_err();
        assert!(matches!(error, Error::Closed { .. }), "{key}: {error}");
    }
    assert!(matches!(crdts.release_unused("a").await, Err(Error::Closed { .. })));
    assert!(matches!(crdts.counter("c/sum").increment(1).await, Err(Error::Closed { .. })));
    let began = TokioClock.now();
    crdts.hand_over(RESULT_GRACE).await;
    assert_eq!(TokioClock.now(), began, "the hand-over waited for a closed bucket");
}

#[tokio::test(start_paused = true)]
async fn full_disk_refuses_writes_until_space_is_free() {
    let disk = Faulty::new(1);
    let crdts = Crdts(store_on(Some(&disk)));
    let sum = crdts.counter("a/sum");
    sum.increment(1).await.unwrap();
    disk.fill(true);
    let error = crdts.register("a/long").set(&"x".repeat(60_000)).await.unwrap_err();
    assert!(matches!(error, Error::DiskFull { .. }), "{error}");
    assert_eq!(sum.increment(10).await, Err(error));
    assert_eq!(sum.value().await, Ok(1));
    disk.fill(false);
    until(async || sum.increment(1).await.is_ok()).await;
    assert_eq!(sum.value().await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn damaged_row_closes_only_its_own_bucket() {
    const FACTS: TableDefinition<'_, (&str, &str), &[u8]> = TableDefinition::new("facts");
    let disk = Faulty::new(1);
    drop(BucketFile::open(&disk).unwrap());
    let written = DatabaseFile::open(&disk, "crdt.redb").unwrap().write(|write| {
        write.open_table(FACTS)?.insert(("a", "group"), b"damaged".as_slice())?;
        Ok(())
    });
    written.unwrap();
    let store = store_on(Some(&disk));
    let why = r#"crdt.redb: facts of "a", group is damaged: its checksum is wrong"#;
    assert_eq!(store.open(&"a".into()).await.map(drop), Err(Error::closed(&"a".into(), why)));
    assert_eq!(store.open(&"b".into()).await.map(drop), Ok(()));
}

#[test]
fn bucket_file_with_table_of_another_type_is_refused() {
    const FACTS: TableDefinition<'_, u64, u64> = TableDefinition::new("facts");
    let disk = Faulty::new(1);
    let written = DatabaseFile::open(&disk, "crdt.redb").unwrap().write(|write| {
        write.open_table(FACTS)?.insert(1_u64, 1_u64)?;
        Ok(())
    });
    written.unwrap();
    assert_fails(BucketFile::open(&disk), "crdt.redb: facts has key type u64");
}

#[test]
fn unreadable_members_file_counts_as_empty() {
    let files = Files::new("crdt-unreadable-members");
    std::fs::create_dir_all(&files.0).unwrap();
    std::fs::write(files.0.join("damaged"), "damaged").unwrap();
    for path in [files.0.clone(), files.0.join("damaged")] {
        assert!(MembersFile::open(path).saved.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn bucket_store_debug_names_buckets_without_their_data() {
    let store = store_on(Some(&Memory::default()));
    store.open(&"a".into()).await.unwrap();
    assert_eq!(format!("{store:?}"), r#"BucketStore { buckets: ["a"], .. }"#);
}
