//! Reading records from the replicas of a segment.

use ashlar_env::buf::{MAX_BYTES, PoolPlan};
use ashlar_env::join::join;
use ashlar_env::{BufPool, DiskError};

use super::super::config::Planted;
use crate::chunks::{Chunk, Chunks, StoreError};
use crate::encryption::LaneCipher;
use crate::format::applied::{Applied, AppliedOp, BlockLocation, Position};
use crate::format::merge::merge_record;
use crate::format::record::{
    BlockChecksum, Extent, FIXED_BYTES, Record, RecordError, decode_header, verify_payload,
};
use crate::ids::{Epoch, GRANULE_BYTES, SegmentId, StoreSet, TagKey};
use crate::salvage::read_skipping_bad_sectors;
use crate::segment::{Replica, Replicas, Segments};

/// The state of the record chain at a position in a segment, against which the next record is validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Chain {
    pub segment: SegmentId,
    /// Byte offset of the next record.
    pub offset: u32,
    pub sequence: u64,
    /// The link of the preceding record. `None` if unknown: any sequence number and link is then accepted.
    pub previous: Option<u32>,
    /// The epoch of the segment's records so far.
    pub epoch: Option<Epoch>,
    /// The highest epoch that a record may have.
    pub epoch_max: Epoch,
    /// Upper bound of the segment's length, in bytes.
    pub limit: u32,
    pub align_shift: u8,
    pub planted: Planted,
}

impl Chain {
    /// Returns the chain at the start of `segment`, which accepts any first record.
    pub fn at_start<C: Chunks>(segments: &Segments<C>, segment: SegmentId) -> Self {
        Self {
            segment,
            offset: 0,
            sequence: 0,
            previous: None,
            epoch: None,
            epoch_max: segments.epoch(),
            limit: segments.segment_bytes(),
            align_shift: segments.align_bytes().trailing_zeros() as u8,
            planted: Planted::default(),
        }
    }

    /// Returns the position of the next record.
    pub fn position(&self) -> Position {
        let Self { segment, offset, sequence, previous, .. } = *self;
        Position { segment, offset, sequence, previous: previous.unwrap_or(0) }
    }

    /// Returns true if `record`, decoded from `bytes` at `offset`, is the next record of the chain.
    fn accepts(&self, record: &Record<'_>, bytes: &[u8]) -> bool {
        self.accepts_header(record) && (self.planted.skip_payload() || verify_payload(record, bytes).is_ok())
    }

    fn accepts_header(&self, record: &Record<'_>) -> bool {
        let header = &record.header;
        let chained = match self.previous {
            Some(previous) => header.previous == previous && header.sequence == self.sequence,
            None => true,
        };
        (chained || self.planted.skip_chain())
            && self.epoch.is_none_or(|epoch| epoch == header.epoch)
            && header.epoch <= self.epoch_max
            && header.align_shift == self.align_shift
            && record.total_bytes() <= (self.limit - self.offset) as usize
    }

    /// Advances the chain past `record`.
    pub fn advance(&mut self, record: &Record<'_>) {
        self.offset += record.total_bytes() as u32;
        self.sequence = record.header.sequence + 1;
        self.previous = Some(record.link);
        self.epoch = Some(record.header.epoch);
    }
}

/// Maximum number of reads that a scan has in flight for each replica, to hide the latency of a network.
const READS_MAX: usize = 4;

/// Read buffers.
const PLAN: PoolPlan = PoolPlan { limits: [READS_MAX; 5] };

/// A buffered reader of one replica.
struct Reader<K> {
    store_number: u8,
    chunk: K,
    cipher: LaneCipher,
    /// The length of the chunk in bytes, if it may be shorter than the segment.
    limit: u32,
    /// Segment offset of the first byte of `bytes`.
    start: u32,
    bytes: Vec<u8>,
    /// True if the last search for a record ended because the chunk was unreachable.
    is_unreachable: bool,
    /// True if it ended because of any error other than unreadable sectors.
    has_failed: bool,
    /// True if `bytes` may contain zeros in place of unreadable sectors.
    has_gaps: bool,
    /// The number of concurrent reads that extend `bytes` next. It grows with each round, so
    /// that a short scan reads little.
    reads: usize,
}

impl<K: Chunk> Reader<K> {
    /// Returns the key of the next record of `chain`.
    fn key(&self, chain: &Chain) -> TagKey {
        self.chunk.secret().at(chain.offset)
    }

