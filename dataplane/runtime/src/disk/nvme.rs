//! Disks backed by namespaces of NVMe controllers that this process drives through VFIO (`crate::vfio`).
//!
//! An operation's slot owns its buffer until all commands it was split into have completed, even if its
//! future is dropped. Commands wait in one FIFO backlog while the controller accepts none. Once per reactor
//! loop iteration, the doorbell is rung and completions are reaped.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::os::fd::BorrowedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};
use std::thread::JoinHandle;

use ashlar_env::Instant;
use ashlar_env::buf::{Buf, BufMut, MAX_BYTES};
use ashlar_env::disk::{Disk, DiskError, DiskInfo, Durability};
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::units::ByteRange;
use ashlar_nvme::{
    BufferState, Counters, Disposition, DmaRun, EndReason, Event, IoError, NamespaceInfo, Operation, Outcome,
    Request, SubmitError, pieces,
};

use super::bounce::Bounce;
use super::open::OpenDevice;
use super::{check_range, identity, make_durable};
use crate::memory::BufferMemory;
use crate::uring::OpBuffer;
use crate::vfio::controller::{Controller, Core};
use crate::vfio::namespaces::Latch;

/// The interval between health queries to a controller.
const HEALTH_INTERVAL_NS: u64 = 60_000_000_000;

/// The interval at which to poll for the controller's return to the kernel.
const RETURN_INTERVAL_NS: u64 = 1_000_000;

/// The interval at which the driver's counters are published.
const PUBLISH_INTERVAL_NS: u64 = 1_000_000_000;

/// A namespace of an open controller, not yet attached to a reactor.
#[derive(Clone, Debug)]
pub(crate) struct OpenNamespace {
    controller: Arc<Controller>,
    nsid: u32,
    info: NamespaceInfo,
    read_only: bool,
    /// Per namespace: a failure on one namespace says nothing about another.
    latch: Arc<Latch>,
}

impl OpenNamespace {
    /// Claims the namespace. Returns `None` if it is already in use.
    pub(crate) fn take(
        controller: Arc<Controller>,
        nsid: u32,
        info: NamespaceInfo,
        read_only: bool,
    ) -> Option<Self> {
        let latch = controller.in_use.take(nsid)?;
        Some(Self { controller, nsid, info, read_only, latch })
    }

    pub(crate) fn info(&self) -> DiskInfo {
        let info = &self.info;
        let controller = &self.controller;
        let block_bytes = 1 << info.block_shift;
        let can_discard = controller.info.deallocate && !self.read_only;
        DiskInfo {
            size_bytes: self.size_bytes(),
            block_bytes,
            physical_block_bytes: info.physical_bytes.max(block_bytes),
            volatile_cache: controller.volatile_cache,
            read_only: self.read_only,
            discard_granularity_bytes: if can_discard {
                info.deallocate_blocks.saturating_mul(block_bytes)
            } else {
                0
            },
            discard_zeroes: can_discard
                && controller.info.write_zeroes
                && info.deallocated_zeroes
                && info.zeroes_deallocate,
            atomic_write_bytes: info.atomic_bytes(&controller.info, controller.info.transfer_max_bytes),
        }
    }

    pub(crate) fn identity(&self) -> String {
        identity::of_namespace(&self.controller.info, self.nsid, &self.info)
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.info.size_bytes()
    }

    pub(crate) fn controller(&self) -> &Arc<Controller> {
        &self.controller
    }

    /// Makes this handle read-only.
    pub(crate) fn into_read_only(self) -> Self {
        Self { read_only: true, ..self }
    }

    pub(crate) fn on(self, device: Rc<NvmeDevice>) -> NvmeDisk {
        NvmeDisk { device, open: Rc::new(self) }
    }

    fn check_writable(&self) -> Result<(), DiskError> {
        if let Some(cause) = self.latch.get() {
            return Err(DiskError::Latched(cause.clone()));
        }
        if self.read_only { Err(DiskError::ReadOnly) } else { Ok(()) }
    }

