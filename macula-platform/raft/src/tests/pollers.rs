//! Work beside the path of an entry: the measurements of the volume, and the thread of the log.

use std::collections::BTreeSet;
use std::io::Result;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use macula_platform_storage::harness::node;
use macula_platform_storage::media::{FileStorage, Memory, VolumeUsage};
use parking_lot::Mutex;
use redb::StorageBackend;

use super::Sum;
use crate::harness::{From, Lane, until, until_timeout};
use crate::timer::Ticking;
use crate::{Config, ConsensusNode, ConsensusNodeParts, VolumePressure};

/// Volume in memory that counts its measurements, and records the threads that create files.
#[derive(Debug, Clone, Default)]
struct ObservedVolume {
    files: Memory,
    free_len: Arc<AtomicU64>,
    measurements: Arc<AtomicU64>,
    threads: Arc<Mutex<BTreeSet<String>>>,
}

impl FileStorage for ObservedVolume {
    fn has(&self, name: &str) -> Result<bool> {
        self.files.has(name)
    }

    fn file(&self, name: &str) -> Result<Box<dyn StorageBackend>> {
        self.threads.lock().extend(std::thread::current().name().map(str::to_owned));
        self.files.file(name)
    }

    fn rename(&self, name: &str, to: Option<&str>) -> Result<()> {
        self.files.rename(name, to)
    }

    fn names(&self) -> Result<Vec<String>> {
        self.files.names()
    }

    fn again(&self) -> Arc<dyn FileStorage> {
        Arc::new(self.clone())
    }

    fn keeps_reserve(&self) -> bool {
        true
    }

    fn usage(&self) -> Option<VolumeUsage> {
        self.measurements.fetch_add(1, Ordering::Relaxed);
        let free_len = self.free_len.load(Ordering::Relaxed);
        Some(VolumeUsage { free_len, reserved_len: 0, databases_len: 0, files_len: 0 })
    }
}

async fn single_voter() -> (ConsensusNode<Sum>, ObservedVolume) {
    let volume = ObservedVolume::default();
    volume.free_len.store(1 << 40, Ordering::Relaxed);
    let parts = ConsensusNodeParts {
        medium: Arc::new(volume.clone()),
        node: node(1),
        new_life: 1,
        call: Arc::new(From(Arc::default(), node(1), Lane::Raft)),
        seed: 1,
        config: Config::default(),
        timer: Arc::new(Ticking),
    };
    let member = ConsensusNode::start(parts).await.unwrap();
    member.found().await.unwrap();
    until(|| member.leader() == Some(member.id())).await;
    (member, volume)
}

#[tokio::test(start_paused = true)]
async fn volume_is_measured_after_many_bytes_or_a_second() {
    let (member, volume) = single_voter().await;
    let measurements_in_three_seconds = async |len: usize| {
        volume.measurements.store(0, Ordering::Relaxed);
        for _ in 0..20 {
            member.propose(vec![7; len].into()).await.unwrap();
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
        volume.measurements.load(Ordering::Relaxed)
    };
    assert!(measurements_in_three_seconds(100).await <= 4);
    assert!(measurements_in_three_seconds(100_000).await >= 20);

    // Another program fills the volume.
    volume.free_len.store(0, Ordering::Relaxed);
    let is_full = || member.volume_limit().pressure == VolumePressure::Full;
    until_timeout(Duration::from_millis(1_100), is_full).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn log_is_written_by_its_own_thread_which_ends_with_the_member() {
    let (member, volume) = single_voter().await;
    // The entry needs a new file.
    member.propose(vec![7; 100_000].into()).await.unwrap();
    assert!(volume.threads.lock().contains("macula-raft-log"), "{:?}", volume.threads);

    member.stop().await;
    drop(member);
    // The thread holds the log, and the log its storage.
    until(|| Arc::strong_count(&volume.threads) == 1).await;
}

#[test]
fn log_closes_its_files_with_the_runtime_although_its_thread_goes_on() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let files = Memory::default();
    let log = runtime.block_on(async { super::open(&files).unwrap() });
    assert!(!log.has_given_up());

    drop(runtime);
    assert!(log.has_given_up());
}
