//! The log's handle and its driver: the task that sends records and applies them.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use ashlar_env::slots::Slots;
use ashlar_env::sync::{Call, CallId, CallTable, WaitList};
use ashlar_env::{Env, Instant};

use crate::chunks::{Chunk, Chunks, Reserve, StoreError};
use crate::ids::{Epoch, REPLICAS_MAX, SegmentId, SegmentKind, StoreSet};
use crate::segment::{ByLocality, Replica, Segments};

use super::assemble::{Assembler, RecordBuffers};
use super::config::LogConfig;
use super::coordinator::Coordinator;
use super::op::{LogError, Op, OpSize, Sink};
use super::postponed::PostponedTail;
use super::recover::Recovered;
use super::state::{Headers, Item, OpenSegment, Preallocated, Proof, Queued, State};
use crate::format::applied::Position;
use crate::format::lane_record::{LaneRecord, Root, Run, RunEnd};

/// The future of a log operation. Completes when the operation is durable on every replica and applied.
/// Dropping it does not cancel the operation.
pub type Append = Call<Result<(), LogError>>;

/// A lane's log, open for appends. Clones refer to the same log. When the last handle is dropped, the queued
/// operations complete and the log's tasks exit.
pub struct Log<E: Env, C: Chunks, S: Sink> {
    handle: Rc<Handle<E, C, S>>,
}

/// Shared by all handles. Dropping it closes the log.
struct Handle<E: Env, C: Chunks, S: Sink>(Rc<Shared<E, C, S>>);

/// The state shared by the handles, the driver and the background tasks.
pub(super) struct Shared<E: Env, C: Chunks, S: Sink> {
    pub env: E,
    pub segments: Segments<C>,
    pub coordinator: Rc<dyn Coordinator>,
    pub epoch: Epoch,
    pub config: ByLocality<LogConfig>,
    pub align: u32,
    /// End of the space for ordinary records in a segment, in bytes. The rest is reserved for the empty record of an
    /// idle log, and for the *next* record. See also [`Size::claim`](super::send::Size::claim).
    pub limit: u32,
    pub sink: S,
    pub state: RefCell<State<C::Chunk>>,
    pub waiters: Rc<CallTable<Result<(), LogError>>>,
    driver: Cell<Option<Waker>>,
    /// The expiry time of the timer that detects slow replicas.
    pub timer_deadline: Cell<Instant>,
}

/// An append to one replica.
pub(super) struct ReplicaAppend<K> {
    pub segment: SegmentId,
    pub sequence: u64,
    pub replica: Replica<K>,
    pub offset: u32,
    pub buffers: RecordBuffers,
}

/// A completed append to one replica.
pub(super) struct Completion {
    /// Identifies the record together with `sequence`, which is reused if the record is sent again.
    pub segment: SegmentId,
    pub sequence: u64,
    pub store_number: u8,
    pub started: Instant,
    pub result: Result<(), StoreError>,
}

/// The reason the driver leaves its main loop.
enum Stop {
    /// The replica set must change.
    Reconfigure,
    /// The log is idle and its last handle has been dropped.
    Closed,
}

impl<E: Env, C: Chunks, S: Sink> Clone for Log<E, C, S> {
    fn clone(&self) -> Self {
        Self { handle: Rc::clone(&self.handle) }
    }
}

impl<E: Env, C: Chunks, S: Sink> Drop for Handle<E, C, S> {
    fn drop(&mut self) {
        self.0.state.borrow_mut().closed = true;
        self.0.wake();
    }
}

impl<E: Env, C: Chunks, S: Sink> Log<E, C, S> {
    /// Creates the log of a new lane, with its first segment on all stores that have a device. Commits
    /// nothing: the coordinator learns of the log with the first [root](Self::commit_root).
    ///
    /// # Errors
    /// [`LogError::Full`], [`LogError::Fenced`] and [`LogError::Failed`].
    pub async fn create(
        env: E,
        segments: Segments<C>,
        coordinator: Rc<dyn Coordinator>,
        epoch: Epoch,
        config: LogConfig,
        sink: S,
    ) -> Result<Self, LogError> {
        let created = segments.create_some(Reserve::None, SegmentKind::Log, epoch, segments.all()).await;
        let (segment, replicas) = created.map_err(|failed| match failed.error {
            StoreError::Full => LogError::Full,
            _ => failed.into(),
        })?;
        let position = Position::origin(segment);
        let replicas = replicas.iter().map(|replica| replica.store_number).collect();
        let run = Run {
            epoch,
            first: segment,
            replicas,
            end: RunEnd::Open { floor: position.sequence, limit: None },
        };
        let record = LaneRecord { version: segments.next_version(), root: None, runs: vec![run] };
        sink.segment_opened(segment);
        let new = Recovered {
            position,
            previous_header: Vec::new(),
            record,
            abandoned: Vec::new(),
            postponed: PostponedTail::default(),
            has_tail: false,
            may_sweep: true,
        };
        Ok(Self::resume(env, segments, coordinator, epoch, config, sink, new))
    }