    /// Maps an operation's completion to the caller's result. A flush that succeeds after a failed one is
    /// reported as failed, because it did not persist the data that the first lost.
    fn result_of(&self, operation: Operation, start: u64, error: Option<&IoError>) -> Result<(), DiskError> {
        let Some(error) = error else {
            let only_reads = !operation.modifies() && operation != Operation::Flush;
            return if only_reads { Ok(()) } else { self.check_writable() };
        };
        let at = if operation == Operation::Flush { String::new() } else { format!(" at byte {start}") };
        let cause = format!("{operation:?} on {}/{}{at}: {error}", self.controller.address, self.nsid);
        if operation.is_optional() {
            tracing::debug!(cause, "optional NVMe command failed");
        }
        Err(match error.disposition(operation) {
            Disposition::Rejected(error) => error,
            Disposition::Failed => DiskError::Medium(cause),
            Disposition::Latched => self.latch(cause),
        })
    }

    fn latch(&self, cause: String) -> DiskError {
        if self.latch.set(cause.clone()).is_ok() {
            let pci = self.controller.address;
            let nsid = self.nsid;
            tracing::error!(%pci, nsid, failure = cause, "device failed; rejecting further writes");
        }
        DiskError::Medium(cause)
    }
}

/// A controller on its reactor.
pub(crate) struct NvmeDevice {
    controller: Arc<Controller>,
    inner: RefCell<Inner>,
    bounce: Bounce,
    /// The time of the next health query.
    next_health_ns: Cell<u64>,
    /// The time at which to publish the driver's counters next.
    next_publish_ns: Cell<u64>,
    /// The thread that returns the controller to the kernel. An error if no thread could be started and the
    /// controller was returned synchronously.
    returning: RefCell<Option<io::Result<JoinHandle<()>>>>,
}

struct Inner {
    core: Core,
    slots: Vec<Slot>,
    free: Vec<usize>,
    backlog: VecDeque<Part>,
    runs: Vec<DmaRun>,
    /// True if the controller may still access buffers of completed operations.
    holds_memory: bool,
}

/// A part of an operation: one command.
#[derive(Clone, Copy, Debug)]
struct Part {
    slot: usize,
    nsid: u32,
    operation: Operation,
    lba: u64,
    blocks: u32,
    /// The offset and length of the command's data in the operation's buffer, in bytes.
    offset: usize,
    len: usize,
}

/// The parameters needed to interpret an operation's completion.
struct OpInfo {
    open: Rc<OpenNamespace>,
    operation: Operation,
    /// Its first byte.
    start: u64,
}

enum Slot {
    Free,
    Running(Op),
    Done(OpBuffer, Result<(), DiskError>),
}

struct Op {
    info: OpInfo,
    buffer: OpBuffer,
    /// The number of outstanding commands.
    parts_left: usize,
    error: Option<IoError>,
    /// True if the controller may still access the buffer, whose memory must then never be reused.
    leak_buffer: bool,
    waker: Option<Waker>,
    abandoned: bool,
}

/// Wakers to call and buffers to drop after the borrow is released.
#[derive(Default)]
struct Deferred {
    wakers: Vec<Waker>,
    buffers: Vec<OpBuffer>,
}

impl NvmeDevice {
    /// Takes ownership of a controller that no reactor drives yet.
    pub(crate) fn new(controller: Arc<Controller>, memory: &BufferMemory) -> io::Result<Self> {
        let taken = controller.take();
        let core = taken.ok_or_else(|| {
            io::Error::other(format!(
                "NVMe controller {} is owned by another reactor or has been closed",
                controller.address
            ))
        })?;
        Self::with(controller, core, memory)
    }

    /// Takes a read queue of a controller that another reactor drives.
    pub(crate) fn reader(controller: Arc<Controller>, memory: &BufferMemory) -> io::Result<Self> {
        let taken = controller.take_read_queue();
        let core = taken.ok_or_else(|| {
            io::Error::other(format!(
                "NVMe controller {} has no free I/O queue for this reactor",
                controller.address
            ))
        })?;
        Self::with(controller, core, memory)
    }

