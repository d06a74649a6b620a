//! Corrupt checkpoints. Recovery falls back to the duplicate record of the newest checkpoint. If both records
//! are corrupt, the lane stays closed: the segments of an older checkpoint may have been deleted.

use std::collections::BTreeMap;

use ashlar_engine::ids::TagPurpose;
use ashlar_engine::lane::{LaneConfig, LaneError};
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::{BufPool, buf::PoolPlan};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimDisk, SimEnv};

use crate::harness::cold_start::place_of;
use crate::harness::helpers::{filled, id, read};
use crate::harness::world::{LANE, SimLane, World, tiny};
use crate::seeds::reproducible;

pub const DISK_BYTES: u64 = 8 << 20;
const BLOCKS: u64 = 160;
const ROUNDS: u8 = 24;

fn raw(world: &World) -> SimDisk {
    world.control.env(world.node, 0).open_disk(world.disks[0])
}

/// Returns the disk offsets, in bytes, of each checkpoint and its duplicate, by sequence number.
async fn checkpoints(world: &World) -> BTreeMap<u64, Vec<u64>> {
    let pool = BufPool::on_heap(PoolPlan::for_bytes(4 << 20));
    let mut found = BTreeMap::<u64, Vec<u64>>::new();
    for start in (0..DISK_BYTES).step_by(1 << 20) {
        let bytes = raw(world).read(start, pool.alloc(1 << 20).await).await.unwrap();
        for (sector, at) in bytes.as_chunks::<512>().0.iter().zip((start..).step_by(512)) {
            if sector.starts_with(b"ASHLchk\n") {
                let sequence = u64::from_le_bytes(sector[16..24].try_into().unwrap());
                found.entry(sequence).or_default().push(at);
            }
        }
    }
    found
}

/// Returns the disk offsets, in bytes, of the newest checkpoint and its duplicate.
pub async fn newest(world: &World) -> Vec<u64> {
    checkpoints(world).await.pop_last().expect("there is a checkpoint").1
}

/// Flips a bit at offset `byte` from each of `offsets`. A second call undoes the corruption.
pub async fn flip_bits(world: &World, offsets: &[u64], byte: usize) {
    let pool = BufPool::on_heap(PoolPlan::for_bytes(4 << 20));
    for offset in offsets {
        let mut sector = raw(world).read(*offset, pool.alloc(512).await).await.unwrap();
        sector[byte] ^= 1;
        raw(world).write(*offset, sector.freeze(), Durability::Fua).await.unwrap();
    }
}

/// Rewrites the checkpoints at `offsets` with a future format version.
async fn make_newer(world: &World, offsets: &[u64]) {
    let pool = BufPool::on_heap(PoolPlan::for_bytes(4 << 20));
    // A duplicate has the tag of its original.
    let (label, original) = place_of(&world.control.image(world.disks[0]), offsets[0]).unwrap();
    for offset in offsets {
        let mut bytes = raw(world).read(*offset, pool.alloc(64 << 10).await).await.unwrap();
        let len = u32::from_le_bytes(bytes[12..16].try_into().unwrap()) as usize;
        assert!(len <= bytes.len(), "{len}");
        bytes[8..12].copy_from_slice(&999_u32.to_le_bytes());
        let tag =
            label.secret.at(original).tag_of_parts(TagPurpose::Checkpoint, &[&bytes[..64], &bytes[80..len]]);
        bytes[64..80].copy_from_slice(&tag);
        raw(world).write(*offset, bytes.freeze(), Durability::Fua).await.unwrap();
    }
}

/// Issues random writes, which trigger checkpoints and compaction.
async fn work(lane: &SimLane, env: &SimEnv, round: u8, patterns: &mut [u8]) {
    use ashlar_env::Rng;
    for _ in 0..30 + env.random_below(60) {
        let block = env.random_below(BLOCKS);
        let write = lane.disk(1, 512).write(block * 4096, filled(4096, round + 1), Durability::Fua);
        write.await.unwrap();
        patterns[block as usize] = round + 1;
    }
}

async fn assert_contents(lane: &SimLane, patterns: &[u8]) {
    for (block, with) in (0..).zip(patterns).filter(|(_, with)| **with > 0) {
        assert!(
            read(lane, 1, block * 4096, 4096).await == filled(4096, *with)[..],
            "block {block} has wrong data"
        );
    }
}

