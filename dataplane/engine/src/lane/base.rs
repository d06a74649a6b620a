//! What all components of a lane have in common: its identity, configuration, segments, log and in-memory
//! state, and whether it is still running.

use std::cell::{Cell, OnceCell, Ref, RefCell, RefMut};
use std::future::{Future, poll_fn};
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::disk::DiskError;
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::{Detacher, WaitList};

use crate::chunks::{Chunks, StoreError};
use crate::format::relocation_index;
use crate::ids::{ChecksumSeed, CreationNumber, Epoch, LaneId, SegmentId, SegmentKind};
use crate::lane::LaneError;
use crate::lane::activity::ActivityCounters;
use crate::lane::config::LaneConfig;
use crate::lane::error::disk_error;
use crate::lane::shared::Shared;
use crate::lane::state::segment_table::{Segment, Table};
use crate::lane::state::{LaneState, VolumeNumber};
use crate::log::{Log, LogError};
use crate::map::drain_trees;
use crate::segment::{ByLocality, Segments};
use crate::slices;

/// The state of the background task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum TaskState {
    /// Not started yet, or exited because the lane failed.
    #[default]
    Inactive,
    Running,
    /// The lane is closed, and the task is finishing its round.
    Closing,
    /// The lane is closed, and the task has exited.
    Closed,
}

/// The small part of a lane that every component holds.
pub(crate) struct Base<E: Env, C: Chunks> {
    pub env: E,
    pub id: LaneId,
    pub epoch: Epoch,
    pub config: ByLocality<LaneConfig>,
    pub segments: Segments<C>,
    /// Read alignment, in bytes.
    pub align_bytes: usize,
    pub shared: Rc<Shared>,
    pub activity: ActivityCounters,
    /// Unset until the log has been created or recovered.
    log: OnceCell<Log<E, C, Rc<Shared>>>,
    /// False while a lane serves hosts whose recovery is not complete.
    is_loaded: Cell<bool>,
    may_sweep: Cell<bool>,
    task: Cell<TaskState>,
    /// Wakes the tasks that wait for progress of the background task.
    progressed: WaitList,
    /// The components' own wait lists, which are notified when the lane stops.
    wait_lists: RefCell<Vec<Rc<WaitList>>>,
    /// Frees the lane's tables once it is gone.
    detacher: Rc<Detacher>,
}

impl<E: Env, C: Chunks> Drop for Base<E, C> {
    fn drop(&mut self) {
        let table = self.state_mut().take_table();
        let segments = self.segments.clear();
        let trees = self.state_mut().take_trees();
        slices::dispose(&self.detacher, async move {
            drain_trees(trees).await;
            table.drain().await;
            segments.await;
        });
    }
}

impl<E: Env, C: Chunks> Base<E, C> {
    /// Creates the base of a lane that has no log yet.
    pub(crate) fn new(env: E, config: LaneConfig, segments: Segments<C>, state: LaneState) -> Self {
        Self {
            id: segments.lane(),
            align_bytes: segments.align_bytes() as usize,
            detacher: Detacher::start(&env),
            env,
            epoch: segments.epoch(),
            config: segments.by_locality(config, config.with_remote_store()),
            segments,
            shared: Rc::new(Shared::new(state)),
            activity: ActivityCounters::default(),
            log: OnceCell::default(),
            is_loaded: Cell::new(true),
            may_sweep: Cell::new(true),
            task: Cell::default(),
            progressed: WaitList::default(),
            wait_lists: RefCell::default(),
        }
    }

    /// Returns the seed of the checksums of the lane's blocks and map pages.
    pub(super) fn checksum_seed(&self) -> ChecksumSeed {
        self.segments.checksum_seed()
    }

    /// Returns the log. Recovery must not call this before it has resumed the log.
    pub(super) fn log(&self) -> &Log<E, C, Rc<Shared>> {
        self.log.get().expect("an open lane has a log")
    }

    /// Returns true until the recovery has resumed the log. No host reads from the lane before that.
    pub(super) fn is_opening(&self) -> bool {
        self.log.get().is_none()
    }

    /// Returns true if a later takeover may lack the write that has given one of the `blocks` of `volume` its contents.
    #[inline]
    pub(super) fn is_provisional(&self, volume: VolumeNumber, blocks: &Range<u64>) -> bool {
        self.log.get().is_some_and(|log| log.is_provisional(volume, blocks))
    }

