//! The rewrite of one range, which is logged like a host's write of the same stored bytes.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::BufMut;
use ashlar_env::join::join;
use ashlar_env::sync::{LockMode, LockRange};

use super::hints::RangeId;
use crate::chunks::Chunks;
use crate::ids::{BLOCK_BYTES, Birth, GRANULE_BYTES, StoreSet};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::fetch::{Fetcher, Form};
use crate::lane::io::append::Appender;
use crate::lane::io::range_guard::RangeLocks;
use crate::lane::maps::Maps;
use crate::lane::pools::objects::PooledVec;
use crate::lane::space::write_throttle::WriteThrottle;
use crate::lane::state::{LaneState, blocks_of};
use crate::log::{BlockChecksum, BlockNumbers, Op};
use crate::map::Entry;

/// Keeps further rewrites from being logged until it is dropped.
pub(crate) struct Pause<'a>(&'a Cell<usize>);

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.update(|count| count - 1);
    }
}

/// Rewrites the exclusive blocks of a range in logical order.
pub(crate) struct Rewriter<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    throttle: Rc<WriteThrottle>,
    range_locks: Rc<RangeLocks<E, C>>,
    fetcher: Rc<Fetcher<E, C>>,
    maps: Rc<Maps<E, C>>,
    appender: Rc<Appender<E, C>>,

    /// The number of [`Pause`] guards.
    pauses: Cell<usize>,
}

impl<E: Env, C: Chunks> Rewriter<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        throttle: &Rc<WriteThrottle>,
        range_locks: &Rc<RangeLocks<E, C>>,
        fetcher: &Rc<Fetcher<E, C>>,
        maps: &Rc<Maps<E, C>>,
        appender: &Rc<Appender<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            throttle: Rc::clone(throttle),
            range_locks: Rc::clone(range_locks),
            fetcher: Rc::clone(fetcher),
            maps: Rc::clone(maps),
            appender: Rc::clone(appender),
            pauses: Cell::new(0),
        }
    }

    pub(super) fn pause(&self) -> Pause<'_> {
        self.pauses.update(|count| count + 1);
        Pause(&self.pauses)
    }

    /// Returns false during a pause, and while rewritten blocks would get fewer replicas than they may have now.
    pub(super) fn may_rewrite(&self) -> bool {
        let segments = &self.base.segments;
        self.pauses.get() == 0
            && self.base.check().is_ok()
            && segments.is_copyset(self.base.log().healthy_replicas())
            && segments.is_copyset(segments.placeable(StoreSet::EMPTY))
    }

    /// Returns the entries of a range, with holes for all but its exclusive blocks, if their rewrite saves a device read
    /// for every `blocks_per_read` of them.
    pub(super) async fn select(
        &self,
        (volume, first): RangeId,
        blocks_per_read: usize,
    ) -> Option<PooledVec<Entry>> {
        let config = self.base.config.defragmentation;
        let left = blocks_of(self.base.state().volumes().get(&volume)?.size_bytes).saturating_sub(first);
        let mut entries =
            self.maps.lookup(volume, first, left.min(config.range_blocks) as usize).await.ok()?;
        {
            let state = self.base.state();
            let floor = state.snapshot_floor(volume);
            entries
                .iter_mut()
                .filter(|it| !is_exclusive(&state, floor, **it))
                .for_each(|it| *it = Entry::EMPTY);
        }
        let blocks = entries.iter().filter(|entry| entry.is_local()).count();
        let fragments = self.fetcher.count_fragments(&entries).await?;
        (fragments >= config.fragments_min && (fragments - 1) * blocks_per_read >= blocks).then_some(entries)
    }

    /// Rewrites those blocks of a range that still have the selected `entries`, and returns the number of log
    /// operations. Does nothing if the range is unreadable or a host is changing it.
    pub(super) async fn rewrite(&self, range: RangeId, entries: &mut [Entry]) -> Result<usize, LaneError> {
        let (volume, first) = range;
        // No lock is held yet, so that hosts never wait for this read.
        let Some(stored) = self.fetcher.read_entries(entries, Form::Stored).await else { return Ok(0) };
        self.throttle.acquire(stored_bytes(entries) as u64).await;
        let _admitted = self.appender.admit_write().await?;
        // The leaf may have been evicted.
        self.maps.lookup(volume, first, entries.len()).await?;

        // Nothing waits from here until the operations are queued, so the log applies them to the entries seen here. A
        // queued snapshot would share the blocks first, and a queued restore would replace them.
        let end = first + entries.len() as u64;
        if !self.may_rewrite()
            || self.base.log().has_pending_control()
            || !self.range_locks.is_available(LockRange { volume, first, end, mode: LockMode::Exclusive })
        {
            return Ok(0);
        }
        let guard = self.range_locks.lock(volume, (first, end), true).await;
        self.retain_unchanged(range, entries);
        let operations = operations(range, entries, stored).into_iter();
        let appends: Vec<_> = operations.map(|op| self.appender.append_once(op)).collect();
        let count = appends.len();
        guard.end(join(appends).await).into_iter().collect::<Result<(), _>>()?;
        let blocks = entries.iter().filter(|entry| entry.is_local()).count() as u64;
        self.base.activity.update(|activity| activity.defragmented += blocks);
        Ok(count)
    }

    /// Turns the `entries` into holes whose blocks have been overwritten or shared since they were selected.
    fn retain_unchanged(&self, (volume, first): RangeId, entries: &mut [Entry]) {
        let state = self.base.state();
        let found = state.volumes().get(&volume);
        let floor = state.snapshot_floor(volume);
        for (block, entry) in (first..).zip(entries) {
            let is_current =
                found.is_some_and(|it| block < blocks_of(it.size_bytes) && it.tree.find(block) == Ok(*entry));
            if !(is_current || self.base.config.planted.replace_blindly())
                || !is_exclusive(&state, floor, *entry)
            {
                *entry = Entry::EMPTY;
            }
        }
    }
}

/// Returns true if `entry` is the only reference to its stored block. Its volume shares the births up to `floor`.
pub(super) fn is_exclusive(state: &LaneState, floor: Birth, entry: Entry) -> bool {
    entry.is_local()
        && entry.birth() > floor
        && !entry.is_reflink()
        && !state.table().reflinks.contains(entry.address())
}

fn stored_bytes(entries: &[Entry]) -> usize {
    entries.iter().map(|entry| usize::from(entry.granules()) * GRANULE_BYTES).sum()
}

/// Returns a write for each sequence of `entries` without a hole. `stored` has their blocks in [`Form::Stored`].
fn operations((volume, mut first): RangeId, entries: &[Entry], mut stored: BufMut) -> Vec<Op> {
    let mut packed = 0;
    for (start, entry) in (0..).step_by(BLOCK_BYTES).zip(entries) {
        let len = stored_bytes(&[*entry]);
        if start != packed {
            stored.copy_within(start..start + len, packed);
        }
        packed += len;
    }
    let stored = stored.freeze();
    let mut start = 0;
    let mut operations = Vec::new();
    for run in entries.chunk_by(|one, next| one.is_local() == next.is_local()) {
        let len = stored_bytes(run);
        if len > 0 {
            let checksums = run
                .iter()
                .map(|it| BlockChecksum { value: it.checksum(), granules: it.granules() })
                .collect();
            operations.push(Op::Data {
                volume,
                blocks: BlockNumbers::From(first),
                payload: stored.slice(start, len),
                checksums,
                control: None,
            });
        }
        start += len;
        first += run.len() as u64;
    }
    operations
}
