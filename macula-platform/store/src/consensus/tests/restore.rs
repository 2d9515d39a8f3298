//! A single voter whose files are overwritten by earlier ones.

use std::path::Path;

use futures_util::future::try_join_all;
use macula_core::counters::Counters;
use macula_platform_storage::harness::Files;

use super::Realm;
use crate::consensus::Config;
use crate::kv::WatchError;

/// Copies files as `cp` does: an existing file is overwritten, and keeps its creation time.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for file in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn restored_single_voter_reuses_no_revision_and_only_lost_revisions_are_gaps() {
    let (files, backup) = (Files::new("single"), Files::new("single-backup"));
    let config = Config { folder: Some(files.0.clone()), ..Config::default() };
    let start = async |at_ms| {
        let counters = Counters::open(files.0.join("counters.json"));
        Realm { life: at_ms, counters, ..Realm::default() }.start(1, &config, false).await
    };
    let voter = start(1_000).await;
    let kept = voter.consensus.kv.put("a", "kept").await.unwrap();
    voter.root.stop().await;
    copy(&files.0, &backup.0);

    let voter = start(2_000).await;
    let lost = voter.consensus.kv.put("a", "lost").await.unwrap();
    let mut watch = voter.consensus.kv.watch("a", Some(kept)).await.unwrap();
    assert_eq!(watch.next().await.unwrap().revision, lost, "a restart is no gap");
    voter.root.stop().await;
    copy(&backup.0, &files.0);

    let voter = start(3_000).await;
    let kv = &voter.consensus.kv;
    assert_eq!(kv.get("a").await.unwrap().unwrap().value, "kept");
    let next = kv.put("a", "next").await.unwrap();
    assert!(next > lost, "revision {next} is not after {lost}");
    let gap = kv.watch("a", Some(lost)).await.unwrap().next().await;
    assert!(matches!(gap, Err(WatchError::Gap { after, .. }) if after == lost), "{gap:?}");
    assert_eq!(kv.watch("a", Some(kept)).await.unwrap().next().await.unwrap().revision, next);
    voter.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn single_voter_reuses_no_revision_of_shared_entries_if_its_clock_goes_back() {
    let files = Files::new("single-shared");
    let config = Config { folder: Some(files.0.clone()), ..Config::default() };
    let mut last = 0;
    for life in [2, 1] {
        let voter = Realm { life, ..Realm::default() }.start(1, &config, false).await;
        let kv = &voter.consensus.kv;
        assert!(kv.put("a", "1").await.unwrap() > last);
        try_join_all((0..60).map(|_| kv.put("a", "1"))).await.unwrap();
        last = kv.put("a", "1").await.unwrap();
        voter.root.stop().await;
    }
}
