//! Bodies, patches, tokens and headers of proxies at the gateway.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| macula_gateway::harness::fuzz_http(data));
