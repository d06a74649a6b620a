//! A reactor's io_uring rings: one for files and block devices, and one with larger entries for NVMe commands
//! (`disk/passthrough`). Each is created for the first disk that needs it.
//!
//! A ring has one slot per operation in flight; further operations wait for a free slot. A slot owns its
//! operation and buffer until the kernel completes it, even if the future is dropped. A disk gets another slot only
//! while it has fewer than are free, so disks that hang always leave some to the others. Tasks queue operations, and
//! once per loop iteration a single system call submits them all and reaps completions.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::task::{Context, Poll, Waker};

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::DiskError;
use io_uring::{IoUring, cqueue, squeue};

use crate::stats::ReactorStats;
use crate::sys;

/// `IORING_ENTER_GETEVENTS`: also run this thread's deferred completion work.
const GET_EVENTS: u32 = 1;

/// The slots of a ring, as a multiple of those that one disk may have.
const SLOTS_PER_DEPTH: u32 = 4;

/// The number of operations that one disk has in a ring.
pub(crate) type InFlight = Rc<Cell<u32>>;

/// An operation that a ring can execute. It owns its buffer.
pub(crate) trait RingOp: Sized + 'static {
    /// The submission queue entry type.
    type Entry: squeue::EntryMarker;
    /// The completion queue entry type.
    type Completion: cqueue::EntryMarker;
    /// The error type.
    type Error;

    /// Builds the entry for the remaining work, with `slot` as its user data. Slabs with an index below
    /// `registered` are registered with the kernel. The entry must point only to memory that the operation
    /// owns.
    fn entry(&mut self, registered: u16, slot: u64) -> Self::Entry;

    /// Returns the slot and the result of a completion.
    fn parse_completion(completion: &Self::Completion) -> (u64, i32);

    /// Processes the kernel's result for the most recent entry.
    fn advance(&mut self, result: i32) -> Step<Self::Error>;

    fn into_buffer(self) -> OpBuffer;

    /// Returns true if the operation runs on kernel worker threads, which often compete for this reactor's
    /// core.
    fn is_threaded(&self) -> bool;

    /// Returns the counter of the operation's disk.
    fn in_flight(&self) -> &InFlight;
}

/// An operation's buffer and result.
type Outcome<W> = (OpBuffer, Result<(), <W as RingOp>::Error>);

/// The state of the future that waits for an operation.
enum Caller {
    /// Not polled yet.
    NotPolled,
    Waiting(Waker),
    Dropped,
}

/// The state of a slot.
enum Slot<W: RingOp> {
    Free,
    /// Queued or in the kernel.
    Running {
        op: W,
        caller: Caller,
    },
    Done(Outcome<W>),
}

struct Inner<W: RingOp> {
    uring: IoUring<W::Entry, W::Completion>,
    slots: Vec<Slot<W>>,
    free: Vec<u32>,
    /// The number of slots that one disk may have.
    depth: u32,
    /// Tasks waiting for a slot, each with the counter of its disk, keyed by arrival number (FIFO).
    waiting: BTreeMap<u64, (Waker, InFlight)>,
    next_waiting: u64,
    /// Operations queued but not yet submitted to the kernel.
    unsubmitted: u32,
    /// Operations in flight that use kernel worker threads.
    threaded: u32,
}

/// A ring of one reactor.
pub(crate) struct Ring<W: RingOp> {
    inner: RefCell<Inner<W>>,
    /// Operations queued or in the kernel.
    running: Cell<u32>,
    /// The number of slabs registered with the kernel; they have the lowest indices.
    registered: u16,
    event: OwnedFd,
    stats: Arc<ReactorStats>,
}

/// The address range of a slab.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlabRange {
    pub(crate) address: usize,
    pub(crate) bytes: usize,
}

impl<W: RingOp> Ring<W> {
    /// Creates a ring for `depth` concurrent operations per disk, and registers `slabs` if the kernel allows it.
    pub(crate) fn new(depth: u32, slabs: &[SlabRange], stats: Arc<ReactorStats>) -> io::Result<Self> {
        let depth = depth.clamp(1, 4096).next_power_of_two();
        let slots = depth * SLOTS_PER_DEPTH;
        let mut uring = build::<W>(slots)?;
        // Saves one descriptor lookup per system call. Older kernels do not support it.
        let _ = uring.submitter().register_ring_fd();
        let event = sys::eventfd()?;
        uring.submitter().register_eventfd(event.as_raw_fd())?;
        uring.completion().disable_eventfd();
        let registered = register(&uring, slabs);
        let inner = Inner {
            uring,
            slots: (0..slots).map(|_| Slot::Free).collect(),
            free: (0..slots).rev().collect(),
            depth,
            waiting: BTreeMap::new(),
            next_waiting: 0,
            unsubmitted: 0,
            threaded: 0,
        };
        Ok(Self { inner: inner.into(), running: Cell::new(0), registered, event, stats })
    }

