//! The one rule for where a segment is: a segment is a length and a list of chunks. Every listed chunk has all bytes of
//! the segment. A chunk that is not listed is garbage.
//!
//! The lists come from the checkpoint and from the runs of the log. The listings of the stores never add to a list or
//! remove from one. They only show which listed chunks can be reached now, and which chunks the sweep may delete.
//!
//! | A store has | That chunk is |
//! |---|---|
//! | the listed chunk, which is sealed unless the segment is still being written | a *replica* |
//! | the listed chunk without its seal | a *fallback*, until the lane has verified and sealed it |
//! | no working replica, but an unlisted chunk of the segment | a fallback, until a copy is listed in its place |
//!
//! A fallback does not count as redundancy. It is read after all replicas, which is safe because every read is verified.
//! `docs/design/segment-lists.md` has the safety argument, and `tests/models/table.pml` the model.

use std::cell::Cell;

use super::{Fallback, Replica, SegmentEntry, Segments};
use crate::chunks::{Chunk, ChunkStat, Chunks, StoreError};
use crate::format::chunk_list::ChunkList;
use crate::ids::{ChunkId, CreationNumber, SHARD_INDEXES, SegmentId, SegmentKind, StoreSet};
use crate::uncommitted::{ListChange, UncommittedLists};

/// Whether the data of a segment can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Availability {
    /// A complete chunk is on a device that is present, or enough shards are.
    Readable,
    /// Only a node or a device that may return has the data.
    Unreachable,
    /// No node or device has the data.
    Lost,
}

impl<C: Chunks> Segments<C> {
    /// Registers a segment that an earlier owner has written, and locates its chunks on the visible stores. `length` is
    /// in bytes, and `None` if the end of the segment is not known yet.
    pub(crate) fn register(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        length: Option<u32>,
        mut list: ChunkList,
    ) {
        // An operator may have given up a node since the list was saved.
        list.remove(!self.all().0);
        self.skip_to(segment.0);
        self.inner.set(segment, Some(SegmentEntry::new(kind, length, list)));
        self.locate(segment, self.visible());
    }

    /// Registers a log or checkpoint segment whose list is the original chunks on `stores`. Returns the number of those
    /// chunks that it has found.
    pub fn open(&self, segment: SegmentId, kind: SegmentKind, stores: StoreSet) -> usize {
        self.register(segment, kind, None, ChunkList::originals(stores.0));
        self.store_set(segment).len()
    }

    /// Registers a checkpoint segment of an earlier owner. No list of it is recorded, so it lists every store that has a chunk
    /// of it, or may have one.
    pub(crate) fn open_checkpoint(&self, segment: SegmentId) {
        let may_have = |at: &u8| {
            let store = self.store(*at);
            !self.visible().contains(*at)
                || store.may_hide_chunks(self.lane().key)
                || store.stat(self.chunk_id(segment, SegmentKind::Checkpoint, *at)).is_some()
        };
        self.open(segment, SegmentKind::Checkpoint, self.all().iter().filter(may_have).collect());
    }

    /// Returns the chunk list of `segment`, which is empty if the segment is not registered.
    #[must_use]
    pub fn chunk_list(&self, segment: SegmentId) -> ChunkList {
        self.inner.registry.borrow().get(&segment).map(|entry| entry.list.clone()).unwrap_or_default()
    }

    /// Returns the ID of the chunk that `segment` lists on the store `store_number`.
    #[must_use]
    pub fn listed_id(&self, segment: SegmentId, store_number: u8) -> Option<ChunkId> {
        let registry = self.inner.registry.borrow();
        let entry = registry.get(&segment)?;
        Some(ChunkId {
            creation: entry.list.get(store_number)?,
            ..self.chunk_id(segment, entry.kind, store_number)
        })
    }

    /// Returns the lists that the committed checkpoint may lack.
    pub(crate) fn uncommitted(&self) -> &UncommittedLists {
        self.stripes().uncommitted()
    }

