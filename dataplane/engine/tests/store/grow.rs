//! Growing a store, with a crash at every disk operation.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::{Chunk, Chunks, Seal, StoreError};
use ashlar_engine::format::store::{Content, DeviceSecret, Geometry, Label, SlotHeader, Superblock};
use ashlar_engine::ids::{Epoch, SegmentSecret};
use ashlar_engine::store::{ChunkStore, OpenError, OpenOptions, read_state_area};
use ashlar_env::buf::Buf;
use ashlar_env::disk::Durability;
use ashlar_env::{Clock, Disk, Env};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use super::model::id;
use super::{SLOT_BYTES, SLOTS, fault_free, geometry, options};
use crate::harness::faulty_disk::{FaultSchedule, InjectedFault, TestDisk};

type Store = ChunkStore<SimEnv, TestDisk>;

const GROWN_SLOTS: u32 = 11;
const GROWN_BYTES: u64 = (GROWN_SLOTS as u64 + 1) * SLOT_BYTES as u64 + 4096;

pub(super) fn page(bytes: &[u8]) -> Buf {
    let mut page = vec![0; 4096];
    page[..bytes.len()].copy_from_slice(bytes);
    Buf::from_heap(page.into())
}

/// Formats a store with one chunk, then enlarges its disk. The new area holds valid headers of this device.
async fn prepare(env: SimEnv, disk: TestDisk) {
    let store = Store::format(env, disk.clone(), options()).await.unwrap();
    let chunk = store.create(id(1, 1), Epoch(1), SegmentSecret::NONE).await.unwrap();
    chunk.append(Epoch(1), 0, &[page(b"data")]).await.unwrap();
    chunk.seal(Epoch(1), Seal { length: 4096 }).await.unwrap();
    disk.resize(GROWN_BYTES).await.unwrap();
    let grown = Geometry::plan(GROWN_BYTES, SLOT_BYTES, 512, 1, 0).unwrap();
    for slot in SLOTS as u32 + 1..GROWN_SLOTS {
        let content =
            Content::Open(Label { id: id(2, slot.into()), epoch: Epoch(1), secret: SegmentSecret::NONE });
        let stale = SlotHeader { device: store.device(), slot, sequence: 1 << 40, content }.encode();
        for at in [0, 4096] {
            disk.write(grown.slot_start(slot) + at, page(&stale), Durability::Fua).await.unwrap();
        }
    }
}

/// Checks that the store has its one chunk and that all other slots are free. Returns the number of slots.
async fn check(env: &SimEnv, store: &Store) -> u32 {
    assert_eq!(store.list(None).iter().map(|stat| stat.id).collect::<Vec<_>>(), [id(1, 1)]);
    let read = store.open(id(1, 1)).unwrap().read(0, env.buffers().alloc(4096).await).await.unwrap();
    assert_eq!(&read[..4], b"data");
    assert_eq!((store.lost(), store.info().free), (vec![], store.info().slots - 1));
    store.info().slots
}

/// Grows a store, crashes at operation `at`, and finishes after a restart. Returns the number of operations
/// issued before the crash, and the number of slots found after it.
fn grow_and_crash(geometry: DiskGeometry, at: u64, how: Crash) -> (u64, u32) {
    let sim = Sim::new(at, Profile::fault_free());
    let (node, disk, count) =
        (sim.node("node", 1), sim.disk("disk", geometry), Rc::<FaultSchedule>::default());
    let go = || drop(sim.run().unwrap_or_else(|failure| panic!("{how:?} at operation {at}: {failure}")));
    sim.goal_on(node, 0, |env| prepare(env.clone(), TestDisk::open(&env, disk)));
    go();
    count.arm(Some((at, InjectedFault::Crash(how))));
    let faulty = TestDisk::open(&sim.env(node, 0), disk).scheduled(&count);
    sim.spawn_on(node, 0, |env| async move {
        ChunkStore::open(env, faulty).await.unwrap().refresh(0).await.unwrap();
    });
    sim.goal_on(sim.node("time", 1), 0, |env| async move {
        env.sleep_until(env.now().plus(Duration::from_secs(5))).await;
    });
    go();
    if sim.is_up(node) {
        sim.crash(node, Crash::Power);
    }
    sim.restart(node);
    let found = Rc::new(Cell::new(0));
    let slots = Rc::clone(&found);
    sim.goal_on(node, 0, |env| async move {
        let store = Store::open(env.clone(), TestDisk::open(&env, disk)).await.unwrap();
        slots.set(check(&env, &store).await);
        store.refresh(0).await.unwrap();
        assert_eq!(check(&env, &store).await, GROWN_SLOTS);
        for segment in 2..=u64::from(GROWN_SLOTS) {
            store.create(id(1, segment), Epoch(1), SegmentSecret::NONE).await.unwrap();
        }
        assert_eq!(
            store.create(id(1, 99), Epoch(1), SegmentSecret::NONE).await.err(),
            Some(StoreError::Full)
        );
        let store = Store::open(env.clone(), TestDisk::open(&env, disk)).await.unwrap();
        assert!(store.report().is_clean(), "{:?}", store.report());
        assert_eq!(store.list(None).len(), GROWN_SLOTS as usize);
    });
    go();
    (count.issued.get(), found.get())
}

