//! Volume and snapshot semantics, without faults.

use ashlar_engine::lane::{Compression, LaneError};
use ashlar_env::Buf;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::units::ByteRange;
use ashlar_sim::Crash;

use crate::harness::helpers::{filled, id, pool, read, run, run_on_driver_node, write};
use crate::harness::world::SimLane;

#[test]
fn io_spans_blocks_and_map_leaves() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 1 << 20).await.unwrap();
        assert!(read(&lane, volume, 0, 64 << 10).await.iter().all(|byte| *byte == 0));
        write(&lane, volume, 512, 7 * 512, 1).await;
        write(&lane, volume, 3 * 4096 + 1024, 40 << 10, 2).await;
        assert_eq!(read(&lane, volume, 512, 7 * 512).await, &filled(7 * 512, 1)[..]);
        assert_eq!(read(&lane, volume, 3 * 4096 + 1024, 40 << 10).await, &filled(40 << 10, 2)[..]);
        assert!(read(&lane, volume, 0, 512).await.iter().all(|byte| *byte == 0));
        assert!(
            lane.disk(volume, 512).write((1 << 20) - 512, filled(1024, 1), Durability::Fua).await.is_err()
        );
    });
}

/// Returns 16 blocks, of which only those listed in `with_data` are nonzero.
fn sparse(with_data: &[usize]) -> Buf {
    let mut buf = pool().try_alloc(16 * 4096).unwrap();
    buf.fill(0);
    with_data.iter().for_each(|block| buf[block * 4096 + 4095] = 1);
    buf.freeze()
}

#[test]
fn zeros_among_data_take_no_space() {
    run_on_driver_node(|world| async move {
        let mut lane = world.create(&world.format().await).await;
        let cases: [(Compression, &[usize], usize); 7] = [
            (Compression::None, &[5], 1),
            (Compression::None, &[0, 5, 6, 15], 4),
            (Compression::None, &[0, 1, 2, 3, 8, 9, 10, 12, 13, 14, 15], 11),
            // In these patterns, omitting the zero blocks is not worth the overhead.
            (Compression::None, &[0, 4, 8, 12], 16),
            (Compression::None, &[3, 7, 11, 15], 16),
            (Compression::Lz4, &[0, 2, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15], 14),
            (Compression::Zstd, &[15], 1),
        ];
        for (number, (compression, with_data, mapped)) in (1..).zip(cases) {
            lane.set_compression(compression).await.unwrap();
            let volume = lane.create_volume(id(number), 64 << 10).await.unwrap();
            lane.disk(volume, 512).write(0, sparse(with_data), Durability::Fua).await.unwrap();
            let report = lane.report().volumes.pop().unwrap();
            assert_eq!(report.mapped_bytes, mapped as u64 * 4096, "{compression:?} {with_data:?}");
        }
        for _ in 0..2 {
            for (volume, (_, with_data, _)) in (1..).zip(cases) {
                assert_eq!(read(&lane, volume, 0, 64 << 10).await, &sparse(with_data)[..], "{volume}");
            }
            drop(lane);
            world.restart(Crash::Power);
            lane = world.open().await.unwrap().0;
        }
    });
}

#[test]
fn snapshots_clones_and_restore() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 1 << 20).await.unwrap();
        write(&lane, volume, 0, 64 << 10, 1).await;
        let first = lane.snapshot().await.unwrap();
        write(&lane, volume, 0, 8 << 10, 2).await;
        lane.disk(volume, 512).discard(ByteRange { start: 32 << 10, len: 4096 }).await.unwrap();
        let second = lane.snapshot().await.unwrap();
        let diff = lane.diff(volume, first, Some(second), 0, 9).await.unwrap();
        assert_eq!(diff, (vec![(0, 2), (8, 1)], None));
        let mut in_parts = Vec::new();
        let mut next = Some(1);
        while let Some(start) = next {
            let (ranges, end) = lane.diff(volume, first, Some(second), start, 0).await.unwrap();
            in_parts.extend(ranges);
            next = end;
        }
        assert_eq!(in_parts, [(1, 1), (8, 1)]);
        assert_eq!(lane.diff(volume, second, None, 0, 9).await.unwrap(), (vec![], None));

        let clone = lane.clone_volume(id(2), first, volume).await.unwrap();
        assert_eq!(read(&lane, clone, 0, 64 << 10).await, &filled(64 << 10, 1)[..]);
        write(&lane, clone, 4096, 4096, 3).await;
        assert_eq!(read(&lane, volume, 4096, 4096).await, &filled(8192, 2)[4096..]);
        assert!(matches!(lane.delete_snapshot(first).await, Err(LaneError::InUse(_))));
        lane.restore(first).await.unwrap();
        assert_eq!(read(&lane, volume, 0, 64 << 10).await, &filled(64 << 10, 1)[..]);

        write(&lane, volume, 0, 64 << 10, 4).await;
        lane.restore(second).await.unwrap();
        assert_eq!(read(&lane, volume, 0, 8 << 10).await, &filled(8 << 10, 2)[..]);
        assert!(read(&lane, volume, 32 << 10, 4096).await.iter().all(|byte| *byte == 0));
        assert!(lane.check().await.unwrap().is_valid());

        lane.delete_volume(clone).await.unwrap();
        lane.delete_snapshot(first).await.unwrap();
        lane.delete_snapshot(second).await.unwrap();
        let report = lane.check().await.unwrap();
        assert!(report.is_valid(), "{report:?}");
        assert_eq!(report.blocks, 15);
        assert!(matches!(lane.delete_snapshot(second).await, Err(LaneError::NoSnapshot)));
    });
}

