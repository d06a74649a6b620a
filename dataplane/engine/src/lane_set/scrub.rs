//! The task that scrubs the lanes of a reactor, one at a time.
//!
//! The schedule uses the wall clock, because it outlives the node that owns a lane. A wrong clock shifts a pass.

use std::rc::Weak;
use std::time::Duration;

use ashlar_env::spawn::yield_now;
use ashlar_env::{Disk, Env};

use super::{Inner, PoolLane};

/// Minimum interval between the starts of two passes over a lane, unless the period is shorter.
const INTERVAL_MIN: Duration = Duration::from_secs(24 * 3600);

/// Interval at which the task checks for a lane that is due.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

impl<E: Env, D: Disk> Inner<E, D> {
    /// Returns the lane to scrub now: one with an unfinished pass, or else the one that has waited longest.
    fn next_to_scrub(&self) -> Option<PoolLane<E, D>> {
        let now_ms = self.env.wall_ms();
        let interval_ms = INTERVAL_MIN.min(self.config.scrub_period).as_millis();
        let lanes = self.lanes.borrow();
        let working = lanes
            .values()
            .filter(|lane| lane.is_loaded() && lane.failure().is_none())
            .map(|lane| (lane.scrub_cursor(), lane));
        let due = working
            .filter(|(it, _)| it.next != 0 || u128::from(now_ms.abs_diff(it.started_ms)) >= interval_ms);
        due.min_by_key(|(cursor, _)| (cursor.next == 0, cursor.started_ms)).map(|(_, lane)| lane.clone())
    }

    /// Returns this reactor's rate in bytes per second: its share of the node's, or what its lanes need.
    async fn scrub_rate(&self) -> u64 {
        let lanes: Vec<_> = self.lanes.borrow().values().cloned().collect();
        let local = lanes.len() as u64;
        let remote = self.remote_lane_count.get() as u64;
        let mut stored_bytes = 0;
        for lane in lanes {
            stored_bytes += lane.report().physical_bytes;
            yield_now().await;
        }
        // The margin is for the times when the pass yields to hosts.
        let needed = stored_bytes / self.config.scrub_period.as_secs().max(1) * 5 / 4;
        (self.config.scrub_bytes_per_second * local / (local + remote).max(1)).max(needed).max(1)
    }
}

/// Runs until `lane_set` is dropped.
pub(super) async fn run<E: Env, D: Disk>(env: E, lane_set: Weak<Inner<E, D>>) {
    loop {
        env.sleep_until(env.now().plus(POLL_INTERVAL)).await;
        let Some(inner) = lane_set.upgrade() else { return };
        let Some(lane) = inner.next_to_scrub() else { continue };
        let bytes_per_second = inner.scrub_rate().await;
        // Do not keep the other lanes alive during the pass.
        drop(inner);
        lane.resume_scrub(bytes_per_second).await;
    }
}
