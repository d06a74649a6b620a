//! The space that is left for log-structured volumes, and whether it is low: what the log, `ashlar status`, `/metrics` and iSCSI
//! hosts are told comes from here.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use ashlar_control::api::Phase;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::store::pool::Capacity;
use ashlar_iscsi::scsi::space::Space;
use uuid::Uuid;

use super::home::Home;

/// How long what segments hold in vain is believed at most.
const STALE_AGE_MAX: Duration = Duration::from_secs(60);

/// The space of all devices, as it was seen last.
pub(super) struct Gauge {
    /// It is low when less than this part is free, in percent.
    warn_below_percent: u8,
    last: Cell<Space>,
    /// Reclaimable bytes by device, and when that figure expires.
    reclaimable: RefCell<Option<(BTreeMap<Uuid, u64>, Instant)>>,
}

impl Gauge {
    pub fn new(warn_below_percent: u8) -> Self {
        Self { warn_below_percent, last: Cell::default(), reclaimable: RefCell::default() }
    }

    fn threshold(&self, total_bytes: u64) -> u64 {
        total_bytes / 100 * u64::from(self.warn_below_percent)
    }

    /// From what is free on there is certainly enough. That is a quarter more than the threshold, so that what comes and goes there is told
    /// once.
    fn enough(&self, total_bytes: u64) -> u64 {
        self.threshold(total_bytes) / 4 * 5
    }

    /// Takes note of the space now.
    fn read(&self, total_bytes: u64, free_bytes: u64) -> Space {
        let (before, threshold_bytes) = (self.last.get(), self.threshold(total_bytes));
        let wanted = if before.is_low { self.enough(total_bytes) } else { threshold_bytes };
        let space = Space { total_bytes, free_bytes, threshold_bytes, is_low: free_bytes < wanted };
        self.last.set(space);
        match (before.is_low, space.is_low) {
            (false, true) => tracing::warn!(
                free_bytes,
                total_bytes,
                "free space is low; writes to thin volumes will fail when it runs out"
            ),
            (true, false) => tracing::info!(free_bytes, total_bytes, "free space is no longer low"),
            _ => {}
        }
        space
    }

    /// What is free, in percent, where that is low.
    pub fn low_percent(&self) -> Option<u8> {
        let space = self.last.get();
        space.is_low.then(|| (space.free_bytes / (space.total_bytes / 100).max(1)) as u8)
    }
}

impl Home {
    /// Measures the free space, counting reclaimable space as free. On devices of unequal size, groups with more
    /// replicas run out of space first, so the result is that of the replica count with the least free share.
    pub async fn look_at_space(&self) -> Space {
        let Some(control) = self.control.get() else { return self.gauge.last.get() };
        let mut replica_counts = BTreeSet::from([1]);
        replica_counts.extend(control.state().groups().values().map(|group| group.policy.replicas));
        let tightest = |reclaimable: &BTreeMap<Uuid, u64>| {
            let all =
                replica_counts.iter().map(|replicas| self.groups.pool().capacity(*replicas, reclaimable));
            let free_share = |it: &Capacity| it.free_bytes as f64 / it.total_bytes.max(1) as f64;
            all.min_by(|a, b| free_share(a).total_cmp(&free_share(b))).unwrap_or_default()
        };
        let mut capacity = tightest(&BTreeMap::new());
        // Other reactors are not woken while there is enough anyway.
        if capacity.free_bytes < self.gauge.enough(capacity.total_bytes).max(capacity.total_bytes / 2) {
            // During startup and shutdown, groups that are closed for the moment would cause a false warning.
            if control.node().phase() != Phase::Ready {
                return self.gauge.last.get();
            }
            let Some(reclaimable) = self.reclaimable_bytes().await else { return self.gauge.last.get() };
            capacity = tightest(&reclaimable);
        }
        if capacity.total_bytes == 0 {
            // Without devices it is neither low nor enough.
            return self.gauge.last.get();
        }
        self.gauge.read(capacity.total_bytes, capacity.free_bytes)
    }

    /// Returns the bytes that compaction can reclaim, by device; `None` if a reactor does not answer. A group that
    /// is not open reclaims nothing.
    async fn reclaimable_bytes(&self) -> Option<BTreeMap<Uuid, u64>> {
        let begun = Instant::now();
        if let Some((cached, _)) = self.gauge.reclaimable.borrow().clone().filter(|(_, until)| begun < *until)
        {
            return Some(cached);
        }
        let look = |home: Rc<Self>| async move {
            let reports = home.groups.reports().into_iter();
            reports.map(|(group, lane)| (group, lane.reclaimable_bytes)).collect::<Vec<_>>()
        };
        let by_group: BTreeMap<LaneKey, u64> =
            self.seats.run_on_all(look).await.ok()?.into_iter().flatten().collect();
        let by_device = self.groups.pool().apportion(&by_group);
        // All segments are gone through for that, a million perhaps, and hosts wait meanwhile: a hundredth of the time at most.
        let age_max = (begun.elapsed() * 100).min(STALE_AGE_MAX);
        self.gauge.reclaimable.replace(Some((by_device.clone(), Instant::now() + age_max)));
        Some(by_device)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_and_goes_at_the_threshold_is_told_once() {
        let gauge = Gauge::new(20);
        let is_low = |free_bytes| gauge.read(1000, free_bytes).is_low;
        assert_eq!([500, 200, 199, 201, 199, 249].map(is_low), [false, false, true, true, true, true]);
        assert_eq!(gauge.low_percent(), Some(24));
        assert_eq!([250, 201, 0].map(is_low), [false, false, true]);
        assert_eq!(gauge.low_percent(), Some(0));
    }

    #[test]
    fn nobody_is_warned_who_does_not_want_it() {
        let gauge = Gauge::new(0);
        assert!(!gauge.read(1000, 0).is_low);
        assert_eq!(gauge.low_percent(), None);
    }
}
