//! A writer that records each store operation in the model, when it is issued and when it is acknowledged.

use std::cell::{RefCell, RefMut};
use std::rc::Rc;

use ashlar_engine::chunks::{Chunk, Chunks, Seal, StoreError};
use ashlar_engine::ids::{ChunkId, Epoch, LaneKey, SegmentSecret};
use ashlar_engine::store::{ChunkStore, LocalChunk};
use ashlar_env::Env;
use ashlar_env::buf::Buf;
use ashlar_sim::SimEnv;

use super::model::{Model, fill};
use super::{Boxed, join};
use crate::harness::faulty_disk::TestDisk;

pub type Store = ChunkStore<SimEnv, TestDisk>;
pub type Handle = LocalChunk<SimEnv, TestDisk>;

/// A store wrapper that updates the model before and after each operation.
#[derive(Clone)]
pub struct Recorder {
    pub env: SimEnv,
    pub store: Store,
    pub model: Rc<RefCell<Model>>,
}

impl Recorder {
    pub fn model(&self) -> RefMut<'_, Model> {
        self.model.borrow_mut()
    }

    pub async fn create(&self, id: ChunkId, epoch: u64) -> Result<(Handle, u64), StoreError> {
        let incarnation = self.model().create(id, epoch);
        let chunk = self.store.create(id, Epoch(epoch), SegmentSecret::NONE).await?;
        self.model().created(id);
        Ok((chunk, incarnation))
    }

    fn data(&self, id: ChunkId, incarnation: u64, at: u32, len: u32) -> Buf {
        let mut buf = self.env.buffers().try_alloc(len as usize).expect("the pool suffices");
        fill(id, incarnation, at, &mut buf);
        buf.freeze()
    }

    /// Issues one concurrent append per entry of `granules`, which gives its length in 512-byte units.
    pub async fn append(
        &self,
        (chunk, incarnation): &(Handle, u64),
        mut at: u32,
        granules: &[u32],
    ) -> Result<u32, StoreError> {
        let (id, epoch) = (chunk.stat().id, chunk.stat().epoch);
        let mut in_flight: Vec<Boxed<Result<(), StoreError>>> = Vec::new();
        for granules in granules {
            let len = granules * 512;
            let data = self.data(id, *incarnation, at, len);
            let split = data.len() / 1024 * 512;
            let append =
                chunk.append(epoch, at, &[data.slice(0, split), data.slice(split, data.len() - split)]);
            let recorder = self.clone();
            in_flight.push(Box::pin(async move {
                append.await?;
                recorder.model().appended(id, at, len);
                Ok(())
            }));
            at += len;
        }
        join(in_flight).await.into_iter().collect::<Result<Vec<()>, _>>()?;
        Ok(at)
    }

    pub async fn seal(&self, tracked: &(Handle, u64), length: u32) -> Result<(), StoreError> {
        self.seal_as(tracked.0.stat().epoch, tracked, length).await
    }

    /// Seals a chunk with another writer's `epoch`.
    pub async fn seal_as(
        &self,
        epoch: Epoch,
        (chunk, _): &(Handle, u64),
        length: u32,
    ) -> Result<(), StoreError> {
        let id = chunk.stat().id;
        let seal = Seal { length };
        self.model().seal(id, seal);
        chunk.seal(epoch, seal).await?;
        self.model().sealed(id, seal);
        Ok(())
    }

    pub async fn delete(&self, id: ChunkId, epoch: u64) -> Result<(), StoreError> {
        self.model().delete(id);
        self.store.delete(id, Epoch(epoch)).await?;
        self.model().deleted(id);
        Ok(())
    }

    pub async fn fence(&self, key: u64, epoch: u64) -> Result<(), StoreError> {
        self.model().fence(key, epoch);
        self.store.fence(LaneKey(key), Epoch(epoch)).await?;
        self.model().fenced(key, epoch);
        Ok(())
    }

    /// Seals and deletes all chunks left by an earlier owner, as a new owner does.
    pub async fn clear(&self, epoch: u64) -> Result<(), StoreError> {
        for stat in self.store.list(None) {
            if stat.sealed.is_none() {
                let seal = Seal { length: 512 };
                self.model().seal(stat.id, seal);
                self.store.open(stat.id).expect("it is listed").seal(Epoch(epoch), seal).await?;
                self.model().sealed(stat.id, seal);
            }
            self.delete(stat.id, epoch).await?;
        }
        Ok(())
    }
}
