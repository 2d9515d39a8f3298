//! The heap of a program whose global allocator is [`MiMalloc`]: its size, and the return of freed memory.
//!
//! The allocator has no thread. So an idle process returns nothing, and each thread keeps some megabytes of empty pages,
//! until that thread asks for a garbage collection.

use std::sync::LazyLock;
use std::time::Duration;

pub use mimalloc::MiMalloc;
use serde::Deserialize;
use tokio::runtime::Handle;

/// Interval at which freed memory returns to the system.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// Number of bytes that a thread allocates and frees before it adds its counts to those of the process.
const UNCOUNTED_LEN_MAX: std::ffi::c_long = 512 << 10;

/// Size of a block that the allocator counts at once, in bytes.
const PROBE_LEN: u32 = 1 << 20;

/// True if the program uses the allocator. The feature does not say so, since any crate of a build can enable it.
static IS_GLOBAL: LazyLock<bool> = LazyLock::new(|| {
    let total = || allocated().map_or(0, |bytes| bytes.total);
    let before = total();
    drop(std::hint::black_box(Vec::<u8>::with_capacity(PROBE_LEN as usize)));
    total() - before >= i64::from(PROBE_LEN)
});

/// Returns freed memory to the system, until the node on `runtime` has `ended`. Call this on the runtime of the program.
/// Does nothing if the program has another allocator.
#[doc(hidden)]
pub fn spawn_release(runtime: Handle, ended: impl Future<Output = ()> + Send + 'static) {
    if !*IS_GLOBAL {
        return;
    }
    mimalloc::option_set(mimalloc::sys::mi_option_stats_merge_threshold, UNCOUNTED_LEN_MAX);

    tokio::spawn(async move {
        let mut ended = std::pin::pin!(ended);
        while tokio::time::timeout(RELEASE_INTERVAL, &mut ended).await.is_err() {
            // The first of these takes long after a large deletion, so no worker makes it. The idle threads for
            // blocking work take jobs in turn, so each of them returns its own pages after some intervals.
            drop(runtime.spawn_blocking(collect).await);
            drop(runtime.spawn(async { collect() }).await);
            collect();
        }
    });
}

/// Returns the size of the blocks in use, or `None` if the program has another allocator.
pub(crate) fn used_bytes() -> Option<u64> {
    if !*IS_GLOBAL {
        return None;
    }
    u64::try_from(allocated()?.current).ok()
}

/// Returns the free memory of the process, and the empty pages of this thread, to the system.
fn collect() {
    // The allocator ignores the request of a thread that has never allocated.
    drop(std::hint::black_box(Box::new(0_u8)));
    mimalloc::collect(true);
}

#[derive(Deserialize)]
struct AllocatorStatistics {
    allocated: AllocatedBytes,
}

#[derive(Deserialize)]
struct AllocatedBytes {
    /// Size of all blocks since the start of the process.
    total: i64,
    /// Size of the blocks in use.
    current: i64,
}

fn allocated() -> Option<AllocatedBytes> {
    let statistics: AllocatorStatistics = serde_json::from_str(&mimalloc::stats_json()?).ok()?;
    Some(statistics.allocated)
}

#[cfg(test)]
mod tests {
    use super::{allocated, used_bytes};

    #[test]
    fn heap_has_no_size_with_another_allocator() {
        assert!(allocated().is_some(), "the statistics have another format");
        assert_eq!(used_bytes(), None);
    }
}