#[test]
fn a_crash_at_any_operation_leaves_the_old_or_the_new_size() {
    // The old second superblock overlaps header A, header B or the data of the first new slot.
    for more_bytes in [0, 4096, 8192] {
        let geometry = DiskGeometry { size_bytes: geometry().size_bytes + more_bytes, ..geometry() };
        let (operations, slots) = grow_and_crash(geometry, u64::MAX, Crash::Power);
        assert!(operations > 6 && slots == GROWN_SLOTS, "{operations} operations, {slots} slots");
        for at in 1..=operations {
            for how in [Crash::Power, Crash::Process] {
                let (_, slots) = grow_and_crash(geometry, at, how);
                assert!(
                    slots == SLOTS as u32 || (slots, at) == (GROWN_SLOTS, operations),
                    "{slots} slots at {at}"
                );
            }
        }
    }
}

#[test]
fn both_superblocks_describe_the_grown_store() {
    fault_free(|env, id| async move {
        let disk = TestDisk::open(&env, id);
        prepare(env.clone(), disk.clone()).await;
        Store::open(env.clone(), disk.clone()).await.unwrap().refresh(0).await.unwrap();
        disk.write(0, page(b"corrupt"), Durability::Fua).await.unwrap();
        let store = Store::open(env.clone(), disk.clone()).await.unwrap();
        assert_eq!(check(&env, &store).await, GROWN_SLOTS);
        store.refresh(GROWN_BYTES + u64::from(SLOT_BYTES)).await.unwrap();
        let store = Store::open(env.clone(), disk).await.unwrap();
        assert!(store.report().is_clean());
        assert_eq!(check(&env, &store).await, GROWN_SLOTS + 1);
    });
}

#[test]
fn shrunk_device_is_rejected_and_not_extended() {
    fault_free(|env, id| async move {
        let disk = TestDisk::open(&env, id);
        let store = Store::format(env.clone(), disk.clone(), options()).await.unwrap();
        store.refresh(GROWN_BYTES).await.unwrap();
        let size_bytes = geometry().size_bytes;
        disk.resize(size_bytes).await.unwrap();
        assert!(store.refresh(GROWN_BYTES).await.is_err());
        assert!(store.failure().unwrap().contains("shrunk"));
        let rejected = Store::open(env, disk).await.err();
        assert_eq!(rejected, Some(OpenError::Truncated { size_bytes, formatted_bytes: GROWN_BYTES }));
    });
}

#[test]
fn a_superblock_in_the_new_area_does_not_replace_a_damaged_first_one() {
    fault_free(|env, id| async move {
        let disk = TestDisk::open(&env, id);
        prepare(env.clone(), disk.clone()).await;
        let geometry = Geometry::plan(GROWN_BYTES, SLOT_BYTES, 512, 1, 0).unwrap();
        let secret = DeviceSecret([0; 16]);
        let forged = Superblock {
            device: options().device,
            secret,
            cluster: options().cluster,
            compatible: 0,
            geometry,
        };
        disk.write(GROWN_BYTES - 4096, page(&forged.encode()), Durability::Fua).await.unwrap();
        let open = |is_resized| {
            Store::open_with(env.clone(), disk.clone(), OpenOptions { is_resized, ..OpenOptions::default() })
        };
        assert_eq!(check(&env, &open(true).await.unwrap()).await, SLOTS as u32);
        disk.write(0, page(b"corrupt"), Durability::Fua).await.unwrap();
        assert_eq!(open(true).await.err(), Some(OpenError::UnprovenSuperblock));
        assert!(read_state_area(&disk).await.unwrap().lacks_first_superblock);
        // A caller that did not know of the growth would get the forged chunks.
        assert!(open(false).await.unwrap().list(None).len() > 1);
    });
}
