//! Checks of the disk: free space, and the latency of synchronous writes.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::os::{PRIVATE_MODE, create_file, device};
use macula_workload::config::data_folder;
use macula_workload::health::DiskSpace;

use super::{CheckContext, Finding, existing};

/// Number of measured writes.
const ROUNDS: usize = 15;

/// Duration of a sync from which elections and writes are delayed.
const SYNC_SLOW: Duration = Duration::from_millis(30);

/// Duration of a sync from which a voter loses its leadership now and then.
const SYNC_BAD: Duration = Duration::from_millis(300);

/// Returns a folder on each file system with data of the node.
fn folders(context: &CheckContext) -> Vec<PathBuf> {
    let config = &context.config;
    let folders = [data_folder(config), config.consensus().folder, config.crdt().folder];
    let mut devices = BTreeSet::new();
    let folders = folders.iter().flatten().filter_map(|folder| existing(folder));
    let is_new = |folder: &&Path| devices.insert(device(folder).unwrap_or(0));
    folders.filter(is_new).map(Path::to_owned).collect()
}

/// Checks that the disks of the node's data have free space.
pub(super) fn space(context: &CheckContext) -> Vec<Finding> {
    let low = folders(context).into_iter().filter_map(|folder| {
        let free = DiskSpace::of(&folder).filter(DiskSpace::is_low)?.free_bytes;
        let found = format!("{} MB are free at {}", free >> 20, folder.display());
        let advice = "free space, or stop the node and move consensus.folder and crdt.folder with their files to another disk: writes fail when the disk is full";
        Some(Finding::error(found, advice))
    });
    low.collect()
}

/// Checks that a write and sync of a page takes few milliseconds.
pub(super) fn sync(context: &CheckContext) -> Vec<Finding> {
    folders(context).iter().flat_map(|folder| sync_in(folder)).collect()
}

fn sync_in(folder: &Path) -> Vec<Finding> {
    let path = folder.join(format!(".doctor-{}", std::process::id()));
    let stored = measure(&path);
    drop(std::fs::remove_file(&path));
    let took = match stored {
        Ok(took) => took,
        Err(error) => {
            let found = format!("{} cannot be written: {error}", folder.display());
            let advice = match error.kind() {
                std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
                    "free space or inodes on that volume"
                }
                _ => {
                    "give the node's user write access, or set node.data_folder to a folder with that access"
                }
            };
            return vec![Finding::error(found, advice)];
        }
    };

    let found = format!("writing and syncing a page takes {took:.1?} at {}", folder.display());
    let advice = "stop the node, and move consensus.folder with its files to a local disk, preferably flash with power-loss protection";
    match took {
        took if took >= SYNC_BAD => vec![Finding::error(found, advice)],
        took if took >= SYNC_SLOW => vec![Finding::warning(found, advice)],
        _ => Vec::new(),
    }
}

/// Returns the median duration of a write and sync of a page.
fn measure(path: &Path) -> std::io::Result<Duration> {
    let mut file =
        create_file(File::options().write(true).create(true).truncate(true), path, PRIVATE_MODE)?;
    let mut times = Vec::with_capacity(ROUNDS);
    for _ in 0..ROUNDS {
        let began = TokioClock.now();
        file.write_all(&[0; 4_096])?;
        file.sync_data()?;
        times.push(TokioClock.now().saturating_duration_since(began));
    }

    times.sort();
    Ok(times.get(ROUNDS / 2).copied().unwrap_or_default())
}
