//! The slot table that a closed store saves. `crash.rs` has the crashes while the table is saved or erased.

use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::{Chunk, Chunks, Seal, StoreError};
use ashlar_engine::format::store::TableDirectory;
use ashlar_engine::ids::{ChunkId, Epoch, LaneKey, SegmentKind, SegmentSecret};
use ashlar_engine::store::OpenOptions;
use ashlar_env::buf::Buf;
use ashlar_env::disk::Durability;
use ashlar_env::{Clock, Disk, DiskError, Env, Spawn};
use ashlar_sim::SimEnv;

use super::grow::page;
use super::model::id;
use super::recorder::Store;
use super::{fault_free, fault_free_on, geometry_of, options};
use crate::harness::faulty_disk::TestDisk;

/// The table of this many slots has 16 pages, which take 3 slots.
const SLOTS: u32 = 1000;
const EPOCH: Epoch = Epoch(1);

/// Opens the store with its saved table, and asserts that the slot headers say the same.
pub async fn open_checked(env: &SimEnv, disk: &TestDisk) -> Store {
    let options = OpenOptions { uses_saved_table: true, ..OpenOptions::default() };
    let saved = Store::open_with(env.clone(), disk.clone(), options).await.unwrap();
    // The faults that are scheduled for `disk` are meant for the store that is returned.
    let read = Store::open(env.clone(), disk.clone().scheduled(&Rc::default())).await.unwrap();
    assert_eq!(read.headers_read(), read.info().slots);
    assert_eq!(
        (saved.list(None), saved.used_slots(), saved.lost()),
        (read.list(None), read.used_slots(), read.lost())
    );
    saved
}

async fn add_sealed(store: &Store, id: ChunkId) -> Result<(), StoreError> {
    let chunk = store.create(id, EPOCH, SegmentSecret([id.segment.0 as u8; 16])).await?;
    chunk.append(EPOCH, 0, &[page(b"data")]).await?;
    chunk.seal(EPOCH, Seal { length: 1 + id.segment.0 as u32 }).await
}

/// Formats `disk`, and fills its first `count` slots with sealed chunks.
async fn filled(env: &SimEnv, disk: &TestDisk, count: u32) -> Store {
    let store = Store::format(env.clone(), disk.clone(), options()).await.unwrap();
    for segment in 0..count {
        add_sealed(&store, id(1, segment.into())).await.unwrap();
    }
    store
}

async fn read_page(env: &SimEnv, disk: &TestDisk, at: u64) -> Buf {
    page(&disk.read(at, env.buffers().alloc(4096).await).await.unwrap())
}

/// Returns the device offset of page `number` of the table that `store` has saved.
async fn page_start(env: &SimEnv, disk: &TestDisk, store: &Store, number: u32) -> u64 {
    let geometry = store.superblock().geometry;
    let bytes = read_page(env, disk, geometry.directory_start()).await;
    TableDirectory::decode(bytes[..].try_into().unwrap()).unwrap().page_start(&geometry, number).unwrap()
}

#[test]
fn after_a_close_only_the_headers_of_open_and_checkpoint_chunks_are_read() {
    fault_free_on(geometry_of(SLOTS.into()), |env, disk| async move {
        let disk = TestDisk::open(&env, disk);
        let store = filled(&env, &disk, 900).await;
        store.describe(LaneKey(1), b"the group"[..].into()).await.unwrap();
        add_sealed(&store, ChunkId { kind: SegmentKind::Checkpoint, ..id(1, 900) }).await.unwrap();
        store.create(id(1, 901), EPOCH, SegmentSecret::NONE).await.unwrap();
        store.delete(id(1, 7), EPOCH).await.unwrap();
        store.close().await.unwrap();

        disk.disk_state.reads.set(0);
        let options = OpenOptions { uses_saved_table: true, ..OpenOptions::default() };
        let store = Store::open_with(env.clone(), disk.clone(), options).await.unwrap();
        // The superblocks, the fences, the directory, the pages of the table, and the two headers.
        assert_eq!((store.headers_read(), disk.disk_state.reads.get()), (2, 2 + 1 + 1 + 16 + 2));
        assert_eq!(store.description(LaneKey(1)).as_deref(), Some(&b"the group"[..]));

        // Opening leaves the table valid. The first change does not.
        let store = open_checked(&env, &disk).await;
        assert_eq!(store.headers_read(), 2);
        store.delete(id(1, 8), EPOCH).await.unwrap();
        assert_eq!(open_checked(&env, &disk).await.headers_read(), SLOTS);
    });
}

