//! See `ashlar_replication::fuzz`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ashlar_replication::fuzz(data));