    /// Returns the creation number for a new copy of the segment or stripe `number`.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the segment or stripe has been freed. [`StoreError::NoSegmentNumber`] if this owner has
    /// used up its numbers on failed attempts, which takes days. The lane must then be opened again.
    pub(crate) fn new_creation(&self, number: SegmentId) -> Result<CreationNumber, StoreError> {
        let count = |copies: &Cell<u32>, step: u8| {
            copies.update(|count| count + u32::from(step));
            CreationNumber::of_copy(self.epoch(), copies.get()).ok_or(StoreError::NoSegmentNumber)
        };
        match self.stripes().get(number) {
            Some(stripe) => count(&stripe.copies, SHARD_INDEXES),
            None => count(&self.inner.registry.borrow().get(&number).ok_or(StoreError::NotFound)?.copies, 1),
        }
    }

    /// Lists the sealed copy `id`, in place of any chunk in the same store. The sweep spares that older chunk
    /// until a checkpoint with the new list is committed.
    pub(crate) fn list_copy(&self, id: ChunkId, chunk: C::Chunk) {
        let ChunkId { segment, store_number, creation, .. } = id;
        let is_move = self.healthy_replicas(segment).contains(store_number)
            || self.lacking_replicas(segment).is_empty();
        self.uncommitted().note(segment, if is_move { ListChange::Move } else { ListChange::Repair });
        self.inner.update(segment, |entry| {
            assert!(entry.length.is_some(), "segment {} is copied while it is being written", segment.0);
            entry.list.insert(store_number, creation);
            entry.set(store_number, Some(chunk), None);
        });
    }

    /// Removes the chunks on `stores` from the list of an open segment, because the segment continues without them.
    pub(crate) fn unlist(&self, segment: SegmentId, stores: StoreSet) {
        if stores.is_empty() {
            return;
        }
        self.set_aside(segment, stores);
        self.inner.update(segment, |entry| entry.list.remove(stores.0));
        self.uncommitted().note(segment, ListChange::Correction);
    }

    /// Makes the replicas of `segment` on `stores` fallbacks. They stay listed.
    pub(crate) fn set_aside(&self, segment: SegmentId, stores: StoreSet) {
        for Replica { store_number, chunk } in self.replicas(segment) {
            if let Some(id) = self.listed_id(segment, store_number).filter(|_| stores.contains(store_number))
            {
                self.inner.update(segment, |entry| entry.set(store_number, None, Some((id.creation, chunk))));
            }
        }
    }

    /// Returns the stores whose fallback of `segment` is the listed chunk, on a working device. It only lacks its seal,
    /// unless the device has lost writes.
    pub(crate) fn unsealed_replicas(&self, segment: SegmentId) -> StoreSet {
        let registry = self.inner.registry.borrow();
        let Some(entry) = registry.get(&segment).filter(|entry| entry.length.is_some()) else {
            return StoreSet::EMPTY;
        };
        let listed =
            entry.fallbacks.iter().filter(|it| entry.is_listed(it) && !it.replica.chunk.is_failing());
        // A seal would hide the records that prove a rollback.
        let may_seal = |store_number: &u8| {
            let stat =
                self.listed_id(segment, *store_number).and_then(|id| self.store(*store_number).stat(id));
            !stat.is_some_and(|stat| self.may_prove_rollback(*store_number, &stat))
        };
        listed.map(|it| it.replica.store_number).filter(may_seal).collect::<StoreSet>().without(self.absent())
    }

    /// Renews the handles of all segments whose length is known, from the listings of those `stores` that are in use.
    pub(crate) async fn locate_all(&self, stores: StoreSet) {
        let locate = |segment| {
            self.locate_again(segment, stores);
            None::<()>
        };
        self.select(locate).await;
    }

    /// Renews the handles of `segment` like [`Self::locate_all`]. The writer of an open segment keeps its own.
    pub(crate) fn locate_again(&self, segment: SegmentId, stores: StoreSet) {
        if self.inner.registry.borrow().get(&segment).is_some_and(|entry| entry.length.is_some()) {
            self.locate(segment, stores.and(self.all()).without(self.absent()));
        }
    }

