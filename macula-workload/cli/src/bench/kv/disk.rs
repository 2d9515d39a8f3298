//! Disk baseline: appends to a plain file.

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use macula_core::clock::{Clock as _, TokioClock};

/// Length of a value, in bytes.
pub(super) const VALUE_LEN: usize = 256;

/// File systems in memory, which never write to a disk.
const NO_DISKS: [&str; 2] = ["tmpfs", "ramfs"];

/// A folder for the files of one run, which goes with it, and the file system that it is on.
pub(in crate::bench) struct ScratchDir {
    folder: PathBuf,
    kind: String,
    device: String,
}

impl ScratchDir {
    pub(in crate::bench) fn new(within: &Path) -> anyhow::Result<Self> {
        let within = within.canonicalize();
        let within = within.context("cannot open the folder for temporary files (--dir)")?;
        let mounts = std::fs::read_to_string("/proc/self/mountinfo");
        let mounts = mounts.context("cannot read /proc/self/mountinfo")?;
        let (kind, device) =
            file_system(&mounts, &within).context("unexpected format of /proc/self/mountinfo")?;
        let shown = within.display();
        ensure!(
            !NO_DISKS.contains(&kind.as_str()),
            "{shown} is on {kind}, which is not stored on a disk: choose another folder with --dir"
        );
        let folder = within.join(format!("macula-bench-kv-{}", std::process::id()));
        std::fs::create_dir(&folder).with_context(|| folder.display().to_string())?;
        Ok(Self { folder, kind, device })
    }

    pub(super) fn at(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// On what the files are.
    pub(in crate::bench) fn described(&self) -> String {
        format!("{} on {}", self.kind, self.device)
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.folder));
    }
}

/// Returns the type and the device of the file system of a directory: that of the longest mount
/// point. The format is that of proc(5), with an octal escape for a space.
fn file_system(mounts: &str, folder: &Path) -> Option<(String, String)> {
    let mounts = mounts.lines().filter_map(|line| {
        let (before, after) = line.split_once(" - ")?;
        let point = before.split(' ').nth(4)?.replace("\\040", " ");
        let mut after = after.split(' ');
        Some((PathBuf::from(point), after.next()?.to_owned(), after.next()?.to_owned()))
    });
    let mounts = mounts.filter(|(point, ..)| folder.starts_with(point));
    // Of two file systems at the same mount point, the later one is visible.
    let (_, kind, device) = mounts.max_by_key(|(point, ..)| point.as_os_str().len())?;
    Some((kind, device))
}

/// A plain file.
pub(super) struct PlainFile(File);

impl PlainFile {
    pub(super) fn new(place: &ScratchDir) -> anyhow::Result<Self> {
        let file = OpenOptions::new().create_new(true).append(true).open(place.at("plain"));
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

#[cfg(test)]
mod tests {
    use super::file_system;
    use std::path::Path;

    #[test]
    fn file_system_of_folder_is_found_by_longest_mount_point() {
        let mounts = "22 1 254:0 / / rw - ext4 /dev/vda rw\n\
                      23 22 0:20 / /tmp rw,nosuid shared:3 - tmpfs none rw\n\
                      24 22 0:21 / /tmp/a\\040b rw - xfs /dev/vdb rw\n";
        let of = |folder: &str| file_system(mounts, Path::new(folder)).unwrap();
        let pair = |kind: &str, device: &str| (kind.to_owned(), device.to_owned());
        assert_eq!(of("/home/tmp"), pair("ext4", "/dev/vda"));
        assert_eq!(of("/tmp/x"), pair("tmpfs", "none"));
        assert_eq!(of("/tmpx"), pair("ext4", "/dev/vda"));
        assert_eq!(of("/tmp/a b/c"), pair("xfs", "/dev/vdb"));
        assert_eq!(file_system("", Path::new("/")), None);
    }
}
