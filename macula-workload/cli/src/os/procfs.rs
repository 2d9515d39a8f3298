//! Facts about a machine with Linux, from proc(5).

use std::path::Path;

/// Returns the release of the kernel.
pub(crate) fn kernel() -> Option<String> {
    Some(std::fs::read_to_string("/proc/sys/kernel/osrelease").ok()?.trim().to_owned())
}

/// Returns the limit of a socket's receive buffer, in bytes.
pub(crate) fn receive_buffer_len_max() -> anyhow::Result<Option<u64>> {
    anyhow::ensure!(Path::new("/proc/self").exists(), "/proc is not mounted");
    // Older kernels hide the file in network namespaces.
    let limit = std::fs::read_to_string("/proc/sys/net/core/rmem_max").ok();
    Ok(limit.and_then(|limit| limit.trim().parse().ok()))
}