    /// Resumes a recovered log. `segments`, `coordinator` and `epoch` must be those used for recovery, and `sink` must
    /// have received its events.
    ///
    /// # Panics
    /// If the window is 0 or above 1024.
    #[must_use]
    pub fn resume(
        env: E,
        segments: Segments<C>,
        coordinator: Rc<dyn Coordinator>,
        epoch: Epoch,
        config: LogConfig,
        sink: S,
        recovered: Recovered,
    ) -> Self {
        let Recovered { position, previous_header, record, abandoned, postponed, has_tail, .. } = recovered;
        let segment = position.segment;
        let open = OpenSegment::new(segment, segments.replicas(segment), position.offset);
        assert!((1..=1024).contains(&config.window), "invalid window of {} records", config.window);
        let align = segments.align_bytes();
        let bytes = segments.segment_bytes().min(config.segment_bytes_max);
        let limit = bytes - bytes % align - 2 * align;
        let state = State {
            queue: Default::default(),
            in_flight: Default::default(),
            in_doubt: Vec::new(),
            is_switching: false,
            must_switch: record.last_run().epoch != epoch || !segments.follow_log(open.store_set()),
            record,
            abandoned,
            postponed,
            min_replicas: segments.min_replicas(),
            current: open,
            preallocated: Preallocated::Missing,
            wider: None,
            is_reconfiguring: false,
            preallocations: 0,
            full: false,
            exhausted: None,
            sequence: position.sequence,
            previous: position.previous,
            applied: position,
            applied_checksum: None,
            proof: if has_tail { Proof::Missing { since: env.now() } } else { Proof::Complete },
            failed: None,
            broken: StoreSet::EMPTY,
            last_error: None,
            timed_out_after: Default::default(),
            unsealed: 0,
            seal_waiters: WaitList::default(),
            from_reserve: Vec::new(),
            closed: false,
            latency: Default::default(),
            assembler: Assembler::new(
                &env,
                segments.cipher().clone(),
                align as usize,
                config.zero_copy_bytes_min,
            ),
            headers: Headers::new(config.window, position.sequence, previous_header),
            batches: Vec::new(),
        };
        let shared = Rc::new(Shared {
            env,
            config: segments.by_locality(config, config.with_remote_store()),
            segments,
            coordinator,
            epoch,
            align,
            limit,
            sink,
            state: RefCell::new(state),
            waiters: Rc::default(),
            driver: Cell::default(),
            timer_deadline: Cell::default(),
        });
        shared.preallocate();
        shared.env.spawn(drive(Rc::clone(&shared)));
        Self { handle: Rc::new(Handle(shared)) }
    }

    /// Queues `op` immediately, so call order is log order. The future completes when the operation's record
    /// and all earlier ones are durable on every replica and the sink has been notified. Dropping it does not
    /// cancel the operation.
    ///
    /// [`LogError::Invalid`] and [`LogError::Full`] affect only this operation, as does
    /// [`LogError::TooFewReplicas`]. After any other error the log rejects all appends. No recovery replays an operation
    /// that has failed, unless it was reported to [`Sink::in_doubt`].
    pub fn append(&self, op: Op) -> Append {
        let shared = &self.handle.0;
        let size = op.is_valid().then(|| OpSize::of(&op)).filter(|size| shared.fits(*size));
        shared.queue(Item::Op(op, size.unwrap_or_default()), size.is_none().then_some(LogError::Invalid))
    }

    /// Starts a new segment: nothing appended after this call goes into the current one. Completes when the
    /// current segment is sealed.
    ///
    /// # Errors
    /// As [`Self::append`].
    pub fn roll(&self) -> impl Future<Output = Result<(), LogError>> + use<E, C, S> {
        let rolled = self.handle.0.queue(Item::Roll, None);
        let sealed = self.sealed_position();
        async move {
            rolled.await?;
            sealed.await.map(|_| ())
        }
    }