    /// Maps the reactor's buffers for DMA by the controller.
    fn with(controller: Arc<Controller>, mut core: Core, memory: &BufferMemory) -> io::Result<Self> {
        let bounce = Bounce::take()?;
        let mapped =
            core.map_for_dma(memory).and_then(|()| core.platform.map_for_dma(bounce.range, bounce.huge));
        if let Err(error) = mapped {
            // No command with data has been submitted yet.
            bounce.recycle();
            // Stop the controller on another thread, so that the reactor is not blocked.
            let _ = std::thread::Builder::new().name("nvme-return".into()).spawn(move || drop(core));
            return Err(io::Error::other(format!("{}: {error}", controller.address)));
        }
        core.platform.pin_interrupt();
        let inner = Inner {
            core,
            slots: Vec::new(),
            free: Vec::new(),
            backlog: VecDeque::new(),
            runs: Vec::with_capacity(4),
            holds_memory: false,
        };
        Ok(Self {
            controller,
            inner: inner.into(),
            bounce,
            next_health_ns: Cell::new(0),
            next_publish_ns: Cell::new(0),
            returning: RefCell::default(),
        })
    }

    /// Returns true if this device uses `controller` and it is not closing.
    pub(crate) fn is(&self, controller: &Arc<Controller>) -> bool {
        Arc::ptr_eq(&self.controller, controller) && !controller.is_closing.load(Ordering::Relaxed)
    }

    /// Advances the shutdown of an unused device without blocking: drain I/O, stop the controller, return it
    /// to the kernel. Returns true when finished; dropping the device then does not block.
    pub(crate) fn close(&self, now_ns: u64) -> bool {
        let mut returning = self.returning.borrow_mut();
        if let Some(thread) = &*returning {
            return thread.as_ref().map_or(true, JoinHandle::is_finished);
        }
        let mut inner = self.inner.borrow_mut();
        if !inner.backlog.is_empty() || inner.core.outstanding() > 0 {
            return false;
        }
        let is_owner = inner.core.is_owner();
        if is_owner {
            self.controller.is_closing.store(true, Ordering::Relaxed);
            inner.core.shut_down(Instant(now_ns));
        }
        if inner.core.is_stopped() {
            let controller = Arc::clone(&self.controller);
            let open = inner.core.platform.take_resources();
            let thread = std::thread::Builder::new().name("nvme-return".into()).spawn(move || {
                if is_owner {
                    controller.drop_read_queues();
                }
                drop(open);
                controller.gone.fetch_or(is_owner, Ordering::Relaxed);
            });
            *returning = Some(thread);
        }
        false
    }

