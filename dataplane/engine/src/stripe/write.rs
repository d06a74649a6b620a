//! Creation, replacement and deletion of shards.
//!
//! A chunk that no stripe lists is garbage, whichever crash or error has left it. A sweep of its store deletes it.

use std::collections::btree_map::Entry;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;

use super::{Shard, Stripe, Stripes, TrackedStore, is_outage};
use crate::chunks::{Chunk, ChunkStat, Chunks, Reserve, Seal, StoreError, timeout_error};
use crate::format::stripe::StripeRecord;
use crate::ids::{ChunkId, CreationNumber, Epoch, SegmentId, SegmentSecret, StoreSet};
use crate::uncommitted::ListChange;

/// Maximum number of deletions in flight.
const CONCURRENT_DELETES: usize = 24;

/// A chunk with its store.
type StoredChunk<C> = (Rc<TrackedStore<C>>, ChunkStat);

/// The exclusive right to write one shard, and to write a shard of that stripe to one store.
pub(crate) struct Claim<'a, C: Chunks> {
    stripes: &'a Stripes<C>,
    id: ChunkId,
    creation: CreationNumber,
    store: Rc<TrackedStore<C>>,
    /// True until a stripe lists the new chunk.
    leaves_garbage: bool,
}

impl<C: Chunks> Drop for Claim<'_, C> {
    fn drop(&mut self) {
        self.stripes.claimed.borrow_mut().remove(&(self.id.segment, self.id.shard_index()));
        if self.leaves_garbage {
            self.stripes.note_garbage(&self.store);
        }
    }
}

impl<C: Chunks> Claim<'_, C> {
    /// Durably creates the shard's chunk. With `is_urgent`, it may use the GC reserve of a pool with a replica.
    pub async fn create(&self, epoch: Epoch, is_urgent: bool) -> Result<C::Chunk, StoreError> {
        self.store.assert_fenced(epoch);
        let store = &self.store.store;
        match is_urgent && self.stripes.stores().beside_replicas.contains(self.id.store_number) {
            // The stripe frees the replicas of all its segments.
            true => store.create_reserved(self.id, epoch, SegmentSecret::NONE, Reserve::FreeingGc).await,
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
        self.store.assert_fenced(epoch);
        chunk.seal(epoch, Seal { length })
    }

    /// Lists the sealed `chunk` as the shard of `stripe`, in place of any other. Returns its ID. The sweep spares the older
    /// chunk until a checkpoint with the new list is committed.
    pub fn replace(mut self, stripe: &Stripe<C::Chunk>, chunk: C::Chunk) -> ChunkId {
        let is_move = self.list(stripe, chunk).is_some_and(|old| old.is_usable());
        let change = if is_move { ListChange::Move } else { ListChange::Repair };
        self.stripes.uncommitted.note(self.id.segment, change);
        self.stripes.count_dependents(stripe);
        stripe.mark_changed();
        self.leaves_garbage = stripe.sources().is_empty();
        self.id
    }

    /// Makes `chunk` the listed chunk of the shard, and returns the chunk that was in use before.
    fn list(&self, stripe: &Stripe<C::Chunk>, chunk: C::Chunk) -> Option<Shard<C::Chunk>> {
        let index = self.id.shard_index();
        stripe.set_listed(index, self.id.store_number, self.creation);
        stripe.shards.borrow_mut()[usize::from(index)].replace(Shard::new(chunk, self.id))
    }
}

