//! Flattening: gives a clone its own copy of the blocks that it shares with its origin or inherits from its
//! parent.
//!
//! The copies are ordinary writes, so there is no state to recover: a second attempt finds fewer shared blocks.
//! Snapshots of the clone are immutable, and continue to depend on the origin or parent.
//!
//! *Resharing* undoes a flattening. It needs no record of the copies either: it frees every block that has the same bytes
//! as the source, and thus never changes what the clone reads.

use std::ops::ControlFlow;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::Buf;
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::{LockMode, LockRange, RangeLock};
use ashlar_env::units::ByteRange;

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::ids::{BLOCK_BYTES, BLOCK_SHIFT, Birth, Generation};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::io::append::Appender;
use crate::lane::io::range_guard::RangeLocks;
use crate::lane::io::read::Reader;
use crate::lane::io::write::{Clear, Writer};
use crate::lane::maps::Maps;
use crate::lane::maps::diff::{Holes, Visit};
use crate::lane::pools::Pools;
use crate::lane::state::{VolumeNumber, blocks_of};
use crate::log::BlockNumbers;
use crate::map::{Entry, Tree};

/// Maximum number of blocks that one step unmaps because the parent has no data there.
const HOLE_BLOCKS_MAX: u64 = 1 << 16;

/// Map lookups between yields.
const LOOKUPS_PER_YIELD: usize = 4096;

/// One pass over a volume.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Pass {
    volume: VolumeNumber,
    /// Blocks with a birth up to this value belong to the origin.
    floor: Birth,
    /// Identifies the last restore. The next one invalidates the pass.
    since: Generation,
}

impl Pass {
    fn is_shared(self, entry: Entry) -> bool {
        entry.is_inherited() || (!entry.is_empty() && entry.birth() <= self.floor)
    }

    fn is_own(self, entry: Entry) -> bool {
        !entry.is_empty() && entry.birth() > self.floor
    }
}

/// Makes clones independent of their origins and parents.
pub(crate) struct Flattener<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    pools: Rc<Pools>,
    range_locks: Rc<RangeLocks<E, C>>,
    maps: Rc<Maps<E, C>>,
    reader: Rc<Reader<E, C>>,
    appender: Rc<Appender<E, C>>,
    writer: Rc<Writer<E, C>>,

    /// Serializes the flattening, detaching and resharing of each volume.
    turns: RangeLock,
}

