//! The free space of the pool, and whether it is low. The log, `ashlar status`, the metrics and the threshold
//! notifications to iSCSI hosts all use this one measurement. In a cluster, hosts see the fullest node's.
//!
//! A pool is as full as the fullest of the classes that its groups use.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::Phase;
use ashlar_control::service::{ControlHandle, PoolSpace};
use ashlar_engine::ids::{LaneId, LaneKey};
use ashlar_engine::store::pool::Capacity;
use ashlar_env::{Clock, Instant};
use ashlar_iscsi::scsi::space::Space;
use ashlar_state::{DeviceClass, State};
use uuid::Uuid;

use super::dispatch::Dispatcher;
use crate::control::slices;
use crate::data::Stopped;
use crate::data::interface::DynChunks;
use crate::ownership::lane_keys;
use crate::platform::Platform;

/// Maximum lifetime of a cached count of reclaimable bytes.
const RECLAIMABLE_LIFETIME_MAX: Duration = Duration::from_secs(60);

/// Counting reclaimable bytes visits every lane. The result is cached for 100x the
/// time that it took, which limits the cost to 1 %.
const RECLAIMABLE_LIFETIME_FACTOR: u32 = 100;

/// Interval at which the leader asks all nodes for their free space, and each other node asks the leader. A figure takes
/// up to two intervals to reach the hosts.
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_secs(7);

/// The classes for which free space is measured, each with a number of replicas.
#[derive(Clone)]
pub(super) struct PoolUses(BTreeSet<(DeviceClass, u8)>);

impl PoolUses {
    /// Returns the classes of the node's stores, with 1 and with the numbers of replicas that its groups have on it. A node
    /// without stores measures all its devices.
    pub fn of(state: &State) -> Self {
        let node = state.local_node();
        let mut uses: BTreeSet<_> = state.catalog().store_classes(node).map(|class| (class, 1)).collect();
        uses.extend(
            state
                .log_groups()
                .map(|(_, group)| (group.class_on(node), group.layout.regular_count(node) as u8)),
        );
        Self(uses)
    }

    /// Returns the class and the capacity of the use with the smallest free share. On devices of unequal size,
    /// groups with more replicas run out of space first. `reclaimable_bytes`, by device, count as free.
    pub fn tightest_capacity(
        &self,
        pool: &dyn DynChunks,
        reclaimable_bytes: &BTreeMap<Uuid, u64>,
    ) -> (DeviceClass, Capacity) {
        let measure = |&(class, replicas): &(DeviceClass, u8)| {
            (class, pool.capacity(class, replicas, reclaimable_bytes))
        };
        let free_share = |(_, it): &(DeviceClass, Capacity)| it.free_bytes as f64 / it.total_bytes as f64;
        // A class without a working device has a finding of its own, and must not hide another class that is full.
        let capacities = self.0.iter().map(measure).filter(|(_, capacity)| capacity.total_bytes > 0);
        let tightest = capacities.min_by(|a, b| free_share(a).total_cmp(&free_share(b)));
        tightest.unwrap_or_else(|| measure(&(DeviceClass::ANY, 1)))
    }
}

/// Measures the free space, counting reclaimable space as free.
pub(super) struct FreeSpace<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    control: ControlHandle,
    gauge: Gauge,
    /// The class of the last measurement.
    class: Cell<DeviceClass>,
    /// The fullest pool of the cluster at the last poll. `None` in a cluster of one.
    in_cluster: Cell<Option<PoolSpace>>,
    /// Reclaimable bytes by device, and when they expire.
    reclaimable: RefCell<Option<(BTreeMap<Uuid, u64>, Instant)>>,
}

impl<P: Platform> FreeSpace<P> {
    pub fn new(
        env: P::Env,
        dispatcher: Rc<Dispatcher>,
        control: ControlHandle,
        warn_below_percent: u8,
    ) -> Self {
        Self {
            env,
            dispatcher,
            control,
            gauge: Gauge::new(warn_below_percent),
            class: Cell::new(DeviceClass::ANY),
            in_cluster: Cell::new(None),
            reclaimable: RefCell::default(),
        }
    }

    /// Returns the last measurement, unless the node has had no device.
    pub fn last(&self) -> Option<PoolSpace> {
        let Space { total_bytes, free_bytes, threshold_bytes, is_low } = self.gauge.last.get();
        let class = self.class.get();
        (total_bytes > 0).then_some(PoolSpace { class, total_bytes, free_bytes, threshold_bytes, is_low })
    }