    /// Calls `f` with the eventfd that the controller's interrupt signals.
    pub(crate) fn with_event<T>(&self, f: impl FnOnce(BorrowedFd<'_>) -> T) -> T {
        f(self.inner.borrow().core.platform.event())
    }

    /// Polls the controller once. Returns true if there was any work.
    pub(crate) fn poll(&self, now_ns: u64) -> bool {
        let mut deferred = Deferred::default();
        let did_work = {
            let mut inner = self.inner.borrow_mut();
            let Inner { core, .. } = &mut *inner;
            let mut did_work = core.poll(Instant(now_ns));
            while let Some(outcome) = inner.core.pop_outcome() {
                inner.complete_part(outcome, &mut deferred);
                did_work = true;
            }
            if !inner.backlog.is_empty() {
                inner.submit_backlog(now_ns, &mut deferred);
            }
            let Inner { core, .. } = &mut *inner;
            did_work |= core.needs_doorbell();
            core.ring_doorbell();
            while let Some(event) = inner.core.pop_event() {
                if event == Event::Ended(EndReason::Gone) {
                    self.controller.gone.store(true, Ordering::Relaxed);
                    inner.core.platform.release();
                    self.controller.drop_read_queues();
                }
                self.record_event(&event, inner.core.counters());
            }
            if now_ns >= self.next_publish_ns.get() {
                self.next_publish_ns.set(now_ns + PUBLISH_INTERVAL_NS);
                self.controller.publish_counters(inner.core.counters());
            }
            if now_ns >= self.next_health_ns.get() {
                self.next_health_ns.set(now_ns + HEALTH_INTERVAL_NS);
                inner.core.request_health();
            }
            did_work
        };
        deferred.wakers.into_iter().for_each(Waker::wake);
        did_work
    }

    /// Returns the time at which to poll again if no interrupt arrives.
    pub(crate) fn next_ns(&self, now_ns: u64) -> u64 {
        if self.returning.borrow().is_some() {
            return now_ns + RETURN_INTERVAL_NS;
        }
        self.inner.borrow().core.next_poll(Instant(now_ns)).0
    }

    /// Records an event in the metrics and logs it.
    fn record_event(&self, event: &Event, counters: Counters) {
        self.controller.publish_counters(counters);
        if let Event::Health(health) = event {
            *self.controller.health.lock().expect("lock is not poisoned") = Some(**health);
        }
        self.log(event);
    }

    fn log(&self, event: &Event) {
        let pci = self.controller.address;
        match event {
            Event::Ready | Event::Asynchronous { .. } => {
                tracing::debug!(%pci, ?event, "NVMe controller event")
            }
            Event::Health(health) if health.critical_warning == 0 => {
                tracing::debug!(%pci, ?health, "NVMe controller health")
            }
            Event::Health(health) => {
                tracing::warn!(%pci, ?health, "NVMe controller reports a critical warning")
            }
            Event::Ended(EndReason::Closed) => tracing::info!(%pci, "NVMe controller shut down"),
            Event::Ended(reason) => {
                tracing::error!(%pci, "NVMe controller disabled: {reason}")
            }
            Event::Reset(reason) => tracing::warn!(%pci, reason, "resetting NVMe controller"),
            Event::QueueReset(_)
            | Event::SpuriousCompletion
            | Event::NamespaceChanged(_)
            | Event::NamespaceGone(_) => {
                tracing::warn!(%pci, ?event, "NVMe controller event");
            }
        }
    }

    /// Starts an operation made of `parts` and returns its slot.
    fn start(&self, now_ns: u64, info: OpInfo, buffer: OpBuffer, parts: impl Iterator<Item = Part>) -> usize {
        let mut deferred = Deferred::default();
        let slot = {
            let mut inner = self.inner.borrow_mut();
            let slot = inner.free.pop().unwrap_or_else(|| {
                inner.slots.push(Slot::Free);
                inner.slots.len() - 1
            });
            let before = inner.backlog.len();
            inner.backlog.extend(parts.map(|part| Part { slot, ..part }));
            let parts_left = inner.backlog.len() - before;
            assert!(parts_left > 0, "an operation has at least one command");
            let op = Op {
                info,
                buffer,
                parts_left,
                error: None,
                leak_buffer: false,
                waker: None,
                abandoned: false,
            };
            inner.slots[slot] = Slot::Running(op);
            inner.submit_backlog(now_ns, &mut deferred);
            slot
        };
        deferred.wakers.into_iter().for_each(Waker::wake);
        slot
    }

    fn poll_done(&self, slot: usize, waker: &Waker) -> Poll<(OpBuffer, Result<(), DiskError>)> {
        let mut inner = self.inner.borrow_mut();
        match &mut inner.slots[slot] {
            Slot::Running(op) => {
                match &mut op.waker {
                    Some(old) => old.clone_from(waker),
                    none => *none = Some(waker.clone()),
                }
                Poll::Pending
            }
            state => {
                let Slot::Done(buffer, result) = std::mem::replace(state, Slot::Free) else {
                    panic!("an outcome is taken once");
                };
                inner.free.push(slot);
                Poll::Ready((buffer, result))
            }
        }
    }

    /// Abandons an operation whose future was dropped.
    fn abandon(&self, slot: usize) {
        let mut inner = self.inner.borrow_mut();
        let dropped = match &mut inner.slots[slot] {
            Slot::Running(op) => {
                op.abandoned = true;
                (op.waker.take(), None)
            }
            state => {
                let done = std::mem::replace(state, Slot::Free);
                inner.free.push(slot);
                (None, Some(done))
            }
        };
        drop(inner);
        drop(dropped);
    }

    /// Runs one operation to completion. It continues if the future is dropped.
    async fn run(
        self: Rc<Self>,
        now_ns: u64,
        info: OpInfo,
        buffer: OpBuffer,
        parts: impl Iterator<Item = Part>,
    ) -> (OpBuffer, Result<(), DiskError>) {
        struct Running(Rc<NvmeDevice>, Option<usize>);
        impl Drop for Running {
            fn drop(&mut self) {
                if let Some(slot) = self.1 {
                    self.0.abandon(slot);
                }
            }
        }
        let slot = self.start(now_ns, info, buffer, parts);
        let mut running = Running(self, Some(slot));
        let done = poll_fn(|cx| running.0.poll_done(slot, cx.waker())).await;
        running.1 = None;
        done
    }
}

impl Drop for NvmeDevice {
    /// Shuts the controller down, or drains this read queue. Blocks if the device was not closed first, which
    /// happens when the reactor exits. Buffers that the controller may still access are leaked.
    fn drop(&mut self) {
        if let Some(Ok(thread)) = self.returning.take() {
            let _ = thread.join();
        }
        let inner = self.inner.get_mut();
        let is_closed = inner.core.close();
        let mut outcomes = std::iter::from_fn(|| inner.core.pop_outcome());
        if !is_closed || outcomes.any(|outcome| outcome.memory == BufferState::Held) {
            std::mem::forget(std::mem::take(&mut inner.slots));
        } else if !inner.holds_memory {
            self.bounce.clone().recycle();
        }
        if inner.core.is_owner() {
            self.controller.drop_read_queues();
        }
    }
}

impl Inner {
    /// Submits commands from the backlog while the controller accepts them.
    fn submit_backlog(&mut self, now_ns: u64, deferred: &mut Deferred) {
        while let Some(part) = self.backlog.front().copied() {
            match self.submit(part, now_ns) {
                Ok(()) => {}
                Err(SubmitError::NotReady | SubmitError::Full) => return,
                Err(submit_error) => {
                    let error = match submit_error {
                        SubmitError::Ended(reason) => IoError::Ended(reason),
                        _ => IoError::Status(status_for(&submit_error)),
                    };
                    let token = part.slot as u64;
                    self.complete_part(
                        Outcome { token, result: Err(error), memory: BufferState::Free },
                        deferred,
                    );
                }
            }
            self.backlog.pop_front();
        }
    }

