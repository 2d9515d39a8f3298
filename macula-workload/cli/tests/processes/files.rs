//! Other programs delete, move and overwrite the files of a running node.

use std::fs;

use super::endpoint::Endpoint;
use super::health::until_found;
use super::{Folders, Running, run, text, until, until_done};

const LOG: &str = "a/consensus/raft-0000000001.seg";

fn start(folders: &Folders, id: &str) -> Running {
    Running::start_with(folders, "a", id.to_owned(), &["crdt.durable=[\"c\"]"])
}

fn write(folders: &Folders, word: &str) {
    until_done(folders, "a", &["kv", "put", word, "1"]);
    until_done(folders, "a", &["crdt", "add", "c/set", word]);
}

fn assert_written(folders: &Folders, words: &[&str]) {
    for read in [["kv", "range", ""], ["crdt", "get", "c/set"]] {
        let found = until_done(folders, "a", &read);
        assert!(words.iter().all(|word| found.contains(word)), "writes are lost: {found}");
    }
}

#[test]
fn deleted_files_are_written_again() {
    let folders = Folders::new("files-deleted");
    let id = folders.init("a", None);
    let node = start(&folders, &id);
    write(&folders, "before");
    let names =
        [LOG, "a/consensus/snapshots.redb", "a/crdt/crdt.redb", "a/counters.json", "a/admin.sock"];
    let paths = names.map(|name| folders.path.join(name));
    paths.iter().for_each(|path| fs::remove_file(path).unwrap());
    until("the files of an idle node", || paths.iter().all(|path| path.exists()));
    for path in &paths[..3] {
        fs::remove_file(path).unwrap();
    }
    write(&folders, "after");
    drop(node);
    let _node = start(&folders, &id);
    assert_written(&folders, &["before", "after"]);
}

#[test]
fn voter_acknowledges_nothing_while_its_files_are_displaced() {
    let folders = Folders::new("files-moved");
    let id = folders.init("a", None);
    let node = start(&folders, &id);
    write(&folders, "before");
    let endpoint = Endpoint::of(&folders, "a");
    let assert_refused = |reason: &str| {
        let put = run(&folders, "a", &["kv", "put", "refused", "1", "--timeout", "1s"]);
        assert!(!put.status.success() && text(&put.stderr).contains(reason), "{put:?}");
        assert_eq!(until_found(&endpoint, "disk_failing", || ()), 503);
        let status = text(&run(&folders, "a", &["status"]).stdout);
        assert!(status.contains(reason) && status.contains("backup save"), "{status}");
    };
    fs::rename(folders.at("a/consensus"), folders.at("moved")).unwrap();
    assert_refused("was moved");
    fs::rename(folders.at("moved"), folders.at("a/consensus")).unwrap();
    write(&folders, "after");
    endpoint.until_ready();

    fs::write(folders.at(LOG), "").unwrap();
    assert_refused("was overwritten");
    until_done(&folders, "a", &["backup", "save", &folders.at("backup")]);
    drop(node);
    fs::rename(folders.at("a/consensus"), folders.at("moved")).unwrap();
    let _node = start(&folders, &id);
    until("the warning", || {
        until_done(&folders, "a", &["status"]).contains("founded an empty cluster")
    });
    until_done(&folders, "a", &["backup", "restore", &folders.at("backup")]);
    assert_written(&folders, &["before", "after"]);
}

#[test]
fn log_of_earlier_release_keeps_its_name_while_the_way_back_is_open() {
    let folders = Folders::new("files-names");
    let (id, log) = (folders.init("a", None), folders.path.join(LOG));
    start(&folders, &id).stop();
    fs::rename(&log, log.with_extension("log")).unwrap();
    let node =
        Running::start_with(&folders, "a", id.clone(), &["node.held_features=kv-shared-entries"]);
    until_done(&folders, "a", &["kv", "put", "key", "1"]);
    node.stop();
    assert!(!log.exists(), "the earlier release would not find its log");
    let _node = start(&folders, &id);
    until("the new name", || log.exists() && !log.with_extension("log").exists());
    until_done(&folders, "a", &["kv", "get", "key"]);
}
