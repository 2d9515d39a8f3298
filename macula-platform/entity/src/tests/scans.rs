//! Scans of rows.

use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use tokio::time::sleep;

use crate::harness::MemoryStore;
use crate::store::scan::{RowScan, ScanOrder};
use crate::{EntityStore as _, StoreCommit};

async fn store_with(keys: &[&str]) -> MemoryStore {
    let store = MemoryStore::default();
    let epoch = store.acquire(vec!["test".to_owned()]).await.unwrap();
    let writes = keys.iter().map(|key| ((*key).to_owned(), Some(Bytes::new()))).collect();
    let fences = vec![("test".to_owned(), epoch)];
    store.commit(StoreCommit { fences, writes, ..StoreCommit::default() }).await.unwrap();
    store
}

/// Returns the keys of the next page, with spaces between them.
async fn next_keys(scan: &mut RowScan<'_, MemoryStore>) -> Option<String> {
    let page = scan.next_page().await.unwrap()?;
    Some(page.rows.into_iter().map(|(key, _)| key).collect::<Vec<_>>().join(" "))
}

#[tokio::test(start_paused = true)]
async fn scan_returns_each_row_of_its_prefix_once_in_both_orders() {
    let store = store_with(&["a", "b/", "b/1", "b/10", "b/2", "b/3", "b0"]).await;
    let ascending = (ScanOrder::Ascending, ["b/ b/1", "b/10 b/2", "b/3"]);
    let descending = (ScanOrder::Descending, ["b/3 b/2", "b/10 b/1", "b/"]);
    for (order, pages) in [ascending, descending] {
        let mut scan = RowScan::of_prefix(&store, "b/").page_rows(2).order(order);
        for page in pages {
            assert_eq!(next_keys(&mut scan).await.unwrap(), page);
        }
        assert_eq!(next_keys(&mut scan).await, None);
    }

    let mut later = RowScan::of_prefix(&store, "b/").after("b/1");
    assert_eq!(next_keys(&mut later).await.unwrap(), "b/10 b/2 b/3");
    assert!(!RowScan::of_prefix(&store, "b/").after("c").has_rows().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn scan_skips_a_prefix_and_never_goes_back() {
    let store = store_with(&["a/1", "a/2", "b/1", "b/2", "c/1", "c/2"]).await;
    let ascending = (ScanOrder::Ascending, "a/", ["a/1", "b/1", "b/2"]);
    let descending = (ScanOrder::Descending, "c/", ["c/2", "b/2", "b/1"]);
    for (order, skipped, keys) in [ascending, descending] {
        let scan = RowScan::between(&store, "a".to_owned(), "d".to_owned());
        let mut scan = scan.page_rows(1).order(order);
        for key in keys {
            assert_eq!(next_keys(&mut scan).await.unwrap(), key);
            scan.skip_prefix(skipped);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn paced_scan_pauses_for_as_long_as_the_last_page_took() {
    let store = store_with(&["a/1", "a/2", "a/3", "a/4"]).await;
    let mut scan = RowScan::of_prefix(&store, "a/").page_rows(1).paced();
    let began = TokioClock.now();
    next_keys(&mut scan).await.unwrap();
    let read_ms = u64::try_from((TokioClock.now() - began).as_millis()).unwrap();
    assert!(read_ms < 10, "the first page has waited for {read_ms} ms");

    for (work_ms, pause_ms) in [(0, 10), (300, read_ms + 300), (60_000, 5_000)] {
        sleep(Duration::from_millis(work_ms)).await;
        let began = TokioClock.now();
        next_keys(&mut scan).await.unwrap();
        assert_eq!(TokioClock.now() - began, Duration::from_millis(pause_ms + read_ms));
    }
}
