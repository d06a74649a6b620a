//! Background work that outgrows the pool of one small node, which does not own the group. The scripts submit their actions
//! without the admission of the API, as if hosts had taken the space after that admission.

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::codes;
use ashlar_control::service::{PoolSpace, Scope};
use ashlar_sim::{Crash, Failure, Report};
use ashlar_state::{
    Action, ApiErrorKind, Backing, ErasureCode, FailureDomain, NewVolume, OperationState, SnapshotVolumeName,
    VolumeId, VolumeName,
};

use super::{Importer, extent};
use crate::cluster::directed::{Script, run_adjusted};
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan, SLOT_BYTES};

const MIB: u64 = 1 << 20;
const LARGE_SLOTS: u64 = 768;
/// The time in which work that wrongly continues would fill the small pool, and in which owners report their usage.
const SETTLING_TIME: Duration = Duration::from_secs(8);

/// Runs `script` with a group that has a replica on each of `large_nodes` nodes. One more node has `small_slots`, and is empty.
fn run(
    test: &str,
    seed: u64,
    large_nodes: u8,
    small_slots: u64,
    script: impl AsyncFnOnce(&Script) + 'static,
) -> Result<Report, Failure> {
    let small = usize::from(large_nodes);
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        *group = GroupPlan { replicas: large_nodes, is_thin: true, lanes: 1, ..*group };
        for (index, node) in nodes.iter_mut().enumerate() {
            node.disk.size_bytes =
                if index == small { small_slots } else { LARGE_SLOTS } * u64::from(SLOT_BYTES);
            node.devices = u8::from(index != small);
            node.lanes.checkpoint_bytes = MIB;
            node.lanes.free_share_min = 8;
            // Without a limit, a rebuild would use up the reserve of such a small pool between two checks, which are 2 ms apart.
            node.repair.bandwidth = Some(ashlar_config::Bytes::from_mib(32));
            node.placement.rebalance = false;
            node.placement.follow_hosts = false;
        }
    };
    let measured = run_adjusted(test, seed, small + 1, Planted::default(), adjust, async move |it| {
        it.disks[small].add_device().await;
        script(it).await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

fn small_node(script: &Script) -> &Rc<Machine> {
    script.bed.machines.last().expect("the cluster has nodes")
}

async fn small_pool(script: &Script) -> PoolSpace {
    let pool = small_node(script).call(async |control| {
        let state = control.state();
        control.live(&state, Scope::Summary).await.storage.pools[&state.local_node()]
    });
    pool.await.expect("the node stays up")
}

/// Checks that `work` has reached the host reserve, and has left space for hosts. The reserve of these pools has about 10
/// slots, and a rebuild has 8 in flight.
async fn ensure_stopped(script: &Script, work: &str) {
    script.bed.sleep(SETTLING_TIME).await;
    let pool = small_pool(script).await;
    let percent = pool.free_bytes * 100 / pool.total_bytes;
    script.ensure("space", (3..15).contains(&percent), format!("{work} has left {pool:?}")).await;
}

async fn set_policy(script: &Script, replicas: Option<u8>, erasure_code: Option<ErasureCode>) {
    let group = script.tenant.name().clone();
    script
        .submit(Action::SetGroupPolicy {
            group,
            compression: None,
            replicas,
            erasure_code,
            min_replicas: None,
            failure_domain: None,
        })
        .await;
}

/// Returns a volume in a new group that has a replica on each of 3 nodes.
fn new_volume(script: &Script, name: &str) -> NewVolume {
    let name = VolumeName::parse(name).expect("a valid name");
    NewVolume {
        size_bytes: Some(32 * MIB),
        replicas: Some(3),
        failure_domain: Some(FailureDomain::Node),
        ..NewVolume::thin(VolumeId(script.tenant.operator().new_id()), name)
    }
}

/// Follows the advice to add a disk to the small node.
async fn add_disk(script: &Script) {
    // Another node may be down.
    let (bed, owner) = (&script.bed, script.owner());
    let remedy = bed.await_remedy(&owner, &codes::space::POOL_TOO_SMALL, 1).await;
    small_node(script).bays.plug("/dev/new", bed.control.disk("new", bed.machines[0].plan.disk));
    bed.follow(&owner, remedy, &[("NEW_DISK", "/dev/new")]).await;
}

/// Fills the small pool with the garbage of another node's group, which must count as free, and then with an import.
///
/// # Errors
/// Returns the first checker failure.
pub fn import(seed: u64) -> Result<Report, Failure> {
    run("import_leaves", seed, 2, 96, async |script| {
        set_policy(script, Some(3), None).await;
        script.bed.await_health().await;
        let mut filler = script.filler(MIB).await;
        filler.overwrite(18 * MIB).await;
        script.bed.sleep(SETTLING_TIME).await;
        let pool = small_pool(script).await;
        script
            .ensure("space", pool.free_bytes > pool.total_bytes / 2, format!("garbage takes {pool:?}"))
            .await;

        let importer = Importer::begin(&script.bed, "restored").await;
        importer.change(Action::CreateVolume(new_volume(script, "restored/v1"))).await;
        let mut offset_bytes = 0;
        let reason = loop {
            let data = vec![7; 64 << 10];
            let extents = vec![extent(offset_bytes, data.len() as u64)];
            offset_bytes += data.len() as u64;
            if let Err(reason) = importer.write(extents, data, Vec::new()).await {
                break reason;
            }
        };
        script.ensure("space", reason.kind == ApiErrorKind::NoSpace, reason.cause).await;
        // Measured at once, because the next usage report adds the garbage that the import itself has made.
        let pool = small_pool(script).await;
        script
            .ensure(
                "space",
                pool.free_bytes * 100 / pool.total_bytes < 15,
                format!("the import has stopped at {pool:?}"),
            )
            .await;
        script.bed.sleep(SETTLING_TIME).await;
        let pool = small_pool(script).await;
        script
            .ensure(
                "space",
                pool.free_bytes * 100 / pool.total_bytes >= 3,
                format!("the import has left {pool:?}"),
            )
            .await;
        filler.append(MIB / 2, Duration::ZERO).await;
        filler.verify().await;
    })
}

/// Creates `new` as a clone of the snapshot `g@s`, on `owner`.
async fn create_clone(owner: &Machine, new: &NewVolume) {
    let from = SnapshotVolumeName::parse("g@s/v1").expect("a valid name");
    let new = new.clone();
    let cloned = owner.call(async move |control| {
        let owner = control.read_barrier().await.map(|_| control.state().local_node()).ok();
        control.clone_volume(from, new, owner).await.expect("a clone needs little space");
    });
    cloned.await.expect("the node stays up");
}

async fn create_snapshot(script: &Script) {
    let snapshot = SnapshotVolumeName::parse("g@s/v1").expect("a valid name").snapshot;
    script.submit(Action::CreateSnapshot { snapshot, id: None }).await;
}

/// Checks whether the small node admits the flattening of `id`.
async fn ensure_admission(script: &Script, id: VolumeId, should_fit: bool, when: &str) {
    let admitted = small_node(script).call(async move |control| {
        let state =
            control.wait_for_state(|it| it.catalog().volumes().contains_key(&id).then(|| it.clone())).await;
        control.admit_flattening(&state.catalog().volumes()[&id]).await.map_err(|reason| reason.kind)
    });
    let admitted = admitted.await;
    let expected = if should_fit { Ok(()) } else { Err(ApiErrorKind::NoSpace) };
    script.ensure("space", admitted == Some(expected), format!("{when}: {admitted:?}")).await;
}

/// Starts to flatten `clone` through the small node, and returns the operation.
async fn start_flattening(script: &Script, clone: &NewVolume) -> u64 {
    let action = Action::FlattenVolume { volume: clone.name.clone() };
    let applied = small_node(script).call(async move |control| control.submit(action).await);
    let state = applied.await.expect("the node stays up").expect("the cluster is healthy").state;
    state.flattening_of(clone.id).expect("it has just started").id
}

/// Flattens a clone that does not fit. Its owner crashes when that fails, and the copies must be freed nevertheless.
///
/// # Errors
/// Returns the first checker failure.
pub fn flattening(seed: u64) -> Result<Report, Failure> {
    run("stopped_flattening", seed, 2, 128, async |script| {
        let bed = &script.bed;
        set_policy(script, Some(3), None).await;
        bed.await_health().await;
        let mut filler = script.filler(14 * MIB).await;
        create_snapshot(script).await;
        let clone = new_volume(script, "copy/v1");
        create_clone(&bed.machines[0], &clone).await;
        ensure_admission(script, clone.id, false, "in a small pool").await;
        let before = small_pool(script).await;

        let id = start_flattening(script, &clone).await;
        let stopped = small_node(script).call(async move |control| {
            control.wait_for_state(|state| state.operations().all()[&id].failure().map(drop)).await;
        });
        bed.in_time("the failure", stopped).await;
        bed.sleep_below(Duration::from_millis(300)).await;
        bed.machines[0].crash(Crash::Process);
        let has_ended = || {
            small_node(script)
                .state()
                .is_some_and(|state| state.operations().all()[&id].state() == OperationState::Failed)
        };
        bed.in_time("the cleanup", bed.wait_until(has_ended)).await;
        bed.machines[0].start();
        let is_freed = async {
            while small_pool(script).await.free_bytes + 3 * MIB < before.free_bytes {
                bed.sleep(Duration::from_millis(500)).await;
            }
        };
        bed.in_time("the return of the space", is_freed).await;
        bed.await_health().await;
        filler.append(5 * MIB, Duration::ZERO).await;
        filler.verify().await;
    })
}

/// Asks to flatten a clone that fits alone: while another one is being flattened, and while its parent does not report.
///
/// # Errors
/// Returns the first checker failure.
pub fn flattening_admission(seed: u64) -> Result<Report, Failure> {
    run("flattening_is_refused", seed, 2, 96, async |script| {
        let bed = &script.bed;
        script.filler(10 * MIB).await;
        create_snapshot(script).await;
        let first = new_volume(script, "copy/v1");
        let second = new_volume(script, "other/v1");
        create_clone(small_node(script), &first).await;
        create_clone(small_node(script), &second).await;
        ensure_admission(script, second.id, true, "alone").await;
        let operation = start_flattening(script, &first).await;
        ensure_admission(script, second.id, false, "beside another flattening").await;

        script.submit(Action::CancelOperation { operation }).await;
        bed.sleep(SETTLING_TIME).await;
        ensure_admission(script, second.id, true, "after the cancellation").await;
        let owner = script.owner();
        owner.crash(Crash::Process);
        ensure_admission(script, second.id, false, "without the owner of the parent").await;
        owner.start();
    })
}

/// Adds a replica that does not fit. The loss of another replica turns that copy into a repair, which may use all space.
///
/// # Errors
/// Returns the first checker failure.
pub fn further_replica(seed: u64) -> Result<Report, Failure> {
    run("further_replica", seed, 2, 128, async |script| {
        let mut filler = script.filler(27 * MIB).await;
        let other = script.replicas().remove(0);
        set_policy(script, Some(3), None).await;
        ensure_stopped(script, "the new replica").await;
        filler.append(MIB / 8, Duration::ZERO).await;

        other.crash(Crash::Process);
        let reserve_is_used = async {
            while small_pool(script).await.free_bytes > u64::from(SLOT_BYTES) {
                script.bed.sleep(Duration::from_millis(500)).await;
            }
        };
        script.bed.in_time("the repair", reserve_is_used).await;
        add_disk(script).await;
        other.start();
        let has_ended = || script.group().usage.converting_from.is_none();
        script.bed.in_time("the end of the conversion", script.bed.wait_until(has_ended)).await;
        filler.verify().await;
    })
}

/// Converts a group to an erasure code whose last shard does not fit, until a disk is added.
///
/// # Errors
/// Returns the first checker failure.
pub fn encoding(seed: u64) -> Result<Report, Failure> {
    run("encoding_waits", seed, 3, 36, async |script| {
        let filler = script.filler(21 * MIB).await;
        set_policy(script, None, ErasureCode::parse("3+1").ok()).await;
        ensure_stopped(script, "encoding").await;
        add_disk(script).await;
        let is_encoded = || script.group().usage.shard_bytes > 6 * MIB;
        script.bed.in_time("encoding", script.bed.wait_until(is_encoded)).await;
        filler.verify().await;
    })
}

/// Converts a group to an erasure code with a shard in a nearly full pool, whose host reserve is far above the watermarks.
///
/// # Errors
/// Returns the first checker failure.
pub fn encoding_in_a_large_pool(seed: u64) -> Result<Report, Failure> {
    run("encoding_waits_at", seed, 3, 600, async |script| {
        let filler = script.filler(24 * MIB).await;
        let free_permille = async || {
            let pool = small_pool(script).await;
            pool.free_bytes * 1000 / pool.total_bytes
        };
        let mut size_bytes = 64 * MIB;
        let ballast = NewVolume {
            backing: Backing::Log { thick: true },
            size_bytes: Some(size_bytes),
            replicas: Some(1),
            failure_domain: Some(FailureDomain::Device),
            ..new_volume(script, "ballast")
        };
        let volume = ballast.name.clone();
        let created = small_node(script).call(async move |control| {
            control
                .submit_on(Action::CreateVolume(ballast), Some(control.state().local_node()))
                .await
                .map(drop)
        });
        created.await.expect("the node stays up").expect("the ballast fits");
        while free_permille().await > 115 {
            size_bytes += MIB;
            script
                .submit(Action::ResizeVolume { volume: volume.clone(), size_bytes, allow_shrink: false })
                .await;
        }
        set_policy(script, None, ErasureCode::parse("3+1").ok()).await;
        script.bed.sleep(2 * SETTLING_TIME).await;
        let permille = free_permille().await;
        script
            .ensure("space", (88..=100).contains(&permille), format!("encoding has left {permille} permille"))
            .await;
        script.submit(Action::DeleteVolume { volume }).await;
        let is_encoded = || script.group().usage.shard_bytes > 6 * MIB;
        script.bed.in_time("encoding", script.bed.wait_until(is_encoded)).await;
        filler.verify().await;
    })
}

/// Restarts a node without one of its disks, so that its thick group stays closed. Another group must not get the space of
/// that group. The reservation has grown just before the crash.
///
/// # Errors
/// Returns the first checker failure.
pub fn reservation_of_a_closed_group(seed: u64) -> Result<Report, Failure> {
    run("reservation_survives", seed, 2, 400, async |script| {
        let (bed, node) = (&script.bed, small_node(script));
        set_policy(script, Some(3), None).await;
        bed.await_health().await;
        let disk = bed.control.disk("second", node.plan.disk);
        node.bays.plug("/dev/second", disk);
        let thick = |name: &str, size_bytes| NewVolume {
            backing: Backing::Log { thick: true },
            size_bytes: Some(size_bytes),
            ..new_volume(script, name)
        };
        let closed = NewVolume {
            replicas: Some(1),
            failure_domain: Some(FailureDomain::Device),
            ..thick("closed", MIB)
        };
        let volume = closed.name.clone();
        let grow = Action::ResizeVolume { volume: volume.clone(), size_bytes: 48 * MIB, allow_shrink: false };
        let created = node.call(async move |control| {
            control.add_device("/dev/second".into(), None, false).await?;
            control.submit_on(Action::CreateVolume(closed), Some(control.state().local_node())).await?;
            control.submit(grow).await.map(drop)
        });
        created.await.expect("the node stays up").expect("the volume fits");

        node.crash(Crash::Power);
        let path = node.bays.unplug(&bed.control, disk);
        node.start();
        bed.in_time("the restart", bed.wait_until(|| node.is_ready())).await;
        // The owner of the other group reconnects.
        bed.sleep(SETTLING_TIME).await;
        let rival = || Action::CreateVolume(thick("g/rival", 48 * MIB));
        let refused = bed.submit(rival()).await.map(|result| result.map_err(|error| error.kind));
        script.ensure("space", refused == Some(Err(ApiErrorKind::NoSpace)), format!("{refused:?}")).await;

        node.bays.plug(&path, disk);
        bed.await_health().await;
        script.submit(Action::DeleteVolume { volume }).await;
        script.submit(rival()).await;
    })
}

/// Restarts a node while the reservation of a group on it is being released. The node must not keep that reservation.
///
/// # Errors
/// Returns the first checker failure.
pub fn release_during_a_restart(seed: u64) -> Result<Report, Failure> {
    run("reservation_ends", seed, 2, 400, async |script| {
        let (bed, node) = (&script.bed, small_node(script));
        set_policy(script, Some(3), None).await;
        bed.await_health().await;
        let new = NewVolume { backing: Backing::Log { thick: true }, ..new_volume(script, "g/thick") };
        let (before, volume) = (small_pool(script).await, new.name.clone());
        script.submit(Action::CreateVolume(new)).await;
        script.submit(Action::DeleteVolume { volume }).await;
        // The owner records the release only at the end of its interval, so the node restarts with the old record.
        let released = async {
            while small_pool(script).await.free_bytes + 8 * MIB < before.free_bytes {
                bed.sleep(Duration::from_millis(20)).await;
            }
        };
        bed.in_time("the release", released).await;
        bed.sleep_below(Duration::from_millis(500)).await;
        node.crash(Crash::Process);
        node.start();
        bed.await_health().await;
        bed.sleep(SETTLING_TIME).await;
        let pool = small_pool(script).await;
        script.ensure("space", pool.free_bytes + 8 * MIB > before.free_bytes, format!("{pool:?}")).await;
    })
}
