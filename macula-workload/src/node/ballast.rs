//! File that reserves disk space in the folder of a voter.
//!
//! A deletion of keys is an entry of the log, so it needs space too. On a full disk, the operator removes this file first.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use macula_core::os::{PRIVATE_MODE, create_file};

use crate::health::DiskSpace;
use crate::os::disk::allocate;

/// Name of the file.
const FILE: &str = "ballast";

/// Interval at which a missing file is created again.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Free space that the creation needs, as a multiple of the file. So the file does not return right after its removal.
const FREE_FACTOR: u64 = 4;

/// Keeps the file in a folder while the disk has enough space for it, until the future is dropped.
pub(super) async fn maintain(folder: PathBuf, len: u64) {
    let mut was_missing = false;
    loop {
        let target = folder.clone();
        let reserved = tokio::task::spawn_blocking(move || reserve(&target, len)).await;
        // The voter may not have created its folder yet.
        let error =
            reserved.ok().and_then(Result::err).filter(|error| error.kind() != ErrorKind::NotFound);
        if let (Some(error), false) = (&error, was_missing) {
            tracing::warn!(
                %error, folder = %folder.display(),
                "no ballast file, so keys cannot be deleted if the disk fills. Free disk space, or lower `consensus.ballast_kib`"
            );
        }
        was_missing = error.is_some();
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn reserve(folder: &Path, len: u64) -> io::Result<()> {
    let path = folder.join(FILE);
    if path.metadata().is_ok_and(|file| file.len() == len) {
        return Ok(());
    }
    if DiskSpace::of(folder).is_some_and(|space| space.free_bytes < FREE_FACTOR * len) {
        return Err(ErrorKind::StorageFull.into());
    }
    allocate(
        create_file(File::options().write(true).create(true).truncate(true), &path, PRIVATE_MODE)?,
        len,
    )
}