    /// Buffers at least `need` bytes from the offset of `chain`. Returns false if the segment ends first or a
    /// read fails.
    async fn fill(&mut self, pool: &BufPool, chain: &Chain, need: usize) -> bool {
        let offset = chain.offset;
        let limit = chain.limit.min(self.limit);
        let align = 1 << chain.align_shift;
        let end = self.start as usize + self.bytes.len();
        if offset < self.start || offset as usize > end {
            self.bytes.clear();
            self.start = offset;
        } else if (offset - self.start) as usize + need > self.bytes.len() {
            self.bytes.drain(..(offset - self.start) as usize);
            self.start = offset;
        }
        while ((self.start as usize + self.bytes.len()) - offset as usize) < need {
            let at = self.start + self.bytes.len() as u32;
            let length = limit.saturating_sub(at).min(MAX_BYTES as u32);
            if length == 0 {
                return false;
            }
            if self.reads > 1 && self.read_ahead(pool, chain.segment, at, limit).await {
                continue;
            }
            self.reads = (self.reads * 2).min(READS_MAX);
            // An unreadable sector invalidates only its own record, which another replica may have.
            let read = read_skipping_bad_sectors(
                &self.chunk,
                (&self.cipher, chain.segment),
                pool,
                (at, length),
                align,
                &mut self.bytes,
            )
            .await;
            self.has_gaps |= read != Ok(0);
            if let Err(error) = read {
                self.has_failed = true;
                // An open chunk disappears only when its device leaves the pool.
                self.is_unreachable =
                    matches!(error, StoreError::Disk(DiskError::Gone) | StoreError::NotFound);
                return false;
            }
        }
        true
    }

    /// Returns true if the last search has shown that this replica lacks the next record of `chain`. A read
    /// error shows nothing, so after one the place of that record is read again, and nothing else.
    async fn lacks(&self, pool: &BufPool, chain: &Chain) -> bool {
        if self.is_unreachable || !self.has_gaps {
            return !self.is_unreachable;
        }
        let mut bytes = Vec::new();
        let mut need = FIXED_BYTES;
        while need <= chain.limit.min(self.limit).saturating_sub(chain.offset) as usize {
            while bytes.len() < need {
                let length = (need - bytes.len()).next_multiple_of(1 << chain.align_shift).min(MAX_BYTES);
                let at = chain.offset + bytes.len() as u32;
                match self.chunk.read(at, pool.alloc(length).await).await {
                    Ok(read) => bytes.extend_from_slice(&self.cipher.decrypted(chain.segment, at, read)),
                    Err(_) => return false,
                }
            }
            need = match decode_header(&bytes, self.key(chain)) {
                Ok(record) if record.total_bytes() <= bytes.len() => return !chain.accepts(&record, &bytes),
                Ok(record) => record.total_bytes(),
                Err(RecordError::Short { need }) => need,
                Err(_) => break,
            };
        }
        true
    }

    /// Extends the buffer, which ends at byte `at`, with concurrent reads up to the first that fails. Returns
    /// true if it has grown.
    async fn read_ahead(&mut self, pool: &BufPool, segment: SegmentId, at: u32, limit: u32) -> bool {
        let chunk = &self.chunk;
        let cipher = &self.cipher;
        let reads = (at..limit).step_by(MAX_BYTES).take(self.reads).map(|at| async move {
            let read = chunk.read(at, pool.alloc(MAX_BYTES.min((limit - at) as usize)).await).await;
            read.map(|read| cipher.decrypted(segment, at, read))
        });
        let before = self.bytes.len();
        for read in join(reads).await.into_iter().map_while(Result::ok) {
            self.bytes.extend_from_slice(&read);
        }
        self.reads = (self.reads * 2).min(READS_MAX);
        self.bytes.len() > before
    }

    fn at(&self, offset: u32) -> &[u8] {
        &self.bytes[(offset - self.start) as usize..]
    }

    /// Returns true if this replica has the next record of `chain`. The record is then fully buffered.
    async fn has(&mut self, pool: &BufPool, chain: &Chain) -> bool {
        self.find(pool, chain).await.is_some_and(|(record, bytes)| chain.accepts(&record, bytes))
    }

    /// Buffers and returns the record with a valid header at the offset of `chain`, and the bytes from there on.
    async fn find(&mut self, pool: &BufPool, chain: &Chain) -> Option<(Record<'_>, &[u8])> {
        let mut need = FIXED_BYTES;
        (self.is_unreachable, self.has_failed) = (false, false);
        loop {
            if !self.fill(pool, chain, need).await {
                return None;
            }
            let bytes = self.at(chain.offset);
            match decode_header(bytes, self.key(chain)) {
                Ok(record) if record.total_bytes() <= bytes.len() => break,
                Ok(record) => need = record.total_bytes(),
                Err(RecordError::Short { need: more }) => need = more,
                Err(_) => return None,
            }
        }
        let bytes = self.at(chain.offset);
        Some((decode_header(bytes, self.key(chain)).ok()?, bytes))
    }
}

