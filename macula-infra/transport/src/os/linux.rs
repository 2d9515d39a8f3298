//! Memory of a machine or container with Linux.

use std::fs::read_to_string;
use std::path::Path;

/// Returns the memory that the process can use at most, in bytes.
pub(crate) fn memory_len() -> Option<u64> {
    let machine = read_to_string("/proc/meminfo").ok().and_then(|text| total(&text));
    machine.into_iter().chain(control_group_max()).min()
}

/// Returns the total memory in the format of `/proc/meminfo`, in bytes.
fn total(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1_024)
}

/// Returns the memory limit of the process's control group (version 2), such as that of a container.
fn control_group_max() -> Option<u64> {
    let groups = read_to_string("/proc/self/cgroup").ok()?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let limits = Path::new(own).ancestors().filter_map(|group| {
        let limit = Path::new("/sys/fs/cgroup").join(group).join("memory.max");
        // The file of a group without a limit contains `max`.
        read_to_string(limit).ok()?.trim().parse::<u64>().ok()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::total;

    #[test]
    fn total_memory_is_read_in_kib() {
        let text = "MemTotal:       24576000 kB\nMemFree:        1 kB\n";
        assert_eq!(total(text), Some(24_576_000 * 1_024));
        for malformed in
            ["", "MemTotal: much", "MemTotal: 1 GB", "MemTotal: 99999999999999999999 kB"]
        {
            assert_eq!(total(malformed), None);
        }
    }
}
