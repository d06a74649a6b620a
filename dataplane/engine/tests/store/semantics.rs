//! Chunk store semantics: which operations are allowed, for which writer and in which state.

use std::time::Duration;

use ashlar_engine::chunks::{Chunk, ChunkStat, Chunks, Reserve, Seal, StoreError};
use ashlar_engine::ids::{ChunkId, Epoch, LaneKey, SegmentKind, SegmentSecret};
use ashlar_engine::store::{ChunkStore, LocalChunk, OpenOptions};
use ashlar_env::buf::Buf;
use ashlar_env::{Clock, Env};
use ashlar_sim::SimEnv;

use super::model::id;
use super::{Boxed, SLOT_BYTES, SLOTS, fault_free, fault_free_on, geometry_of, join, options};
use crate::harness::faulty_disk::TestDisk;

type Store = ChunkStore<SimEnv, TestDisk>;

const CAPACITY: u32 = SLOT_BYTES - 8192;

/// Runs `test` with a new store.
fn with<F: Future<Output = ()> + 'static>(test: impl FnOnce(SimEnv, Store) -> F + 'static) {
    fault_free(|env, disk| async move {
        let store = Store::format(env.clone(), TestDisk::open(&env, disk), options()).await.unwrap();
        test(env, store).await;
    });
}

fn data(env: &SimEnv, byte: u8, len: u32) -> Buf {
    let mut buf = env.buffers().try_alloc(len as usize).unwrap();
    buf.fill(byte);
    buf.freeze()
}

async fn read(
    env: &SimEnv,
    chunk: &LocalChunk<SimEnv, TestDisk>,
    at: u32,
    len: usize,
) -> Result<Vec<u8>, StoreError> {
    let buf = env.buffers().alloc(len).await;
    chunk.read(at, buf).await.map(|data| data.to_vec())
}

const fn seal(length: u32) -> Seal {
    Seal { length }
}

#[test]
fn appends_must_be_aligned_at_the_end_and_from_the_creator() {
    with(|env, store| async move {
        let chunk = store.create(id(1, 1), Epoch(5), SegmentSecret::NONE).await.unwrap();
        let piece = data(&env, 1, 512);
        let append =
            |epoch, at, data: Vec<Buf>| -> Boxed<_> { Box::pin(chunk.append(Epoch(epoch), at, &data)) };
        assert_eq!(append(5, 0, vec![piece.clone()]).await, Ok(()));
        let rows: [(u64, u32, Buf, StoreError); 8] = [
            (5, 1024, piece.clone(), StoreError::NotAtEnd { end: 512, offset: 1024 }),
            (5, 0, data(&env, 1, 1024), StoreError::NotAtEnd { end: 512, offset: 0 }),
            (5, 100, piece.clone(), StoreError::NotAtEnd { end: 512, offset: 100 }),
            (4, 512, piece.clone(), StoreError::Fenced { fence: 5 }),
            (6, 512, piece.clone(), StoreError::Sealed),
            (5, 512, piece.slice(0, 100), StoreError::OutOfRange),
            (5, 512, data(&env, 1, CAPACITY), StoreError::OutOfRange),
            (5, u32::MAX, piece.clone(), StoreError::NotAtEnd { end: 512, offset: u32::MAX }),
        ];
        for (epoch, at, data, error) in rows {
            assert_eq!(append(epoch, at, vec![data]).await, Err(error), "epoch {epoch} at {at}");
        }
        assert_eq!(append(5, 512, vec![]).await, Ok(()), "an empty append succeeds");
        assert_eq!(append(5, 0, vec![piece.clone()]).await, Ok(()), "a retry of the last append");
        assert_eq!(append(5, 512, vec![data(&env, 2, CAPACITY - 512)]).await, Ok(()), "up to the last byte");
        assert_eq!(append(5, CAPACITY, vec![piece]).await, Err(StoreError::OutOfRange));
        let all = read(&env, &chunk, 0, CAPACITY as usize).await.unwrap();
        assert!(all[..512].iter().all(|&byte| byte == 1) && all[512..].iter().all(|&byte| byte == 2));
        assert_eq!(read(&env, &chunk, CAPACITY - 512, 1024).await, Err(StoreError::OutOfRange));
        assert_eq!(read(&env, &chunk, 100, 512).await, Err(StoreError::OutOfRange));
    });
}