    /// Makes the durable checkpoint at `root` the one from which the lane is recovered: appends a marker, and commits its
    /// lane record once every replica has it. Whatever only older checkpoints need may then be deleted, because a
    /// recovery from the disks finds that marker.
    ///
    /// # Errors
    /// As [`Self::append`]. [`LogError::Commit`] need not mean that the log has failed. After any error, a recovery may
    /// use either checkpoint.
    pub async fn commit_root(&self, root: Root) -> Result<(), LogError> {
        let shared = &self.handle.0;
        let planted = shared.config.planted;
        let skipped = planted.checkpoint_without_marker().then_some(LogError::Full);
        match shared.queue(Item::Marker(root), skipped).await {
            Err(LogError::Full) if planted.commit_before_marker() || planted.checkpoint_without_marker() => {
                shared.state.borrow_mut().record =
                    self.record().with_root(shared.segments.next_version(), root);
            }
            marked => marked?,
        }
        // A switch may overtake this commit. Its record then has this root too, and a higher version.
        shared.commit(self.record()).await
    }

    /// Returns true until the log has left the run of an earlier owner.
    pub(crate) fn is_switch_postponed(&self) -> bool {
        self.handle.0.state.borrow().record.last_run().epoch != self.handle.0.epoch
    }

    /// Returns true if the log must switch, and its last attempt has found no free slot.
    pub(crate) fn lacks_slot_for_switch(&self) -> bool {
        let state = self.handle.0.state.borrow();
        state.must_reconfigure() && state.full
    }

    /// Returns the newest lane record, whose root may not be committed yet.
    #[must_use]
    pub fn record(&self) -> LaneRecord {
        self.handle.0.state.borrow().record.clone()
    }

    /// Returns the position of the first unapplied record. A replay from there yields every operation that
    /// the sink has not seen.
    #[must_use]
    pub fn position(&self) -> Position {
        self.handle.0.state.borrow().applied
    }

    /// Waits until every segment before that of [`Self::position`] is sealed, and returns the position at
    /// that moment. Recovery can start there, so a checkpoint takes its barrier before the next await.
    ///
    /// # Errors
    /// The log's latched error.
    pub fn sealed_position(&self) -> impl Future<Output = Result<Position, LogError>> + use<E, C, S> {
        let shared = Rc::clone(&self.handle.0);
        poll_fn(move |cx| {
            let state = shared.state.borrow();
            match &state.failed {
                Some(failed) => Poll::Ready(Err(failed.clone())),
                None if state.unsealed == 0 => Poll::Ready(Ok(state.applied)),
                None => {
                    state.seal_waiters.register(cx.waker());
                    Poll::Pending
                }
            }
        })
    }

    /// Applies a changed layout, under whose minimum or failure domains the current run may no longer suffice, and which may
    /// let waiting operations continue.
    pub(crate) fn notice_minimum(&self) {
        let shared = &self.handle.0;
        let is_narrow = !shared.segments.suffices(self.store_set());
        let mut state = shared.state.borrow_mut();
        state.must_switch |= is_narrow && !state.must_reconfigure();
        drop(state);
        shared.wake();
    }

    /// Fails all pending and future operations. Returns true if the replicas of the current segment are
    /// final: the log had not failed, and was not about to switch.
    pub fn stop(&self) -> bool {
        let shared = &self.handle.0;
        let is_settled = {
            let state = shared.state.borrow();
            state.failed.is_none() && !state.must_reconfigure()
        };
        shared.fail(LogError::Stopped);
        is_settled
    }

    /// Returns the latched error if the log has failed.
    #[must_use]
    pub fn failure(&self) -> Option<LogError> {
        self.handle.0.state.borrow().failed.clone()
    }

    /// Returns true if a control operation is queued or in flight.
    pub(crate) fn has_pending_control(&self) -> bool {
        let state = self.handle.0.state.borrow();
        let mut pending = state.waiting().chain(state.in_flight.iter().flat_map(|record| &record.ops));
        pending.any(|queued| matches!(queued.item, Item::Op(Op::Control(_), _)))
    }

    /// Returns the number of operations that are queued or in flight.
    #[must_use]
    pub fn backlog(&self) -> usize {
        let state = self.handle.0.state.borrow();
        let in_flight: usize = state.in_flight.iter().map(|record| record.ops.len()).sum();
        state.queue.len() + state.in_doubt.len() + in_flight
    }

    pub(super) fn shared(&self) -> &Rc<Shared<E, C, S>> {
        &self.handle.0
    }

