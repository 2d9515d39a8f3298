//! Files that a running node writes now and then: its routing table, which finds the mesh again when all
//! seeds are gone, and its counters.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use macula_core::counters::Counters;
use macula_core::identity::NodeId;
use macula_core::identity::file::{read_public, write_private};
use macula_infra::dht::proto::table::{RoutingSnapshot, SavedPeer};
use macula_infra::membership::proto::SEEDS_MAX;
use macula_infra::membership::update::MemberStatus;
use macula_infra::mesh::Mesh;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

/// Interval at which the table is written even if its size is unchanged.
const WRITE_INTERVAL: Duration = Duration::from_secs(30);

/// Interval at which the table's size is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reads a routing table. An unreadable file is logged and left unchanged, because the node can
/// start without it.
pub(super) fn read(path: Option<&Path>) -> RoutingSnapshot {
    let Some(path) = path.filter(|path| path.symlink_metadata().is_ok()) else {
        return RoutingSnapshot::default();
    };
    let text = read_public(path).map_err(|error| error.to_string());
    let table = text.and_then(|text| {
        serde_json::from_str(&text).map_err(|error| format!("{}: {error}", path.display()))
    });
    table.unwrap_or_else(|error| {
        tracing::warn!(%error, "ignored the saved routing table");
        RoutingSnapshot::default()
    })
}

/// Periodic writer of the routing table, until it is dropped.
#[derive(Debug)]
pub(super) struct RoutingTableSaver {
    path: PathBuf,
    mesh: Mesh,
    task: AbortHandle,
    /// The error that was logged last.
    last_error: Arc<Mutex<Option<String>>>,
}

impl Drop for RoutingTableSaver {
    fn drop(&mut self) {
        self.task.abort();
        log_once(&self.last_error, write(&self.path, &self.mesh).err());
    }
}

/// Logs an error once, for as long as it stays the same.
fn log_once(last_error: &Mutex<Option<String>>, failed: Option<String>) {
    let mut last_error = last_error.lock();
    if let Some(error) = failed.as_deref().filter(|_| failed != *last_error) {
        tracing::warn!(
            error,
            "the routing table was not saved: set mesh.table_file to a path that the node may write to, or to \"none\""
        );
    }
    *last_error = failed;
}

impl RoutingTableSaver {
    pub(super) fn start(path: PathBuf, mesh: Mesh) -> Self {
        let (task_path, task_mesh) = (path.clone(), mesh.clone());
        let last_error = Arc::<Mutex<Option<String>>>::default();
        let last = Arc::clone(&last_error);
        let task = tokio::spawn(async move {
            let (mut written, mut waited) = (0, Duration::ZERO);
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                waited += POLL_INTERVAL;
                let entries = task_mesh.dht().saved().entries.len();
                if entries != written || waited >= WRITE_INTERVAL {
                    let (path, mesh) = (task_path.clone(), task_mesh.clone());
                    // A slow disk holds nothing else up.
                    let done = tokio::task::spawn_blocking(move || write(&path, &mesh)).await;
                    log_once(&last, done.unwrap_or_else(|panic| Err(panic.to_string())).err());
                    (written, waited) = (entries, Duration::ZERO);
                }
            }
        });
        Self { path, mesh, task: task.abort_handle(), last_error }
    }
}

/// Stores what a node's counters observe, every [`WRITE_INTERVAL`] and at the end.
#[derive(Debug)]
pub(super) struct CountersSaver {
    counters: Counters,
    task: AbortHandle,
}

impl Drop for CountersSaver {
    fn drop(&mut self) {
        self.task.abort();
        self.counters.save();
    }
}

impl CountersSaver {
    pub(super) fn start(counters: Counters) -> Self {
        let saved = counters.clone();
        let task = tokio::spawn(async move {
            while saved.is_stored() {
                tokio::time::sleep(WRITE_INTERVAL).await;
                let saved = saved.clone();
                drop(tokio::task::spawn_blocking(move || saved.save()).await);
            }
        });
        Self { counters, task: task.abort_handle() }
    }
}

/// Returns the contacts for the node's next start: the routing table, and members that are not in
/// it yet. Those have joined shortly before the stop.
fn table(mesh: &Mesh) -> RoutingSnapshot {
    let mut table = mesh.dht().saved();
    let known: HashSet<NodeId> = table.entries.iter().map(|saved| saved.contact.node).collect();
    let members = mesh.membership().members().into_iter();
    let missing = members
        .filter(|member| {
            member.status == MemberStatus::Alive && !known.contains(&member.contact.node)
        })
        .map(|member| SavedPeer { contact: member.contact, seen_ago_s: 0 });
    table.entries.extend(missing.take(SEEDS_MAX));
    table
}

/// Writes the table, unless it is empty: then the existing file is more useful.
fn write(path: &Path, mesh: &Mesh) -> Result<(), String> {
    let table = table(mesh);
    if table.entries.is_empty() {
        return Ok(());
    }
    let bytes = serde_json::to_vec(&table).map_err(|error| error.to_string())?;
    write_private(path, &bytes).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use crate::tests::{in_own_process, logged};

    #[test]
    fn unsaved_routing_table_is_logged_once_until_a_write_succeeds() {
        in_own_process(&[], async || {
            let last_error = parking_lot::Mutex::default();
            let lines =
                [Some("full"), Some("full"), None, Some("full"), Some("gone")].map(|error| {
                    super::log_once(&last_error, error.map(str::to_owned));
                    logged("the routing table was not saved").len()
                });
            assert_eq!(lines, [1, 1, 1, 2, 3]);
        });
    }
}