/// Reads the records of a segment, each from any replica that has it.
pub(super) struct Scan<K> {
    readers: Vec<Reader<K>>,
    /// The replica that had the last record.
    at: usize,
    /// True if the lane is not replicated.
    is_unreplicated: bool,
    /// The length of the segment that is known to have been written completely, if damaged blocks are accepted.
    complete_bytes: Option<u32>,
    /// The last record that had them.
    damaged: Vec<u8>,
    /// The header of the record at which the scan has stopped, if that record is known to be complete.
    restored: Option<Vec<u8>>,
    pool: BufPool,
}

impl<K: Chunk> Scan<K> {
    pub fn new(replicas: Replicas<K>, cipher: &LaneCipher, is_unreplicated: bool) -> Self {
        let reader = |Replica { store_number, chunk }| Reader {
            store_number,
            chunk,
            cipher: cipher.clone(),
            limit: u32::MAX,
            start: 0,
            bytes: Vec::new(),
            is_unreachable: false,
            has_failed: false,
            has_gaps: false,
            reads: 1,
        };
        let readers = replicas.into_iter().map(reader).collect();
        Self {
            readers,
            at: 0,
            is_unreplicated,
            complete_bytes: None,
            damaged: Vec::new(),
            restored: None,
            pool: BufPool::on_heap(PLAN),
        }
    }

    /// Returns a scan of these `replicas` of `segment`, which reads each only as far as its seal.
    pub fn of<C: Chunks<Chunk = K>>(
        segments: &Segments<C>,
        segment: SegmentId,
        replicas: &Replicas<K>,
    ) -> Self {
        let mut scan = Self::new(replicas.clone(), segments.cipher(), !segments.is_replicated());
        for (reader, replica) in scan.readers.iter_mut().zip(replicas) {
            reader.limit = segments.sealed_on(segment, replica.store_number).unwrap_or(u32::MAX);
        }
        scan
    }

    /// Accepts a record whose blocks are damaged in every replica, unless it may be torn: it must end within
    /// `complete_bytes`, or a later one must show that it was acknowledged. Reads of those blocks fail.
    ///
    /// The scan must have all replicas of the run, because an absent one may have the blocks intact.
    pub fn accept_damage(&mut self, complete_bytes: u32) {
        self.complete_bytes = Some(complete_bytes);
    }

    /// Returns true if the scan [accepts damage](Self::accept_damage) where it has stopped.
    pub fn may_merge(&self) -> bool {
        self.complete_bytes.is_some() && !self.has_failed_replica()
    }

    /// Supplies the `header` of the record at which the scan has stopped. That record must have been written completely.
    pub fn restore(&mut self, header: Vec<u8>) {
        self.restored = Some(header);
    }

    /// Returns true if the scan has accepted a damaged record.
    pub fn has_damage(&self) -> bool {
        !self.damaged.is_empty()
    }

    /// Returns the next record of `chain` with its key, although no replica has it intact, if that
    /// [is accepted](Self::accept_damage).
    async fn merge_damaged(&mut self, chain: &Chain) -> Option<(Vec<u8>, TagKey)> {
        let mut header = self.restored.take();
        let is_complete = header.is_some();
        let complete_bytes = self.complete_bytes.filter(|_| self.may_merge())?;
        for reader in &mut self.readers {
            let found =
                reader.find(&self.pool, chain).await.filter(|(record, _)| chain.accepts_header(record));
            header = header.or(found.map(|(record, _)| record.encoded().to_vec()));
        }
        let header = header?;
        let key = self.readers.first()?.key(chain);
        let mut after = *chain;
        let record = decode_header(&header, key).ok().filter(|record| chain.accepts_header(record))?;
        for reader in &mut self.readers {
            (reader.fill(&self.pool, chain, record.total_bytes()).await || !reader.has_failed)
                .then_some(())?;
        }
        let copies: Vec<_> = self.readers.iter().map(|reader| reader.at(chain.offset)).collect();
        let merged = merge_record(&record, &copies)?;
        after.advance(&record);
        (is_complete
            || after.offset <= complete_bytes
            || self.shows_acknowledged(after, record.header.sequence).await)
            .then_some((merged, key))
    }

