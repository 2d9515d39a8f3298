//! Counters over restarts, corrected clocks and files that cannot be used.

use std::fs::{create_dir, read_to_string, remove_dir_all, write};
use std::path::PathBuf;

use super::{Counters, OBSERVED_MAX};

/// A folder of its own, which goes with the test.
struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Self {
        let name = format!("macula-counters-{name}-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        create_dir(&path).unwrap();
        Self(path)
    }

    fn open(&self) -> Counters {
        Counters::open(self.file())
    }

    fn file(&self) -> PathBuf {
        self.0.join("counters.json")
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        drop(remove_dir_all(&self.0));
    }
}

#[test]
fn counter_increases_when_clock_is_set_back_across_restart() {
    let folder = Folder::new("restart");
    assert_eq!(folder.open().next("a", 1_000), 1_000);
    let again = folder.open();
    assert_eq!(
        (again.next("a", 400), again.next("a", 400), again.next("b", 400)),
        (1_001, 1_002, 400)
    );
    assert_eq!(folder.open().next("a", 2_000), 2_000);
}

#[test]
fn counter_exceeds_observed_value_after_restart() {
    let folder = Folder::new("observed");
    let counters = folder.open();
    counters.observe("a", 5_000);
    counters.observe("a", 3_000);
    assert_eq!(counters.last("a"), 5_000);
    counters.save();
    assert_eq!(folder.open().next("a", 1_000), 5_001);
}

#[test]
fn counter_ignores_observed_value_above_maximum() {
    let counters = Counters::in_memory();
    counters.observe("a", OBSERVED_MAX + 1);
    assert_eq!(counters.next("a", 7), 7);
    counters.observe("a", OBSERVED_MAX);
    assert_eq!(counters.next("a", 7), OBSERVED_MAX + 1);
}

#[test]
fn counter_reserves_numbers_without_writes_and_skips_them_after_restart() {
    let folder = Folder::new("reserved");
    let counters = folder.open();
    assert_eq!(counters.next_reserving("a", 1_000, 100), 1_000);
    let written = read_to_string(folder.file()).unwrap();
    assert_eq!(counters.next_reserving("a", 1_050, 100), 1_050);
    assert_eq!(counters.next_reserving("a", 0, 100), 1_051);
    assert_eq!(read_to_string(folder.file()).unwrap(), written);
    assert_eq!(folder.open().next("a", 0), 1_101);
    assert_eq!(counters.next_reserving("a", 1_101, 100), 1_101);
    assert_ne!(read_to_string(folder.file()).unwrap(), written);
}

#[test]
fn counters_replace_unreadable_file() {
    let folder = Folder::new("damaged");
    write(folder.file(), "{\"a\": 10").unwrap();
    assert_eq!(folder.open().next("a", 5), 5);
    assert_eq!(folder.open().next("a", 5), 6);
}

#[test]
fn counters_stay_in_memory_until_file_is_writable() {
    let folder = Folder::new("unwritable");
    // A directory at the path of the file makes the write fail, even for root.
    create_dir(folder.file()).unwrap();
    write(folder.file().join("full"), "").unwrap();
    let counters = folder.open();
    assert_eq!((counters.next("a", 5), counters.next("a", 5)), (5, 6));
    remove_dir_all(folder.file()).unwrap();
    counters.save();
    assert_eq!(folder.open().next("a", 5), 7);
}

#[test]
fn counters_return_unique_numbers_to_concurrent_threads() {
    let folder = Folder::new("threads");
    let counters = folder.open();
    let mut given: Vec<u64> = std::thread::scope(|scope| {
        let take = || (0..20).map(|_| counters.next("a", 1)).collect::<Vec<_>>();
        let threads: Vec<_> = (0..4).map(|_| scope.spawn(take)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    given.sort_unstable();
    assert_eq!(given, (1..=80).collect::<Vec<_>>());
    assert_eq!(folder.open().next("a", 1), 81);
}

#[test]
fn counters_are_written_again_over_an_earlier_copy() {
    let folder = Folder::new("replaced");
    let counters = folder.open();
    assert_eq!(counters.next("a", 500), 500);
    write(folder.file(), r#"{"a":7}"#).unwrap();
    counters.restore();
    assert_eq!(folder.open().last("a"), 500);
}