    /// Finds the replica or the fallback of `segment` on each of `stores`.
    fn locate(&self, segment: SegmentId, stores: StoreSet) {
        // The listed chunks come first, because they decide whether an unlisted one can be of use.
        let listed = self.chunk_list(segment).store_set();
        self.locate_on(segment, stores.and(listed));
        if !listed.includes(stores) {
            self.locate_on(segment, stores.without(listed).without(self.needless_stores(segment)));
        }
    }

    fn locate_on(&self, segment: SegmentId, stores: StoreSet) {
        for store_number in stores.iter() {
            let registry = self.inner.registry.borrow();
            let Some(entry) = registry.get(&segment) else { return };
            let store = self.store(store_number);

            if entry.replica(store_number).is_some_and(|chunk| !chunk.is_failing()) {
                continue;
            }
            let listed = self.listed_id(segment, store_number).and_then(|id| store.stat(id));
            let listed = listed.filter(|stat| stat.sealed.map(|seal| seal.length) >= entry.length);
            let replica = listed.and_then(|stat| store.open(stat.id));
            let fallback = replica
                .as_ref()
                .is_none_or(Chunk::is_failing)
                .then(|| self.best_fallback(segment, entry, store_number));
            // A failed device is still readable, but a working one that has the whole segment is the better source.
            let fallback = fallback
                .flatten()
                .filter(|(stat, chunk)| replica.is_none() || (stat.sealed.is_some() && !chunk.is_failing()));
            let fallback = fallback.map(|(stat, chunk)| (stat.id.creation, chunk));
            let replica = replica.filter(|_| fallback.is_none());
            let is_unchanged =
                replica.is_none() && fallback.is_none() && entry.source(store_number).is_none();
            drop(registry);
            if !is_unchanged {
                self.inner.update(segment, |entry| entry.set(store_number, replica, fallback));
            }
        }
    }

    /// Returns the most useful chunk of `segment` on a store that has no working replica.
    fn best_fallback(
        &self,
        segment: SegmentId,
        entry: &SegmentEntry<C::Chunk>,
        store_number: u8,
    ) -> Option<(ChunkStat, C::Chunk)> {
        // Only the chunks of its own run show where a log ends.
        let length = entry.length?;
        let store = self.store(store_number);
        let is_listed = |stat: &ChunkStat| entry.list.get(store_number) == Some(stat.id.creation);
        // The open original has the bytes that were written before its store was left behind. An open copy is unfinished.
        let has_data = |stat: &ChunkStat| match stat.sealed {
            Some(seal) => seal.length >= length,
            None => is_listed(stat) || stat.id.creation == CreationNumber::ORIGINAL,
        };
        let chunks = store.chunks_of(self.lane(), segment).into_iter();
        let chunks = chunks.filter(|stat| stat.id.store_number == store_number && has_data(stat));
        let opened = chunks.filter_map(|stat| Some((stat, store.open(stat.id)?)));
        opened.max_by_key(|(stat, chunk)| {
            (is_listed(stat) || stat.sealed.is_some(), !chunk.is_failing(), is_listed(stat))
        })
    }

    /// Returns true if the sweep may delete the chunk `stat` of the store `store_number`. The whole segment table must
    /// be loaded.
    ///
    /// An unlisted chunk can be the last one of its segment. Suppose that node B is lost, the owner copies the segment
    /// from A to C, and A is lost before the checkpoint. The next owner retains the chunk on C as a fallback.
    pub(crate) fn is_garbage(&self, store_number: u8, stat: &ChunkStat) -> bool {
        let ChunkId { segment, creation, .. } = stat.id;
        if self.inner.creating.borrow().iter().any(|(other, _)| *other == segment)
            || self.may_prove_rollback(store_number, stat)
        {
            return false;
        }
        let registry = self.inner.registry.borrow();
        let Some(entry) = registry.get(&segment) else { return true };
        if entry.list.get(store_number) == Some(creation) || self.uncommitted().contains(segment) {
            return false;
        }
        let is_fallback = || {
            let best = self.best_fallback(segment, entry, store_number);
            best.map_or(entry.length.is_none(), |(best, _)| best.id == stat.id)
        };
        self.healthy_replicas(segment).contains(store_number)
            || self.needless_stores(segment).contains(store_number)
            || !is_fallback()
    }

