//! Runs recovery on a copy of the current disks in a second simulation, so that the live lane can be compared
//! with the recovered one. Also checks invariants that hold only when the lane is idle: replicas match, space
//! accounting adds up, and nothing leaks after the lane is closed.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::{Chunks, Seal};
use ashlar_engine::encryption::LaneCipher;
use ashlar_engine::format::scan::scan;
use ashlar_engine::format::store::{
    Content, HEADER_BYTES, Label, PAGE_BYTES, SUPERBLOCK_BYTES, SlotHeader, Superblock,
};
use ashlar_engine::ids::{ChunkId, DeviceClass, SegmentId, SegmentKind, SegmentSecret};
use ashlar_engine::store::pool::Pool;
use ashlar_engine::testing::is_valid_stripe;
use ashlar_env::Clock;
use ashlar_sim::{DiskImage, Profile, Sim, SimEnv};

use crate::epochs::check_epochs;
use crate::harness::faulty_disk::TestDisk;
use crate::harness::world::{LANE, SimLane, World};

/// Long enough for a lane without writers to finish all background work.
const IDLE: Duration = Duration::from_secs(20);

/// Long enough for a disk without faults to create or to delete a chunk.
const HEADER_WRITE_TIME_MAX: Duration = Duration::from_millis(100);

/// The name of each volume version, and a checksum of its map.
pub type MapHashes = Vec<(String, u64)>;

/// Starts a node on copies of the disks, checks it, and returns the checksums of its maps.
///
/// # Errors
/// Returns a description of the first check that failed.
pub fn start(world: &World) -> Result<MapHashes, String> {
    let sim = Sim::new(1, Profile::fault_free()).reproduce_by("the command of the enclosing simulation");
    let control = sim.control();
    let copy = world.copy_to(&control);
    let found = Rc::new(RefCell::new(None));
    let (result, driver) = (Rc::clone(&found), control.node("beside", 1));
    control.goal_on(driver, 0, move |env| async move {
        *result.borrow_mut() = Some(recover_and_check(&copy, &env).await);
    });
    sim.run().map_err(|failure| failure.to_string())?;
    found.take().expect("the goal was reached")
}

async fn recover_and_check(world: &World, env: &SimEnv) -> Result<MapHashes, String> {
    let pool = world.open_pool().await;
    let (lane, _) = world.open_on(&pool).await.map_err(|error| format!("open: {error}"))?;
    let report = lane.check().await.map_err(|error| format!("check: {error}"))?;
    let maps = lane.maps().await.map_err(|error| format!("maps: {error}"))?;
    if !report.is_valid() || !maps.miscounted.is_empty() {
        return Err(format!("the check failed: {report:?}; miscounted: {:?}", maps.miscounted));
    }
    let has_all_devices = world.absent.borrow().is_empty();
    if has_all_devices {
        rebuild_all(env, &lane).await?;
    }
    env.sleep_until(env.now().plus(IDLE)).await;
    // The last step of the background work may be under way. A slot is neither free nor listed while its header is being written.
    let deadline = env.now().plus(HEADER_WRITE_TIME_MAX);
    while check_slots(&pool).is_err() && env.now() < deadline {
        env.sleep_until(env.now().plus(Duration::from_millis(10))).await;
    }
    check_replicas_match(world)?;
    if has_all_devices {
        check_stripes(world, &lane)?;
    }
    check_space_accounting(&lane, &pool, has_all_devices).await?;
    lane.close().await.map_err(|error| format!("close: {error}"))?;
    drop((lane, pool));
    env.sleep_until(env.now().plus(IDLE)).await;
    match world.control.task_count(world.node) {
        0 => Ok(maps.hashes),
        left => Err(format!("{left} tasks were leaked")),
    }
}

async fn rebuild_all(env: &SimEnv, lane: &SimLane) -> Result<(), String> {
    for _ in 0..4 {
        lane.rebuild(|_, _| {}).await.map_err(|error| format!("rebuild: {error}"))?;
        if lane.replication_status().degraded_segments == 0 {
            return Ok(());
        }
        env.sleep_until(env.now().plus(Duration::from_millis(50))).await;
    }
    Err(format!("some replicas were not rebuilt: {:?}", lane.replication_status()))
}

/// A sealed chunk on a disk.
pub struct Sealed {
    pub id: ChunkId,
    pub secret: SegmentSecret,
    seal: Seal,
    /// The offset of `bytes` on the disk.
    pub start: u64,
    pub bytes: Vec<u8>,
    align_bytes: usize,
}