impl<C: Chunks> Stripes<C> {
    /// Claims shard `index` of stripe `number`, for a chunk with `creation` in the store `store_number`. Returns `None` if
    /// another task has claimed that shard, or if the store is not visible or takes no new chunks.
    pub fn claim(
        &self,
        number: SegmentId,
        index: u8,
        store_number: u8,
        creation: CreationNumber,
    ) -> Option<Claim<'_, C>> {
        let stores = self.stores();
        let store =
            stores.get(store_number).filter(|it| it.is_visible() && stores.regular.contains(store_number))?;
        let mut claimed = self.claimed.borrow_mut();
        let Entry::Vacant(entry) = claimed.entry((number, index)) else { return None };
        entry.insert(store_number);
        let id = ChunkId::shard(self.lane, number, index, store_number, creation);
        Some(Claim { stripes: self, id, creation, store: Rc::clone(store), leaves_garbage: true })
    }

    /// Returns the stores to which other shards of stripe `number` than shard `index` are being written.
    pub(super) fn claimed_stores(&self, number: SegmentId, index: u8) -> StoreSet {
        let claimed = self.claimed.borrow();
        let claims = claimed.range((number, 0)..=(number, u8::MAX));
        claims.filter(|((_, other), _)| *other != index).map(|(_, store)| *store).collect()
    }

    /// Repeats the seal of shard `index` of `stripe`, which has its store verify and repair the slot header. Skips a shard
    /// on a failed device.
    pub async fn reseal(&self, stripe: &Stripe<C::Chunk>, index: u8, epoch: Epoch) -> Result<(), StoreError> {
        let Some(shard) = stripe.shard(index).filter(|shard| !shard.chunk.is_failing()) else {
            return Ok(());
        };
        let Some(store) = self.stores().get(shard.id.store_number).cloned() else { return Ok(()) };
        store.assert_fenced(epoch);
        shard.chunk.seal(epoch, Seal { length: stripe.record.length }).await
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
        let stripe = self.new_stripe(Arc::new(record));
        for (mut claim, chunk) in shards {
            claim.list(&stripe, chunk);
            claim.leaves_garbage = sources.is_empty();
        }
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
            self.count_dependents(&stripe);
            chunks.extend(self.chunks_of(stripe.record.number));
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
        let garbage: Vec<_> = chunks.filter(|(_, stat)| self.is_garbage(stat)).collect();
        self.delete(&garbage, epoch, timer).await
    }

    /// Returns the chunks of stripe `number` on the visible stores.
    pub(super) fn chunks_of(&self, number: SegmentId) -> Vec<StoredChunk<C>> {
        let in_store = |it: &Rc<TrackedStore<C>>| {
            let store = Rc::clone(it);
            it.store.chunks_of(self.lane, number).into_iter().map(move |stat| (Rc::clone(&store), stat))
        };
        self.stores().iter().filter(|store| store.is_visible()).flat_map(in_store).collect()
    }

    /// Has the next sweep examine all stores.
    pub fn request_sweep(&self) {
        self.stores().iter().for_each(|store| self.note_garbage(store));
    }

    fn note_garbage(&self, store: &TrackedStore<C>) {
        store.may_have_garbage.set(true);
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
        for store in self.stores().iter() {
            if !store.may_have_garbage.take() {
                continue;
            }
            for stat in store.list(self.lane, 0, self.slice_items.get(), |stat| self.is_garbage(stat)).await {
                // The listed chunk may have failed during the previous deletion.
                if self.is_garbage(&stat) {
                    self.delete(&[(Rc::clone(store), stat)], epoch, &timer).await?;
                    if store.may_have_garbage.get() {
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns true if no stripe needs the chunk `stat`.
    ///
    /// An unlisted chunk is retained while it may be the only one of its shard, as for replicas.
    fn is_garbage(&self, stat: &ChunkStat) -> bool {
        let number = stat.id.segment;
        let index = stat.id.shard_index();
        if self.claimed.borrow().contains_key(&(number, index)) {
            return false;
        }
        let Some(stripe) = self.get(number).filter(|stripe| stripe.indexes().contains(&index)) else {
            return true;
        };
        let is_listed = stripe.listed_id(self.lane, index) == Some(stat.id);
        let has_other = |shard: Shard<_>| {
            shard.id != stat.id && (shard.is_usable() || (!shard.is_listed && shard.is_healthy()))
        };
        match stat.sealed {
            _ if is_listed || self.uncommitted.contains(number) => false,
            None => true,
            Some(_) => stripe.shard(index).is_some_and(has_other),
        }
    }

    /// Deletes `chunks`. Leaves those of an unresponsive store to a sweep.
    async fn delete<T: Future<Output = ()>>(
        &self,
        chunks: &[StoredChunk<C>],
        epoch: Epoch,
        timer: impl Fn() -> T,
    ) -> Result<(), StoreError> {
        let mut unresponsive = Vec::new();
        for batch in chunks.chunks(CONCURRENT_DELETES) {
            let batch = batch.iter().filter(|(store, _)| !unresponsive.contains(&store.number));
            let deletes = batch.map(|(store, stat)| {
                store.assert_fenced(epoch);
                let deleted = with_deadline(timer(), store.store.delete(stat.id, epoch));
                async move { (store, deleted.await.unwrap_or_else(|| Err(timeout_error()))) }
            });
            for (store, deleted) in join(deletes).await {
                match deleted {
                    Err(fenced @ StoreError::Fenced { .. }) => return Err(fenced),
                    Err(error) if is_outage(&error) => {
                        unresponsive.push(store.number);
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
    use crate::layout::Layout;
    use crate::store::testing::{EPOCH, LANE, TestStore, assert_trips, with_store};

    const NUMBER: SegmentId = SegmentId(1);

    /// Returns stripes whose only store is not fenced, and the sealed shard 0 on that store.
    async fn unfenced(store: TestStore) -> (Stripes<TestStore>, Shard<<TestStore as Chunks>::Chunk>) {
        let id = ChunkId::shard(LANE.shards(), NUMBER, 0, 0, CreationNumber::ORIGINAL);
        let chunk = Chunks::create(&store, id, EPOCH, SegmentSecret::NONE).await.unwrap();
        chunk.seal(EPOCH, Seal { length: 0 }).await.unwrap();
        let stripes = Stripes::new(LANE, &Layout::on_nodes([0]).with_shards_on([0]), vec![store]);
        (stripes, Shard::new(chunk, id))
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
                    let store = Rc::clone(stripes.stores().get(0).unwrap());
                    let stored = (Rc::clone(&store), Chunks::stat(&store.store, id).unwrap());
                    let creation = CreationNumber::of_copy(EPOCH, 32).unwrap();
                    let id = ChunkId { creation, ..id };
                    let claim = Claim { stripes: &stripes, id, creation, store, leaves_garbage: false };
                    match change {
                        "create" => drop(claim.create(EPOCH, false).await.unwrap()),
                        "seal" => claim.seal(&chunk, EPOCH, 0).await.unwrap(),
                        _ => stripes.delete(&[stored], EPOCH, pending).await.unwrap(),
                    }
                })
            };
            run(Some(EPOCH)).unwrap_or_else(|failure| panic!("{change}: {failure}"));
            assert_trips(run(None), "before it is fenced");
            assert_trips(run(Some(Epoch(EPOCH.0 + 1))), "before it is fenced");
        }
    }
}
