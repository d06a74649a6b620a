//! A lane whose coordinator has forgotten its epochs or its lane record, as after the restore of an old control state.

use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::{Chunks, StoreError};
use ashlar_engine::ids::Epoch;
use ashlar_engine::lane::{Lane, LaneError};
use ashlar_engine::log::{Coordinator, LocalCoordinator};
use ashlar_env::Clock;
use ashlar_sim::Crash;
use futures_lite::future::zip;

use crate::harness::helpers::{id, read, run_on_driver_node, write};
use crate::harness::world::{LANE, World};

/// Creates a lane with one volume, whose creation is the only operation in the log, and restarts the node.
async fn create_volume(world: &World) {
    let lane = world.create(&world.format().await).await;
    lane.create_volume(id(1), 1 << 20).await.unwrap();
    drop(lane);
    world.restart(Crash::Power);
}

async fn fence(world: &World, epoch: u64) {
    world.open_pool().await.stores()[0].fence(LANE.key, Epoch(epoch)).await.unwrap();
    world.restart(Crash::Power);
}

#[test]
fn a_lane_with_a_single_operation_is_not_created_again() {
    run_on_driver_node(|world| async move {
        create_volume(&world).await;
        let forgetful = || Rc::new(LocalCoordinator::default());
        let created =
            Lane::create_with(world.env(), world.stores().await, LANE, forgetful(), world.config).await;
        assert!(matches!(created.err(), Some(LaneError::InUse(_))));
        world.restart(Crash::Power);
        let opened =
            Lane::open_or_create(world.env(), world.stores().await, LANE, forgetful(), world.config).await;
        let lane = opened.unwrap();
        write(&lane, 1, 0, 512, 7).await;
        assert_eq!(read(&lane, 1, 0, 512).await, [7; 512]);
    });
}

#[test]
fn a_committed_lane_is_not_created_again_on_empty_stores() {
    run_on_driver_node(|world| async move {
        create_volume(&world).await;
        world.replace(0);
        let (stores, committed) = (world.format().await, world.commits.record(LANE));
        let created =
            Lane::create_with(world.env(), stores.clone(), LANE, world.coordinator(), world.config).await;
        assert!(matches!(created.err(), Some(LaneError::InUse(_))));
        let opened = Lane::open_or_create(world.env(), stores, LANE, world.coordinator(), world.config).await;
        assert!(opened.is_err());
        assert_eq!(world.commits.record(LANE), committed);
    });
}

#[test]
fn a_takeover_exceeds_a_forgotten_fence_unless_the_fence_is_out_of_range() {
    run_on_driver_node(|world| async move {
        create_volume(&world).await;
        fence(&world, 50).await;
        drop(world.open().await.unwrap());
        assert_eq!(world.commits.newest_epoch(LANE), Some(Epoch(51)));

        world.restart(Crash::Power);
        fence(&world, 1 << 31).await;
        let refused = world.open().await.err();
        assert!(matches!(&refused, Some(LaneError::Corrupt(why)) if why.contains("epoch")), "{refused:?}");
        assert_eq!(
            world.commits.newest_epoch(LANE),
            Some(Epoch(52)),
            "the coordinator has adopted that fence"
        );
    });
}

/// Node A gets epoch 2 and stalls. Node B gets epoch 50 and fences the store. A must not depose B with epoch 51.
#[test]
fn a_takeover_does_not_exceed_the_fence_of_a_successor() {
    run_on_driver_node(|world| async move {
        create_volume(&world).await;
        fence(&world, 50).await;
        let succeed = async {
            // The coordinator's answer with epoch 2 is still on its way when this loop ends.
            while world.commits.newest_epoch(LANE) != Some(Epoch(2)) {
                world.env().sleep_until(world.env().now().plus(Duration::from_micros(1))).await;
            }
            world.commits.advance_epoch(LANE, Epoch(50));
        };
        let (opened, ()) = zip(world.open(), succeed).await;
        assert_eq!(opened.err(), Some(StoreError::Fenced { fence: 50 }.into()));
        assert_eq!(world.commits.newest_epoch(LANE), Some(Epoch(50)));
    });
}

#[test]
fn no_older_copy_of_the_lane_record_hides_a_write_on_a_single_node() {
    // After each write, the lane takes a checkpoint, or compacts its log, or restarts.
    for steps in (0..27_u8).map(|number| [number % 3, number / 3 % 3, number / 9]) {
        run_on_driver_node(|world| async move {
            create_volume(&world).await;
            let (mut lane, _) = world.open().await.unwrap();
            let old_copy = world.commits.records();
            for (number, step) in (1..).zip(steps) {
                write(&lane, 1, u64::from(number) * 4096, 512, number).await;
                match step {
                    0 => lane.prepare_close().await,
                    1 => lane.optimize().await.unwrap(),
                    _ => {
                        drop(lane);
                        world.restart(Crash::Power);
                        (lane, _) = world.open().await.unwrap();
                    }
                }
            }
            write(&lane, 1, 4 * 4096, 512, 4).await;
            drop(lane);
            world.restart(Crash::Power);

            let restored = Rc::new(LocalCoordinator::with_records(old_copy));
            let opened =
                Lane::open_with(world.env(), world.stores().await, LANE, restored, world.config).await;
            let (lane, _) = opened.unwrap();
            for number in 1..=4 {
                assert_eq!(read(&lane, 1, u64::from(number) * 4096, 512).await, [number; 512], "{steps:?}");
            }
        });
    }
}
