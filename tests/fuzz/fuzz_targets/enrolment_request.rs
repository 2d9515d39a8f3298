//! Requests for certificates, and the responses of issuers.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| macula_infra::enrolment::fuzz::request(data));
