//! Markers and takeovers on a completely full pool of the smallest size, which has 1 slot for the log.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::{Chunks, Reserve};
use ashlar_engine::ids::{ChunkId, Epoch, LaneId, LaneKey, SegmentId, SegmentKind, SegmentSecret};
use ashlar_engine::log::{Coordinator, LocalCoordinator, Planted};
use ashlar_env::Clock;
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::join::join;
use ashlar_env::units::ByteRange;
use ashlar_sim::{Crash, DiskGeometry};

use crate::harness::helpers::{filled, id, read, run_on_driver_node, write};
use crate::harness::world::{LANE, SimLane, Store, World, take_all_slots, take_slots};

const PIECE_BYTES: usize = 16 << 10;

const OTHER: LaneId = LaneId { key: LaneKey(0x70), index: 0 };

async fn sleep(world: &World, time: Duration) {
    let env = world.env();
    env.sleep_until(env.now().plus(time)).await;
}

/// Creates `lanes` with one volume each, and writes to them in turn until none finds space or has a preallocated segment.
async fn fill(world: &World, stores: &[Store], lanes: &[LaneId]) -> Vec<SimLane> {
    let mut open = Vec::new();
    for lane in lanes {
        let lane = world.create_lane(stores, *lane).await;
        lane.create_volume(id(1), 1 << 30).await.unwrap();
        open.push(lane);
    }
    for start in (0..).step_by(PIECE_BYTES) {
        let mut failures = 0;
        for lane in &open {
            let written = lane.disk(1, 4096).write(start, filled(PIECE_BYTES, 1), Durability::Fua).await;
            failures += usize::from(written == Err(DiskError::NoSpace));
        }
        if failures == open.len() {
            break;
        }
    }
    open
}

/// Returns true if `lanes` take writes again after the deletion of their volumes.
async fn writes_resume(world: &World, lanes: &[SimLane]) -> bool {
    let resumes = async |lane: &SimLane| {
        for _ in 0..60 {
            // Each step fails if an earlier attempt has completed it.
            let _ = lane.delete_volume(1).await;
            let _ = lane.create_volume(id(2), 1 << 30).await;
            let mut pieces = 0;
            // This exceeds a segment.
            while pieces < 10
                && let Some(disk) = lane.number_of(id(2)).map(|volume| lane.disk(volume, 4096))
                && disk.write(0, filled(PIECE_BYTES, 2), Durability::Fua).await.is_ok()
            {
                pieces += 1;
            }
            if pieces == 10 {
                return true;
            }
            sleep(world, Duration::from_secs(1)).await;
        }
        false
    };
    !join(lanes.iter().map(resumes)).await.contains(&false)
}

/// Returns true if `lane` takes writes again after an unmap of its volume. Unlike a deletion, an unmap cannot use the slots that
/// are kept for freeing lanes.
async fn writes_resume_after_unmap(world: &World, lane: &SimLane) -> bool {
    let disk = lane.disk(1, 4096);
    for _ in 0..60 {
        if disk.discard(ByteRange { start: 0, len: 1 << 30 }).await.is_ok() {
            // This exceeds a segment.
            let writes = (0..10).map(|_| disk.write(0, filled(PIECE_BYTES, 2), Durability::Fua));
            if join(writes).await.iter().all(Result::is_ok) {
                return true;
            }
        }
        sleep(world, Duration::from_secs(1)).await;
    }
    false
}

/// Writes checkpoints while the log has no room and only they get slots, until one has deleted its predecessor. Returns true if
/// the lane is then recovered without the control state.
async fn lose_control_state_after_checkpoints(mut world: World) -> bool {
    world.config.log.segment_bytes_max = 8 << 10;
    let stores = world.format().await;
    let lane = world.create(&stores).await;
    let volume = lane.create_volume(id(1), 1 << 30).await.unwrap();
    write(&lane, volume, 0, 4096, 1).await;
    let first = world.commits.record(LANE).unwrap().root.unwrap().segment;
    let mut rounds = 0..1000;
    while stores[0].list(Some(LANE.key)).iter().any(|stat| stat.id.segment == first) {
        rounds.next().expect("checkpoints are committed");
        take_slots(&stores[0], OTHER, SegmentKind::Relocated, Reserve::Gc).await;
        lane.reclaim_space().await.unwrap();
    }

    world.restart(Crash::Power);
    world.commits = LocalCoordinator::default();
    let Ok((lane, _)) = world.open().await else { return false };
    read(&lane, volume, 0, 4096).await == filled(4096, 1)[..]
}

