//! The order in which a node rebuilds its lanes, and the progress of each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ashlar_control::service::Progress;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::ReplicationStatus;
use ashlar_env::Instant;

/// The first delay after a rebuild that failed or copied nothing. It is short, because a reset connection suffices
/// to fail a rebuild, and one that only replaces open segments copies nothing.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);

/// The limit up to which that delay doubles.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// A lane that has replicas to rebuild or to move.
struct Entry {
    /// The fewest replicas of any segment, or `usize::MAX` if the lane only moves data.
    replicas: usize,
    /// Advanced by the lane's reactor.
    done_bytes: Arc<AtomicU64>,
    total_bytes: u64,
    is_running: bool,
    /// The version of the layout in the last status.
    layout_version: u64,
    /// True if the lane has further or more urgent work than its running rebuild has found at its start.
    is_outdated: bool,
    /// True if a rebuild has ended since the last status, which is therefore outdated.
    awaits_status: bool,
    not_before: Instant,
    /// The delay after the next unsuccessful rebuild.
    delay: Duration,
}

impl Entry {
    fn progress(&self) -> Progress {
        let done_bytes = self.done_bytes.load(Ordering::Relaxed);
        Progress { done_bytes, total_bytes: self.total_bytes.max(done_bytes) }
    }
}

/// The lanes whose rebuild has work now. It is derived from their status alone, so nothing is lost in a crash.
#[derive(Default)]
pub(super) struct RebuildQueue(BTreeMap<LaneKey, Entry>);

impl RebuildQueue {
    /// Replaces what is known about the node's open `lanes`.
    pub fn update(&mut self, lanes: &BTreeMap<LaneKey, ReplicationStatus>) {
        let has_work = |key: &LaneKey| lanes.get(key).is_some_and(|status| status.rebuildable_segments > 0);
        self.0.retain(|key, entry| entry.is_running || has_work(key));
        for (key, status) in lanes.iter().filter(|(key, _)| has_work(key)) {
            let entry = self.0.entry(*key).or_insert_with(|| Entry {
                replicas: usize::MAX,
                done_bytes: Arc::default(),
                total_bytes: 0,
                is_running: false,
                layout_version: status.layout_version,
                is_outdated: false,
                awaits_status: false,
                not_before: Instant(0),
                delay: RETRY_DELAY_MIN,
            });
            let replicas = if status.replicas_min < status.wanted { status.replicas_min } else { usize::MAX };
            let is_more_urgent = replicas < std::mem::replace(&mut entry.replicas, replicas);
            // A repair must not inherit the delay of a conversion that waits for space.
            if is_more_urgent {
                entry.not_before = Instant(0);
            }
            let has_new_layout =
                std::mem::replace(&mut entry.layout_version, status.layout_version) != status.layout_version;
            entry.is_outdated |= entry.is_running && (is_more_urgent || has_new_layout);
            entry.total_bytes = entry.progress().done_bytes + status.rebuild_bytes;
            entry.awaits_status = false;
        }
    }

    /// Returns up to `count_max` lanes that should be rebuilt now, those with the fewest replicas first. Among equals, running
    /// ones continue, and short ones come first. The nodes that the lanes copy from and to decide which of them copy.
    ///
    /// An outdated rebuild is not selected, so that it ends and starts again.
    pub fn select(&self, now: Instant, count_max: usize) -> BTreeSet<LaneKey> {
        let is_due = |it: &Entry| match it.is_running {
            true => !it.is_outdated,
            false => !it.awaits_status && it.not_before <= now,
        };
        let mut due: Vec<_> = self.0.iter().filter(|(_, entry)| is_due(entry)).collect();
        due.sort_by_cached_key(|(_, it)| (it.replicas, !it.is_running, it.progress().left_bytes()));
        due.into_iter().take(count_max).map(|(key, _)| *key).collect()
    }

    /// Returns true if every segment of the queued lane `key` has at least `count` replicas.
    pub fn has_replicas(&self, key: LaneKey, count: u8) -> bool {
        self.0.get(&key).is_some_and(|entry| entry.replicas >= usize::from(count))
    }

    /// Marks a selected lane as running. Returns its counter of the bytes done, unless it is running already.
    pub fn start(&mut self, key: LaneKey) -> Option<Arc<AtomicU64>> {
        let entry = self.0.get_mut(&key).filter(|entry| !entry.is_running)?;
        entry.is_running = true;
        Some(Arc::clone(&entry.done_bytes))
    }

