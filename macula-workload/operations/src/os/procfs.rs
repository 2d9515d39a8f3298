//! Usage of the process on Linux, from proc(5).

use rustix::param::{clock_ticks_per_second, page_size};

use super::common::ProcessUsage;

pub(crate) fn process_usage() -> Option<ProcessUsage> {
    let stat = ProcessStat::parse(&std::fs::read_to_string("/proc/self/stat").ok()?)?;
    let ticks = clock_ticks_per_second().max(1);
    let page = u64::try_from(page_size()).unwrap_or(0);
    Some(ProcessUsage {
        cpu_s: stat.cpu_ticks / ticks,
        threads: Some(stat.threads),
        virtual_bytes: stat.virtual_bytes,
        resident_bytes: stat.resident_pages.saturating_mul(page),
        started_s: boot_time().map(|boot| boot + stat.start_ticks / ticks),
    })
}

/// Returns the number of open files.
pub(crate) fn open_files() -> Option<u64> {
    Some(std::fs::read_dir("/proc/self/fd").ok()?.count() as u64)
}

/// Usage of the process, in the units of `/proc/self/stat`.
#[derive(Debug, PartialEq, Eq)]
struct ProcessStat {
    cpu_ticks: u64,
    threads: u64,
    start_ticks: u64,
    virtual_bytes: u64,
    resident_pages: u64,
}

impl ProcessStat {
    /// Reads `/proc/self/stat`. The name of the program may contain blanks and parentheses.
    fn parse(text: &str) -> Option<Self> {
        let (_, fields) = text.rsplit_once(") ")?;
        let fields: Vec<&str> = fields.split(' ').collect();
        // proc(5) numbers the fields from 1, and the state after the name is the third.
        let field = |number: usize| fields.get(number - 3)?.trim().parse::<u64>().ok();
        Some(Self {
            cpu_ticks: field(14)?.saturating_add(field(15)?),
            threads: field(20)?,
            start_ticks: field(22)?,
            virtual_bytes: field(23)?,
            resident_pages: field(24)?,
        })
    }
}

/// Returns the start of the system, in seconds since the Unix epoch.
fn boot_time() -> Option<u64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    stat.lines().find_map(|line| line.strip_prefix("btime ")?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::ProcessStat;

    #[test]
    fn process_stat_is_parsed_after_any_program_name() {
        let text =
            "7 (a) b) S 1 7 7 0 -1 4194560 1 2 3 4 250 50 0 0 20 0 12 0 900 4096000 321 18\n";
        let expected = ProcessStat {
            cpu_ticks: 300,
            threads: 12,
            start_ticks: 900,
            virtual_bytes: 4_096_000,
            resident_pages: 321,
        };
        assert_eq!(ProcessStat::parse(text), Some(expected));
        assert_eq!(ProcessStat::parse("7 (a) S 1"), None);
        let own = std::fs::read_to_string("/proc/self/stat").unwrap();
        assert!(ProcessStat::parse(&own).unwrap().threads > 0);
    }
}
