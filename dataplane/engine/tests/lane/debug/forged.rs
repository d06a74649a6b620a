//! Forged metadata: valid checksums over contents that no writer could have produced. The affected lane must
//! fail to open or report the corruption, and other lanes must keep working.

use std::cell::Cell;
use std::future::Future;
use std::rc::Rc;

use ashlar_engine::debug::Finding;
use ashlar_engine::format::checkpoint::{Checkpoint, Root, SegmentRecord};
use ashlar_engine::format::map_page;
use ashlar_engine::format::translation::Target;
use ashlar_engine::ids::{LaneKey, SegmentId, SegmentKind, SnapshotNumber};
use ashlar_engine::lane::{Compression, LaneConfig, LaneError};
use ashlar_engine::lane_set::LaneSet;
use ashlar_engine::map::Entry;
use ashlar_engine::store::{ChunkStore, FormatOptions};
use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::units::{ByteRange, VolumeId};
use ashlar_sim::{DiskGeometry, DiskImage, Failure, Prng, Profile, Sim, SimEnv};
use uuid::Uuid;

use super::{CLUSTER, KEY, SIZE_BYTES, SLOT_BYTES, World, volume};
use crate::harness::cold_start::place_of;
use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::declare;
use crate::seeds::{reproducible, seeds};

const OTHER: LaneKey = LaneKey(0xBEEF);
const BLOCKS: u64 = 256;
const FANOUT: usize = 512;

type SimLaneSet = LaneSet<SimEnv, TestDisk>;

/// Runs `body` on a disk initialized from `image`, or on a blank disk. Returns the resulting image.
fn on<F: Future<Output = ()> + 'static>(
    image: Option<&DiskImage>,
    body: impl FnOnce(World) -> F + 'static,
) -> Result<DiskImage, Failure> {
    let sim = reproducible(Sim::new(3, Profile::fault_free()));
    let control = sim.control();
    let node = control.node("node", 1);
    let geometry = DiskGeometry::of_bytes(SIZE_BYTES);
    let disk = match image {
        Some(image) => control.disk_from("disk", geometry, image),
        None => control.disk("disk", geometry),
    };
    control.clone().goal_on(node, 0, move |env| body(World { control, env, disk }));
    sim.run()?;
    Ok(sim.control().image(disk))
}

/// Returns the disk image of a node with two lanes of one small volume each. The first lane also has
/// snapshots, a clone and shared blocks.
fn healthy_image() -> DiskImage {
    let created = on(None, |world| async move {
        let options = FormatOptions {
            slot_bytes: SLOT_BYTES,
            fence_entries: 4,
            ..FormatOptions::new(Uuid::from_u128(1), CLUSTER)
        };
        let store = ChunkStore::format(world.env.clone(), world.open(), options).await.unwrap();
        let lane_set = LaneSet::new(world.env.clone(), CLUSTER, LaneConfig::default());
        for key in [KEY, OTHER] {
            declare(&lane_set, key);
        }
        lane_set.add(store).await.unwrap();
        for key in [KEY, OTHER] {
            lane_set.create_volume(key, volume(), BLOCKS * 4096, Compression::None).await.unwrap();
            fill(&world, &lane_set, key, 0..60, 1).await;
        }
        let lane = lane_set.lane(KEY).unwrap();
        let first = lane.snapshot().await.unwrap();
        fill(&world, &lane_set, KEY, 20..80, 2).await;
        lane.clone_volume(VolumeId(Uuid::from_u128(6)), first, 1).await.unwrap();
        let disk = lane_set.disk(KEY, volume(), 4096).unwrap();
        disk.copy(ByteRange { start: 0, len: 9 * 4096 }, 100 * 4096).await.unwrap();
        lane.snapshot().await.unwrap();
        fill(&world, &lane_set, KEY, 80..90, 1).await;
        drop((disk, lane));
        lane_set.close().await;
    });
    created.unwrap_or_else(|failure| panic!("{failure}"))
}

