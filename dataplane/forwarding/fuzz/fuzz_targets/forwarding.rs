//! See `ashlar_forwarding::fuzz`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ashlar_forwarding::fuzz(data));
