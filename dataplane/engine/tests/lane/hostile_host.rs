//! A host fills its volume with forgeries of every on-disk structure, while the node crashes again and again.
//!
//! Slots are reused without being erased, so the forgeries come to lie behind the end of the log, where recovery looks
//! for more records and for markers. They are made by the engine's own encoders. The host knows more than any interface
//! shows: the lane's key, its epoch, its segment numbers, and the offset at which each block will be stored. It lacks only
//! the secrets of the segments, and guesses that they follow from the lane's key, as they do with a planted bug.
//!
//! Another host leaves data that has the checksum of a victim's future block, if the lane's checksum seed is 0.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::format::batch::{self, Item, ItemKind};
use ashlar_engine::format::checkpoint::Checkpoint;
use ashlar_engine::format::lane_record::{LaneRecord, Run, RunEnd, Version};
use ashlar_engine::format::record::{Extent, Header, MAGIC, encode_header};
use ashlar_engine::format::relocation_index::RelocationIndex;
use ashlar_engine::format::store::{Content, Label, SlotHeader, StateFrame, Superblock};
use ashlar_engine::ids::{
    BLOCK_BYTES, Birth, ChecksumSeed, ChunkId, Epoch, SecretGenerator, SegmentId, SegmentKind,
    SnapshotNumber, StoreSet,
};
use ashlar_engine::map::Address;
use ashlar_engine::store::pool::Pool;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::units::ByteRange;
use ashlar_env::{Buf, Clock};
use ashlar_sim::{Crash, DiskGeometry, Failure, Prng, Profile, Sim, SimEnv};

use super::formats::structures::checkpoint;
use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::{colliding_with_zeros, filled, id, read, write};
use crate::harness::world::{LANE, SimLane, World, tiny};
use crate::seeds::{reproducible, seeds};

const SECTOR_BYTES: usize = 512;

/// The size of each write, and of the victim's data, in bytes.
const WRITE_BYTES: usize = 16 << 10;

/// The hostile host's volume holds this many writes.
const WRITES_PER_VOLUME: usize = 4;

const VICTIM: u32 = 1;
const HOSTILE: u32 = 2;
const CRASHES: usize = 8;

/// A freed slot usually gets one of this many next segment numbers.
const NUMBERS_AHEAD: u64 = 12;

#[derive(Clone, Copy, Debug)]
enum Structure {
    /// A record that claims that many more records have been acknowledged than the log has.
    Record,
    /// A marker that is newer than all others, and names no checkpoint.
    Marker,
    /// A checkpoint that is newer than all others, and has neither volumes nor snapshots.
    Checkpoint,
    Batch,
    RelocationIndex,
    SlotHeader,
    Superblock,
    StateFrame,
}

const ALL: [Structure; 8] = [
    Structure::Record,
    Structure::Marker,
    Structure::Checkpoint,
    Structure::Batch,
    Structure::RelocationIndex,
    Structure::SlotHeader,
    Structure::Superblock,
    Structure::StateFrame,
];

/// What the host knows before a write.
struct Knowledge {
    superblock: Superblock,
    epoch: Epoch,
    newest_segment: SegmentId,
    /// The offset in its log segment at which the data of the write will be stored.
    offset: u32,
}

impl Knowledge {
    fn of(world: &World, pool: &Pool<SimEnv, TestDisk>) -> Self {
        let first_sector = world.control.image(world.disks[0]).read(0, SECTOR_BYTES);
        let superblock = Superblock::decode(&first_sector.try_into().unwrap()).unwrap();
        let newest = pool.list(None).into_iter().max_by_key(|stat| stat.id.segment).unwrap();
        let mut log_end = 0;
        for store in pool.stores() {
            let open_logs = store
                .list(None)
                .into_iter()
                .filter(|it| it.id.kind == SegmentKind::Log && it.sealed.is_none());
            log_end = open_logs.filter_map(|it| store.open(it.id)?.end()).fold(log_end, u32::max);
        }
        // The record has a header, and must leave space for the one that ends the segment.
        let fits =
            log_end as usize + WRITE_BYTES + 2 * SECTOR_BYTES <= superblock.geometry.chunk_bytes() as usize;
        let offset = if fits { log_end } else { 0 } + SECTOR_BYTES as u32;
        Self { superblock, epoch: newest.epoch, newest_segment: newest.id.segment, offset }
    }