    /// Returns the space that hosts see. A volume may be stored on any node, so the fullest one counts.
    pub fn for_hosts(&self) -> Space {
        let PoolSpace { total_bytes, free_bytes, threshold_bytes, is_low, class: _ } =
            PoolSpace::tightest(self.last().into_iter().chain(self.in_cluster.get())).unwrap_or_default();
        Space { total_bytes, free_bytes, threshold_bytes, is_low }
    }

    /// Polls the free space of the other nodes while there are any. Never returns.
    pub async fn watch_cluster(self: Rc<Self>) {
        let has_other_nodes = || self.control.state().membership().nodes().len() > 1;
        loop {
            if !has_other_nodes() {
                self.in_cluster.set(None);
                self.control.wait_for(|| has_other_nodes().then_some(())).await;
            }
            if let Some(fullest) = self.control.poll_fullest_pool().await {
                self.in_cluster.set(Some(fullest));
            }
            self.env.sleep_until(self.env.now().plus(CLUSTER_POLL_INTERVAL)).await;
        }
    }

    /// Measures the free space now.
    pub async fn measure(&self) -> Result<Space, Stopped> {
        let uses = PoolUses::of(&self.control.state());
        let tightest = self.capacity(uses.clone(), BTreeMap::new()).await?;
        self.update(uses, tightest).await
    }

    /// Measures each of `classes` for new data of thin volumes that needs a copy on each of `devices` devices. Omits a class
    /// in which no device accepts data.
    pub async fn for_copies(
        &self,
        classes: BTreeSet<DeviceClass>,
        devices: u8,
    ) -> Result<BTreeMap<DeviceClass, PoolSpace>, Stopped> {
        let reclaimable = self.reclaimable_bytes().await?;
        let capacities = self.dispatcher.on_pool(async move |pool| {
            Vec::from_iter(
                classes
                    .into_iter()
                    .map(|class| (class, pool.chunks().capacity(class, devices, &reclaimable))),
            )
        });
        let space = |(class, Capacity { total_bytes, free_bytes })| {
            let threshold_bytes = self.gauge.threshold_bytes(total_bytes);
            let is_low = free_bytes < threshold_bytes;
            (total_bytes > 0)
                .then_some((class, PoolSpace { class, total_bytes, free_bytes, threshold_bytes, is_low }))
        };
        Ok(capacities.await?.into_iter().filter_map(space).collect())
    }

    /// Completes a measurement from the current `tightest` capacity, which excludes reclaimable space.
    pub async fn update(&self, uses: PoolUses, tightest: (DeviceClass, Capacity)) -> Result<Space, Stopped> {
        let (mut class, mut capacity) = tightest;
        // Do not wake the other reactors while there is enough space anyway.
        if capacity.free_bytes < self.gauge.recovery_bytes(capacity.total_bytes).max(capacity.total_bytes / 2)
        {
            // During startup and shutdown, groups that are closed for the moment would cause a false warning.
            if self.control.phase() != Phase::Ready {
                return Ok(self.gauge.last.get());
            }
            (class, capacity) = self.capacity(uses, self.reclaimable_bytes().await?).await?;
        }
        if capacity.total_bytes == 0 {
            // Without devices, space is neither low nor sufficient.
            return Ok(self.gauge.last.get());
        }
        self.class.set(class);
        Ok(self.gauge.update(capacity.total_bytes, capacity.free_bytes))
    }

    async fn capacity(
        &self,
        uses: PoolUses,
        reclaimable: BTreeMap<Uuid, u64>,
    ) -> Result<(DeviceClass, Capacity), Stopped> {
        self.dispatcher.on_pool(async move |pool| uses.tightest_capacity(pool.chunks(), &reclaimable)).await
    }

