//! Disk baseline: appends to a plain file.

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use macula_core::clock::{Clock as _, TokioClock};

use crate::os;

/// Length of a value, in bytes.
pub(super) const VALUE_LEN: usize = 256;

/// File systems in memory, which never write to a disk.
const NO_DISKS: [&str; 2] = ["tmpfs", "ramfs"];

/// Temporary folder of one run, with the type and the device of its file system.
pub(crate) struct ScratchDir {
    folder: PathBuf,
    kind: String,
    device: String,
}

impl ScratchDir {
    pub(crate) fn new(parent: &Path) -> anyhow::Result<Self> {
        let parent = parent.canonicalize();
        let parent = parent.context("cannot open the folder for temporary files (--dir)")?;
        let (kind, device) = os::file_system_of(&parent)?;
        let shown = parent.display();
        ensure!(
            !NO_DISKS.contains(&kind.as_str()),
            "{shown} is on {kind}, which is not stored on a disk: choose another folder with --dir"
        );
        Self::create(&parent, kind, device)
    }

    /// Creates a folder among the system's temporary files, for a suite that measures no disk.
    pub(crate) fn temporary() -> anyhow::Result<Self> {
        Self::create(&std::env::temp_dir(), String::new(), String::new())
            .context("cannot create a temporary folder: set TMPDIR to a writable one")
    }

    fn create(parent: &Path, kind: String, device: String) -> anyhow::Result<Self> {
        let folder = parent.join(format!("macula-bench-kv-{}", std::process::id()));
        std::fs::create_dir(&folder).with_context(|| folder.display().to_string())?;
        Ok(Self { folder, kind, device })
    }

    pub(crate) fn at(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// Describes the file system.
    pub(crate) fn describe(&self) -> String {
        format!("{} on {}", self.kind, self.device)
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.folder));
    }
}

/// A plain file.
pub(super) struct PlainFile(File);

impl PlainFile {
    pub(super) fn new(scratch: &ScratchDir) -> anyhow::Result<Self> {
        let file = OpenOptions::new().create_new(true).append(true).open(scratch.at("plain"));
        Ok(Self(file.context("cannot create a plain file")?))
    }

    /// Appends `count` batches of `batch` values, each synced to disk before the next. Returns the time of
    /// each.
    pub(super) fn append(&mut self, batch: usize, count: usize) -> anyhow::Result<Vec<Duration>> {
        let values = vec![7; VALUE_LEN * batch];
        let timed = |_| {
            let began = TokioClock.now();
            self.0.write_all(&values)?;
            self.0.sync_data()?;
            Ok(TokioClock.now() - began)
        };
        (0..count).map(timed).collect()
    }
}