    /// Returns whether the data of `segment` can be read, as far as that is known without device I/O.
    pub(crate) fn availability(&self, segment: SegmentId) -> Availability {
        if self.has_complete_chunk(segment) || self.stripes().can_read(segment) {
            Availability::Readable
        } else if self.may_regain_source(segment) {
            Availability::Unreachable
        } else {
            Availability::Lost
        }
    }

    /// Returns true if a device that is present has a replica of `segment`, or a fallback that should have all of it.
    pub(super) fn has_complete_chunk(&self, segment: SegmentId) -> bool {
        let registry = self.inner.registry.borrow();
        let Some(entry) = registry.get(&segment) else { return false };
        let stat_of = |store_number, creation| {
            self.store(store_number)
                .stat(ChunkId { creation, ..self.chunk_id(segment, entry.kind, store_number) })
        };
        // A device that rejects writes is readable for as long as its node lists its chunks.
        let is_present = |Replica { store_number, chunk }: &Replica<C::Chunk>, creation: Option<_>| {
            !chunk.is_failing()
                || (creation.is_some_and(|creation| stat_of(*store_number, creation).is_some())
                    && (chunk.is_local() || !self.store(*store_number).may_hide_chunks(self.lane().key)))
        };
        let is_complete = |it: &&Fallback<C::Chunk>| {
            entry.is_listed(it)
                || stat_of(it.replica.store_number, it.creation).is_some_and(|stat| stat.sealed.is_some())
        };
        entry.replicas.iter().any(|replica| is_present(replica, entry.list.get(replica.store_number)))
            || entry.fallbacks.iter().filter(is_complete).any(|it| is_present(&it.replica, Some(it.creation)))
    }

    /// Returns true if a node or a device that may return can have a chunk of `segment` that reads cannot use now.
    pub(crate) fn may_regain_source(&self, segment: SegmentId) -> bool {
        let registry = self.inner.registry.borrow();
        let Some(entry) = registry.get(&segment) else {
            return self
                .stripes()
                .of(segment)
                .is_some_and(|(stripe, _)| self.stripes().may_regain_shard(&stripe));
        };
        let may_regain = |store_number: u8| {
            let store = self.store(store_number);
            let is_working = |chunk: Option<&C::Chunk>| chunk.is_some_and(|chunk| !chunk.is_failing());
            let listed = || self.listed_id(segment, store_number).and_then(|id| store.open(id));
            // Either the chunk has not been located since its device has returned, or the device of another node has failed.
            let is_pending = |chunk: C::Chunk| match chunk.is_failing() {
                false => {
                    !is_working(entry.source(store_number))
                        && !self.is_sealed_short(segment, entry, store_number)
                }
                true => !chunk.is_local(),
            };
            !is_working(entry.replica(store_number))
                && (store.may_hide_chunks(self.lane().key) || listed().is_some_and(is_pending))
        };
        // A store of its copyset may have a copy that an earlier owner has not committed. A fallback may be such a copy.
        let stores = self.copyset_of(segment).with(entry.stores()).and(self.all());
        !stores.and(self.absent()).is_empty() || stores.iter().any(may_regain)
    }

    fn is_sealed_short(&self, segment: SegmentId, entry: &SegmentEntry<C::Chunk>, store_number: u8) -> bool {
        self.sealed_on(segment, store_number).is_some_and(|sealed| Some(sealed) < entry.length)
    }

    /// Returns the length in bytes at which the listed chunk on a store is sealed, or `None` if it is open or not found.
    pub(crate) fn sealed_on(&self, segment: SegmentId, store_number: u8) -> Option<u32> {
        let stat = self.store(store_number).stat(self.listed_id(segment, store_number)?);
        stat?.sealed.map(|seal| seal.length)
    }
}
