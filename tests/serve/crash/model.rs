//! The expected contents of a volume: acknowledged changes, and unacknowledged ones that may have taken
//! effect. The model outlives the node.
//!
//! The model tracks 4 KiB blocks. A block has at most one change in flight, and no read concurrent with it.
//! An unacknowledged change is atomic per block. The first read after a restart determines its outcome, which
//! is binding from then on. A write is atomic across all of its blocks, unless the volume spans several
//! lanes.

use std::collections::HashMap;
use std::ops::Range;

use ashlar_load::load::{Fault, Known, check_sectors, fill_sectors};

use crate::harness::random::Random;

pub const SECTOR_BYTES: usize = 512;
pub const BLOCK_BYTES: usize = 4096;
pub const SECTORS: usize = BLOCK_BYTES / SECTOR_BYTES;
/// Maximum I/O size, in blocks.
pub const BLOCKS_MAX: u64 = 16;

/// For each sector of a block, the sequence number of the write that it holds, or 0 for zeros.
pub type Content = [u64; SECTORS];

/// The permitted contents of each block of a snapshot.
pub type SnapshotModel = Vec<Vec<Content>>;

#[derive(Clone, Copy, Default)]
struct Block {
    known: Content,
    /// The contents after the change in flight.
    pending: Option<Content>,
    /// The sequence number of that change, if it is a write.
    writer: Option<u64>,
    readers: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Read,
    Write,
    Zeroes,
    Deallocate,
}

/// A command in flight.
#[derive(Clone, Debug)]
pub struct Op {
    pub kind: Kind,
    /// The affected sectors of the volume.
    pub sectors: Range<u64>,
    sequence: u64,
}

impl Op {
    pub fn bytes(&self) -> usize {
        (self.sectors.end - self.sectors.start) as usize * SECTOR_BYTES
    }

    fn blocks(&self) -> Range<usize> {
        self.sectors.start as usize / SECTORS..(self.sectors.end as usize).div_ceil(SECTORS)
    }
}

#[derive(Clone)]
pub struct Model {
    blocks: Vec<Block>,
    /// Distinguishes this test's data from that of other tests.
    run: u64,
    sequence: u64,
    snapshot: Option<SnapshotModel>,
    /// True if the volume has a single lane.
    is_whole: bool,
    /// For each write in flight at a kill, whether it took effect.
    happened: HashMap<u64, bool>,
}

impl Model {
    /// Creates the model of a new, zero-filled volume of `blocks` blocks.
    pub fn new(blocks: u64, run: u64) -> Self {
        Self {
            blocks: vec![Block::default(); blocks as usize],
            run,
            sequence: 0,
            snapshot: None,
            is_whole: true,
            happened: HashMap::new(),
        }
    }

    /// Marks the volume as spanning several lanes, so that writes may be partly applied.
    pub fn striped(&mut self) {
        self.is_whole = false;
    }

    pub fn blocks(&self) -> u64 {
        self.blocks.len() as u64
    }

    /// Chooses a random command. Returns `None` if it conflicts with a command in flight.
    pub fn plan(&mut self, random: &mut Random) -> Option<Op> {
        let kind = match random.below(100) {
            0..10 => Kind::Read,
            10..92 => Kind::Write,
            92..96 => Kind::Zeroes,
            _ => Kind::Deallocate,
        };
        let count = if random.below(4) == 0 { random.between(2, BLOCKS_MAX) } else { 1 };
        let first = random.below(self.blocks() - count + 1);
        let mut sectors = first * SECTORS as u64..(first + count) * SECTORS as u64;
        // Sometimes start or end within a block. Deallocation frees only whole blocks.
        if kind != Kind::Deallocate && random.below(6) == 0 {
            sectors.start += random.below(SECTORS as u64);
            sectors.end -= random.below((sectors.end - sectors.start).min(SECTORS as u64));
        }
        self.claim(kind, sectors)
    }

    /// Registers a command as in flight. Returns `None` if it conflicts with another one.
    pub fn claim(&mut self, kind: Kind, sectors: Range<u64>) -> Option<Op> {
        let op = Op { kind, sectors, sequence: self.sequence + 1 };
        let busy = |block: &Block| block.pending.is_some() || (kind != Kind::Read && block.readers > 0);
        if self.blocks[op.blocks()].iter().any(busy) {
            return None;
        }
        if kind == Kind::Read {
            self.blocks[op.blocks()].iter_mut().for_each(|block| block.readers += 1);
            return Some(op);
        }
        self.sequence = op.sequence;
        let value = if kind == Kind::Write { op.sequence } else { 0 };
        for index in op.blocks() {
            let block = &mut self.blocks[index];
            let mut content = block.known;
            for (sector, held) in (index as u64 * SECTORS as u64..).zip(&mut content) {
                if op.sectors.contains(&sector) {
                    *held = value;
                }
            }
            block.pending = Some(content);
            block.writer = (kind == Kind::Write).then_some(op.sequence);
            if let Some(snapshot) = &mut self.snapshot {
                snapshot[index].push(content);
            }
        }
        Some(op)
    }

    /// Fills `payload` with the data that `op` writes.
    pub fn fill(&self, op: &Op, payload: &mut [u8]) {
        fill_sectors(&mut payload[..op.bytes()], op.sectors.start, op.sequence, self.run);
    }

