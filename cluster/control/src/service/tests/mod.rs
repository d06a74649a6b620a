//! Tests of the control plane in the simulator.

mod cluster;
mod credentials;
mod groups;
mod healing;
mod model;
mod schedules;
mod single_node;
mod upgrade;

use std::time::Duration;

use ashlar_env::Clock;
use ashlar_member::StorageErrorKind;
use ashlar_member::testing::Fault;
use ashlar_sim::SimEnv;

const DISK_FULL: Option<Fault> = Some(Fault { kind: StorageErrorKind::NoSpace, is_durable: false });

async fn sleep_ms(env: &SimEnv, duration_ms: u64) {
    env.sleep_until(env.now().plus(Duration::from_millis(duration_ms))).await;
}

/// Waits until `condition` holds, for at most 60 s of virtual time.
async fn wait_until(env: &SimEnv, what: &str, mut condition: impl FnMut() -> bool) {
    let start = env.now();
    while !condition() {
        assert!(env.now().since(start) < Duration::from_secs(60), "timed out waiting until {what}");
        sleep_ms(env, 10).await;
    }
}
