//! Ordering of store operations and disk writes, tested with a disk that can delay writes.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::{Chunk, Chunks, Seal, StoreError};
use ashlar_engine::format::store::{Geometry, HEADER_BYTES, SlotHeader};
use ashlar_engine::ids::{Epoch, LaneKey, SegmentSecret};
use ashlar_engine::store::ChunkStore;
use ashlar_env::buf::Buf;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::{Clock, Env, Spawn};
use ashlar_sim::{Profile, Sim, SimEnv};

use super::model::id;
use super::{SLOTS, geometry, options};
use crate::harness::faulty_disk::TestDisk;

type Store = ChunkStore<SimEnv, TestDisk>;

async fn sleep(env: &SimEnv, ms: u64) {
    env.sleep_until(env.now().plus(Duration::from_millis(ms))).await;
}

/// Runs `test` in a simulation without random faults.
fn on_disk<F: Future<Output = ()> + 'static>(test: impl FnOnce(SimEnv, TestDisk) -> F) {
    let sim = Sim::new(1, Profile::fault_free());
    let (node, disk) = (sim.node("node", 1), sim.disk("disk", geometry()));
    sim.goal_on(node, 0, |env| test(env.clone(), TestDisk::open(&env, disk)));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// Spawns `task`. The returned cell receives its output.
fn spawn_task<T: Copy + 'static>(
    env: &SimEnv,
    task: impl Future<Output = T> + 'static,
) -> Rc<Cell<Option<T>>> {
    let ended = Rc::new(Cell::new(None));
    let result = Rc::clone(&ended);
    env.spawn(async move { result.set(Some(task.await)) });
    ended
}

/// Runs `test` on a store with an open chunk whose append is delayed. It runs twice: once with a separate
/// task awaiting the append, and once with the future kept but not polled.
fn while_an_append_is_in_flight<F: Future<Output = ()> + 'static>(
    test: impl Fn(SimEnv, Store, TestDisk) -> F + Copy + 'static,
) {
    for polled in [true, false] {
        on_disk(move |env, disk| async move {
            let store = Store::format(env.clone(), disk.clone(), options()).await.unwrap();
            let chunk = store.create(id(1, 1), Epoch(1), SegmentSecret::NONE).await.unwrap();
            disk.disk_state.holds_data.set(true);
            let append = chunk.append(Epoch(1), 0, &[Buf::zeroes(512)]);
            let (mut kept, mut ended) = (None, None);
            if polled {
                ended = Some(spawn_task(&env, async move { append.await.is_ok() }));
            } else {
                kept = Some(append);
            }
            test(env.clone(), store, disk).await;
            sleep(&env, 10).await;
            let done = match (kept, ended) {
                (Some(append), _) => append.await.is_ok(),
                (None, ended) => ended.and_then(|ended| ended.get()) == Some(true),
            };
            assert!(done, "the append still completes");
        });
    }
}

#[test]
fn a_fence_waits_for_older_appends() {
    while_an_append_is_in_flight(|env, store, disk| async move {
        let fence = spawn_task(&env, store.fence(LaneKey(1), Epoch(2)).map_ok());
        sleep(&env, 100).await;
        assert_eq!(
            (store.fence_of(LaneKey(1)), fence.get()),
            (Epoch(2), None),
            "the fence is in effect but not acknowledged"
        );
        disk.disk_state.holds_data.set(false);
        sleep(&env, 100).await;
        assert_eq!(fence.get(), Some(true));
    });
}

#[test]
fn a_fence_does_not_wait_for_appends_it_does_not_reject() {
    while_an_append_is_in_flight(|env, store, disk| async move {
        let fence = spawn_task(&env, store.fence(LaneKey(1), Epoch(1)).map_ok());
        let other = spawn_task(&env, store.fence(LaneKey(2), Epoch(9)).map_ok());
        sleep(&env, 100).await;
        assert_eq!((fence.get(), other.get()), (Some(true), Some(true)));
        disk.disk_state.holds_data.set(false);
    });
}

#[test]
fn a_seal_waits_for_the_appends_before_it() {
    while_an_append_is_in_flight(|env, store, disk| async move {
        let chunk = store.open(id(1, 1)).unwrap();
        let before = disk.disk_state.writes.borrow().len();
        let seal = spawn_task(&env, chunk.seal(Epoch(1), Seal { length: 512 }).map_ok());
        sleep(&env, 100).await;
        assert_eq!(seal.get(), None);
        assert!(disk.disk_state.writes.borrow().len() <= before + 1, "no header, at most the append");
        disk.disk_state.holds_data.set(false);
        sleep(&env, 100).await;
        assert_eq!(seal.get(), Some(true));
    });
}

