//! Tests of the store check and dump tools. A healthy store passes and is not modified, and corruption of any
//! byte is reported.

mod dump_output;
mod forged;
mod invalid_checkpoints;
mod scrub;
mod unreadable_map;
mod verify;

use std::future::Future;
use std::time::Duration;

use ashlar_engine::debug::{DumpTarget, Finding, StoreCheck, check, dump};
use ashlar_engine::ids::{LaneKey, SegmentId, SnapshotNumber};
use ashlar_engine::lane::{Compression, LaneConfig};
use ashlar_engine::lane_set::LaneSet;
use ashlar_engine::store::{ChunkStore, FormatOptions};
use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::units::{ByteRange, VolumeId};
use ashlar_env::{Clock, Env};
use ashlar_sim::{Control, DiskGeometry, DiskId, Profile, Sim, SimEnv};
use uuid::Uuid;

use crate::body::{Body, boxed};
use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::declare;
use crate::seeds::reproducible;

const KEY: LaneKey = LaneKey(0xABCD);
const CLUSTER: Uuid = Uuid::from_u128(2);
const SLOT_BYTES: u32 = 128 << 10;
const SIZE_BYTES: u64 = 8 << 20;

const fn volume() -> VolumeId {
    VolumeId(Uuid::from_u128(5))
}

/// A simulated disk and the handles needed to inspect it.
#[derive(Clone)]
struct World {
    control: Control,
    env: SimEnv,
    disk: DiskId,
}

fn run<F: Future<Output = ()> + 'static>(body: impl FnOnce(World) -> F + 'static) {
    run_boxed(boxed(body));
}

