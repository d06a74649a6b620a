//! Scrubbing detects and locates corruption, without false positives.

use std::time::Duration;

use ashlar_engine::debug::DumpTarget;
use ashlar_engine::lane::{Compression, LaneConfig, ScrubProgress, ScrubReport};
use ashlar_engine::lane_set::LaneSet;
use ashlar_engine::store::ChunkStore;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::{Clock, Env};
use ashlar_sim::{SimDisk, SimEnv};

use super::{CLUSTER, GROUP, SLOT_BYTES, World, run, volume};

type SimGroups = LaneSet<SimEnv, SimDisk>;

/// An effectively unlimited rate, in bytes per second.
const FAST: u64 = 1 << 40;

impl World {
    /// Recovers the group. Everything it wrote earlier is then in sealed segments.
    async fn groups(&self, scrub_bytes_per_second: u64) -> SimGroups {
        let config = LaneConfig { scrub_bytes_per_second, ..LaneConfig::default() };
        let groups = LaneSet::new(self.env.clone(), CLUSTER, config);
        groups.add(ChunkStore::open(self.env.clone(), self.open()).await.unwrap()).await.unwrap();
        groups.open(GROUP).await.unwrap();
        groups
    }

    async fn scrubbed(&self) -> ScrubReport {
        let groups = self.groups(0).await;
        let lane = groups.lane(GROUP).unwrap();
        lane.scrub(FAST).await;
        let report = lane.report().scrub;
        groups.close().await;
        report
    }
}

#[test]
fn a_whole_store_has_no_damage() {
    run(|world| async move {
        world.fill(true).await;
        let report = world.scrubbed().await;
        assert_eq!(report.corruptions, vec![]);
        assert_eq!((report.passes, report.segments), (1, report.segments_done), "{report:?}");
        // 80 blocks of 4 KiB, plus their metadata.
        assert!(report.bytes > 80 * 4096, "{report:?}");
    });
}

#[test]
fn it_tells_how_far_it_has_come() {
    run(|world| async move {
        world.fill(true).await;
        assert!(world.groups(0).await.scrubs().is_empty(), "it is turned off");
        let groups = world.groups(1 << 20).await;
        let lane = groups.lane(GROUP).unwrap();
        assert_eq!(groups.scrubs()[&GROUP], ScrubProgress::default());
        // The scrub starts automatically and takes some time to finish.
        let (mut halfway, mut total) = (0, 0);
        let ended = loop {
            world.env.sleep_until(world.env.now().plus(Duration::from_millis(10))).await;
            let progress = groups.scrubs()[&GROUP];
            if progress.running {
                assert!(
                    progress.done_bytes <= progress.total_bytes && progress.ended.is_none(),
                    "{progress:?}"
                );
                assert!(total == 0 || total == progress.total_bytes, "{progress:?}");
                total = progress.total_bytes;
                halfway += u32::from(progress.done_bytes > 0);
            } else if let Some(ended) = progress.ended {
                assert_eq!(progress, ScrubProgress { ended: Some(ended), ..ScrubProgress::default() });
                break ended;
            }
        };
        assert!(halfway > 0 && total > 80 * 4096, "{halfway} times, {total} bytes");
        // A further pass still reports when the last pass ended.
        let at = world.find(25);
        world.flip(at).await;
        lane.scrub(FAST).await;
        let progress = lane.scrub_progress();
        assert!(progress.ended > Some(ended) && progress.corruptions == 1, "{progress:?}");
    });
}

