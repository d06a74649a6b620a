//! See `ashlar_target_sim::vhost::fuzz`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ashlar_target_sim::vhost::fuzz(data));
