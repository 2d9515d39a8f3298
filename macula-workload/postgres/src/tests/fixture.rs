//! Stores, files and addresses for the tests.

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use macula_platform_entity::{
    EntityStore as _, EntityStoreError, SharedEntityStore as _, StoreCommit,
};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::PostgresStore;
use crate::dialer::PrimaryDialer;
use crate::harness::PostgresServer;
use crate::settings::DatabaseFiles;

pub(crate) struct TestFolder(PathBuf);

impl TestFolder {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let name =
            format!("macula-url-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let path = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    pub(super) fn write(&self, name: &str, text: &str) -> PathBuf {
        std::fs::write(self.0.join(name), text).unwrap();
        self.0.join(name)
    }

    /// Writes the file of a URL.
    pub(super) fn files(&self, url: &str) -> DatabaseFiles {
        DatabaseFiles { url: self.write("url", url), authorities: None }
    }

    pub(crate) fn dialer(&self, url: &str) -> PrimaryDialer {
        PrimaryDialer::new(self.files(url)).unwrap()
    }

    pub(super) fn open(&self, url: &str) -> PostgresStore {
        PostgresStore::open(&self.write("url", url), None, 4).unwrap()
    }

    /// Returns a store with two connections, whose operations have one second.
    pub(super) fn open_impatient(&self, url: &str) -> PostgresStore {
        PostgresStore::new(self.dialer(url), 2, Duration::from_secs(1))
    }
}

impl Drop for TestFolder {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.0));
    }
}

pub(super) fn url_of(ports: &[u16]) -> String {
    let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    format!("postgresql://macula@{}/postgres?sslmode=disable", hosts.join(","))
}

#[track_caller]
pub(super) fn assert_contains(text: impl Display, part: &str) {
    assert!(text.to_string().contains(part), "{part:?} is not in: {text}");
}

/// Repeats an operation until it succeeds.
pub(super) async fn until_ok<T, E: Display>(mut operation: impl AsyncFnMut() -> Result<T, E>) -> T {
    let mut last = String::new();
    let attempts = async {
        loop {
            match operation().await {
                Ok(value) => return value,
                Err(error) => last = error.to_string(),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let done = tokio::time::timeout(Duration::from_mins(1), attempts).await;
    done.unwrap_or_else(|_| panic!("the last attempt had: {last}"))
}

/// Repeats an operation until its outcome has a text.
pub(super) async fn until_says<T: std::fmt::Debug>(
    part: &str,
    mut operation: impl AsyncFnMut() -> T,
) {
    until_ok(async || {
        let text = format!("{:?}", operation().await);
        if text.contains(part) { Ok(()) } else { Err(format!("no {part:?} in {text}")) }
    })
    .await;
}

/// Returns the number of the stores' sessions at a server that meet a condition.
pub(super) fn sessions(server: &PostgresServer, condition: &str) -> usize {
    let count = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'macula' AND {condition}"
    );
    server.sql(&count).unwrap().parse().unwrap()
}

pub(super) async fn put(store: &PostgresStore, key: &str) -> Result<(), EntityStoreError> {
    let writes = vec![(key.to_owned(), Some("value".into()))];
    store.commit(StoreCommit { writes, ..StoreCommit::default() }).await
}

pub(super) async fn findings(store: &PostgresStore) -> String {
    store.diagnose().await.into_iter().map(|finding| finding.found + "\n").collect()
}

/// Address that leads to one server at a time. After a move, earlier connections stay open and carry nothing.
pub(super) struct MovingAddress {
    pub(super) port: u16,
    pub(super) target: watch::Sender<u16>,
    _task: JoinSet<()>,
}

impl MovingAddress {
    pub(super) async fn new(target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let ((target, targets), mut task) = (watch::channel(target), JoinSet::new());
        task.spawn(async move {
            let mut links = JoinSet::new();
            while let Ok((mut client, _)) = listener.accept().await {
                let mut targets = targets.clone();
                let port = *targets.borrow_and_update();
                let Ok(mut server) = TcpStream::connect(("127.0.0.1", port)).await else {
                    continue;
                };
                links.spawn(async move {
                    tokio::select! {
                        biased;
                        _ = targets.changed() => std::future::pending().await,
                        _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
                    }
                });
            }
        });
        Self { port, target, _task: task }
    }
}
