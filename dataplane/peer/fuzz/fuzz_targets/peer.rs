//! See `ashlar_peer::testing::fuzz`.
#![no_main]

use ashlar_peer::{Endpoint, testing};
use ashlar_sim::no_alloc::NoAllocEnv;

thread_local! {
    /// Shared by all inputs, because creating it costs more than most of them. It keeps only counters.
    static ENDPOINT: Endpoint<NoAllocEnv> = testing::endpoint(NoAllocEnv::new());
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| ENDPOINT.with(|endpoint| testing::fuzz(endpoint, data)));
