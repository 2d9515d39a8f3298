//! Tokens of invitations.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| macula_infra::enrolment::fuzz::token(data));
