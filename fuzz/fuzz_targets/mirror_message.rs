//! See `ashlar_mirror::decode_any`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ashlar_mirror::decode_any(data));