#[test]
fn a_deletion_waits_for_appends() {
    while_an_append_is_in_flight(|env, store, disk| async move {
        let delete = spawn_task(&env, store.delete(id(1, 1), Epoch(1)).map_ok());
        sleep(&env, 100).await;
        assert_eq!((delete.get(), store.info().free), (None, store.info().slots - 1));
        disk.disk_state.holds_data.set(false);
        sleep(&env, 100).await;
        assert_eq!((delete.get(), store.info().free), (Some(true), store.info().slots));
    });
}

#[test]
fn a_deletion_waits_for_reads() {
    on_disk(|env, disk| async move {
        let store = Store::format(env.clone(), disk, options()).await.unwrap();
        let chunk = store.create(id(1, 1), Epoch(1), SegmentSecret::NONE).await.unwrap();
        for keep in [true, false] {
            let reading = chunk.read(0, env.buffers().alloc(512).await);
            let delete = spawn_task(&env, store.delete(id(1, 1), Epoch(1)).map_ok());
            sleep(&env, 100).await;
            assert_eq!(
                delete.get(),
                if keep { None } else { Some(false) },
                "deleted already the second time"
            );
            drop(reading);
            sleep(&env, 100).await;
            assert!(delete.get().is_some());
        }
    });
}

/// Converts an operation's result to a `Copy` value: true on success.
trait MapOk {
    fn map_ok(self) -> impl Future<Output = bool> + 'static;
}

impl<F: Future<Output = Result<(), StoreError>> + 'static> MapOk for F {
    async fn map_ok(self) -> bool {
        self.await.is_ok()
    }
}

async fn corrupt(env: &SimEnv, disk: &TestDisk, page: u64) {
    let mut bytes = disk.read(page, env.buffers().alloc(4096).await).await.unwrap();
    bytes[100] ^= 4;
    disk.write(page, bytes.freeze(), Durability::Fua).await.unwrap();
}

#[test]
fn the_only_good_copy_is_never_written_first() {
    let plan = Geometry::plan(geometry().size_bytes, options().slot_bytes, 512, 1, 0).unwrap();
    for side in [0, 4096] {
        on_disk(move |env, disk| async move {
            drop(Store::format(env.clone(), disk.clone(), options()).await.unwrap());
            let (header, fence) = (plan.slot_start(0), plan.fence_page_start(0));
            corrupt(&env, &disk, header + side).await;
            corrupt(&env, &disk, fence + side).await;
            disk.disk_state.writes.take();
            let store = Store::open(env.clone(), disk.clone()).await.unwrap();
            store.create(id(1, 1), Epoch(1), SegmentSecret::NONE).await.unwrap();
            store.fence(LaneKey(1), Epoch(1)).await.unwrap();
            let wanted = [header + side, header + 4096 - side, fence + side, fence + 4096 - side];
            assert_eq!(*disk.disk_state.writes.borrow(), wanted);
        });
    }
}

#[test]
fn header_sequence_numbers_increase_across_reopens() {
    let plan = Geometry::plan(geometry().size_bytes, options().slot_bytes, 512, 1, 0).unwrap();
    on_disk(move |env, disk| async move {
        drop(Store::format(env.clone(), disk.clone(), options()).await.unwrap());
        let mut last = 0;
        for slot in 0..plan.slots {
            let store = Store::open(env.clone(), disk.clone()).await.unwrap();
            store.create(id(1, slot.into()), Epoch(1), SegmentSecret::NONE).await.unwrap();
            let page = disk.read(plan.slot_start(slot), env.buffers().alloc(4096).await).await.unwrap();
            let header = SlotHeader::decode(page[..HEADER_BYTES].try_into().unwrap()).unwrap();
            assert!(header.sequence > last);
            last = header.sequence;
        }
    });
}

/// A discard can take minutes. Slots that are still queued for a discard are reused without one.
#[test]
fn hung_discard_blocks_only_one_slot() {
    on_disk(|env, disk| async move {
        let store = Store::format(env.clone(), disk.clone(), options()).await.unwrap();
        let create = |segment| {
            let created = store.create(id(1, segment), Epoch(1), SegmentSecret::NONE);
            spawn_task(&env, async move { created.await.is_ok() })
        };
        let all: Vec<_> = (0..SLOTS).map(create).collect();
        sleep(&env, 100).await;
        assert!(all.iter().all(|created| created.get() == Some(true)));
        disk.disk_state.holds_discards.set(true);
        for segment in 0..3 {
            store.delete(id(1, segment), Epoch(1)).await.unwrap();
        }
        let again: Vec<_> = (10..13).map(create).collect();
        sleep(&env, 100).await;
        assert_eq!(again.iter().filter(|created| created.get() == Some(true)).count(), 2);
        disk.disk_state.holds_discards.set(false);
        sleep(&env, 100).await;
        assert!(again.iter().all(|created| created.get() == Some(true)));
    });
}
