//! The control plane's [`Storage`] interface, implemented on the node's reactors.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use ashlar_control::service::{
    BoxFuture, CheckedGroup, Diff, DiffQuery, DiskContents, LiveStorage, LogVolume, SnapshotSpace, Storage,
};
use ashlar_engine::ids::LaneKey;
use ashlar_engine::log::Inventory;
use ashlar_env::units::VolumeId as EngineVolume;
use ashlar_runtime::{OpenDevice, OpenOptions, PCI_PREFIX};
use ashlar_state::{
    ApiErrorKind, DeviceState, GroupId, NewDevice, Policy, Reason, State, StateGeneration, VolumeId,
};
use uuid::Uuid;

use super::home::Home;
use super::lanes::{self, Lane};
use super::roads::Roads;
use super::whole::first_failure;
use super::{CLOSING, NodeStorage, SILENT, check, report};
use crate::node::paths::kept;
use crate::node::probe::identity_of;
use crate::node::reservations::Control;
use crate::node::{kind_of, once_free, run_blocking};

/// Opens a new device, or makes the file that it is to be.
fn open_new(new: &NewDevice, roads: &Roads) -> Result<OpenDevice, Reason> {
    let path = Path::new(&new.path);
    let opened = match (path.exists(), new.size_bytes) {
        // It may still be closing after its superblock was inspected.
        _ if new.path.starts_with(PCI_PREFIX) => once_free(Instant::now() + CLOSING, || roads.open(path)),
        (true, _) => roads.open(path),
        (false, Some(size_bytes)) => OpenDevice::create(path, size_bytes, OpenOptions::default()),
        (false, None) => {
            let why = format!("{} does not exist, and no size was given to create it", new.path);
            return Err(Reason::new(ApiErrorKind::NotFound, why).hint(
                "check that the disk is connected or its file system is mounted; to create a new file, \
                 specify a size, such as --size 100GiB",
            ));
        }
    };
    opened.map_err(|error| Reason::new(kind_of(&error), error.to_string()))
}

