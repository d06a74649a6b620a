//! Ends the operations of a device that hangs, as if it had been hot-removed.
//!
//! Time is counted in the *ticks* of a caller, so a pause of the node does not count and an operation needs no timer.
//! Each tick wakes the pending operations, and those that are still pending report their age. An operation that
//! is not polled, and that may have completed long ago, therefore says nothing about its device.

use std::cell::{Cell, OnceCell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_api::DeviceIoView;
use ashlar_control::service::LocalBoxFuture;
use ashlar_env::disk::{DiskError, DiskExtent, DiskProbe, Durability, VectoredWrite};
use ashlar_env::sync::{PooledDetacher, PooledOperation};
use ashlar_env::units::ByteRange;
use ashlar_env::{Buf, BufMut, Disk, DiskInfo, Env, Instant, Spawn};

use super::either::Either;
use crate::counters::StorageCounters;

/// How much longer a device may hang if it has data that no other node can serve. Giving up on it can turn a pause
/// into errors.
pub(crate) const LOCAL_DATA_FACTOR: u32 = 3;

/// The length of a tick of [`WatchedDisk::with_timeout`].
const TICK: Duration = Duration::from_millis(500);

/// How much longer one operation may take while others of its class complete.
const STRAGGLER_FACTOR: u64 = 3;

/// Operations that hang together. A frozen file system, for example, still completes reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Read,
    Change,
    Probe,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    InUse,
    /// All operations fail.
    Abandoned,
    /// The abandoned operations have ended, and reads are possible again.
    Readable,
}

#[derive(Default)]
struct Progress {
    /// The tick of the last completion.
    completed_at: Cell<u64>,
    /// The tick at which the oldest operation began, among those that were found pending since the last tick.
    pending_since: Cell<Option<u64>>,
}

