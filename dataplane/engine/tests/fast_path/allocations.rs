//! Heap allocations on the data path. After warm-up at a given queue depth, reads with cached maps do not
//! allocate, whatever the block layout. Writes allocate a few times per log record, and one record batches
//! many writes.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use ashlar_engine::encryption::XtsKey;
use ashlar_engine::ids::{LaneId, LaneKey};
use ashlar_engine::lane::{Compression, Lane, LaneConfig, VolumeDisk};
use ashlar_engine::log::LocalCoordinator;
use ashlar_engine::store::{ChunkStore, FormatOptions};
use ashlar_env::buf::Buf;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::slots::Slots;
use ashlar_env::units::VolumeId;
use ashlar_env::{Env, Spawn};
use ashlar_sim::script::{NoAllocDisk, ScriptEnv};

const DEVICE_BYTES: u64 = 128 << 20;
const BLOCK: u64 = 4096;
/// 4 MiB: two leaves of the map.
const BLOCKS: u64 = 1024;
const DEPTH: u64 = 16;
const ROUNDS: u64 = 5;
/// Allocations allowed per log record: the two parts of the chunk store operation, for each replica.
const PER_RECORD: u64 = 4;

type TestDisk = VolumeDisk<ScriptEnv, ChunkStore<ScriptEnv, NoAllocDisk>>;

struct Bench {
    env: ScriptEnv,
    disk: TestDisk,
    _lane: Lane<ScriptEnv, ChunkStore<ScriptEnv, NoAllocDisk>>,
}

/// Returns data that differs per block, and is compressible unless `compression` is `None`.
fn data(env: &ScriptEnv, seed: u64, blocks: u64, compression: Compression) -> Buf {
    let mut buf = env.buffers().try_alloc((blocks * BLOCK) as usize).unwrap();
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    for word in buf.as_chunks_mut::<8>().0 {
        if compression == Compression::None {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
        }
        *word = state.to_le_bytes();
    }
    buf.freeze()
}

impl Bench {
    fn new(is_async: bool, compression: Compression) -> Self {
        Self::with_key(is_async, compression, None)
    }

    fn with_key(is_async: bool, compression: Compression, key: Option<XtsKey>) -> Self {
        let env = ScriptEnv::no_alloc();
        let created = async {
            let options = FormatOptions::new(uuid::Uuid::from_u128(1), uuid::Uuid::nil());
            let disk = NoAllocDisk::new(DEVICE_BYTES, is_async);
            let store = ChunkStore::format(env.clone(), disk, options).await.unwrap();
            let id = LaneId { key: LaneKey(1), index: 0 };
            let coordinator = Rc::new(LocalCoordinator::default());
            coordinator.set_keys(key.map(|key| (id.key, key)).into_iter().collect());
            let lane = Lane::create_with(env.clone(), vec![store], id, coordinator, LaneConfig::default());
            let lane = lane.await.unwrap();
            lane.set_compression(compression).await.unwrap();
            let volume =
                lane.create_volume(VolumeId(uuid::Uuid::from_u128(2)), BLOCKS * BLOCK).await.unwrap();
            let disk = lane.disk(volume, 512);
            for first in (0..BLOCKS).step_by(64) {
                let data = data(&env, first, 64, compression);
                disk.write(first * BLOCK, data, Durability::Fua).await.unwrap();
            }
            (lane, disk)
        };
        let (lane, disk) = env.run(created);
        Self { env, disk, _lane: lane }
    }

    /// Returns the allocation count of a load after warm-up. A load is [`ROUNDS`] rounds of [`DEPTH`]
    /// concurrent operations.
    fn allocations<F: Future>(&self, mut operation: impl FnMut(u64) -> F) -> u64 {
        let mut slots = Slots::new(DEPTH as usize);
        let mut load = || {
            for round in 0..ROUNDS {
                for at in 0..DEPTH {
                    slots.insert(operation(round * DEPTH + at)).ok().unwrap();
                }
                let all = poll_fn(|cx| {
                    loop {
                        match slots.poll_next(cx) {
                            Poll::Ready(Some(_)) => {}
                            Poll::Ready(None) => return Poll::Ready(()),
                            Poll::Pending => return Poll::Pending,
                        }
                    }
                });
                self.env.run(all);
            }
        };
        // Warm up repeatedly, because the number of operations in the same stage varies slightly between
        // rounds.
        for _ in 0..3 {
            load();
        }
        allocation_counter::measure(load).count_total
    }

