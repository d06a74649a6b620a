//! See `ashlar_member::testing::fuzz`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ashlar_member::testing::fuzz(data));
