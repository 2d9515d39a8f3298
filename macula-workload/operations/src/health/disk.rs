//! Findings about the disks of a node: their free space, and whether a small write still works.
//!
//! Only folders with data that the node acknowledges get the write. A node that stores nothing leaves its disk alone,
//! because flash memory wears with each sync.

use std::io::{self, ErrorKind, Write as _};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::finding::{NodeFinding, ReportedFindings};
use super::kind::FindingKind;
use super::metrics;
use crate::os;

/// Interval of the test writes.
const WRITE_INTERVAL: Duration = Duration::from_secs(2);

/// Duration of a test write from which its disk counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// Free space below which a disk is full, in bytes: the largest transaction needs this much.
const FULL_BELOW_BYTES: u64 = 2 << 20;

/// Range of the free space below which a disk is low, in bytes. Within it, a tenth of the disk applies.
const LOW_BELOW_BYTES: RangeInclusive<u64> = (64 << 20)..=(1 << 30);

/// Name of the test file, on file systems without unnamed files.
const TEST_FILE: &str = "health.tmp";

/// Name of these findings among the reported ones.
const SOURCE: &str = "disk";

/// Space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskSpace {
    /// Space that this process may still use, in bytes.
    pub free_bytes: u64,
    /// Size of the file system, in bytes.
    pub total_bytes: u64,
}

impl DiskSpace {
    /// Returns the space of the file system with a folder, or `None` if the system does not report it.
    #[must_use]
    pub fn of(folder: &Path) -> Option<Self> {
        let (free_bytes, total_bytes) = macula_platform::raft::media::disk_space(folder)?;
        Some(Self { free_bytes, total_bytes })
    }

    /// Returns true if less than 64 MiB are free, or less than both 1 GiB and a tenth of the disk.
    #[must_use]
    pub fn is_low(&self) -> bool {
        let threshold =
            (self.total_bytes / 10).clamp(*LOW_BELOW_BYTES.start(), *LOW_BELOW_BYTES.end());
        self.free_bytes < threshold
    }
}

/// Folder in which a node stores data.
#[derive(Debug, Clone)]
pub struct WatchedFolder {
    /// Label in the metrics.
    pub name: &'static str,
    /// Path of the folder, which may not exist yet.
    pub path: PathBuf,
    /// True if the node acknowledges writes to the folder. Of other folders, only the free space is read.
    pub stores_data: bool,
}

