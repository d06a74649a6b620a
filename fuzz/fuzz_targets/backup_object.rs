//! See `ashlar_backup::fuzz_decoders`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ashlar_backup::fuzz_decoders(data));