    /// Returns the sink.
    #[must_use]
    pub fn sink(&self) -> &S {
        &self.handle.0.sink
    }
}

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    fn queue(&self, item: Item, rejected: Option<LogError>) -> Append {
        let mut state = self.state.borrow_mut();
        let append = self.waiters.call();
        let waiter = append.id();
        match state.failed.clone().or(rejected) {
            Some(error) => self.complete(waiter, Err(error)),
            None => state.queue.push_back(Queued { item, waiter }),
        }
        drop(state);
        self.wake();
        append
    }

    /// Delivers the result of an operation to its caller.
    fn complete(&self, waiter: CallId, result: Result<(), LogError>) {
        let is_first = self.waiters.complete(waiter, result);
        assert!(is_first, "a log operation completes once");
    }

    /// Wakes the driver, if it waits.
    pub fn wake(&self) {
        if let Some(waker) = self.driver.take() {
            waker.wake();
        }
    }

    fn register(&self, cx: &Context<'_>) {
        let waker = self.driver.take().filter(|waker| waker.will_wake(cx.waker()));
        self.driver.set(Some(waker.unwrap_or_else(|| cx.waker().clone())));
    }

    /// Completes the operations in `ops` with `result`, in order.
    pub fn complete_all(&self, ops: &mut Vec<Queued>, result: &Result<(), LogError>) {
        for queued in ops.drain(..) {
            self.complete(queued.waiter, result.clone());
        }
    }

    /// Polls the driver: reaps completions, applies durable records and sends new ones until it makes no more
    /// progress.
    fn poll_driver<F: Future<Output = Completion>, T: Future<Output = ()> + Unpin>(
        self: &Rc<Self>,
        slots: &mut Slots<F>,
        attempt: &impl Fn(ReplicaAppend<C::Chunk>) -> F,
        timer: &mut Option<T>,
        idle_timer: &mut Option<(Instant, T)>,
        sleep: &impl Fn(Instant) -> T,
        cx: &mut Context<'_>,
    ) -> Poll<Stop> {
        self.register(cx);
        loop {
            let mut progressed = self.reap_completions(slots, cx);
            self.end_idleness();
            self.detect_slow_replicas(timer, sleep, cx);
            if self.state.borrow().must_reconfigure() {
                return Poll::Ready(Stop::Reconfigure);
            }
            progressed |= self.apply();
            progressed |= self.detect_idleness(idle_timer, sleep, cx);
            progressed |= self.send(slots, attempt, cx);
            if !progressed {
                break;
            }
        }
        let state = self.state.borrow();
        let idle = state.queue.is_empty() && (state.in_flight.is_empty() || state.is_proving());
        if state.closed && idle { Poll::Ready(Stop::Closed) } else { Poll::Pending }
    }

    /// Reaps completed appends. Returns true if there were any.
    pub fn reap_completions<F: Future<Output = Completion>>(
        self: &Rc<Self>,
        slots: &mut Slots<F>,
        cx: &mut Context<'_>,
    ) -> bool {
        let mut any = false;
        while let Poll::Ready(Some((_, done))) = slots.poll_next(cx) {
            self.on_completion(done);
            any = true;
        }
        any
    }
}

/// Returns the maximum number of appends in flight: two windows on all replicas, plus those of dropped
/// replicas.
fn slots_max(window: usize) -> usize {
    window * 4 * REPLICAS_MAX * REPLICAS_MAX
}

async fn drive<E: Env, C: Chunks, S: Sink>(shared: Rc<Shared<E, C, S>>) {
    let mut slots = Slots::new(slots_max(shared.config.window));
    let env = shared.env.clone();
    let epoch = shared.epoch;
    let attempt = move |attempt: ReplicaAppend<C::Chunk>| {
        let started = env.now();
        async move {
            let ReplicaAppend { segment, sequence, replica, offset, buffers } = attempt;
            let Replica { store_number, chunk } = replica;
            let append = chunk.append(epoch, offset, &buffers);
            Completion { segment, sequence, store_number, started, result: append.await }
        }
    };
    let clock = shared.env.clone();
    let mut timer = None;
    let mut idle_timer = None;
    let sleep = |until| clock.sleep_until(until);
    loop {
        match poll_fn(|cx| shared.poll_driver(&mut slots, &attempt, &mut timer, &mut idle_timer, &sleep, cx))
            .await
        {
            Stop::Closed => return,
            Stop::Reconfigure => {
                let mut switched = pin!(shared.reconfigure());
                poll_fn(|cx| {
                    // A completion may reveal a newer writer, and holds buffers until it is reaped.
                    shared.reap_completions(&mut slots, cx);
                    switched.as_mut().poll(cx)
                })
                .await;
            }
        }
    }
}