/// Tests the folders with `write` until the future is dropped. A disk that hangs blocks one thread.
pub(super) async fn watch(
    folders: Vec<WatchedFolder>,
    reported: ReportedFindings,
    write: fn(&Path) -> io::Result<()>,
) {
    loop {
        let mut findings = Vec::new();
        let mut devices = Vec::new();
        for folder in &folders {
            let tested = folder.clone();
            let known = devices.clone();
            let mut test =
                macula_core::threads::spawn_blocking(move || examine(&tested, &known, write));
            let done = match tokio::time::timeout(STALLED_AFTER, &mut test).await {
                Ok(done) => done,
                Err(_elapsed) => {
                    // The write may never return, so the stall is reported before the wait goes on.
                    reported.set(SOURCE, findings.iter().cloned().chain([stalled(folder)]));
                    let done = test.await;
                    // A disk whose every write takes this long stays stalled.
                    findings.push(stalled(folder));
                    done
                }
            };

            if let Ok(Some((device, finding))) = done {
                devices.push(device);
                findings.extend(finding);
            }
        }

        reported.set(SOURCE, findings);
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

fn stalled(folder: &WatchedFolder) -> NodeFinding {
    let path = folder.path.display();
    let seconds = STALLED_AFTER.as_secs();
    let reason = format!("a write to {path} takes more than {seconds} s");
    NodeFinding::new(FindingKind::DiskStalled, reason)
}

/// Tests a folder, and returns its device with the finding. Returns `None` for a folder that does not exist yet, that
/// may be read-only and is, or whose device is among the tested ones.
fn examine(
    folder: &WatchedFolder,
    tested: &[u64],
    write: fn(&Path) -> io::Result<()>,
) -> Option<(u64, Option<NodeFinding>)> {
    let device = match macula_core::os::device(&folder.path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        device => device.unwrap_or(0),
    };

    let space = DiskSpace::of(&folder.path);
    if let Some(space) = space {
        metrics::record_free_space(folder.name, space.free_bytes);
    }

    if tested.contains(&device) {
        return None;
    }

    let written = if folder.stores_data {
        write(&folder.path)
    } else {
        os::disk::check_writable(&folder.path)
    };
    if is_read_only_by_choice(folder, &written) {
        return None;
    }
    Some((device, finding(&folder.path, &written, space)))
}

/// Returns true if a folder is read-only, and the node also works so.
fn is_read_only_by_choice(folder: &WatchedFolder, written: &io::Result<()>) -> bool {
    let is_read_only = written.as_ref().is_err_and(|error| {
        matches!(error.kind(), ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied)
    });
    is_read_only && !folder.stores_data
}

fn finding(
    folder: &Path,
    written: &io::Result<()>,
    space: Option<DiskSpace>,
) -> Option<NodeFinding> {
    let folder = folder.display();
    if let Err(error) = written {
        let kind = match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => FindingKind::DiskFull,
            _ if os::disk::is_out_of_files(error) => FindingKind::OpenFilesLimit,
            _ => FindingKind::DiskFailing,
        };
        let mut finding = NodeFinding::new(kind, format!("cannot write to {folder}: {error}"));
        if kind == FindingKind::DiskFull
            && space.is_some_and(|space| space.free_bytes >= FULL_BELOW_BYTES)
        {
            "the volume has free bytes, so check its inodes (`df -i`) and the quota of the node's user".clone_into(&mut finding.remedy);
        }
        return Some(finding);
    }

    let free_bytes = space.filter(DiskSpace::is_low)?.free_bytes;
    let kind =
        if free_bytes < FULL_BELOW_BYTES { FindingKind::DiskFull } else { FindingKind::DiskLow };
    Some(NodeFinding::new(kind, format!("{} MB are free at {folder}", free_bytes >> 20)))
}

/// Writes and syncs a page in a new file without a name, which no backup of the folder sees.
pub(super) fn write_page(folder: &Path) -> io::Result<()> {
    let mut file = os::disk::temporary_file(folder, TEST_FILE)?;
    file.write_all(&[0; 4_096])?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use std::io::{self, ErrorKind};
    use std::path::Path;
    use std::sync::Barrier;

    use super::{
        DiskSpace, FindingKind as Kind, ReportedFindings, STALLED_AFTER, WatchedFolder, examine,
        finding, is_read_only_by_choice, watch,
    };

    fn folder(stores_data: bool) -> WatchedFolder {
        WatchedFolder { name: "data", path: std::env::temp_dir(), stores_data }
    }

    #[test]
    fn disk_is_low_by_its_size_and_full_by_space_or_error() {
        let kind = |written: io::Result<()>, free_mib: u64, total_mib: u64| {
            let space = DiskSpace { free_bytes: free_mib << 20, total_bytes: total_mib << 20 };
            finding(Path::new("data"), &written, Some(space)).map(|finding| finding.kind)
        };
        assert_eq!(kind(Ok(()), 950, 1_024), None, "an empty volume of 1 GiB");
        assert_eq!(kind(Ok(()), 2_000, 1 << 20), None);
        assert_eq!(kind(Ok(()), 100, 1_024), Some(Kind::DiskLow));
        assert_eq!(kind(Ok(()), 1, 1_024), Some(Kind::DiskFull));
        assert_eq!(kind(Err(ErrorKind::QuotaExceeded.into()), 950, 1_024), Some(Kind::DiskFull));
        assert_eq!(kind(Err(io::Error::other("I/O")), 950, 1_024), Some(Kind::DiskFailing));
    }

    #[test]
    fn full_disk_with_free_bytes_points_to_its_inodes() {
        let space = DiskSpace { free_bytes: 50 << 20, total_bytes: 64 << 20 };
        let found = finding(Path::new("data"), &Err(ErrorKind::StorageFull.into()), Some(space));
        assert!(found.unwrap().remedy.contains("inodes"));
    }

    #[test]
    fn read_only_folder_is_a_finding_only_if_the_node_must_write_there() {
        let refuse = |_: &Path| Err(ErrorKind::ReadOnlyFilesystem.into());
        assert!(is_read_only_by_choice(&folder(false), &refuse(Path::new("data"))));
        let (_device, finding) = examine(&folder(true), &[], refuse).unwrap();
        assert_eq!(finding.unwrap().kind, Kind::DiskFailing);
    }

    #[test]
    fn folder_without_stored_data_gets_no_write() {
        let examined = examine(&folder(false), &[], |_| panic!("the check has written"));
        assert!(examined.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn disk_is_stalled_while_a_write_hangs() {
        static RELEASE: Barrier = Barrier::new(2);
        static FIRST: std::sync::Once = std::sync::Once::new();
        let hang_once = |_: &Path| {
            FIRST.call_once(|| _ = RELEASE.wait());
            Ok(())
        };
        let reported = ReportedFindings::default();
        let is_stalled = || reported.all().iter().any(|of| of.kind == Kind::DiskStalled);
        let watching = tokio::spawn(watch(vec![folder(true)], reported.clone(), hang_once));
        tokio::task::yield_now().await;
        let was_stalled_early = is_stalled();
        tokio::time::advance(STALLED_AFTER * 2).await;
        tokio::task::yield_now().await;
        let was_stalled = is_stalled();
        RELEASE.wait();
        assert!(was_stalled && !was_stalled_early);
        tokio::time::sleep(STALLED_AFTER * 2).await;
        assert!(!is_stalled());
        watching.abort();
    }

    #[test]
    fn folder_that_does_not_exist_yet_is_no_finding() {
        let parent = crate::tests::TestFolder::new();
        let missing = WatchedFolder { path: parent.0.join("missing"), ..folder(true) };
        assert_eq!(examine(&missing, &[], |_| Err(io::Error::other("I/O"))), None);
    }
}
