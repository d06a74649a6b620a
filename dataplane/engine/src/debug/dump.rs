//! Locates the on-disk structures to dump. [`super::text`] formats them.

use ashlar_env::Disk;
use ashlar_env::buf::{BufPool, MAX_BYTES, PoolPlan};
use ashlar_env::disk::DiskError;

use super::text::{
    content, contents, field, line, put_delta, put_lists, put_page, put_state, put_superblock, structure_at,
};
use crate::encryption::has_other_key;
use crate::format::batch::{Item, ItemKind};
use crate::format::checkpoint::{Checkpoint, CheckpointAddress};
use crate::format::scan::{batch_at, checkpoint_at};
use crate::format::store::{
    Content, DecodeError, FencePage, Geometry, HEADER_BYTES, Label, PAGE_BYTES, SUPERBLOCK_BYTES, SlotHeader,
    Superblock,
};
use crate::ids::{ChunkId, GRANULE_BYTES, LaneKey, SegmentId, SegmentKind};

const PAGE: usize = PAGE_BYTES as usize;

/// The structure to dump.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DumpTarget {
    /// Both superblocks.
    Superblock,
    /// All fences, and both copies of their pages.
    Fences,
    /// The contents of each slot, one per line.
    Slots,
    /// Both headers of a slot.
    Slot(u32),
    /// The records, batches or checkpoints of a segment, one per line.
    Segment(LaneKey, u16, SegmentId),
    /// The newest checkpoint of a lane, with all its parts.
    Checkpoint(LaneKey, u16),
    /// The map page at a virtual address (segment and byte offset), even if compaction has relocated it.
    Page(LaneKey, u16, SegmentId, u32),
    /// The record, batch or checkpoint at a byte offset of a segment, with all its fields.
    Record(LaneKey, u16, SegmentId, u32),
}

/// The reason a dump failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DumpError {
    /// The device cannot be read.
    #[error("the device cannot be read: {0}")]
    Disk(#[from] DiskError),
    /// Neither superblock is valid.
    #[error("neither superblock is readable ({0}), so the device's layout is unknown")]
    Superblock(DecodeError),
    /// The device has the format of another release.
    #[error("this release does not read the device's format ({0}); dump it with the build that wrote it")]
    Unsupported(DecodeError),
    /// The lane is encrypted.
    #[error("the lane is encrypted, so only its slot headers can be dumped")]
    Encrypted,
    /// The requested structure does not exist.
    #[error("{0}")]
    NotFound(String),
}

/// Formats the structure `target` on `disk` as text, one field per line.
///
/// # Errors
/// [`DumpError`]. A corrupt structure is reported in the text and is not an error.
pub async fn dump<D: Disk>(disk: &D, target: DumpTarget) -> Result<String, DumpError> {
    let device = RawDevice { disk, pool: BufPool::on_heap(PoolPlan { limits: [1; 5] }) };
    let superblock = device.superblock().await;
    if target == DumpTarget::Superblock && !matches!(superblock, Err(DumpError::Unsupported(_))) {
        return device.superblocks().await;
    }
    let superblock = superblock?;
    match target {
        DumpTarget::Superblock => device.superblocks().await,
        DumpTarget::Fences => device.fences(&superblock).await,
        DumpTarget::Slots => device.slots(&superblock).await,
        DumpTarget::Slot(slot) => device.slot(&superblock, slot).await,
        DumpTarget::Segment(key, index, segment) => {
            let (label, is_sealed, bytes) = device.chunk(&superblock, key, index, segment).await?;
            Ok(contents(label, is_sealed, superblock.geometry.align_bytes as usize, &bytes))
        }
        DumpTarget::Checkpoint(key, index) => device.checkpoint(&superblock, key, index).await,
        DumpTarget::Page(key, index, segment, byte) => {
            device.page(&superblock, key, index, (segment, byte)).await
        }
        DumpTarget::Record(key, index, segment, byte) => {
            let (label, _, bytes) = device.chunk(&superblock, key, index, segment).await?;
            structure_at(label, superblock.geometry.align_bytes as usize, &bytes, byte)
        }
    }
}

