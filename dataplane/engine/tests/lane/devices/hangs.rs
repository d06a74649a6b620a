//! A device hangs: its commands neither complete nor fail until the kernel times them out, minutes later. A
//! replicated lane must continue without the device in the meantime.

use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{ChunkId, SegmentId, SegmentKind, SegmentSecret};
use ashlar_env::{Clock, Rng, Spawn};
use ashlar_sim::{Crash, SimEnv};

use crate::harness::faulty_disk::DiskState;
use crate::harness::helpers::{filled, id, read, write};
use crate::harness::world::SimLane;
use crate::replication::device_loss::run;

/// Time until the kernel aborts the hung commands.
const HANG_DURATION: Duration = Duration::from_secs(600);

/// The maximum total time that a lane may wait before it detects a hung device.
const STALL_MAX: Duration = Duration::from_secs(60);

const BLOCKS: u64 = 1000;

fn hang(env: &SimEnv, disk_state: &Rc<DiskState>) {
    disk_state.hangs.set(true);
    let (timer, disk_state) = (env.sleep_until(env.now().plus(HANG_DURATION)), Rc::clone(disk_state));
    env.spawn(async move {
        timer.await;
        disk_state.hangs.set(false);
    });
}

/// A volume and the expected pattern of each block.
struct Volume {
    number: u32,
    patterns: Vec<u8>,
}

impl Volume {
    async fn create(lane: &SimLane) -> Self {
        let number = lane.create_volume(id(1), BLOCKS * 4096).await.unwrap();
        let mut volume = Self { number, patterns: vec![0; BLOCKS as usize] };
        for block in 0..BLOCKS {
            volume.write(lane, block, block as u8).await;
        }
        volume
    }

    async fn write(&mut self, lane: &SimLane, block: u64, with: u8) {
        write(lane, self.number, block * 4096, 4096, with).await;
        self.patterns[block as usize] = with;
    }

    async fn overwrite(&mut self, lane: &SimLane, env: &SimEnv, times: u64) {
        for time in 0..times {
            self.write(lane, env.random_below(BLOCKS), time as u8).await;
        }
    }

    async fn check(&self, lane: &SimLane) {
        for (block, with) in (0..).zip(&self.patterns) {
            let read = read(lane, self.number, block * 4096, 4096).await;
            assert_eq!(read, &filled(4096, *with)[..], "block {block}");
        }
    }
}

/// To free space, overwritten segments must be compacted and deleted repeatedly.
#[test]
fn space_is_reclaimed_while_a_device_hangs() {
    for (device, reactor) in [(0, 0), (1, 0), (1, 1)] {
        run(2, move |world, env| async move {
            let mut world = world.on(reactor);
            // Make compaction the first reader, so that the hang is not detected earlier.
            world.config.leaves_max = 1000;
            let lane = world.create(&world.format().await).await;
            let mut volume = Volume::create(&lane).await;
            hang(&env, &world.disk_states[device]);
            let started = env.now();
            volume.overwrite(&lane, &env, 3 * BLOCKS).await;
            let took = env.now().since(started);
            assert!(took < STALL_MAX, "{took:?}");
            volume.check(&lane).await;
        });
    }
}

/// A target of compaction that was open at a crash has no relocation index. Every replica says so, including the hung one.
#[test]
fn a_read_of_relocated_blocks_does_not_ask_a_hung_device_for_a_missing_index() {
    for device in [0, 1] {
        run(2, move |world, env| async move {
            let lane = world.create(&world.format().await).await;
            let mut volume = Volume::create(&lane).await;
            volume.overwrite(&lane, &env, BLOCKS / 2).await;
            lane.reclaim_space().await.unwrap();
            lane.close().await.unwrap();
            drop(lane);
            world.restart(Crash::Power);
            let (lane, _) = world.open().await.unwrap();
            let scanned = lane.activity().targets_loaded_from_batches;
            hang(&env, &world.disk_states[device]);
            let started = env.now();
            volume.check(&lane).await;
            let took = env.now().since(started);
            assert!(took < STALL_MAX, "{took:?}");
            assert!(lane.activity().targets_loaded_from_batches > scanned, "every target had an index");
        });
    }
}

