//! Facts about a machine without proc(5).

use sysinfo::System;

/// Returns the release of the kernel.
pub(crate) fn kernel() -> Option<String> {
    System::kernel_version().ok()
}

/// Returns `None`: only Linux has a low limit of receive buffers by default.
pub(crate) const fn receive_buffer_len_max() -> anyhow::Result<Option<u64>> {
    Ok(None)
}