impl<E: Env, C: Chunks> Flattener<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        pools: &Rc<Pools>,
        range_locks: &Rc<RangeLocks<E, C>>,
        maps: &Rc<Maps<E, C>>,
        reader: &Rc<Reader<E, C>>,
        appender: &Rc<Appender<E, C>>,
        writer: &Rc<Writer<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            pools: Rc::clone(pools),
            range_locks: Rc::clone(range_locks),
            maps: Rc::clone(maps),
            reader: Rc::clone(reader),
            appender: Rc::clone(appender),
            writer: Rc::clone(writer),
            turns: RangeLock::default(),
        }
    }

    /// Copies all blocks that the current version of `volume` shares with its origin or inherits, while hosts
    /// use it. See [`crate::lane::Lane::flatten`].
    pub(crate) async fn flatten(&self, volume: VolumeNumber) -> Result<(), LaneError> {
        let _turn = self.take_turn(volume).await?;
        loop {
            let pass = self.begin_pass(volume)?;
            let mut block = 0;
            while let Some(first) = self.find(pass, block, Pass::is_shared).await? {
                block = match self.flatten_from(pass, first).await {
                    // The volume has shrunk.
                    Err(LaneError::OutOfRange) => first,
                    next => next?,
                };
            }
            if self.begin_pass(volume)? == pass {
                return Ok(());
            }
        }
    }

    /// Returns true if [`Self::flatten`] has something to copy.
    pub(crate) async fn shares_blocks(&self, volume: VolumeNumber) -> Result<bool, LaneError> {
        Ok(self.find(self.begin_pass(volume)?, 0, Pass::is_shared).await?.is_some())
    }

    /// Releases the origin of a flattened volume. See [`crate::lane::Lane::detach`].
    pub(crate) async fn detach(&self, volume: VolumeNumber) -> Result<bool, LaneError> {
        let _turn = self.take_turn(volume).await?;
        let pass = self.begin_pass(volume)?;
        let shares_blocks = self.shares_blocks(volume).await?;
        let _admitted = self.appender.admit_write().await?;
        if shares_blocks || self.begin_pass(volume)? != pass {
            return Ok(false);
        }
        if pass.floor != Birth::NONE {
            self.appender.log_control_locked(Control::Detach { volume }).await?;
            self.base.shared.work.notify();
        }
        Ok(true)
    }

    /// Frees the blocks of `volume` that equal those of its source. See [`crate::lane::Lane::reshare`].
    pub(crate) async fn reshare(&self, volume: VolumeNumber, has_parent: bool) -> Result<(), LaneError> {
        let _turn = self.take_turn(volume).await?;
        loop {
            let pass = self.begin_pass(volume)?;
            if pass.floor == Birth::NONE && !has_parent {
                return Ok(());
            }
            let mut block = 0;
            while let Some(first) = self.find(pass, block, Pass::is_own).await? {
                block = self.own_run_end(pass, first).await?;
                match self.reshare_run(pass, first, block).await {
                    // The volume has shrunk.
                    Err(LaneError::OutOfRange) => block = first,
                    // The clone may have the only readable copy.
                    Err(error) if error.is_data_error() => {}
                    reshared => reshared?,
                }
                yield_now().await;
            }
            if self.begin_pass(volume)? == pass {
                return Ok(());
            }
        }
    }

    /// Waits for the other calls that change what `volume` shares, and for the log records of those that were dropped.
    async fn take_turn(&self, volume: VolumeNumber) -> Result<impl Sized, LaneError> {
        let range = [LockRange { volume, first: 0, end: 1, mode: LockMode::Exclusive }];
        let turn = self.turns.acquire(&range, ()).await;
        self.appender.log_control(Control::Noop).await?;
        Ok(turn)
    }

    /// Returns the end of the volume's own blocks that start at `first`, up to the size of one copy.
    async fn own_run_end(&self, pass: Pass, first: u64) -> Result<u64, LaneError> {
        let limit = first + (self.writer.data_bytes() >> BLOCK_SHIFT);
        let mut end = first + 1;
        while end < limit.min(self.blocks_in(pass.volume))
            && pass.is_own(self.maps.extent(pass.volume, end).await?.0)
        {
            end += 1;
        }
        Ok(end)
    }

    /// Returns the entries with which `volume` would share the blocks `first..end`.
    async fn source_entries(
        &self,
        volume: VolumeNumber,
        first: u64,
        end: u64,
    ) -> Result<Vec<Entry>, LaneError> {
        let origin = self.base.state().volumes().get(&volume).ok_or(LaneError::NoVolume)?.origin;
        let Some((snapshot, source)) = origin else {
            return Ok(vec![Entry::INHERITED; (end - first) as usize]);
        };
        let tree = self.base.state().version(source, Some(snapshot)).ok_or(LaneError::NoSnapshot)?;
        self.maps.lookup_in(source, tree, first..end).await
    }

    /// Shares those of the blocks `first..end` again that have the contents of the source.
    async fn reshare_run(&self, pass: Pass, first: u64, end: u64) -> Result<(), LaneError> {
        let volume = pass.volume;
        // The source is immutable, so hosts need not wait for this read. The vector avoids holding two pooled buffers.
        let entries = self.source_entries(volume, first, end).await?;
        let source = self.reader.read_immutable(volume, first, &entries).await?.to_vec();
        self.reader.await_other_lanes(volume, (first, end)).await?;
        let buf = self.pools.alloc_for_copy(source.len()).await;
        let guard = self.range_locks.lock(volume, (first, end), true).await;
        let replace_equal = async {
            let own = self.reader.read_blocks(volume, first, buf).await?;
            let pairs = own.as_chunks::<BLOCK_BYTES>().0.iter().zip(source.as_chunks::<BLOCK_BYTES>().0);
            let mut equal = Vec::new();
            for ((block, entry), (own, source)) in (first..).zip(entries).zip(pairs) {
                if own == source {
                    // Zeros may lie beyond the end of the parent.
                    equal.push((block, if own.iter().all(|byte| *byte == 0) { Entry::EMPTY } else { entry }));
                }
            }
            drop(own);
            let _admitted = self.appender.admit_write().await?;
            if self.begin_pass(volume)? != pass {
                return Ok(());
            }
            self.maps.load_inner_pages(volume, first..end).await?;
            let appends = equal.chunk_by(|one, next| one.0 + 1 == next.0).map(|run| {
                let entries = run.iter().map(|(_, entry)| *entry).collect();
                self.appender.log_control_locked(Control::Reshare { volume, first: run[0].0, entries })
            });
            ashlar_env::join::join(appends).await.into_iter().collect::<Result<(), LaneError>>()
        };
        let replaced = replace_equal.await;
        guard.end(replaced)
    }

    /// Returns true if neither `volume` nor any of its snapshots has an origin or an inherited block. See
    /// [`crate::lane::Lane::is_independent`].
    pub(crate) async fn is_independent(&self, volume: VolumeNumber) -> Result<bool, LaneError> {
        let (versions, mut before) = {
            let state = self.base.state();
            let head = state.volumes().get(&volume).ok_or(LaneError::NoVolume)?;
            let live = state.snapshots().values().filter(|snapshot| !snapshot.is_deleted());
            let members = live.filter_map(|snapshot| snapshot.volumes.get(&volume));
            let all =
                members.map(|it| (it.origin, it.tree.clone())).chain([(head.origin, head.tree.clone())]);
            (all.collect::<Vec<_>>(), Tree::at_level(state.shape(), 0, Entry::EMPTY))
        };
        for (origin, tree) in versions {
            let mut visit = |visited: Visit<'_>| match visited {
                Visit::Leaf { this, .. } if this.iter().any(|it| it.is_inherited()) => ControlFlow::Break(()),
                _ => ControlFlow::Continue(()),
            };
            let found =
                self.maps.walk_with(0, volume, (&tree, &before), Birth::NONE, Holes::Inherited, &mut visit);
            if origin.is_some() || found.await.map_err(|unreadable| unreadable.error)?.is_some() {
                return Ok(false);
            }
            before = tree;
        }
        // A provisional write may have replaced the last inherited block.
        self.base.bind(volume, 0..u64::MAX).await.map(|()| true)
    }

    fn begin_pass(&self, volume: VolumeNumber) -> Result<Pass, LaneError> {
        self.base.check()?;
        let state = self.base.state();
        let found = state.volumes().get(&volume).ok_or(LaneError::NoVolume)?;
        let floor = found.origin.map_or(Birth::NONE, |(snapshot, _)| snapshot.birth());
        Ok(Pass { volume, floor, since: found.space.since })
    }

    fn blocks_in(&self, volume: VolumeNumber) -> u64 {
        self.base.state().volumes().get(&volume).map_or(0, |found| blocks_of(found.size_bytes))
    }

    /// Returns the first block from `block` on that `is_wanted`. Returns `None` if there is none, or after a restore.
    async fn find(
        &self,
        pass: Pass,
        mut block: u64,
        is_wanted: fn(Pass, Entry) -> bool,
    ) -> Result<Option<u64>, LaneError> {
        loop {
            for _ in 0..LOOKUPS_PER_YIELD {
                if block >= self.blocks_in(pass.volume) || self.begin_pass(pass.volume)? != pass {
                    return Ok(None);
                }
                match self.maps.extent(pass.volume, block).await? {
                    (entry, _) if is_wanted(pass, entry) => return Ok(Some(block)),
                    (_, end) => block = end,
                }
            }
            yield_now().await;
        }
    }

    /// Flattens some blocks starting at `first`, and returns their end.
    async fn flatten_from(&self, pass: Pass, first: u64) -> Result<u64, LaneError> {
        let left = self.blocks_in(pass.volume).saturating_sub(first);
        let count = left.min(self.writer.data_bytes() >> BLOCK_SHIFT);
        if count == 0 {
            return Ok(first);
        }
        // A block that is still shared under the lock has been shared all along. Reading it can thus precede the
        // lock, and hosts do not wait for an unreachable parent.
        let buf = self.pools.alloc_for_copy(count as usize * BLOCK_BYTES).await;
        let data = self.reader.read_blocks(pass.volume, first, buf).await?.freeze();
        let mut end = first + count;
        let mut data = Some(data);
        if data.take_if(|data| data.iter().all(|byte| *byte == 0)).is_some() {
            end = self.hole_end(pass.volume, end, first + left.min(HOLE_BLOCKS_MAX)).await?;
        }
        let guard = self.range_locks.lock(pass.volume, (first, end), true).await;
        let replaced = self.replace_shared(pass, first, end, data).await;
        guard.end(replaced).map(|()| end)
    }

    /// Returns the end of the unallocated blocks that start at `first`, up to `limit`.
    async fn hole_end(&self, volume: VolumeNumber, first: u64, limit: u64) -> Result<u64, LaneError> {
        if first >= limit {
            return Ok(first);
        }
        let range = ByteRange { start: first << BLOCK_SHIFT, len: (limit - first) << BLOCK_SHIFT };
        let extents = self.reader.extents(volume, range).await?;
        Ok(extents.first().filter(|it| !it.allocated).map_or(first, |it| it.range.end() >> BLOCK_SHIFT))
    }

    /// Overwrites the shared blocks among `first..end` with their part of `data`, or unmaps them if there is
    /// none. The caller must hold an exclusive range lock.
    async fn replace_shared(
        &self,
        pass: Pass,
        first: u64,
        end: u64,
        data: Option<Buf>,
    ) -> Result<(), LaneError> {
        let _admitted = self.appender.admit_write().await?;
        if self.begin_pass(pass.volume)? != pass {
            return Ok(());
        }
        let end = end.min(self.blocks_in(pass.volume));
        let mut runs = Vec::<(u64, u64)>::new();
        let mut block = first;
        while block < end {
            let (entry, next) = self.maps.extent(pass.volume, block).await?;
            match runs.last_mut() {
                _ if !pass.is_shared(entry) => {}
                Some((_, run_end)) if *run_end == block => *run_end = next.min(end),
                _ => runs.push((block, next.min(end))),
            }
            block = next;
        }
        let replace = async |(start, end): (u64, u64)| match &data {
            None => self.writer.clear_blocks(pass.volume, start, end, Clear::Unmap).await,
            Some(data) => {
                let bytes = |blocks: u64| blocks as usize * BLOCK_BYTES;
                self.writer
                    .write_blocks(
                        pass.volume,
                        BlockNumbers::From(start),
                        data.slice(bytes(start - first), bytes(end - start)),
                    )
                    .await
            }
        };
        ashlar_env::join::join(runs.into_iter().map(replace)).await.into_iter().collect()
    }
}