    /// Returns true if a header from `chain` on was sent after record `sequence` had been acknowledged.
    async fn shows_acknowledged(&mut self, mut chain: Chain, sequence: u64) -> bool {
        'records: loop {
            for reader in &mut self.readers {
                match reader.find(&self.pool, &chain).await.filter(|(record, _)| chain.accepts_header(record))
                {
                    Some((record, _)) if record.acknowledged_below() > sequence => return true,
                    Some((record, _)) => {
                        chain.advance(&record);
                        continue 'records;
                    }
                    None => {}
                }
            }
            return false;
        }
    }

    /// Returns the next record of `chain` and the bytes from there on, or `None` if no replica has that record.
    pub async fn next(&mut self, chain: &Chain) -> Option<(Record<'_>, &[u8])> {
        let (bytes, key) = self.find_next(chain).await?;
        Some((decode_header(bytes, key).expect("the record was decoded before"), bytes))
    }

    async fn find_next(&mut self, chain: &Chain) -> Option<(&[u8], TagKey)> {
        let all = self.readers.len();
        // Without a second replica to compare with, read twice.
        let passes = if self.is_unreplicated { 2 } else { 1 };
        for nth in 0..passes * all {
            let reader = &mut self.readers[self.at];
            if nth >= all {
                // The device may have returned wrong data transiently, and the log is truncated at its
                // apparent end.
                reader.bytes.clear();
            }
            if reader.has(&self.pool, chain).await {
                let reader = &self.readers[self.at];
                return Some((reader.at(chain.offset), reader.key(chain)));
            }
            self.at = (self.at + 1) % all;
        }
        // The callers ask how the search for an intact record has ended.
        let outcomes: Vec<_> = self.readers.iter().map(|it| (it.is_unreachable, it.has_failed)).collect();
        let merged = Box::pin(self.merge_damaged(chain)).await;
        for (reader, (is_unreachable, has_failed)) in self.readers.iter_mut().zip(outcomes) {
            reader.is_unreachable |= is_unreachable;
            reader.has_failed |= has_failed;
        }
        let (damaged, key) = merged?;
        self.damaged = damaged;
        Some((&self.damaged, key))
    }

    /// Returns true if the scan stopped because every replica was unreachable.
    pub fn is_interrupted(&self) -> bool {
        self.readers.iter().all(|reader| reader.is_unreachable)
    }

    /// Returns the stores that failed where the scan has stopped. Nothing is known about what their replicas have there.
    pub fn failed_stores(&self) -> StoreSet {
        self.readers.iter().filter(|reader| reader.has_failed).map(|reader| reader.store_number).collect()
    }

    /// Returns true if the store of a replica failed where the scan has stopped.
    pub fn has_failed_replica(&self) -> bool {
        !self.failed_stores().is_empty()
    }

    /// Returns true if a replica shows that no record follows `chain`, at which the scan has stopped.
    pub async fn is_end_proven(&self, chain: &Chain) -> bool {
        for reader in &self.readers {
            if reader.lacks(&self.pool, chain).await {
                return true;
            }
        }
        false
    }

    /// Follows `chain` to its end, calling `each` with every record and its bytes.
    pub async fn run(&mut self, chain: &mut Chain, mut each: impl FnMut(&Record<'_>, &[u8])) {
        loop {
            let Some((record, bytes)) = self.next(chain).await else { return };
            each(&record, bytes);
            chain.advance(&record);
            if record.next().is_some() {
                return;
            }
        }
    }
}

/// Calls `each` with the operations of `record`, which begins at byte `at` of `segment`.
pub(super) fn replay(
    record: &Record<'_>,
    bytes: &[u8],
    segment: SegmentId,
    at: u32,
    checksums: &mut Vec<BlockChecksum>,
    mut each: impl FnMut(AppliedOp<'_>),
) {
    record.for_each(checksums, |extent, place| {
        let op = match extent {
            Extent::Data { volume, first, checksums } => {
                let granule = (at + place as u32) / GRANULE_BYTES as u32;
                Applied::Data { volume, first, checksums, place: BlockLocation { segment, granule } }
            }
            Extent::Zero { volume, first, count } => Applied::Zero { volume, first, count },
            Extent::Unmap { volume, first, count } => Applied::Unmap { volume, first, count },
            Extent::Control { bytes: length, .. } => Applied::Control(&bytes[place..place + length as usize]),
            Extent::Next(_) | Extent::Marker(_) => return,
        };
        each(AppliedOp { sequence: record.header.sequence, op });
    });
}
