//! Scrubbing detects and locates corruption, without false positives.

use std::time::Duration;

use ashlar_engine::debug::DumpTarget;
use ashlar_engine::format::batch;
use ashlar_engine::format::record::decode_header;
use ashlar_engine::ids::{SegmentSecret, TagPurpose};
use ashlar_engine::lane::{Compression, LaneConfig, ScrubProgress, ScrubReport};
use ashlar_engine::lane_set::LaneSet;
use ashlar_engine::store::ChunkStore;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::{Clock, Env};
use ashlar_sim::SimEnv;

use super::{CLUSTER, KEY, SLOT_BYTES, World, run, volume};
use crate::harness::cold_start::place_of;
use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::declare;

type SimLaneSet = LaneSet<SimEnv, TestDisk>;

/// An effectively unlimited rate, in bytes per second.
const FAST: u64 = 1 << 40;

impl World {
    /// Recovers the lane. Everything it wrote earlier is then in sealed segments.
    async fn lane_set(&self, scrub_bytes_per_second: u64) -> SimLaneSet {
        self.lane_set_with(LaneConfig { scrub_bytes_per_second, ..LaneConfig::default() }).await
    }

    async fn lane_set_with(&self, config: LaneConfig) -> SimLaneSet {
        let lane_set = LaneSet::new(self.env.clone(), CLUSTER, config);
        declare(&lane_set, KEY);
        lane_set.add(ChunkStore::open(self.env.clone(), self.open()).await.unwrap()).await.unwrap();
        lane_set.open(KEY).await.unwrap();
        lane_set
    }

    /// Applies `damage` to the secret and the data of `segment`, and returns its result.
    async fn damage<T>(&self, segment: u64, damage: impl FnOnce(SegmentSecret, &mut [u8]) -> T) -> T {
        let (disk, start) = (self.open(), self.data_start(segment).await);
        let buf = self.env.buffers().alloc(SLOT_BYTES as usize - 8192).await;
        let mut bytes = disk.read(start, buf).await.unwrap();
        let (label, _) = place_of(&self.control.image(self.disk), start).unwrap();
        let result = damage(label.secret, &mut bytes[..]);
        disk.write(start, bytes.freeze(), Durability::Fua).await.unwrap();
        result
    }

    async fn scrubbed(&self) -> ScrubReport {
        let lane_set = self.lane_set(0).await;
        let lane = lane_set.lane(KEY).unwrap();
        lane.scrub(FAST).await;
        let report = lane.report().scrub;
        lane_set.close().await;
        report
    }
}

#[test]
fn healthy_store_has_no_findings() {
    run(|world| async move {
        world.fill(true).await;
        let report = world.scrubbed().await;
        assert_eq!(report.corruptions, vec![]);
        assert_eq!((report.passes, report.segments), (1, report.segments_done), "{report:?}");
        // 80 blocks of 4 KiB, plus their metadata.
        assert!(report.bytes > 80 * 4096, "{report:?}");
    });
}

/// Each run of the node is too short for a whole pass, and the configured rate would take weeks.
#[test]
fn a_pass_takes_one_period_across_restarts() {
    const PERIOD: Duration = Duration::from_secs(6 * 3600);
    run(|world| async move {
        world.fill(true).await;
        let config = LaneConfig { scrub_bytes_per_second: 1, scrub_period: PERIOD, ..LaneConfig::default() };
        let (began, mut runs) = (world.env.now(), 0);
        let ended_ms = loop {
            let lane_set = world.lane_set_with(config).await;
            world.env.sleep_until(world.env.now().plus(PERIOD / 6)).await;
            let ended_ms = lane_set.scrubs()[&KEY].ended_ms;
            lane_set.close().await;
            runs += 1;
            assert!(world.env.now().since(began) < PERIOD + PERIOD / 12, "no pass has ended");
            if ended_ms.is_some() {
                break ended_ms;
            }
        };
        assert!(runs > 1);
        let lane_set = world.lane_set(1 << 20).await;
        world.env.sleep_until(world.env.now().plus(Duration::from_secs(60))).await;
        assert_eq!(
            (lane_set.scrubs()[&KEY].ended_ms, lane_set.scrub_totals().0),
            (ended_ms, 0),
            "it is not due"
        );
    });
}

