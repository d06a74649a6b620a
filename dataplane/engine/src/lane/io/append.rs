//! Admission of operations to the log, and what happens to them when it is out of space.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::Buf;

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::requests::Requests;
use crate::lane::reservation::SpaceReservation;
use crate::lane::space::budget::Budget;
use crate::lane::space::headroom::Headroom;
use crate::lane::space::watermarks::FreeSpace;
use crate::log::{LogError, Op};
use crate::rw_lock::{RwLock, SharedGuard};

/// Consecutive GC rounds without progress after which a write asks other lanes for space. The write fails if
/// they reclaim none either.
const STALLED_ROUNDS_MAX: u32 = 4;

/// The limit on GC rounds without progress for a lane that has a space reservation or many victims.
const STALLED_ROUNDS_MAX_EXTENDED: u32 = 16;

/// The factor by which the log may exceed its limit until the lane is loaded, and can write a checkpoint.
const LOADING_LOG_FACTOR: u64 = 8;

/// Appends operations to the log, subject to backpressure and to the write lock.
pub(crate) struct Appender<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    write_lock: Rc<RwLock>,
    requests: Rc<Requests<E, C>>,
    budget: Rc<Budget<E, C>>,
    space: Rc<FreeSpace<E, C>>,
    reservation: Rc<SpaceReservation<E, C>>,
    headroom: Rc<Headroom<E, C>>,

    /// The lane's count of changes when the last operation that has failed for lack of space began its GC rounds.
    exhausted_at_changes: Cell<Option<u64>>,
}

