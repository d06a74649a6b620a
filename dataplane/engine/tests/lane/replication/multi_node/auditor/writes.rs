//! Finds the writes in flight in the log records on the disks.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use ashlar_engine::format::record::{Extent, Record, stored_bytes};
use ashlar_engine::ids::{BLOCK_BYTES, ChunkId, CreationNumber, SegmentKind};
use ashlar_sim::DiskId;

use super::disks::{SECTOR_BYTES, Scan};

const BLOCK_SECTORS: u64 = (BLOCK_BYTES / SECTOR_BYTES) as u64;

/// A write in flight.
pub struct Write {
    volume: u32,
    /// The sectors that are not zeros. The lane logs no zeros for a range that is unmapped already.
    sectors: Vec<Sector>,
}

struct Sector {
    /// Its number in the volume.
    number: u64,
    data: Vec<u8>,
    /// One bit for each node on which a record with this sector has been durable.
    nodes: Cell<u32>,
}

impl Write {
    /// Returns the smallest number of nodes that any sector has reached, or `None` if the write has only zeros.
    pub fn node_count(&self) -> Option<usize> {
        self.sectors.iter().map(|sector| sector.nodes.get().count_ones() as usize).min()
    }

    /// Notes the sectors of this write that `record`, which starts at `bytes`, has on `node`.
    fn find_in(&self, record: &Record<'_>, bytes: &[u8], node: usize) {
        record.for_each(&mut Vec::new(), |extent, payload_at| {
            let Extent::Data { volume, first, checksums } = extent else { return };
            assert_eq!(stored_bytes(checksums), checksums.len() * BLOCK_BYTES, "a block is compressed");
            let logged = first * BLOCK_SECTORS..(first + checksums.len() as u64) * BLOCK_SECTORS;
            for sector in
                self.sectors.iter().filter(|it| volume == self.volume && logged.contains(&it.number))
            {
                let at = payload_at + (sector.number - logged.start) as usize * SECTOR_BYTES;
                if bytes[at..at + SECTOR_BYTES] == sector.data {
                    sector.nodes.update(|nodes| nodes | 1 << node);
                }
            }
        });
    }
}

/// The writes in flight, and the records that have been searched for them.
#[derive(Default)]
pub struct Writes {
    pending: Vec<Weak<Write>>,
    /// The offset of the first record of each chunk that was not durable yet. A record behind a gap does not count.
    cursors: BTreeMap<(DiskId, ChunkId), u32>,
}

impl Writes {
    /// Adds a write, which is pending until the result is dropped.
    pub fn begin(&mut self, volume: u32, start: u64, data: &[u8]) -> Rc<Write> {
        let sectors = (start / SECTOR_BYTES as u64..).zip(data.chunks(SECTOR_BYTES));
        let sectors = sectors.filter(|(_, data)| **data != [0; SECTOR_BYTES]);
        let sectors =
            sectors.map(|(number, data)| Sector { number, data: data.to_vec(), nodes: Cell::new(0) });
        let write = Rc::new(Write { volume, sectors: sectors.collect() });
        self.pending.retain(|write| write.strong_count() > 0);
        self.pending.push(Rc::downgrade(&write));
        write
    }

    pub fn has_pending(&self) -> bool {
        self.pending.iter().any(|write| write.strong_count() > 0)
    }

    /// Searches the records that have become durable since the last call.
    pub fn read_new_records(&mut self, scan: &Scan<'_>) {
        let pending: Vec<_> = self.pending.iter().filter_map(Weak::upgrade).collect();
        let is_log = |id: ChunkId| id.kind == SegmentKind::Log && id.creation == CreationNumber::ORIGINAL;
        for chunk in scan.chunks.iter().filter(|chunk| is_log(chunk.id())) {
            let cursor = self.cursors.entry((chunk.disk, chunk.id())).or_default();
            let search = |record: &Record<'_>, bytes: &[u8]| {
                pending.iter().for_each(|write| write.find_in(record, bytes, chunk.node));
                record.total_bytes() as u32
            };
            while let Some(bytes) = scan.record(chunk, *cursor, search) {
                *cursor += bytes;
            }
        }
    }
}