#[test]
fn a_repeated_append_waits_for_the_first_and_writes_nothing() {
    with(|env, store| async move {
        let chunk = store.create(id(1, 1), Epoch(5), SegmentSecret::NONE).await.unwrap();
        let piece = data(&env, 1, 512);
        let first = chunk.append(Epoch(5), 0, std::slice::from_ref(&piece));
        // Different data reveals whether the repeated append is written. The store compares only offset and
        // length.
        let again = chunk.append(Epoch(5), 0, &[data(&env, 9, 512)]);
        let more = chunk.append(Epoch(5), 512, &[data(&env, 2, 512)]);
        let late = chunk.append(Epoch(5), 0, &[piece]);
        let in_flight: Vec<Boxed<_>> = vec![Box::pin(again), Box::pin(more), Box::pin(first), Box::pin(late)];
        let ended = join(in_flight).await;
        let not_last = Err(StoreError::NotAtEnd { end: 1024, offset: 0 });
        assert_eq!(ended, [Ok(()), Ok(()), Ok(()), not_last]);
        let all = read(&env, &chunk, 0, 1024).await.unwrap();
        assert_eq!((all[0], all[511], all[512]), (1, 1, 2));
    });
}

#[test]
fn operations_complete_after_their_futures_are_dropped() {
    with(|env, store| async move {
        drop(store.create(id(1, 1), Epoch(5), SegmentSecret::NONE));
        drop(store.fence(LaneKey(2), Epoch(3)));
        env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
        let chunk = store.open(id(1, 1)).expect("it was created");
        drop(chunk.append(Epoch(5), 0, &[data(&env, 1, 512)]));
        assert_eq!(chunk.append(Epoch(5), 512, &[data(&env, 2, 512)]).await, Ok(()));
        drop(chunk.seal(Epoch(5), seal(1024)));
        env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
        let all = read(&env, &chunk, 0, 1024).await.unwrap();
        assert_eq!((all[0], all[512]), (1, 2));
        assert_eq!(store.stat(id(1, 1)).unwrap().sealed, Some(seal(1024)));
        assert_eq!(store.fences().len(), 1);
        drop(store.delete(id(1, 1), Epoch(5)));
        env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
        assert!(store.open(id(1, 1)).is_none());
    });
}

#[test]
fn seal_is_validated_and_idempotent() {
    with(|env, store| async move {
        let chunk = store.create(id(1, 1), Epoch(5), SegmentSecret::NONE).await.unwrap();
        let append = chunk.append(Epoch(5), 0, &[data(&env, 1, 1024)]);
        let end = |length, error| (seal(length), error);
        for (requested, error) in [
            end(1536, StoreError::NotAtEnd { end: 1024, offset: 1536 }),
            end(CAPACITY + 1, StoreError::OutOfRange),
        ] {
            assert_eq!(chunk.seal(Epoch(5), requested).await, Err(error));
        }
        assert_eq!(chunk.seal(Epoch(4), seal(512)).await, Err(StoreError::Fenced { fence: 5 }));
        let sealing = chunk.seal(Epoch(9), seal(700));
        let duplicate = chunk.seal(Epoch(5), seal(700));
        let other = chunk.seal(Epoch(5), seal(701));
        let after = chunk.append(Epoch(5), 1024, &[data(&env, 1, 512)]);
        let in_flight: Vec<Boxed<_>> =
            vec![Box::pin(duplicate), Box::pin(other), Box::pin(after), Box::pin(sealing), Box::pin(append)];
        let sealed = Err(StoreError::Sealed);
        assert_eq!(join(in_flight).await, [Ok(()), sealed.clone(), sealed, Ok(()), Ok(())]);
        assert_eq!(
            chunk.stat(),
            ChunkStat { id: id(1, 1), epoch: Epoch(5), secret: SegmentSecret::NONE, sealed: Some(seal(700)) }
        );
        assert_eq!(chunk.seal(Epoch(5), seal(700)).await, Ok(()));
        assert!(read(&env, &chunk, 512, 512).await.is_ok(), "the granule with the last byte");
        assert_eq!(
            read(&env, &chunk, 1024, 512).await,
            Err(StoreError::OutOfRange),
            "beyond the sealed length"
        );
    });
}