async fn fill(world: &World, lane_set: &SimLaneSet, key: LaneKey, blocks: std::ops::Range<u64>, with: u8) {
    let disk = lane_set.disk(key, volume(), 4096).unwrap();
    for block in blocks {
        disk.write(block * 4096, world.block(with), Durability::Fua).await.unwrap();
    }
}

async fn open(world: &World) -> SimLaneSet {
    let lane_set = LaneSet::new(world.env.clone(), CLUSTER, LaneConfig::default());
    for key in [KEY, OTHER] {
        declare(&lane_set, key);
    }
    lane_set.add(ChunkStore::open(world.env.clone(), world.open()).await.unwrap()).await.unwrap();
    lane_set
}

/// Returns true if the other lane still has its data and accepts writes.
async fn other_lane_works(world: &World, lane_set: &SimLaneSet) -> bool {
    fill(world, lane_set, OTHER, 60..62, 1).await;
    let disk = lane_set.disk(OTHER, volume(), 4096).unwrap();
    for block in 0..62 {
        let read = disk.read(block * 4096, pool().try_alloc(4096).unwrap()).await.unwrap();
        if read[..] != world.block(1)[..] {
            return false;
        }
    }
    lane_set.lane(OTHER).unwrap().check().await.unwrap().is_valid()
}

fn pool() -> BufPool {
    BufPool::on_heap(PoolPlan::for_bytes(1 << 20))
}

