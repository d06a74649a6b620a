//! Creation, replacement and deletion of shards.
//!
//! A chunk that no stripe lists is garbage, whichever crash or error has left it. A sweep of its store deletes it.

use std::future::Future;
use std::sync::Arc;

use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;

use super::{Shard, Stripe, Stripes, TrackedStore, is_outage};
use crate::chunks::{Chunk, ChunkStat, Chunks, Reserve, Seal, StoreError, timeout_error};
use crate::format::chunk_list::ChunkList;
use crate::format::stripe::StripeRecord;
use crate::ids::{ChunkId, CreationNumber, Epoch, SegmentId, SegmentSecret};
use crate::uncommitted::ListChange;

/// Maximum number of deletions in flight.
const CONCURRENT_DELETES: usize = 24;

/// The exclusive right to write one shard on the store where it belongs.
pub(crate) struct Claim<'a, C: Chunks> {
    stripes: &'a Stripes<C>,
    id: ChunkId,
    store: usize,
    /// True until a stripe lists the new chunk.
    leaves_garbage: bool,
}

impl<C: Chunks> Drop for Claim<'_, C> {
    fn drop(&mut self) {
        self.stripes.claimed.borrow_mut().remove(&(self.id.segment, self.id.ordinal));
        if self.leaves_garbage {
            self.stripes.note_garbage(self.store);
        }
    }
}

impl<C: Chunks> Claim<'_, C> {
    /// Durably creates the shard's chunk. With `is_urgent`, it may use the GC reserve of a store with a replica.
    pub async fn create(&self, epoch: Epoch, is_urgent: bool) -> Result<C::Chunk, StoreError> {
        let tracked @ TrackedStore { store, has_replica, .. } = &self.stripes.stores[self.store];
        tracked.assert_fenced(epoch);
        match is_urgent && *has_replica {
            true => store.create_reserved(self.id, epoch, SegmentSecret::NONE, Reserve::Gc).await,
            false => store.create(self.id, epoch, SegmentSecret::NONE).await,
        }
    }

    /// Seals `chunk`, which [`Self::create`] has returned, at `length` bytes.
    pub fn seal(
        &self,
        chunk: &C::Chunk,
        epoch: Epoch,
        length: u32,
    ) -> impl Future<Output = Result<(), StoreError>> {
        self.stripes.seal_on(self.store, chunk, epoch, length)
    }

    /// Lists the sealed `chunk` as the shard of `stripe`, in place of any other. Returns its ID. The sweep spares the older
    /// chunk until a checkpoint with the new list is committed.
    pub fn replace(mut self, stripe: &Stripe<C::Chunk>, chunk: C::Chunk) -> ChunkId {
        let ChunkId { segment: number, ordinal: index, creation, .. } = self.id;
        let old = stripe.shards.borrow_mut()[usize::from(index)].replace(self.shard(chunk));
        let is_move = old.is_some_and(|old| old.is_usable());
        stripe.list.borrow_mut().insert(index, creation);
        self.stripes.uncommitted.note(number, if is_move { ListChange::Move } else { ListChange::Repair });
        stripe.mark_changed();
        self.leaves_garbage = stripe.sources().is_empty();
        self.id
    }

    fn shard(&self, chunk: C::Chunk) -> Shard<C::Chunk> {
        Shard::new(chunk, self.store, self.id)
    }
}

