//! See `ashlar_chunk_service::fuzz`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ashlar_chunk_service::fuzz(data));
