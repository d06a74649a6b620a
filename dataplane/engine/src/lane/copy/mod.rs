//! Copies of complete chunks from device to device. `docs/design/self-healing.md` has the design.
//!
//! The owner creates the new chunk, has it filled, and then seals and lists it. Suppose that owner A copies a chunk from B to
//! C. A asks C to *pull* the chunk, so the bytes go from B to C, and C verifies them. A copies the bytes itself only if the new
//! chunk is on A, or if C cannot reach B.

pub(crate) mod stream;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::timeout::with_deadline;
use ashlar_env::{Env, Instant};
use uuid::Uuid;

use self::stream::{Ends, copy_chunk};
use crate::chunks::{Chunk, Chunks, CopyError, CopySpec, Pull, StoreError};
use crate::ids::SegmentKind;
use crate::lane::base::Base;
use crate::lane::pacing::rebuild_budget::RebuildBudget;
use crate::layout::StoreKind;
use crate::segment::Replica;

/// The time for which a store is not asked again to pull from a store that it could not reach.
const UNREACHABLE_TIME: Duration = Duration::from_secs(30);

/// Fills the new chunks of a lane, both replicas and shards, from chunks with the same bytes.
pub(crate) struct Copier<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,

    /// The number of copies that read from each store now.
    readers: RefCell<BTreeMap<Store, u32>>,
    /// By the source's store and the target's: the time until which no pull is tried.
    unreachable: RefCell<BTreeMap<(Store, Store), Instant>>,
}

/// The kind and the number of a store.
type Store = (StoreKind, u8);

/// Counts a copy among the readers of a store, until it is dropped.
struct Reader<'a>(&'a RefCell<BTreeMap<Store, u32>>, Store);

impl Drop for Reader<'_> {
    fn drop(&mut self) {
        self.0.borrow_mut().entry(self.1).and_modify(|count| *count -= 1);
    }
}

impl<E: Env, C: Chunks> Copier<E, C> {
    pub(crate) fn new(base: &Rc<Base<E, C>>) -> Self {
        Self { base: Rc::clone(base), readers: RefCell::default(), unreachable: RefCell::default() }
    }

    /// Fills the empty chunk `target`, of this `kind`, from one of `sources`. The caller seals `target` afterwards.
    ///
    /// It takes the nearest source, and among those the one that serves the fewest copies. A slow or busy node thus gets
    /// fewer of them.
    ///
    /// # Errors
    /// After any error, `target` is useless. After [`CopyError::SourceUnreachable`], a copy to a new chunk will take another
    /// source, or else go through this node. [`CopyError::NotIntact`] also means that the lane has stopped.
    pub(crate) async fn fill(
        &self,
        target: &Replica<C::Chunk>,
        kind: SegmentKind,
        sources: &[Replica<C::Chunk>],
        spec: CopySpec,
        budget: &RebuildBudget,
    ) -> Result<(), CopyError> {
        let segments = &self.base.segments;
        let store_kind = if kind == SegmentKind::Shard { StoreKind::Shards } else { StoreKind::Replicas };
        let route_from = |source: &Replica<C::Chunk>| {
            ((store_kind, source.store_number), (store_kind, target.store_number))
        };
        let cost = |source: &&Replica<C::Chunk>| {
            (
                self.is_unreachable(route_from(source)),
                segments.distance(store_kind, source.store_number, target.store_number),
                self.readers.borrow().get(&route_from(source).0).copied().unwrap_or(0),
                // This node also serves the hosts.
                source.chunk.is_local(),
            )
        };
        let source = sources.iter().min_by_key(cost).ok_or(CopyError::NotIntact)?;
        let route = route_from(source);
        let source = &source.chunk;
        let target = &target.chunk;
        *self.readers.borrow_mut().entry(route.0).or_default() += 1;
        let _reader = Reader(&self.readers, route.0);
        let may_pull = !target.is_local() && !self.is_unreachable(route);
        let source_node = segments.node_of(store_kind, route.0.1).filter(|_| may_pull);
        let copy = async {
            if let Some((source_node, address)) = source_node.zip(source.address()) {
                self.pull(route, source, target, Pull { source_node, source: address, spec }).await
            } else {
                let ends = OwnerEnds { base: &self.base, kind, source, target };
                copy_chunk(&self.base.env, budget, &ends, spec).await
            }
        };
        let stopped = self.base.wait_until(|| self.base.check().is_err());
        with_deadline(stopped, copy).await.unwrap_or(Err(CopyError::NotIntact))
    }

    fn is_unreachable(&self, route: (Store, Store)) -> bool {
        self.unreachable.borrow().get(&route).is_some_and(|until| self.base.env.now() < *until)
    }

    async fn pull(
        &self,
        route: (Store, Store),
        source: &C::Chunk,
        target: &C::Chunk,
        pull: Pull,
    ) -> Result<(), CopyError> {
        match target.pull(self.base.epoch, pull).await {
            // A chunk that has been freed meanwhile says nothing about its node.
            Err(CopyError::SourceUnreachable) if source.is_failing() => Err(CopyError::NotIntact),
            Err(CopyError::SourceUnreachable) => {
                self.unreachable.borrow_mut().insert(route, self.base.env.now().plus(UNREACHABLE_TIME));
                Err(CopyError::SourceUnreachable)
            }
            Err(CopyError::NotIntact) if self.base.config.planted.ignore_corrupt_pull() => Ok(()),
            result => result,
        }
    }
}

/// The chunks of a copy that the owner makes.
struct OwnerEnds<'a, E: Env, C: Chunks> {
    base: &'a Base<E, C>,
    kind: SegmentKind,
    source: &'a C::Chunk,
    target: &'a C::Chunk,
}

impl<E: Env, C: Chunks> Ends for OwnerEnds<'_, E, C> {
    fn format(&self) -> (SegmentKind, u32) {
        (self.kind, self.base.segments.align_bytes())
    }

    fn devices(&self) -> (Option<Uuid>, Option<Uuid>) {
        (self.source.device(), self.target.device())
    }

    /// No other node is left to try, so a source that does not answer counts as unreadable.
    async fn read_source(&self, offset: u32, buf: BufMut) -> Result<BufMut, CopyError> {
        let read = async { self.source.read(offset, buf).await };
        let read = self.base.segments.read_chunk_unless_unresponsive(self.source, read).await;
        read.and_then(Result::ok).ok_or(CopyError::NotIntact)
    }

    async fn append(&self, offset: u32, piece: Buf) -> Result<(), StoreError> {
        let append = self.target.append(self.base.epoch, offset, &[piece]);
        self.base.segments.with_timeout(append).await
    }

    async fn read_back(&self, offset: u32, buf: BufMut) -> Result<BufMut, StoreError> {
        self.base.segments.with_timeout(self.target.read(offset, buf)).await
    }
}
