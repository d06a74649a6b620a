//! The concurrency of a drain.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_env::Clock;
use ashlar_env::timeout::with_deadline;
use ashlar_sim::DiskGeometry;

use super::geometry_of;
use super::model::id;
use super::pool::{device, is_intact, with, write};

const CHUNKS: u32 = 128;

/// The length of each chunk. Its copy has to be padded, which takes a second buffer.
const SEALED_BYTES: u32 = 4700;

/// Drains a device to `targets` others with a larger alignment. Returns the time, and the most copies in flight.
fn drain_to(targets: usize) -> (Duration, u32) {
    let source = geometry_of(u64::from(CHUNKS) + 8);
    let mut geometries = vec![DiskGeometry { block_bytes: 4096, ..source }; targets];
    geometries.push(source);
    let result = Rc::new(Cell::new(None));
    let measured = Rc::clone(&result);
    with(&geometries, move |env, pool, stores| async move {
        (0..targets).for_each(|target| pool.close(device(target)).unwrap());
        for segment in 0..u64::from(CHUNKS) {
            write(&env, &pool, id(1, segment), 8192, Some(SEALED_BYTES)).await.unwrap();
        }
        (0..targets).for_each(|target| pool.reopen(device(target)).unwrap());
        let (start, mut copies_max) = (env.now(), 0);
        let observe = async {
            while env.now().since(start) < Duration::from_secs(5) {
                // A chunk has two slots while it moves.
                copies_max = copies_max.max(stores.iter().map(|it| it.used_slots()).sum::<u32>() - CHUNKS);
                env.sleep_until(env.now().plus(Duration::from_micros(50))).await;
            }
        };
        let drained = with_deadline(observe, pool.drain(device(targets), |_| ())).await.unwrap().unwrap();
        measured.set(Some((env.now().since(start), copies_max)));
        assert_eq!(drained.progress.chunks_moved, CHUNKS as usize);
        assert_eq!(pool.remove(device(targets), false), Ok(0));
        assert_eq!(pool.chunk_count(id(1, 0).lane), CHUNKS as usize);
        for segment in 0..u64::from(CHUNKS) {
            assert!(is_intact(&env, &pool, id(1, segment), 4096).await, "{segment}");
        }
    });
    result.get().unwrap()
}

#[test]
fn a_drain_scales_with_its_targets_up_to_a_bound() {
    let [one, four, eleven] = [1, 4, 11].map(drain_to);
    assert_eq!([one.1, four.1, eleven.1], [2, 8, 16]);
    assert!(one.0.div_duration_f64(four.0) >= 2.5, "{one:?}, {four:?}");
}
