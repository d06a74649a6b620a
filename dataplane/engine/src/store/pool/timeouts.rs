//! Timeouts for a sequence of operations on devices, some of which may be unresponsive.

use std::future::Future;
use std::time::Duration;

use ashlar_env::Env;
use uuid::Uuid;

use crate::timeout::{before, pause_tolerant_sleep};

/// Response timeout of a device.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Tracks timed-out devices, so that a sequence of operations waits out each device's timeout only once.
pub(super) struct Patience<'a, E> {
    env: &'a E,
    late: Vec<Uuid>,
}

impl<'a, E: Env> Patience<'a, E> {
    pub const fn new(env: &'a E) -> Self {
        Self { env, late: Vec::new() }
    }

    /// Awaits `change` on `device`. Returns `None` on timeout; the operation then continues in the
    /// background.
    pub async fn wait<F: Future>(&mut self, device: Uuid, change: F) -> Option<F::Output> {
        let time = if self.late.contains(&device) { Duration::ZERO } else { ANSWER_MAX };
        let ended = before(pause_tolerant_sleep(self.env.clone(), time), change).await;
        if ended.is_none() && !time.is_zero() {
            self.late.push(device);
        }
        ended
    }
}
