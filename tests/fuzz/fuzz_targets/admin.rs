//! Requests of the admin API, and values of programs as JSON.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| macula_workload::admin::fuzz(data));
