//! Limits of the operating system.

use super::{CheckContext, Finding};
use crate::os;

/// Minimum limit of open files: each connection and each client of the admin endpoint needs some.
const FILES_MIN: u64 = 1_024;

/// Minimum limit of a socket's receive buffer, in bytes. With less, bursts lose packets.
const BUFFER_MIN: u64 = 1 << 20;

/// Checks that the process may open enough files.
pub(super) fn open_files(_context: &CheckContext) -> Vec<Finding> {
    match os::process::open_files_max() {
        Some(limit) if limit < FILES_MIN => {
            let advice =
                "raise the limit: `ulimit -n 65536`, or LimitNOFILE=65536 in the systemd unit";
            vec![Finding::warning(
                format!("a process of this user can open only {limit} files"),
                advice,
            )]
        }
        _ => Vec::new(),
    }
}

/// Checks that the system allows receive buffers that hold a burst.
pub(super) fn udp_buffers(_context: &CheckContext) -> Vec<Finding> {
    match os::receive_buffer_len_max() {
        Ok(Some(size)) if size < BUFFER_MIN => {
            let found = format!("the receive buffer of a socket is limited to {} KiB", size >> 10);
            let advice = "raise the limit, or fast links lose packets: `sysctl -w net.core.rmem_max=7500000`";
            vec![Finding::warning(found, advice)]
        }
        Err(error) => {
            let found = format!("cannot read the limit of receive buffers: {error}");
            let advice = "mount /proc. Without it, a node also cannot report its memory, CPU time and open files";
            vec![Finding::warning(found, advice)]
        }
        Ok(_) => Vec::new(),
    }
}