/// A [`Spawn`] whose type does not depend on the environment.
struct Spawner(Box<dyn Fn(LocalBoxFuture<'static, ()>)>);

impl Spawn for Spawner {
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        (self.0)(Box::pin(task));
    }
}

/// Measures the I/O of a device. The kernel's statistics would miss NVMe passthrough and the userspace driver.
struct Meter {
    /// Reads the reactor's cached clock.
    now: Box<dyn Fn() -> Instant>,
    io: RefCell<DeviceIoView>,
    reactor_counters: Arc<StorageCounters>,
}

impl Meter {
    fn complete(&self, class: Class, started: Instant, error: Option<&DiskError>) {
        let duration_ns = (self.now)().0.saturating_sub(started.0);
        let io = &mut *self.io.borrow_mut();
        match class {
            Class::Read => io.reads = io.reads.plus(duration_ns),
            Class::Change => io.writes = io.writes.plus(duration_ns),
            Class::Probe => {}
        }
        io.errors += u64::from(matches!(error, Some(DiskError::Medium(_))));
    }
}

/// The progress of one attachment of a device.
pub(crate) struct HangWatch {
    spawner: Spawner,
    phase: Cell<Phase>,
    ticks: Cell<u64>,
    /// Indexed by [`Class`].
    progress: [Progress; 3],
    stalled_ticks: Cell<u64>,
    /// The operations that have not ended, including abandoned ones.
    unfinished: Cell<usize>,
    /// The wakers of the pending operations, and the unused indexes of that slab.
    wakers: RefCell<Vec<Option<Waker>>>,
    free: RefCell<Vec<usize>>,
    /// An abandoned operation moves to a task, so its future must be on the heap.
    reads: PooledDetacher,
    writes: PooledDetacher,
    /// Set for a device of the pool.
    meter: OnceCell<Meter>,
}

impl HangWatch {
    pub fn new(spawn: impl Spawn + 'static) -> Rc<Self> {
        let (phase, ticks, progress, stalled_ticks, unfinished, wakers, free, reads, writes) =
            Default::default();
        let spawner = Spawner(Box::new(move |task| spawn.spawn(task)));
        Rc::new(Self {
            spawner,
            phase,
            ticks,
            progress,
            stalled_ticks,
            unfinished,
            wakers,
            free,
            reads,
            writes,
            meter: OnceCell::new(),
        })
    }

    /// Starts to measure the device's I/O. Its writes also count in `counters`.
    pub fn measure(&self, env: impl Env, counters: &Arc<StorageCounters>) {
        let now = Box::new(move || env.now());
        self.meter.get_or_init(|| Meter {
            now,
            io: RefCell::default(),
            reactor_counters: Arc::clone(counters),
        });
    }

    /// Returns the I/O since [`Self::measure`].
    pub fn measured_io(&self) -> Option<DeviceIoView> {
        self.meter.get().map(|meter| *meter.io.borrow())
    }

    /// Advances the time, and updates [`Self::stalled_ticks`].
    pub fn tick(&self) {
        let now = self.ticks.replace(self.ticks.get() + 1);
        let stall = |class: &Progress| {
            let since = class.pending_since.take()?;
            Some((now - since.max(class.completed_at.get())).max((now - since) / STRAGGLER_FACTOR))
        };
        self.stalled_ticks.set(self.progress.iter().filter_map(stall).max().unwrap_or(0));
        self.wake_all();
    }

    /// Returns for how many ticks a class of operations has been pending without a completion.
    pub fn stalled_ticks(&self) -> u64 {
        self.stalled_ticks.get()
    }

    /// Fails the pending operations and all later ones with [`DiskError::Gone`]. The pending ones continue in the
    /// background, with their buffers.
    pub fn abandon(&self) {
        self.phase.set(Phase::Abandoned);
        self.progress.iter().for_each(|class| class.pending_since.set(None));
        self.wake_all();
    }

    /// Returns true while an abandoned operation may still take effect. The disk must not be opened again until then.
    pub fn is_hung(&self) -> bool {
        self.phase.get() == Phase::Abandoned && self.unfinished.get() > 0
    }

    /// Permits reads again, if the abandoned operations have ended.
    pub fn resume_reads(&self) {
        if self.phase.get() == Phase::Abandoned && !self.is_hung() {
            self.phase.set(Phase::Readable);
        }
    }

    fn admits(&self, class: Class) -> bool {
        match self.phase.get() {
            Phase::InUse => true,
            Phase::Abandoned => false,
            Phase::Readable => class != Class::Change,
        }
    }

    fn wake_all(&self) {
        self.wakers.borrow().iter().flatten().for_each(Waker::wake_by_ref);
    }
}

/// An operation of a [`WatchedDisk`].
struct Watched<F> {
    watch: Rc<HangWatch>,
    class: Class,
    started: Instant,
    /// `None` if the operation was refused or has ended.
    operation: Option<F>,
    /// The tick at which it was first found pending, and the index of its waker.
    pending: Option<(u64, usize)>,
}

impl<F> Watched<F> {
    fn start(watch: &Rc<HangWatch>, class: Class, start: impl FnOnce() -> F) -> Self {
        let operation = watch.admits(class).then(start);
        watch.unfinished.update(|count| count + usize::from(operation.is_some()));
        let started = watch.meter.get().map_or(Instant(0), |meter| (meter.now)());
        Self { watch: Rc::clone(watch), class, started, operation, pending: None }
    }

    fn report_pending(&mut self, waker: &Waker) {
        let watch = &*self.watch;
        let mut wakers = watch.wakers.borrow_mut();
        let (since, index) = *self.pending.get_or_insert_with(|| {
            let index = watch.free.borrow_mut().pop().unwrap_or_else(|| {
                wakers.push(None);
                wakers.len() - 1
            });
            (watch.ticks.get(), index)
        });
        wakers[index].get_or_insert_with(|| waker.clone()).clone_from(waker);
        let oldest = &watch.progress[self.class as usize].pending_since;
        oldest.set(Some(oldest.get().map_or(since, |other| other.min(since))));
    }
}

impl<T, F: Future<Output = Result<T, DiskError>> + Unpin + 'static> Future for Watched<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        let Some(mut operation) = this.operation.take() else { return Poll::Ready(Err(DiskError::Gone)) };
        if let Poll::Ready(result) = Pin::new(&mut operation).poll(cx) {
            this.watch.unfinished.update(|count| count - 1);
            this.watch.progress[this.class as usize].completed_at.set(this.watch.ticks.get());
            if let Some(meter) = this.watch.meter.get() {
                meter.complete(this.class, this.started, result.as_ref().err());
            }
            return Poll::Ready(result);
        }
        if this.watch.admits(this.class) {
            this.operation = Some(operation);
            this.report_pending(cx.waker());
            return Poll::Pending;
        }
        let watch = Rc::clone(&this.watch);
        this.watch.spawner.spawn(async move {
            drop(operation.await);
            watch.unfinished.update(|count| count - 1);
        });
        Poll::Ready(Err(DiskError::Gone))
    }
}

