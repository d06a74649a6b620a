//! The task that looks after all lanes of a reactor together, once per second. It divides the map cache and the
//! unsaved log among them by use, has idle lanes compact when their stores fill up, and starts block stores.

use std::rc::Weak;
use std::time::Duration;

use ashlar_env::{Disk, Env};

use super::{Inner, LaneSet, PoolLane};
use crate::lane::{Lane, Usage};

const INTERVAL: Duration = Duration::from_secs(1);

/// Minimum number of map leaves that each lane may cache, regardless of the number of lanes.
const LEAVES_MIN: usize = 16;

/// The log that the busy lanes of a node may have beyond their checkpoints, in bytes. Hosts wait for
/// its replay if the node dies and they fail over.
const REPLAY_BYTES_MAX: usize = 512 << 20;

impl<E: Env, D: Disk> Inner<E, D> {
    /// Returns this reactor's part of a budget of the node.
    fn part_of(&self, budget: usize) -> usize {
        let local = self.lanes.borrow().len();
        budget.saturating_mul(local) / (local + self.remote_lane_count.get()).max(1)
    }

    /// Returns the number of leaves that a lane may cache until its use is known.
    pub(super) fn initial_leaves(&self) -> usize {
        (self.part_of(self.config.leaves_max) / self.lanes.borrow().len().max(1)).max(LEAVES_MIN)
    }

    fn divide_budgets(&self, lanes: &[PoolLane<E, D>]) {
        let usage: Vec<_> = lanes.iter().map(Lane::sample_usage).collect();
        let writers = usage.iter().filter(|usage| usage.has_written).count();
        let replay_bytes = self.part_of(REPLAY_BYTES_MAX) / writers.max(1);
        for (lane, leaves) in lanes.iter().zip(divide_cache(self.part_of(self.config.leaves_max), &usage)) {
            lane.set_leaves_max(leaves.max(LEAVES_MIN));
            lane.limit_replay(replay_bytes as u64);
        }
    }
}

/// Runs until `lane_set` is dropped.
pub(super) async fn run<E: Env, D: Disk>(env: E, lane_set: Weak<Inner<E, D>>) {
    let mut first = 0;
    loop {
        env.sleep_until(env.now().plus(INTERVAL)).await;
        let Some(inner) = lane_set.upgrade() else { return };
        let mut lanes: Vec<_> = inner.lanes.borrow().values().cloned().collect();
        inner.divide_budgets(&lanes);
        LaneSet { inner }.start_block_stores();
        // One lane at a time, because each round needs a slot and a buffer of its size before it frees any.
        let deadline = env.now().plus(INTERVAL);
        let count = lanes.len().max(1);
        lanes.rotate_left(first % count);
        for lane in lanes.into_iter().take_while(|_| env.now() < deadline) {
            lane.relieve_stores(deadline).await;
            first += 1;
        }
    }
}

/// Divides `budget` leaves among lanes. A busy lane asks for 2x what it has, and an idle one for what it has.
/// If that is too much, the idle lanes lose 1/8, and the largest demands are cut to the same size.
fn divide_cache(budget: usize, usage: &[Usage]) -> Vec<usize> {
    let is_busy = |usage: &Usage| usage.has_loaded_pages || usage.has_written;
    let demands = |idle_eighths: usize| -> Vec<usize> {
        let demand = |usage: &Usage| match is_busy(usage) {
            true => 2 * usage.leaves.max(LEAVES_MIN),
            false => usage.leaves * idle_eighths / 8,
        };
        usage.iter().map(demand).collect()
    };
    let mut limits = demands(8);
    if limits.iter().sum::<usize>() > budget {
        limits = demands(7);
    }
    let mut order: Vec<_> = (0..limits.len()).collect();
    order.sort_by_key(|at| limits[*at]);
    let mut left = budget;
    for (served, at) in order.into_iter().enumerate() {
        limits[at] = limits[at].min(left / (usage.len() - served));
        left -= limits[at];
    }
    // Half of the rest lets the busy lanes grow faster, and half lets the others wake up.
    let busy = usage.iter().filter(|usage| is_busy(usage)).count();
    let bonus = (left / 2).checked_div(busy).unwrap_or(0);
    for (limit, lane) in limits.iter_mut().zip(usage) {
        *limit += (left - bonus * busy) / usage.len() + if is_busy(lane) { bonus } else { 0 };
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: usize = 32_000;

    /// Returns the limits after `seconds`, in which the `busy` lanes fill whatever they are given.
    fn settle(usage: &mut [Usage], busy: &[usize], seconds: usize) -> Vec<usize> {
        let mut limits = Vec::new();
        for _ in 0..seconds {
            busy.iter().for_each(|at| usage[*at].has_loaded_pages = true);
            limits = divide_cache(BUDGET, usage);
            assert!(limits.iter().sum::<usize>() <= BUDGET);
            for (lane, limit) in usage.iter_mut().zip(&limits) {
                let leaves = if lane.has_loaded_pages { *limit } else { lane.leaves.min(*limit) };
                *lane = Usage { leaves, ..Usage::default() };
            }
        }
        limits
    }

    #[test]
    fn the_cache_follows_the_busy_lanes() {
        assert_eq!(divide_cache(BUDGET, &[Usage::default()]), [BUDGET]);
        let mut usage = vec![Usage { leaves: 2, ..Usage::default() }; 1000];
        assert!(settle(&mut usage, &[0], 3)[0] > BUDGET * 9 / 10);
        assert!(settle(&mut usage, &[], 30)[0] > BUDGET * 9 / 10, "no other lane needs the memory");
        let limits = settle(&mut usage, &[1, 2], 30);
        assert!(limits[1].min(limits[2]) > BUDGET * 45 / 100, "{:?}", &limits[..3]);
    }
}