#[test]
fn allocation_reports_only_written_ranges() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 1 << 40).await.unwrap();
        write(&lane, volume, 8192, 8192, 1).await;
        write(&lane, volume, (1 << 30) + 512, 512, 2).await;
        lane.disk(volume, 512).discard(ByteRange { start: 12 << 10, len: 4096 }).await.unwrap();
        let extents = async |lane: &SimLane, start, len| {
            let all = lane.disk(volume, 512).allocation(ByteRange { start, len }).await.unwrap();
            all.iter()
                .map(|extent| (extent.range.start, extent.range.len, extent.allocated))
                .collect::<Vec<_>>()
        };
        let want = [
            (1024, 7168, false),
            (8192, 4096, true),
            (12288, (1 << 30) - 12288, false),
            (1 << 30, 4096, true),
            ((1 << 30) + 4096, (1 << 40) - (1 << 30) - 4096, false),
        ];
        assert_eq!(extents(&lane, 1024, (1 << 40) - 1024).await, want);
        assert_eq!(extents(&lane, 8704, 512).await, [(8704, 512, true)]);
        for at in 0..300 {
            write(&lane, volume, (2 << 30) + at * 8192, 4096, 3).await;
        }
        let many = extents(&lane, 2 << 30, 1 << 30).await;
        assert_eq!(many.len(), ashlar_env::volume::EXTENTS_MAX);
        assert!(many.windows(2).all(|pair| pair[0].0 + pair[0].1 == pair[1].0 && pair[0].2 != pair[1].2));
        assert!(lane.disk(volume, 512).allocation(ByteRange { start: 1 << 40, len: 512 }).await.is_err());
    });
}

#[test]
fn overwritten_and_discarded_space_is_reclaimed() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 4 << 20).await.unwrap();
        for round in 0..12u8 {
            for start in (0..2u64 << 20).step_by(64 << 10) {
                write(&lane, volume, start, 64 << 10, round).await;
            }
        }
        let full = lane.check().await.unwrap();
        assert!(full.is_valid() && full.blocks == 512, "{full:?}");
        lane.disk(volume, 512).discard(ByteRange { start: 0, len: 4 << 20 }).await.unwrap();
        let empty = lane.check().await.unwrap();
        assert!(empty.is_valid() && empty.blocks == 0, "{empty:?}");
        let report = lane.report();
        assert_eq!((report.volumes[0].mapped_bytes, report.volumes[0].stored_bytes), (0, 0));
        assert!(report.live_bytes < 8192 && report.physical_bytes < 1 << 20, "{report:?}");
    });
}

#[test]
fn volumes_grow_and_shrink() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 64 << 10).await.unwrap();
        write(&lane, volume, 0, 64 << 10, 1).await;
        lane.resize_volume(volume, 2 << 20).await.unwrap();
        write(&lane, volume, 1 << 20, 4096, 2).await;
        assert_eq!(read(&lane, volume, 0, 64 << 10).await, &filled(64 << 10, 1)[..]);
        lane.resize_volume(volume, 4096 + 512).await.unwrap();
        lane.resize_volume(volume, 64 << 10).await.unwrap();
        let bytes = read(&lane, volume, 0, 64 << 10).await;
        assert_eq!(bytes[..4608], filled(64 << 10, 1)[..4608]);
        assert!(bytes[4608..].iter().all(|byte| *byte == 0));
        assert!(lane.check().await.unwrap().is_valid());
    });
}

