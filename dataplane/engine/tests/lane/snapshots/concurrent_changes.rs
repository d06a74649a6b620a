//! Concurrent volume and snapshot changes: each passes validation before the others are logged.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::ids::SnapshotNumber;
use ashlar_engine::lane::LaneError;
use ashlar_env::Clock;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::join::join;

use crate::harness::helpers::{filled, id, read, run, write};
use crate::harness::world::{SimLane, World};

type Change<'a> = Pin<Box<dyn Future<Output = Result<(), LaneError>> + 'a>>;

fn delete(lane: &SimLane, number: SnapshotNumber) -> Change<'_> {
    Box::pin(lane.delete_snapshot(number))
}

fn clone(lane: &SimLane, of: SnapshotNumber) -> Change<'_> {
    Box::pin(async move { lane.clone_volume(id(2), of, 1).await.map(drop) })
}

/// Creates a lane with volume 1 and a checkpointed snapshot of it.
async fn lane_with_snapshot(world: &World) -> (SimLane, SnapshotNumber) {
    let lane = world.create(&world.format().await).await;
    lane.create_volume(id(1), 1 << 20).await.unwrap();
    write(&lane, 1, 0, 64 << 10, 1).await;
    let number = lane.snapshot().await.unwrap();
    lane.persist_snapshot(number).await.unwrap();
    (lane, number)
}

#[test]
fn concurrent_deletes_remove_a_snapshot_once() {
    run(|world| async move {
        let (lane, first) = lane_with_snapshot(&world).await;
        let second = lane.snapshot().await.unwrap();
        lane.persist_snapshot(second).await.unwrap();
        let overwrite: Change<'_> = Box::pin(async {
            let written = lane.disk(1, 512).write(0, filled(64 << 10, 2), Durability::Fua).await;
            written.map_err(|error| panic!("{error}"))
        });
        let all = [delete(&lane, first), delete(&lane, second), overwrite, delete(&lane, first)];
        let done = join(all).await;
        assert!(done.iter().all(|done| matches!(done, Ok(()) | Err(LaneError::NoSnapshot))), "{done:?}");
        let report = lane.check().await.unwrap();
        assert!(report.is_valid() && report.blocks == 16, "{report:?}");
        assert!(lane.report().snapshots.is_empty());
        assert_eq!(read(&lane, 1, 0, 64 << 10).await, filled(64 << 10, 2)[..]);
    });
}

/// Clones a snapshot, and deletes the snapshot after the delay `later`. Returns true if the clone was
/// created.
fn race_clone_and_delete(later: Duration) -> bool {
    let created = Rc::new(Cell::new(false));
    let result = Rc::clone(&created);
    run(move |world| async move {
        let (lane, number) = lane_with_snapshot(&world).await;
        write(&lane, 1, 0, 64 << 10, 2).await;
        let env = world.env();
        let delete: Change<'_> = Box::pin(async {
            env.sleep_until(env.now().plus(later)).await;
            lane.delete_snapshot(number).await
        });
        let done = join([clone(&lane, number), delete]).await;
        match &done[..] {
            [Ok(()), Err(LaneError::InUse(_))] => result.set(true),
            [Err(LaneError::NoSnapshot), Ok(())] => {}
            _ => panic!("{done:?}"),
        }
        assert!(lane.check().await.unwrap().is_valid());
        assert_eq!(lane.report().volumes.len(), 1 + usize::from(result.get()));
        if result.get() {
            assert_eq!(read(&lane, 2, 0, 64 << 10).await, filled(64 << 10, 1)[..]);
        }
    });
    created.get()
}

#[test]
fn clone_racing_a_delete_pins_the_snapshot_or_fails() {
    // The delays span the clone operation from request to completion.
    let created: Vec<_> = (0..50).map(|nth| race_clone_and_delete(Duration::from_micros(40 * nth))).collect();
    assert!(created.contains(&true) && created.contains(&false), "{created:?}");
}

#[test]
fn concurrent_creates_of_one_volume_succeed_once() {
    run(|world| async move {
        let (lane, number) = lane_with_snapshot(&world).await;
        let create = || -> Change<'_> { Box::pin(async { lane.create_volume(id(2), 4096).await.map(drop) }) };
        let done = join([create(), create(), clone(&lane, number)]).await;
        assert_eq!(done, [Ok(()), Err(LaneError::Exists), Err(LaneError::Exists)]);
        assert_eq!(lane.report().volumes.len(), 2);
        // The rejected volume's number is not reused. The clone reads a page first, and may be rejected without a number.
        assert!(matches!(lane.create_volume(id(3), 4096).await, Ok(4 | 5)));
    });
}
