//! Reads that an in-memory device completes synchronously return the same data as asynchronous reads, and
//! also detect corruption.

use ashlar_engine::ids::{LaneId, LaneKey};
use ashlar_engine::lane::{Lane, LaneConfig, VolumeDisk};
use ashlar_engine::store::{ChunkStore, FormatOptions};
use ashlar_env::Env;
use ashlar_env::buf::Buf;
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::units::{ByteRange, VolumeId};
use ashlar_sim::script::{NoAllocDisk, ScriptEnv};

const BLOCK: u64 = 4096;
const BLOCKS: u64 = 64;

type Store = ChunkStore<ScriptEnv, NoAllocDisk>;

/// Creates a volume on `device` with every third block overwritten and every fifth block discarded.
async fn scattered(
    env: &ScriptEnv,
    device: NoAllocDisk,
) -> (Lane<ScriptEnv, Store>, VolumeDisk<ScriptEnv, Store>) {
    let options = FormatOptions::new(uuid::Uuid::from_u128(1), uuid::Uuid::nil());
    let store = ChunkStore::format(env.clone(), device, options).await.unwrap();
    let id = LaneId { key: LaneKey(1), index: 0 };
    let lane = Lane::create(env.clone(), vec![store], id, LaneConfig::default()).await.unwrap();
    let volume = lane.create_volume(VolumeId(uuid::Uuid::from_u128(2)), BLOCKS * BLOCK).await.unwrap();
    let disk = lane.disk(volume, 512);
    for block in (0..BLOCKS).chain((0..BLOCKS).step_by(3)) {
        disk.write(block * BLOCK, filled(env, block as u8 + 1), Durability::Fua).await.unwrap();
    }
    for block in (0..BLOCKS).step_by(5) {
        disk.discard(ByteRange { start: block * BLOCK, len: BLOCK }).await.unwrap();
    }
    (lane, disk)
}

fn filled(env: &ScriptEnv, with: u8) -> Buf {
    let mut buf = env.buffers().try_alloc(BLOCK as usize).unwrap();
    buf.fill(with);
    buf.freeze()
}

fn expected(at: u64) -> u8 {
    let block = at / BLOCK;
    if block.is_multiple_of(5) { 0 } else { block as u8 + 1 }
}

#[test]
fn reads_return_the_written_data() {
    for is_async in [false, true] {
        let env = ScriptEnv::no_alloc();
        env.run(async {
            let (_lane, disk) = scattered(&env, NoAllocDisk::new(128 << 20, is_async)).await;
            for (start, len) in
                [(0, BLOCKS * BLOCK), (BLOCK, BLOCK), (7 * BLOCK, 9 * BLOCK), (512, 3 * BLOCK)]
            {
                let buf = env.buffers().try_alloc(len as usize).unwrap();
                let read = disk.read(start, buf).await.unwrap();
                let wrong = read.iter().zip(start..).position(|(byte, at)| *byte != expected(at));
                assert_eq!(wrong, None, "{len} bytes from {start}, async: {is_async}");
            }
            let buf = env.buffers().try_alloc(BLOCK as usize).unwrap();
            assert_eq!(disk.read(BLOCKS * BLOCK, buf).await.err(), Some(DiskError::OutOfRange));
        });
    }
}

#[test]
fn corruption_is_detected() {
    let env = ScriptEnv::no_alloc();
    env.run(async {
        let device = NoAllocDisk::new(128 << 20, false);
        let (_lane, disk) = scattered(&env, device.clone()).await;
        let mut page = [0; BLOCK as usize];
        let mut all = (0..128 << 20).step_by(BLOCK as usize);
        let at = all.find(|at| device.read_now(*at, &mut page) && page == [8; BLOCK as usize]).unwrap();
        device.write(at, filled(&env, 9), Durability::Fua).await.unwrap();
        let read = |block: u64| disk.read(block * BLOCK, env.buffers().try_alloc(BLOCK as usize).unwrap());
        assert!(matches!(read(7).await, Err(DiskError::Medium(_))));
        assert!(read(8).await.is_ok());
    });
}
