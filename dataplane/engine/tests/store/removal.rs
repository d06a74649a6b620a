//! The work of removing a device, which must not grow with the number of chunks.

use std::rc::Rc;
use std::time::Duration;

use allocation_counter::measure;
use ashlar_engine::chunks::{Chunk, Chunks, Seal};
use ashlar_engine::ids::{Epoch, SegmentSecret};
use ashlar_engine::store::pool::PoolError;
use ashlar_env::Clock;

use super::geometry_of;
use super::model::id;
use super::pool::{TestPool, device, with};

/// The number of items in a slice, and the number of chunks on the device.
const SLICE: usize = 512;
const CHUNKS: usize = 4 * SLICE;

/// Creates the sealed chunks of lane 1.
async fn fill(pool: &TestPool, epoch: Epoch) {
    for segment in 0..CHUNKS as u64 {
        let chunk = pool.create(id(1, segment), epoch, SegmentSecret::NONE).await.unwrap();
        chunk.seal(epoch, Seal { length: 0 }).await.unwrap();
    }
}

#[test]
fn a_removal_hides_all_chunks_at_once_and_frees_them_in_slices() {
    with(&[geometry_of(CHUNKS as u64 + 8)], |_, pool, stores| async move {
        fill(&pool, Epoch(1)).await;
        let (last, removed) = (id(1, CHUNKS as u64 - 1), pool.devices().remove(0));
        let handle = pool.open(last).unwrap();
        assert_eq!(
            pool.remove(device(0), false),
            Err(PoolError::NotEmpty { device: device(0), chunks: CHUNKS })
        );
        assert_eq!(pool.remove(device(0), true), Ok(CHUNKS));
        // Each record refers to its device.
        assert_eq!(Rc::strong_count(&removed) - 1, CHUNKS - SLICE);
        assert!(handle.is_failing() && pool.stat(last).is_none() && pool.lane_keys().is_empty());
        assert_eq!((pool.chunk_count(last.lane), pool.chunk_ids(last.lane, None, 1)), (0, vec![]));

        // The device returns before its old records have been freed.
        assert_eq!(pool.add(stores[0].clone()).await, Ok(vec![]));
        pool.wait_for_removals().await;
        assert_eq!(Rc::strong_count(&removed), 1);
        assert_eq!(
            (pool.chunk_count(last.lane), pool.chunk_ids(last.lane, None, usize::MAX).len()),
            (CHUNKS, CHUNKS)
        );
        assert!(handle.is_failing() && !pool.open(last).unwrap().is_failing());
    });
}

#[test]
fn a_store_is_not_freed_in_one_step() {
    with(&[geometry_of(CHUNKS as u64 + 8)], |env, pool, stores| async move {
        fill(&pool, Epoch(1)).await;
        pool.remove(device(0), true).unwrap();
        env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
        let dropped = measure(|| drop(stores));
        let frees = dropped.count_total.cast_signed() - dropped.count_current;
        assert!((2..SLICE as i64).contains(&frees), "{frees}");
    });
}