    fn reads(&self, len: u64, stride: u64) -> u64 {
        self.allocations(|nth| {
            let buf = self.env.buffers().try_alloc(len as usize).unwrap();
            let start = nth * stride % (BLOCKS * BLOCK - len);
            let read = self.disk.read(start - start % 512, buf);
            async move { drop(read.await.unwrap()) }
        })
    }

    /// Overwrites every second block, so that logically adjacent blocks are not physically adjacent.
    fn scatter(&self, compression: Compression) {
        self.env.run(async {
            for block in (0..BLOCKS).step_by(2) {
                let data = data(&self.env, 7000 + block, 1, compression);
                self.disk.write(block * BLOCK, data, Durability::Fua).await.unwrap();
            }
        });
    }
}

#[test]
fn contiguous_reads_do_not_allocate() {
    for is_async in [false, true] {
        let bench = Bench::new(is_async, Compression::None);
        assert_eq!(bench.reads(BLOCK, 5 * BLOCK), 0, "a block each, async: {is_async}");
        assert_eq!(bench.reads(64 * BLOCK, 64 * BLOCK), 0, "64 blocks each, async: {is_async}");
    }
}

#[test]
fn scattered_compressed_and_partial_reads_do_not_allocate() {
    let [none, lz4, zstd] = Compression::ALL;
    for (is_async, compression) in [(false, none), (true, none), (true, lz4), (true, zstd)] {
        let bench = Bench::new(is_async, compression);
        bench.scatter(compression);
        assert_eq!(
            bench.reads(BLOCK, 5 * BLOCK),
            0,
            "a block each, async: {is_async}, compression: {compression:?}"
        );
        assert_eq!(
            bench.reads(16 * BLOCK, 7 * BLOCK),
            0,
            "16 each, async: {is_async}, compression: {compression:?}"
        );
        assert_eq!(bench.reads(1024, 5 * 512), 0, "parts, async: {is_async}, compression: {compression:?}");
    }
}

#[test]
fn writes_allocate_per_record() {
    for is_async in [false, true] {
        let bench = Bench::new(is_async, Compression::None);
        let block = data(&bench.env, 1, 1, Compression::None);
        let count = bench.allocations(|nth| {
            let write = bench.disk.write(nth * 5 % BLOCKS * BLOCK, block.clone(), Durability::Fua);
            async move { write.await.unwrap() }
        });
        // Writes that are queued together form one record.
        assert!(count <= ROUNDS * PER_RECORD, "{count} for {} writes, async: {is_async}", ROUNDS * DEPTH);
    }
}

#[test]
fn a_large_write_allocates_a_fixed_number_of_times() {
    let bench = Bench::new(true, Compression::None);
    let data = data(&bench.env, 1, 32, Compression::None);
    let write = || bench.env.run(bench.disk.write(0, data.clone(), Durability::Fua)).unwrap();
    write();
    // The checksums and their clone, the store's operation in two parts, the list of its two device writes,
    // and the map entries.
    assert_eq!(allocation_counter::measure(write).count_total, 2 + 2 + 3 + 1);
}

#[test]
fn encryption_does_not_allocate() {
    for is_async in [false, true] {
        let bench = Bench::with_key(is_async, Compression::None, Some(XtsKey::derive(&[1; 32])));
        assert_eq!(bench.reads(BLOCK, 5 * BLOCK), 0, "async: {is_async}");
        let block = data(&bench.env, 1, 1, Compression::None);
        let count = bench.allocations(|nth| {
            let write = bench.disk.write(nth * BLOCK, block.clone(), Durability::Fua);
            async move { write.await.unwrap() }
        });
        assert!(count <= ROUNDS * PER_RECORD, "{count}, async: {is_async}");
    }
}

#[test]
fn allocation_counter_works() {
    assert_eq!(allocation_counter::measure(|| drop(std::hint::black_box(Box::new(1)))).count_total, 1);
    let env = ScriptEnv::no_alloc();
    env.spawn(async {});
    env.poll_tasks();
}