/// A checkpoint that is misdirected onto one of its deltas must not pass for that delta.
#[test]
fn checkpoint_in_place_of_its_delta_is_rejected() {
    let done = on(Some(&healthy_image()), |world| async move {
        let (at, mut state) = world.checkpoint();
        let byte = at as u64 - world.data_start(state.segment.0).await;
        state.earlier_deltas = vec![(state.segment, byte as u32)];
        world.put(at, &state).await;
        let error = open(&world).await.open(KEY).await.map(drop).unwrap_err().to_string();
        assert!(error.contains("unreadable checkpoint part"), "{error}");
    });
    done.unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn dangling_segment_reference_affects_only_its_lane() {
    let done = on(Some(&healthy_image()), |world| async move {
        let (at, mut state) = world.checkpoint();
        let is_data = |segment: &&mut SegmentRecord| segment.kind == SegmentKind::Log && segment.live > 0;
        state.segments.iter_mut().filter(is_data).for_each(|segment| segment.id.0 += 1000);
        world.put(at, &state).await;
        let named = "which is not in the segment table";

        let lane_set = open(&world).await;
        lane_set.open(OTHER).await.unwrap();
        lane_set.open(KEY).await.unwrap();
        let disk = lane_set.disk(KEY, volume(), 4096).unwrap();
        assert!(disk.read(0, pool().try_alloc(4096).unwrap()).await.is_err());
        // Overwrite existing blocks, so that the next checkpoint releases them.
        fill(&world, &lane_set, KEY, 80..90, 3).await;
        let closed = lane_set.lane(KEY).unwrap().close().await;
        assert!(matches!(&closed, Err(LaneError::Corrupt(what)) if what.contains(named)), "{closed:?}");
        assert!(other_lane_works(&world, &lane_set).await);
        lane_set.close().await;
        drop((disk, lane_set));

        let report = world.check().await;
        let is_affected = |found: &&Finding| found.key == Some(KEY);
        assert!(
            report.corruptions.iter().filter(is_affected).any(|found| found.description.contains(named)),
            "{report:?}"
        );
        assert_eq!(
            report.corruptions.iter().filter(is_affected).count(),
            report.corruptions.len(),
            "{report:?}"
        );
    });
    done.unwrap_or_else(|failure| panic!("{failure}"));
}

/// Returns a boundary value, a value near `now`, or a random value.
fn edge_value(rng: &mut Prng, now: u64) -> u64 {
    let (any, near) = (rng.next_u64(), now.wrapping_add(rng.below(7)).wrapping_sub(3));
    let some = [0, 1, 2, 9, near, near, u64::from(u32::MAX) - 1, u64::from(u32::MAX), u64::MAX, 1 << 63, any];
    some[rng.index(some.len())]
}

/// Mutates an entry such that it still decodes.
fn mutate_entry(rng: &mut Prng, entry: Entry) -> Entry {
    let mut bytes = entry.encode();
    let word = rng.index(4) * 4;
    let now = u32::from_le_bytes(bytes[word..word + 4].try_into().unwrap());
    bytes[word..word + 4].copy_from_slice(&(edge_value(rng, now.into()) as u32).to_le_bytes());
    Entry::decode(&bytes).unwrap_or(entry)
}

fn mutate_u32(rng: &mut Prng, number: &mut u32) {
    *number = edge_value(rng, u64::from(*number)) as u32;
}

fn mutate_origin(rng: &mut Prng, origin: &mut Option<(SnapshotNumber, u32)>) {
    *origin = Some((SnapshotNumber(edge_value(rng, 1) as u32), edge_value(rng, 1).max(1) as u32));
}

/// Mutates one random field of a checkpoint.
fn mutate(rng: &mut Prng, state: &mut Checkpoint) {
    let (volumes, snapshots, segments) = (state.volumes.len(), state.snapshots.len(), state.segments.len());
    let (volume, snapshot, segment) = (rng.index(volumes), rng.index(snapshots), rng.index(segments));
    let volume = &mut state.volumes[volume];
    let snapshot = &mut state.snapshots[snapshot];
    let segment = &mut state.segments[segment];
    match rng.below(30) {
        0 => state.sequence = edge_value(rng, state.sequence),
        1 => state.epoch.0 = edge_value(rng, state.epoch.0),
        2 => mutate_u32(rng, &mut state.position.offset),
        3 => state.position.segment.0 = edge_value(rng, state.position.segment.0),
        4 => mutate_u32(rng, &mut state.birth.0),
        5 => state.next_segment = edge_value(rng, state.next_segment),
        6 => mutate_u32(rng, &mut state.next_volume),
        7 => state.fanout_bits = rng.below(12) as u8,
        8 => mutate_u32(rng, &mut volume.number),
        9 => volume.size_bytes = edge_value(rng, volume.size_bytes),
        10 => volume.mapped = edge_value(rng, 60) as i64,
        11 => mutate_origin(rng, &mut volume.origin),
        12..=14 => volume.root.page = mutate_entry(rng, volume.root.page),
        15 => mutate_u32(rng, &mut snapshot.number.0),
        16 => snapshot.deleted = true,
        17 => drop(snapshot.volumes.pop()),
        18 => {
            let held = rng.index(snapshot.volumes.len());
            let held = &mut snapshot.volumes[held];
            match rng.below(4) {
                0 => mutate_u32(rng, &mut held.volume),
                1 => mutate_origin(rng, &mut held.origin),
                2 => held.size_bytes = edge_value(rng, held.size_bytes),
                _ => held.root.page = mutate_entry(rng, held.root.page),
            }
        }
        19 => segment.id.0 = edge_value(rng, segment.id.0),
        20 => segment.kind = SegmentKind::from_code(1 + rng.below(4) as u8).unwrap(),
        21 => {
            segment.targets = Some(
                (0..rng.below(3))
                    .map(|_| Target {
                        segment: SegmentId(edge_value(rng, 3)),
                        granules: edge_value(rng, 64) as u32,
                        end: edge_value(rng, 64) as u32,
                    })
                    .collect(),
            )
        }
        22 => segment.sealed = Some(edge_value(rng, 4096) as u32),
        23 => mutate_u32(rng, &mut segment.birth.0),
        24 => segment.live = edge_value(rng, 64) as i64,
        25 => drop(state.segments.pop()),
        26 => state.reflinks.clear(),
        27 => state.reflinks.iter_mut().for_each(|block| mutate_u32(rng, &mut block.count)),
        28 => state
            .reflinks
            .iter_mut()
            .for_each(|block| block.address.segment.0 = edge_value(rng, block.address.segment.0)),
        _ => state.thick.push(volume.number),
    }
}

impl World {
    /// Mutates an entry of the page at `root` and updates the page's checksum.
    async fn mutate_page(&self, rng: &mut Prng, root: &mut Root) {
        let address = root.page.address();
        let at = self.data_start(address.segment.0).await + u64::from(address.position) * 64;
        let len = usize::from(root.page.granules()) * 64;
        let bytes = self.control.image(self.disk).read(at, len);
        let mut entries = map_page::decode(&bytes, FANOUT).unwrap();
        let used: Vec<_> = (0..FANOUT).filter(|at| !entries[*at].is_empty()).collect();
        let (one, other) = (used[rng.index(used.len())], used[rng.index(used.len())]);
        entries[one] = if rng.below(4) == 0 { entries[other] } else { mutate_entry(rng, entries[one]) };
        let mut mutated = Vec::new();
        map_page::encode(entries.iter().copied(), &mut mutated);
        if mutated.len() == len {
            self.overwrite(at, &mutated).await;
            let (label, _) = place_of(&self.control.image(self.disk), at).unwrap();
            let seed = label.secret.checksum_seed();
            root.page = Entry::new(address, root.page.granules(), seed.checksum(&mutated), root.page.birth());
        }
    }
}

/// Runs host and administrative operations on the first lane, ignoring errors.
async fn use_all(world: &World, lane_set: &SimLaneSet) {
    let Some(lane) = lane_set.lane(KEY) else { return };
    for volume in lane.report().volumes {
        let disk = lane.disk(volume.number, 4096);
        for block in 0..BLOCKS {
            let _ = disk.read(block * 4096, pool().try_alloc(4096).unwrap()).await;
        }
        for block in (0..BLOCKS).step_by(3) {
            let _ = disk.write(block * 4096, world.block(7), Durability::Fua).await;
        }
        let _ = disk.discard(ByteRange { start: 0, len: 64 << 10 }).await;
        let _ = disk.copy(ByteRange { start: 40 * 4096, len: 9 * 4096 }, 90 * 4096).await;
    }
    let _ = lane.roll().await;
    let _ = lane.snapshot().await;
    for snapshot in lane.report().snapshots {
        for volume in lane.report().volumes {
            let _ = lane.diff(volume.number, snapshot.number, None, 0, 9).await;
        }
        let _ = lane.clone_volume(VolumeId(Uuid::from_u128(99)), snapshot.number, 1).await;
        let _ = lane.restore(snapshot.number).await;
        let _ = lane.delete_snapshot(snapshot.number).await;
    }
    let _ = lane.reclaim_space().await;
    let _ = lane.check().await;
    for volume in lane.report().volumes {
        let _ = lane.delete_volume(volume.number).await;
    }
    let _ = lane.close().await;
}

/// Each seed forges one checkpoint field or one map page.
#[test]
fn forged_metadata_does_not_affect_other_lanes() {
    let image = healthy_image();
    let (mut opened, mut rejected) = (0, 0);
    for seed in seeds(0..60) {
        let outcome = Rc::new(Cell::new(None));
        let result = Rc::clone(&outcome);
        let done = on(Some(&image), move |world| async move {
            let mut rng = Prng::split(seed, "forged", 0);
            let (at, mut state) = world.checkpoint();
            if rng.below(3) == 0 {
                let volume = rng.index(state.volumes.len());
                world.mutate_page(&mut rng, &mut state.volumes[volume].root).await;
            } else {
                mutate(&mut rng, &mut state);
            }
            world.put(at, &state).await;
            let lane_set = open(&world).await;
            result.set(Some(lane_set.open(KEY).await.is_ok()));
            lane_set.open(OTHER).await.unwrap();
            use_all(&world, &lane_set).await;
            assert!(other_lane_works(&world, &lane_set).await);
            lane_set.close().await;
            let _ = world.check().await;
        });
        done.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        if outcome.get() == Some(true) { opened += 1 } else { rejected += 1 }
    }
    println!("opened {opened} times, refused {rejected} times");
    assert!(opened > 0 && rejected > 0, "{opened} {rejected}");
}