/// Corrupts the checkpoint records that `offsets` selects, in each round at a different offset of at least
/// `from` bytes. Returns how often the lane failed to open.
fn corrupt_and_reopen(
    seed: u64,
    from: usize,
    offsets: impl Fn(BTreeMap<u64, Vec<u64>>) -> Vec<u64> + 'static,
) -> u32 {
    let sim = reproducible(Sim::new(seed, Profile::fault_free()));
    let control = sim.control();
    let config = LaneConfig { free_share_min: 256, table_bytes_max: 1000, ..tiny(3) };
    let mut world = World::new(&control, config, DiskGeometry::of_bytes(DISK_BYTES));
    world.slot_bytes = 128 << 10;
    let rejected = std::rc::Rc::new(std::cell::Cell::new(0));
    let (chaos, count) = (control.node("chaos", 1), std::rc::Rc::clone(&rejected));
    control.goal_on(chaos, 0, |env| async move {
        let mut lane = world.create(&world.format().await).await;
        lane.create_volume(id(1), BLOCKS * 4096).await.unwrap();
        let mut patterns = vec![0; BLOCKS as usize];
        for round in 0..ROUNDS {
            work(&lane, &env, round, &mut patterns).await;
            drop(lane);
            world.restart(Crash::Power);
            let (offsets, byte) = (offsets(checkpoints(&world).await), from + usize::from(round) * 5 % 128);
            flip_bits(&world, &offsets, byte).await;
            lane = match world.open().await {
                Ok((lane, _)) => lane,
                Err(error) => {
                    assert!(matches!(error, LaneError::Incomplete(_)), "{error}");
                    count.set(count.get() + 1);
                    world.restart(Crash::Process);
                    flip_bits(&world, &offsets, byte).await;
                    world.open().await.expect("nothing was changed").0
                }
            };
            assert_contents(&lane, &patterns).await;
        }
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    rejected.get()
}

#[test]
fn either_duplicate_of_a_checkpoint_suffices() {
    let newest = |mut all: BTreeMap<u64, Vec<u64>>| all.pop_last().expect("there is a checkpoint").1;
    assert_eq!(corrupt_and_reopen(5, 0, move |all| newest(all)[..1].to_vec()), 0);
    assert_eq!(corrupt_and_reopen(5, 0, move |all| newest(all)[1..].to_vec()), 0);
    // Corrupt a later byte, so that the header still has the right length.
    assert_eq!(corrupt_and_reopen(5, 100, move |all| newest(all)[..1].to_vec()), 0);
    // Also corrupt the checkpoints that the newest one depends on.
    assert_eq!(corrupt_and_reopen(5, 100, |all| all.values().map(|offsets| offsets[0]).collect()), 0);
}

#[test]
fn older_checkpoint_is_not_used_once_its_segments_are_deleted() {
    let newest = |mut all: BTreeMap<u64, Vec<u64>>| all.pop_last().expect("there is a checkpoint").1;
    assert!((5..8).any(|seed| corrupt_and_reopen(seed, 100, newest) > 0));
}

/// Lists the lane's chunks on the disk.
async fn chunks(world: &World) -> String {
    use ashlar_engine::chunks::Chunks;
    let all = world.stores().await[0].list(Some(LANE.key));
    world.restart(Crash::Process);
    format!("{:?}", all.iter().map(|stat| stat.id).collect::<Vec<_>>())
}

#[test]
fn checkpoint_from_a_newer_release_prevents_opening() {
    let sim = reproducible(Sim::new(6, Profile::fault_free()));
    let control = sim.control();
    let config = LaneConfig { free_share_min: 256, ..tiny(3) };
    let mut world = World::new(&control, config, DiskGeometry::of_bytes(DISK_BYTES));
    world.slot_bytes = 128 << 10;
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, |env| async move {
        let lane = world.create(&world.format().await).await;
        lane.create_volume(id(1), BLOCKS * 4096).await.unwrap();
        work(&lane, &env, 1, &mut [0; BLOCKS as usize]).await;
        lane.close().await.unwrap();
        drop(lane);
        world.restart(Crash::Process);
        make_newer(&world, &newest(&world).await).await;
        let before = chunks(&world).await;
        // The previous checkpoint is intact and its segments may still exist, but recovering from it would
        // delete the newer checkpoint's data.
        for _ in 0..2 {
            match world.open().await {
                Err(LaneError::Corrupt(why)) => assert!(why.contains("another version"), "{why}"),
                Err(other) => panic!("{other}"),
                Ok(_) => panic!("it was opened"),
            }
            world.restart(Crash::Process);
        }
        assert_eq!(chunks(&world).await, before, "something was changed");
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}
