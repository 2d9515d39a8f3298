//! Supervision trees in virtual time.

use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::path::{ChildId, Path};
use macula_core::supervision::{RunningTree, Supervisor, Target, TreeOptions};

/// Starts a supervisor as the root of a tree.
pub async fn start(supervisor: Supervisor) -> RunningTree {
    supervisor.start(TreeOptions::default()).await.unwrap()
}

/// Returns the target of the child with an id.
#[must_use]
pub fn id(id: &str) -> Target {
    Target::Id(child_id(id))
}

/// Parses the id of a child.
#[must_use]
pub fn child_id(id: &str) -> ChildId {
    ChildId::new(id).unwrap()
}

/// Parses a path in a tree.
#[must_use]
pub fn path(text: &str) -> Path {
    Path::parse(text).unwrap()
}

/// Returns the virtual time.
#[must_use]
pub fn now() -> Instant {
    TokioClock.now()
}

/// Returns a duration in milliseconds.
#[must_use]
pub const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Returns the output of a future, and its duration in virtual time.
pub async fn timed<T>(future: impl Future<Output = T>) -> (T, Duration) {
    let begin = now();
    let output = future.await;
    (output, now() - begin)
}
