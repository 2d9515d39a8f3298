//! Fixtures for the tests of this crate and of `macula-workload-operations`.
//!
//! Both crates compile this file, and have different paths for a node. So the parent module provides those names.

use std::fmt::Display;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use macula_core::random::SeededRng;
use parking_lot::Mutex;

use super::pubsub::{PublishOptions, SubscribeOptions, Subscription};
use super::{Config, Node};

/// Time after which a test counts as hanging.
pub(crate) const PATIENCE: Duration = Duration::from_mins(2);
const OWN_PROCESS: &str = "TEST_HAS_OWN_PROCESS";

static LOG: Mutex<String> = Mutex::new(String::new());

/// Temporary folder, which is removed with its files.
pub(crate) struct TestFolder(pub(crate) PathBuf);

impl TestFolder {
    pub(crate) fn new() -> Self {
        let name = format!("macula-{:016x}", SeededRng::from_process().next_u64());
        let path = std::env::temp_dir().join(name);
        macula_core::os::create_private_dir(&path).unwrap();
        Self(path)
    }

    /// Writes a private file, and returns its path.
    pub(crate) fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.0.join(name);
        macula_core::identity::file::write_private(&path, text.as_bytes()).unwrap();
        path
    }
}

impl Drop for TestFolder {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.0));
    }
}

pub(crate) fn config_of(toml: &str) -> Config {
    Config::parse("macula.toml", toml).unwrap()
}

pub(crate) async fn node_with(toml: &str) -> Node {
    Node::builder().config(config_of(toml)).start().await.unwrap()
}

#[track_caller]
pub(crate) fn assert_contains(text: impl Display, part: &str) {
    assert!(text.to_string().contains(part), "{part:?} is not in: {text}");
}

pub(crate) async fn until(is_reached: impl AsyncFn() -> bool) {
    let reached = async {
        while !is_reached().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(PATIENCE, reached).await.expect("the state was not reached");
}

/// Fills all queues of a topic for a subscriber that does not read. Needs paused time.
pub(crate) async fn congest(node: &Node, topic: &str) -> Subscription {
    let options = SubscribeOptions { queue_len: 1, ..SubscribeOptions::default() };
    let subscription = node.pubsub().receive(topic).options(options).await.unwrap();
    let send = || node.pubsub().send(topic, &0).options(PublishOptions::at_least_once());
    while let Ok(sent) = tokio::time::timeout(Duration::from_secs(1), send()).await {
        sent.unwrap();
    }
    subscription
}

/// Runs the calling test in a new process, for its log, signals, recorder or environment.
pub(crate) fn in_own_process(variables: &[(&str, &str)], test: impl AsyncFnOnce()) {
    if std::env::var_os(OWN_PROCESS).is_some() {
        tracing_subscriber::fmt().with_ansi(false).with_writer(|| LogCopy).init();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        return runtime.unwrap().block_on(test());
    }
    let (_crate, path) = std::any::type_name_of_val(&test).split_once("::").unwrap();
    let (name, _closure) = path.split_once("::{").unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", name, "--include-ignored"])
        .env(OWN_PROCESS, "1")
        .env_remove("NOTIFY_SOCKET");
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("MACULA_") {
            command.env_remove(name);
        }
    }
    let output = command.envs(variables.iter().copied()).output().unwrap();
    assert_contains(
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()),
        "ok. 1 passed",
    );
}

/// Returns the lines of the log that contain `part`, within [`in_own_process`].
pub(crate) fn logged(part: &str) -> Vec<String> {
    LOG.lock().lines().filter(|line| line.contains(part)).map(str::to_owned).collect()
}

/// Waits for the first line of the log that contains `part`.
pub(crate) async fn log_line(part: &str) -> String {
    until(async || !logged(part).is_empty()).await;
    logged(part).remove(0)
}

struct LogCopy;

impl std::io::Write for LogCopy {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        LOG.lock().push_str(&String::from_utf8_lossy(bytes));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