#[test]
fn recovery_from_the_disks_finds_the_last_checkpoint_of_a_full_pool() {
    run_on_driver_node(|world| async move { assert!(lose_control_state_after_checkpoints(world).await) });
}

#[test]
fn lane_without_garbage_serves_reads_until_other_checkpoints_have_freed_slots() {
    run_on_driver_node(|world| async move {
        let stores = world.format().await;
        fill(&world, &stores, &[LANE]).await;
        let taken = take_all_slots(&stores[0]).await;
        world.restart(Crash::Power);
        let stores = world.stores().await;
        let lane = world.open_lane(&stores, LANE).await.unwrap();
        assert_eq!(read(&lane, 1, 0, 4096).await, filled(4096, 1)[..]);
        for id in taken {
            stores[0].delete(id, Epoch(1)).await.unwrap();
        }
        assert!(writes_resume(&world, &[lane]).await);
    });
}

/// Crashes a full lane in each first checkpoint, more often than the reserve has slots. Returns true if the log has not grown
/// with each crash, and if writes resume.
async fn crash_during_checkpoints(world: World) -> bool {
    let log_chunks =
        |store: &Store| store.list(None).iter().filter(|it| it.id.kind == SegmentKind::Log).count();
    let stores = world.format().await;
    fill(&world, &stores, &[LANE]).await;
    // The run of the last owner, and the run that it has yet to delete.
    let log_chunks_max = log_chunks(&stores[0]) + 2;
    for _ in 0..20 {
        world.restart(Crash::Power);
        let pool = world.open_pool().await;
        let (lane, _) = world.open_on(&pool).await.unwrap();
        let (epoch, has_ended) = (lane.epoch(), Rc::new(Cell::new(false)));
        let ends = Rc::clone(&has_ended);
        world.control.spawn_on(world.node, 0, move |_| async move {
            let _ = lane.reclaim_space().await;
            ends.set(true);
        });
        let has_record_segment = || {
            pool.list(None).iter().any(|stat| stat.id.kind == SegmentKind::Checkpoint && stat.epoch == epoch)
        };
        while !has_record_segment() && !has_ended.get() {
            sleep(&world, Duration::from_micros(20)).await;
        }
    }
    world.restart(Crash::Power);
    let stores = world.stores().await;
    log_chunks(&stores[0]) <= log_chunks_max
        && writes_resume_after_unmap(&world, &world.open_lane(&stores, LANE).await.unwrap()).await
}

#[test]
fn writes_resume_after_any_number_of_crashes_on_a_full_pool() {
    run_on_driver_node(|world| async move { assert!(crash_during_checkpoints(world).await) });
}

/// Lets each owner of a full lane log an unmap and crash, more often than the reserve has slots. Returns true if writes resume.
async fn crash_after_each_unmap(world: World) -> bool {
    fill(&world, &world.format().await, &[LANE]).await;
    for nth in 0..30 {
        world.restart(Crash::Power);
        let (lane, _) = world.open().await.unwrap();
        let disk = lane.disk(1, 4096);
        // The second unmap proves that the first was acknowledged, so that the next takeover cannot drop the run.
        for block in [2 * nth, 2 * nth + 1] {
            let _ = disk.discard(ByteRange { start: block * 4 * PIECE_BYTES as u64, len: 4096 }).await;
        }
    }
    world.restart(Crash::Power);
    writes_resume_after_unmap(&world, &world.open().await.unwrap().0).await
}

#[test]
fn writes_resume_after_any_number_of_owners_that_log_an_unmap_on_a_full_pool() {
    run_on_driver_node(|world| async move { assert!(crash_after_each_unmap(world).await) });
}

/// A lane crashes in a checkpoint that has taken all it can, while another lane has the last slot. Returns true if writes resume.
async fn crash_while_the_last_slot_is_taken(world: World) -> bool {
    let stores = world.format().await;
    fill(&world, &stores, &[LANE]).await;
    take_slots(&stores[0], LANE, SegmentKind::Checkpoint, Reserve::FreeingGc).await;
    let id = ChunkId::original(OTHER, SegmentId(1), SegmentKind::Log, 0);
    sleep(&world, Duration::from_secs(6)).await;
    stores[0].create_reserved(id, Epoch(1), SegmentSecret::NONE, Reserve::Log).await.unwrap();
    world.restart(Crash::Power);
    writes_resume(&world, &[world.open().await.unwrap().0]).await
}

