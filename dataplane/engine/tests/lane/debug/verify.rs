//! Online verification of a lane reports corruption, without false positives.

use std::cell::RefCell;
use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_engine::ids::SnapshotNumber;
use ashlar_engine::lane::{Corruption, LaneConfig, VerifyReport};
use ashlar_engine::lane_set::LaneSet;
use ashlar_engine::store::ChunkStore;
use ashlar_env::Clock;
use ashlar_env::disk::{Disk, Durability};
use ashlar_sim::SimEnv;

use super::{CLUSTER, KEY, SLOT_BYTES, World, run, volume};
use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::declare;

/// An effectively unlimited rate, in bytes per second.
const FAST: u64 = 1 << 40;

async fn open(world: &World) -> LaneSet<SimEnv, TestDisk> {
    let lane_set = LaneSet::new(world.env.clone(), CLUSTER, LaneConfig::default());
    declare(&lane_set, KEY);
    lane_set.add(ChunkStore::open(world.env.clone(), world.open()).await.unwrap()).await.unwrap();
    lane_set.open(KEY).await.unwrap();
    lane_set
}

async fn verified(lane_set: &LaneSet<SimEnv, TestDisk>) -> VerifyReport {
    let report = RefCell::default();
    lane_set.lane(KEY).unwrap().verify(FAST, &report).await.unwrap();
    report.into_inner()
}

fn only_corruption(report: &VerifyReport) -> &Corruption {
    let [corruption] = &report.corruptions[..] else { panic!("{report:?}") };
    assert!(!report.is_valid());
    corruption
}

#[test]
fn healthy_lane_passes_and_its_counts_are_verified() {
    run(|world| async move {
        world.fill(true).await;
        let lane_set = open(&world).await;
        let report = verified(&lane_set).await;
        assert!(report.is_valid() && report.corruptions.is_empty(), "{report:?}");
        // 40 blocks in the snapshot, and 40 written after it.
        assert_eq!(report.blocks, 80);
        assert!(report.pages > 0 && report.counted > 2 && report.bytes > 80 * 4096, "{report:?}");
        lane_set.close().await;
    });
}

#[test]
fn count_mismatch_is_reported() {
    run(|world| async move {
        world.fill(true).await;
        let lane_set = open(&world).await;
        let report = verified(&lane_set).await;
        assert!(report.is_valid() && report.counted > 0, "{report:?}");
        let lane = lane_set.lane(KEY).unwrap();
        let segment = lane.miscount(3).expect("a segment is complete");
        let report = verified(&lane_set).await;
        let [(named, counted, met)] = report.miscounted[..] else { panic!("{report:?}") };
        assert_eq!((named, counted - met), (segment, 3), "{report:?}");
        lane.abandon().await;
    });
}

#[test]
fn corrupt_blocks_are_reported_with_owner_and_location() {
    run(|world| async move {
        world.fill(true).await;
        let lane_set = open(&world).await;
        let lane = lane_set.lane(KEY).unwrap();
        // Blocks referenced by only the volume, by only the snapshot, and by both.
        for (with, block, snapshot, in_volume) in
            [(130, 30, None, true), (25, 25, Some(1), false), (5, 5, Some(1), true)]
        {
            let at = world.find(with);
            world.flip(at + 700).await;
            let report = verified(&lane_set).await;
            let found = only_corruption(&report);
            assert_eq!((found.volume, found.blocks.clone()), (Some(volume()), block..=block), "{found:?}");
            assert_eq!(
                (found.snapshot, found.in_volume),
                (snapshot.map(SnapshotNumber), in_volume),
                "{found:?}"
            );
            let place = found.location.expect("the block has a location");
            assert_eq!(world.data_start(place.segment.0).await + u64::from(place.byte), at, "{found:?}");
            let (device, slot) = place.slot.expect("it is on a device");
            assert_eq!(device, uuid::Uuid::from_u128(1));
            let slots = world.dump(ashlar_engine::debug::DumpTarget::Slots).await;
            let line = slots.lines().find(|line| line.contains(&format!("/0/{} ", place.segment.0))).unwrap();
            assert_eq!(line.split_whitespace().nth(1), Some(&*slot.to_string()), "{slots}");
            // The lane records the corruption, and clears the record once the block is valid again.
            assert_eq!(lane.report().scrub.corruptions.len(), 1);
            world.flip(at + 700).await;
            assert!(verified(&lane_set).await.is_valid());
            assert_eq!(lane.report().scrub.corruptions, vec![]);
        }
        lane_set.close().await;
    });
}

