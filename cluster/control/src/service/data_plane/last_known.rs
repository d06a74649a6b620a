//! The last known space figures, which views show while the present ones are unknown.
//!
//! They are those of the latest full report that had them. After a restart, the coarse usage in the control state
//! stands in.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use uuid::Uuid;

use crate::service::{LiveStorage, PoolSpace};
use ashlar_api::{DeviceSpaceView, LastKnownDeviceSpaceView, LastKnownSpaceView, SpaceView};
use ashlar_state::{Device, DeviceClass, Group, GroupId, NodeId, State, Volume, VolumeId};

/// Figures, each with the time of its report in milliseconds since 1970 UTC.
type Timed<K, V> = BTreeMap<K, (V, u64)>;

#[derive(Debug, Default, PartialEq, Eq)]
struct Figures {
    volumes: Timed<VolumeId, SpaceView>,
    groups: Timed<GroupId, SpaceView>,
    devices: Timed<Uuid, DeviceSpaceView>,
    classes: Timed<NodeId, BTreeMap<DeviceClass, PoolSpace>>,
    recorded_ms: u64,
}

/// The latest figures of each object that exists. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct SpaceHistory(Arc<Mutex<Arc<Figures>>>);

impl SpaceHistory {
    fn figures(&self) -> MutexGuard<'_, Arc<Figures>> {
        self.0.lock().expect("no panic while held")
    }

    /// Records a report on all objects, and forgets those that `state` no longer has. Takes time in proportion to
    /// their number, so the control reactor must not call it.
    pub fn record(&self, state: &State, new: &LiveStorage, now_ms: u64) {
        let mut figures = self.figures();
        *figures = Arc::new(Figures {
            volumes: merge(&figures.volumes, &new.volumes, now_ms, |id| {
                state.catalog().volumes().contains_key(id)
            }),
            groups: merge(&figures.groups, &new.groups, now_ms, |id| {
                state.catalog().group_by_id(*id).is_some()
            }),
            devices: merge(&figures.devices, &new.devices, now_ms, |id| {
                state.devices().all().contains_key(id)
            }),
            classes: merge(&figures.classes, &new.classes, now_ms, |id| {
                state.membership().nodes().contains_key(id)
            }),
            recorded_ms: now_ms,
        });
    }

    /// Returns the time of the latest [`Self::record`], in milliseconds since 1970 UTC.
    pub fn recorded_ms(&self) -> u64 {
        self.figures().recorded_ms
    }

    /// Returns the figures, with their ages at `now_ms`.
    pub fn at(&self, state: &State, now_ms: u64) -> LastKnown {
        let down =
            state.membership().nodes().keys().filter_map(|node| Some((*node, down_since_ms(state, *node)?)));
        LastKnown { figures: self.figures().clone(), down_since_ms: down.collect(), now_ms }
    }
}

fn merge<K: Ord + Copy, V: Clone>(
    old: &Timed<K, V>,
    new: &BTreeMap<K, V>,
    now_ms: u64,
    exists: impl Fn(&K) -> bool,
) -> Timed<K, V> {
    let retained = old.iter().filter(|(key, _)| !new.contains_key(*key) && exists(key));
    let new = new.iter().map(|(key, value)| (*key, (value.clone(), now_ms)));
    retained.map(|(key, value)| (*key, value.clone())).chain(new).collect()
}

/// Returns when the lease of `node` ended, if it has none and the event log tells.
pub(in crate::service) fn down_since_ms(state: &State, node: NodeId) -> Option<u64> {
    let name = &state
        .membership()
        .nodes()
        .get(&node)
        .filter(|_| state.membership().incarnation_of(node).is_none())?
        .name;
    let mut entries = state.event_log().before(u64::MAX).map(|(_, entry)| entry);
    entries.find(|entry| entry.kind == "node_down" && entry.node == name.as_str())?.time_ms
}

/// A view of a [`SpaceHistory`] at one time. Its methods return `None` for an object that a report has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastKnown {
    figures: Arc<Figures>,
    down_since_ms: BTreeMap<NodeId, u64>,
    now_ms: u64,
}

impl LastKnown {
    fn recall<K: Ord, V: Clone>(&self, figures: &Timed<K, V>, key: &K) -> Option<(V, u64)> {
        figures.get(key).map(|(value, time_ms)| (value.clone(), self.now_ms.saturating_sub(*time_ms)))
    }

    /// Returns the age of the control state's figures about `node`, which keeps them current while it has a lease.
    pub(in crate::service) fn state_age_ms(&self, node: NodeId) -> Option<u64> {
        self.down_since_ms.get(&node).map(|time_ms| self.now_ms.saturating_sub(*time_ms))
    }

    pub(in crate::service) fn volume(
        &self,
        storage: &LiveStorage,
        volume: &Volume,
    ) -> Option<LastKnownSpaceView> {
        let (space, age_ms) = self.recall(&self.figures.volumes, &volume.id)?;
        (!storage.volumes.contains_key(&volume.id))
            .then_some(LastKnownSpaceView { age_ms: Some(age_ms), space })
    }

    pub(in crate::service) fn group(
        &self,
        storage: &LiveStorage,
        group: &Group,
    ) -> Option<LastKnownSpaceView> {
        if storage.groups.contains_key(&group.id) {
            return None;
        }
        if let Some((space, age_ms)) = self.recall(&self.figures.groups, &group.id) {
            return Some(LastKnownSpaceView { age_ms: Some(age_ms), space });
        }
        let replica_bytes = group.usage.bytes.saturating_mul(group.policy.replicas.into());
        let shard_bytes = group
            .usage
            .shard_bytes
            .saturating_mul(group.copyset_size(ashlar_state::StoreKind::Shards).into());
        // The state cannot tell an empty group from one that has not reported.
        let bytes = Some(replica_bytes.saturating_add(shard_bytes)).filter(|bytes| *bytes > 0)?;
        let space = SpaceView { physical_bytes: Some(bytes), ..SpaceView::default() };
        Some(LastKnownSpaceView { age_ms: self.state_age_ms(group.owner), space })
    }

    pub(in crate::service) fn device(
        &self,
        storage: &LiveStorage,
        device: &Device,
    ) -> Option<LastKnownDeviceSpaceView> {
        let (space, age_ms) = self.recall(&self.figures.devices, &device.id)?;
        (device.is_open() && !storage.devices.contains_key(&device.id))
            .then_some(LastKnownDeviceSpaceView { age_ms, space })
    }

    /// Returns the free bytes of `class` on `node`, whether or not a report has them, and their age.
    pub(in crate::service) fn free_bytes(
        &self,
        state: &State,
        node: NodeId,
        class: DeviceClass,
    ) -> (u64, Option<u64>) {
        if let Some((classes, age_ms)) = self.recall(&self.figures.classes, &node) {
            return (classes.get(&class).map_or(0, |pool| pool.free_bytes), Some(age_ms));
        }
        let load = state.placer().class_load(node, class);
        let data_bytes = load.bytes.saturating_add(load.draining_bytes);
        (load.capacity_bytes.saturating_sub(data_bytes), self.state_age_ms(node))
    }
}