#[test]
fn rot_is_found_in_one_pass_and_forgotten_when_it_is_gone() {
    run(|world| async move {
        world.fill(true).await;
        let at = world.find(100 + 30) + 77;
        world.flip(at).await;
        let groups = world.groups(0).await;
        let lane = groups.lane(GROUP).unwrap();
        lane.scrub(FAST).await;
        let report = lane.report().scrub;
        let [found] = &report.corruptions[..] else { panic!("{report:?}") };
        assert_eq!((found.volume, found.block), (Some(volume()), Some(30)), "{found:?}");
        world.flip(at).await;
        lane.scrub(FAST).await;
        assert_eq!(lane.report().scrub.corruptions, vec![]);

        // Corrupt a block that only the snapshot references, and one that the next write leaves unreferenced.
        let (held, replaced) = (world.find(25), world.find(100 + 31));
        world.flip(held).await;
        world.flip(replaced).await;
        groups
            .disk(GROUP, volume(), 4096)
            .unwrap()
            .write(31 * 4096, world.block(3), Durability::Fua)
            .await
            .unwrap();
        lane.scrub(FAST).await;
        let report = lane.report().scrub;
        let blocks: Vec<_> = report.corruptions.iter().map(|found| found.block).collect();
        assert_eq!((blocks, report.passes), (vec![Some(25)], 3), "{report:?}");
        groups.close().await;
    });
}

#[test]
fn damaged_headers_and_pages_are_found() {
    run(|world| async move {
        world.fill(true).await;
        let log = world.data_start(1).await;
        let map = world.segment("map").await;
        let map = world.data_start(map).await;
        let groups = world.groups(0).await;
        let lane = groups.lane(GROUP).unwrap();
        for (at, segment_byte) in [(log + 20, 0), (map + 64 + 8, 64), (map + 12, 0)] {
            world.flip(at).await;
            lane.scrub(FAST).await;
            let report = lane.report().scrub;
            assert_eq!(report.corruptions.len(), 1, "{report:?}");
            assert_eq!(report.corruptions[0].byte, segment_byte, "{report:?}");
            world.flip(at).await;
        }
        groups.close().await;
    });
}

#[test]
fn unreadable_sectors_are_found() {
    run(|world| async move {
        world.fill(true).await;
        let at = world.find(100 + 40);
        world.control.break_sectors(world.disk, at / 512 * 512, 512);
        let report = world.scrubbed().await;
        assert!(report.corruptions.iter().any(|found| found.block == Some(40)), "{report:?}");
        assert!(report.corruptions.len() < 4, "only what lies there: {report:?}");
    });
}

#[test]
fn it_keeps_to_its_rate_beside_writers_and_compaction() {
    run(|world| async move {
        world.fill(true).await;
        let rate = 64 << 10;
        let groups = world.groups(rate).await;
        let began = world.env.now();
        let disk = groups.disk(GROUP, volume(), 4096).unwrap();
        let lane = groups.lane(GROUP).unwrap();
        // Write more than the device capacity, so that segments are compacted and deleted during the scrub.
        let mut round = 0_u64;
        while lane.report().scrub.passes < 1 {
            for block in 0..64 {
                disk.write(block * 4096, world.block((round + block) as u8 & 0x7F), Durability::Fua)
                    .await
                    .unwrap();
            }
            round += 1;
            world.env.sleep_until(world.env.now().plus(Duration::from_millis(50))).await;
        }
        let report = lane.report().scrub;
        assert_eq!(report.corruptions, vec![]);
        let seconds = world.env.now().since(began).as_secs_f64();
        assert!(report.bytes as f64 <= (seconds + 1.0) * rate as f64, "{} in {seconds} s", report.bytes);
        lane.scrub(FAST).await;
        assert_eq!(lane.report().scrub.corruptions, vec![]);
        assert!(round > 40, "the device was filled several times: {round}");
        let buf = world.env.buffers().alloc(4096).await;
        let read = disk.read(5 * 4096, buf).await.unwrap();
        assert_eq!(read[..], world.block((round - 1 + 5) as u8 & 0x7F)[..]);
        groups.close().await;
    });
}

/// Compacts segments while block 35 is corrupt. The block must stay in place and still be reported.
async fn compact_beside_damage(world: &World) {
    let groups = world.groups(0).await;
    let lane = groups.lane(GROUP).unwrap();
    world.thin_out(&groups).await;
    assert!(lane.activity().victims > 0, "what can be read has moved");
    world.wear(&groups).await;
    lane.scrub(FAST).await;
    let report = lane.report().scrub;
    let found: Vec<_> = report.corruptions.iter().map(|found| found.block).collect();
    assert_eq!(found, vec![Some(35)], "{report:?}");
    let disk = groups.disk(GROUP, volume(), 4096).unwrap();
    for block in [33, 37, 59] {
        assert_eq!(world.read(&disk, block).await, world.block(100 + block as u8)[..]);
    }
    groups.close().await;
}

