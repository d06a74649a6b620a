//! Compares the stored data with a control state that may lack some of it, and reports the result.
//! `docs/design/disaster-recovery.md` has the design.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_engine::lane::{LaneError, LaneReport};
use ashlar_env::Clock;
use ashlar_env::units::VolumeId as EngineVolumeId;
use ashlar_state::{
    Action, Group, GroupId, LaneCut, Name, Origin, RecoveryAction, State, Unlisted, VolumeId,
};
use uuid::Uuid;

use super::describer::read_descriptions;
use super::dispatch::Dispatcher;
use super::inventory::PoolInventory;
use super::placement::GroupLane;
use super::replicas::StoredReplicas;
use crate::data::engine::snapshot_number;
use crate::data::interface::DynEngine;
use crate::platform::Platform;

/// The pause after a report that has failed, or that must wait for a device.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Reports on the pool whenever the state asks for that. Never returns.
pub(super) async fn audit_pool<P: Platform>(
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    inventory: Rc<PoolInventory>,
    replicas: Rc<StoredReplicas>,
    control: ControlHandle,
) {
    let devices = || {
        let is_settled = inventory.has_all_devices() && !replicas.is_paused();
        is_settled.then(|| control.state().local_devices().map(|device| device.id).collect())
    };
    let is_unconfirmed = |state: &State| state.history().is_pool_unconfirmed(state.local_node());
    loop {
        control.wait_for_state(|state| is_unconfirmed(state).then_some(())).await;
        if confirm_pool(&dispatcher, &control, devices).await.is_none() {
            env.sleep_until(env.now().plus(RETRY_INTERVAL)).await;
        }
    }
}

/// Returns the unchecked cuts in the local node's groups whose nodes are up, each with its group's epoch and its lane.
fn due_cuts(state: &State) -> impl Iterator<Item = (u64, GroupId, LaneCut)> {
    state.unchecked_cuts().filter_map(|(lane, cut)| {
        state.membership().incarnation_of(cut.node)?;
        let (_, group) = state.catalog().group_of_lane(lane)?;
        (group.owner == state.local_node()).then(|| (group.epoch, lane, cut.clone()))
    })
}

/// Reads the nodes that the takeovers of this node's groups have not seen, until they have shown all their devices. A
/// lane itself reads such a node only before it takes that node into use. A cut is overdue once a device has been missing for
/// `grace`, if that is set. Never returns.
pub(super) async fn check_cuts<P: Platform>(
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    control: ControlHandle,
    grace: Option<Duration>,
) {
    // Since when each check of a cut has found a device missing.
    let mut missing_since = BTreeMap::new();
    loop {
        if due_cuts(&control.state()).next().is_none() {
            missing_since.clear();
        }
        let state = control.wait_for_state(|state| due_cuts(state).next().map(|_| state.clone())).await;
        let mut hanging = BTreeSet::new();
        let earlier = std::mem::take(&mut missing_since);
        for (epoch, lane, cut) in due_cuts(&state) {
            let node = cut.node;
            let key = (lane, cut.node, cut.store, cut.epoch);
            if hanging.contains(&node) {
                continue;
            }
            let is_in_service =
                state.membership().nodes().get(&node).is_some_and(|it| it.maintenance_until_ms.is_none());
            // The operator of a group that has diverged may yet choose the history of this node.
            let group = state.catalog().group_of_lane(lane);
            let may_expire =
                is_in_service && group.is_some_and(|(_, group)| state.divergence(group).is_none());
            let since = earlier.get(&key).copied().filter(|_| may_expire).unwrap_or(env.now());
            let control = control.clone();
            let is_overdue = grace.is_some_and(|it| env.now().since(since) >= it);
            let check = async move |engine: &dyn DynEngine| {
                engine.check_cut(control, epoch, lane, cut, is_overdue).await
            };
            match dispatcher.on_engine(dispatcher.device_reactor(), check).await.ok().flatten() {
                Some(lacks_device) => missing_since.extend(lacks_device.then_some((key, since))),
                None => _ = hanging.insert(node),
            }
        }
        env.sleep_until(env.now().plus(RETRY_INTERVAL)).await;
    }
}

