//! Reports every block of the store that the lane refers to, or may come to refer to without a new grant.
//!
//! The walk first waits for the operations that may hold earlier grants. It then visits the current maps in
//! steps, while hosts continue to write. A reference can move from an unvisited place to a visited one in
//! these ways only:
//!
//! | Event | Why the reference is found |
//! |---|---|
//! | a snapshot | A volume's snapshots are listed again after its current version has been visited. |
//! | a clone, or its reshared block | The clone has a higher number than its source, so it is visited later. |
//! | a restore | The volume is visited again. |
//!
//! A copy does not reflink deduplicated blocks, but writes them again.

use std::ops::{Bound, ControlFlow};
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::disk::Disk;

use crate::chunks::Chunks;
use crate::dedup::CallError;
use crate::dedup::message::{LIST_MAX, RUN_BLOCKS_MAX, Reply};
use crate::format::control::Control;
use crate::ids::{Birth, Generation, SnapshotNumber};
use crate::lane::LaneError;
use crate::lane::dedup::DedupService;
use crate::lane::maps::diff::Visit;
use crate::lane::requests::Request;
use crate::lane::state::{LaneState, VolumeNumber};
use crate::map::{Entry, Tree};

/// Leaves visited in one step.
const STEP_LEAVES: usize = 64;
const _: () = assert!(STEP_LEAVES * 512 <= LIST_MAX);

/// Attempts to read the pages of one step. A checkpoint may have moved them.
const ATTEMPTS_MAX: usize = 4;
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A walk between two of its steps.
pub(super) struct Walk {
    /// The fields of the request that continues it.
    expected: (u64, u64),
    position: Position,
}

/// The progress of a walk within one volume.
#[derive(Clone, Copy)]
struct Position {
    volume: VolumeNumber,
    /// The volume's last restore when its visit began; `None` if it exists only in snapshots.
    restored_in: Option<Generation>,
    /// The snapshot that is being visited; `None` for the current version.
    snapshot: Option<SnapshotNumber>,
    block: u64,
    /// The last snapshot that has been visited completely. Only the differences from it are visited.
    base: SnapshotNumber,
    /// The snapshots after `last` and up to `newest` are visited next.
    last: SnapshotNumber,
    newest: SnapshotNumber,
    is_current_visited: bool,
}

impl<E: Env, C: Chunks, D: Disk> DedupService<E, C, D> {
    /// Serves one step of walk `id`.
    pub(crate) async fn report_references(&self, id: u64, step: u64) -> Result<Reply, CallError> {
        let position = if step == 0 {
            if !self.base.config.planted.ignore_pending_grants() {
                self.dedup.drain_grants().await;
            }
            // An operation that has failed or was dropped may still be in the log's queue.
            self.appender.log_control(Control::Noop).await?;
            self.base.state().enter_volume(Bound::Unbounded)
        } else {
            let walk = self.walk.take().filter(|walk| walk.expected == (id, step));
            Some(walk.ok_or(CallError::Unavailable)?.position)
        };
        let Some(mut position) = position else {
            return Ok(Reply::References { runs: Vec::new(), is_last: true });
        };
        let (runs, end) = self.visit_with_retries(&mut position).await?;
        let next = match end {
            Some(block) => Some(Position { block, ..position }),
            None => self.base.state().leave_version(position),
        };
        self.walk.set(next.map(|position| Walk { expected: (id, step + 1), position }));
        Ok(Reply::References { runs, is_last: next.is_none() })
    }

    async fn visit_with_retries(&self, position: &mut Position) -> Result<Visited, LaneError> {
        for _ in 1..ATTEMPTS_MAX {
            if let Ok(visited) = self.visit(position).await {
                return Ok(visited);
            }
            if self.base.state().volatile_from().is_some() {
                // The pages that a checkpoint is writing cannot be read before it completes.
                self.requests.execute(Request::Checkpoint).await?;
            }
            self.base.sleep(RETRY_DELAY).await;
        }
        self.visit(position).await
    }

    /// Visits the next leaves of the version at `position`, unless that has been deleted.
    async fn visit(&self, position: &mut Position) -> Result<Visited, LaneError> {
        let Position { volume, snapshot, block, base, .. } = *position;
        let Some(tree) = self.base.state().version(volume, snapshot) else { return Ok((Vec::new(), None)) };
        let before = self.base.state().version(volume, Some(base));
        let before = before.unwrap_or_else(|| Tree::at_level(tree.shape(), 0, Entry::EMPTY));
        let mut runs = Vec::<(u64, u32)>::new();
        let mut leaves = 0;
        let mut visit = |visited: Visit<'_>| {
            let Visit::Leaf { this, .. } = visited else { return ControlFlow::Continue(()) };
            for block in this.iter().filter_map(|entry| entry.store_block()) {
                match runs.last_mut() {
                    Some((first, count))
                        if *first + u64::from(*count) == block && *count < RUN_BLOCKS_MAX =>
                    {
                        *count += 1
                    }
                    _ => runs.push((block, 1)),
                }
            }
            leaves += 1;
            if leaves < STEP_LEAVES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let end = self.maps.walk_from(block, volume, &tree, &before, Birth::NONE, &mut visit).await;
        let end = end.map_err(|unreadable| unreadable.error)?.filter(|end| *end < u64::MAX);
        if end.is_none() {
            position.base = snapshot.unwrap_or(base);
        }
        Ok((runs, end))
    }
}

/// The references that a step has found, and the block at which its version continues.
type Visited = (Vec<(u64, u32)>, Option<u64>);

impl LaneState {
    /// Returns the start of the first volume from `start` on, which may exist only in snapshots.
    fn enter_volume(&self, start: Bound<VolumeNumber>) -> Option<Position> {
        let range = (start, Bound::Unbounded);
        let members =
            self.snapshots().values().filter_map(|it| it.volumes.range(range).next().map(|it| *it.0));
        let volume = members.chain(self.volumes().range(range).next().map(|it| *it.0)).min()?;
        self.next_version(Position {
            volume,
            restored_in: self.restored_in(volume),
            snapshot: None,
            block: 0,
            base: SnapshotNumber::NONE,
            last: SnapshotNumber::NONE,
            newest: self.newest_snapshot(),
            is_current_visited: false,
        })
    }

    /// Returns the position after the version at `position`, or `None` at the end of the walk.
    fn leave_version(&self, position: Position) -> Option<Position> {
        self.next_version(match position.snapshot {
            Some(last) => Position { last, ..position },
            None => Position { is_current_visited: true, newest: self.newest_snapshot(), ..position },
        })
    }

    fn next_version(&self, position: Position) -> Option<Position> {
        let Position { volume, last, newest, .. } = position;
        let later = self.snapshots().range(last.next()..).take_while(|(number, _)| **number <= newest);
        let snapshot =
            later.filter(|(_, it)| it.volumes.contains_key(&volume)).map(|(number, _)| *number).next();
        if snapshot.is_some() || !position.is_current_visited {
            return Some(Position { snapshot, block: 0, ..position });
        }
        let was_restored = self.restored_in(volume) != position.restored_in;
        self.enter_volume(if was_restored { Bound::Included(volume) } else { Bound::Excluded(volume) })
    }
}
