//! Files that a running node writes now and then: its routing table, which finds the mesh again when all
//! seeds are gone, and its counters. Both are written only if they have changed, so an idle node leaves its disk alone.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use macula_core::counters::Counters;
use macula_core::identity::NodeId;
use macula_core::identity::file::{read_public, write_private};
use macula_core::os::FileVersion;
use macula_infra::contact::Contact;
use macula_infra::dht::proto::table::{RoutingSnapshot, SavedPeer};
use macula_infra::membership::MembershipInternals as _;
use macula_infra::membership::proto::SEEDS_MAX;
use macula_infra::membership::update::MemberStatus;
use macula_infra::mesh::Mesh;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

/// Interval at which changes are written that leave the size of the table as it is, and those of the counters.
const WRITE_INTERVAL: Duration = Duration::from_secs(30);

/// Interval at which the table's size is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reads a routing table. An unreadable file is logged and left unchanged, because the node can
/// start without it.
pub(super) fn read(path: Option<&Path>) -> RoutingSnapshot {
    let Some(path) = path.filter(|path| path.symlink_metadata().is_ok()) else {
        return RoutingSnapshot::default();
    };
    let table = read_public(path).map_err(io::Error::other).and_then(|text| {
        let invalid = |error| io::Error::other(format!("{}: {error}", path.display()));
        serde_json::from_str(&text).map_err(invalid)
    });
    table.unwrap_or_else(|error| {
        tracing::warn!(%error, "ignored the saved routing table");
        RoutingSnapshot::default()
    })
}

/// Returns the addresses that this node had when it saved its table.
pub(super) fn own_addresses(path: &Path) -> Vec<SocketAddr> {
    let file = read_public(path).ok().and_then(|text| serde_json::from_str(&text).ok());
    file.map(|file: TableFileContent| file.own).unwrap_or_default()
}

#[derive(serde::Serialize, serde::Deserialize)]
struct TableFileContent {
    entries: Vec<SavedPeer>,
    /// Addresses of this node. A peer has got them if the two have swapped addresses.
    own: Vec<SocketAddr>,
}

impl TableFileContent {
    /// Returns the addresses by which a node finds its mesh again. A change of anything else is not worth a write.
    fn addresses(&self) -> SavedAddresses {
        let direct = self.entries.iter().flat_map(|saved| {
            let Contact { node, addresses, .. } = saved.contact.without_relayed();
            addresses.into_iter().map(move |address| (node, address))
        });
        SavedAddresses { peers: direct.collect(), own: self.own.iter().copied().collect() }
    }
}

/// Direct addresses in the file of a routing table.
#[derive(Debug, PartialEq, Eq)]
struct SavedAddresses {
    peers: BTreeSet<(NodeId, SocketAddr)>,
    own: BTreeSet<SocketAddr>,
}

/// State of the file after a write.
#[derive(Debug, PartialEq, Eq)]
struct WrittenTable {
    addresses: SavedAddresses,
    version: Option<FileVersion>,
}

/// Periodic writer of the routing table, until it is dropped.
#[derive(Debug)]
pub(super) struct RoutingTableSaver {
    file: Arc<RoutingTableFile>,
    task: AbortHandle,
}

impl RoutingTableSaver {
    pub(super) fn start(path: PathBuf, mesh: Mesh) -> Self {
        let file = Arc::new(RoutingTableFile {
            path,
            mesh,
            written: Mutex::default(),
            last_error: Mutex::default(),
        });
        Self {
            task: tokio::spawn(Arc::clone(&file).save_periodically().boxed()).abort_handle(),
            file,
        }
    }
}

impl Drop for RoutingTableSaver {
    fn drop(&mut self) {
        self.task.abort();
        // The last write also stores the members without direct addresses, and when each node was seen.
        self.file.written.lock().take();
        log_once(&self.file.last_error, self.file.write());
    }
}

