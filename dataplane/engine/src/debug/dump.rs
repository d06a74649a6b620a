//! Locates the on-disk structures to dump. [`super::text`] formats them.

use ashlar_env::Disk;
use ashlar_env::buf::{BufPool, MAX_BYTES, PoolPlan};
use ashlar_env::disk::DiskError;

use super::scan::{batch_at, checkpoint_at};
use super::text::{
    content, contents, field, line, one, put_digest, put_lists, put_page, put_state, put_superblock,
};
use crate::format::batch::{Item, ItemKind};
use crate::format::checkpoint::{Checkpoint, CheckpointAddress};
use crate::format::store::{
    Content, DecodeError, FencePage, Geometry, HEADER_BYTES, PAGE_BYTES, SUPERBLOCK_BYTES, SlotHeader,
    Superblock,
};
use crate::ids::{ChunkId, GRANULE_BYTES, LaneKey, SegmentId, SegmentKind};

const PAGE: usize = PAGE_BYTES as usize;

/// The structure to dump.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum What {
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
    #[error("neither superblock can be read ({0}), so nobody knows where anything else is")]
    Superblock(DecodeError),
    /// The requested structure does not exist.
    #[error("{0}")]
    NotThere(String),
}

/// Formats the structure `what` on `disk` as text, one field per line.
///
/// # Errors
/// [`DumpError`]. A corrupt structure is reported in the text and is not an error.
pub async fn dump<D: Disk>(disk: &D, what: What) -> Result<String, DumpError> {
    let raw = Raw { disk, pool: BufPool::on_heap(PoolPlan { limits: [1; 5] }) };
    if what == What::Superblock {
        return raw.superblocks().await;
    }
    let it = raw.superblock().await?;
    match what {
        What::Superblock => raw.superblocks().await,
        What::Fences => raw.fences(&it).await,
        What::Slots => raw.slots(&it).await,
        What::Slot(slot) => raw.slot(&it, slot).await,
        What::Segment(key, lane, segment) => {
            let (id, is_sealed, bytes) = raw.chunk(&it, key, lane, segment).await?;
            Ok(contents(id, is_sealed, it.geometry.align_bytes as usize, &bytes))
        }
        What::Checkpoint(key, lane) => raw.checkpoint(&it, key, lane).await,
        What::Page(key, lane, segment, byte) => raw.page(&it, key, lane, (segment, byte)).await,
        What::Record(key, lane, segment, byte) => {
            let (id, _, bytes) = raw.chunk(&it, key, lane, segment).await?;
            one(id, it.geometry.align_bytes as usize, &bytes, byte)
        }
    }
}

struct Raw<'a, D> {
    disk: &'a D,
    pool: BufPool,
}