#[test]
fn blocks_of_a_segment_without_replicas_are_reported() {
    run(|world| async move {
        world.fill(true).await;
        let first = world.data_start(1).await - 8192;
        let slot = first + (world.find(100 + 35) - first) / u64::from(SLOT_BYTES) * u64::from(SLOT_BYTES);
        for header in [slot, slot + 4096] {
            world.flip(header + 40).await;
        }
        let lane_set = open(&world).await;
        let report = verified(&lane_set).await;
        let is_lost = |it: &Corruption| it.blocks == (35..=35) && it.in_volume && !it.repaired;
        assert!(!report.is_valid() && report.corruptions.iter().any(is_lost), "{report:?}");
        lane_set.lane(KEY).unwrap().abandon().await;
    });
}

#[test]
fn corrupt_page_is_reported_with_the_blocks_it_covers() {
    run(|world| async move {
        world.fill(true).await;
        let map = world.segment("map").await;
        let at = world.data_start(map).await + 64 + 8;
        let lane_set = open(&world).await;
        world.flip(at).await;
        let report = verified(&lane_set).await;
        let found = only_corruption(&report);
        assert!(found.is_page && found.blocks.contains(&30), "{found:?}");
        assert_eq!(found.location.map(|place| (place.segment.0, place.byte)), Some((map, 64)), "{found:?}");
        world.flip(at).await;
        assert!(verified(&lane_set).await.is_valid());
        lane_set.close().await;
    });
}

#[test]
fn unreadable_and_newly_written_blocks_are_verified() {
    run(|world| async move {
        world.fill(true).await;
        let lane_set = open(&world).await;
        let disk = lane_set.disk(KEY, volume(), 4096).unwrap();
        disk.write(70 * 4096, world.block(7), Durability::Fua).await.unwrap();
        let at = world.find(7);
        // Block 7 of the snapshot has the same contents and may come first on the device, so corrupt both.
        world.flip(at + 1).await;
        let other = world.find(7);
        world.flip(other + 1).await;
        world.control.break_sectors(world.disk, world.find(140) / 512 * 512, 512);
        let report = verified(&lane_set).await;
        let mut blocks: Vec<_> = report.corruptions.iter().map(|found| *found.blocks.start()).collect();
        blocks.sort_unstable();
        assert_eq!(blocks, [7, 40, 70], "{report:?}");
        lane_set.lane(KEY).unwrap().abandon().await;
    });
}

#[test]
fn verification_is_rate_limited_and_cancel_safe() {
    run(|world| async move {
        world.fill(true).await;
        let lane_set = open(&world).await;
        let lane = lane_set.lane(KEY).unwrap();
        let (env, report) = (world.env.clone(), RefCell::<VerifyReport>::default());
        let began = env.now();
        lane.verify(1 << 20, &report).await.unwrap();
        let least = Duration::from_nanos((report.borrow().bytes * 1_000_000_000) >> 20);
        assert!(env.now().since(began) + Duration::from_millis(1) >= least, "{:?}", report.borrow());
        for micros in (0..40).map(|n| n * 50) {
            let report = RefCell::default();
            let mut stop = pin!(env.sleep_until(env.now().plus(Duration::from_micros(micros))));
            let mut verify = pin!(lane.verify(FAST, &report));
            let either = |cx: &mut Context<'_>| match verify.as_mut().poll(cx) {
                Poll::Ready(ended) => Poll::Ready(ended),
                Poll::Pending => stop.as_mut().poll(cx).map(Ok),
            };
            std::future::poll_fn(either).await.unwrap();
        }
        assert!(verified(&lane_set).await.is_valid());
        lane_set.close().await;
    });
}
