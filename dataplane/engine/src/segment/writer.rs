//! Raw appends to a replicated segment, for map pages, checkpoints and blocks relocated by compaction.

use std::cell::Cell;
use std::future::Future;
use std::rc::Rc;

use ashlar_env::Buf;
use smallvec::SmallVec;

use super::{Replica, ReplicaError, Replicas, Segments};
use crate::chunks::{Chunk, Chunks, Reserve, StoreError};
use crate::encryption::CiphertextChecksum;
use crate::ids::{Epoch, SegmentId, SegmentKind, SegmentSecret, StoreSet};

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
    end: u32,
    checksum: CiphertextChecksum,
    bytes_max: u32,
    align_bytes: u32,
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
        let (bytes_max, align_bytes) = (segments.segment_bytes(), segments.align_bytes());
        let segments = segments.clone();
        Ok(Self {
            segments,
            segment,
            kind,
            epoch,
            replicas,
            dropped: Rc::default(),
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
        let bytes: usize = data.iter().map(|piece| piece.len()).sum();
        let aligned = data.iter().all(|piece| piece.len().is_multiple_of(self.align_bytes as usize));
        let fits = aligned && bytes <= self.remaining_bytes() as usize;
        let offset = self.end;
        let mut appends = Vec::new();
        if fits {
            let mut stored = SmallVec::<Buf, 4>::new();
            for piece in data {
                stored.push(self.segments.cipher().encrypted(self.segment, self.end, piece.clone()));
                self.end += piece.len() as u32;
            }
            self.checksum.add(self.segments.cipher(), offset, &stored);
            self.drop_absent();
            let dropped = self.dropped.get();
            let is_active = |replica: &&Replica<C::Chunk>| !dropped.contains(replica.store_number);
            for Replica { store_number, chunk } in self.replicas.iter().filter(is_active).cloned() {
                let (epoch, data) = (self.epoch, stored.clone());
                appends.push((store_number, async move { chunk.append(epoch, offset, &data).await }));
            }
        }
        let (segments, dropped) = (self.segments.clone(), Rc::clone(&self.dropped));
        let (segment, all) = ((self.segment, self.kind), self.all());
        async move {
            if !fits {
                return Err(ReplicaError { store_number: 0, error: StoreError::OutOfRange });
            }
            let results = segments.join_stores(segments.timer(), appends).await;
            merge_results(&segments, segment, &dropped, all, results)?;
            Ok(offset)
        }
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