#[derive(Debug)]
struct RoutingTableFile {
    path: PathBuf,
    mesh: Mesh,
    /// Result of the last write, if that has succeeded.
    written: Mutex<Option<WrittenTable>>,
    /// The error that was logged last.
    last_error: Mutex<Option<String>>,
}

impl RoutingTableFile {
    async fn save_periodically(self: Arc<Self>) {
        let mut written = 0;
        let mut waited = Duration::ZERO;
        let membership = self.mesh.membership();
        let mut own = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            waited += POLL_INTERVAL;

            let entries = self.mesh.dht().saved().entries.len();
            let file = Arc::clone(&self);
            // After a failed write the file may be missing too, and must not be written again at each poll.
            let is_deleted = written > 0
                && self.last_error.lock().is_none()
                && macula_core::threads::spawn_blocking(move || !file.path.exists())
                    .await
                    .unwrap_or(false);
            let is_joined = !membership.peers().borrow().is_empty();
            let current = is_joined.then(|| membership.own_addresses());
            let has_moved = current != own;
            own = current;

            if entries != written || waited >= WRITE_INTERVAL || is_deleted || has_moved {
                let file = Arc::clone(&self);
                // A slow disk holds nothing else up.
                let done = macula_core::threads::spawn_blocking(move || file.write()).await;
                log_once(&self.last_error, done.map_err(io::Error::other).and_then(|done| done));
                written = entries;
                waited = Duration::ZERO;
            }
        }
    }

    /// Writes the table, unless the file has its addresses already. An empty table is not written either, because the
    /// existing file is more useful.
    fn write(&self) -> io::Result<()> {
        let table = table(&self.mesh);
        if table.entries.is_empty() {
            return Ok(());
        }

        let membership = self.mesh.membership();
        let mut own =
            Contact::new(self.mesh.node(), membership.own_addresses()).without_relayed().addresses;
        // The earlier addresses count until the node has found its mesh again.
        if own.is_empty() || membership.members().is_empty() {
            own = own_addresses(&self.path);
        }

        let table = TableFileContent { entries: table.entries, own };
        let state = || WrittenTable {
            addresses: table.addresses(),
            version: FileVersion::of(&self.path).ok(),
        };
        let current = Some(state());
        if *self.written.lock() == current {
            return Ok(());
        }

        self.written.lock().take();
        write_private(&self.path, &serde_json::to_vec(&table)?).map_err(io::Error::other)?;
        *self.written.lock() = Some(state());
        Ok(())
    }
}

/// Logs an error once, for as long as it stays the same.
fn log_once(last_error: &Mutex<Option<String>>, written: io::Result<()>) {
    let failed = written.err().map(|error| error.to_string());
    let mut last_error = last_error.lock();
    if failed != *last_error
        && let Some(error) = failed.as_deref()
    {
        tracing::warn!(
            error,
            "the routing table was not saved: set mesh.table_file to a path that the node may write to, or to \"none\""
        );
    }
    *last_error = failed;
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
        let saving = async move {
            while saved.is_stored() {
                tokio::time::sleep(WRITE_INTERVAL).await;
                let saved = saved.clone();
                drop(macula_core::threads::spawn_blocking(move || saved.save()).await);
            }
        };
        Self { counters, task: tokio::spawn(saving.boxed()).abort_handle() }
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

#[cfg(test)]
mod tests {
    use crate::tests::{in_own_process, logged};

    #[test]
    fn unsaved_routing_table_is_logged_once_until_a_write_succeeds() {
        in_own_process(&[], async || {
            let last_error = parking_lot::Mutex::default();
            let lines =
                [Some("full"), Some("full"), None, Some("full"), Some("gone")].map(|error| {
                    super::log_once(
                        &last_error,
                        error.map(std::io::Error::other).map_or(Ok(()), Err),
                    );
                    logged("the routing table was not saved").len()
                });
            assert_eq!(lines, [1, 1, 1, 2, 3]);
        });
    }
}