    /// Returns the bytes that compaction can reclaim from the pool, by device.
    async fn reclaimable_bytes(&self) -> Result<BTreeMap<Uuid, u64>, Stopped> {
        let started = self.env.now();
        if let Some((cached, expires)) = &*self.reclaimable.borrow()
            && started < *expires
        {
            return Ok(cached.clone());
        }
        let by_lane = self.dispatcher.on_all(async |engine| {
            let reports = engine.lanes().reports().await.into_iter();
            reports
                .map(|(key, lane)| (key, (lane.reclaimable_bytes, lane.physical_bytes)))
                .collect::<Vec<_>>()
        });
        let open_lanes: BTreeMap<_, _> = by_lane.await?.into_iter().flatten().collect();
        let state = self.control.state();
        let by_device = self.dispatcher.on_pool(async move |pool| {
            let by_lane = reclaimable_in_pool(pool.chunks(), &state, &open_lanes).await;
            pool.chunks().apportion(&by_lane).await
        });
        let by_device = by_device.await?;
        let now = self.env.now();
        let lifetime = (now.since(started) * RECLAIMABLE_LIFETIME_FACTOR).min(RECLAIMABLE_LIFETIME_MAX);
        self.reclaimable.replace(Some((by_device.clone(), now.plus(lifetime))));
        Ok(by_device)
    }
}

/// Returns the bytes that compaction can reclaim from `pool`, by lane. `open_lanes` has the reclaimable and the physical bytes
/// of the lanes that this node owns, over all their nodes. The control state has the garbage of the other lanes.
async fn reclaimable_in_pool(
    pool: &dyn DynChunks,
    state: &State,
    open_lanes: &BTreeMap<LaneKey, (u64, u64)>,
) -> BTreeMap<LaneKey, u64> {
    let chunk_bytes = pool.devices().first().map_or(0, |device| u64::from(device.info().chunk_bytes));
    let stored_bytes = |key: LaneKey| {
        let lane = LaneId { key, index: 0 };
        (pool.chunk_count(lane) + pool.chunk_count(lane.shards())) as u64 * chunk_bytes
    };
    let mut by_lane = BTreeMap::new();
    slices::for_each(state.stored_groups(), |(_, group)| {
        let group_bytes: u64 = lane_keys(group).map(stored_bytes).sum();
        let reported =
            (state.catalog().reclaimable_bytes(group, state.local_node(), group_bytes), group_bytes);
        for key in lane_keys(group) {
            let (garbage_bytes, total_bytes) = open_lanes.get(&key).copied().unwrap_or(reported);
            let local_bytes = u128::from(stored_bytes(key).min(total_bytes));
            by_lane.insert(
                key,
                (u128::from(garbage_bytes) * local_bytes / u128::from(total_bytes.max(1))) as u64,
            );
        }
    })
    .await;
    by_lane
}

/// The low-space condition, with hysteresis.
struct Gauge {
    /// Space is low if less than this share is free, in percent.
    warn_below_percent: u8,
    last: Cell<Space>,
}

impl Gauge {
    fn new(warn_below_percent: u8) -> Self {
        Self { warn_below_percent, last: Cell::default() }
    }

    fn threshold_bytes(&self, total_bytes: u64) -> u64 {
        total_bytes / 100 * u64::from(self.warn_below_percent)
    }

    /// Returns the free space that ends the low-space condition: 1.25x the threshold.
    fn recovery_bytes(&self, total_bytes: u64) -> u64 {
        self.threshold_bytes(total_bytes) / 4 * 5
    }

    /// Records a measurement, and logs a change of the condition.
    fn update(&self, total_bytes: u64, free_bytes: u64) -> Space {
        let was_low = self.last.get().is_low;
        let threshold_bytes = self.threshold_bytes(total_bytes);
        let is_low = free_bytes < if was_low { self.recovery_bytes(total_bytes) } else { threshold_bytes };
        match (was_low, is_low) {
            (false, true) => tracing::warn!(
                free_bytes,
                total_bytes,
                "free space is low; writes to thin volumes will fail when it runs out"
            ),
            (true, false) => tracing::info!(free_bytes, total_bytes, "free space is no longer low"),
            _ => {}
        }
        self.last.set(Space { total_bytes, free_bytes, threshold_bytes, is_low });
        self.last.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_low_space_condition_has_hysteresis() {
        let gauge = Gauge::new(20);
        let is_low = |free_bytes| gauge.update(1000, free_bytes).is_low;
        assert_eq!([500, 200, 199, 201, 199, 249].map(is_low), [false, false, true, true, true, true]);
        assert_eq!([250, 201, 0].map(is_low), [false, false, true]);
    }

    #[test]
    fn a_threshold_of_zero_disables_the_warning() {
        let gauge = Gauge::new(0);
        assert!(!gauge.update(1000, 0).is_low);
    }
}