impl<F> Drop for Watched<F> {
    fn drop(&mut self) {
        // A store drops no change before it has ended.
        self.watch.unfinished.update(|count| count - usize::from(self.operation.is_some()));
        if let Some((_, index)) = self.pending {
            let waker = self.watch.wakers.borrow_mut()[index].take();
            self.watch.free.borrow_mut().push(index);
            drop(waker);
        }
    }
}

/// A disk whose operations a [`HangWatch`] can end. Clones refer to the same disk.
#[derive(Clone)]
pub(crate) struct WatchedDisk<D> {
    disk: D,
    watch: Option<Rc<HangWatch>>,
}

impl<D> WatchedDisk<D> {
    pub(crate) fn new(disk: D, watch: &Rc<HangWatch>) -> Self {
        Self { disk, watch: Some(Rc::clone(watch)) }
    }

    /// Wraps a disk whose operations fail once it has made no progress for `timeout`, and until the abandoned ones
    /// have ended. A late write therefore precedes every operation that succeeds. `on_hang` runs when they start to fail.
    pub(crate) fn with_timeout(
        env: &impl Env,
        disk: D,
        timeout: Duration,
        on_hang: impl Fn() + 'static,
    ) -> Self {
        let watch = HangWatch::new(env.clone());
        let clock = env.clone();
        let weak = Rc::downgrade(&watch);
        env.spawn(async move {
            loop {
                clock.sleep_until(clock.now().plus(TICK)).await;
                let Some(watch) = weak.upgrade() else { return };
                watch.tick();
                if TICK * watch.stalled_ticks() as u32 >= timeout {
                    on_hang();
                    watch.abandon();
                } else if !watch.is_hung() {
                    watch.phase.set(Phase::InUse);
                }
            }
        });
        Self { disk, watch: Some(watch) }
    }

    /// Wraps a handle whose users have their own timeouts.
    pub(crate) fn unwatched(disk: D) -> Self {
        Self { disk, watch: None }
    }

    fn count_write(&self, length_bytes: usize) {
        if let Some(meter) = self.watch.as_ref().and_then(|watch| watch.meter.get()) {
            meter.reactor_counters.device_writes.fetch_add(1, Ordering::Relaxed);
            meter.io.borrow_mut().written_bytes += length_bytes as u64;
        }
    }
}

/// Runs `$operation`, which `$on_heap` moves to the heap if the disk is watched.
macro_rules! watched {
    ($this:expr, $class:expr, $operation:expr, $on_heap:expr) => {
        match &$this.watch {
            None => Either::Left { future: $operation },
            Some(watch) => {
                Either::Right { future: Watched::start(watch, $class, || $on_heap(watch, || $operation)) }
            }
        }
    };
}

fn pooled_read<F: Future + 'static>(watch: &HangWatch, read: impl FnOnce() -> F) -> PooledOperation<F> {
    watch.reads.start(&watch.spawner, read, false)
}

fn pooled_write<F: Future + 'static>(watch: &HangWatch, write: impl FnOnce() -> F) -> PooledOperation<F> {
    watch.writes.start(&watch.spawner, write, false)
}

fn already_boxed<F>(_: &HangWatch, write: impl FnOnce() -> F) -> F {
    write()
}

fn boxed<F>(_: &HangWatch, rare: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::pin(rare())
}

impl<D: Disk> Disk for WatchedDisk<D> {
    fn info(&self) -> DiskInfo {
        self.disk.info()
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        watched!(self, Class::Read, self.disk.read(start, buf), pooled_read)
    }

    fn is_memory(&self) -> bool {
        self.disk.is_memory()
    }

    fn read_now(&self, start: u64, out: &mut [u8]) -> bool {
        self.disk.read_now(start, out)
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.count_write(data.len());
        watched!(self, Class::Change, self.disk.write(start, data, durability), pooled_write)
    }

