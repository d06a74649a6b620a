//! Reads chunks from the durable contents of the simulated disks, without a store.
//!
//! The simulator's read errors and silent faults lie on top of those contents, so the auditor sees what was written.

use ashlar_engine::chunks::LANE_ALIGN_BYTES;
use ashlar_engine::encryption::LaneCipher;
use ashlar_engine::format::checkpoint::Checkpoint;
use ashlar_engine::format::record::{Record, RecordError, decode_header, verify_payload};
use ashlar_engine::format::scan;
use ashlar_engine::ids::ChunkId;
use ashlar_sim::{Control, DiskId};

use crate::harness::cold_start::{Slot, read_slots};
use crate::harness::world::{LANE, World};

pub const SECTOR_BYTES: usize = 512;

/// The disks of all nodes.
pub struct Disks {
    control: Control,
    /// Each disk, with the index of its node.
    all: Vec<(DiskId, usize)>,
    cipher: LaneCipher,
}

impl Disks {
    pub fn new(world: &World, nodes: usize) -> Self {
        let all = world.disks.iter().copied().zip((0..nodes).cycle()).collect();
        let cipher = world.key.as_ref().map(|key| LaneCipher::on_heap(LANE, key)).unwrap_or_default();
        Self { control: world.control.clone(), all, cipher }
    }

    /// Finds the chunks that the disks have now.
    pub fn scan(&self) -> Scan<'_> {
        let on_disk = |&(disk, node): &(DiskId, usize)| {
            let slots = read_slots(&|start, len| self.control.read_durable(disk, start, len));
            slots.into_iter().map(move |slot| Stored { node, disk, slot })
        };
        let mut chunks: Vec<_> = self.all.iter().flat_map(on_disk).collect();
        chunks.sort_by_key(Stored::id);
        Scan { disks: self, chunks }
    }
}

/// A chunk on a disk.
pub struct Stored {
    /// The index of the disk's node.
    pub node: usize,
    pub disk: DiskId,
    pub slot: Slot,
}

impl Stored {
    pub const fn id(&self) -> ChunkId {
        self.slot.label.id
    }

    /// Returns true if `bytes`, the start of this chunk, are whole records or batches with valid checksums.
    pub fn is_valid(&self, bytes: &[u8]) -> bool {
        scan::scan(self.id().kind, self.slot.label.secret, true, LANE_ALIGN_BYTES as usize, bytes)
            .corrupt
            .is_empty()
    }
}

/// The chunks on all disks at one moment of virtual time.
pub struct Scan<'a> {
    disks: &'a Disks,
    /// In the order of their IDs.
    pub chunks: Vec<Stored>,
}

impl Scan<'_> {
    pub fn with_id(&self, id: ChunkId) -> impl Iterator<Item = &Stored> {
        let first = self.chunks.partition_point(|chunk| chunk.id() < id);
        self.chunks[first..].iter().take_while(move |chunk| chunk.id() == id)
    }

    /// Returns the bytes of `chunk` from byte `offset` as the disk has them, in whole sectors.
    pub fn read_stored(&self, chunk: &Stored, offset: u32, length_bytes: usize) -> Vec<u8> {
        let (start, len) =
            (chunk.slot.start + u64::from(offset), length_bytes.next_multiple_of(SECTOR_BYTES));
        self.disks.control.read_durable(chunk.disk, start, len)
    }

    /// Returns the plaintext of `chunk` from byte `offset`, in whole sectors.
    pub fn read(&self, chunk: &Stored, offset: u32, length_bytes: usize) -> Vec<u8> {
        let mut bytes = self.read_stored(chunk, offset, length_bytes);
        self.disks.cipher.decrypt(chunk.id().segment, offset, &mut bytes);
        bytes
    }

    pub fn checkpoint(&self, chunk: &Stored, offset: u32) -> Option<Checkpoint> {
        let length = Checkpoint::length(&self.read(chunk, offset, SECTOR_BYTES))?;
        Checkpoint::decode(&self.read(chunk, offset, length), chunk.slot.label.secret.at(offset))
    }

    /// Returns what `each` makes of the log record at `offset` of `chunk` and of its bytes, if that record is intact.
    pub fn record<T>(
        &self,
        chunk: &Stored,
        offset: u32,
        each: impl FnOnce(&Record<'_>, &[u8]) -> T,
    ) -> Option<T> {
        let mut length = SECTOR_BYTES;
        loop {
            let bytes = self.read(chunk, offset, length);
            let record = decode_header(&bytes, chunk.slot.label.secret.at(offset));
            match record.and_then(|record| verify_payload(&record, &bytes).map(|()| record)) {
                Ok(record) => return Some(each(&record, &bytes)),
                Err(RecordError::Short { need }) => length = need,
                Err(_) => return None,
            }
        }
    }
}