    /// Records the end of a lane's rebuild. One that was unsuccessful delays the next.
    pub fn end(&mut self, key: LaneKey, was_unsuccessful: bool, now: Instant) {
        let Some(entry) = self.0.get_mut(&key) else { return };
        entry.is_running = false;
        entry.awaits_status = !std::mem::take(&mut entry.is_outdated);
        (entry.not_before, entry.delay) = match was_unsuccessful {
            true => (now.plus(entry.delay), (entry.delay * 2).min(RETRY_DELAY_MAX)),
            false => (now, RETRY_DELAY_MIN),
        };
    }

    /// Cancels the delays of the lanes for which `is_concerned` holds.
    pub fn reset_delays(&mut self, is_concerned: impl Fn(LaneKey) -> bool) {
        for (_, entry) in self.0.iter_mut().filter(|(key, _)| is_concerned(**key)) {
            (entry.not_before, entry.delay) = (Instant(0), RETRY_DELAY_MIN);
        }
    }

    /// Returns the progress of each lane since it last had no work.
    pub fn progress(&self) -> impl Iterator<Item = (LaneKey, Progress)> {
        self.0.iter().map(|(key, entry)| (*key, entry.progress()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of lanes with 3 replicas, given the key, the fewest replicas and the bytes left of each.
    fn lanes(lanes: &[(u64, usize, u64)]) -> BTreeMap<LaneKey, ReplicationStatus> {
        let status = |&(key, replicas_min, rebuild_bytes)| {
            let work =
                ReplicationStatus { wanted: 3, rebuildable_segments: 1, ..ReplicationStatus::default() };
            (LaneKey(key), ReplicationStatus { replicas_min, rebuild_bytes, ..work })
        };
        lanes.iter().map(status).collect()
    }

    fn selected(queue: &RebuildQueue, seconds: u64) -> Vec<u64> {
        queue.select(Instant(0).plus(Duration::from_secs(seconds)), 4).into_iter().map(|key| key.0).collect()
    }

    #[test]
    fn endangered_lanes_preempt_others() {
        let mut queue = RebuildQueue::default();
        let mut work = vec![(1, 3, 50), (2, 3, 40), (3, 3, 30), (4, 3, 20), (5, 3, 10)];
        queue.update(&lanes(&work));
        assert_eq!(selected(&queue, 0), [2, 3, 4, 5]);
        queue.start(LaneKey(1)).unwrap();
        assert_eq!(selected(&queue, 0), [1, 3, 4, 5]);
        work.extend([(6, 2, 1), (7, 1, 900), (8, 1, 900)]);
        queue.update(&lanes(&work));
        assert_eq!(selected(&queue, 0), [1, 6, 7, 8]);
        work.push((9, 2, 1));
        queue.update(&lanes(&work));
        assert_eq!(selected(&queue, 0), [6, 7, 8, 9]);
    }

    #[test]
    fn a_rebuild_starts_again_after_a_further_loss_or_a_new_layout() {
        let mut queue = RebuildQueue::default();
        queue.update(&lanes(&[(1, 2, 10)]));
        for layout_version in [0, 1] {
            queue.start(LaneKey(1)).unwrap();
            let mut status = lanes(&[(1, 1, 10)]);
            status.values_mut().for_each(|status| status.layout_version = layout_version);
            queue.update(&status);
            assert_eq!(selected(&queue, 0), [0; 0]);
            queue.end(LaneKey(1), false, Instant(0));
            assert_eq!(selected(&queue, 0), [1]);
        }
    }

    #[test]
    fn a_failing_lane_backs_off_and_holds_up_no_other() {
        let (mut queue, work) = (RebuildQueue::default(), lanes(&[(1, 1, 10), (2, 2, 10)]));
        let mut attempts = Vec::new();
        for second in 0..130 {
            queue.update(&work);
            if selected(&queue, second) == [1, 2] {
                attempts.push(second);
                queue.start(LaneKey(1)).unwrap();
                queue.end(LaneKey(1), true, Instant(0).plus(Duration::from_secs(second)));
            }
            assert_eq!(selected(&queue, second), [2]);
        }
        assert_eq!(attempts, [0, 1, 3, 7, 15, 31, 63, 123]);
        queue.reset_delays(|key| key == LaneKey(1));
        assert_eq!(selected(&queue, 130), [1, 2]);
    }

    #[test]
    fn progress_continues_across_attempts() {
        let mut queue = RebuildQueue::default();
        queue.update(&lanes(&[(1, 2, 100)]));
        queue.start(LaneKey(1)).unwrap().store(30, Ordering::Relaxed);
        queue.end(LaneKey(1), true, Instant(0));
        queue.update(&lanes(&[(1, 2, 80)]));
        assert_eq!(queue.progress().next().unwrap().1, Progress { done_bytes: 30, total_bytes: 110 });
        queue.update(&lanes(&[]));
        assert_eq!(queue.progress().count(), 0);
    }
}