/// The rebuild is deferred until the device responds, and does not block its caller.
#[test]
fn rebuild_returns_when_its_target_hangs() {
    run(2, |world, env| async move {
        let lane = world.create(&world.format().await).await;
        let mut volume = Volume::create(&lane).await;
        let disk_state = &world.disk_states[1];
        hang(&env, disk_state);
        volume.overwrite(&lane, &env, BLOCKS).await;
        disk_state.hangs.set(false);
        env.sleep_until(env.now().plus(Duration::from_secs(10))).await;
        let started = env.now();
        // Hang after the first replica has been rebuilt.
        let _ = lane.rebuild(|_, _| disk_state.hangs.set(true)).await;
        let took = env.now().since(started);
        assert!(took < STALL_MAX, "{took:?}");
        let short = lane.replication_status().degraded_segments;
        assert!(short > 0);
        disk_state.hangs.set(false);
        rebuild_periodically(&env, &lane).await;
        assert!(lane.replication_status().degraded_segments < short);
        volume.check(&lane).await;
    });
}

/// A create that completes after its timeout leaves an open chunk of no segment.
#[test]
fn roll_and_rebuild_delete_the_chunk_of_a_late_create() {
    for (reactor, rolls) in [(0, true), (1, true), (0, false)] {
        run(2, move |world, _| async move {
            let world = world.on(reactor);
            let stores = world.format().await;
            let lane = world.create(&stores).await;
            let volume = lane.create_volume(id(1), 4096).await.unwrap();
            write(&lane, volume, 0, 4096, 7).await;
            let used = stores[1].list(None)[0];
            let late = ChunkId { segment: SegmentId(1000), kind: SegmentKind::Map, ..used.id };
            assert!(stores[1].create(late, used.epoch, SegmentSecret::NONE).await.is_ok());
            if rolls {
                lane.roll().await.unwrap();
            } else {
                lane.rebuild(|_, _| {}).await.unwrap();
            }
            assert!(stores[1].stat(late).is_none());
            assert_eq!(lane.replication_status().degraded_segments, 0);
            assert_eq!(read(&lane, volume, 0, 4096).await, &filled(4096, 7)[..]);
        });
    }
}

/// Runs periodic rebuilds, as a node does.
async fn rebuild_periodically(env: &SimEnv, lane: &SimLane) {
    for _ in 0..10 {
        env.sleep_until(env.now().plus(Duration::from_secs(10))).await;
        let _ = lane.rebuild(|_, _| {}).await;
    }
}

/// The failed device's replicas are rebuilt from all other devices except the hung one.
#[test]
fn rebuild_proceeds_while_another_device_hangs() {
    run(4, |world, env| async move {
        let lane = world.create(&world.format().await).await;
        let mut volume = Volume::create(&lane).await;
        hang(&env, &world.disk_states[0]);
        // Let segments that were written with a single replica get a second one before their device fails.
        for _ in 0..3 {
            volume.overwrite(&lane, &env, BLOCKS / 4).await;
            env.sleep_until(env.now().plus(Duration::from_secs(10))).await;
            let _ = lane.rebuild(|_, _| {}).await;
        }
        world.disk_states[1].failing.set(true);
        volume.overwrite(&lane, &env, BLOCKS / 4).await;
        let started = env.now();
        let _ = lane.rebuild(|_, _| {}).await;
        let took = env.now().since(started);
        assert!(took < STALL_MAX, "{took:?}");
        assert!(lane.replication_status().repaired > 0);
        world.disk_states[0].hangs.set(false);
        rebuild_periodically(&env, &lane).await;
        assert_eq!(lane.replication_status().degraded_segments, 0);
        volume.check(&lane).await;
    });
}

#[test]
fn startup_skips_a_hung_device() {
    for device in [0, 1] {
        run(2, move |mut world, env| async move {
            let lane = world.create(&world.format().await).await;
            let volume = Volume::create(&lane).await;
            drop(lane);
            world.may_be_unreadable = true;
            world.restart(Crash::Power);
            hang(&env, &world.disk_states[device]);
            let started = env.now();
            let (lane, _) = world.open().await.unwrap();
            let took = env.now().since(started);
            assert!(took < STALL_MAX, "{took:?}");
            volume.check(&lane).await;
            drop(lane);
            // The next startup uses the device again.
            world.disk_states[device].hangs.set(false);
            world.restart(Crash::Power);
            let (lane, _) = world.open().await.unwrap();
            rebuild_periodically(&env, &lane).await;
            assert_eq!(lane.replication_status().degraded_segments, 0);
            volume.check(&lane).await;
        });
    }
}
