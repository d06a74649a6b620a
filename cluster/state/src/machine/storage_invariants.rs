//! Invariants between devices, operations, snapshots and clones.

use std::collections::BTreeSet;

use super::invariants::ensure;
use crate::storage::device::check_device;
use crate::storage::group::{Group, LANES_MAX, REPLICAS_MAX, check_stripes};
use crate::storage::operation::{OPERATIONS_ENDED_MAX, OperationKind};
use crate::storage::volume::check_geometry;
use crate::{DeviceState, Name, Snapshot, State};

impl State {
    pub(crate) fn check_storage(&self) -> Result<(), String> {
        self.check_devices()?;
        self.check_operations()?;
        self.check_block_stores()?;
        let mut ids = BTreeSet::new();
        for (name, group) in &self.groups {
            ensure(group.id.0 != 0, || format!("group {name} has no id"))?;
            ensure(ids.insert(group.id), || format!("group {name} has a duplicate id"))?;
            ensure((1..=REPLICAS_MAX).contains(&group.policy.replicas), || {
                format!("group {name} has {} replicas", group.policy.replicas)
            })?;
            ensure((1..=group.policy.replicas).contains(&group.policy.min_replicas), || {
                format!("group {name} has a minimum of {} replicas", group.policy.min_replicas)
            })?;
            ensure(
                group
                    .policy
                    .erasure_code
                    .is_none_or(|it| it.replicas(&group.failure_domain) == group.policy.replicas),
                || format!("the replica count of group {name} does not suit its erasure code"),
            )?;
            ensure((1..=LANES_MAX).contains(&group.policy.lanes), || {
                format!("group {name} has {} lanes", group.policy.lanes)
            })?;
            ensure(group.unwritten_lanes.iter().all(|lane| *lane < group.policy.lanes), || {
                format!("group {name} lists an unwritten lane that it does not have")
            })?;
            for volume in self.volumes_of(name) {
                check_stripes(&volume.backing, volume.size_bytes, group.policy.lanes)
                    .map_err(|reason| format!("volume {}: {}", volume.name, reason.cause))?;
            }
            self.check_snapshots(name, group)?;
        }
        let is_shared = |lane| self.group_of_lane(lane).is_some_and(|(_, group)| group.is_shared());
        ensure(self.lane_writers.keys().copied().all(is_shared), || {
            "an epoch was issued for a lane of no shared group".into()
        })?;
        self.check_clones()
    }

    fn check_devices(&self) -> Result<(), String> {
        let mut paths = BTreeSet::new();
        for (id, device) in &self.devices {
            let path = &device.path;
            check_device(path, device.size_bytes)
                .map_err(|reason| format!("device {path}: {}", reason.cause))?;
            ensure(device.displaced || paths.insert((device.node, path)), || {
                format!("two devices have the path {path}")
            })?;
            ensure(!device.claims_path() || self.image_on(device.node, path).is_none(), || {
                format!("device {path} is also used by a pass-through volume")
            })?;
            let failed = device.failure.is_some();
            ensure(
                match device.state {
                    DeviceState::Active => !failed,
                    DeviceState::Failed => failed,
                    DeviceState::Draining | DeviceState::Removed => true,
                },
                || {
                    format!(
                        "device {path} has the state {}, but failure recorded: {failed}",
                        device.state.as_str()
                    )
                },
            )?;
            let drains = self
                .operations
                .values()
                .filter(|operation| operation.is_running() && operation.kind.drained_device() == Some(*id));
            let draining = usize::from(device.state == DeviceState::Draining);
            ensure(drains.count() == draining, || {
                format!("device {path} has the wrong number of drain operations")
            })?;
        }
        Ok(())
    }

    fn check_operations(&self) -> Result<(), String> {
        for (id, operation) in &self.operations {
            ensure(*id == operation.id, || format!("operation {id} is stored under another number"))?;
            ensure((1..=self.last_operation).contains(id), || format!("operation {id} was never started"))?;
            let (nodes, pending) = (&operation.nodes, &operation.pending);
            ensure(pending.is_subset(nodes) && pending.is_empty() != operation.is_running(), || {
                format!("operation {id} waits for the wrong nodes")
            })?;
            ensure(operation.failure.is_none() || pending != nodes, || {
                format!("operation {id} is both running and failed")
            })?;
            let OperationKind::DrainDevice { device, path } = &operation.kind else { continue };
            let is_own = |device: &crate::Device| nodes.iter().eq([&device.node]);
            ensure(!operation.is_running() || self.devices.get(device).is_some_and(is_own), || {
                format!("operation {id} drains the unknown device {path}")
            })?;
        }
        let ended = self.operations.values().filter(|operation| !operation.is_running()).count();
        ensure(ended <= OPERATIONS_ENDED_MAX, || format!("too many ended operations are retained: {ended}"))
    }

    fn check_snapshots(&self, name: &Name, group: &Group) -> Result<(), String> {
        let mut names = BTreeSet::new();
        for (id, snapshot) in &group.snapshots {
            let what = || format!("snapshot {name}@{}", snapshot.name);
            ensure(*id == snapshot.id && *id > 0, || format!("{} is stored under the key {id}", what()))?;
            ensure(names.insert(&snapshot.name), || format!("{} exists twice", what()))?;
            ensure(!snapshot.volumes.is_empty(), || format!("{} contains no volume", what()))?;
            self.check_snapshot_volumes(name, snapshot).map_err(|rule| format!("{}: {rule}", what()))?;
        }
        Ok(())
    }

    fn check_snapshot_volumes(&self, group: &Name, snapshot: &Snapshot) -> Result<(), String> {
        for (id, size_bytes) in &snapshot.volumes {
            let Some(volume) = self.volumes.get(id) else { return Err(format!("unknown volume {id}")) };
            ensure(volume.group() == *group && volume.backing.is_log(), || {
                format!("volume {} is not a log-structured volume of the group", volume.name)
            })?;
            check_geometry(*size_bytes, volume.block_size_bytes).map_err(|reason| reason.cause)?;
        }
        Ok(())
    }
}
