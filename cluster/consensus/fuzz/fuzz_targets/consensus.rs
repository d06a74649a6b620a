//! See `ashlar_consensus::testing::fuzz`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ashlar_consensus::testing::fuzz(data));