    /// Sets how many kernel threads may work for this reactor: one per slot, or at most `workers_max`. The kernel starts
    /// one only if all others are blocked. Its default follows from the size of the thread's first ring, and is
    /// at most 4 per processor, so a hung disk would block them all. Kernels before 5.15 keep that default.
    pub(crate) fn set_worker_limit(&self, workers_max: Option<u32>) {
        let inner = self.inner.borrow();
        let workers = workers_max.unwrap_or(u32::MAX).min(inner.slots.len() as u32);
        // The zero leaves the limit for sockets and pipes unchanged.
        let _ = inner.uring.submitter().register_iowq_max_workers(&mut [workers, 0]);
    }

    /// Returns the eventfd that signals completions after [`Self::prepare_sleep`].
    pub(crate) fn event(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }

    /// Operations queued or in the kernel.
    pub(crate) fn running(&self) -> u32 {
        self.running.get()
    }

    /// Returns true if a kernel worker thread is running an operation for this reactor.
    pub(crate) fn has_worker_ops(&self) -> bool {
        self.running.get() > 0 && self.inner.borrow().threaded > 0
    }

    /// Submits queued operations and reaps completions. Returns true if there were any.
    #[inline]
    pub(crate) fn poll(&self) -> bool {
        self.running.get() > 0 && self.poll_active()
    }

    fn poll_active(&self) -> bool {
        let mut inner = self.inner.borrow_mut();
        let submitted = inner.enter();
        self.stats.disk_submitted.add(u64::from(submitted));
        let mut completed = 0;
        loop {
            // Reap one at a time, because an unfinished operation is requeued.
            let Some(entry) = inner.uring.completion().next() else { break };
            let (slot, result) = W::parse_completion(&entry);
            if inner.complete(slot as u32, result, self.registered) {
                completed += 1;
            }
        }
        self.running.set(self.running.get() - completed);
        submitted > 0 || completed > 0
    }

    /// Enables the completion eventfd. Returns false if work is already pending.
    pub(crate) fn prepare_sleep(&self) -> bool {
        if self.running.get() == 0 {
            return true;
        }
        let mut inner = self.inner.borrow_mut();
        let uring = &mut inner.uring;
        uring.completion().enable_eventfd();
        fence(Ordering::SeqCst);
        let pending = !uring.completion().is_empty() || uring.submission().taskrun();
        if pending || inner.unsubmitted > 0 {
            inner.uring.completion().disable_eventfd();
            return false;
        }
        true
    }

    /// Disables the completion eventfd.
    pub(crate) fn cancel_sleep(&self) {
        if self.running.get() > 0 {
            self.inner.borrow_mut().uring.completion().disable_eventfd();
        }
    }

    /// Queues `op` in a free slot. Returns it in `Err` if its disk must wait.
    fn start(&self, op: W) -> Result<u32, W> {
        let mut inner = self.inner.borrow_mut();
        if !inner.admits(op.in_flight()) {
            return Err(op);
        }
        let slot = inner.free.pop().expect("an admitted operation has a slot");
        op.in_flight().update(|count| count + 1);
        inner.threaded += u32::from(op.is_threaded());
        inner.slots[slot as usize] = Slot::Running { op, caller: Caller::NotPolled };
        inner.queue(slot, self.registered);
        self.running.set(self.running.get() + 1);
        Ok(slot)
    }

    /// Registers `waker` for the next free slot and returns its waiter number. Pass the earlier `number` if
    /// already waiting.
    fn wait_for_slot(&self, number: Option<u64>, waker: &Waker, disk: &InFlight) -> u64 {
        let mut inner = self.inner.borrow_mut();
        let number = number.unwrap_or_else(|| {
            self.stats.disk_waited.add(1);
            inner.next_waiting += 1;
            inner.next_waiting
        });
        inner.waiting.insert(number, (waker.clone(), Rc::clone(disk)));
        number
    }