#[test]
fn corruption_is_reported_again_after_a_restart() {
    run(|world| async move {
        world.fill(true).await;
        world.flip(world.find(25)).await;
        assert_eq!(world.scrubbed().await.corruptions.len(), 1);
        let lane_set = world.lane_set(1 << 20).await;
        assert_eq!(lane_set.scrubs()[&KEY].ended_ms, None, "nothing is known yet");
        world.env.sleep_until(world.env.now().plus(Duration::from_secs(60))).await;
        assert_eq!(lane_set.scrubs()[&KEY].corruptions, 1);
    });
}

#[test]
fn the_next_owner_reports_a_known_corruption_without_waiting_for_a_scrub() {
    run(|world| async move {
        world.fill(true).await;
        world.flip(world.find(25)).await;
        let found = world.scrubbed().await.corruptions;
        assert_eq!(found.len(), 1);
        for _ in 0..2 {
            let lane_set = world.lane_set(0).await;
            world.env.sleep_until(world.env.now().plus(Duration::from_secs(1))).await;
            assert_eq!(lane_set.lane(KEY).unwrap().report().scrub.corruptions, found);
            lane_set.close().await;
        }
    });
}

#[test]
fn progress_is_reported() {
    run(|world| async move {
        world.fill(true).await;
        assert!(world.lane_set(0).await.scrubs().is_empty(), "scrub is disabled");
        let lane_set = world.lane_set(1 << 20).await;
        let lane = lane_set.lane(KEY).unwrap();
        assert_eq!(lane_set.scrubs()[&KEY], ScrubProgress::default());
        // The scrub starts automatically and takes some time to finish.
        let (mut halfway, mut total) = (0, 0);
        let ended = loop {
            world.env.sleep_until(world.env.now().plus(Duration::from_millis(10))).await;
            let progress = lane_set.scrubs()[&KEY];
            if progress.running {
                assert!(
                    progress.done_bytes <= progress.total_bytes && progress.ended_ms.is_none(),
                    "{progress:?}"
                );
                assert!(total == 0 || total == progress.total_bytes, "{progress:?}");
                total = progress.total_bytes;
                halfway += u32::from(progress.done_bytes > 0);
            } else if let Some(ended) = progress.ended_ms {
                assert_eq!(progress, ScrubProgress { ended_ms: Some(ended), ..ScrubProgress::default() });
                break ended;
            }
        };
        assert!(halfway > 0 && total > 80 * 4096, "{halfway} times, {total} bytes");
        // A further pass still reports when the last pass ended.
        let at = world.find(25);
        world.flip(at).await;
        lane.scrub(FAST).await;
        let progress = lane.scrub_progress();
        assert!(progress.ended_ms > Some(ended) && progress.corruptions == 1, "{progress:?}");
    });
}

#[test]
fn corruption_is_found_in_one_pass_and_cleared_once_fixed() {
    run(|world| async move {
        world.fill(true).await;
        let at = world.find(100 + 30) + 77;
        world.flip(at).await;
        let lane_set = world.lane_set(0).await;
        let lane = lane_set.lane(KEY).unwrap();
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
        lane_set
            .disk(KEY, volume(), 4096)
            .unwrap()
            .write(31 * 4096, world.block(3), Durability::Fua)
            .await
            .unwrap();
        lane.scrub(FAST).await;
        let report = lane.report().scrub;
        let blocks: Vec<_> = report.corruptions.iter().map(|found| found.block).collect();
        assert_eq!((blocks, report.passes), (vec![Some(25)], 3), "{report:?}");
        lane_set.close().await;
    });
}

#[test]
fn corrupt_headers_and_pages_are_found() {
    run(|world| async move {
        world.fill(true).await;
        let log = world.data_start(1).await;
        let map = world.segment("map").await;
        let map = world.data_start(map).await;
        let lane_set = world.lane_set(0).await;
        let lane = lane_set.lane(KEY).unwrap();
        for (at, segment_byte) in [(log + 20, 0), (map + 64 + 8, 64), (map + 12, 0)] {
            world.flip(at).await;
            lane.scrub(FAST).await;
            let report = lane.report().scrub;
            assert_eq!(report.corruptions.len(), 1, "{report:?}");
            assert_eq!(report.corruptions[0].byte, segment_byte, "{report:?}");
            world.flip(at).await;
        }
        lane_set.close().await;
    });
}