impl<E: Env, C: Chunks> Appender<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        write_lock: &Rc<RwLock>,
        requests: &Rc<Requests<E, C>>,
        budget: &Rc<Budget<E, C>>,
        space: &Rc<FreeSpace<E, C>>,
        reservation: &Rc<SpaceReservation<E, C>>,
        headroom: &Rc<Headroom<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            write_lock: Rc::clone(write_lock),
            requests: Rc::clone(requests),
            budget: Rc::clone(budget),
            space: Rc::clone(space),
            reservation: Rc::clone(reservation),
            headroom: Rc::clone(headroom),
            exhausted_at_changes: Cell::default(),
        }
    }

    /// Logs a control operation on volumes or snapshots. Returns once it is durable and applied.
    pub(crate) async fn log_control(&self, control: Control) -> Result<(), LaneError> {
        let is_deletion = matches!(
            control,
            Control::Delete { .. } | Control::DeleteSnapshot { .. } | Control::RetireSnapshot { .. }
        );
        let _deletion = is_deletion.then(|| self.base.segments.begin_deletion());
        let bytes: std::sync::Arc<[u8]> = control.encode().into();
        self.append(|| Op::Control(Buf::from_heap(bytes.clone()))).await
    }

    /// Logs a control operation for a caller that already holds the write lock.
    pub(crate) async fn log_control_locked(&self, control: Control) -> Result<(), LaneError> {
        let bytes: std::sync::Arc<[u8]> = control.encode().into();
        self.append_locked(|| Op::Control(Buf::from_heap(bytes.clone()))).await
    }

    async fn append(&self, op: impl Fn() -> Op) -> Result<(), LaneError> {
        let _admitted = self.admit_write().await?;
        self.append_locked(op).await
    }

    /// Waits until a write is admitted. No restore can run while the returned guard is held.
    pub(crate) async fn admit_write(&self) -> Result<SharedGuard<'_>, LaneError> {
        self.wait_for_backpressure().await?;
        let guard = self.write_lock.shared().await;
        // The lane may have been closed during the wait for the write lock.
        self.base.check()?;
        Ok(guard)
    }

    /// Appends the operation that `op` builds. If the log is out of space, reclaims space and retries.
    pub(super) async fn append_locked(&self, op: impl Fn() -> Op) -> Result<(), LaneError> {
        let mut stalled_rounds = 0;
        let mut reclaimed_bytes_max = i64::MIN;
        let mut has_waited = false;
        let mut full_at_changes = None;
        loop {
            match self.base.log().append(op()).await {
                Ok(()) => {
                    if has_waited {
                        self.space.end_remote_gc_wait();
                    }
                    return self.conclude(Ok(()));
                }
                Err(LogError::Full) if stalled_rounds < self.stalled_rounds_max() => {
                    full_at_changes.get_or_insert(self.base.shared.changes.get());
                    // While GC makes progress, delay the write instead of failing it. Only a new maximum is
                    // progress, because gains and losses may alternate forever.
                    let before = reclaimed_bytes_max.max(self.space.reclaimed_bytes());
                    let has_gained = Box::pin(self.space.try_reclaim_space()).await;
                    reclaimed_bytes_max = before.max(self.space.reclaimed_bytes());
                    stalled_rounds =
                        if has_gained && reclaimed_bytes_max > before { 0 } else { stalled_rounds + 1 };
                    self.base.check()?;
                }
                // This lane gains nothing more. Ask the others on its stores, then wait for those on other nodes.
                Err(LogError::Full) if Box::pin(self.base.segments.request_gc()).await => stalled_rounds = 0,
                Err(LogError::Full) if Box::pin(self.space.wait_for_remote_gc()).await => has_waited = true,
                Err(LogError::Full) => {
                    self.exhausted_at_changes.update(|known| known.max(full_at_changes));
                    return self.conclude(Err(LogError::Full));
                }
                failed => return self.conclude(failed),
            }
        }
    }

    /// Queues `op` during this call, and does not retry it. The caller must hold the write lock.
    pub(crate) fn append_once(&self, op: Op) -> impl Future<Output = Result<(), LaneError>> {
        let appended = self.base.log().append(op);
        async move { self.conclude(appended.await) }
    }

    /// Handles the final result of an append.
    fn conclude(&self, result: Result<(), LogError>) -> Result<(), LaneError> {
        match result {
            Ok(()) => {
                if self.base.shared.logged_bytes.get() >= self.budget.checkpoint_bytes()
                    || self.headroom.may_need_headroom()
                {
                    self.base.shared.work.notify();
                }
                self.base.check()
            }
            Err(LogError::Full) => self.base.check().and(Err(LaneError::Full)),
            // The log accepts nothing after these errors, so the lane stops with it.
            Err(error @ (LogError::Failed(_) | LogError::Fenced { .. } | LogError::Commit(_))) => {
                Err(self.base.fail(error.into()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the limit on GC rounds without progress. Reserved space is guaranteed to exist, but may take
    /// more rounds to reclaim. So may that of many victims, because the checkpoint of a round can outweigh its gain.
    fn stalled_rounds_max(&self) -> u32 {
        if self.reservation.is_active() {
            return STALLED_ROUNDS_MAX_EXTENDED;
        }
        // An earlier operation has run all its rounds in vain, and nothing has been logged since that could have made
        // garbage. Repeating those rounds for each operation would delay its error, and copy the same data again and
        // again. One round remains, because a repair or the end of an export can free data without a log record.
        if self.exhausted_at_changes.get() == Some(self.base.shared.changes.get()) {
            return 1;
        }
        if self.space.has_many_victims() { STALLED_ROUNDS_MAX_EXTENDED } else { STALLED_ROUNDS_MAX }
    }

    /// Applies backpressure: waits while the log to replay or the dirty map pages exceed their limits.
    async fn wait_for_backpressure(&self) -> Result<(), LaneError> {
        let is_admitted = || {
            let factor = if self.base.is_loaded() { 1 } else { LOADING_LOG_FACTOR };
            self.base.shared.logged_bytes.get() / factor < self.base.config.checkpoint_bytes_max
                // If the checkpoint finds no slot, neither will the log. The writer gets the out-of-space error.
                || self.requests.is_out_of_space()
                || self.base.check().is_err()
        };
        if !is_admitted() {
            self.base.shared.work.notify();
            self.requests.wait_for_replicas_until(is_admitted).await?;
        }
        self.headroom.wait_for_headroom().await?;
        self.base.check()
    }
}
