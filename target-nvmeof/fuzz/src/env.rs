//! The environment of the fuzz targets. It injects no faults itself; the script controls all events and their timing.

use std::time::Duration;

use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::{Clock, Instant};
use ashlar_sim::script::ScriptEnv;

/// Creates an empty environment with buffers for a few concurrent commands.
#[must_use]
pub fn new_env() -> ScriptEnv {
    let env = ScriptEnv::new(BufPool::on_heap(PoolPlan { limits: [32, 8, 8, 4, 2] }));
    env.advance(Instant(1_000_000_000));
    env
}

/// Lets `time` pass, and returns by how many bytes the server's memory has grown. The hosts' buffers do not count.
#[must_use]
pub fn advance_and_measure(env: &ScriptEnv, time: Duration) -> i64 {
    let before = env.host_memory_bytes();
    let grown = allocation_counter::measure(|| env.advance(env.now().plus(time)));
    grown.bytes_current - (env.host_memory_bytes() - before) as i64
}