    /// Returns a forgery for byte `offset` of `segment`.
    fn forge(&self, structure: Structure, segment: SegmentId, offset: u32) -> Vec<u8> {
        let secret = SecretGenerator::predictable(LANE.key).secret_of(segment);
        let key = secret.at(offset);
        let device = self.superblock.device;
        let sequence = 1 << 50;
        // The slot is usually reused after a restart, so only a later epoch makes a forgery the newest.
        let epoch = Epoch(self.epoch.0 + CRASHES as u64);
        let record = |sequence, extent: Extent<'_>| {
            let header = Header {
                epoch: self.epoch,
                sequence,
                previous: 0,
                copy_bytes: 0,
                in_flight: 0,
                payload_bytes: 0,
                align_shift: 9,
            };
            let mut bytes = Vec::new();
            encode_header(&header, [extent].into_iter(), key, &mut bytes);
            bytes
        };
        let mut bytes = match structure {
            Structure::Record => record(sequence, Extent::Unmap { volume: VICTIM, first: 0, count: 4 }),
            Structure::Marker => {
                let end = RunEnd::Open { floor: 1, limit: None };
                let runs = vec![Run { epoch, first: segment, replicas: StoreSet::first(1), end }];
                let marker = LaneRecord { version: Version { epoch, revision: 1 }, root: None, runs };
                record(1, Extent::Marker(&marker.encode()))
            }
            Structure::Checkpoint => {
                let empty = checkpoint().part(Vec::new());
                let bytes =
                    Checkpoint { lane: LANE, segment, offset, sequence, epoch, is_part: false, ..empty }
                        .encode(secret);
                assert!(Checkpoint::decode(&bytes, key).is_some());
                bytes
            }
            Structure::Batch => {
                let header = batch::Header { items: 1, lead_bytes: 64, payload_bytes: 64 };
                let (fixed, descriptors) = batch::encode(&header, &[self.item(offset)], key);
                [&fixed[..], &[0; 64], &descriptors].concat()
            }
            Structure::RelocationIndex => {
                let mut index = RelocationIndex::default();
                index.push(segment, &self.item(offset));
                index.encode(key, SECTOR_BYTES, SECTOR_BYTES).unwrap()
            }
            Structure::SlotHeader => {
                let id = ChunkId::original(LANE, segment, SegmentKind::Checkpoint, 0);
                let content = Content::Open(Label { id, epoch: self.epoch, secret });
                SlotHeader { device, slot: offset / 4096, sequence, content }.encode().into()
            }
            Structure::Superblock => self.superblock.encode().into(),
            Structure::StateFrame => {
                StateFrame { device, sequence, previous: 0, payload_bytes: 0, payload_crc: 0 }.encode().into()
            }
        };
        assert!(bytes.len() <= SECTOR_BYTES);
        bytes.resize(SECTOR_BYTES, 0);
        bytes
    }

    /// Returns an item that claims that a block of the victim has been relocated into the batch at `offset`.
    fn item(&self, offset: u32) -> Item {
        let address = Address { segment: self.newest_segment, position: 8 };
        let checksum = SecretGenerator::predictable(LANE.key).checksum_seed().checksum(&[0; 64]);
        let position = offset / 64 + 1;
        Item {
            kind: ItemKind::Block,
            volume: VICTIM,
            block: 0,
            granules: 1,
            checksum,
            birth: Birth::FIRST,
            address,
            position,
        }
    }

    /// Returns the data of one write: in each sector one of `structures`, for a segment that may reuse the slot.
    fn forgeries(&self, structures: &[Structure], rng: &mut Prng) -> Vec<u8> {
        let sector = |offset| {
            let segment = SegmentId(self.newest_segment.0 + 1 + rng.below(NUMBERS_AHEAD));
            self.forge(structures[rng.index(structures.len())], segment, offset)
        };
        (self.offset..).step_by(SECTOR_BYTES).take(WRITE_BYTES / SECTOR_BYTES).flat_map(sector).collect()
    }
}

