//! Processes and disks of a machine without proc(5).

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use sysinfo::{Disks, Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System};

pub(crate) fn resident_bytes_of(process: u32) -> anyhow::Result<u64> {
    inspect(process, Process::memory)
}

pub(crate) fn cpu_time_of(process: u32) -> anyhow::Result<Duration> {
    inspect(process, Process::accumulated_cpu_time).map(Duration::from_millis)
}

/// Returns the number of bytes that a process has written to disks.
pub(crate) fn written_bytes_of(process: u32) -> anyhow::Result<u64> {
    inspect(process, |found| found.disk_usage().total_written_bytes)
}

pub(crate) fn cpu_time_with_children_of(_process: u32) -> anyhow::Result<Duration> {
    anyhow::bail!("the CPU time of a database can be measured only on Linux")
}

pub(crate) fn loopback_bytes() -> anyhow::Result<u64> {
    anyhow::bail!("the traffic on the loopback interface can be measured only on Linux")
}

fn inspect(process: u32, read: fn(&Process) -> u64) -> anyhow::Result<u64> {
    let mut system = System::new()?;
    let id = Pid::from_u32(process);
    let figures = ProcessRefreshKind::nothing().with_memory().with_cpu().with_disk_usage();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[id]), false, figures);
    let found = system.process(id).with_context(|| format!("cannot inspect process {process}"))?;
    Ok(read(found))
}

/// Returns the type and the device of the file system with a canonical path.
pub(crate) fn file_system_of(folder: &Path) -> anyhow::Result<(String, String)> {
    let disks = Disks::new_with_refreshed_list()?;
    let above = disks.iter().filter(|disk| {
        disk.mount_point().canonicalize().is_ok_and(|point| folder.starts_with(point))
    });
    let disk = above.max_by_key(|disk| disk.mount_point().as_os_str().len());
    let disk = disk.context("the folder is on no local disk: choose another one with --dir")?;
    Ok((disk.file_system().display().to_string(), disk.name().display().to_string()))
}

/// Fails, because the benchmarks stop processes only on Linux.
pub(crate) fn set_running(_process: u32, _runs: bool) -> anyhow::Result<()> {
    anyhow::bail!("cannot limit the CPU time of a process: run this benchmark on Linux")
}