    /// Removes a waiter. If it had already been woken, passes the wakeup to the next.
    fn stop_waiting(&self, number: u64) {
        let mut inner = self.inner.borrow_mut();
        if inner.waiting.remove(&number).is_none() {
            inner.wake_next();
        }
    }

    /// Takes the outcome of a slot's operation, or registers `waker` if it is still in flight.
    fn poll_done(&self, slot: u32, waker: &Waker) -> Poll<Outcome<W>> {
        let mut inner = self.inner.borrow_mut();
        let state = &mut inner.slots[slot as usize];
        if let Slot::Running { caller, .. } = state {
            match caller {
                Caller::Waiting(old) => old.clone_from(waker),
                Caller::NotPolled | Caller::Dropped => *caller = Caller::Waiting(waker.clone()),
            }
            return Poll::Pending;
        }
        let Slot::Done((buffer, result)) = std::mem::replace(state, Slot::Free) else {
            panic!("an outcome is taken once");
        };
        if result.is_err() {
            self.stats.disk_failed.add(1);
        }
        inner.release(slot);
        Poll::Ready((buffer, result))
    }

    /// Abandons an operation whose future was dropped.
    fn abandon(&self, slot: u32) {
        let mut inner = self.inner.borrow_mut();
        let dropped = match &mut inner.slots[slot as usize] {
            Slot::Running { caller, .. } => {
                let caller = std::mem::replace(caller, Caller::Dropped);
                drop(inner);
                drop(caller);
                return;
            }
            state => std::mem::replace(state, Slot::Free),
        };
        inner.release(slot);
        drop(inner);
        // The buffer goes back to its pool, which may wake a task.
        drop(dropped);
    }
}

impl<W: RingOp> Drop for Ring<W> {
    fn drop(&mut self) {
        if self.running.get() > 0 {
            // The kernel may still write to these buffers, so leak them.
            std::mem::forget(std::mem::take(&mut self.inner.get_mut().slots));
        }
    }
}

impl<W: RingOp> Inner<W> {
    /// Submits the queued entries. Returns the number that the kernel accepted.
    fn enter(&mut self) -> u32 {
        if self.unsubmitted == 0 && !self.uring.submission().taskrun() {
            return 0;
        }
        // SAFETY: no argument is passed; every queued entry points to a buffer that its slot owns until the
        // entry's completion is collected.
        let result =
            unsafe { self.uring.submitter().enter::<libc::sigset_t>(self.unsubmitted, 0, GET_EVENTS, None) };
        match result {
            Ok(taken) => {
                let taken = taken as u32;
                self.unsubmitted -= taken;
                taken
            }
            // The kernel is short of memory or was interrupted: retry in the next iteration.
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::EINTR | libc::EAGAIN | libc::EBUSY | libc::ENOMEM)
                ) =>
            {
                0
            }
            Err(error) => panic!("io_uring_enter failed on a reactor: {error}"),
        }
    }

    /// Queues the operation of `slot`.
    fn queue(&mut self, slot: u32, registered: u16) {
        let Slot::Running { op, .. } = &mut self.slots[slot as usize] else {
            panic!("only a running operation is queued");
        };
        let entry = op.entry(registered, u64::from(slot));
        // SAFETY: what the entry points to is owned by the slot until its completion is collected.
        let pushed = unsafe { self.uring.submission().push(&entry) };
        pushed.expect("the submission queue has an entry for every slot");
        self.unsubmitted += 1;
    }

    /// Processes a completion. Returns true if the operation has finished.
    fn complete(&mut self, slot: u32, result: i32, registered: u16) -> bool {
        let state = &mut self.slots[slot as usize];
        let Slot::Running { op, .. } = state else { panic!("a completion belongs to a running operation") };
        let result = match op.advance(result) {
            Step::Resubmit => {
                self.queue(slot, registered);
                return false;
            }
            Step::Done(result) => result,
        };
        let Slot::Running { op, caller } = std::mem::replace(state, Slot::Free) else {
            panic!("a completion belongs to a running operation");
        };
        self.threaded -= u32::from(op.is_threaded());
        op.in_flight().update(|count| count - 1);
        let buffer = op.into_buffer();
        if let Caller::Dropped = caller {
            drop(buffer);
            self.release(slot);
            return true;
        }
        *state = Slot::Done((buffer, result));
        if let Caller::Waiting(waker) = caller {
            waker.wake();
        }
        true
    }

    /// Frees a slot and wakes the next waiter.
    fn release(&mut self, slot: u32) {
        self.free.push(slot);
        self.wake_next();
    }

    fn admits(&self, disk: &InFlight) -> bool {
        disk.get() < self.depth.min(self.free.len() as u32)
    }

    /// Wakes the first waiter whose disk may have another slot.
    fn wake_next(&mut self) {
        let next = self.waiting.iter().find(|(_, (_, disk))| self.admits(disk)).map(|(number, _)| *number);
        if let Some((waker, _)) = next.and_then(|number| self.waiting.remove(&number)) {
            waker.wake();
        }
    }
}

