//! Datagrams and frames of NAT traversal.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| macula_fuzz::nat(data));
