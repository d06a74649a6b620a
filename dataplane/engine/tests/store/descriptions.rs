//! The descriptions of groups in the header pages of checkpoint chunks.

use std::future::poll_fn;
use std::task::Poll;

use ashlar_engine::chunks::{Chunk, Chunks, Seal};
use ashlar_engine::ids::{ChunkId, Epoch, LaneKey, SegmentKind, SegmentSecret};
use ashlar_engine::store::ChunkStore;
use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::disk::Durability;
use ashlar_env::{Disk, Env};
use ashlar_sim::SimEnv;

use super::grow::page;
use super::model::id;
use super::{fault_free, geometry, options};
use crate::harness::faulty_disk::TestDisk;

type Store = ChunkStore<SimEnv, TestDisk>;

const KEY: LaneKey = LaneKey(1);
const SECRET: SegmentSecret = SegmentSecret([1; 16]);

fn checkpoint(segment: u64) -> ChunkId {
    ChunkId { kind: SegmentKind::Checkpoint, ..id(KEY.0, segment) }
}

/// Returns the offsets of the pages of `disk` that contain `text`.
async fn pages_with(env: &SimEnv, disk: &TestDisk, text: &[u8]) -> Vec<u64> {
    let (pool, mut found): (BufPool, _) = (env.pool(PoolPlan { limits: [1; 5] }), Vec::new());
    for at in (0..geometry().size_bytes).step_by(4096) {
        let page = disk.read(at, pool.alloc(4096).await).await.unwrap();
        found.extend(page.windows(text.len()).any(|window| window == text).then_some(at));
    }
    found
}

#[test]
fn checkpoint_chunks_have_only_the_current_description_and_a_deletion_erases_it() {
    fault_free(|env, disk| async move {
        let disk = TestDisk::open(&env, disk);
        let store = Store::format(env.clone(), disk.clone(), options()).await.unwrap();
        let copies = async |text: &[u8]| pages_with(&env, &disk, text).await.len();
        store.describe(KEY, b"first key"[..].into()).await.unwrap();
        store.create(id(KEY.0, 1), Epoch(1), SECRET).await.unwrap();
        let sealed = store.create(checkpoint(2), Epoch(1), SECRET).await.unwrap();
        sealed.seal(Epoch(1), Seal { length: 0 }).await.unwrap();
        store.create(checkpoint(3), Epoch(1), SECRET).await.unwrap();
        assert_eq!(copies(b"first key").await, 4);

        // The header of this chunk is in flight when the description changes.
        let mut created = Box::pin(store.create(checkpoint(4), Epoch(1), SECRET));
        assert!(poll_fn(|cx| Poll::Ready(created.as_mut().poll(cx))).await.is_pending());
        store.describe(KEY, b"second key"[..].into()).await.unwrap();
        created.await.unwrap();
        assert_eq!((copies(b"first key").await, copies(b"second key").await), (0, 6));

        let store = Store::open(env.clone(), disk.clone()).await.unwrap();
        assert_eq!(store.description(KEY).as_deref(), Some(&b"second key"[..]));
        assert_eq!(store.stat(checkpoint(2)).unwrap().sealed, Some(Seal { length: 0 }));
        for segment in 2..=4 {
            store.delete(checkpoint(segment), Epoch(1)).await.unwrap();
        }
        assert_eq!(copies(b"second key").await, 0);
    });
}

#[test]
fn one_intact_description_suffices_and_restores_the_other() {
    fault_free(|env, disk| async move {
        let disk = TestDisk::open(&env, disk);
        let store = Store::format(env.clone(), disk.clone(), options()).await.unwrap();
        store.describe(KEY, b"the group"[..].into()).await.unwrap();
        let chunk = store.create(checkpoint(1), Epoch(1), SECRET).await.unwrap();
        chunk.seal(Epoch(1), Seal { length: 0 }).await.unwrap();
        let pages = pages_with(&env, &disk, b"the group").await;
        for at in &pages {
            disk.write(*at, page(&[]), Durability::Fua).await.unwrap();
            let store = Store::open(env.clone(), disk.clone()).await.unwrap();
            store.describe(KEY, store.description(KEY).unwrap()).await.unwrap();
            assert_eq!(pages_with(&env, &disk, b"the group").await, pages);
        }
        assert_eq!(pages.len(), 2);
    });
}
