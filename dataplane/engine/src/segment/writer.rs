//! Raw appends to a replicated segment, for map pages, checkpoints and blocks relocated by compaction.

use std::cell::Cell;
use std::future::{Future, poll_fn, ready};
use std::ops::Range;
use std::rc::Rc;
use std::task::Poll;

use ashlar_env::Buf;
use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;
use smallvec::SmallVec;

use super::{Replica, ReplicaError, Replicas, Segments};
use crate::chunks::{Chunk, ChunkAddress, Chunks, Gather, Reserve, StoreError};
use crate::encryption::CiphertextChecksum;
use crate::ids::{Epoch, SegmentId, SegmentKind, SegmentSecret, StoreSet};
use crate::layout::StoreKind;
use crate::protocol::BoxedFuture;

/// Writes one segment from creation to seal.
///
/// A replica is dropped if its device fails, or times out while another responds. It leaves the segment's list, and the
/// segment continues on the other replicas without a commit. That is safe because the committed checkpoint has the
/// segment with the length at which the dropped replica still had all of it.
///
/// If fewer than [`Segments::min_replicas`] remain, the writer continues too, but no checkpoint is written
/// until the segment has been rebuilt.
///
/// If all replicas fail, the caller must abandon the segment, delete it and write its contents elsewhere.
/// Nothing refers to the segment until a checkpoint does.
pub struct SegmentWriter<C: Chunks> {
    segments: Segments<C>,
    segment: SegmentId,
    kind: SegmentKind,
    epoch: Epoch,
    replicas: Replicas<C::Chunk>,
    /// The replicas that have been dropped.
    dropped: Rc<Cell<StoreSet>>,
    /// The replicas whose node has failed or delayed a gathered append. They get the bytes for the rest of this segment.
    cannot_gather: Rc<Cell<StoreSet>>,
    end: u32,
    checksum: CiphertextChecksum,
    bytes_max: u32,
    align_bytes: u32,
}

/// Where the bytes of an append come from. All bytes that no field covers are zeros.
pub struct Origin {
    /// The segment from which most of them were copied.
    pub segment: SegmentId,
    /// The number of new bytes at the start of the append.
    pub head_bytes: usize,
    /// The offset in the append at which the copied bytes begin.
    pub ranges_at: usize,
    /// The places of the copied bytes in `segment`, in ascending order.
    pub ranges: Vec<Range<u32>>,
    /// The place in the append of the new bytes that follow the copied ones.
    pub tail: Range<usize>,
}

/// An append to one replica.
type Append = BoxedFuture<Result<(), StoreError>>;

/// Polls `append` once, which starts it.
async fn started(mut append: Append) -> Append {
    match poll_fn(|cx| Poll::Ready(append.as_mut().poll(cx))).await {
        Poll::Ready(result) => Box::pin(ready(result)),
        Poll::Pending => append,
    }
}

/// Combines the per-replica results of one operation and drops the failed replicas. Fails if no replica
/// remains.
fn merge_results<C: Chunks>(
    segments: &Segments<C>,
    (segment, kind): (SegmentId, SegmentKind),
    dropped: &Cell<StoreSet>,
    all: StoreSet,
    results: Vec<(u8, Result<(), StoreError>)>,
) -> Result<(), ReplicaError> {
    let mut first = None;
    let mut failed = StoreSet::EMPTY;
    for (store_number, result) in results {
        match result {
            Ok(()) => {}
            // A chunk that is being written disappears, or is closed to appends, only when its device leaves the pool.
            Err(error)
                if error.is_device_error() || matches!(error, StoreError::NotFound | StoreError::Sealed) =>
            {
                failed = failed.with(StoreSet::single(store_number));
                first.get_or_insert(ReplicaError { store_number, error });
            }
            Err(error) => return Err(ReplicaError { store_number, error }),
        }
    }
    dropped.set(dropped.get().with(failed));
    if all.without(dropped.get()).is_empty() {
        // Every replica has missed some write, though not necessarily this one.
        let lost = StoreError::Disk(ashlar_env::DiskError::Medium("every replica has failed".into()));
        return Err(first.unwrap_or(ReplicaError { store_number: 0, error: lost }));
    }
    segments.unlist(segment, failed);
    // A checkpoint segment is not rebuilt: its writer checks the replica count after each record.
    if kind != SegmentKind::Checkpoint && !segments.suffices(all.without(dropped.get())) {
        segments.mark_below_minimum(segment);
    }
    Ok(())
}