impl<D: Disk> Raw<'_, D> {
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
        Ok(Superblock::decode(page[..SUPERBLOCK_BYTES].try_into().expect("a page is larger")))
    }

    /// Returns the offset of the second superblock, given the result of reading the first.
    fn second(&self, first: &Result<Superblock, DecodeError>) -> Option<u64> {
        let size = self.disk.info().size_bytes;
        let formatted = first.as_ref().map_or(size, |it| it.geometry.size_bytes.min(size));
        Geometry::second_superblock(formatted)
    }

    async fn superblock(&self) -> Result<Superblock, DumpError> {
        let first = self.superblock_at(0).await?;
        let second = match self.second(&first) {
            Some(at) if first.is_err() => self.superblock_at(at).await?,
            _ => first,
        };
        first.or(second).map_err(DumpError::Superblock)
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

    async fn fences(&self, it: &Superblock) -> Result<String, DumpError> {
        let mut out = String::new();
        for number in 0..it.geometry.fence_pages {
            let at = it.geometry.fence_page_start(number);
            for (name, at) in [("A", at), ("B", at + PAGE as u64)] {
                let page = self.read(at, PAGE).await?;
                let page = FencePage::decode(page[..].try_into().expect("a page is a page"));
                line(&mut out, 0, format!("fence page {number}, copy {name}, at byte {at}"));
                match page {
                    Err(damage) => field(&mut out, "damage", damage),
                    Ok(page) => {
                        field(&mut out, "device", page.device);
                        field(&mut out, "sequence", page.sequence);
                        for entry in page.entries.iter().flatten() {
                            let fence = format!("below epoch {} refused", entry.epoch.0);
                            field(&mut out, &format!("group {:016x}", entry.key.0), fence);
                        }
                    }
                }
            }
        }
        Ok(out)
    }

    async fn headers(
        &self,
        it: &Superblock,
        slot: u32,
    ) -> Result<[Result<SlotHeader, DecodeError>; 2], DiskError> {
        let both = self.read(it.geometry.slot_start(slot), 2 * PAGE).await?;
        let decode =
            |at: usize| SlotHeader::decode(both[at..at + HEADER_BYTES].try_into().expect("its length"));
        Ok([decode(0), decode(PAGE)])
    }

    /// Returns the authoritative header of `slot`: the valid copy with the greater sequence number.
    async fn header(&self, it: &Superblock, slot: u32) -> Result<Result<SlotHeader, DecodeError>, DiskError> {
        let [a, b] = self.headers(it, slot).await?;
        Ok(match (a, b) {
            (Ok(a), Ok(b)) => Ok(if b.sequence > a.sequence { b } else { a }),
            (a, b) => a.or(b),
        })
    }

    async fn slots(&self, it: &Superblock) -> Result<String, DumpError> {
        let (mut out, mut free) = (String::new(), 0);
        for slot in 0..it.geometry.slots {
            match self.header(it, slot).await? {
                Ok(SlotHeader { content: Content::Free, .. }) => free += 1,
                Ok(header) => line(&mut out, 0, format!("slot {slot:>6}  {}", content(&header.content))),
                Err(damage) => line(&mut out, 0, format!("slot {slot:>6}  damaged: {damage}")),
            }
        }
        line(&mut out, 0, format!("{free} of {} slots are free", it.geometry.slots));
        Ok(out)
    }

    async fn slot(&self, it: &Superblock, slot: u32) -> Result<String, DumpError> {
        let slots = it.geometry.slots;
        if slot >= slots {
            return Err(DumpError::NotThere(format!(
                "the device has slots 0 to {}",
                slots.saturating_sub(1)
            )));
        }
        let (mut out, start) = (String::new(), it.geometry.slot_start(slot));
        let names = [("A", start), ("B", start + PAGE as u64)];
        for (header, (name, at)) in self.headers(it, slot).await?.into_iter().zip(names) {
            line(&mut out, 0, format!("slot {slot}, header {name}, at byte {at}"));
            match header {
                Err(damage) => field(&mut out, "damage", damage),
                Ok(header) => {
                    field(&mut out, "device", header.device);
                    field(&mut out, "slot", header.slot);
                    field(&mut out, "sequence", header.sequence);
                    field(&mut out, "content", content(&header.content));
                    field(&mut out, "data at byte", it.geometry.data_start(slot));
                }
            }
        }
        Ok(out)
    }

    /// Reads the chunk of a segment. Returns its ID, whether it is sealed, and its bytes.
    async fn chunk(
        &self,
        it: &Superblock,
        key: LaneKey,
        lane: u16,
        segment: SegmentId,
    ) -> Result<(ChunkId, bool, Vec<u8>), DumpError> {
        let wanted = |id: &ChunkId| (id.lane.key, id.lane.index, id.segment) == (key, lane, segment);
        let found = self.chunks(it, wanted).await?.pop();
        let what = format!(
            "this device has no chunk of segment {} of lane {lane} of group {:016x}; dump slots lists what it has",
            segment.0, key.0
        );
        let (id, sealed, slot) = found.ok_or(DumpError::NotThere(what))?;
        let len = sealed.unwrap_or(it.geometry.chunk_bytes());
        let aligned = len.next_multiple_of(it.geometry.align_bytes) as usize;
        let bytes = self.read(it.geometry.data_start(slot), aligned).await?;
        Ok((id, sealed.is_some(), bytes[..len as usize].to_vec()))
    }

    /// Returns the chunks that match `wanted`, with their sealed lengths and slots.
    async fn chunks(
        &self,
        it: &Superblock,
        wanted: impl Fn(&ChunkId) -> bool,
    ) -> Result<Vec<(ChunkId, Option<u32>, u32)>, DiskError> {
        let mut found = Vec::new();
        for slot in 0..it.geometry.slots {
            let Ok(header) = self.header(it, slot).await? else { continue };
            let (label, sealed) = match header.content {
                Content::Open(label) => (label, None),
                Content::Sealed(label, seal) => (label, Some(seal.length.min(it.geometry.chunk_bytes()))),
                Content::Free | Content::Copying(_) => continue,
            };
            if wanted(&label.id) {
                found.push((label.id, sealed, slot));
            }
        }
        Ok(found)
    }

    async fn checkpoint(&self, it: &Superblock, key: LaneKey, lane: u16) -> Result<String, DumpError> {
        let wanted =
            |id: &ChunkId| (id.lane.key, id.lane.index, id.kind) == (key, lane, SegmentKind::Checkpoint);
        let mut newest: Option<(Checkpoint, SegmentId, usize)> = None;
        let align = it.geometry.align_bytes as usize;
        for (id, sealed, slot) in self.chunks(it, wanted).await? {
            let len = sealed.unwrap_or(it.geometry.chunk_bytes()).next_multiple_of(align as u32);
            let bytes = self.read(it.geometry.data_start(slot), len as usize).await?;
            let mut at = 0;
            while let Some((total, Some(state))) = checkpoint_at(id, &bytes, at, align) {
                if !state.is_part
                    && newest.as_ref().is_none_or(|(newest, ..)| newest.sequence < state.sequence)
                {
                    newest = Some((state, id.segment, at));
                }
                at += total;
            }
        }
        let what = || format!("this device has no whole checkpoint of lane {lane} of group {:016x}", key.0);
        let (state, segment, at) = newest.ok_or_else(|| DumpError::NotThere(what()))?;
        let mut out = String::new();
        line(&mut out, 0, format!("checkpoint in segment {}, at byte {at}", segment.0));
        put_state(&mut out, &state);
        let parts = state.parts.iter().map(|spot| (spot, "part", put_lists as fn(&mut String, &Checkpoint)));
        let earlier = state.earlier_deltas.iter().map(|spot| (spot, "earlier digest", put_digest as _));
        for (spot, name, put) in parts.chain(earlier) {
            line(&mut out, 0, format!("{name} in segment {}, at byte {}", spot.0.0, spot.1));
            match self.state_at(it, key, lane, *spot).await? {
                Some(part) => put(&mut out, &part),
                None => field(&mut out, "damage", "it is not whole on this device"),
            }
        }
        Ok(out)
    }

    /// Returns the checkpoint at the given address, if this device has it intact.
    async fn state_at(
        &self,
        it: &Superblock,
        key: LaneKey,
        lane: u16,
        (segment, byte): CheckpointAddress,
    ) -> Result<Option<Checkpoint>, DumpError> {
        match self.chunk(it, key, lane, segment).await {
            Ok((id, _, bytes)) => {
                let found = checkpoint_at(id, &bytes, byte as usize, it.geometry.align_bytes as usize);
                Ok(found.and_then(|(_, state)| state))
            }
            Err(DumpError::NotThere(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Formats the map page at the given virtual address.
    async fn page(
        &self,
        it: &Superblock,
        key: LaneKey,
        lane: u16,
        (segment, byte): CheckpointAddress,
    ) -> Result<String, DumpError> {
        let has_pages = |id: &ChunkId| {
            (id.lane.key, id.lane.index) == (key, lane)
                && matches!(id.kind, SegmentKind::Map | SegmentKind::Relocated)
        };
        let known = |item: &&Item| {
            let address = item.address;
            let at = u64::from(address.position) * GRANULE_BYTES as u64;
            item.kind != ItemKind::Block && (address.segment, at) == (segment, byte.into())
        };
        let (mut out, align) = (String::new(), it.geometry.align_bytes as usize);
        for (id, sealed, slot) in self.chunks(it, has_pages).await? {
            let len = sealed.unwrap_or(it.geometry.chunk_bytes()).next_multiple_of(align as u32);
            let bytes = self.read(it.geometry.data_start(slot), len as usize).await?;
            let mut at = 0;
            while let Some((total, items)) = batch_at(id, &bytes, at, align) {
                for item in items.iter().filter(known) {
                    line(&mut out, 0, format!("in segment {}", id.segment.0));
                    put_page(&mut out, item, &bytes);
                }
                at += total;
            }
        }
        if !out.is_empty() {
            return Ok(out);
        }
        let what = format!("this device has no page that maps know as byte {byte} of segment {}", segment.0);
        Err(DumpError::NotThere(what))
    }
}