#[test]
fn fence_rejects_older_writers_and_waits_for_their_appends() {
    with(|env, store| async move {
        let chunk = store.create(id(1, 1), Epoch(5), SegmentSecret::NONE).await.unwrap();
        let other = store.create(id(2, 1), Epoch(5), SegmentSecret::NONE).await.unwrap();
        let started = store.create(id(1, 2), Epoch(5), SegmentSecret::NONE);
        let mut append = Box::pin(chunk.append(Epoch(5), 0, &[data(&env, 1, 512)]));
        assert_eq!(store.fence(LaneKey(1), Epoch(6)).await, Ok(()));
        let now = std::future::poll_fn(|cx| std::task::Poll::Ready(append.as_mut().poll(cx)));
        assert!(now.await.is_ready(), "nothing of an older writer is in flight");
        let fenced = StoreError::Fenced { fence: 6 };
        assert_eq!(store.list(Some(LaneKey(1))).len(), 2, "the creation in flight completed");
        assert!(started.await.is_ok());
        assert_eq!(chunk.append(Epoch(5), 512, &[data(&env, 1, 512)]).await, Err(fenced.clone()));
        assert_eq!(chunk.seal(Epoch(5), seal(512)).await, Err(fenced.clone()));
        assert_eq!(store.delete(id(1, 1), Epoch(5)).await, Err(fenced.clone()));
        assert_eq!(store.create(id(1, 3), Epoch(5), SegmentSecret::NONE).await.err(), Some(fenced.clone()));
        assert_eq!(store.fence(LaneKey(1), Epoch(5)).await, Err(fenced));
        assert_eq!(store.fence(LaneKey(1), Epoch(6)).await, Ok(()), "the same again");
        assert_eq!(chunk.seal(Epoch(6), seal(512)).await, Ok(()));
        assert_eq!(store.delete(id(1, 1), Epoch(6)).await, Ok(()));
        assert_eq!(other.append(Epoch(5), 0, &[data(&env, 1, 512)]).await, Ok(()), "another lane");
        assert_eq!(store.forget_fence(LaneKey(1)).await, Ok(false), "the lane still has a chunk");
        assert_eq!(store.delete(id(1, 2), Epoch(6)).await, Ok(()));
        assert_eq!(store.forget_fence(LaneKey(1)).await, Ok(true));
        assert!(store.fences().is_empty());
    });
}

#[test]
fn slots_are_exhausted_reserved_and_reused() {
    with(|_, store| async move {
        store.set_reserve(2);
        assert_eq!((store.info().slots, store.info().free), (SLOTS as u32, SLOTS as u32 - 2));
        for segment in 0..4 {
            store.create(id(1, segment), Epoch(1), SegmentSecret::NONE).await.unwrap();
        }
        assert_eq!(
            store.create(id(1, 0), Epoch(1), SegmentSecret::NONE).await.err(),
            Some(StoreError::Exists)
        );
        assert_eq!(store.create(id(1, 9), Epoch(1), SegmentSecret::NONE).await.err(), Some(StoreError::Full));
        assert_eq!(store.info().free, 0);
        for segment in 4..6 {
            store.create_reserved(id(1, segment), Epoch(1), SegmentSecret::NONE, Reserve::Gc).await.unwrap();
        }
        assert_eq!(
            store.create_reserved(id(1, 9), Epoch(1), SegmentSecret::NONE, Reserve::Gc).await.err(),
            Some(StoreError::Full)
        );
        store.set_reserve(0);
        store.delete(id(1, 2), Epoch(1)).await.unwrap();
        assert_eq!(store.info().free, 1, "it counts, though it is being discarded");
        // Waits for the discard.
        store.create(id(1, 2), Epoch(1), SegmentSecret::NONE).await.unwrap();
        assert_eq!(store.delete(id(1, 77), Epoch(1)).await, Err(StoreError::NotFound));
    });
}

/// This state follows a crash during which checkpoints had used the reserve.
#[test]
fn a_lane_is_opened_and_compacted_on_a_store_with_less_than_its_reserve() {
    with(|_, store| async move {
        let of = |kind, segment| ChunkId { kind, ..id(1, segment) };
        for segment in 0..4 {
            store.create(id(1, segment), Epoch(1), SegmentSecret::NONE).await.unwrap();
        }
        store.set_reserve(5);
        assert_eq!(store.info().free, 0);
        assert_eq!(
            store.create(of(SegmentKind::Log, 9), Epoch(2), SegmentSecret::NONE).await.err(),
            Some(StoreError::Full)
        );
        store
            .create_reserved(of(SegmentKind::Log, 9), Epoch(2), SegmentSecret::NONE, Reserve::Log)
            .await
            .unwrap();
        store
            .create_reserved(of(SegmentKind::Relocated, 10), Epoch(2), SegmentSecret::NONE, Reserve::Gc)
            .await
            .unwrap();
        for segment in 0..3 {
            assert_eq!(store.info().free, 0, "the reserve comes first");
            store.delete(id(1, segment), Epoch(2)).await.unwrap();
        }
        store.delete(id(1, 3), Epoch(2)).await.unwrap();
        store.delete(of(SegmentKind::Log, 9), Epoch(2)).await.unwrap();
        store.delete(of(SegmentKind::Relocated, 10), Epoch(2)).await.unwrap();
        assert_eq!(store.info().free, SLOTS as u32 - 5);
    });
}