impl<C: Chunks> SegmentWriter<C> {
    /// Creates a segment on as many stores of `segments` as have a device, and returns its writer.
    ///
    /// # Errors
    /// As [`Segments::create`]; [`StoreError::Full`] if a store has no free slot.
    pub async fn create(
        segments: &Segments<C>,
        kind: SegmentKind,
        epoch: Epoch,
    ) -> Result<Self, ReplicaError> {
        let created = segments.create_some(Reserve::of(kind), kind, epoch, segments.all()).await;
        let (segment, replicas) = created?;
        let bytes_max = segments.segment_bytes();
        let align_bytes = segments.align_bytes();
        let segments = segments.clone();
        Ok(Self {
            segments,
            segment,
            kind,
            epoch,
            replicas,
            dropped: Rc::default(),
            cannot_gather: Rc::default(),
            end: 0,
            checksum: CiphertextChecksum::default(),
            bytes_max,
            align_bytes,
        })
    }

    /// Returns the segment's number.
    #[must_use]
    pub fn segment(&self) -> SegmentId {
        self.segment
    }

    /// Returns the segment's secret.
    #[must_use]
    pub fn secret(&self) -> SegmentSecret {
        self.replicas[0].chunk.secret()
    }

    /// Returns the bytes appended so far, including appends in flight.
    #[must_use]
    pub fn len(&self) -> u32 {
        self.end
    }

