//! Batch streams, which write map pages for checkpoints and relocated data for compaction.

use std::future::{Future, poll_fn};
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use ashlar_env::Env;
use ashlar_env::buf::BufMut;

use crate::chunks::{Chunks, heap_buffer};
use crate::format::batch::{self, Header, ITEM_BYTES, ITEMS_MAX, Item};
use crate::format::relocation_index::RelocationIndex;
use crate::format::translation::granules;
use crate::ids::{GRANULE_BYTES, SegmentId, SegmentKind, TagKey};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::pools::Pools;
use crate::lane::space::watermarks::FreeSpace;
use crate::map::Address;
use crate::segment::{Origin, ReplicaError, SegmentWriter};

/// An append in flight.
type Append = Pin<Box<dyn Future<Output = Result<u32, ReplicaError>>>>;

/// An open segment to which batches are appended sequentially.
pub struct Stream<C: Chunks> {
    kind: SegmentKind,
    writer: SegmentWriter<C>,
    /// The batch being filled, with space for the header before the payload and for the descriptors after it.
    batch: Option<BufMut>,
    items: Vec<Item>,
    payload_bytes: usize,
    lead: usize,
    /// The segment from which the payload was relocated, and its byte ranges there.
    source: Option<(SegmentId, Vec<Range<u32>>)>,
    /// The relocation index to write at the end of the segment, and the bytes reserved for it there.
    index: RelocationIndex,
    index_reserve_bytes: usize,
    /// The append of the previous batch.
    in_flight: Option<Append>,
}

/// The write position of a [`Stream`].
#[derive(Clone, Copy)]
pub struct StreamStatus {
    /// The segment being written.
    pub segment: SegmentId,
    /// The bytes submitted to the segment.
    pub bytes: u32,
    /// True if no append is in flight, so that all `bytes` are durable.
    pub is_idle: bool,
}

/// Opens, fills and seals [`Stream`]s. Their owners keep them between uses.
pub(crate) struct BatchWriter<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    pools: Rc<Pools>,
    space: Rc<FreeSpace<E, C>>,
}

impl<E: Env, C: Chunks> BatchWriter<E, C> {
    pub(crate) fn new(base: &Rc<Base<E, C>>, pools: &Rc<Pools>, space: &Rc<FreeSpace<E, C>>) -> Self {
        Self { base: Rc::clone(base), pools: Rc::clone(pools), space: Rc::clone(space) }
    }

    /// Creates a segment of the given `kind`, and a stream that writes to it.
    pub(crate) async fn open_stream(&self, kind: SegmentKind) -> Result<Stream<C>, LaneError> {
        let writer = SegmentWriter::create(&self.base.segments, kind, self.base.epoch).await?;
        self.base.state_mut().add_segment(writer.segment(), kind);
        let lead = match kind {
            // Align the payload, so that blocks can be read directly into host buffers.
            SegmentKind::Relocated => self.base.segments.align_bytes() as usize,
            _ => batch::HEADER_BYTES,
        };
        let index_reserve_bytes = match kind {
            SegmentKind::Relocated => self.base.index_bytes_max(),
            _ => 0,
        };
        Ok(Stream {
            kind,
            writer,
            batch: None,
            items: Vec::new(),
            payload_bytes: 0,
            lead,
            source: None,
            index: RelocationIndex::default(),
            index_reserve_bytes,
            in_flight: None,
        })
    }

    /// Returns a batch buffer. Allocates outside the pool if a hung device holds all pooled buffers.
    async fn batch_memory(&self) -> BufMut {
        match self.pools.batches.try_alloc(self.base.config.batch_bytes) {
            Some(batch) => batch,
            None => heap_buffer(self.base.config.batch_bytes).await,
        }
    }

    /// Appends an item and returns its physical address, which for a newly saved page is also its logical
    /// address. The item is durable after [`Self::finish_stream`].
    pub(crate) async fn push_item(
        &self,
        stream: &mut Stream<C>,
        mut item: Item,
        bytes: &[u8],
    ) -> Result<Address, LaneError> {
        let with = stream.bytes_with(bytes.len(), self.base.align_bytes);
        if with > self.base.config.batch_bytes || stream.items.len() >= ITEMS_MAX {
            self.close_batch(stream).await?;
        }
        if stream.bytes_with(bytes.len(), self.base.align_bytes) + stream.index_reserve_bytes
            > stream.writer.remaining_bytes() as usize
        {
            self.roll_stream(stream).await?;
        }
        if stream.batch.is_none() {
            stream.batch = Some(self.batch_memory().await);
        }
        let batch = stream.batch.as_mut().expect("a batch is open");
        let start = stream.lead + stream.payload_bytes;
        batch[start..start + bytes.len()].copy_from_slice(bytes);
        item.position = granules(stream.writer.len() as usize + start);
        let address = Address { segment: stream.writer.segment(), position: item.position };
        if stream.kind == SegmentKind::Map {
            item.address = address;
        } else {
            stream.index.push(address.segment, &item);
        }
        stream.payload_bytes += bytes.len();
        stream.items.push(item);
        Ok(address)
    }

