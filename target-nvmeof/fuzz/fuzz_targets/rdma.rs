//! See `ashlar_nvmeof_fuzz::rdma`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ashlar_nvmeof_fuzz::rdma::run(data));