    /// Records that `op` succeeded. For a read, checks the returned `data`.
    pub fn complete(&mut self, op: &Op, data: &[u8]) -> Result<(), Fault> {
        for index in op.blocks() {
            let block = &mut self.blocks[index];
            if op.kind == Kind::Read {
                block.readers -= 1;
            } else {
                block.known = block.pending.take().expect("a change in flight");
            }
        }
        if op.kind != Kind::Read {
            return Ok(());
        }
        for (sector, bytes) in op.sectors.clone().zip(data.chunks(SECTOR_BYTES)) {
            let held = self.blocks[sector as usize / SECTORS].known[sector as usize % SECTORS];
            check_sectors(bytes, sector, known(held), self.run)?;
        }
        Ok(())
    }

    /// Checks `data`, read starting at block `first`, against the permitted contents, and resolves pending
    /// changes. No command may be in flight.
    pub fn settle(&mut self, first: u64, data: &[u8]) -> Result<(), Fault> {
        for (index, bytes) in (first as usize..).zip(data.chunks(BLOCK_BYTES)) {
            let block = self.blocks[index];
            let may: Vec<Content> = [Some(block.known), block.pending].into_iter().flatten().collect();
            let known = one_of(bytes, index, &may, self.run)?;
            if let (Some(writer), Some(pending)) = (block.writer.filter(|_| self.is_whole), block.pending) {
                let happened = known == pending;
                let others = *self.happened.entry(writer).or_insert(happened);
                assert!(happened == others, "write {writer} was applied partially: block {index} is missing");
            }
            self.blocks[index] = Block { known, ..Block::default() };
        }
        Ok(())
    }

    /// Starts recording the permitted contents of a snapshot that is about to be taken.
    pub fn begin_snapshot(&mut self) {
        let may = |block: &Block| [Some(block.known), block.pending].into_iter().flatten().collect();
        self.snapshot = Some(self.blocks.iter().map(may).collect());
    }

    /// Stops recording and returns the permitted contents, whether or not the snapshot was created.
    pub fn end_snapshot(&mut self) -> SnapshotModel {
        self.snapshot.take().expect("a snapshot is in progress")
    }

    /// Checks `data`, read starting at block `first` after a restore to `snapshot`, and adopts it as the expected
    /// contents.
    pub fn restored(&mut self, snapshot: &SnapshotModel, first: u64, data: &[u8]) -> Result<(), Fault> {
        for (index, bytes) in (first as usize..).zip(data.chunks(BLOCK_BYTES)) {
            let known = one_of(bytes, index, &snapshot[index], self.run)?;
            self.blocks[index] = Block { known, ..Block::default() };
        }
        Ok(())
    }

    /// Checks `data`, read from a clone of `snapshot` starting at block `first`.
    pub fn check_snapshot(&self, snapshot: &SnapshotModel, first: u64, data: &[u8]) -> Result<(), Fault> {
        for (index, bytes) in (first as usize..).zip(data.chunks(BLOCK_BYTES)) {
            one_of(bytes, index, &snapshot[index], self.run)?;
        }
        Ok(())
    }
}

fn known(sequence: u64) -> Known {
    if sequence == 0 { Known::Zeros } else { Known::Written(sequence) }
}

/// Returns the entry of `may` that the block matches, or else the mismatch against the first entry.
fn one_of(bytes: &[u8], index: usize, may: &[Content], run: u64) -> Result<Content, Fault> {
    let check = |content: &Content| {
        let first = (index * SECTORS) as u64;
        let mut sectors = (first..).zip(bytes.chunks(SECTOR_BYTES)).zip(content);
        sectors.try_for_each(|((sector, bytes), &held)| check_sectors(bytes, sector, known(held), run))
    };
    let mut fault = None;
    for content in may {
        match check(content) {
            Ok(()) => return Ok(*content),
            Err(found) => fault = fault.or(Some(found)),
        }
    }
    Err(fault.expect("a block has at least one possible content"))
}

#[test]
fn model_requires_atomic_block_writes() {
    let mut model = Model::new(2, 7);
    let write = |model: &mut Model, sectors| {
        let op = model.claim(Kind::Write, sectors).unwrap();
        let mut data = vec![0; op.bytes()];
        model.fill(&op, &mut data);
        (op, data)
    };
    let (op, old) = write(&mut model, 0..16);
    model.complete(&op, &[]).unwrap();
    let (op, new) = write(&mut model, 4..16);
    assert!(model.claim(Kind::Read, 0..1).is_none() && op.blocks() == (0..2));
    let mut torn = old.clone();
    torn[6 * SECTOR_BYTES..BLOCK_BYTES].copy_from_slice(&new[2 * SECTOR_BYTES..4 * SECTOR_BYTES]);
    assert!(model.settle(0, &torn).is_err(), "a torn block");
    assert!(model.settle(0, &[0; BLOCK_BYTES]).is_err(), "a lost block");
    let mut whole = old.clone();
    whole[4 * SECTOR_BYTES..].copy_from_slice(&new);
    model.settle(0, &whole[..BLOCK_BYTES]).unwrap();
    assert!(model.settle(0, &old[..BLOCK_BYTES]).is_err(), "the new content was already observed");
    let second = &old[BLOCK_BYTES..];
    let settle = |mut model: Model| std::panic::catch_unwind(move || model.settle(1, second).unwrap());
    let mut striped = model.clone();
    striped.striped();
    assert!(settle(model.clone()).is_err(), "a partial write");
    settle(striped).unwrap();
    model.settle(1, &whole[BLOCK_BYTES..]).unwrap();
}
