//! Usage of the process on systems without proc(5).

use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System};

use super::common::ProcessUsage;

pub(crate) fn process_usage() -> Option<ProcessUsage> {
    inspect(ProcessRefreshKind::nothing().with_cpu().with_memory(), |process| ProcessUsage {
        cpu_s: process.accumulated_cpu_time() / 1_000,
        threads: None,
        virtual_bytes: process.virtual_memory(),
        resident_bytes: process.memory(),
        started_s: Some(process.start_time()),
    })
}

/// Returns the number of open files, or on Windows that of all handles.
pub(crate) fn open_files() -> Option<u64> {
    inspect(ProcessRefreshKind::nothing(), Process::open_files)?.map(|open| open as u64)
}

fn inspect<T>(parts: ProcessRefreshKind, get: impl FnOnce(&Process) -> T) -> Option<T> {
    let mut system = System::new().ok()?;
    let own = Pid::from_u32(std::process::id());
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[own]), false, parts);
    system.process(own).map(get)
}
