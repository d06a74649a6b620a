//! A store in a sparse file whose file system is full.

use std::future::Future;
use std::time::Duration;

use ashlar_engine::chunks::{Chunk, Chunks, Seal, StoreError};
use ashlar_engine::ids::{Epoch, SegmentSecret};
use ashlar_engine::store::ChunkStore;
use ashlar_env::buf::Buf;
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Disk, DiskError};
use ashlar_sim::{Allocator, Profile, Sim, SimEnv};

use super::model::id;
use super::{Boxed, geometry_of, join, options};
use crate::harness::faulty_disk::TestDisk;

type Store = ChunkStore<SimEnv, TestDisk>;

const NO_SPACE: Result<(), StoreError> = Err(StoreError::Disk(DiskError::NoSpace));

/// Runs `test` with a new store, its disk, and a function that fills or empties the file system.
fn on<F: Future<Output = ()> + 'static>(
    allocator: Allocator,
    test: impl FnOnce(SimEnv, Store, TestDisk, Box<dyn Fn(bool)>) -> F + 'static,
) {
    let sim = Sim::new(1, Profile::fault_free());
    let (control, disk) = (sim.control(), sim.disk("disk", geometry_of(20)));
    control.put_on_file_system(disk, allocator, 4 << 20);
    sim.goal_on(sim.node("node", 1), 0, |env| async move {
        let store = Store::format(env.clone(), TestDisk::open(&env, disk), options()).await.unwrap();
        let set_full = Box::new(move |is_full| control.set_file_system_full(disk, is_full));
        test(env.clone(), store, TestDisk::open(&env, disk), set_full).await;
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

const fn seal(length: u32) -> Seal {
    Seal { length }
}

#[test]
fn a_chunk_with_a_gap_is_neither_continued_nor_sealed_beyond_it() {
    on(Allocator::OnWrite, |_, store, _, set_full| async move {
        let (chunk, piece) =
            (store.create(id(1, 1), Epoch(1), SegmentSecret::NONE).await.unwrap(), [Buf::zeroes(4096)]);
        chunk.append(Epoch(1), 0, &piece).await.unwrap();
        set_full(true);
        assert_eq!(chunk.append(Epoch(1), 4096, &piece).await, NO_SPACE);
        set_full(false);
        assert_eq!(
            chunk.append(Epoch(1), 4096, &piece).await,
            NO_SPACE,
            "a repeat must not succeed unwritten"
        );
        assert_eq!(chunk.append(Epoch(1), 8192, &piece).await, NO_SPACE);
        assert_eq!(chunk.seal(Epoch(1), seal(8192)).await, NO_SPACE);
        assert_eq!(chunk.seal(Epoch(1), seal(4096)).await, Ok(()));
        assert_eq!(store.create(id(1, 2), Epoch(1), SegmentSecret::NONE).await.err(), Some(StoreError::Full));
        store.refresh(0).await.unwrap();
        store.create(id(1, 2), Epoch(1), SegmentSecret::NONE).await.unwrap();
        assert_eq!((store.failure(), store.backing().recoveries), (None, 1));
    });
}

#[test]
fn header_write_is_retried_until_there_is_space() {
    on(Allocator::CopyOnWrite, |env, store, disk, set_full| async move {
        let chunk = store.create(id(1, 1), Epoch(1), SegmentSecret::NONE).await.unwrap();
        set_full(true);
        let (clock, watched) = (env.clone(), store.clone());
        let free_space = async move {
            clock.sleep_until(clock.now().plus(Duration::from_secs(10))).await;
            assert!(watched.backing().is_full && watched.stat(id(1, 1)).unwrap().sealed.is_none());
            set_full(false);
            Ok(())
        };
        let both: Vec<Boxed<_>> = vec![Box::pin(chunk.seal(Epoch(1), seal(0))), Box::pin(free_space)];
        assert_eq!(join(both).await, [Ok(()), Ok(())]);
        let store = Store::open(env, disk).await.unwrap();
        assert!(store.report().is_clean());
        assert_eq!(store.stat(id(1, 1)).unwrap().sealed, Some(seal(0)));
    });
}

#[test]
fn a_preallocated_file_needs_no_free_space() {
    on(Allocator::Preallocating, |_, store, disk, set_full| async move {
        disk.preallocate(ByteRange { start: 0, len: disk.info().size_bytes }).await.unwrap();
        set_full(true);
        for segment in 1..=20 {
            store.create(id(1, segment), Epoch(1), SegmentSecret::NONE).await.unwrap();
        }
        assert!(!store.backing().is_full);
    });
}
