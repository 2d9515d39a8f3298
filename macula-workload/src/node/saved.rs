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
const WRITE_EVERY: Duration = Duration::from_secs(30);

/// Interval at which the table's size is checked.
const LOOK_EVERY: Duration = Duration::from_secs(1);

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
    said: Arc<Mutex<Option<String>>>,
}

impl Drop for RoutingTableSaver {
    fn drop(&mut self) {
        self.task.abort();
        say(&self.said, write(&self.path, &self.mesh).err());
    }
}

/// Logs an error once, for as long as it stays the same.
fn say(said: &Mutex<Option<String>>, failed: Option<String>) {
    let mut said = said.lock();
    if failed != *said {
        failed.iter().for_each(|error| unsaved(error));
        *said = failed;
    }
}

impl RoutingTableSaver {
    pub(super) fn start(path: PathBuf, mesh: Mesh) -> Self {
        let (to, of) = (path.clone(), mesh.clone());
        let said = Arc::<Mutex<Option<String>>>::default();
        let last = Arc::clone(&said);
        let task = tokio::spawn(async move {
            let (mut written, mut waited) = (0, Duration::ZERO);
            loop {
                tokio::time::sleep(LOOK_EVERY).await;
                waited += LOOK_EVERY;
                let entries = of.dht().saved().entries.len();
                if entries != written || waited >= WRITE_EVERY {
                    let (to, of) = (to.clone(), of.clone());
                    // A slow disk holds nothing else up.
                    let done = tokio::task::spawn_blocking(move || write(&to, &of)).await;
                    say(&last, done.unwrap_or_else(|panic| Err(panic.to_string())).err());
                    (written, waited) = (entries, Duration::ZERO);
                }
            }
        });
        Self { path, mesh, task: task.abort_handle(), said }
    }
}

/// Stores what a node's counters observe, every [`WRITE_EVERY`] and at the end.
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
                tokio::time::sleep(WRITE_EVERY).await;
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

fn unsaved(error: &str) {
    tracing::warn!(
        error,
        "the routing table was not saved: set mesh.table_file to a path that the node may write to, or to \"none\""
    );
}

#[cfg(test)]
mod tests {
    use crate::tests::{in_own_process, logged};

    #[test]
    fn unsaved_routing_table_is_logged_once_until_a_write_succeeds() {
        in_own_process(&[], async || {
            let said = parking_lot::Mutex::default();
            let lines =
                [Some("full"), Some("full"), None, Some("full"), Some("gone")].map(|error| {
                    super::say(&said, error.map(str::to_owned));
                    logged("the routing table was not saved").len()
                });
            assert_eq!(lines, [1, 1, 1, 2, 3]);
        });
    }
}