/// Scrubs the lane, and returns the segment and byte offset of each finding.
async fn findings(lane_set: &SimLaneSet) -> Vec<(u64, usize)> {
    let lane = lane_set.lane(KEY).unwrap();
    lane.scrub(FAST).await;
    lane.report().scrub.corruptions.iter().map(|found| (found.segment.0, found.byte as usize)).collect()
}

/// A lost write exposes the slot's previous chunk, which has valid structures at the same offsets.
#[test]
fn records_and_batches_of_another_segment_are_found() {
    run(|world| async move {
        world.fill(true).await;
        let map = world.segment("map").await;
        let lane_set = world.lane_set(0).await;
        let other = SegmentSecret([1; 16]).at(0);
        let relabel_records = |secret: SegmentSecret, bytes: &mut [u8]| {
            let len = u32::from_le_bytes(bytes[28..32].try_into().unwrap()) as usize;
            assert!(decode_header(bytes, secret.at(0)).is_ok());
            let tag = other.tag(TagPurpose::RecordHeader, &bytes[24..len]);
            bytes[8..24].copy_from_slice(&tag);
            assert!(decode_header(bytes, other).is_ok());
        };
        let relabel_batch = |secret: SegmentSecret, bytes: &mut [u8]| {
            let (header, items) = batch::decode(bytes, secret.at(0)).unwrap();
            bytes[..batch::HEADER_BYTES].copy_from_slice(&batch::encode(&header, &items, other).0);
        };
        world.damage(1, relabel_records).await;
        world.damage(map, relabel_batch).await;
        assert_eq!(findings(&lane_set).await, [(1, 0), (map, 0)]);
    });
}

#[test]
fn corrupt_relocation_index_is_found() {
    run(|world| async move {
        world.fill(true).await;
        let lane_set = world.lane_set(0).await;
        world.fragment_and_compact(&lane_set).await;
        lane_set.lane(KEY).unwrap().roll().await.unwrap();
        assert!(findings(&lane_set).await.is_empty());
        let flip_payload = |secret: SegmentSecret, bytes: &mut [u8]| {
            let is_index = |at: &usize| {
                batch::decode_header(&bytes[*at..], secret.at(*at as u32))
                    .is_some_and(|it| it.header.items == 0)
            };
            let at = (0..bytes.len()).step_by(512).find(is_index).expect("the target has an index");
            bytes[at + batch::HEADER_BYTES] ^= 1;
            at
        };
        let target = world.segment("relocated").await;
        let at = world.damage(target, flip_payload).await;
        assert_eq!(findings(&lane_set).await, [(target, at)]);
    });
}

/// Compaction would take the block of the overwritten record for dead.
#[test]
fn misplaced_record_is_found_and_not_compacted() {
    run(|world| async move {
        world.fill(true).await;
        let lane_set = world.lane_set(0).await;
        let payload = world.find(100 + 35);
        let image = world.control.image(world.disk);
        let record_at = |at: u64| {
            let bytes = image.read(at, 512);
            let (label, offset) = place_of(&image, at)?;
            decode_header(&bytes, label.secret.at(offset))
                .ok()
                .map(|record| (at, label.id.segment.0, record.total_bytes()))
        };
        let (start, segment, len) = (1..=8).find_map(|back| record_at(payload - back * 512)).unwrap();
        let at = (start - world.data_start(segment).await) as usize;
        let neighbor = at.checked_sub(len).unwrap_or(at + len);
        world.damage(segment, |_, bytes| bytes.copy_within(neighbor..neighbor + len, at)).await;
        world.fragment_and_compact(&lane_set).await;
        let found = findings(&lane_set).await;
        assert!(matches!(found[..], [(it, _)] if it == segment), "{found:?}");
    });
}

/// A block that ends in its own CRC32C has the same CRC32C as every other such block.
#[test]
fn block_in_place_of_another_is_found_although_both_end_in_their_own_crc() {
    run(|world| async move {
        world.fill(true).await;
        let lane_set = world.lane_set(0).await;
        let disk = lane_set.disk(KEY, volume(), 4096).unwrap();
        let [first, second] = [0x51, 0x52].map(|byte| {
            let body = [byte; 4092];
            [&body[..], &ashlar_codec::crc32c(&body).to_le_bytes()].concat()
        });
        disk.write(0, ashlar_env::Buf::from_heap(first[..].into()), Durability::Fua).await.unwrap();
        let image = world.control.image(world.disk).read(0, super::SIZE_BYTES as usize);
        let at = (0..image.len()).step_by(512).find(|at| image[*at..].starts_with(&first)).unwrap();
        world.overwrite(at as u64, &second).await;
        assert!(disk.read(0, world.env.buffers().alloc(4096).await).await.is_err());
        assert_eq!(findings(&lane_set).await.len(), 1);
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
        assert!(report.corruptions.len() < 4, "only blocks in the bad sector are affected: {report:?}");
    });
}