fn run_boxed(body: Body<'static, World>) {
    let sim = reproducible(Sim::new(3, Profile::fault_free()));
    let control = sim.control();
    let node = control.node("node", 1);
    let disk = control.disk("disk", DiskGeometry::of_bytes(SIZE_BYTES));
    control.clone().goal_on(node, 0, move |env| body(World { control, env, disk }));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

impl World {
    fn open(&self) -> TestDisk {
        TestDisk::open(&self.env, self.disk)
    }

    fn hash(&self) -> u64 {
        self.control.image(self.disk).hash()
    }

    /// Formats the disk and returns a `LaneSet` that uses it.
    async fn format(&self, config: LaneConfig) -> LaneSet<SimEnv, TestDisk> {
        let options = FormatOptions {
            slot_bytes: SLOT_BYTES,
            fence_entries: 4,
            ..FormatOptions::new(Uuid::from_u128(1), CLUSTER)
        };
        let store = ChunkStore::format(self.env.clone(), self.open(), options).await.unwrap();
        let lane_set = LaneSet::new(self.env.clone(), CLUSTER, config);
        declare(&lane_set, KEY);
        lane_set.add(store).await.unwrap();
        lane_set
    }

    /// Creates a store with one volume and one snapshot. `closed` selects a clean shutdown.
    async fn fill(&self, closed: bool) {
        let lane_set = self.format(LaneConfig::default()).await;
        lane_set.create_volume(KEY, volume(), 4 << 20, Compression::None).await.unwrap();
        let disk = lane_set.disk(KEY, volume(), 4096).unwrap();
        for block in 0..40 {
            disk.write(block * 4096, self.block(block as u8), Durability::Fua).await.unwrap();
        }
        lane_set.lane(KEY).unwrap().snapshot().await.unwrap();
        for block in 20..60 {
            disk.write(block * 4096, self.block(100 + block as u8), Durability::Fua).await.unwrap();
        }
        disk.discard(ByteRange { start: 4096, len: 4096 }).await.unwrap();
        if closed {
            lane_set.close().await;
        } else {
            lane_set.lane(KEY).unwrap().abandon().await;
        }
        // Slots that became free are trimmed in the background.
        self.env.sleep_until(self.env.now().plus(Duration::from_secs(1))).await;
        self.open().flush().await.unwrap();
    }

    fn block(&self, with: u8) -> ashlar_env::Buf {
        let mut buf = BufPool::on_heap(PoolPlan::for_bytes(1 << 20)).try_alloc(4096).unwrap();
        buf.fill(with | 0x80);
        buf[0] = with;
        buf.freeze()
    }

    /// Overwrites every other block of those that [`Self::fill`] wrote last, then compacts the remaining
    /// ones.
    async fn fragment_and_compact(&self, lane_set: &LaneSet<SimEnv, TestDisk>) {
        let disk = lane_set.disk(KEY, volume(), 4096).unwrap();
        for block in (20..60).step_by(2) {
            disk.write(block * 4096, self.block(99), Durability::Fua).await.unwrap();
        }
        lane_set.lane(KEY).unwrap().reclaim_space().await.unwrap();
    }

    /// Overwrites blocks 64 to 191 with several times the device capacity, then verifies them.
    async fn churn(&self, lane_set: &LaneSet<SimEnv, TestDisk>) {
        let disk = lane_set.disk(KEY, volume(), 4096).unwrap();
        let data = |round, block| self.block((round + block) as u8 & 0x7F);
        for round in 0..60 {
            for block in 64..192 {
                disk.write(block * 4096, data(round, block), Durability::Fua).await.unwrap();
            }
        }
        for block in 64..192 {
            assert!(self.read(&disk, block).await == data(59, block)[..], "block {block}");
        }
    }

    async fn read(&self, disk: &impl Disk, block: u64) -> Vec<u8> {
        disk.read(block * 4096, self.env.buffers().alloc(4096).await).await.unwrap().to_vec()
    }

    async fn check(&self) -> StoreCheck {
        check(&self.env, vec![("disk".to_owned(), self.open())]).await
    }

    async fn dump(&self, what: DumpTarget) -> String {
        dump(&self.open(), what).await.unwrap()
    }

    /// Flips a bit in the byte at device offset `at`, bypassing the store.
    async fn flip(&self, at: u64) {
        let (disk, start) = (self.open(), at / 512 * 512);
        let mut sector = disk.read(start, self.env.buffers().alloc(512).await).await.unwrap();
        sector[(at - start) as usize] ^= 0x10;
        disk.write(start, sector.freeze(), Durability::Fua).await.unwrap();
    }

    /// Returns the corruption that a check reports while the byte at `at` is flipped.
    async fn with_flipped(&self, at: u64) -> Vec<Finding> {
        self.flip(at).await;
        let report = self.check().await;
        self.flip(at).await;
        report.corruptions
    }

    /// Returns the device offset, in bytes, of the block filled with pattern `with`.
    fn find(&self, with: u8) -> u64 {
        let bytes = self.control.image(self.disk).read(0, SIZE_BYTES as usize);
        let mut places = (0..SIZE_BYTES - 4096).step_by(64);
        let is_it = |at: &u64| {
            let found = &bytes[*at as usize..][..4096];
            found[0] == with && found[1..].iter().all(|byte| *byte == with | 0x80)
        };
        places.find(is_it).expect("it was written")
    }

    /// Returns the device offset, in bytes, of the data of `segment`.
    async fn data_start(&self, segment: u64) -> u64 {
        let slots = self.dump(DumpTarget::Slots).await;
        let name = format!("{:016x}/0/{segment} ", KEY.0);
        let line = slots.lines().find(|line| line.contains(&name)).expect("the segment is there");
        let slot: u32 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
        let header = self.dump(DumpTarget::Slot(slot)).await;
        let line = header.lines().find(|line| line.contains("data at byte")).unwrap();
        line.split_whitespace().last().unwrap().parse().unwrap()
    }

    /// Returns the number of a segment of the given kind.
    async fn segment(&self, kind: &str) -> u64 {
        let slots = self.dump(DumpTarget::Slots).await;
        let line = slots.lines().find(|line| line.contains(&format!("({kind})"))).expect("there is one");
        let name = line.split_whitespace().nth(2).unwrap();
        name.rsplit('/').next().unwrap().parse().unwrap()
    }
}

fn texts(found: &[Finding]) -> Vec<&str> {
    found.iter().map(|found| found.description.as_str()).collect()
}

#[test]
fn check_passes_a_healthy_store_without_modifying_it() {
    for closed in [true, false] {
        run(move |world| async move {
            world.fill(closed).await;
            let before = world.hash();
            let report = world.check().await;
            assert!(report.is_healthy() && report.notes.is_empty(), "{report:?}");
            assert_eq!(world.hash(), before, "the check modified the device");
            let [lane] = &report.lanes[..] else { panic!("{report:?}") };
            assert!(lane.opened && (lane.volumes, lane.snapshots) == (1, 1), "{lane:?}");
            // 40 blocks in the snapshot, and 40 written after it.
            assert_eq!(lane.blocks, 80);
            assert_eq!(lane.replayed == 0, closed, "{lane:?}");
            assert!(report.devices[0].intact > 2, "{:?}", report.devices);
        });
    }
}

#[test]
fn corrupt_block_is_reported_with_its_volume() {
    run(|world| async move {
        world.fill(true).await;
        let at = world.find(100 + 30);
        let found = world.with_flipped(at + 700).await;
        let [found] = &found[..] else { panic!("{found:?}") };
        assert_eq!((found.key, found.volume), (Some(KEY), Some(volume())), "{found:?}");
        assert_eq!((found.block, found.snapshot), (Some(30), None), "{found:?}");
        let start = world.data_start(found.segment.unwrap()).await;
        assert_eq!(start + u64::from(found.byte.unwrap()), at, "{found:?}");
        assert_eq!(found.device.as_deref(), Some("disk"), "{found:?}");

        // A block that only the snapshot references.
        let found = world.with_flipped(world.find(25)).await;
        let [found] = &found[..] else { panic!("{found:?}") };
        assert_eq!((found.block, found.snapshot), (Some(25), Some(SnapshotNumber(1))), "{found:?}");
        assert!(world.check().await.is_healthy(), "the corruption was undone");
    });
}

#[test]
fn corrupt_block_in_the_log_tail_is_reported() {
    run(|world| async move {
        world.fill(false).await;
        let found = world.with_flipped(world.find(100 + 30) + 9).await;
        assert!(
            found.iter().any(|found| found.volume.is_none_or(|id| id == volume()) && found.block == Some(30)),
            "{found:?}"
        );
    });
}

#[test]
fn corruption_of_each_structure_is_reported() {
    run(|world| async move {
        world.fill(true).await;
        let last_page = SIZE_BYTES - 4096;
        for (at, what) in [
            (20, "superblock"),
            (last_page + 20, "superblock"),
            (4096 + 100, "fence page 0"),
            (8192 + 4000, "fence page 0"),
        ] {
            let found = world.with_flipped(at).await;
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(
                found[0].description.contains(what) && found[0].description.contains("intact"),
                "{found:?}"
            );
        }
        let log = world.data_start(1).await;
        let found = world.with_flipped(log - 4096 + 33).await;
        assert!(texts(&found)[0].starts_with("one header of slot"), "{found:?}");
        // Corrupt a record header. The scan resynchronizes on the records after it.
        let found = world.with_flipped(log + 20).await;
        assert!(
            found.iter().any(|found| (found.segment, found.byte) == (Some(1), Some(0))),
            "the first record of the log: {found:?}"
        );
        // The map's first page.
        let map = world.segment("map").await;
        let found = world.with_flipped(world.data_start(map).await + 64 + 8).await;
        let named = |found: &&Finding| found.key == Some(KEY);
        assert!(found.iter().any(|found| found.description.contains("map")), "{found:?}");
        assert_eq!(found.iter().filter(named).count(), found.len(), "{found:?}");
        assert!(world.check().await.is_healthy(), "the corruption was undone");
    });
}

/// Every byte of a sealed log segment is either checksummed or padding that must be zero.
#[test]
fn any_corrupt_byte_of_a_sealed_log_segment_is_located() {
    run(|world| async move {
        world.fill(true).await;
        let slots = world.dump(DumpTarget::Slots).await;
        let sealed = slots.lines().find(|line| line.contains("(log)") && line.contains("sealed at"));
        let words: Vec<_> = sealed.expect("the first one was full").split_whitespace().collect();
        let segment: u64 = words[2].rsplit('/').next().unwrap().parse().unwrap();
        let at = words.iter().position(|word| *word == "at").unwrap();
        let length: u64 = words[at + 1].parse().unwrap();
        let start = world.data_start(segment).await;
        for n in 0..40 {
            // Spread the offsets over the segment and over the positions within a sector.
            let byte = (n * 7919 * 61) % length;
            let found = world.with_flipped(start + byte).await;
            assert!(!found.is_empty(), "byte {byte} of {length}");
            assert!(
                found.iter().any(|found| {
                    found.segment == Some(segment) && found.byte.is_some_and(|at| u64::from(at) <= byte)
                }),
                "byte {byte} of {length}: {found:?}"
            );
        }
        assert!(world.check().await.is_healthy(), "the corruption was undone");
    });
}

#[test]
fn lane_with_lost_slots_is_not_treated_as_deleted() {
    run(|world| async move {
        world.fill(true).await;
        let segment = world.segment("checkpoints").await;
        let start = world.data_start(segment).await;
        world.flip(start - 4096 + 40).await;
        world.flip(start - 8192 + 40).await;
        let report = world.check().await;
        let text = format!("{report:?}");
        assert!(
            !report.is_healthy()
                && text.contains("is lost")
                && text.contains("no reachable replica has it intact"),
            "{text}"
        );
    });
}

#[test]
fn unformatted_device_is_reported() {
    run(|world| async move {
        let report = world.check().await;
        assert_eq!(texts(&report.corruptions).len(), 1);
        assert!(texts(&report.corruptions)[0].contains("not formatted"), "{report:?}");
        assert!(dump(&world.open(), DumpTarget::Slots).await.is_err());
        assert!(world.dump(DumpTarget::Superblock).await.contains("all bytes are zero"));
    });
}

#[test]
fn every_structure_can_be_dumped() {
    run(|world| async move {
        world.fill(true).await;
        let before = world.hash();
        for (what, words) in [
            (DumpTarget::Superblock, &["superblock A, at byte 0", "superblock B", "alignment in bytes"][..]),
            (DumpTarget::Fences, &["fence page 0, copy A", "lane 000000000000abcd"]),
            (DumpTarget::Slots, &["000000000000abcd/0/1 (log)", "(checkpoints)", "slots are free"]),
            (DumpTarget::Slot(0), &["header A", "header B", "sequence"]),
            (DumpTarget::Segment(KEY, 0, SegmentId(1)), &["segment 1 (log)", "record 1, epoch 1", "extents"]),
            (DumpTarget::Checkpoint(KEY, 0), &["volume 1 (00000000-", "snapshot 1", "granules live"]),
            // The log starts with the marker of the first checkpoint.
            (DumpTarget::Record(KEY, 0, SegmentId(1), 0), &["marker"]),
            (DumpTarget::Record(KEY, 0, SegmentId(1), 512), &["link", "payload", "intact", "Create"]),
        ] {
            let text = world.dump(what).await;
            for word in words {
                assert!(text.contains(word), "{word} in {what:?}:\n{text}");
            }
        }
        let map = world.segment("map").await;
        let text = world.dump(DumpTarget::Segment(KEY, 0, SegmentId(map))).await;
        assert!(text.contains("batch of"), "{text}");
        let text = world.dump(DumpTarget::Record(KEY, 0, SegmentId(map), 0)).await;
        assert!(text.contains("page of level 0") && text.contains("    block 30: segment"), "{text}");
        assert_eq!(world.hash(), before, "a dump modified the device");
        for what in [
            DumpTarget::Slot(9999),
            DumpTarget::Checkpoint(LaneKey(1), 0),
            DumpTarget::Record(KEY, 0, SegmentId(1), 12),
            DumpTarget::Page(KEY, 0, SegmentId(1), 0),
        ] {
            assert!(dump(&world.open(), what).await.is_err(), "{what:?}");
        }
    });
}