#[test]
fn a_store_with_few_free_slots_saves_what_fits() {
    for (free, headers_read) in [(0, SLOTS), (1, SLOTS - 6 * 63), (3, 0)] {
        fault_free_on(geometry_of(SLOTS.into()), |env, disk| async move {
            let disk = TestDisk::open(&env, disk);
            filled(&env, &disk, SLOTS - free).await.close().await.unwrap();
            assert_eq!(open_checked(&env, &disk).await.headers_read(), headers_read);
        });
    }
}

#[test]
fn a_damaged_misplaced_or_older_page_is_replaced_by_the_headers() {
    fault_free_on(geometry_of(SLOTS.into()), |env, disk| async move {
        let disk = TestDisk::open(&env, disk);
        let store = filled(&env, &disk, 200).await;
        store.close().await.unwrap();
        let older = read_page(&env, &disk, page_start(&env, &disk, &store, 0).await).await;
        let store = open_checked(&env, &disk).await;
        store.delete(id(1, 0), EPOCH).await.unwrap();
        store.close().await.unwrap();
        let next = read_page(&env, &disk, page_start(&env, &disk, &store, 1).await).await;
        for wrong in [older, next, page(b"damage")] {
            disk.write(page_start(&env, &disk, &store, 0).await, wrong, Durability::Fua).await.unwrap();
            assert_eq!(open_checked(&env, &disk).await.headers_read(), 63);
        }
    });
}

#[test]
fn one_copy_of_the_directory_that_has_missed_its_erasure_does_not_revive_the_table() {
    for (copy, is_other_damaged) in [(0, false), (0, true), (1, false), (1, true)] {
        fault_free(|env, disk| async move {
            let disk = TestDisk::open(&env, disk);
            let store = filled(&env, &disk, 2).await;
            store.close().await.unwrap();
            let start = store.superblock().geometry.directory_start();
            let directory = read_page(&env, &disk, start).await;
            open_checked(&env, &disk).await.delete(id(1, 0), EPOCH).await.unwrap();
            disk.write(start + copy * 4096, directory, Durability::Fua).await.unwrap();
            if is_other_damaged {
                disk.write(start + (1 - copy) * 4096, page(b"damage"), Durability::Fua).await.unwrap();
            }
            assert_eq!(open_checked(&env, &disk).await.list(None).len(), 1);
        });
    }
}

#[test]
fn a_directory_that_was_unreadable_at_the_opening_is_erased_too() {
    fault_free(|env, disk| async move {
        let disk = TestDisk::open(&env, disk);
        let store = filled(&env, &disk, 2).await;
        store.close().await.unwrap();
        let start = store.superblock().geometry.directory_start();
        let directory = read_page(&env, &disk, start).await;
        let overwrite = async |bytes: Buf| {
            for at in [start, start + 4096] {
                disk.write(at, bytes.clone(), Durability::Fua).await.unwrap();
            }
        };
        overwrite(page(&[])).await;
        let store = open_checked(&env, &disk).await;
        overwrite(directory).await;
        store.delete(id(1, 0), EPOCH).await.unwrap();
        assert_eq!(open_checked(&env, &disk).await.list(None).len(), 1);
    });
}

#[test]
fn changes_that_race_with_the_close_leave_the_table_equal_to_the_headers() {
    for delay_us in (0..12_000).step_by(250) {
        fault_free_on(geometry_of(12), |env, disk| async move {
            let disk = TestDisk::open(&env, disk);
            filled(&env, &disk, 4).await.close().await.unwrap();
            let store = open_checked(&env, &disk).await;
            // Each write of a change takes 1 ms. The changes start at different times, and the first erases the directory.
            disk.disk_state.slow.set(Duration::from_millis(1));
            for number in 0..4 {
                let (store, clock) = (store.clone(), env.clone());
                env.spawn(async move {
                    clock.sleep_until(clock.now().plus(Duration::from_micros(700 * number))).await;
                    let deleted = store.delete(id(1, number), EPOCH).await;
                    let changed = deleted.and(add_sealed(&store, id(2, number)).await);
                    assert!(changed.is_ok() || changed == Err(DiskError::Gone.into()), "{changed:?}");
                });
            }
            env.sleep_until(env.now().plus(Duration::from_micros(delay_us))).await;
            store.close().await.unwrap();
            assert_eq!(add_sealed(&store, id(3, 0)).await, Err(DiskError::Gone.into()));
            assert_eq!(store.failure(), None, "a closed device has not failed");
            env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
            open_checked(&env, &disk).await;
        });
    }
}

#[test]
fn a_hung_device_delays_the_close_by_seconds_only() {
    fault_free(|env, disk| async move {
        let disk = TestDisk::open(&env, disk);
        let store = filled(&env, &disk, 2).await;
        disk.disk_state.hangs.set(true);
        let deadline = env.now().plus(Duration::from_secs(6));
        assert!(store.close().await.is_err() && env.now() < deadline);
        disk.disk_state.hangs.set(false);
        open_checked(&env, &disk).await;
    });
}