    /// Appends `item` of the segment `victim`, which has the `bytes`, like [`Self::push_item`]. The stream must be
    /// [flushed](Self::finish_stream) before it gets an item of another victim.
    pub(crate) async fn push_relocated(
        &self,
        stream: &mut Stream<C>,
        victim: SegmentId,
        item: Item,
        bytes: &[u8],
    ) -> Result<Address, LaneError> {
        let address = self.push_item(stream, item, bytes).await?;
        let (source, ranges) = stream.source.get_or_insert((victim, Vec::new()));
        assert_eq!(*source, victim, "a batch has items of two victims");
        let start = item.position * GRANULE_BYTES as u32;
        match ranges.last_mut() {
            Some(last) if last.end == start => last.end += bytes.len() as u32,
            _ => ranges.push(start..start + bytes.len() as u32),
        }
        Ok(address)
    }

    /// Submits the current batch, if there is one.
    async fn close_batch(&self, stream: &mut Stream<C>) -> Result<(), LaneError> {
        let Some(mut batch) = stream.batch.take() else { return Ok(()) };
        let source = stream.source.take();
        let header = Header {
            items: stream.items.len() as u32,
            lead_bytes: stream.lead as u32,
            payload_bytes: stream.payload_bytes as u32,
        };
        let (fixed, descriptions) = batch::encode(&header, &stream.items, stream.next_key());
        batch[..fixed.len()].copy_from_slice(&fixed);
        batch[fixed.len()..stream.lead].fill(0);
        batch[header.items_at()..header.bytes()].copy_from_slice(&descriptions);
        let len = header.bytes().next_multiple_of(self.base.align_bytes);
        batch[header.bytes()..len].fill(0);
        batch.truncate(len);
        self.space.add_reclaimed(-(len as i64));
        stream.wait_in_flight().await?;
        stream.items.clear();
        stream.payload_bytes = 0;
        // Poll once to start the append; its completion is awaited later.
        let mut append: Append = match source {
            Some((segment, ranges)) => {
                let head_bytes = batch::HEADER_BYTES;
                let tail = header.items_at()..header.bytes();
                let origin = Origin { segment, head_bytes, ranges_at: stream.lead, ranges, tail };
                Box::pin(stream.writer.append_copy(batch.freeze(), origin))
            }
            None => Box::pin(stream.writer.append(&[batch.freeze()])),
        };
        match poll_fn(|cx| Poll::Ready(append.as_mut().poll(cx))).await {
            Poll::Ready(appended) => appended.map(drop)?,
            Poll::Pending => stream.in_flight = Some(append),
        }
        Ok(())
    }

    /// Seals the stream's segment and continues in a new one.
    async fn roll_stream(&self, stream: &mut Stream<C>) -> Result<(), LaneError> {
        self.finish_stream(stream).await?;
        let next = self.open_stream(stream.kind).await?;
        let full = std::mem::replace(stream, next);
        self.seal_stream(full).await
    }

    /// Flushes the stream: waits until all pushed items are durable.
    pub(crate) async fn finish_stream(&self, stream: &mut Stream<C>) -> Result<(), LaneError> {
        self.close_batch(stream).await?;
        stream.wait_in_flight().await
    }

    /// Writes the relocation index, if any, and seals the segment. The stream must have been flushed.
    pub(crate) async fn seal_stream(&self, mut stream: Stream<C>) -> Result<(), LaneError> {
        assert!(
            stream.batch.is_none() && stream.in_flight.is_none(),
            "a stream is sealed before it is flushed"
        );
        self.space.add_reclaimed(-i64::from(stream.writer.remaining_bytes()));
        let index = std::mem::take(&mut stream.index);
        // A failed device takes no index. The lane then reads the batch descriptors instead.
        if self.base.segments.is_writable(stream.segment())
            && let Some(decoded) =
                index.encode(stream.next_key(), stream.index_reserve_bytes, self.base.align_bytes)
        {
            let mut batch = self.batch_memory().await;
            batch[..decoded.len()].copy_from_slice(&decoded);
            batch.truncate(decoded.len());
            stream.writer.append(&[batch.freeze()]).await?;
        }
        let (segment, len) = stream.writer.seal().await?;
        self.base.state_mut().seal_segment(segment, len);
        Ok(())
    }
}

impl<C: Chunks> Stream<C> {
    /// Returns the segment being written.
    pub fn segment(&self) -> SegmentId {
        self.writer.segment()
    }

    /// Returns the stream's segment and length.
    pub fn status(&self) -> StreamStatus {
        StreamStatus { segment: self.segment(), bytes: self.writer.len(), is_idle: self.in_flight.is_none() }
    }

    /// Returns a lower bound on the address of the next item.
    pub fn end(&self) -> Address {
        Address { segment: self.writer.segment(), position: granules(self.writer.len() as usize) }
    }

    /// Returns the segment and its length in bytes, all of which is durable once the stream has been flushed.
    pub fn durable(&self) -> (SegmentId, u32) {
        (self.writer.segment(), self.writer.len())
    }

    /// Returns the key of the batch that is appended next.
    fn next_key(&self) -> TagKey {
        self.writer.secret().at(self.writer.len())
    }

    /// Returns the size of the current batch with one more item of `bytes` bytes, including padding.
    fn bytes_with(&self, bytes: usize, align: usize) -> usize {
        let len = self.lead + self.payload_bytes + bytes + (self.items.len() + 1) * ITEM_BYTES;
        len.next_multiple_of(align)
    }

    async fn wait_in_flight(&mut self) -> Result<(), LaneError> {
        if let Some(append) = self.in_flight.take() {
            append.await?;
        }
        Ok(())
    }
}