#[test]
fn discarding_huge_unwritten_ranges_is_cheap() {
    run(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 1 << 60).await.unwrap();
        write(&lane, volume, 0, 8192, 1).await;
        write(&lane, volume, 1 << 59, 4096, 2).await;
        lane.disk(volume, 512).discard(ByteRange { start: 4096, len: (1 << 58) - 4096 }).await.unwrap();
        lane.resize_volume(volume, 1 << 20).await.unwrap();
        lane.resize_volume(volume, 1 << 60).await.unwrap();
        assert_eq!(read(&lane, volume, 0, 4096).await, &filled(4096, 1)[..]);
        for start in [4096, 1 << 59] {
            assert!(read(&lane, volume, start, 4096).await.iter().all(|byte| *byte == 0));
        }
        assert!(lane.check().await.unwrap().is_valid());
    });
}

#[test]
fn compression_is_transparent_and_saves_space() {
    for compression in [Compression::Lz4, Compression::Zstd] {
        run(move |world| async move {
            let lane = world.create(&world.format().await).await;
            let volume = lane.create_volume(id(1), 1 << 20).await.unwrap();
            lane.set_compression(compression).await.unwrap();
            write(&lane, volume, 0, 64 << 10, 1).await;
            write(&lane, volume, 4096 + 512, 1024, 9).await;
            let mut expected = filled(64 << 10, 1).to_vec();
            expected[4608..5632].copy_from_slice(&filled(1024, 9));
            assert_eq!(read(&lane, volume, 0, 64 << 10).await, expected);
            let report = lane.check().await.unwrap();
            assert!(report.is_valid(), "{report:?}");
            let space = lane.report().volumes[0];
            assert_eq!(space.mapped_bytes, 64 << 10);
            assert!(space.stored_bytes < 16 << 10, "{space:?}");
        });
    }
}

#[test]
fn all_compression_methods_survive_compaction_and_restarts() {
    run(|world| async move {
        let mut lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 1 << 20).await.unwrap();
        let ways = Compression::ALL.into_iter().chain([Compression::Lz4]);
        for (at, compression) in ways.enumerate() {
            lane.set_compression(compression).await.unwrap();
            write(&lane, volume, at as u64 * 4096, 64 << 10, at as u8 + 1).await;
            lane.reclaim_space().await.unwrap();
            lane.close().await.unwrap();
            drop(lane);
            world.restart(Crash::Process);
            lane = world.open().await.unwrap().0;
            assert_eq!(lane.report().compression, compression);
            for before in 0..=at {
                assert_eq!(
                    read(&lane, volume, before as u64 * 4096, 4096).await,
                    filled(4096, before as u8 + 1)[..]
                );
            }
        }
    });
}

#[test]
fn corrupt_page_batch_header_does_not_affect_reads() {
    run_on_driver_node(|world| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 1 << 20).await.unwrap();
        write(&lane, volume, 0, 32 << 10, 5).await;
        lane.close().await.unwrap();
        drop(lane);
        world.control.crash(world.node, Crash::Process);
        world.control.restart(world.node);
        // Corrupt the header of the last batch of map pages, in the segment that was open.
        let disk = world.disks[0];
        let image = world.control.image(disk);
        let bytes = image.read(0, 8 << 20);
        let magic = |at: &usize| bytes[*at..].starts_with(b"ASHLbat\n");
        let at = (0..bytes.len()).step_by(512).rfind(magic).expect("pages were written");
        let sector = pool().try_alloc(512).unwrap();
        let handle = world.env().open_disk(disk);
        let mut sector = handle.read(at as u64, sector).await.unwrap();
        sector[40] ^= 1;
        handle.write(at as u64, sector.freeze(), Durability::Fua).await.unwrap();
        for _ in 0..2 {
            let (lane, _) = world.open().await.unwrap();
            assert_eq!(read(&lane, volume, 0, 32 << 10).await, &filled(32 << 10, 5)[..]);
            write(&lane, volume, 64 << 10, 4096, 6).await;
            lane.close().await.unwrap();
            drop(lane);
            world.control.crash(world.node, Crash::Process);
            world.control.restart(world.node);
        }
    });
}