    fn submit(&mut self, part: Part, now_ns: u64) -> Result<(), SubmitError> {
        self.core.check_capacity()?;
        let Slot::Running(op) = &self.slots[part.slot] else {
            panic!("a part belongs to an operation in flight")
        };
        let address = match &op.buffer {
            OpBuffer::None => None,
            OpBuffer::Read(buf) => Some(buf[part.offset..].as_ptr().addr()),
            OpBuffer::Write(buf) => Some(buf[part.offset..].as_ptr().addr()),
        };
        self.runs.clear();
        if let Some(address) = address {
            self.core.platform.runs(address, part.len, &mut self.runs).ok_or(SubmitError::Misaligned)?;
        }
        let Part { nsid, operation, lba, blocks, .. } = part;
        let request = Request { token: part.slot as u64, nsid, operation, lba, blocks, runs: &self.runs };
        self.core.submit(Instant(now_ns), &request)
    }

    fn complete_part(&mut self, outcome: Outcome, deferred: &mut Deferred) {
        let slot = outcome.token as usize;
        let Slot::Running(op) = &mut self.slots[slot] else {
            panic!("a completed command belongs to a running operation")
        };
        op.parts_left -= 1;
        op.leak_buffer |= outcome.memory == BufferState::Held;
        self.holds_memory |= op.leak_buffer;
        if let Err(error) = outcome.result {
            op.error.get_or_insert(error);
        }
        if op.parts_left > 0 {
            return;
        }
        let Slot::Running(mut op) = std::mem::replace(&mut self.slots[slot], Slot::Free) else {
            panic!("a completed command belongs to a running operation");
        };
        if op.leak_buffer {
            op.buffer.write_off();
            deferred.buffers.push(std::mem::replace(&mut op.buffer, OpBuffer::None));
        }
        // Also for abandoned operations: a failed write must make later flushes fail.
        let result = op.info.open.result_of(op.info.operation, op.info.start, op.error.as_ref());
        if op.abandoned {
            self.free.push(slot);
            deferred.buffers.push(op.buffer);
        } else {
            self.slots[slot] = Slot::Done(op.buffer, result);
            deferred.wakers.extend(op.waker);
        }
    }
}

/// Maps a request that the driver rejected to an NVMe status.
fn status_for(submit_error: &SubmitError) -> ashlar_nvme::Status {
    match submit_error {
        SubmitError::NoNamespace => ashlar_nvme::Status::new(0, 0x0B),
        SubmitError::OutOfRange => ashlar_nvme::Status::new(0, 0x80),
        SubmitError::Unsupported => ashlar_nvme::Status::new(0, 0x01),
        _ => ashlar_nvme::Status::new(0, 0x02),
    }
}

/// One reactor's handle to a namespace.
#[derive(Clone)]
pub(crate) struct NvmeDisk {
    device: Rc<NvmeDevice>,
    open: Rc<OpenNamespace>,
}

impl NvmeDisk {
    pub(crate) fn share(&self) -> OpenDevice {
        OpenDevice::namespace((*self.open).clone())
    }