#[test]
fn compaction_leaves_what_is_damaged_and_writers_go_on() {
    run(|world| async move {
        world.fill(true).await;
        world.flip(world.find(100 + 35) + 77).await;
        compact_beside_damage(&world).await;
    });
}

#[test]
fn compaction_leaves_what_cannot_be_read_and_writers_go_on() {
    run(|world| async move {
        world.fill(true).await;
        let inside = (world.find(100 + 35) + 1024) / 512 * 512;
        world.control.break_sectors(world.disk, inside, 512);
        compact_beside_damage(&world).await;
    });
}

#[test]
fn compaction_passes_over_segments_that_are_lost() {
    run(|world| async move {
        world.fill(true).await;
        let first = world.data_start(1).await - 8192;
        let slot = first + (world.find(100 + 35) - first) / u64::from(SLOT_BYTES) * u64::from(SLOT_BYTES);
        for header in [slot, slot + 4096] {
            world.flip(header + 40).await;
        }
        let groups = world.groups(0).await;
        world.thin_out(&groups).await;
        world.wear(&groups).await;
        groups.close().await;
    });
}

/// An idle group never fills its open segments, so its latest writes stay in unsealed segments.
#[test]
fn what_is_still_written_is_verified_too() {
    run(|world| async move {
        let groups = world.format(LaneConfig::default()).await;
        groups.create_volume(GROUP, volume(), 4 << 20, Compression::None).await.unwrap();
        let disk = groups.disk(GROUP, volume(), 4096).unwrap();
        for block in 0..20 {
            disk.write(block * 4096, world.block(block as u8), Durability::Fua).await.unwrap();
        }
        // Stay idle until a checkpoint has been written.
        world.env.sleep_until(world.env.now().plus(Duration::from_secs(60))).await;
        let lane = groups.lane(GROUP).unwrap();
        let slots = world.dump(DumpTarget::Slots).await;
        assert!(!slots.contains("sealed"), "{slots}");
        let map = world.data_start(world.segment("map").await).await;
        for (at, block) in [(world.find(7) + 99, Some(7)), (map + 64 + 8, None)] {
            world.flip(at).await;
            lane.scrub(FAST).await;
            let report = lane.report().scrub;
            let blocks: Vec<_> = report.corruptions.iter().map(|found| found.block).collect();
            assert_eq!(blocks, [block], "{report:?}");
            world.flip(at).await;
            lane.scrub(FAST).await;
            assert_eq!(lane.report().scrub.corruptions, vec![]);
        }
        let slots = world.dump(DumpTarget::Slots).await;
        assert!(!slots.contains("sealed"), "it takes no space: {slots}");
        groups.close().await;
    });
}

/// A checkpoint is not read until the next startup, which fails without a valid one.
#[test]
fn a_checkpoint_that_rots_is_written_anew() {
    for scrubbed in [false, true] {
        run(move |world| async move {
            world.fill(true).await;
            let groups = world.groups(0).await;
            let segment = world.segment("checkpoints").await;
            let start = world.data_start(segment).await;
            let mut bytes = world.control.image(world.disk).read(start, SLOT_BYTES as usize - 8192);
            bytes.truncate(bytes.len() / 512 * 512);
            for (at, _) in
                (start..).step_by(512).zip(bytes.chunks(512)).filter(|(_, it)| it.starts_with(b"ASHLchk"))
            {
                world.flip(at + 40).await;
            }
            if scrubbed {
                groups.lane(GROUP).unwrap().scrub(FAST).await;
            }
            groups.lane(GROUP).unwrap().abandon().await;
            let again = LaneSet::new(world.env.clone(), CLUSTER, LaneConfig::default());
            again.add(ChunkStore::open(world.env.clone(), world.open()).await.unwrap()).await.unwrap();
            assert_eq!(again.open(GROUP).await.is_ok(), scrubbed);
        });
    }
}