impl Storage for NodeStorage {
    fn expect_growth(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.part())
    }

    fn note_growth(&self, growth: StateGeneration) -> BoxFuture<'_, ()> {
        Box::pin(self.note(growth))
    }

    fn add_device<'a>(
        &'a self,
        after: &'a State,
        new: &'a mut NewDevice,
    ) -> BoxFuture<'a, Result<(), Reason>> {
        Box::pin(async move {
            self.check_age()?;
            let found = kept(Path::new(&new.path));
            let path = found
                .map_err(|error| Reason::new(ApiErrorKind::NotFound, format!("{}: {error}", new.path)))?;
            let Some(text) = path.to_str() else {
                return Err(Reason::new(ApiErrorKind::Invalid, format!("{} is not UTF-8", path.display())));
            };
            new.path = text.to_owned();
            let made = !path.exists() && !text.starts_with(PCI_PREFIX);
            let (asked, roads) = (new.clone(), Arc::clone(&self.roads));
            let opened = self.in_time(move || open_new(&asked, &roads)).await;
            let device = opened.unwrap_or_else(|| {
                Err(Reason::new(ApiErrorKind::Failed, format!("{}: {SILENT}", new.path)))
            })?;
            self.roads.note(new.id, &device);
            new.size_bytes = Some(device.size_bytes());
            let (id, force, lent) = (new.id, new.force, device.clone());
            let opened = device.clone();
            new.identity = identity_of(run_blocking(move || opened.names()).await);
            let known = after.devices().clone();
            let node = after.node().expect("a node has its identity before it takes changes").id;
            let format =
                move |home: Rc<Home>| async move { home.format(device, id, force, node, &known).await };
            let added = self.seats.run(format).await;
            let added = added.and_then(|added| added);
            if added.is_ok() {
                self.lend(id, lent).await;
            } else {
                drop(lent);
                self.roads.forget(id);
                if made {
                    let _ = std::fs::remove_file(&path);
                }
            }
            added
        })
    }

    fn inspect<'a>(&'a self, path: &'a str) -> BoxFuture<'a, DiskContents> {
        Box::pin(async move { self.contents_of(path).await.unwrap_or(DiskContents::Unknown) })
    }

    fn use_device(&self, device: Uuid) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // One that has failed already is seen by the watch.
            let _ = self.seats.run(move |home| async move { home.use_again(device) }).await;
        })
    }

    fn close_device(&self, device: Uuid) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _ = self.close(device).await;
            self.faults.lock().expect("no panic while held").remove(&device);
            self.roads.forget(device);
        })
    }

    fn reopen_device<'a>(&'a self, state: &'a State, id: Uuid) -> BoxFuture<'a, Result<(), Reason>> {
        Box::pin(async move {
            let device = &state.devices()[&id];
            let is_missing = self.faults.lock().expect("no panic while held").contains_key(&id);
            if !is_missing && device.state == DeviceState::Draining {
                // It would have to be closed, with what has not been moved yet.
                return Err(Reason::new(ApiErrorKind::Conflict, "it is being drained")
                    .hint("add it again after the drain; `ashlar operation list` shows the progress"));
            }
            if !is_missing && device.state != DeviceState::Failed {
                // Where it has failed since it was opened, it has to be opened anew.
                let used = self.seats.run(move |home| async move { home.use_again(id) }).await?;
                if !used {
                    if self.groups_on(state, id).await?.iter().any(|group| group.policy.replicas > 1) {
                        let why = "replicated groups continued without it, and still read their older \
                             replicas from it";
                        return Err(Reason::new(ApiErrorKind::Conflict, why).hint(
                            "restart the node to bring it back online, or drain it with `ashlar device \
                             remove`",
                        ));
                    }
                    self.lose_device(state, id).await?;
                    self.take_back(device).await?;
                }
            } else if is_missing {
                self.take_back(device).await?;
            }
            self.serve_again(state).await
        })
    }

    fn lose_device<'a>(&'a self, state: &'a State, id: Uuid) -> BoxFuture<'a, Result<(), Reason>> {
        Box::pin(async move {
            *self.inventory.lock().expect("no panic while held") = Inventory::Partial;
            let groups = self.groups_on(state, id).await?;
            // The others go on with the copies that are left.
            for group in groups.into_iter().filter(|group| group.policy.replicas == 1) {
                self.leave(LaneKey(group.id.0)).await;
            }
            self.close(id).await?;
            self.roads.forget(id);
            // If a reactor is too busy to answer, this is repeated before the device rejoins.
            let _ = self.close_unreachable().await;
            let why = "the disk was hot-removed; its data becomes available again when it returns";
            tracing::error!(device = %id, "device is offline: {why}");
            self.faults.lock().expect("no panic while held").insert(id, why.to_owned());
            Ok(())
        })
    }

    fn check_drain<'a>(&'a self, state: &'a State, device: Uuid) -> BoxFuture<'a, Result<(), Reason>> {
        Box::pin(async move {
            let groups = self.groups_on(state, device).await?;
            let most = groups.iter().map(|group| usize::from(group.policy.replicas)).max().unwrap_or(0);
            let live = self.seats.run_on_all(|home| async move { home.live() }).await?.concat();
            self.seats.run(move |home| async move { home.check_drain(device, most, &live) }).await?
        })
    }

    fn drain_device(&self, device: Uuid, operation: u64) -> BoxFuture<'_, ()> {
        let control = Control::clone(&self.control);
        Box::pin(async move {
            let _ = self.seats.run(move |home| async move { home.drain(device, operation, control) }).await;
        })
    }

    fn rebuild_copies(&self, operation: u64) -> BoxFuture<'_, ()> {
        let control = Control::clone(&self.control);
        Box::pin(async move {
            let _ = self.seats.run(move |home| async move { home.rebuild(operation, control) }).await;
        })
    }

    fn check_groups(&self, operation: u64, group: Option<GroupId>) -> BoxFuture<'_, ()> {
        let control = Control::clone(&self.control);
        let group = group.map(|group| LaneKey(group.0));
        Box::pin(async move {
            let expect = move |home: Rc<Home>| async move { home.expect_check(operation, group) };
            let _ = self.seats.run_on_all(expect).await;
            let _ = self.seats.run(move |home| async move { home.check(operation, group, control) }).await;
        })
    }

    fn stop_check(&self, operation: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _ = self.seats.run_on_all(move |home| async move { home.stop_check(operation) }).await;
        })
    }

    fn checked(&self, operation: u64) -> BoxFuture<'_, Option<Vec<CheckedGroup>>> {
        Box::pin(async move {
            let found =
                self.seats.run_on_all(move |home| async move { home.checked(operation) }).await.ok()?;
            let found: Option<Vec<_>> = found.into_iter().collect();
            Some(check::joined(found?.concat()))
        })
    }

    fn create_volume(&self, new: LogVolume) -> BoxFuture<'_, Result<(), Reason>> {
        Box::pin(async move {
            let group = LaneKey(new.group.0);
            let is_missing = !self.faults.lock().expect("no panic while held").is_empty();
            if new.is_first && !new.is_new && is_missing {
                let why = "a missing device may hold older data of this group, which would be mistaken for \
                     newer data when the device returns";
                return Err(Reason::new(ApiErrorKind::Unavailable, why)
                    .hint("reconnect the missing device (see `ashlar status`), or choose another group"));
            }
            self.seats.spread(group, new.policy.lanes);
            let mut made = self.create_in_lanes(new).await;
            if new.thick && made.as_ref().is_err_and(|reason| reason.kind == ApiErrorKind::NoSpace) {
                // Those of its own reactor were asked before.
                self.seats.run_on_all(|home| async move { home.groups.reclaim_space(None).await }).await?;
                made = self.create_in_lanes(new).await;
            }
            self.settle_place(group).await;
            made
        })
    }

    fn delete_volume(&self, group: GroupId, volume: VolumeId) -> BoxFuture<'_, ()> {
        let (group, volume) = (LaneKey(group.0), EngineVolume(volume.0));
        Box::pin(async move {
            let delete = move |home: Rc<Home>, lane: Lane| async move {
                home.groups.delete_volume(lane.group, volume).await
            };
            let deleted = self.seats.run_in_lanes(group, delete).await;
            self.settle_place(group).await;
            if let Some(error) = first_failure(deleted) {
                tracing::error!(
                    ?group,
                    ?volume,
                    "cannot delete volume, will retry at the next startup: {error}"
                );
            }
        })
    }

    fn set_policy(&self, group: GroupId, policy: Policy) -> BoxFuture<'_, ()> {
        let group = LaneKey(group.0);
        Box::pin(async move {
            let set = move |home: Rc<Home>, lane: Lane| async move {
                home.set_compression(lane.group, policy.compression).await
            };
            if let Some(error) = first_failure(self.seats.run_in_lanes(group, set).await) {
                tracing::error!(
                    ?group,
                    "cannot set the group policy, will retry at the next startup: {error}"
                );
            }
        })
    }

    fn create_snapshot(&self, group: GroupId) -> BoxFuture<'_, Result<u64, Reason>> {
        let group = LaneKey(group.0);
        let lanes = self.seats.lanes(group);
        Box::pin(async move {
            self.materialize(group).await?;
            if lanes.len() > 1 {
                return self.seats.run_in(group, |home| home.snapshot_all(lanes)).await?;
            }
            self.seats.run_in(group, move |home| async move { home.snapshot(group).await }).await?
        })
    }

    fn delete_snapshot(&self, group: GroupId, snapshot: u64) -> BoxFuture<'_, ()> {
        let group = LaneKey(group.0);
        Box::pin(async move {
            let delete = move |home: Rc<Home>, lane: Lane| async move {
                home.delete_snapshot(lane.group, snapshot).await
            };
            if let Some(error) = first_failure(self.seats.run_in_lanes(group, delete).await) {
                tracing::error!(
                    ?group,
                    snapshot,
                    "cannot delete snapshot, will retry at the next startup: {error}"
                );
            }
        })
    }

    fn settle_snapshot(&self, group: GroupId, snapshot: u64) -> BoxFuture<'_, Result<(), Reason>> {
        let settle = move |home: Rc<Home>, lane: Lane| async move { home.settle(lane.group, snapshot).await };
        Box::pin(async move {
            let settled = self.seats.run_in_lanes(LaneKey(group.0), settle).await?;
            settled.into_iter().collect()
        })
    }

    fn prepare_restore(&self, group: GroupId, snapshot: u64) -> BoxFuture<'_, Result<(), Reason>> {
        let prepare =
            move |home: Rc<Home>, lane: Lane| async move { home.prepare_restore(lane.group, snapshot).await };
        Box::pin(
            async move { self.seats.run_in_lanes(LaneKey(group.0), prepare).await?.into_iter().collect() },
        )
    }

    fn restore_snapshot(&self, group: GroupId, snapshot: u64) -> BoxFuture<'_, Result<(), Reason>> {
        let group = LaneKey(group.0);
        let lanes = self.seats.lanes(group);
        Box::pin(async move {
            if lanes.len() > 1 {
                return self.restore_lanes(lanes, snapshot).await;
            }
            self.seats.run_in(group, move |home| async move { home.restore(group, snapshot).await }).await?
        })
    }

    fn clone_volume(
        &self,
        group: GroupId,
        snapshot: u64,
        from: VolumeId,
        to: VolumeId,
    ) -> BoxFuture<'_, Result<(), Reason>> {
        let (group, from, to) = (LaneKey(group.0), EngineVolume(from.0), EngineVolume(to.0));
        let clone = move |home: Rc<Home>, lane: Lane| async move {
            home.clone_volume(lane.group, snapshot, from, to).await
        };
        Box::pin(async move {
            let cloned = self.seats.run_in_lanes(group, clone).await?;
            self.whole_or_none(group, to, cloned).await
        })
    }

    fn diff(&self, query: DiffQuery) -> BoxFuture<'_, Result<Diff, Reason>> {
        let diff = move |home: Rc<Home>, lane: Lane| async move {
            home.diff(lanes::query_of(&lane, &query)).await.map(|diff| (lane, diff))
        };
        Box::pin(async move {
            let told = self.seats.run_in_lanes(LaneKey(query.group.0), diff).await?;
            let (lanes, told): (Vec<_>, Vec<_>) =
                told.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().unzip();
            Ok(lanes::joined(&lanes, told, &query))
        })
    }

    fn snapshot_space(
        &self,
        group: GroupId,
        snapshots: Vec<u64>,
    ) -> BoxFuture<'_, BTreeMap<u64, SnapshotSpace>> {
        let snapshots = BTreeSet::from_iter(snapshots);
        let space = move |home: Rc<Home>, lane: Lane| async move {
            home.snapshot_space(lane.group, &snapshots).await
        };
        Box::pin(async move {
            let told = self.seats.run_in_lanes(LaneKey(group.0), space).await.unwrap_or_default();
            report::sum_of_snapshots(told)
        })
    }

    fn report(&self) -> BoxFuture<'_, LiveStorage> {
        Box::pin(async move {
            // Space can run out between two periodic looks, and the warning must not trail a failed write.
            let _ = self.seats.run(|home| async move { home.look_at_space().await }).await;
            let reports = self.seats.run_on_all(|home| async move { home.report() }).await;
            let mut live = LiveStorage { is_incomplete: reports.is_err(), ..LiveStorage::default() };
            reports.unwrap_or_default().into_iter().for_each(|report| report::add_report(&mut live, report));
            let closed = "it is offline until its devices are available; no data was lost";
            live.unavailable.extend(self.away().into_iter().map(|group| (group, closed.to_owned())));
            for (lane, why) in self.open_errors.lock().expect("no panic while held").iter() {
                live.unavailable.insert(GroupId(self.seats.lane(*lane).of.0), why.clone());
            }
            live.routes = self.roads.routes();
            live.faults.extend(self.faults.lock().expect("no panic while held").clone());
            live
        })
    }
}