#[test]
fn rate_limit_holds_during_writes_and_compaction() {
    run(|world| async move {
        world.fill(true).await;
        let rate = 64 << 10;
        let lane_set = world.lane_set(rate).await;
        let began = world.env.now();
        let disk = lane_set.disk(KEY, volume(), 4096).unwrap();
        let lane = lane_set.lane(KEY).unwrap();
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
        lane_set.close().await;
    });
}

/// Compacts segments while block 35 is corrupt. The block must stay in place and still be reported.
async fn compact_with_corrupt_block(world: &World) {
    let lane_set = world.lane_set(0).await;
    let lane = lane_set.lane(KEY).unwrap();
    world.fragment_and_compact(&lane_set).await;
    assert!(lane.activity().victims > 0, "readable blocks were relocated");
    world.churn(&lane_set).await;
    lane.scrub(FAST).await;
    let report = lane.report().scrub;
    let found: Vec<_> = report.corruptions.iter().map(|found| found.block).collect();
    assert_eq!(found, vec![Some(35)], "{report:?}");
    let disk = lane_set.disk(KEY, volume(), 4096).unwrap();
    for block in [33, 37, 59] {
        assert_eq!(world.read(&disk, block).await, world.block(100 + block as u8)[..]);
    }
    lane_set.close().await;
}

#[test]
fn compaction_skips_corrupt_blocks() {
    run(|world| async move {
        world.fill(true).await;
        world.flip(world.find(100 + 35) + 77).await;
        compact_with_corrupt_block(&world).await;
    });
}

#[test]
fn compaction_skips_unreadable_blocks() {
    run(|world| async move {
        world.fill(true).await;
        let inside = (world.find(100 + 35) + 1024) / 512 * 512;
        world.control.break_sectors(world.disk, inside, 512);
        compact_with_corrupt_block(&world).await;
    });
}

#[test]
fn compaction_skips_lost_segments() {
    run(|world| async move {
        world.fill(true).await;
        let first = world.data_start(1).await - 8192;
        let slot = first + (world.find(100 + 35) - first) / u64::from(SLOT_BYTES) * u64::from(SLOT_BYTES);
        for header in [slot, slot + 4096] {
            world.flip(header + 40).await;
        }
        let lane_set = world.lane_set(0).await;
        world.fragment_and_compact(&lane_set).await;
        world.churn(&lane_set).await;
        lane_set.close().await;
    });
}

/// An idle lane never fills its open segments, so its latest writes stay in unsealed segments.
#[test]
fn open_segments_are_scrubbed() {
    run(|world| async move {
        let lane_set = world.format(LaneConfig::default()).await;
        lane_set.create_volume(KEY, volume(), 4 << 20, Compression::None).await.unwrap();
        let disk = lane_set.disk(KEY, volume(), 4096).unwrap();
        for block in 0..20 {
            disk.write(block * 4096, world.block(block as u8), Durability::Fua).await.unwrap();
        }
        // Stay idle until a checkpoint has been written.
        world.env.sleep_until(world.env.now().plus(Duration::from_secs(60))).await;
        let lane = lane_set.lane(KEY).unwrap();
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
        assert!(!slots.contains("sealed"), "scrub must not seal segments: {slots}");
        lane_set.close().await;
    });
}

/// A checkpoint is not read until the next startup, which fails without a valid one.
#[test]
fn corrupt_checkpoint_is_rewritten() {
    for scrubbed in [false, true] {
        run(move |world| async move {
            world.fill(true).await;
            let lane_set = world.lane_set(0).await;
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
                lane_set.lane(KEY).unwrap().scrub(FAST).await;
            }
            lane_set.lane(KEY).unwrap().abandon().await;
            let again = LaneSet::new(world.env.clone(), CLUSTER, LaneConfig::default());
            declare(&again, KEY);
            again.add(ChunkStore::open(world.env.clone(), world.open()).await.unwrap()).await.unwrap();
            assert_eq!(again.open(KEY).await.is_ok(), scrubbed);
        });
    }
}
