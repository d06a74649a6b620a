//! A device hangs: its commands neither complete nor fail until the kernel times them out, minutes later. A
//! replicated group must continue without the device in the meantime.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::{Clock, Rng, Spawn};
use ashlar_sim::{Crash, SimEnv};

use crate::harness::faulty_disk::Trouble;
use crate::harness::world::SimLane;
use crate::replication::device_loss::run;
use crate::volumes::semantics::{filled, id, read, write};

/// Time until the kernel aborts the hung commands.
const HANGS: Duration = Duration::from_secs(600);

/// The maximum total time that a group may wait before it detects a hung device.
const PATIENCE: Duration = Duration::from_secs(60);

const BLOCKS: u64 = 1000;

fn hang(env: &SimEnv, trouble: &Rc<Trouble>) {
    trouble.hangs.set(true);
    let (over, trouble) = (env.sleep_until(env.now().plus(HANGS)), Rc::clone(trouble));
    env.spawn(async move {
        over.await;
        trouble.hangs.set(false);
    });
}

/// A volume and the expected pattern of each block.
struct Volume {
    number: u32,
    holds: Vec<u8>,
}

impl Volume {
    async fn create(lane: &SimLane) -> Self {
        let number = lane.create_volume(id(1), BLOCKS * 4096).await.unwrap();
        let mut volume = Self { number, holds: vec![0; BLOCKS as usize] };
        for block in 0..BLOCKS {
            volume.write(lane, block, block as u8).await;
        }
        volume
    }

    async fn write(&mut self, lane: &SimLane, block: u64, with: u8) {
        write(lane, self.number, block * 4096, 4096, with).await;
        self.holds[block as usize] = with;
    }

    async fn overwrite(&mut self, lane: &SimLane, env: &SimEnv, times: u64) {
        for time in 0..times {
            self.write(lane, env.random_below(BLOCKS), time as u8).await;
        }
    }

    async fn check(&self, lane: &SimLane) {
        for (block, with) in (0..).zip(&self.holds) {
            let read = read(lane, self.number, block * 4096, 4096).await;
            assert_eq!(read, &filled(4096, *with)[..], "block {block}");
        }
    }
}

/// To free space, overwritten segments must be compacted and deleted repeatedly.
#[test]
fn writers_have_room_though_a_device_hangs() {
    for (device, reactor) in [(0, 0), (1, 0), (1, 1)] {
        run(2, move |world, env| async move {
            let mut world = world.on(reactor);
            // Make compaction the first reader, so that the hang is not detected earlier.
            world.config.leaves_max = 1000;
            let lane = world.create(&world.format().await).await;
            let mut volume = Volume::create(&lane).await;
            hang(&env, &world.troubles[device]);
            let begun = env.now();
            volume.overwrite(&lane, &env, 3 * BLOCKS).await;
            let took = env.now().since(begun);
            assert!(took < PATIENCE, "{took:?}");
            volume.check(&lane).await;
        });
    }
}

/// The rebuild is deferred until the device responds, and does not block its caller.
#[test]
fn to_make_copies_ends_though_the_device_begins_to_hang() {
    run(2, |world, env| async move {
        let lane = world.create(&world.format().await).await;
        let mut volume = Volume::create(&lane).await;
        let trouble = &world.troubles[1];
        hang(&env, trouble);
        volume.overwrite(&lane, &env, BLOCKS).await;
        trouble.hangs.set(false);
        env.sleep_until(env.now().plus(Duration::from_secs(10))).await;
        let begun = env.now();
        // Hang after the first replica has been rebuilt.
        let _ = lane.rebuild(|_, _| trouble.hangs.set(true)).await;
        let took = env.now().since(begun);
        assert!(took < PATIENCE, "{took:?}");
        let short = lane.replication_status().degraded_segments;
        assert!(short > 0);
        trouble.hangs.set(false);
        make_copies(&env, &lane).await;
        assert!(lane.replication_status().degraded_segments < short);
        volume.check(&lane).await;
    });
}

/// Runs periodic rebuilds, as a node does.
async fn make_copies(env: &SimEnv, lane: &SimLane) {
    for _ in 0..10 {
        env.sleep_until(env.now().plus(Duration::from_secs(10))).await;
        let _ = lane.rebuild(|_, _| {}).await;
    }
}

/// The failed device's replicas are rebuilt from all other devices except the hung one.
#[test]
fn copies_are_made_though_another_device_hangs() {
    run(4, |world, env| async move {
        let lane = world.create(&world.format().await).await;
        let mut volume = Volume::create(&lane).await;
        hang(&env, &world.troubles[0]);
        // Let segments that were written with a single replica get a second one before their device fails.
        for _ in 0..3 {
            volume.overwrite(&lane, &env, BLOCKS / 4).await;
            env.sleep_until(env.now().plus(Duration::from_secs(10))).await;
            let _ = lane.rebuild(|_, _| {}).await;
        }
        world.troubles[1].failing.set(true);
        volume.overwrite(&lane, &env, BLOCKS / 4).await;
        let begun = env.now();
        let _ = lane.rebuild(|_, _| {}).await;
        let took = env.now().since(begun);
        assert!(took < PATIENCE, "{took:?}");
        assert!(lane.replication_status().repaired > 0);
        world.troubles[0].hangs.set(false);
        make_copies(&env, &lane).await;
        assert_eq!(lane.replication_status().degraded_segments, 0);
        volume.check(&lane).await;
    });
}

#[test]
fn a_start_goes_on_without_a_device_that_hangs() {
    for device in [0, 1] {
        run(2, move |mut world, env| async move {
            let lane = world.create(&world.format().await).await;
            let volume = Volume::create(&lane).await;
            drop(lane);
            world.may_be_unreadable = true;
            world.restart(Crash::Power);
            hang(&env, &world.troubles[device]);
            let begun = env.now();
            let (lane, _) = world.open().await.unwrap();
            let took = env.now().since(begun);
            assert!(took < PATIENCE, "{took:?}");
            volume.check(&lane).await;
            drop(lane);
            // The next startup uses the device again.
            world.troubles[device].hangs.set(false);
            world.restart(Crash::Power);
            let (lane, _) = world.open().await.unwrap();
            make_copies(&env, &lane).await;
            assert_eq!(lane.replication_status().degraded_segments, 0);
            volume.check(&lane).await;
        });
    }
}