impl<C: Chunks> Stripes<C> {
    /// Claims shard `index` of stripe `number`, for a chunk with the number `creation`. Returns `None` if another task has
    /// claimed it, or if its store is not visible.
    pub fn claim(&self, number: SegmentId, index: u8, creation: CreationNumber) -> Option<Claim<'_, C>> {
        let store = self.home(index)?;
        let id = ChunkId::shard(self.lane, number, index, creation);
        let is_free = self.claimed.borrow_mut().insert((number, index));
        is_free.then(|| Claim { stripes: self, id, store, leaves_garbage: true })
    }

    /// Repeats the seal of shard `index` of `stripe`, which has its store verify and repair the slot header. Skips a shard
    /// on a failed device.
    pub async fn reseal(&self, stripe: &Stripe<C::Chunk>, index: u8, epoch: Epoch) -> Result<(), StoreError> {
        match stripe.shard(index).filter(|shard| !shard.chunk.is_failing()) {
            Some(shard) => self.seal_on(shard.store, &shard.chunk, epoch, stripe.record.length).await,
            None => Ok(()),
        }
    }

    /// Seals `chunk`, which is on the store at position `store`.
    fn seal_on(
        &self,
        store: usize,
        chunk: &C::Chunk,
        epoch: Epoch,
        length: u32,
    ) -> impl Future<Output = Result<(), StoreError>> {
        self.stores[store].assert_fenced(epoch);
        chunk.seal(epoch, Seal { length })
    }

    /// Registers a new stripe with at least k `shards`, which are all sealed. `sources` are its segments that
    /// still exist, each with the index of its data shard and its secret.
    pub fn insert(
        &self,
        record: StripeRecord,
        shards: Vec<(Claim<'_, C>, C::Chunk)>,
        sources: &[(u8, SegmentId, SegmentSecret)],
    ) {
        assert!(shards.len() >= record.code.data(), "stripe {} cannot be decoded", record.number.0);
        let mut by_index = vec![None; record.code.shards()];
        let mut list = ChunkList::default();
        for (mut claim, chunk) in shards {
            list.insert(claim.id.ordinal, claim.id.creation);
            claim.leaves_garbage = sources.is_empty();
            by_index[usize::from(claim.id.ordinal)] = Some(claim.shard(chunk));
        }
        let stripe = self.new_stripe(Arc::new(record), list, by_index);
        sources
            .iter()
            .for_each(|(index, segment, secret)| self.add_source(&stripe, *index, *segment, *secret));
    }

    /// Frees the encoded ones of `segments`, which no valid checkpoint may need, and deletes the stripes that have no
    /// source left. Waits for an unresponsive store until a `timer` completes.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if a newer writer has taken over.
    pub async fn free<T: Future<Output = ()>>(
        &self,
        segments: &[SegmentId],
        epoch: Epoch,
        timer: impl Fn() -> T,
    ) -> Result<(), StoreError> {
        let mut chunks = Vec::new();
        for segment in segments {
            let Some(super::Source { shard: (stripe, _), .. }) = self.by_source.borrow_mut().remove(segment)
            else {
                continue;
            };
            stripe.sources.borrow_mut().retain(|source| source != segment);
            stripe.mark_changed();
            if !stripe.sources().is_empty() {
                continue;
            }
            self.all.borrow_mut().remove(&stripe.record.number);
            self.count_code(stripe.record.code, -1);
            chunks.extend(self.chunks_of(stripe.record.number).map(|(at, stat)| (at, stat.id)));
        }
        self.delete(&chunks, epoch, timer).await
    }

    /// Deletes the chunks that the lists of the stripes with these `numbers` have lost, once those lists are committed.
    ///
    /// # Errors
    /// As [`Self::free`].
    pub async fn delete_unlisted<T: Future<Output = ()>>(
        &self,
        numbers: &[SegmentId],
        epoch: Epoch,
        timer: impl Fn() -> T,
    ) -> Result<(), StoreError> {
        let chunks = numbers.iter().flat_map(|number| self.chunks_of(*number));
        let garbage: Vec<_> =
            chunks.filter(|(at, stat)| self.is_garbage(*at, stat)).map(|(at, stat)| (at, stat.id)).collect();
        self.delete(&garbage, epoch, timer).await
    }

    /// Returns the chunks of stripe `number` on the visible stores, each with the position of its store.
    fn chunks_of(&self, number: SegmentId) -> impl Iterator<Item = (usize, ChunkStat)> {
        let visible = self.stores.iter().enumerate().filter(|(_, store)| store.is_visible());
        visible.flat_map(move |(at, it)| {
            it.store.chunks_of(self.lane, number).into_iter().map(move |stat| (at, stat))
        })
    }

    /// Has the next sweep examine all stores.
    pub fn request_sweep(&self) {
        (0..self.stores.len()).for_each(|store| self.note_garbage(store));
    }

    fn note_garbage(&self, store: usize) {
        self.stores[store].may_have_garbage.set(true);
        self.work.notify();
    }

    /// Deletes the chunks that no stripe needs. All stripes of the committed checkpoint must be registered.
    ///
    /// # Errors
    /// As [`Self::free`].
    pub async fn sweep<T: Future<Output = ()>>(
        &self,
        epoch: Epoch,
        timer: impl Fn() -> T,
    ) -> Result<(), StoreError> {
        for (at, store) in self.stores.iter().enumerate() {
            if !store.may_have_garbage.take() {
                continue;
            }
            for stat in
                store.list(self.lane, 0, self.slice_items.get(), |stat| self.is_garbage(at, stat)).await
            {
                // The listed chunk may have failed during the previous deletion.
                if self.is_garbage(at, &stat) {
                    self.delete(&[(at, stat.id)], epoch, &timer).await?;
                    if store.may_have_garbage.get() {
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns true if no stripe needs the chunk `stat` of the store at position `store`.
    ///
    /// An unlisted chunk is retained while it may be the only one of its shard, as for replicas.
    fn is_garbage(&self, store: usize, stat: &ChunkStat) -> bool {
        let (number, index) = (stat.id.segment, stat.id.ordinal);
        if self.claimed.borrow().contains(&(number, index)) {
            return false;
        }
        let stripe = self.get(number).filter(|stripe| stripe.indexes().contains(&index));
        let Some(stripe) = stripe.filter(|_| self.stores[store].may_have(index)) else { return true };
        let is_listed = stripe.list.borrow().get(index) == Some(stat.id.creation);
        let has_other = |shard: Shard<_>| {
            shard.id != stat.id && (shard.is_usable() || (!shard.is_listed && shard.is_healthy()))
        };
        match stat.sealed {
            _ if is_listed || self.uncommitted.contains(number) => false,
            None => true,
            Some(_) => stripe.shard(index).is_some_and(has_other),
        }
    }

    /// Deletes `chunks`, each given with the position of its store. Leaves those of an unresponsive store to a sweep.
    async fn delete<T: Future<Output = ()>>(
        &self,
        chunks: &[(usize, ChunkId)],
        epoch: Epoch,
        timer: impl Fn() -> T,
    ) -> Result<(), StoreError> {
        let mut unresponsive = Vec::new();
        for batch in chunks.chunks(CONCURRENT_DELETES) {
            let batch = batch.iter().filter(|(store, _)| !unresponsive.contains(store));
            let deletes = batch.map(|&(store, id)| {
                self.stores[store].assert_fenced(epoch);
                let deleted = with_deadline(timer(), self.stores[store].store.delete(id, epoch));
                async move { (store, deleted.await.unwrap_or_else(|| Err(timeout_error()))) }
            });
            for (store, deleted) in join(deletes).await {
                match deleted {
                    Err(fenced @ StoreError::Fenced { .. }) => return Err(fenced),
                    Err(error) if is_outage(&error) => {
                        unresponsive.push(store);
                        self.note_garbage(store);
                    }
                    // A failed device cannot delete its chunks.
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::chunks::Ordinals;
    use crate::store::testing::{EPOCH, LANE, TestStore, assert_trips, with_store};
    use crate::stripe::ShardStore;

    const NUMBER: SegmentId = SegmentId(1);

    /// Returns stripes whose only store is not fenced, and the sealed shard 0 on that store.
    async fn unfenced(store: TestStore) -> (Stripes<TestStore>, Shard<<TestStore as Chunks>::Chunk>) {
        let id = ChunkId::shard(LANE.shards(), NUMBER, 0, CreationNumber::ORIGINAL);
        let chunk = Chunks::create(&store, id, EPOCH, SegmentSecret::NONE).await.unwrap();
        chunk.seal(EPOCH, Seal { length: 0 }).await.unwrap();
        let indexes = Ordinals { active: 1, retained: 0 };
        let stripes = Stripes::new(LANE, vec![ShardStore { store, indexes, has_replica: false }]);
        (stripes, Shard::new(chunk, 0, id))
    }

    #[test]
    fn a_shard_is_changed_only_under_the_fence_of_its_store() {
        for change in ["create", "seal", "delete"] {
            let run = |fence: Option<Epoch>| {
                with_store(async move |store| {
                    let (stripes, Shard { chunk, id, .. }) = unfenced(store).await;
                    if let Some(fence) = fence {
                        stripes.refresh_stores(fence, 0, true, pending(), pending()).await.unwrap();
                    }
                    let copy = ChunkId { creation: CreationNumber::of_copy(EPOCH, 1).unwrap(), ..id };
                    let claim = Claim { stripes: &stripes, id: copy, store: 0, leaves_garbage: false };
                    match change {
                        "create" => drop(claim.create(EPOCH, false).await.unwrap()),
                        "seal" => claim.seal(&chunk, EPOCH, 0).await.unwrap(),
                        _ => stripes.delete(&[(0, id)], EPOCH, pending).await.unwrap(),
                    }
                })
            };
            run(Some(EPOCH)).unwrap_or_else(|failure| panic!("{change}: {failure}"));
            assert_trips(run(None), "before it is fenced");
            assert_trips(run(Some(Epoch(EPOCH.0 + 1))), "before it is fenced");
        }
    }
}
