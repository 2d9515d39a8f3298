//! Messages, log entries and snapshots of the platform tier.

#![no_main]

#[path = "../../src/fuzz_peers.rs"]
pub mod fuzz_peers;

libfuzzer_sys::fuzz_target!(|data: &[u8]| fuzz_peers::platform(data));
