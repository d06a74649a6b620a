//! A store in a file avoids the file system's allocation: it reuses written slots, and writes zeros ahead of a log.

use std::time::Duration;

use ashlar_engine::chunks::{Chunk, Chunks};
use ashlar_engine::ids::{ChunkId, Epoch, SegmentKind, SegmentSecret};
use ashlar_engine::store::{ChunkStore, FormatOptions};
use ashlar_env::timeout::within;
use ashlar_env::{Buf, Clock, Disk, Env};
use ashlar_sim::{Allocator, DiskGeometry, Profile, Sim, SimEnv};

use super::model::id;
use super::options;
use crate::harness::faulty_disk::TestDisk;

type Store = ChunkStore<SimEnv, TestDisk>;

const SLOT_BYTES: u64 = 4 << 20;
const SECOND: Duration = Duration::from_secs(1);

fn in_file<F: Future<Output = ()> + 'static>(test: impl FnOnce(SimEnv, Store, TestDisk) -> F + 'static) {
    let sim = Sim::new(1, Profile::fault_free());
    let (control, disk) = (sim.control(), sim.disk("disk", DiskGeometry::of_bytes(14 * SLOT_BYTES)));
    control.put_on_file_system(disk, Allocator::Preallocating, 1 << 30);
    sim.goal_on(sim.node("node", 1), 0, |env| async move {
        let disk = TestDisk::open(&env, disk);
        let options = FormatOptions { slot_bytes: SLOT_BYTES as u32, ..options() };
        let store = Store::format(env.clone(), disk.clone(), options).await.unwrap();
        test(env, store, disk).await;
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

fn log(segment: u64) -> ChunkId {
    ChunkId { kind: SegmentKind::Log, ..id(1, segment) }
}

fn data(bytes: u32) -> [Buf; 1] {
    [Buf::from_heap(vec![7; bytes as usize].into())]
}

#[test]
fn freed_slots_keep_their_blocks_until_the_store_is_idle() {
    in_file(|env, store, disk| async move {
        for segment in 0..10 {
            store.create(log(segment), Epoch(1), SegmentSecret::NONE).await.unwrap();
        }
        for segment in 0..10 {
            store.delete(log(segment), Epoch(1)).await.unwrap();
        }
        for (pause, slots) in [(SECOND, 10), (10 * SECOND, 0)] {
            env.sleep_until(env.now().plus(pause)).await;
            store.refresh(0).await.unwrap();
            env.sleep_until(env.now().plus(SECOND)).await;
            assert_eq!(disk.probe().await.unwrap().file.unwrap().allocated_bytes / SLOT_BYTES, slots);
        }
    });
}

#[test]
fn only_small_appends_to_an_unwritten_slot_get_zeros_ahead() {
    in_file(|_, store, disk| async move {
        let zeros_kib = async |segment, count: u32, bytes: u32| {
            let chunk = store.create(log(segment), Epoch(1), SegmentSecret::NONE).await.unwrap();
            disk.disk_state.written_bytes.set(0);
            for index in 0..count {
                chunk.append(Epoch(1), index * bytes, &data(bytes)).await.unwrap();
            }
            (disk.disk_state.written_bytes.get() - u64::from(count * bytes)) >> 10
        };
        assert_eq!([zeros_kib(1, 20, 8192).await, zeros_kib(2, 60, 32 << 10).await], [0, 0]);
        assert!((1280..=1536).contains(&zeros_kib(3, 200, 8192).await));
        store.delete(log(3), Epoch(1)).await.unwrap();
        assert_eq!(zeros_kib(4, 200, 8192).await, 0);
    });
}

#[test]
fn late_zeros_overwrite_neither_an_append_nor_the_next_chunk() {
    in_file(|env, store, disk| async move {
        let (first, second) = (
            store.create(log(1), Epoch(1), SegmentSecret::NONE).await,
            store.create(log(2), Epoch(1), SegmentSecret::NONE).await,
        );
        let chunks = [first.unwrap(), second.unwrap()];
        // This holds the zeros, but no write of 4 KiB.
        disk.disk_state.holds_data.set(true);
        for chunk in &chunks {
            for index in 0..64 {
                chunk.append(Epoch(1), index * 4096, &data(4096)).await.unwrap();
            }
        }
        let piece = data(4096);
        let mut append = Box::pin(chunks[0].append(Epoch(1), 64 * 4096, &piece));
        let mut delete = Box::pin(store.delete(log(2), Epoch(1)));
        assert!(within(&env, SECOND, &mut append).await.is_none());
        assert!(within(&env, SECOND, &mut delete).await.is_none());
        disk.disk_state.holds_data.set(false);
        assert_eq!((append.await, delete.await), (Ok(()), Ok(())));
        let read = chunks[0].read(0, env.buffers().alloc(65 * 4096).await).await.unwrap();
        assert!(read.iter().all(|byte| *byte == 7));
    });
}
