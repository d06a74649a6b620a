//! Timeouts for a sequence of operations on devices, some of which may be unresponsive.

use std::future::Future;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::timeout::with_deadline;
use uuid::Uuid;

use crate::timeout::pause_tolerant_sleep;

/// Response timeout of a device.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks timed-out devices, so that a sequence of operations waits out each device's timeout only once.
pub(super) struct DeviceTimeouts<'a, E> {
    env: &'a E,
    timed_out: Vec<Uuid>,
}

impl<'a, E: Env> DeviceTimeouts<'a, E> {
    pub const fn new(env: &'a E) -> Self {
        Self { env, timed_out: Vec::new() }
    }

    /// Awaits `change` on `device`. Returns `None` on timeout; the operation then continues in the
    /// background.
    pub async fn wait<F: Future>(&mut self, device: Uuid, change: F) -> Option<F::Output> {
        let time = if self.timed_out.contains(&device) { Duration::ZERO } else { RESPONSE_TIMEOUT };
        let output = with_deadline(pause_tolerant_sleep(self.env.clone(), time), change).await;
        if output.is_none() && !time.is_zero() {
            self.timed_out.push(device);
        }
        output
    }
}