    fn block_bytes(&self) -> u32 {
        1 << self.open.info.block_shift
    }

    fn check_writable(&self) -> Result<(), DiskError> {
        self.open.check_writable()
    }

    fn check_range(&self, start: u64, len: u64) -> Result<(), DiskError> {
        check_range(start, len, self.block_bytes(), self.open.size_bytes())
    }

    /// Splits a range into commands.
    fn parts(&self, operation: Operation, start: u64, len: u64) -> impl Iterator<Item = Part> + use<> {
        let nsid = self.open.nsid;
        let shift = self.open.info.block_shift;
        let max = self.open.controller.info.blocks_max(operation, shift);
        let boundary = if operation.has_data() { self.open.info.boundary_blocks } else { 0 };
        let first = start >> shift;
        pieces(first, len >> shift, max, boundary).map(move |piece| Part {
            slot: 0,
            nsid,
            operation,
            lba: piece.lba,
            blocks: piece.blocks,
            offset: if operation.has_data() { ((piece.lba - first) << shift) as usize } else { 0 },
            len: if operation.has_data() { (piece.blocks as usize) << shift } else { 0 },
        })
    }

    async fn run(
        &self,
        operation: Operation,
        start: u64,
        len: u64,
        buffer: OpBuffer,
    ) -> (OpBuffer, Result<(), DiskError>) {
        let parts = self.parts(operation, start, len);
        let info = OpInfo { open: Rc::clone(&self.open), operation, start };
        Rc::clone(&self.device).run(crate::sys::monotonic_ns(), info, buffer, parts).await
    }

    /// Returns true if the memory is mapped for DMA and aligned as the controller requires.
    fn is_dma_capable(&self, address: usize, len: usize) -> bool {
        let mut inner = self.device.inner.borrow_mut();
        let Inner { core, runs, .. } = &mut *inner;
        let mut is_mapped = core.platform.runs(address, len, runs).is_some();
        if !is_mapped {
            if let Err(error) = core.platform.map_on_demand(address, len) {
                let pci = self.open.controller.address;
                tracing::info!(%pci, %error, "cannot map internal buffers for DMA; using bounce buffers");
            }
            is_mapped = core.platform.runs(address, len, runs).is_some();
        }
        let allows_unaligned = runs.len() == 1 && self.open.controller.info.supports_byte_alignment();
        is_mapped && (address.is_multiple_of(4) || allows_unaligned)
    }

    async fn write_data(&self, start: u64, data: Buf, durability: Durability) -> Result<(), DiskError> {
        let data = if self.is_dma_capable(data.as_ptr().addr(), data.len()) {
            data
        } else {
            // Waiting here while holding `data` cannot deadlock: holders of bounce buffers wait only for the
            // device.
            let mut copy = self.device.bounce.pool.alloc(data.len()).await;
            memcpy::copy(CopyPath::Bounce, &mut copy, &data);
            copy.freeze()
        };
        let operation = Operation::Write { fua: durability == Durability::Fua };
        let len = data.len() as u64;
        self.run(operation, start, len, OpBuffer::Write(data)).await.1
    }