struct RawDevice<'a, D> {
    disk: &'a D,
    pool: BufPool,
}

impl<D: Disk> RawDevice<'_, D> {
    async fn read(&self, at: u64, len: usize) -> Result<Vec<u8>, DiskError> {
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            let piece = self.pool.alloc((len - bytes.len()).min(MAX_BYTES)).await;
            bytes.extend_from_slice(&self.disk.read(at + bytes.len() as u64, piece).await?);
        }
        Ok(bytes)
    }

    async fn superblock_at(&self, at: u64) -> Result<Result<Superblock, DecodeError>, DiskError> {
        let page = self.read(at, PAGE).await?;
        Ok(Superblock::decode(
            page[..SUPERBLOCK_BYTES].try_into().expect("a page is larger than a superblock"),
        ))
    }

    /// Returns the offset of the second superblock, given the result of reading the first.
    fn second(&self, first: &Result<Superblock, DecodeError>) -> Option<u64> {
        let size = self.disk.info().size_bytes;
        let formatted = first.as_ref().map_or(size, |superblock| superblock.geometry.size_bytes.min(size));
        Geometry::second_superblock(formatted)
    }

    async fn superblock(&self) -> Result<Superblock, DumpError> {
        let first = self.superblock_at(0).await?;
        let second = match self.second(&first) {
            Some(at) if first.is_err() => self.superblock_at(at).await?,
            _ => first,
        };
        first.or(second).map_err(|error| match error {
            DecodeError::Older(_) | DecodeError::Newer(_) | DecodeError::Features(_) => {
                DumpError::Unsupported(error)
            }
            _ => DumpError::Superblock(error),
        })
    }

    async fn superblocks(&self) -> Result<String, DumpError> {
        let first = self.superblock_at(0).await?;
        let mut out = String::new();
        put_superblock(&mut out, "A", 0, &first);
        if let Some(at) = self.second(&first) {
            put_superblock(&mut out, "B", at, &self.superblock_at(at).await?);
        }
        Ok(out)
    }

    async fn fences(&self, superblock: &Superblock) -> Result<String, DumpError> {
        let mut out = String::new();
        for number in 0..superblock.geometry.fence_pages {
            let at = superblock.geometry.fence_page_start(number);
            for (name, at) in [("A", at), ("B", at + PAGE as u64)] {
                let page = self.read(at, PAGE).await?;
                let page = FencePage::decode(page[..].try_into().expect("the buffer is one page long"));
                line(&mut out, 0, format!("fence page {number}, copy {name}, at byte {at}"));
                match page {
                    Err(error) => field(&mut out, "corrupt", error),
                    Ok(page) => {
                        field(&mut out, "device", page.device);
                        field(&mut out, "sequence", page.sequence);
                        for entry in page.entries.iter().flatten() {
                            let fence = format!("epochs below {} are fenced", entry.epoch.0);
                            field(&mut out, &format!("lane {:016x}", entry.key.0), fence);
                        }
                    }
                }
            }
        }
        Ok(out)
    }

    async fn headers(
        &self,
        superblock: &Superblock,
        slot: u32,
    ) -> Result<[Result<SlotHeader, DecodeError>; 2], DiskError> {
        let both = self.read(superblock.geometry.slot_start(slot), 2 * PAGE).await?;
        let decode = |at: usize| {
            SlotHeader::decode(
                both[at..at + HEADER_BYTES].try_into().expect("the slice has the header's length"),
            )
        };
        Ok([decode(0), decode(PAGE)])
    }

    /// Returns the authoritative header of `slot`: the valid copy with the greater sequence number.
    async fn header(
        &self,
        superblock: &Superblock,
        slot: u32,
    ) -> Result<Result<SlotHeader, DecodeError>, DiskError> {
        let [a, b] = self.headers(superblock, slot).await?;
        Ok(match (a, b) {
            (Ok(a), Ok(b)) => Ok(if b.sequence > a.sequence { b } else { a }),
            (a, b) => a.or(b),
        })
    }

    async fn slots(&self, superblock: &Superblock) -> Result<String, DumpError> {
        let mut out = String::new();
        let mut free = 0;
        for slot in 0..superblock.geometry.slots {
            match self.header(superblock, slot).await? {
                Ok(SlotHeader { content: Content::Free, .. }) => free += 1,
                Ok(header) => line(&mut out, 0, format!("slot {slot:>6}  {}", content(&header.content))),
                Err(error) => line(&mut out, 0, format!("slot {slot:>6}  corrupt: {error}")),
            }
        }
        line(&mut out, 0, format!("{free} of {} slots are free", superblock.geometry.slots));
        Ok(out)
    }

    async fn slot(&self, superblock: &Superblock, slot: u32) -> Result<String, DumpError> {
        let slots = superblock.geometry.slots;
        if slot >= slots {
            return Err(DumpError::NotFound(format!(
                "the device has slots 0 to {}",
                slots.saturating_sub(1)
            )));
        }
        let mut out = String::new();
        let start = superblock.geometry.slot_start(slot);
        let names = [("A", start), ("B", start + PAGE as u64)];
        for (header, (name, at)) in self.headers(superblock, slot).await?.into_iter().zip(names) {
            line(&mut out, 0, format!("slot {slot}, header {name}, at byte {at}"));
            match header {
                Err(error) => field(&mut out, "corrupt", error),
                Ok(header) => {
                    field(&mut out, "device", header.device);
                    field(&mut out, "slot", header.slot);
                    field(&mut out, "sequence", header.sequence);
                    field(&mut out, "content", content(&header.content));
                    field(&mut out, "data at byte", superblock.geometry.data_start(slot));
                }
            }
        }
        Ok(out)
    }

    /// Reads the chunk of a segment. Returns its label, whether it is sealed, and its bytes.
    async fn chunk(
        &self,
        superblock: &Superblock,
        key: LaneKey,
        index: u16,
        segment: SegmentId,
    ) -> Result<(Label, bool, Vec<u8>), DumpError> {
        let wanted = |id: &ChunkId| (id.lane.key, id.lane.index, id.segment) == (key, index, segment);
        let found = self.chunks(superblock, wanted).await?.pop();
        let what = format!(
            "this device has no chunk of segment {:016x}/{index}/{}; `dump slots` lists its chunks",
            key.0, segment.0
        );
        let (label, sealed, slot) = found.ok_or(DumpError::NotFound(what))?;
        let len = sealed.unwrap_or(superblock.geometry.chunk_bytes());
        let aligned = len.next_multiple_of(superblock.geometry.align_bytes) as usize;
        let bytes = self.read(superblock.geometry.data_start(slot), aligned).await?;
        Ok((label, sealed.is_some(), bytes[..len as usize].to_vec()))
    }

    /// Returns the chunks that match `wanted`, with their sealed lengths and slots.
    async fn chunks(
        &self,
        superblock: &Superblock,
        wanted: impl Fn(&ChunkId) -> bool,
    ) -> Result<Vec<(Label, Option<u32>, u32)>, DiskError> {
        let mut found = Vec::new();
        for slot in 0..superblock.geometry.slots {
            let Ok(header) = self.header(superblock, slot).await? else { continue };
            let (label, sealed) = match header.content {
                Content::Open(label) => (label, None),
                Content::Sealed(label, seal) => {
                    (label, Some(seal.length.min(superblock.geometry.chunk_bytes())))
                }
                Content::Free => continue,
            };
            if wanted(&label.id) {
                found.push((label, sealed, slot));
            }
        }
        Ok(found)
    }

    async fn checkpoint(
        &self,
        superblock: &Superblock,
        key: LaneKey,
        index: u16,
    ) -> Result<String, DumpError> {
        let wanted =
            |id: &ChunkId| (id.lane.key, id.lane.index, id.kind) == (key, index, SegmentKind::Checkpoint);
        let mut newest: Option<(Checkpoint, SegmentId, usize)> = None;
        let align = superblock.geometry.align_bytes as usize;
        for (Label { id, secret, .. }, sealed, slot) in self.chunks(superblock, wanted).await? {
            let len = sealed.unwrap_or(superblock.geometry.chunk_bytes()).next_multiple_of(align as u32);
            let bytes = self.read(superblock.geometry.data_start(slot), len as usize).await?;
            if has_other_key(secret, &bytes) {
                return Err(DumpError::Encrypted);
            }
            let mut at = 0;
            while let Some((total, Some(state))) = checkpoint_at(secret, &bytes, at, align) {
                if !state.is_part
                    && newest.as_ref().is_none_or(|(newest, ..)| newest.sequence < state.sequence)
                {
                    newest = Some((state, id.segment, at));
                }
                at += total;
            }
        }
        let what = || format!("this device has no intact checkpoint of lane {:016x}/{index}", key.0);
        let (state, segment, at) = newest.ok_or_else(|| DumpError::NotFound(what()))?;
        let mut out = String::new();
        line(&mut out, 0, format!("checkpoint in segment {}, at byte {at}", segment.0));
        put_state(&mut out, &state);
        let parts = state.table_parts.iter().map(|part| &part.address).chain(&state.parts);
        let parts = parts.map(|address| (address, "part", put_lists as fn(&mut String, &Checkpoint)));
        let earlier = state.earlier_deltas.iter().map(|address| (address, "earlier delta", put_delta as _));
        for (address, name, put) in parts.chain(earlier) {
            line(&mut out, 0, format!("{name} in segment {}, at byte {}", address.0.0, address.1));
            match self.state_at(superblock, key, index, *address).await? {
                Some(part) => put(&mut out, &part),
                None => field(&mut out, "corrupt", "missing or incomplete on this device"),
            }
        }
        Ok(out)
    }

    /// Returns the checkpoint at the given address, if this device has it intact.
    async fn state_at(
        &self,
        superblock: &Superblock,
        key: LaneKey,
        index: u16,
        (segment, byte): CheckpointAddress,
    ) -> Result<Option<Checkpoint>, DumpError> {
        match self.chunk(superblock, key, index, segment).await {
            Ok((Label { secret, .. }, _, bytes)) => {
                let found =
                    checkpoint_at(secret, &bytes, byte as usize, superblock.geometry.align_bytes as usize);
                Ok(found.and_then(|(_, state)| state))
            }
            Err(DumpError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Formats the map page at the given virtual address.
    async fn page(
        &self,
        superblock: &Superblock,
        key: LaneKey,
        index: u16,
        (segment, byte): CheckpointAddress,
    ) -> Result<String, DumpError> {
        let has_pages = |id: &ChunkId| {
            (id.lane.key, id.lane.index) == (key, index)
                && matches!(id.kind, SegmentKind::Map | SegmentKind::Relocated)
        };
        let matches_address = |item: &&Item| {
            let address = item.address;
            let at = u64::from(address.position) * GRANULE_BYTES as u64;
            item.kind != ItemKind::Block && (address.segment, at) == (segment, byte.into())
        };
        let mut out = String::new();
        let align = superblock.geometry.align_bytes as usize;
        for (Label { id, secret, .. }, sealed, slot) in self.chunks(superblock, has_pages).await? {
            let len = sealed.unwrap_or(superblock.geometry.chunk_bytes()).next_multiple_of(align as u32);
            let bytes = self.read(superblock.geometry.data_start(slot), len as usize).await?;
            let mut at = 0;
            while let Some((total, items)) = batch_at(secret, &bytes, at, align) {
                for item in items.iter().filter(matches_address) {
                    line(&mut out, 0, format!("in segment {}", id.segment.0));
                    put_page(&mut out, secret.checksum_seed(), item, &bytes);
                }
                at += total;
            }
        }
        if !out.is_empty() {
            return Ok(out);
        }
        let what =
            format!("this device has no map page with the virtual address segment {} byte {byte}", segment.0);
        Err(DumpError::NotFound(what))
    }
}
