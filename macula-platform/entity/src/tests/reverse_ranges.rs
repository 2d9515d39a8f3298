//! Ranges that are read from their end.

use bytes::Bytes;

use super::cluster::{AccountCluster, ClusterSetup};
use crate::store::last_rows;
use crate::{RowPage, StoreCommit};

#[tokio::test(start_paused = true)]
async fn stores_and_the_fallback_return_the_last_rows_of_a_range() {
    let key = |number: usize| format!("test/{number:03}");
    for is_embedded in [false, true] {
        let setup = ClusterSetup { is_embedded, has_one_voter: true, ..ClusterSetup::default() };
        let cluster = AccountCluster::start(1, setup).await;
        let store = cluster.caller.current_store().await.unwrap().unwrap();
        let epoch = store.acquire(vec!["test".to_owned()]).await.unwrap();
        for first in [0, 100, 200] {
            let writes = (first..first + 100).map(|at| (key(at), Some(Bytes::new()))).collect();
            let fences = vec![("test".to_owned(), epoch)];
            store.commit(StoreCommit { fences, writes, ..StoreCommit::default() }).await.unwrap();
        }

        for (from, to, max) in [(0, 999, 50), (1, 299, 298), (5, 9, 3), (5, 5, 1), (9, 5, 1)] {
            let numbers = from..usize::min(to, 300);
            let has_more = numbers.len() > max;
            let rows = numbers.rev().take(max).map(|at| (key(at), Bytes::new())).collect();
            let expected = RowPage { rows, has_more };
            assert_eq!(store.range_rev(key(from), key(to), max).await.unwrap(), expected);
            assert_eq!(last_rows(&*store, key(from), key(to), max).await.unwrap(), expected);
        }
    }
}