    /// Issues Write Zeroes, optionally with deallocation. If the controller does not support it, this and all
    /// later calls return [`DiskError::Unsupported`].
    async fn write_zeroes_command(&self, range: ByteRange, free: bool, fua: bool) -> Result<(), DiskError> {
        let controller = &self.open.controller;
        if !controller.info.write_zeroes || controller.write_zeroes_unsupported.load(Ordering::Relaxed) {
            return Err(DiskError::Unsupported);
        }
        let operation = Operation::WriteZeroes { fua, deallocate: free };
        let (_, result) = self.run(operation, range.start, range.len, OpBuffer::None).await;
        if result == Err(DiskError::Unsupported)
            && !controller.write_zeroes_unsupported.swap(true, Ordering::Relaxed)
        {
            let pci = controller.address;
            tracing::info!(%pci, "NVMe controller rejects Write Zeroes; writing zeros as data");
        }
        result
    }

    async fn zero(&self, range: ByteRange, free: bool, durability: Durability) -> Result<(), DiskError> {
        match self.write_zeroes_command(range, free, durability == Durability::Fua).await {
            Err(DiskError::Unsupported) => {}
            result => return result,
        }
        let end = range.end();
        let mut at = range.start;
        while at < end {
            let len = (end - at).min(MAX_BYTES as u64);
            self.write_data(at, Buf::zeroes(len as usize), durability).await?;
            at += len;
        }
        Ok(())
    }
}

impl Disk for NvmeDisk {
    fn info(&self) -> DiskInfo {
        self.open.info()
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let disk = self.clone();
        async move {
            disk.check_range(start, buf.len() as u64)?;
            if buf.is_empty() {
                return Ok(buf);
            }
            let len = buf.len();
            let is_mapped = disk.is_dma_capable(buf.as_ptr().addr(), buf.len());
            let (dma_buf, mut original) =
                if is_mapped { (buf, None) } else { (disk.device.bounce.pool.alloc(len).await, Some(buf)) };
            let (buffer, result) =
                disk.run(Operation::Read, start, len as u64, OpBuffer::Read(dma_buf)).await;
            result?;
            let OpBuffer::Read(dma_buf) = buffer else { panic!("a successful read returns its buffer") };
            match original.take() {
                None => Ok(dma_buf),
                Some(mut buf) => {
                    memcpy::copy(CopyPath::Bounce, &mut buf, &dma_buf);
                    Ok(buf)
                }
            }
        }
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disk = self.clone();
        async move {
            disk.check_writable()?;
            disk.check_range(start, data.len() as u64)?;
            if data.is_empty() {
                return Ok(());
            }
            disk.write_data(start, data, durability).await?;
            make_durable(&disk, disk.open.controller.ignores_fua, durability).await
        }
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disk = self.clone();
        async move {
            if disk.open.read_only {
                return Ok(());
            }
            disk.check_writable()?;
            if !disk.open.controller.volatile_cache {
                return Ok(());
            }
            let flush = Part {
                slot: 0,
                nsid: disk.open.nsid,
                operation: Operation::Flush,
                lba: 0,
                blocks: 0,
                offset: 0,
                len: 0,
            };
            let info = OpInfo { open: Rc::clone(&disk.open), operation: Operation::Flush, start: 0 };
            let device = Rc::clone(&disk.device);
            device.run(crate::sys::monotonic_ns(), info, OpBuffer::None, std::iter::once(flush)).await.1
        }
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disk = self.clone();
        async move {
            disk.check_writable()?;
            disk.check_range(range.start, range.len)?;
            let info = disk.info();
            if range.len == 0 || info.discard_granularity_bytes == 0 {
                return Ok(());
            }
            if info.discard_zeroes {
                // If Write Zeroes is unsupported, callers that need zeros write them; a hint does not justify
                // that. Use FUA because no flush may follow: the controller would count as having unflushed
                // data, and be abandoned if it fails.
                return disk.write_zeroes_command(range, true, true).await;
            }
            disk.run(Operation::Deallocate, range.start, range.len, OpBuffer::None).await.1
        }
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disk = self.clone();
        async move {
            disk.check_writable()?;
            disk.check_range(range.start, range.len)?;
            if range.len == 0 {
                return Ok(());
            }
            disk.zero(range, free, durability).await?;
            make_durable(&disk, disk.open.controller.ignores_fua, durability).await
        }
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        // A namespace cannot be resized.
        let same = size_bytes == self.open.size_bytes();
        async move { if same { Ok(()) } else { Err(DiskError::Unsupported) } }
    }
}
