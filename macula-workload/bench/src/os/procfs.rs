//! Processes and disks of a machine with Linux, from proc(5).

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};

pub(crate) fn resident_bytes_of(process: u32) -> anyhow::Result<u64> {
    let path = format!("/proc/{process}/statm");
    let statm = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let pages =
        statm.split_whitespace().nth(1).with_context(|| format!("unexpected format of {path}"))?;
    Ok(pages.parse::<u64>()? * u64::try_from(rustix::param::page_size())?)
}

/// Returns the CPU time of the running threads of a process. The time of the whole process has steps of 10 ms.
pub(crate) fn cpu_time_of(process: u32) -> anyhow::Result<Duration> {
    let path = format!("/proc/{process}/task");
    let mut time = Duration::ZERO;
    for thread in std::fs::read_dir(&path).with_context(|| format!("cannot read {path}"))? {
        // The thread may have ended meanwhile.
        let Ok(fields) = std::fs::read_to_string(thread?.path().join("schedstat")) else {
            continue;
        };
        time += Duration::from_nanos(fields.split(' ').next().unwrap_or_default().parse()?);
    }
    Ok(time)
}

/// Returns the CPU time of a process with one thread and of its children, also of those that have ended, in steps of 10 ms for each.
pub(crate) fn cpu_time_with_children_of(process: u32) -> anyhow::Result<Duration> {
    let path = format!("/proc/{process}/task/{process}/children");
    let children = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;

    let mut ticks = 0;
    for id in children.split_whitespace().chain([process.to_string().as_str()]) {
        // A child may have ended meanwhile. Its parent comes last, and has that time then.
        let Ok(stat) = std::fs::read_to_string(format!("/proc/{id}/stat")) else { continue };
        let (_name, fields) = stat.rsplit_once(')').context("unexpected format of a `stat`")?;
        // These are `utime`, `stime`, `cutime` and `cstime`.
        for field in fields.split_whitespace().skip(11).take(4) {
            ticks += field.parse::<u64>()?;
        }
    }
    Ok(Duration::from_micros(ticks * 1_000_000 / rustix::param::clock_ticks_per_second()))
}

/// Returns the number of bytes that the loopback interface has carried.
pub(crate) fn loopback_bytes() -> anyhow::Result<u64> {
    let table = std::fs::read_to_string("/proc/net/dev").context("cannot read /proc/net/dev")?;
    let fields = table.lines().find_map(|line| line.trim_start().strip_prefix("lo:"));
    let bytes = fields.and_then(|fields| fields.split_whitespace().next());
    Ok(bytes.context("unexpected format of /proc/net/dev")?.parse()?)
}

/// Returns the number of bytes that a process has written to files. Each wake-up of a runtime adds 8 bytes.
///
/// The field `write_bytes` would count whole folios of the page cache. A voter that has restarted has read its log, which leaves
/// folios of up to 2 MiB, so each small append would count as that much.
pub(crate) fn written_bytes_of(process: u32) -> anyhow::Result<u64> {
    let path = format!("/proc/{process}/io");
    let fields = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let written = fields.lines().find_map(|line| line.strip_prefix("wchar: "));
    Ok(written.with_context(|| format!("unexpected format of {path}"))?.parse()?)
}

/// Returns the type and the device of the file system with a canonical path.
pub(crate) fn file_system_of(folder: &Path) -> anyhow::Result<(String, String)> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo");
    let mounts = mounts.context("cannot read /proc/self/mountinfo")?;
    file_system(&mounts, folder).context("unexpected format of /proc/self/mountinfo")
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

/// Stops or continues a child process.
pub(crate) fn set_running(process: u32, runs: bool) -> anyhow::Result<()> {
    let process = Pid::from_raw(process.try_into()?).context("the process has no id")?;
    Ok(kill_process(process, if runs { Signal::CONT } else { Signal::STOP })?)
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