/// Creates a ring, with deferred task work if the kernel supports it: completions are then processed when the
/// reactor asks, without interrupting it.
fn build<W: RingOp>(depth: u32) -> io::Result<IoUring<W::Entry, W::Completion>> {
    let deferred =
        IoUring::builder().setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag().build(depth);
    deferred.or_else(|_| IoUring::builder().build(depth))
}

/// The largest buffer that the kernel can register, in bytes.
const REGISTERED_MAX_BYTES: usize = 1 << 30;

/// Registers all slabs or none; returns how many.
fn register<S: squeue::EntryMarker, C: cqueue::EntryMarker>(
    uring: &IoUring<S, C>,
    slabs: &[SlabRange],
) -> u16 {
    if slabs.is_empty() || slabs.iter().any(|slab| slab.bytes > REGISTERED_MAX_BYTES) {
        return 0;
    }
    let ranges: Vec<libc::iovec> = slabs
        .iter()
        .map(|slab| libc::iovec {
            iov_base: std::ptr::with_exposed_provenance_mut(slab.address),
            iov_len: slab.bytes,
        })
        .collect();
    // SAFETY: slabs are mapped for as long as the process lives. The kernel touches a part only by an
    // operation that owns the buffer there.
    match unsafe { uring.submitter().register_buffers(&ranges) } {
        Ok(()) => slabs.len() as u16,
        Err(error) => {
            tracing::info!(%error, "cannot register the I/O buffers with io_uring; continuing without");
            0
        }
    }
}

/// The future of a ring operation; resolves to its buffer and result. Small, because it is moved with every
/// enclosing future: the operation itself is stored in its slot from the start.
pub(crate) struct RingFuture<W: RingOp> {
    ring: Rc<Ring<W>>,
    state: FutureState<W>,
}

enum FutureState<W> {
    Running(u32),
    /// Waiting for a free slot.
    Unstarted {
        op: Option<Box<W>>,
        /// The waiter number.
        waiter: Option<u64>,
    },
    Finished,
}

impl<W: RingOp> RingFuture<W> {
    /// Starts `op` immediately if a slot is free.
    pub(crate) fn new(ring: Rc<Ring<W>>, op: W) -> Self {
        let state = match ring.start(op) {
            Ok(slot) => FutureState::Running(slot),
            Err(op) => FutureState::Unstarted { op: Some(Box::new(op)), waiter: None },
        };
        Self { ring, state }
    }
}

/// No field is structurally pinned.
impl<W: RingOp> Unpin for RingFuture<W> {}

impl<W: RingOp> Future for RingFuture<W> {
    type Output = Outcome<W>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let ring = &*this.ring;
        if let FutureState::Unstarted { op, waiter } = &mut this.state {
            let waiting = op.take().expect("an unstarted future holds its operation");
            if !ring.inner.borrow().admits(waiting.in_flight()) {
                if let Some(number) = *waiter {
                    ring.stop_waiting(number);
                }
                *waiter = Some(ring.wait_for_slot(*waiter, cx.waker(), waiting.in_flight()));
                *op = Some(waiting);
                return Poll::Pending;
            }
            let number = waiter.take();
            this.state = FutureState::Running(ring.start(*waiting).ok().expect("the disk is admitted"));
            if let Some(number) = number {
                ring.stop_waiting(number);
            }
        }
        let FutureState::Running(slot) = this.state else { panic!("an operation's outcome is taken once") };
        let outcome = std::task::ready!(ring.poll_done(slot, cx.waker()));
        this.state = FutureState::Finished;
        Poll::Ready(outcome)
    }
}

impl<W: RingOp> Drop for RingFuture<W> {
    fn drop(&mut self) {
        let ring = &*self.ring;
        match self.state {
            FutureState::Running(slot) => ring.abandon(slot),
            FutureState::Unstarted { waiter: Some(number), .. } => ring.stop_waiting(number),
            FutureState::Unstarted { .. } | FutureState::Finished => {}
        }
    }
}