#[test]
fn a_failed_recovery_does_not_keep_other_lanes_from_the_last_slots() {
    with(|_, store| async move {
        for segment in 0..SLOTS - 2 {
            store.create(id(1, segment), Epoch(1), SegmentSecret::NONE).await.unwrap();
        }
        store.set_reserve(9);
        store.create_reserved(id(2, 0), Epoch(1), SegmentSecret::NONE, Reserve::Log).await.unwrap();
        assert_eq!(
            store.create_reserved(id(3, 0), Epoch(1), SegmentSecret::NONE, Reserve::Log).await.err(),
            Some(StoreError::Full)
        );
        // The store of another replica was full.
        store.delete(id(2, 0), Epoch(1)).await.unwrap();
        store.create_reserved(id(3, 0), Epoch(1), SegmentSecret::NONE, Reserve::Log).await.unwrap();
    });
}

#[test]
fn compaction_finds_slots_after_a_checkpoint_has_taken_most_of_the_reserve() {
    const RESERVE: u32 = 30;
    fault_free_on(geometry_of(RESERVE.into()), |env, disk| async move {
        let store = Store::format(env.clone(), TestDisk::open(&env, disk), options()).await.unwrap();
        assert_eq!(store.info().slots, RESERVE);
        store.set_reserve(RESERVE);
        let mut created = Vec::new();
        let mut create = async |kind, reserve, most: u32| {
            for nth in 0..most {
                let id = ChunkId { kind, ..id(1, created.len() as u64) };
                match store.create_reserved(id, Epoch(1), SegmentSecret::NONE, reserve).await {
                    Ok(_) => created.push(id),
                    Err(StoreError::Full) => return nth,
                    Err(error) => panic!("{error}"),
                }
            }
            most
        };
        assert_eq!(create(SegmentKind::Map, Reserve::FreeingGc, 17).await, 17);
        assert_eq!(
            create(SegmentKind::Relocated, Reserve::FreeingGc, RESERVE).await,
            8,
            "enough for one compaction round"
        );
        assert_eq!(
            create(SegmentKind::Checkpoint, Reserve::FreeingGc, RESERVE).await,
            3,
            "enough for the final checkpoint"
        );
        assert_eq!(create(SegmentKind::Log, Reserve::FreeingGc, RESERVE).await, 0);
        assert_eq!(create(SegmentKind::Log, Reserve::Log, RESERVE).await, 2, "for its marker and a takeover");
        for id in created {
            store.delete(id, Epoch(1)).await.unwrap();
            assert_eq!(store.info().free, 0, "the reserve comes first");
        }
        assert_eq!(store.free_with_reserve(), RESERVE);
    });
}

#[test]
fn delete_waits_for_readers_and_invalidates_handles() {
    with(|env, store| async move {
        let chunk = store.create(id(1, 1), Epoch(1), SegmentSecret::NONE).await.unwrap();
        chunk.append(Epoch(1), 0, &[data(&env, 7, 4096)]).await.unwrap();
        let reading = chunk.read(0, env.buffers().alloc(4096).await);
        let mut deleting: Boxed<_> = Box::pin(store.delete(id(1, 1), Epoch(1)));
        let poll = |deleting: &mut Boxed<Result<(), StoreError>>| {
            let waker = std::task::Waker::noop();
            deleting.as_mut().poll(&mut std::task::Context::from_waker(waker))
        };
        assert!(poll(&mut deleting).is_pending());
        env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
        assert!(poll(&mut deleting).is_pending(), "the reader has not taken its data");
        assert_eq!(read(&env, &chunk, 0, 512).await, Err(StoreError::NotFound), "no new reader");
        assert!(reading.await.unwrap().iter().all(|&byte| byte == 7));
        assert_eq!(deleting.await, Ok(()));
        let second = store.create(id(1, 1), Epoch(1), SegmentSecret::NONE).await.unwrap();
        assert_eq!(read(&env, &chunk, 0, 512).await, Err(StoreError::NotFound), "the old handle is dead");
        assert_eq!(chunk.append(Epoch(1), 4096, &[data(&env, 1, 512)]).await, Err(StoreError::NotFound));
        assert!(second.append(Epoch(1), 0, &[data(&env, 1, 512)]).await.is_ok());
    });
}