    /// Ensures that none of the `blocks` of `volume` [is provisional](Self::is_provisional). This must precede every answer
    /// that depends on the current map, unless an operation is logged first.
    pub(super) async fn bind(&self, volume: VolumeNumber, blocks: Range<u64>) -> Result<(), LaneError> {
        if !self.is_provisional(volume, &blocks) {
            return Ok(());
        }
        Box::pin(self.log().bind_tail()).await.map_err(|error| match error {
            LogError::Fenced { .. } => error.into(),
            // A path error: the host retries, and either a commit or the return of a replica helps.
            _ => LogError::TooFewReplicas.into(),
        })
    }

    /// Borrows the in-memory state. The borrow must end before the next await.
    pub(super) fn state(&self) -> Ref<'_, LaneState> {
        self.shared.state.borrow()
    }

    /// Borrows the in-memory state exclusively, to change it. The borrow must end before the next await.
    pub(super) fn state_mut(&self) -> RefMut<'_, LaneState> {
        self.shared.state.borrow_mut()
    }

    /// Returns an error if the lane has failed or is closed; nothing may be written then.
    pub(super) fn check(&self) -> Result<(), LaneError> {
        match &*self.shared.failed.borrow() {
            Some(error) => Err(error.clone()),
            None if self.is_closed() => Err(LaneError::Closed),
            None => Ok(()),
        }
    }

    /// Returns an error if a newer writer is known to have taken over; the maps are stale then.
    pub(super) fn check_owner(&self) -> Result<(), LaneError> {
        match &*self.shared.failed.borrow() {
            Some(error) if error.is_fenced() => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Makes the lane reject writes from now on, and returns `error`.
    pub(super) fn fail(&self, error: LaneError) -> LaneError {
        self.shared.latch(&error);
        self.wake_all_tasks();
        error
    }

    /// Fails the lane if `result` shows that a newer writer has taken over.
    pub(super) fn check_fence<T>(&self, result: Result<T, StoreError>) -> Result<T, LaneError> {
        result.map_err(|error| match error {
            StoreError::Fenced { .. } => self.fail(error.into()),
            StoreError::Full => LaneError::Full,
            error => error.into(),
        })
    }

    /// Returns the creation number for a new copy of the segment or stripe `number`, or `None` if no copy can be made.
    pub(super) fn new_creation(&self, number: SegmentId) -> Option<CreationNumber> {
        let creation = self.segments.new_creation(number);
        if creation == Err(StoreError::NoSegmentNumber) {
            // The next opening has a new epoch, and with it new numbers.
            self.fail(LaneError::Unavailable(format!("too many copies of segment {} have failed", number.0)));
        }
        creation.ok()
    }

    /// Converts the error of an operation like [`disk_error`]. Once the lane has failed, hosts get a
    /// path error instead of a fault, because its next owner can serve them.
    pub(super) fn host_error(&self, error: LaneError) -> DiskError {
        let has_stopped = self
            .shared
            .failed
            .borrow()
            .as_ref()
            .is_some_and(|failure| !matches!(failure, LaneError::Corrupt(_)));
        match disk_error(error) {
            DiskError::Medium(_) | DiskError::Latched(_) if has_stopped => DiskError::Gone,
            error => error,
        }
    }

    /// Waits for `event`. Returns false if the lane is closed or fails first.
    pub(super) async fn unless_stopped(&self, event: impl Future<Output = ()>) -> bool {
        let mut event = pin!(event);
        let mut stopped = pin!(self.wait_until(|| self.check().is_err()));
        poll_fn(|cx| {
            if stopped.as_mut().poll(cx).is_ready() {
                return Poll::Ready(false);
            }
            event.as_mut().poll(cx).map(|()| true)
        })
        .await
    }

    /// Returns a timer that expires `time` after this call.
    pub(super) fn sleep(&self, time: Duration) -> impl Future<Output = ()> {
        self.env.sleep_until(self.env.now().plus(time))
    }

    /// Waits for the time that the lane's size adds to a listing, and then for the `timer` of a single request.
    pub(super) async fn listing_deadline<T: Future<Output = ()>>(&self, timer: impl FnOnce() -> T) {
        let time = self.segments.listing_time();
        if !time.is_zero() {
            self.sleep(time).await;
        }
        timer().await;
    }

    /// Returns false until the lane knows all its segments and has compared them with its stores. Until then, nothing
    /// but the log may create or delete chunks.
    pub(super) fn is_loaded(&self) -> bool {
        self.is_loaded.get()
    }

    /// Sets [`Self::is_loaded`].
    pub(super) fn set_loaded(&self, is_loaded: bool) {
        self.is_loaded.set(is_loaded);
        self.notify_progress();
    }

    /// Waits until the lane [is loaded](Self::is_loaded). Fails if it stops before that.
    pub(super) async fn loaded(&self) -> Result<(), LaneError> {
        self.wait_until(|| self.is_loaded() || self.check().is_err()).await;
        if self.is_loaded() { Ok(()) } else { self.check() }
    }

    /// Returns false while a marker of an earlier owner may name a checkpoint that was never committed. Until a switch has
    /// superseded that marker, the lane neither seals nor deletes what earlier owners have left, and writes no checkpoint.
    pub(super) fn may_sweep(&self) -> bool {
        self.may_sweep.get()
    }

    /// Sets [`Self::may_sweep`].
    pub(super) fn set_may_sweep(&self, may_sweep: bool) {
        self.may_sweep.set(may_sweep);
    }

    /// Sleeps for `time`, or until the lane is closed or has failed.
    pub(super) async fn sleep_unless_stopped(&self, time: Duration) {
        self.unless_stopped(self.sleep(time)).await;
    }

    /// Wakes every task of the lane, so that it sees that the lane is closed or has failed.
    pub(super) fn wake_all_tasks(&self) {
        self.shared.work.notify();
        self.notify_progress();
        self.shared.log_advanced.notify();
        self.wait_lists.borrow().iter().for_each(|list| list.notify());
    }

    /// Returns the smallest aligned byte range that contains `start..end`.
    pub(super) fn aligned_range(&self, start: usize, end: usize) -> (usize, usize) {
        let align = self.align_bytes;
        (start / align * align, end.next_multiple_of(align))
    }

    /// Returns the kind and the length in bytes of `segment`, if it is sealed and has chunks.
    pub(super) fn sealed_at(&self, segment: SegmentId) -> Option<(SegmentKind, u32)> {
        let state = self.state();
        let found = state.table().get(segment).filter(|_| state.table().has_chunks(segment))?;
        Some((found.kind, found.sealed?))
    }

    /// Returns the size of each read and write of a shard, in bytes.
    pub(super) fn shard_piece_bytes(&self) -> usize {
        (self.config.batch_bytes / self.align_bytes).max(1) * self.align_bytes
    }

    /// Returns the bytes that a relocation target reserves for its relocation index.
    pub(super) fn index_bytes_max(&self) -> usize {
        relocation_index::bytes_max(self.segments.segment_bytes(), self.align_bytes)
            .min(self.config.batch_bytes)
    }

    /// Returns what `select` makes of the entries of the segment table, which it gets in ascending order and in
    /// slices. It must not change the state.
    pub(super) async fn select_segments<T>(
        &self,
        mut select: impl FnMut(&Table, SegmentId, &Segment) -> Option<T>,
    ) -> Vec<T> {
        let mut selected = Vec::new();
        let mut last = None;
        let count = self.segments.slice_items();
        loop {
            let mut visited = 0;
            {
                let state = self.state();
                let table = state.table();
                for (id, segment) in table.after(last).take(count) {
                    selected.extend(select(table, id, segment));
                    (last, visited) = (Some(id), visited + 1);
                }
            }
            if visited < count {
                return selected;
            }
            yield_now().await;
        }
    }

    /// Installs the log, once it has been created or recovered.
    pub(super) fn set_log(&self, log: Log<E, C, Rc<Shared>>) {
        assert!(self.log.set(log).is_ok(), "the log is set once");
    }

    /// Creates a wait list that is also notified when the lane is closed or fails.
    pub(super) fn new_wait_list(&self) -> Rc<WaitList> {
        let list = Rc::default();
        self.wait_lists.borrow_mut().push(Rc::clone(&list));
        list
    }

    /// Waits until `condition` holds. It is evaluated whenever the background task makes progress, and when
    /// the lane stops.
    pub(super) fn wait_until(&self, condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
        self.progressed.wait_until(condition)
    }

    /// Wakes the tasks in [`Self::wait_until`].
    pub(super) fn notify_progress(&self) {
        self.progressed.notify();
    }

    /// Records that the background task has been spawned.
    pub(super) fn task_started(&self) {
        assert_eq!(self.task.replace(TaskState::Running), TaskState::Inactive, "a lane is started once");
    }

    /// Records that the background task has exited.
    pub(super) fn task_exited(&self) {
        self.task.set(if self.is_closed() { TaskState::Closed } else { TaskState::Inactive });
        self.notify_progress();
    }

    /// Returns true until the background task has exited.
    pub(super) fn is_running(&self) -> bool {
        matches!(self.task.get(), TaskState::Running | TaskState::Closing)
    }

    /// Marks the lane as closed. Wakes no task.
    pub(super) fn close(&self) {
        self.task.set(if self.is_running() { TaskState::Closing } else { TaskState::Closed });
    }

    /// Returns true once the lane has been closed, even if the background task is still running.
    pub(super) fn is_closed(&self) -> bool {
        matches!(self.task.get(), TaskState::Closing | TaskState::Closed)
    }
}
