//! A backup of a cluster under load is restored into another realm.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};

use macula_workload::admin::txn::{KeyOperation, KvTxnRequest};
use macula_workload::admin::{AdminRequest, SOCKET, op};
use serde_json::Value;
use test_needs::needs;

use super::super::{Folders, Running, macula, run, run_json, text, until_done};
use super::{all_of, start};

/// Number of keys: several pages, which are read at different revisions.
const KEYS: usize = 4_000;

/// Maximum number of transactions of a writer.
const ROUNDS_MAX: usize = 100_000;

/// Operations of an acknowledged transaction, with its revision.
type Applied = (u64, Vec<KeyOperation>);

fn key(number: usize) -> String {
    format!("k/{:04}", number % KEYS)
}

fn apply(folders: &Folders, through: &str, then: Vec<KeyOperation>) -> Applied {
    let txn = KvTxnRequest { then: then.clone(), ..KvTxnRequest::default() };
    let socket = folders.path.join(through).join(SOCKET);
    let done =
        AdminRequest::from(op::KvTxn { txn, within_ms: Some(50_000) }).send(&socket).unwrap();
    (done["revision"].as_u64().unwrap(), then)
}

/// Changes, adds and deletes keys on all pages until `stops` is set. Reports when it has begun.
fn write(
    folders: &Folders,
    through: &str,
    stops: &AtomicBool,
    began: &SyncSender<()>,
) -> Vec<Applied> {
    let rounds = (0..ROUNDS_MAX).take_while(|_round| !stops.load(Ordering::Relaxed));
    let applied = rounds.map(|round| {
        let put = |key| KeyOperation::Put { key, value: format!("{through}/{round}") };
        let delete = KeyOperation::Delete { key: key(round * 331) };
        let applied = apply(
            folders,
            through,
            vec![put(key(round * 991)), put(key(round * 617) + through), delete],
        );
        if round == 0 {
            began.send(()).unwrap();
        }
        applied
    });
    applied.collect()
}

/// Returns the keys and values at a revision.
fn keys_at(revision: u64, mut history: Vec<Applied>) -> BTreeMap<String, String> {
    history.sort_by_key(|(at, _)| *at);
    let mut keys = BTreeMap::new();
    for op in history.into_iter().filter(|(at, _)| *at <= revision).flat_map(|(_, ops)| ops) {
        match op {
            KeyOperation::Put { key, value } => keys.insert(key, value),
            KeyOperation::Delete { key } => keys.remove(&key),
            KeyOperation::Get { .. } => None,
        };
    }
    keys
}

#[needs(slow_tier)]
#[test]
fn backup_under_load_is_restored_into_new_realm_with_keys_of_one_revision() {
    let folders = Folders::new("backup");
    let ids = [folders.init("a", None), folders.init("b", Some("a")), folders.init("c", Some("a"))];
    let old = start(&folders, &ids);
    for voter in &ids[1..] {
        until_done(&folders, "a", &["raft", "add-voter", voter]);
    }
    let first = |number| KeyOperation::Put { key: key(number), value: "first".to_owned() };
    let puts: Vec<_> = (0..KEYS).map(first).collect();
    let mut history: Vec<_> =
        puts.chunks(128).map(|puts| apply(&folders, "a", puts.to_vec())).collect();

    let (file, stops) = (folders.at("store.backup"), AtomicBool::new(false));
    let saved = std::thread::scope(|scope| {
        let (began, have_begun) = sync_channel(3);
        let writers = ["a", "b", "c"].map(|through| {
            let (folders, stops, began) = (&folders, &stops, began.clone());
            scope.spawn(move || write(folders, through, stops, &began))
        });
        assert_eq!(have_begun.iter().take(3).count(), 3);
        let saved = run(&folders, "b", &["backup", "save", &file, "--json"]);
        stops.store(true, Ordering::Relaxed);
        history.extend(writers.into_iter().flat_map(|writer| writer.join().unwrap()));
        saved
    });
    assert!(saved.status.success(), "{}", text(&saved.stderr));
    let saved: Value = serde_json::from_slice(&saved.stdout).unwrap();
    assert!(until_done(&folders, "b", &["audit"]).contains("kv_backup"));
    drop(old);
    assert_eq!(run_json(&["backup", "verify", &file, "--json"]), saved);
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

    let new = Running::start(&folders, "new", folders.init("new", None));
    let (damaged, mut bytes) = (folders.at("damaged"), std::fs::read(&file).unwrap());
    bytes[1_000] ^= 1;
    std::fs::write(&damaged, bytes).unwrap();
    let verified = macula(&["backup", "verify", &damaged]).output().unwrap();
    for refused in [verified, run(&folders, "new", &["backup", "restore", &damaged])] {
        assert_eq!(refused.status.code(), Some(1));
        assert!(text(&refused.stderr).contains("checksum is wrong"), "{}", text(&refused.stderr));
    }

    until_done(&folders, "new", &["kv", "range"]);
    let restored =
        run_json(&["backup", "restore", &file, "--config", &folders.at("new"), "--json"]);
    let revision = saved["revision"].as_u64().unwrap();
    assert!(restored["revision"].as_u64().unwrap() > revision, "{restored}");
    let expected = keys_at(revision, history);
    assert!(all_of(&folders, "new") == expected, "other keys than at revision {revision}");

    until_done(&folders, "new", &["kv", "put", "later", "1"]);
    let again = run(&folders, "new", &["backup", "restore", &file]);
    assert_eq!(again.status.code(), Some(1));
    assert!(text(&again.stderr).contains("--force"), "{}", text(&again.stderr));
    until_done(&folders, "new", &["backup", "restore", &file, "--force"]);
    assert!(all_of(&folders, "new") == expected, "other keys after a forced restore");
    new.stop();
}
