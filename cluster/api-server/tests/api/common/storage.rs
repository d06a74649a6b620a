//! A fake engine that stores no data. It tracks objects and returns the errors that a real engine would.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use ashlar_api::{DeviceSpaceView, ExtentView, SpaceView};
use ashlar_control::service::{
    Diff, DiffQuery, LiveStorage, LocalBoxFuture, LogClone, LogVolume, Progress, SnapshotSpace, Storage,
};
use ashlar_state::{ApiErrorKind, GroupId, NewDevice, Origin, Policy, Reason, State, VolumeId};
use uuid::Uuid;

/// The fake engine's state.
#[derive(Debug, Default)]
pub struct Engine {
    /// Sizes of the disks that exist, by path.
    pub disks: BTreeMap<String, u64>,
    pub devices: BTreeSet<Uuid>,
    pub draining: BTreeMap<Uuid, u64>,
    pub volumes: BTreeSet<(GroupId, VolumeId)>,
    pub snapshots: BTreeSet<(GroupId, u64)>,
    /// Snapshots whose checkpoint was awaited.
    pub settled: BTreeSet<(GroupId, u64)>,
    pub policies: BTreeMap<GroupId, Policy>,
    pub restored: Vec<u64>,
    pub diffs: Vec<DiffQuery>,
    /// Whether its devices are full.
    pub full: bool,
    pub pools: BTreeMap<ashlar_state::NodeId, ashlar_control::service::PoolSpace>,
    /// Groups for which computing snapshot space usage takes an hour.
    pub slow: BTreeSet<GroupId>,
    /// Whether snapshots cannot be cloned yet.
    pub settling: bool,
}

#[derive(Default)]
pub struct FakeStorage {
    pub engine: Mutex<Engine>,
}

fn full() -> Reason {
    Reason::new(ApiErrorKind::NoSpace, "the devices are full").hint("ashlar device add PATH")
}

impl FakeStorage {
    fn act<'a, T: 'a>(&'a self, act: impl FnOnce(&mut Engine) -> T + 'a) -> LocalBoxFuture<'a, T> {
        Box::pin(async move { act(&mut self.engine.lock().unwrap()) })
    }
}