    /// Returns true if nothing has been appended.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.end == 0
    }

    /// Returns the remaining capacity, in bytes.
    #[must_use]
    pub fn remaining_bytes(&self) -> u32 {
        self.bytes_max - self.end
    }

    /// Returns the replicas that have not been dropped.
    #[must_use]
    pub fn store_set(&self) -> StoreSet {
        self.all().without(self.dropped.get())
    }

    /// Drops the replicas on absent stores if enough others remain, so as not to wait for those stores again.
    fn drop_absent(&self) {
        let absent = self.store_set().and(self.segments.absent());
        if self.segments.suffices(self.store_set().without(absent)) {
            self.dropped.set(self.dropped.get().with(absent));
            self.segments.unlist(self.segment, absent);
        }
    }

    fn all(&self) -> StoreSet {
        self.replicas.iter().map(|replica| replica.store_number).collect()
    }

    /// Appends the buffers in `data`, each a multiple of the stores' alignment, and returns the offset of the
    /// first byte. Completes when the data is durable on every remaining replica.
    ///
    /// The range is claimed immediately, so several appends may be in flight. Their futures must first be
    /// polled in call order.
    ///
    /// # Errors
    /// [`StoreError::OutOfRange`] if the data does not fit or is misaligned; otherwise the first store error.
    pub fn append(&mut self, data: &[Buf]) -> impl Future<Output = Result<u32, ReplicaError>> + use<C> {
        self.append_or_gather(data, None)
    }

    /// Appends `data` like [`Self::append`]. Most of its bytes are copies from a sealed segment, as `origin` describes.
    /// Another node that has a replica of that segment [gathers](Chunk::gather) the bytes there, so they do not cross the network.
    ///
    /// No other append may be in flight.
    pub fn append_copy(
        &mut self,
        data: Buf,
        origin: Origin,
    ) -> impl Future<Output = Result<u32, ReplicaError>> + use<C> {
        self.append_or_gather(&[data], Some(origin))
    }

    fn append_or_gather(
        &mut self,
        data: &[Buf],
        origin: Option<Origin>,
    ) -> impl Future<Output = Result<u32, ReplicaError>> + use<C> {
        let offset = self.end;
        let epoch = self.epoch;
        let stored = self.claim(data);
        self.drop_absent();
        let mut replicas = self.replicas.clone();
        replicas.retain(|replica| !self.dropped.get().contains(replica.store_number));
        let gathers =
            origin.filter(|_| stored.is_some()).map(|it| self.plan_gathers(&replicas, &data[0], it));
        let segments = self.segments.clone();
        let dropped = Rc::clone(&self.dropped);
        let segment = (self.segment, self.kind);
        let all = self.all();
        let cannot_gather = Rc::clone(&self.cannot_gather);
        async move {
            let stored = stored.ok_or(ReplicaError { store_number: 0, error: StoreError::OutOfRange })?;
            let gathers = gathers.unwrap_or_default();
            let asked: StoreSet = gathers.iter().map(|(replica, ..)| replica.store_number).collect();
            let append = |chunk: &C::Chunk| Box::pin(chunk.append(epoch, offset, &stored)) as Append;
            let mut appends = Vec::new();
            for Replica { store_number, chunk } in
                replicas.iter().filter(|it| !asked.contains(it.store_number))
            {
                appends.push((*store_number, started(append(chunk)).await));
            }
            // A node may be slow to read, and yet write well. Its gathered append therefore has a timeout of its own, after
            // which the node gets the bytes. Only the append of those bytes can cost the segment a replica.
            let gathered =
                join(gathers.into_iter().map(async |(Replica { store_number, chunk }, source, gather)| {
                    let timer = segments.lag_timer(1).unwrap_or_else(|| segments.timer());
                    if with_deadline(timer, chunk.gather(epoch, offset, source, gather)).await == Some(Ok(()))
                    {
                        return (store_number, Box::pin(ready(Ok(()))) as Append);
                    }
                    cannot_gather.update(|stores| stores.with(StoreSet::single(store_number)));
                    (store_number, started(append(&chunk)).await)
                }));
            appends.extend(gathered.await);
            let results = segments.join_stores(segments.timer(), appends).await;
            merge_results(&segments, segment, &dropped, all, results)?;
            Ok(offset)
        }
    }

    /// Claims the range for `data`, and returns the bytes to store there. Returns `None` if they are misaligned or do not fit.
    fn claim(&mut self, data: &[Buf]) -> Option<SmallVec<Buf, 4>> {
        let bytes: usize = data.iter().map(|piece| piece.len()).sum();
        let is_aligned = data.iter().all(|piece| piece.len().is_multiple_of(self.align_bytes as usize));
        if !is_aligned || bytes > self.remaining_bytes() as usize {
            return None;
        }
        let offset = self.end;
        let mut stored = SmallVec::new();
        for piece in data {
            stored.push(self.segments.cipher().encrypted(self.segment, self.end, piece.clone()));
            self.end += piece.len() as u32;
        }
        self.checksum.add(self.segments.cipher(), offset, &stored);
        Some(stored)
    }

    /// Returns those of `replicas` whose nodes can gather `data`, each with the chunk to read and its instructions.
    fn plan_gathers(
        &self,
        replicas: &[Replica<C::Chunk>],
        data: &Buf,
        Origin { segment, head_bytes, ranges_at, ranges, tail }: Origin,
    ) -> Vec<(Replica<C::Chunk>, ChunkAddress, Gather)> {
        // The ciphertext of a block depends on its place, and only the owner has the key.
        if self.segments.cipher().has_key() {
            return Vec::new();
        }
        let sources = self.segments.replicas(segment);
        let source_of = |replica: &Replica<C::Chunk>| {
            let node = self.segments.node_of(StoreKind::Replicas, replica.store_number)?;
            let is_there = |it: &&Replica<C::Chunk>| {
                self.segments.node_of(StoreKind::Replicas, it.store_number) == Some(node)
                    && !it.chunk.is_failing()
            };
            sources.iter().find(is_there)?.chunk.address()
        };
        let may_gather = |it: &&Replica<C::Chunk>| {
            !it.chunk.is_local() && !self.cannot_gather.get().contains(it.store_number)
        };
        let pairs: Vec<_> =
            replicas.iter().filter(may_gather).filter_map(|it| Some((it, source_of(it)?))).collect();
        if pairs.is_empty() {
            return Vec::new();
        }
        let seed = self.secret().checksum_seed();
        let head = data.slice(0, head_bytes);
        let tail = data.slice(tail.start, tail.len());
        let length = data.len() as u32;
        let ranges_at = ranges_at as u32;
        let checksum = seed.checksum(data);
        let gather = Gather { length, head, ranges_at, ranges, tail, seed, checksum };
        pairs.into_iter().map(|(replica, source)| (replica.clone(), source, gather.clone())).collect()
    }

    /// Seals the segment at its current length, and returns its number and that length in bytes. All appends must have
    /// completed.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if a newer writer has taken over.
    pub async fn seal(self) -> Result<(SegmentId, u32), ReplicaError> {
        self.segments.set_ciphertext_checksum(self.segment, self.checksum.value());
        self.segments.seal(self.segment, self.end, self.segments.timer()).await?;
        Ok((self.segment, self.end))
    }
}