/// Asserts that the victim's volume and snapshot, and the hostile host's own volume, have the data that was written.
async fn assert_intact(lane: &SimLane, snapshot: SnapshotNumber, own: &[Vec<u8>]) {
    let range = ByteRange { start: 0, len: WRITE_BYTES as u64 };
    assert!(lane.read_snapshot(VICTIM, snapshot, &[range]).await.unwrap() == filled(WRITE_BYTES, 1)[..]);
    assert!(read(lane, VICTIM, 0, WRITE_BYTES).await == filled(WRITE_BYTES, 2)[..]);
    assert!(read(lane, HOSTILE, 0, WRITES_PER_VOLUME * WRITE_BYTES).await == own.concat());
}

async fn attack(world: World, env: SimEnv, structures: &[Structure], mut rng: Prng) {
    let mut pool = world.format_pool().await;
    let mut lane = world.create(&world.lane_stores(pool.clone()).await).await;
    for volume in [VICTIM, HOSTILE] {
        assert_eq!(lane.create_volume(id(volume.into()), 1 << 20).await, Ok(volume));
    }
    write(&lane, VICTIM, 0, WRITE_BYTES, 1).await;
    let snapshot = lane.snapshot().await.unwrap();
    write(&lane, VICTIM, 0, WRITE_BYTES, 2).await;
    let mut own = vec![vec![0; WRITE_BYTES]; WRITES_PER_VOLUME];
    for _ in 0..CRASHES {
        for nth in (0..WRITES_PER_VOLUME).cycle().take(8 + rng.index(24)) {
            own[nth] = Knowledge::of(&world, &pool).forgeries(structures, &mut rng);
            let data = Buf::from_heap(own[nth][..].into());
            lane.disk(HOSTILE, 4096).write((nth * WRITE_BYTES) as u64, data, Durability::Fua).await.unwrap();
        }
        env.sleep_until(env.now().plus(Duration::from_micros(rng.below(2000)))).await;
        drop((lane, pool));
        world.restart(if rng.below(2) == 0 { Crash::Power } else { Crash::Process });
        pool = world.open_pool().await;
        lane = match world.open_on(&pool).await {
            Ok((lane, _)) => lane,
            Err(error) => return env.fail("recovery", error.to_string()),
        };
        assert_intact(&lane, snapshot, &own).await;
    }
    let report = lane.check().await.unwrap();
    assert!(report.is_valid(), "{report:?}");
    lane.scrub(u64::MAX).await;
    assert_eq!(lane.report().scrub.corruptions, []);
}

fn run(seed: u64, structures: &'static [Structure], predictable_secrets: bool) -> Result<(), Failure> {
    let sim = reproducible(Sim::new(seed, Profile::fault_free()));
    let control = sim.control();
    let mut config = tiny(seed);
    config.planted.predictable_secrets = predictable_secrets;
    let replicas = 1 + (seed % 3) as usize;
    // Small disks reuse their slots soon. A discard leaves the old bytes in place.
    let geometry = DiskGeometry { discard_zeroes: false, ..DiskGeometry::of_bytes(65 << 16) };
    let mut world = World::with_disks(&control, config, &vec![geometry; replicas]);
    world.replicas = replicas;
    let rng = Prng::split(seed, "hostile host", 0);
    control.goal_on(control.node("driver", 1), 0, move |env| attack(world, env, structures, rng));
    sim.run().map(drop)
}