/// The buffer an operation owns.
#[derive(Debug)]
pub(crate) enum OpBuffer {
    None,
    Read(BufMut),
    Write(Buf),
}

impl OpBuffer {
    /// Leaks the buffer's memory because the device may still access it at any time.
    pub(crate) fn write_off(&self) {
        match self {
            Self::None => {}
            Self::Read(buf) => buf.leak(),
            Self::Write(buf) => buf.leak(),
        }
    }
}

/// The next step after a completion.
pub(crate) enum Step<E = DiskError> {
    /// Resubmit the remainder.
    Resubmit,
    Done(Result<(), E>),
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write;

    use ashlar_env::BufPool;
    use ashlar_env::buf::PoolPlan;

    use super::*;
    use crate::disk::kernel::{Shared, Target};
    use crate::disk::op::{Kind, Op};

    fn target(file: File) -> Rc<Target> {
        Target::new(Arc::new(Shared::for_test(file)))
    }

    /// A read of 4 KiB of `disk`.
    fn read(disk: &Rc<Target>) -> Op {
        let buf = BufPool::on_heap(PoolPlan { limits: [1, 0, 0, 0, 0] }).try_alloc(4096).unwrap();
        Op::new(Rc::clone(disk), Kind::Read, 0, OpBuffer::Read(buf))
    }

    fn poll_until(ring: &Ring<Op>, condition: impl Fn() -> bool) {
        while !condition() {
            ring.poll();
            std::thread::yield_now();
        }
    }

    fn is_done(ring: &Ring<Op>, slot: u32) -> bool {
        matches!(ring.poll_done(slot, Waker::noop()), Poll::Ready((_, Ok(()))))
    }

    #[test]
    fn unresponsive_disks_do_not_use_up_the_slots() {
        let ring = Ring::new(4, &[], Arc::default()).unwrap();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[7; 4096]).unwrap();
        let (healthy, (unresponsive, mut pipe)) = (target(file), io::pipe().unwrap());
        let mut stuck = Vec::new();
        for share in [4, 4, 4, 2, 1] {
            let disk = target(File::from(OwnedFd::from(unresponsive.try_clone().unwrap())));
            let slots: Vec<_> = std::iter::from_fn(|| ring.start(read(&disk)).ok()).collect();
            assert_eq!(slots.len(), share);
            stuck.extend(slots);
            let slot = ring.start(read(&healthy)).ok().unwrap();
            poll_until(&ring, || is_done(&ring, slot));
        }
        pipe.write_all(&vec![0; 4096 * stuck.len()]).unwrap();
        stuck.into_iter().for_each(|slot| ring.abandon(slot));
        poll_until(&ring, || ring.running() == 0);
        assert_eq!(ring.inner.borrow().free.len(), 16);
    }

    #[test]
    fn waiters_are_woken_once_in_fifo_order() {
        struct Woken(std::sync::atomic::AtomicU32);
        impl std::task::Wake for Woken {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        let ring: Ring<Op> = Ring::new(1, &[], Arc::default()).unwrap();
        let tasks = [(); 3].map(|()| Arc::new(Woken(0.into())));
        let wakers = tasks.clone().map(Waker::from);
        let woken = || tasks.each_ref().map(|task| task.0.load(Ordering::Relaxed));
        // The waiter of a disk that has all its slots is skipped.
        let (hung, disk) = (ring.wait_for_slot(None, Waker::noop(), &Rc::new(1.into())), InFlight::default());
        let numbers = wakers.each_ref().map(|waker| ring.wait_for_slot(None, waker, &disk));
        // Repeated registration, as with many futures in one task.
        (0..5).for_each(|_| _ = ring.wait_for_slot(Some(numbers[0]), &wakers[0], &disk));
        ring.inner.borrow_mut().wake_next();
        assert_eq!(woken(), [1, 0, 0]);
        // The woken waiter leaves without taking the slot; then a waiter that was never woken leaves.
        ring.stop_waiting(numbers[0]);
        assert_eq!(woken(), [1, 1, 0]);
        ring.stop_waiting(numbers[2]);
        assert_eq!(woken(), [1, 1, 0]);
        assert!(ring.inner.borrow().waiting.keys().eq([&hung]));
    }
}