/// Reports the lanes of the pool that the state lacks. `devices` returns the pool's devices, unless one is missing or arriving.
async fn confirm_pool(
    dispatcher: &Dispatcher,
    control: &ControlHandle,
    devices: impl Fn() -> Option<BTreeSet<Uuid>>,
) -> Option<()> {
    let listed_devices = devices()?;
    let stored = dispatcher.on_pool(async |pool| pool.stored_lanes()).await.ok()?;
    // Another node may have created a group since.
    control.read_barrier().await.ok()?;
    let state = control.state();
    let unlisted = stored
        .into_iter()
        .map(|key| GroupId(key.0))
        .filter(|it| state.catalog().group_of_lane(*it).is_none());
    let unlisted: BTreeSet<_> = unlisted.collect();
    let mut reported = None;
    for lane in &unlisted {
        for description in read_descriptions(dispatcher, *lane).await? {
            // The lanes of a group follow each other, and usually have the same description.
            if reported.replace(description.clone()).as_ref() != Some(&description) {
                let report = RecoveryAction::DescribeGroup(Box::new(description));
                control.submit(Action::Recovery(report)).await.ok()?;
            }
        }
    }
    // The confirmation would let the sweep delete the unlisted lanes of a disk that has arrived since the listing. A disk that
    // arrives from now on is committed after the confirmation, and makes the pool unconfirmed again.
    (devices()? == listed_devices).then_some(())?;
    control.submit(Action::Recovery(RecoveryAction::ConfirmPool { unlisted })).await.ok().map(drop)
}

/// Has the state list the groups that the nodes have found, and give found clones their parents, as soon as it can.
/// Never returns.
pub(super) async fn list_found_groups(clock: impl Clock, control: ControlHandle) {
    let mut examined = None;
    loop {
        let has_work = |state: &State| state.has_found_objects() && examined != Some(state.applied());
        let state = control.wait_for_state(|state| has_work(state).then(|| state.clone())).await;
        // The control plane logs a failure.
        if !state.can_list_found_groups()
            || control.submit(Action::Recovery(RecoveryAction::ListFoundGroups)).await.is_ok()
        {
            examined = Some(state.applied());
        }
        clock.sleep_until(clock.now().plus(RETRY_INTERVAL)).await;
    }
}

/// Has the state list everything in the open lanes of group `id`, if that is unconfirmed. Must precede the opening of its
/// volumes under `epoch`. The group stays unconfirmed, and nothing in it is deleted, if the state cannot list it.
///
/// # Errors
/// If that is not known to be decided.
pub(super) async fn audit_group(
    dispatcher: &Dispatcher,
    control: &ControlHandle,
    id: GroupId,
    epoch: u64,
) -> Result<(), String> {
    let state = control.state();
    let Some((name, group)) = state.catalog().group_by_id(id).filter(|(_, it)| it.is_unconfirmed) else {
        return Ok(());
    };
    let bases =
        state.catalog().volumes_of(name).filter(|it| it.is_base()).filter_map(|it| Some((it.id, it.origin?)));
    restore_bases(
        dispatcher,
        id,
        bases.filter(|(_, it)| group.snapshots.contains_key(&it.snapshot)).collect(),
    )
    .await?;
    let reports = dispatcher.on_group(id, async |engine, lane| match engine.lanes().lane(lane.key) {
        Some(open) => Some(Some((lane, open.report()))),
        // A lane that was never written holds nothing, but a closed one is unknown.
        None => engine.lanes().is_open(lane.key).then_some(None),
    });
    let reports: Option<Vec<_>> = reports.await?.into_iter().collect();
    let reports: Vec<_> = reports.ok_or("a lane was closed meanwhile")?.into_iter().flatten().collect();
    let mut volumes = reports.iter().flat_map(|(_, report)| &report.volumes);
    if group.dedup.is_none() && volumes.any(|volume| volume.deduplicated_bytes > 0) {
        tracing::error!(group = %name, "the recovered control state does not know the group's dedup domain");
        return Ok(());
    }
    let report =
        RecoveryAction::ConfirmGroup { group: id, unlisted: unlisted(&state, name, group, &reports) };
    match control.submit_in_epoch(Action::Recovery(report), epoch).await {
        Err(error) if crate::data::engine::is_transient(&error) => Err(error.cause),
        // The control plane logs a refusal.
        _ => Ok(()),
    }
}

