//! Names, keys and expressions.

#![no_main]

#[path = "../../src/fuzz_peers.rs"]
pub mod fuzz_peers;

libfuzzer_sys::fuzz_target!(|data: &[u8]| fuzz_peers::texts(data));