#[test]
fn a_chunk_found_open_is_read_and_sealed_but_not_appended_to() {
    fault_free(|env, disk| async move {
        let store = Store::format(env.clone(), TestDisk::open(&env, disk), options()).await.unwrap();
        let chunk = store.create(id(1, 1), Epoch(5), SegmentSecret::NONE).await.unwrap();
        chunk.append(Epoch(5), 0, &[data(&env, 3, 1024)]).await.unwrap();
        drop((store, chunk));
        let options = OpenOptions { reserve_slots: 1, ..OpenOptions::default() };
        let store = Store::open_with(env.clone(), TestDisk::open(&env, disk), options).await.unwrap();
        assert_eq!(store.info().free, SLOTS as u32 - 2);
        let chunk = store.open(id(1, 1)).unwrap();
        assert_eq!((chunk.stat().sealed, chunk.end()), (None, None));
        let append = chunk.append(Epoch(5), 1024, &[data(&env, 3, 512)]);
        assert_eq!(append.await, Err(StoreError::Sealed));
        assert!(read(&env, &chunk, 0, 4096).await.unwrap()[..1024].iter().all(|&byte| byte == 3));
        assert_eq!(chunk.seal(Epoch(6), seal(1024)).await, Ok(()));
        assert_eq!(store.list(None), [chunk.stat()]);
    });
}

#[test]
fn list_is_sorted_and_filters_by_lane() {
    with(|_, store| async move {
        for (key, segment) in [(3, 1), (1, 2), (2, 5), (1, 1)] {
            store.create(id(key, segment), Epoch(1), SegmentSecret::NONE).await.unwrap();
        }
        let ids = |key| store.list(key).into_iter().map(|stat| stat.id).collect::<Vec<_>>();
        assert_eq!(ids(None), [id(1, 1), id(1, 2), id(2, 5), id(3, 1)]);
        assert_eq!(ids(Some(LaneKey(1))), [id(1, 1), id(1, 2)]);
        assert_eq!(ids(Some(LaneKey(0))), []);
    });
}

#[test]
fn each_step_leaves_slots_to_the_later_steps_and_to_freeing_lanes() {
    use SegmentKind::{Checkpoint, Log, Map, Relocated};
    const RESERVE: u32 = 12;
    for (kind, reserve, left) in [
        (Log, Reserve::Switch, 7),
        (Log, Reserve::Gc, 7),
        (Relocated, Reserve::Gc, 7),
        (Map, Reserve::Gc, 6),
        (Checkpoint, Reserve::Gc, 5),
        (Relocated, Reserve::FreeingGc, 4),
        (Log, Reserve::FreeingSwitch, 3),
        (Log, Reserve::FreeingGc, 3),
        (Map, Reserve::FreeingGc, 2),
        (Checkpoint, Reserve::FreeingGc, 1),
        (Log, Reserve::Log, 0),
    ] {
        fault_free_on(geometry_of(RESERVE.into()), move |env, disk| async move {
            let store = Store::format(env.clone(), TestDisk::open(&env, disk), options()).await.unwrap();
            store.set_reserve(RESERVE);
            for segment in 0..RESERVE.into() {
                let _ = store
                    .create_reserved(
                        ChunkId { kind, ..id(1, segment) },
                        Epoch(1),
                        SegmentSecret::NONE,
                        reserve,
                    )
                    .await;
            }
            assert_eq!(store.free_with_reserve(), left, "{kind:?}, {reserve:?}");
        });
    }
}

/// Other nodes get every error of a failed device as an outage, for which a takeover would wait for ever.
#[test]
fn a_failed_device_answers_the_empty_append_of_a_takeover() {
    fault_free(|env, disk| async move {
        let disk = TestDisk::open(&env, disk);
        let store = Store::format(env.clone(), disk.clone(), options()).await.unwrap();
        let chunk = store.create(id(0, 0), Epoch(1), SegmentSecret::NONE).await.unwrap();
        disk.disk_state.failing.set(true);
        assert!(chunk.append(Epoch(1), 0, &[data(&env, 1, 512)]).await.is_err());
        assert!(chunk.append(Epoch(1), 512, &[]).await.is_err());
        assert_eq!(chunk.append(Epoch(2), 0, &[]).await, Ok(()));
    });
}