/// Creates the `bases` that the lanes of group `id` lack, if they have their snapshots. A base never changes, so it is
/// the same as the lost one.
async fn restore_bases(
    dispatcher: &Dispatcher,
    id: GroupId,
    bases: Vec<(VolumeId, Origin)>,
) -> Result<(), String> {
    let restored = dispatcher.on_group(id, async move |engine, lane| {
        let Some(open) = engine.lanes().lane(lane.key) else { return Ok(()) };
        for (base, origin) in
            bases.iter().filter(|(base, _)| open.number_of(EngineVolumeId(base.0)).is_none())
        {
            let from = EngineVolumeId(origin.volume.0);
            let to = EngineVolumeId(base.0);
            match engine.lanes().create_base(lane.key, snapshot_number(origin.snapshot), from, to).await {
                Ok(()) | Err(LaneError::NoSnapshot | LaneError::NoVolume) => {}
                Err(error) => return Err(error.to_string()),
            }
        }
        Ok(())
    });
    restored.await?.into_iter().collect()
}

/// Returns what the written lanes of `group` have beyond what `state` lists, and what they lack.
fn unlisted(state: &State, name: &Name, group: &Group, reports: &[(GroupLane, LaneReport)]) -> Unlisted {
    let lanes = usize::from(group.policy.lanes);
    // The part of a volume in a lane that was never written is taken to be as large as any.
    let total = |parts: &[u64]| {
        parts.iter().sum::<u64>() + (lanes - parts.len()) as u64 * parts.iter().max().copied().unwrap_or(0)
    };
    let (mut volumes, mut beyond) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
    let mut snapshots = BTreeMap::<u64, BTreeMap<_, Vec<_>>>::new();
    for (lane, report) in reports {
        for stored in &report.volumes {
            let id = VolumeId(stored.id.0);
            volumes.entry(id).or_default().push(stored.size_bytes);
            if state
                .catalog()
                .volumes()
                .get(&id)
                .is_none_or(|it| stored.size_bytes > lane.part_bytes(it.size_bytes))
            {
                beyond.insert(id);
            }
        }
        for snapshot in report.snapshots.iter().filter(|it| !it.deleted) {
            let members = snapshots.entry(snapshot.number.into()).or_default();
            for (number, size_bytes) in &snapshot.volumes {
                let volume = report.volumes.iter().find(|it| it.number == *number);
                volume
                    .into_iter()
                    .for_each(|it| members.entry(VolumeId(it.id.0)).or_default().push(*size_bytes));
            }
        }
    }
    // An object that a written lane lacks was being created or deleted, and no host has it.
    volumes.retain(|id, parts| beyond.contains(id) && parts.len() == reports.len());
    snapshots.retain(|number, members| {
        !group.snapshots.contains_key(number)
            && !members.is_empty()
            && members.values().all(|it| it.len() == lanes)
    });
    let totals =
        |parts: BTreeMap<VolumeId, Vec<u64>>| parts.iter().map(|(id, parts)| (*id, total(parts))).collect();
    let is_stored = |number: &u64| {
        let has_it = |(_, report): &&(GroupLane, LaneReport)| {
            report.snapshots.iter().any(|it| !it.deleted && u64::from(it.number) == *number)
        };
        reports.iter().filter(has_it).count() == lanes
    };
    let is_absent = |id: &VolumeId| {
        let mut written =
            reports.iter().filter(|(lane, _)| !group.unwritten_lanes.contains(&(lane.index as u8)));
        written.any(|(_, report)| report.volumes.iter().all(|it| it.id.0 != id.0))
    };
    let bases = reports.iter().flat_map(|(_, report)| &report.volumes).filter(|it| it.is_base);
    let stored = reports.iter().flat_map(|(_, report)| &report.volumes);
    let parents = stored.filter_map(|it| Some((VolumeId(it.id.0), VolumeId(it.parent?.0))));
    Unlisted {
        parents: parents.filter(|(id, _)| volumes.contains_key(id)).collect(),
        bases: bases.map(|it| VolumeId(it.id.0)).filter(|id| volumes.contains_key(id)).collect(),
        absent_volumes: state.catalog().volumes_of(name).map(|it| it.id).filter(is_absent).collect(),
        absent_snapshots: group.snapshots.keys().copied().filter(|number| !is_stored(number)).collect(),
        volumes: totals(volumes),
        snapshots: snapshots.into_iter().map(|(number, members)| (number, totals(members))).collect(),
    }
}
