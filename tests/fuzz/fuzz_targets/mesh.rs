//! Messages of the infrastructure tier.

#![no_main]

#[path = "../../src/fuzz_peers.rs"]
pub mod fuzz_peers;

libfuzzer_sys::fuzz_target!(|data: &[u8]| fuzz_peers::mesh(data));
