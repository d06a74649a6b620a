//! Damage to the superblocks and slot headers of an open store.

use ashlar_engine::chunks::{Chunk, Chunks, Seal};
use ashlar_engine::format::store::{DeviceSecret, Geometry, Superblock};
use ashlar_engine::ids::{Epoch, SegmentSecret};
use ashlar_engine::store::{ChunkStore, OpenError};
use ashlar_env::disk::Durability;
use ashlar_env::{Clock, Disk, Env, Spawn};
use ashlar_sim::SimEnv;
use uuid::Uuid;

use super::grow::page;
use super::model::id;
use super::{SLOT_BYTES, fault_free, geometry, options};
use crate::harness::faulty_disk::TestDisk;

type Store = ChunkStore<SimEnv, TestDisk>;

fn layout() -> Geometry {
    Geometry::plan(geometry().size_bytes, SLOT_BYTES, 512, 1, 0).unwrap()
}

async fn wipe(disk: &TestDisk, offsets: impl IntoIterator<Item = u64>) {
    for at in offsets {
        disk.write(at, page(&[]), Durability::Fua).await.unwrap();
    }
}

#[test]
fn wiped_superblocks_are_rewritten() {
    fault_free(|env, id| async move {
        let disk = TestDisk::open(&env, id);
        let store = Store::format(env.clone(), disk.clone(), options()).await.unwrap();
        store.probe().await;
        wipe(&disk, [0, layout().size_bytes - 4096]).await;
        assert_eq!(Store::open(env.clone(), disk.clone()).await.err(), Some(OpenError::NotFormatted));
        store.probe().await;
        assert_eq!((store.failure(), store.status().restored_superblocks), (None, 2));
        assert!(Store::open(env, disk).await.unwrap().report().is_clean());
    });
}

#[test]
fn a_disk_that_another_program_has_taken_fails_and_is_not_written() {
    let other = Superblock {
        device: Uuid::max(),
        secret: DeviceSecret([0; 16]),
        cluster: Uuid::nil(),
        compatible: 0,
        geometry: layout(),
    };
    for (first_page, wiped) in [(page(b"a file system"), vec![4096, 8192]), (page(&other.encode()), vec![])] {
        fault_free(|env, id| async move {
            let disk = TestDisk::open(&env, id);
            let store = Store::format(env.clone(), disk.clone(), options()).await.unwrap();
            disk.write(0, first_page.clone(), Durability::Fua).await.unwrap();
            wipe(&disk, wiped).await;
            store.probe().await;
            assert!(store.failure().unwrap().contains("overwritten"));
            assert!(disk.read(0, env.buffers().alloc(4096).await).await.unwrap()[..] == first_page[..]);
        });
    }
}

#[test]
fn the_headers_of_all_open_chunks_are_repaired_in_turn() {
    fault_free(|env, disk| async move {
        let disk = TestDisk::open(&env, disk);
        let store = Store::format(env.clone(), disk.clone(), options()).await.unwrap();
        for segment in 1..=3 {
            store.create(id(1, segment), Epoch(1), SegmentSecret::NONE).await.unwrap();
        }
        wipe(&disk, (0..3).flat_map(|slot| [0, 4096].map(|side| layout().slot_start(slot) + side))).await;
        assert_eq!(Store::open(env.clone(), disk.clone()).await.unwrap().lost().len(), 3);
        store.probe().await;
        store.probe().await;
        let reopened = Store::open(env, disk).await.unwrap();
        assert!(reopened.report().is_clean() && reopened.list(None).len() == 3);
    });
}

#[test]
fn the_repair_of_a_header_undoes_no_seal_and_no_deletion() {
    fault_free(|env, disk| async move {
        let disk = TestDisk::open(&env, disk);
        let store = Store::format(env.clone(), disk.clone(), options()).await.unwrap();
        let chunk_id = id(1, 1);
        let start = env.now();
        store.probe().await;
        // A patrol with a repair takes about 3 times as long. The chunk changes at each moment of one.
        let duration = env.now().since(start) * 4;
        for round in 0..100 {
            let chunk = store.create(chunk_id, Epoch(1), SegmentSecret::NONE).await.unwrap();
            let (_, slot) = chunk.device_slot().await.unwrap();
            wipe(&disk, [layout().slot_start(slot) + 4096]).await;
            env.spawn(store.probe());
            env.sleep_until(env.now().plus(duration * round / 100)).await;
            match round % 2 {
                0 => chunk.seal(Epoch(1), Seal { length: 0 }).await.unwrap(),
                _ => store.delete(chunk_id, Epoch(1)).await.unwrap(),
            }
            env.sleep_until(env.now().plus(duration * 10)).await;
            assert_eq!(Store::open(env.clone(), disk.clone()).await.unwrap().list(None), store.list(None));
            let _ = store.delete(chunk_id, Epoch(1)).await;
        }
    });
}