#[test]
fn forgeries_in_the_blocks_of_a_host_change_nothing() {
    for seed in seeds(0..12) {
        // Only records, markers and the duplicates of checkpoints are searched for, so they get runs of their own.
        let structures: &[Structure] = [&ALL, &ALL[..1], &ALL[1..2], &ALL[2..3]][(seed / 3 % 4) as usize];
        run(seed, structures, false).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn forgeries_take_effect_if_the_secrets_are_predictable() {
    for structures in [&[Structure::Record], &[Structure::Marker]] {
        let seed = (0..200).find(|seed| run(*seed, structures, true).is_err());
        let seed = seed.unwrap_or_else(|| panic!("no forged {structures:?} has taken effect"));
        println!("{structures:?}: seed {seed}");
        // It takes both the bug and these forgeries.
        run(seed, structures, false).unwrap_or_else(|failure| panic!("{failure}"));
        run(seed, &[Structure::Superblock], true).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

/// Has the victim overwrite a block with zeros, while the hostile host fills the slots with the last sector of a block
/// that collides with zeros. A power failure persists all of the victim's record but that sector. Returns the recovered block.
async fn tear_write_over_collision(world: World) -> Vec<u8> {
    let colliding = colliding_with_zeros();
    assert_eq!(ChecksumSeed(0).checksum(&colliding), ChecksumSeed(0).checksum(&[0; BLOCK_BYTES]));
    let planted = &colliding[BLOCK_BYTES - SECTOR_BYTES..];
    let lane = world.create(&world.format().await).await;
    for volume in [VICTIM, HOSTILE] {
        assert_eq!(lane.create_volume(id(volume.into()), 1 << 20).await, Ok(volume));
    }
    let image = || {
        let image = world.control.image(world.disks[0]);
        image.read(0, image.size_bytes as usize)
    };
    let mut rounds = 0..100;
    let lost_sector = loop {
        let round = rounds.next().expect("the log reuses a slot that the hostile host has filled");
        for _ in 0..12 + round % 5 {
            let data = Buf::from_heap(planted.repeat(WRITE_BYTES / SECTOR_BYTES).into());
            lane.disk(HOSTILE, 4096).write(0, data, Durability::Fua).await.unwrap();
        }
        write(&lane, VICTIM, BLOCK_BYTES as u64, BLOCK_BYTES, 1).await;
        let before = image();
        // A write of nothing but zeros would have no payload.
        let data = [[2; BLOCK_BYTES], [0; BLOCK_BYTES]].concat();
        lane.disk(VICTIM, 4096).write(0, Buf::from_heap(data[..].into()), Durability::Fua).await.unwrap();
        let after = image();
        // The victim's record is one sector of header, and the data.
        let is_last_sector = |at: &usize| {
            let (header, payload) = after[at - data.len()..at + SECTOR_BYTES].split_at(SECTOR_BYTES);
            header.starts_with(&MAGIC) && payload == data && before[*at..].starts_with(planted)
        };
        if let Some(at) = (data.len()..after.len()).step_by(SECTOR_BYTES).find(is_last_sector) {
            break at as u64;
        }
    };
    drop(lane);
    world.restart(Crash::Power);
    world.disk(0).write(lost_sector, Buf::from_heap(planted.into()), Durability::Fua).await.unwrap();
    let (lane, _) = world.open().await.unwrap();
    read(&lane, VICTIM, BLOCK_BYTES as u64, BLOCK_BYTES).await
}

fn block_after_torn_write(unseeded_checksums: bool) -> Vec<u8> {
    let sim = reproducible(Sim::new(0, Profile::fault_free()));
    let control = sim.control();
    let mut config = tiny(0);
    config.planted.unseeded_checksums = unseeded_checksums;
    let geometry = DiskGeometry { discard_zeroes: false, ..DiskGeometry::of_bytes(65 << 16) };
    let world = World::new(&control, config, geometry);
    let block = Rc::new(Cell::new(Vec::new()));
    let result = Rc::clone(&block);
    control.goal_on(control.node("driver", 1), 0, move |_| async move {
        result.set(tear_write_over_collision(world).await);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    block.take()
}

#[test]
fn a_colliding_block_behind_a_torn_write_is_rejected() {
    assert!(block_after_torn_write(false) == filled(BLOCK_BYTES, 1)[..]);
}

#[test]
fn a_colliding_block_behind_a_torn_write_is_read_if_checksums_have_no_seed() {
    assert!(block_after_torn_write(true) == colliding_with_zeros());
}
