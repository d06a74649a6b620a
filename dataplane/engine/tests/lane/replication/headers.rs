//! The header of a log record is destroyed in all replicas. The next record has a copy, so nothing is lost.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_engine::format::record::decode_header;
use ashlar_engine::ids::{SegmentId, SegmentKind};
use ashlar_engine::lane::LaneConfig;
use ashlar_engine::log::Coordinator;
use ashlar_env::disk::Durability;
use ashlar_env::join::join;
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Disk};
use ashlar_sim::{Crash, DiskId, SimEnv};

use super::device_loss::{rebuild_all, run};
use crate::harness::cold_start::slots;
use crate::harness::helpers::{filled, id, read, write};
use crate::harness::world::{LANE, SimLane, World};

/// The blocks that are written. As many follow that are only unmapped.
const BLOCKS: u64 = 20;

/// A header of the log.
#[derive(Default)]
struct Header {
    /// Its disk and its byte offset there, for each replica.
    places: Vec<(DiskId, u64)>,
    has_operations: bool,
    is_next: bool,
}

async fn reopen(world: &World) -> SimLane {
    world.restart(Crash::Power);
    world.open().await.unwrap().0
}

/// Writes a log with records of all kinds in three runs, and no checkpoint. Returns its headers in log order.
async fn write_log(world: &mut World, env: &SimEnv) -> Vec<Header> {
    let config = world.config;
    world.config =
        LaneConfig { checkpoint_bytes: 1 << 20, checkpoint_bytes_max: 4 << 20, free_share_min: 0, ..config };
    let idle = || env.sleep_until(env.now().plus(2 * config.log.idle_delay));
    let mut lane = world.create(&world.format().await).await;
    let root = world.commits.record(LANE).unwrap().root;
    assert_eq!(lane.create_volume(id(1), 2 * BLOCKS * 4096).await, Ok(1));
    for block in 0..BLOCKS {
        write(&lane, 1, block * 4096, 4096, block as u8).await;
        match block {
            // The run ends after this write, and the copy of its header is in the next run.
            1 => {
                idle().await;
                lane = reopen(world).await;
            }
            // This write is the tail.
            2 => lane = reopen(world).await,
            4 => idle().await,
            _ => {}
        }
    }
    // These share a record, whose header has several sectors.
    let disk = lane.disk(1, 4096);
    let unmap = |_| disk.discard(ByteRange { start: BLOCKS * 4096, len: 4096 });
    assert!(join((0..60).map(unmap)).await.iter().all(Result::is_ok));
    idle().await;
    world.restart(Crash::Power);
    assert_eq!(world.commits.record(LANE).unwrap().root, root, "the whole log must be replayed");

    let mut headers = BTreeMap::<(SegmentId, usize), Header>::new();
    for &disk in &world.disks {
        let image = world.control.image(disk);
        for slot in slots(&image).iter().filter(|slot| slot.label.id.kind == SegmentKind::Log) {
            let bytes = image.read(slot.start, world.slot_bytes as usize - 8192);
            for at in (0..bytes.len()).step_by(512) {
                let Ok(record) = decode_header(&bytes[at..], slot.label.secret.at(at as u32)) else {
                    continue;
                };
                let header = headers.entry((slot.label.id.segment, at)).or_default();
                header.places.push((disk, slot.start + at as u64));
                (header.has_operations, header.is_next) = (record.has_operations(), record.next().is_some());
            }
        }
    }
    headers.into_values().collect()
}

async fn destroy(world: &World, header: &Header, is_unreadable: bool) {
    for &(disk, start) in &header.places {
        if is_unreadable {
            world.control.break_sectors(disk, start, 512);
        } else {
            world.env().open_disk(disk).write(start, filled(512, 0xEE), Durability::Fua).await.unwrap();
        }
    }
}

async fn verify(lane: &SimLane) {
    for block in 0..BLOCKS {
        assert!(read(lane, 1, block * 4096, 4096).await == filled(4096, block as u8)[..], "block {block}");
    }
}

#[test]
fn the_replay_restores_any_header_but_the_last() {
    for (replicas, is_unreadable) in [(1, false), (2, true)] {
        let count = Rc::new(Cell::new(usize::MAX));
        for nth in (0..).take_while(|nth| nth + 1 < count.get()) {
            let count = Rc::clone(&count);
            run(replicas, move |mut world, env| async move {
                world.replicas = replicas;
                let headers = write_log(&mut world, &env).await;
                assert!(headers.iter().any(|header| header.is_next));
                count.set(headers.len());
                destroy(&world, &headers[nth], is_unreadable).await;
                // The first takeover ends the run, which must not cut off a copy.
                for _ in 0..2 {
                    world.restart(Crash::Power);
                    let opened = world.open().await;
                    let (lane, _) = opened.unwrap_or_else(|error| panic!("without header {nth}: {error}"));
                    verify(&lane).await;
                }
            });
        }
    }
}

/// Returns a header with operations in a sealed segment, from the middle of the third run.
fn header_of_a_write(headers: &[Header]) -> usize {
    let next = headers.iter().position(|header| header.is_next).unwrap();
    assert!(headers[next - 3..next].iter().all(|header| header.has_operations));
    next - 3
}

#[test]
fn a_scrub_or_a_rebuild_restores_a_header_on_the_devices() {
    for loses_device in [false, true] {
        run(3, move |mut world, env| async move {
            let headers = write_log(&mut world, &env).await;
            let header = &headers[header_of_a_write(&headers)];
            destroy(&world, header, true).await;
            let mut lane = reopen(&world).await;
            if loses_device {
                lane.close().await.unwrap();
                world.absent.borrow_mut().extend(world.disks.iter().position(|it| *it == header.places[0].0));
                world.restart(Crash::Power);
                let pool = world.open_pool().await;
                pool.set_inventory_source(|| Some(ashlar_engine::log::Inventory::Complete));
                lane = world.open_on(&pool).await.unwrap().0;
                rebuild_all(&env, &lane).await;
            }
            for _ in 0..2 {
                lane.scrub(1 << 40).await;
            }
            assert_eq!(lane.report().scrub.corruptions, []);
            assert!(lane.replication_status().repaired > 0);
            assert!(lane.check().await.unwrap().is_valid());
            verify(&lane).await;
        });
    }
}

#[test]
fn compaction_frees_a_segment_without_one_of_its_headers() {
    run(1, |mut world, env| async move {
        world.replicas = 1;
        let headers = write_log(&mut world, &env).await;
        let header = &headers[header_of_a_write(&headers)];
        destroy(&world, header, false).await;
        let (disk, start) = header.places[0];
        let segment_of = |world: &World| {
            crate::harness::cold_start::place_of(&world.control.image(disk), start).map(|it| it.0.id.segment)
        };
        let damaged = segment_of(&world);
        let lane = reopen(&world).await;
        // Most of the segment becomes garbage.
        for block in 0..10 {
            write(&lane, 1, block * 4096, 4096, block as u8).await;
        }
        lane.optimize().await.unwrap();
        assert_ne!(segment_of(&world), damaged);
        verify(&lane).await;
    });
}