    fn can_gather(&self, pieces: &[Buf]) -> bool {
        self.disk.can_gather(pieces)
    }

    fn write_vectored(&self, start: u64, pieces: Vec<Buf>, durability: Durability) -> VectoredWrite {
        self.count_write(pieces.iter().map(|piece| piece.len()).sum());
        Box::pin(watched!(
            self,
            Class::Change,
            self.disk.write_vectored(start, pieces, durability),
            already_boxed
        ))
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        watched!(self, Class::Change, self.disk.flush(), boxed)
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        watched!(self, Class::Change, self.disk.discard(range), boxed)
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        watched!(self, Class::Change, self.disk.write_zeroes(range, free, durability), boxed)
    }

    fn preallocate(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        watched!(self, Class::Change, self.disk.preallocate(range), boxed)
    }

    fn allocation(
        &self,
        range: ByteRange,
    ) -> impl Future<Output = Result<Box<[DiskExtent]>, DiskError>> + 'static {
        watched!(self, Class::Read, self.disk.allocation(range), boxed)
    }

    fn probe(&self) -> impl Future<Output = Result<DiskProbe, DiskError>> + 'static {
        watched!(self, Class::Probe, self.disk.probe(), boxed)
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        watched!(self, Class::Change, self.disk.resize(size_bytes), boxed)
    }
}

#[cfg(test)]
mod tests {
    use futures_channel::oneshot;

    use super::*;

    /// Collects the spawned tasks.
    #[derive(Clone, Default)]
    struct Tasks(Rc<RefCell<Vec<LocalBoxFuture<'static, ()>>>>);

    impl Spawn for Tasks {
        fn spawn(&self, task: impl Future<Output = ()> + 'static) {
            self.0.borrow_mut().push(Box::pin(task));
        }
    }

    type Operation = Watched<LocalBoxFuture<'static, Result<(), DiskError>>>;

    /// Starts an operation that completes when the sender is dropped.
    fn start(watch: &Rc<HangWatch>, class: Class) -> (oneshot::Sender<()>, Operation) {
        let (complete, completed) = oneshot::channel();
        let operation: LocalBoxFuture<'static, _> = Box::pin(async move {
            let _ = completed.await;
            Ok(())
        });
        (complete, Watched::start(watch, class, || operation))
    }

    fn poll<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
        Pin::new(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    /// Returns the stall after 13 ticks with a pending write, in each of which an operation of `other` completes.
    fn stall(other: Class, is_polled: bool) -> u64 {
        let watch = HangWatch::new(Tasks::default());
        let (_pending, mut write) = start(&watch, Class::Change);
        assert!(poll(&mut write).is_pending());
        for _ in 0..13 {
            assert!(!is_polled || poll(&mut write).is_pending());
            let (complete, mut operation) = start(&watch, other);
            drop(complete);
            assert!(poll(&mut operation).is_ready());
            watch.tick();
        }
        watch.stalled_ticks()
    }

    #[test]
    fn only_completions_of_the_same_class_are_progress() {
        assert_eq!(stall(Class::Read, true), 12);
        assert_eq!(stall(Class::Change, true), 12 / STRAGGLER_FACTOR);
    }

    #[test]
    fn an_operation_that_is_not_polled_is_no_stall() {
        assert_eq!(stall(Class::Read, false), 0);
    }

    #[test]
    fn a_device_is_hung_until_its_abandoned_operations_have_ended() {
        let tasks = Tasks::default();
        let watch = HangWatch::new(tasks.clone());
        let (complete, mut write) = start(&watch, Class::Change);
        assert!(poll(&mut write).is_pending());
        watch.abandon();
        assert_eq!(poll(&mut write), Poll::Ready(Err(DiskError::Gone)));
        drop(write);
        watch.resume_reads();
        assert!(watch.is_hung() && !watch.admits(Class::Read));

        drop(complete);
        assert!(poll(&mut tasks.0.borrow_mut()[0]).is_ready());
        watch.resume_reads();
        assert!(!watch.is_hung() && watch.admits(Class::Read) && !watch.admits(Class::Change));
    }
}