impl Sealed {
    /// Returns true if the first `length` bytes are whole records or batches with valid checksums.
    fn is_valid_to(&self, length: usize) -> bool {
        scan(self.id.kind, self.secret, true, self.align_bytes, &self.bytes[..length]).corrupt.is_empty()
    }

    /// Returns true if the chunks are either identical or both valid, up to the end of the shorter one. A takeover may end
    /// a segment before the seal of an absent replica. Padding between records and batches has no checksum, so a rebuilt
    /// replica holds whatever was read there.
    fn matches(&self, other: &Self) -> bool {
        let length = self.bytes.len().min(other.bytes.len());
        self.bytes[..length] == other.bytes[..length]
            || (self.is_valid_to(length) && other.is_valid_to(length))
    }
}

/// Returns the sealed chunks on a disk.
pub fn sealed(image: &DiskImage) -> Vec<Sealed> {
    let sealed = |Slot { label, seal, start, align_bytes, .. }| {
        let seal: Seal = seal?;
        let bytes = image.read(start, seal.length as usize);
        Some(Sealed { id: label.id, secret: label.secret, seal, start, bytes, align_bytes })
    };
    slots(image).into_iter().filter_map(sealed).collect()
}

/// A slot with an open or a sealed chunk.
pub struct Slot {
    pub label: Label,
    pub seal: Option<Seal>,
    /// The offsets of the start and the end of its data on the disk.
    pub start: u64,
    end: u64,
    align_bytes: usize,
}

/// Returns the slots of a disk that hold an open or a sealed chunk. A blank disk has none.
pub fn slots(image: &DiskImage) -> Vec<Slot> {
    read_slots(&|start, len| image.read(start, len))
}

/// Returns the [`slots`] of the disk whose bytes `read` returns, given an offset and a length.
pub fn read_slots(read: &dyn Fn(u64, usize) -> Vec<u8>) -> Vec<Slot> {
    let superblock: [u8; SUPERBLOCK_BYTES] =
        read(0, SUPERBLOCK_BYTES).try_into().expect("it has this length");
    let Ok(Superblock { geometry, .. }) = Superblock::decode(&superblock) else { return Vec::new() };
    let used = |slot| {
        let copies = [0, u64::from(PAGE_BYTES)].into_iter().filter_map(|at| {
            let bytes = read(geometry.slot_start(slot) + at, HEADER_BYTES);
            SlotHeader::decode(&bytes.try_into().expect("it has this length")).ok()
        });
        let (label, seal) = match copies.max_by_key(|header| header.sequence)?.content {
            Content::Open(label) => (label, None),
            Content::Sealed(label, seal) => (label, Some(seal)),
            Content::Free => return None,
        };
        let start = geometry.data_start(slot);
        let end = start + u64::from(geometry.chunk_bytes());
        Some(Slot { label, seal, start, end, align_bytes: geometry.align_bytes as usize })
    };
    (0..geometry.slots).filter_map(used).collect()
}

/// Returns the label of the chunk that holds byte `at` of a disk, and the offset of that byte in the chunk.
pub fn place_of(image: &DiskImage, at: u64) -> Option<(Label, u32)> {
    let slot = slots(image).into_iter().find(|slot| (slot.start..slot.end).contains(&at))?;
    Some((slot.label, (at - slot.start) as u32))
}

/// Checks that the replicas of each sealed segment match and do not exceed the replica count, and that each
/// log segment has a single writer.
fn check_replicas_match(world: &World) -> Result<(), String> {
    let cipher = world.key.as_ref().map(|key| LaneCipher::on_heap(LANE, key)).unwrap_or_default();
    let mut segments: BTreeMap<SegmentId, Sealed> = BTreeMap::new();
    for at in (0..world.disks.len()).filter(|at| !world.absent.borrow().contains(at)) {
        let chunks = sealed(&world.control.image(world.disks[at])).into_iter();
        for mut chunk in chunks.filter(|chunk| chunk.id.lane == LANE) {
            let id = chunk.id;
            cipher.decrypt(id.segment, 0, &mut chunk.bytes);
            if id.kind == SegmentKind::Log
                && let Err(what) = check_epochs(chunk.secret, &chunk.bytes)
                && chunk.is_valid_to(chunk.bytes.len())
            {
                return Err(format!("{id:?}: {what}"));
            }
            if usize::from(id.store_number) >= world.replicas {
                return Err(format!("{id:?} exceeds the replica count"));
            }
            let Some(first) = segments.get(&id.segment) else {
                segments.insert(id.segment, chunk);
                continue;
            };
            if !first.matches(&chunk) {
                let at = first.bytes.iter().zip(&chunk.bytes).position(|(one, other)| one != other);
                let seals = (first.seal, chunk.seal);
                return Err(format!("{:?} and {id:?} differ at byte {at:?}, sealed {seals:?}", first.id));
            }
        }
    }
    Ok(())
}

