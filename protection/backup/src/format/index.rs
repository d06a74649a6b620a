//! The index of a region, which locates each of its non-zero blocks in a pack.

use std::ops::Range;

use uuid::Uuid;

use super::{PACK_BLOCKS, Reference};

/// Blocks that are consecutive both in the region and in a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Run {
    /// The first block, counted from the start of the region.
    pub block: u16,
    /// The first block, counted from the start of the pack.
    pub position: u16,
    pub count: u16,
}

impl Run {
    pub fn blocks(self) -> Range<usize> {
        usize::from(self.block)..usize::from(self.block) + usize::from(self.count)
    }
}

/// Appends one block to `runs`.
pub(crate) fn push_block(runs: &mut Vec<Run>, block: usize, position: u16) {
    match runs.last_mut() {
        Some(last) if last.blocks().end == block && last.position + last.count == position => last.count += 1,
        _ => runs.push(Run { block: block as u16, position, count: 1 }),
    }
}

/// A pack, and the part of it that an index uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pack {
    pub object: Reference,
    /// The number of blocks in the object, used or not.
    pub blocks: u16,
    /// In ascending order of their blocks.
    pub runs: Vec<Run>,
}

impl Pack {
    pub fn live_blocks(&self) -> usize {
        self.runs.iter().map(|run| usize::from(run.count)).sum()
    }

    /// Stops using the blocks that are set in `dirty`.
    pub fn remove(&mut self, dirty: &[bool]) {
        for run in std::mem::take(&mut self.runs) {
            for (block, position) in run.blocks().zip(run.position..) {
                if !dirty[block] {
                    push_block(&mut self.runs, block, position);
                }
            }
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Index {
    /// The id of the backup that wrote it.
    pub writer: Uuid,
    pub volume: Uuid,
    pub region: u64,
    pub packs: Vec<Pack>,
}

impl Index {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes =
            [&self.writer.as_bytes()[..], self.volume.as_bytes(), &self.region.to_le_bytes()].concat();
        for pack in &self.packs {
            bytes.extend_from_slice(&pack.object.number.to_le_bytes());
            bytes.extend_from_slice(&pack.object.checksum);
            bytes.extend_from_slice(&pack.object.size_bytes.to_le_bytes());
            bytes.extend_from_slice(&pack.blocks.to_le_bytes());
            bytes.extend_from_slice(&(pack.runs.len() as u16).to_le_bytes());
            for run in &pack.runs {
                bytes.extend_from_slice(&run.block.to_le_bytes());
                bytes.extend_from_slice(&run.position.to_le_bytes());
                bytes.extend_from_slice(&run.count.to_le_bytes());
            }
        }
        bytes
    }

    /// Decodes the index of a region of `region_blocks`. Returns `None` if runs overlap or are out of bounds.
    pub fn decode(mut bytes: &[u8], region_blocks: usize) -> Option<Self> {
        let rest = &mut bytes;
        let writer = Uuid::from_bytes(take(rest)?);
        let volume = Uuid::from_bytes(take(rest)?);
        let mut index = Self { writer, volume, region: u64::from_le_bytes(take(rest)?), packs: Vec::new() };
        let mut used = vec![false; region_blocks];
        while !rest.is_empty() {
            let object = Reference {
                number: u64::from_le_bytes(take(rest)?),
                checksum: take(rest)?,
                size_bytes: u32::from_le_bytes(take(rest)?),
            };
            let mut word = || take(rest).map(u16::from_le_bytes);
            let mut pack = Pack { object, blocks: word()?, runs: Vec::new() };
            for _ in 0..word()? {
                let run = Run { block: word()?, position: word()?, count: word()? };
                let used = used.get_mut(run.blocks())?;
                let is_ordered = pack
                    .runs
                    .last()
                    .is_none_or(|last| last.block < run.block && last.position + last.count <= run.position);
                let fits = run.count > 0 && run.position.checked_add(run.count)? <= pack.blocks;
                if !is_ordered || !fits || used.contains(&true) {
                    return None;
                }
                used.fill(true);
                pack.runs.push(run);
            }
            if pack.runs.is_empty() || usize::from(pack.blocks) > PACK_BLOCKS {
                return None;
            }
            index.packs.push(pack);
        }
        Some(index)
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (field, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*field)
}
