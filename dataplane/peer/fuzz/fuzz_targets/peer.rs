//! See `ashlar_peer::testing::fuzz`.
#![no_main]

use ashlar_peer::{Endpoint, testing};
use ashlar_sim::script::ScriptEnv;

thread_local! {
    /// Shared by all inputs, because creating it costs more than most of them. It keeps only counters.
    static ENDPOINT: Endpoint<ScriptEnv> = testing::endpoint(ScriptEnv::no_alloc());
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| ENDPOINT.with(|endpoint| testing::fuzz(endpoint, data)));