/// Checks that the disks hold exactly the lane's stripes, each with correct parity and on distinct devices.
pub fn check_stripes(world: &World, lane: &SimLane) -> Result<(), String> {
    let mut stripes: BTreeMap<SegmentId, Vec<Sealed>> = BTreeMap::new();
    for at in (0..world.disks.len()).filter(|at| !world.absent.borrow().contains(at)) {
        let (chunks, mut seen) = (sealed(&world.control.image(world.disks[at])), BTreeSet::new());
        for chunk in chunks.into_iter().filter(|chunk| chunk.id.lane == LANE.shards()) {
            if !seen.insert(chunk.id.segment) {
                return Err(format!("disk {at} has two shards of stripe {}", chunk.id.segment.0));
            }
            stripes.entry(chunk.id.segment).or_default().push(chunk);
        }
    }
    for (number, shards) in &mut stripes {
        shards.sort_by_key(|shard| shard.id.shard_index());
        let bytes: Vec<_> = shards.iter().map(|shard| &shard.bytes[..]).collect();
        if !world.codes.iter().any(|code| is_valid_stripe(*code, &bytes)) {
            let ids: Vec<_> = shards.iter().map(|shard| shard.id.shard_index()).collect();
            return Err(format!("stripe {} with shards {ids:?} is incomplete or has wrong parity", number.0));
        }
    }
    match lane.replication_status().shards.stripes {
        count if count == stripes.len() as u64 => Ok(()),
        count => Err(format!("the lane has {count} stripes, but the disks have {}", stripes.len())),
    }
}

/// Checks that each slot is free, has a chunk, or is lost.
fn check_slots(pool: &Pool<SimEnv, TestDisk>) -> Result<(), String> {
    for store in pool.stores() {
        let (slots, free) = (store.info().slots as usize, store.free_with_reserve() as usize);
        let (held, lost) = (store.list(None).len(), store.lost().len());
        if free + held + lost != slots {
            return Err(format!("of {slots} slots {free} are free, {held} have chunks, {lost} are lost"));
        }
    }
    Ok(())
}

/// Checks the space accounting: every slot is accounted for, live data fits into its segments, and the data
/// exclusive to each version does not exceed the live data.
async fn check_space_accounting(
    lane: &SimLane,
    pool: &Pool<SimEnv, TestDisk>,
    has_all_devices: bool,
) -> Result<(), String> {
    check_slots(pool)?;
    let held = pool.stores().into_iter().flat_map(|store| store.list(None));
    let chunks = held.filter(|stat| stat.id.lane.key == LANE.key).count() as u64;
    let report = lane.report();
    let chunk_bytes = u64::from(pool.info().chunk_bytes);
    if report.physical_bytes != chunks * chunk_bytes {
        return Err(format!("{chunks} chunks are reported as {} bytes", report.physical_bytes));
    }
    let mut exclusive = 0;
    for volume in &report.volumes {
        if volume.stored_bytes > volume.mapped_bytes {
            return Err(format!("more is stored than mapped: {volume:?}"));
        }
        exclusive += lane.exclusive_bytes_of(volume.number).await.map_err(|error| error.to_string())?;
    }
    for snapshot in &report.snapshots {
        exclusive += lane.exclusive_bytes(snapshot.number).await.map_err(|error| error.to_string())?;
    }
    let copies = if has_all_devices && report.shard_bytes == 0 { u64::from(report.replicas) } else { 1 };
    if exclusive > report.live_bytes || report.live_bytes * copies > report.physical_bytes {
        return Err(format!(
            "{exclusive} exclusive bytes with {copies} replicas exceed the totals: {report:?}"
        ));
    }
    let free: u64 = pool.stores().iter().map(|store| u64::from(store.free_with_reserve())).sum();
    if pool.reserved_chunks(DeviceClass::ANY) > free {
        return Err(format!(
            "{} chunks are reserved, but only {free} are free",
            pool.reserved_chunks(DeviceClass::ANY)
        ));
    }
    Ok(())
}
