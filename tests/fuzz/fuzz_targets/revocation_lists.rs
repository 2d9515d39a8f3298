//! Revocation lists, and the messages that spread them.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| macula_infra::enrolment::fuzz::lists(data));
