//! Size and memory of the simulations of large meshes.

use std::alloc::System;

use stats_alloc::StatsAlloc;

#[global_allocator]
static ALLOCATOR: StatsAlloc<System> = StatsAlloc::system();

/// Returns the number of nodes of a large mesh.
pub(crate) fn mesh_nodes() -> u32 {
    std::env::var("MESH_NODES").map_or(60, |nodes| nodes.parse().unwrap())
}

/// Returns the bytes that a function frees. The result is only right while no other test runs.
pub(crate) fn freed_by(free: impl FnOnce()) -> usize {
    let before = ALLOCATOR.stats();
    free();
    let change = ALLOCATOR.stats() - before;
    change.bytes_deallocated.saturating_sub(change.bytes_allocated)
}