impl Storage for FakeStorage {
    fn add_device<'a>(
        &'a self,
        _: &'a State,
        new: &'a mut NewDevice,
    ) -> LocalBoxFuture<'a, Result<(), Reason>> {
        self.act(|engine| {
            let size = engine.disks.get(&new.path).copied().or(new.size_bytes);
            let Some(size) = size else {
                return Err(Reason::new(ApiErrorKind::NotFound, format!("there is no file {}", new.path)));
            };
            new.size_bytes = Some(size);
            engine.devices.insert(new.id);
            Ok(())
        })
    }

    fn use_device(&self, device: Uuid) -> LocalBoxFuture<'_, ()> {
        self.act(move |engine| assert!(engine.devices.contains(&device), "{device} is open"))
    }

    fn close_device(&self, device: Uuid) -> LocalBoxFuture<'_, ()> {
        self.act(move |engine| {
            engine.draining.remove(&device);
            assert!(engine.devices.remove(&device), "{device} is open");
        })
    }

    fn check_drain<'a>(&'a self, _: &'a State, _: Uuid) -> LocalBoxFuture<'a, Result<(), Reason>> {
        self.act(|engine| if engine.full { Err(full()) } else { Ok(()) })
    }

    fn drain_device(&self, device: Uuid, operation: u64) -> LocalBoxFuture<'_, ()> {
        self.act(move |engine| assert_eq!(engine.draining.insert(device, operation), None))
    }

    fn create_volume(&self, new: LogVolume) -> LocalBoxFuture<'_, Result<(), Reason>> {
        self.act(move |engine| {
            if engine.full && new.thick {
                return Err(full());
            }
            engine.policies.entry(new.group).or_insert(new.policy);
            assert!(engine.volumes.insert((new.group, new.volume)));
            Ok(())
        })
    }

    fn delete_volume(&self, group: GroupId, volume: VolumeId) -> LocalBoxFuture<'_, ()> {
        self.act(move |engine| assert!(engine.volumes.remove(&(group, volume))))
    }

    fn delete_replicas(&self, group: GroupId, _: u8) -> LocalBoxFuture<'_, ()> {
        self.act(move |engine| {
            engine.volumes.retain(|(of, _)| *of != group);
            engine.snapshots.retain(|(of, _)| *of != group);
        })
    }

    fn set_policy(&self, group: GroupId, policy: Policy) -> LocalBoxFuture<'_, ()> {
        self.act(move |engine| assert!(engine.policies.insert(group, policy).is_some()))
    }

    fn create_snapshot(&self, group: GroupId) -> LocalBoxFuture<'_, Result<u64, Reason>> {
        self.act(move |engine| {
            if engine.full {
                return Err(full());
            }
            let id = engine.snapshots.iter().map(|(_, id)| *id).max().unwrap_or(0) + 7;
            engine.snapshots.insert((group, id));
            Ok(id)
        })
    }

    fn delete_snapshot(&self, group: GroupId, snapshot: u64) -> LocalBoxFuture<'_, ()> {
        self.act(move |engine| assert!(engine.snapshots.remove(&(group, snapshot))))
    }

    fn persist_snapshot(&self, group: GroupId, snapshot: u64) -> LocalBoxFuture<'_, Result<(), Reason>> {
        Box::pin(async move {
            while self.engine.lock().unwrap().settling {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            self.engine.lock().unwrap().settled.insert((group, snapshot));
            Ok(())
        })
    }

    fn restore_snapshot(
        &self,
        group: GroupId,
        snapshot: u64,
        _: Option<VolumeId>,
    ) -> LocalBoxFuture<'_, Result<(), Reason>> {
        self.act(move |engine| {
            assert!(
                engine.snapshots.contains(&(group, snapshot)) && engine.settled.contains(&(group, snapshot))
            );
            engine.restored.push(snapshot);
            Ok(())
        })
    }

    fn clone_volume(
        &self,
        LogClone { group, origin: Origin { snapshot, volume: from }, volume: to, .. }: LogClone,
    ) -> LocalBoxFuture<'_, Result<(), Reason>> {
        self.act(move |engine| {
            assert!(
                engine.snapshots.contains(&(group, snapshot)) && engine.settled.contains(&(group, snapshot))
            );
            assert!(engine.volumes.contains(&(group, from)));
            assert!(engine.volumes.insert((group, to)));
            Ok(())
        })
    }

    /// Reports one changed 4 KiB extent per 64 KiB of a 1 MiB volume.
    fn diff(&self, query: DiffQuery) -> LocalBoxFuture<'_, Result<Diff, Reason>> {
        self.act(move |engine| {
            engine.diffs.push(query);
            let all = (0..16).map(|n| ExtentView { offset_bytes: n << 16, length_bytes: 4096 });
            let mut rest = all.filter(|extent| extent.offset_bytes >= query.offset_bytes);
            // Simulate a page size of 4 extents.
            let extents = rest.by_ref().take(query.extents_max.min(4)).collect();
            Ok(Diff { extents, next_offset_bytes: rest.next().map(|extent| extent.offset_bytes) })
        })
    }

    fn snapshot_space(
        &self,
        group: GroupId,
        snapshots: Vec<u64>,
    ) -> LocalBoxFuture<'_, BTreeMap<u64, SnapshotSpace>> {
        Box::pin(async move {
            let is_slow = self.engine.lock().unwrap().slow.contains(&group);
            if is_slow {
                tokio::time::sleep(Duration::from_secs(3600)).await;
            }
            // The real engine runs on another thread and never responds immediately.
            tokio::task::yield_now().await;
            let engine = self.engine.lock().unwrap();
            let known = snapshots.into_iter().filter(|id| engine.snapshots.contains(&(group, *id)));
            known.map(|id| (id, SnapshotSpace { exclusive_bytes: 1, shared_bytes: 2 })).collect()
        })
    }

    fn report(&self) -> LocalBoxFuture<'_, LiveStorage> {
        self.act(|engine| {
            let space = SpaceView { logical_bytes: Some(4096), ..SpaceView::default() };
            let device = DeviceSpaceView {
                used_bytes: Some(1 << 20),
                reserved_bytes: Some(1 << 10),
                free_bytes: Some(1 << 30),
            };
            let progress = Progress { done_bytes: 1, total_bytes: 3 };
            LiveStorage {
                backends: BTreeMap::new(),
                volumes: engine.volumes.iter().map(|(_, volume)| (*volume, space)).collect(),
                groups: engine.volumes.iter().map(|(group, _)| (*group, space)).collect(),
                devices: engine.devices.iter().map(|id| (*id, device)).collect(),
                faults: BTreeMap::new(),
                operations: engine.draining.values().map(|id| (*id, progress)).collect(),
                degraded: BTreeMap::new(),
                unavailable: BTreeMap::new(),
                unreadable: BTreeMap::new(),
                is_incomplete: false,
                scrubs: BTreeMap::new(),
                reclaimable_bytes: 1 << 10,
                pools: engine.pools.clone(),
                ..LiveStorage::default()
            }
        })
    }
}