#[test]
fn lane_that_finds_no_slot_frees_one_of_its_own() {
    run_on_driver_node(|world| async move { assert!(crash_while_the_last_slot_is_taken(world).await) });
}

/// A lane crashes in a checkpoint that has taken all it can. One of the three devices then stays missing, so the lane may delete
/// those chunks only after its switch. Another lane opens first. Returns true if writes resume.
async fn open_a_lane_with_garbage_last(template: World) -> bool {
    let mut world =
        World::with_disks(&template.control, template.config, &[DiskGeometry::of_bytes(8 << 20); 3]);
    (world.slot_bytes, world.replicas) = (template.slot_bytes, 2);
    let stores = world.format().await;
    fill(&world, &stores, &[LANE, OTHER]).await;
    take_slots(&stores[0], LANE, SegmentKind::Checkpoint, Reserve::FreeingGc).await;
    world.restart(Crash::Power);
    world.absent.borrow_mut().insert(2);
    let stores = world.stores().await;
    let other = world.open_lane(&stores, OTHER).await.unwrap();
    sleep(&world, Duration::from_secs(10)).await;
    writes_resume(&world, &[other, world.open_lane(&stores, LANE).await.unwrap()]).await
}

#[test]
fn the_last_slots_are_left_to_the_lane_that_has_garbage() {
    run_on_driver_node(|world| async move { assert!(open_a_lane_with_garbage_last(world).await) });
}

#[test]
fn many_lanes_resume_after_simultaneous_takeovers_on_a_full_pool() {
    run_on_driver_node(|world| async move {
        let ids: Vec<_> = (0..10).map(|at| LaneId { key: LaneKey(OTHER.key.0 + at), index: 0 }).collect();
        let mut lanes = fill(&world, &world.format().await, &ids).await;
        for pause_ms in [0, 1, 3, 10, 30, 100, 6000, 0, 0] {
            sleep(&world, Duration::from_millis(pause_ms)).await;
            world.restart(Crash::Power);
            let stores = world.stores().await;
            lanes = join(ids.iter().map(async |id| world.open_lane(&stores, *id).await.unwrap())).await;
        }
        assert!(writes_resume(&world, &lanes).await);
    });
}

/// An open stream keeps its slot while the lane is idle, and the other lanes of the pool need the reserve too.
#[test]
fn compaction_of_old_and_new_data_opens_only_one_stream_in_the_reserve() {
    run_on_driver_node(|mut world| async move {
        (world.config.free_share_min, world.config.slots_per_stream) = (0, 8);
        let stores = world.format().await;
        let lane = fill(&world, &stores, &[LANE]).await.remove(0);
        let (disk, len) = (lane.disk(1, 4096), 3 * PIECE_BYTES as u64);
        for start in [0, lane.report().volumes[0].mapped_bytes - 8 * len] {
            disk.discard(ByteRange { start, len }).await.unwrap();
        }
        lane.reclaim_space().await.unwrap();
        let targets = stores[0].list(None).into_iter().filter(|it| it.id.kind == SegmentKind::Relocated);
        assert_eq!(targets.filter(|it| it.sealed.is_none()).count(), 1);
    });
}

/// Asserts that `scenario`, which returns true without a bug, returns false with the `planted` one.
fn assert_detected(planted: Planted, scenario: impl AsyncFnOnce(World) -> bool + 'static) {
    run_on_driver_node(|mut world| async move {
        world.config.log.planted = planted;
        assert!(!scenario(world).await, "not detected: {planted:?}");
    });
}

#[test]
fn root_without_its_marker_is_detected() {
    let none = Planted::default();
    for planted in
        [Planted { commit_before_marker: true, ..none }, Planted { checkpoint_without_marker: true, ..none }]
    {
        assert_detected(planted, lose_control_state_after_checkpoints);
    }
}

#[test]
fn keeping_empty_runs_is_detected() {
    assert_detected(Planted { keep_empty_runs: true, ..Planted::default() }, crash_during_checkpoints);
}

#[test]
fn takeover_that_frees_no_slot_is_detected() {
    let planted = Planted { no_sweep_before_switch: true, ..Planted::default() };
    assert_detected(planted, crash_while_the_last_slot_is_taken);
}

#[test]
fn taking_the_last_slots_without_garbage_is_detected() {
    assert_detected(
        Planted { any_switch_takes_last_slots: true, ..Planted::default() },
        open_a_lane_with_garbage_last,
    );
}
