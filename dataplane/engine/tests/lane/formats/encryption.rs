//! What an encrypted lane leaves on its disks, and what happens with the wrong key. A share of the seeds of the random
//! tests is encrypted too; see [`World::encrypt_some_seeds`].

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::debug::{ControlState, check_with};
use ashlar_engine::encryption::{LaneCipher, XtsKey};
use ashlar_engine::ids::{LaneId, LaneKey, SegmentId};
use ashlar_engine::lane::{Compression, Lane, LaneError};
use ashlar_engine::lane_set::{LanePlacement, LaneSet, UnwrittenLane};
use ashlar_engine::log::LocalCoordinator;
use ashlar_engine::stripe::Code;
use ashlar_env::Buf;
use ashlar_env::disk::{Disk, Durability};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim};

use crate::harness::helpers::{filled, id, pool, read, run_on_driver_node, write};
use crate::harness::world::{LANE, World, tiny};
use crate::seeds::reproducible;

fn key(byte: u8) -> XtsKey {
    XtsKey::derive(&[byte; 32])
}

/// Creates a lane that has no sealed segment, like the remains of an interrupted creation, but has data.
async fn create_and_crash(world: &World) {
    let lane = world.create(&world.format().await).await;
    assert_eq!(lane.create_volume(id(1), 1 << 20).await, Ok(1));
    write(&lane, 1, 0, 16 << 10, 0x5A).await;
    world.restart(Crash::Power);
}

#[test]
fn the_ciphertext_matches_the_example_in_the_document() {
    let cipher = LaneCipher::on_heap(LaneId { key: LaneKey(0x0123_4567_89AB_CDEF), index: 0 }, &key(1));
    let mut block = [0; 16];
    cipher.encrypt(SegmentId(7), 8704, &mut block);
    let text = block.map(|byte| format!("{byte:02X}")).join(" ");
    assert!(include_str!("../../../../../FORMATS.md").contains(&format!("`{text}`")), "{text}");
}

#[test]
fn no_data_or_metadata_is_stored_in_the_clear() {
    const MARKERS: [&[u8]; 5] = [b"a secret", b"\x89ALR\r\n\x1A\n", b"ASHLbat\n", b"ASHLarr\n", b"ASHLchk\n"];
    for is_encrypted in [false, true] {
        let sim = reproducible(Sim::new(7, Profile::fault_free()));
        let control = sim.control();
        let mut world = World::with_disks(&control, tiny(2), &[DiskGeometry::of_bytes(65 << 16); 3]);
        world.codes = vec![Code::new(2, 1).unwrap()];
        world.code.set(Some(world.codes[0]));
        world.replicas = 2;
        world.config.free_share_min = 256;
        world.key = is_encrypted.then(|| key(1));
        control.goal_on(control.node("driver", 1), 0, move |_| async move {
            let lane = world.create(&world.format().await).await;
            assert_eq!(lane.create_volume(id(1), 2 << 20).await, Ok(1));
            let mut data = pool().try_alloc(16 << 10).unwrap();
            data.copy_from_slice(&MARKERS[0].repeat(2 << 10));
            let data: Buf = data.freeze();
            // Large writes bypass the log's buffers. The small ones leave garbage for compaction.
            let small = (0..512).filter(|block| block % 4 > 0).map(|block| (block, 1));
            for (block, count) in (0..512).step_by(4).map(|block| (block, 4)).chain(small) {
                lane.disk(1, 512)
                    .write(block * 4096, data.slice(0, count * 4096), Durability::Fua)
                    .await
                    .unwrap();
            }
            lane.optimize().await.unwrap();
            // Sealing a segment of relocated blocks writes its index.
            lane.roll().await.unwrap();
            assert!(lane.replication_status().shards.stripes > 0);
            world.restart(Crash::Power);
            world.replace(0);
            let lane = world.open().await.unwrap().0;
            let assert_intact = async || {
                for start in (0..2 << 20).step_by(data.len()) {
                    assert!(read(&lane, 1, start, data.len()).await == MARKERS[0].repeat(2 << 10));
                }
            };
            assert_intact().await;
            lane.rebuild(|_, _| {}).await.unwrap();
            assert_intact().await;

            let images = world.disks.iter().map(|disk| world.control.image(*disk));
            let bytes =
                images.map(|image| image.read(0, image.size_bytes as usize)).collect::<Vec<_>>().concat();
            let found = MARKERS.map(|marker| bytes.chunks(8).any(|word| word == marker));
            assert_eq!(found, [!is_encrypted; 5]);
        });
        sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn a_lane_is_neither_opened_nor_replaced_with_another_key() {
    for (right, wrong) in [(Some(1), Some(2)), (Some(1), None), (None, Some(2))] {
        run_on_driver_node(async move |mut world| {
            world.key = right.map(key);
            create_and_crash(&world).await;
            world.key = wrong.map(key);
            let pool = world.open_pool().await;
            let (image, chunks) = (world.control.image(world.disks[0]), pool.list(None));
            assert!(matches!(world.open_on(&pool).await, Err(LaneError::Key(_))));

            // A control state from a backup may say that the lane was never written.
            let lanes = LaneSet::new(world.env(), uuid::Uuid::nil(), world.config);
            lanes.declare(LANE.key, LanePlacement::in_one_pool(1, world.coordinator()));
            lanes.add(pool.stores().remove(0)).await.unwrap();
            let spec =
                UnwrittenLane { replicas: 1, compression: Compression::None, volumes: BTreeMap::new() };
            assert!(matches!(lanes.open_unwritten(LANE.key, spec).await, Err(LaneError::Key(_))));
            // A takeover raises the fence before it reads anything. The fences are in front of the slots.
            let (start, len) = (32 << 10, image.size_bytes as usize - (32 << 10));
            assert!(world.control.image(world.disks[0]).read(start, len) == image.read(start, len));

            let coordinator = Rc::new(LocalCoordinator::default());
            let take_over = async |byte: Option<u8>| {
                world.restart(Crash::Power);
                coordinator.set_keys(byte.map(|byte| (LANE.key, key(byte))).into_iter().collect());
                let (stores, coordinator) =
                    (world.stores().await, Rc::<LocalCoordinator>::clone(&coordinator));
                assert_eq!(stores[0].list(None), chunks);
                Lane::open_or_create(world.env(), stores, LANE, coordinator, world.config).await
            };
            assert!(matches!(take_over(wrong).await, Err(LaneError::Key(_))));
            let lane = take_over(right).await.unwrap();
            assert!(read(&lane, 1, 0, 16 << 10).await == filled(16 << 10, 0x5A)[..]);
        });
    }
}

#[test]
fn the_offline_check_needs_the_key_and_reports_no_corruption_without_it() {
    run_on_driver_node(async |mut world| {
        world.key = Some(key(1));
        create_and_crash(&world).await;
        // Recovery seals the log's segment, which must then be valid throughout.
        drop(world.open().await.unwrap());
        world.restart(Crash::Power);
        let check = async |keys| {
            let disks = vec![("disk".to_owned(), world.disk(0))];
            check_with(&world.env(), disks, ControlState { keys, ..ControlState::default() }).await
        };
        let report = check(BTreeMap::new()).await;
        assert!(!report.is_healthy() && report.corruptions.is_empty(), "{report:?}");
        assert_eq!(report.locked, BTreeSet::from([LANE.key]));
        let report = check(BTreeMap::from([(LANE.key, key(1))])).await;
        assert!(report.is_healthy() && report.lanes[0].blocks == 4, "{report:?}");
    });
}
