//! Read failover from unresponsive devices to other replicas.
//!
//! A hung device returns no error, and a read from it may block for minutes until the kernel times it out. A
//! watchdog therefore checks the reads in flight periodically. A read that is still pending after two checks
//! is abandoned, and its device is read last until it responds again.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use ashlar_env::buf::BufMut;
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::with_deadline;
use smallvec::SmallVec;
use uuid::Uuid;

use super::{Inner, Replica, Replicas, Segments};
use crate::chunks::{Chunk, Chunks, StoreError, heap_buffer, timeout_error};
use crate::ids::SegmentId;

/// Watchdog ticks after which a read times out. 2 ticks guarantee at least one full interval.
const TIMEOUT_TICKS: u64 = 2;

/// Watchdog ticks after which a direct read is abandoned even if no other device has its data.
const DIRECT_TICKS_MAX: u64 = 8;

/// Tracks pending reads and unresponsive devices.
#[derive(Default)]
pub(super) struct ReadWatchdog {
    ticks: Cell<u64>,
    /// The wakers of pending reads (`waiting`), and the unused indexes of that slab (`free`).
    waiting: RefCell<Vec<Option<Waker>>>,
    free: RefCell<Vec<usize>>,
    started: WaitList,
    devices: RefCell<SmallVec<Uuid, 2>>,
}

impl ReadWatchdog {
    /// Returns true if `device` is marked unresponsive.
    pub fn is_unresponsive(&self, device: Option<Uuid>) -> bool {
        let unresponsive = self.devices.borrow();
        !unresponsive.is_empty() && device.is_some_and(|device| unresponsive.contains(&device))
    }

    /// Marks `device` as unresponsive or responsive. Returns true if its state changed.
    pub fn set_unresponsive(&self, device: Uuid, is_unresponsive: bool) -> bool {
        let was_unresponsive = self.is_unresponsive(Some(device));
        let mut unresponsive = self.devices.borrow_mut();
        unresponsive.retain(|other| *other != device);
        if is_unresponsive {
            unresponsive.push(device);
        }
        was_unresponsive != is_unresponsive
    }

    /// Returns true if any read is pending.
    fn has_pending_reads(&self) -> bool {
        self.waiting.borrow().len() > self.free.borrow().len()
    }

    /// Advances the watchdog by one tick and wakes all pending reads to check their timeouts.
    pub fn tick(&self) {
        self.ticks.set(self.ticks.get() + 1);
        let all = self.waiting.borrow();
        all.iter().flatten().for_each(Waker::wake_by_ref);
    }

    /// Awaits `read`. Returns `None` if it has timed out and `may_abandon` returns true for its age in ticks.
    pub async fn watch<F: Future>(&self, read: F, may_abandon: impl Fn(u64) -> bool) -> Option<F::Output> {
        let mut read = pin!(read);
        let mut pending_read = PendingRead { of: self, since: self.ticks.get(), at: None };
        poll_fn(|cx| {
            if let Poll::Ready(read) = read.as_mut().poll(cx) {
                return Poll::Ready(Some(read));
            }
            let age = self.ticks.get() - pending_read.since;
            if age >= TIMEOUT_TICKS && may_abandon(age) {
                return Poll::Ready(None);
            }
            pending_read.register(cx);
            Poll::Pending
        })
        .await
    }
}

impl<C: Chunks> Segments<C> {
    /// Reads from `replica`. If its device times out and another device has the segment, retries on the
    /// replica that is then `nth` in read order.
    pub(super) async fn read_with_failover(
        &self,
        segment: SegmentId,
        nth: usize,
        mut replica: Replica<C::Chunk>,
        offset: u32,
        mut buf: BufMut,
    ) -> Result<BufMut, StoreError> {
        let len = buf.len();
        loop {
            let read = replica.chunk.read(offset, buf);
            if let Some(read) = self.watch_read(segment, &replica.chunk, read).await {
                return read;
            }
            // The unresponsive device may still write to the old buffer.
            buf = heap_buffer(len).await;
            replica = self.inner.nth(segment, nth).ok_or(StoreError::NotFound)?;
        }
    }

    /// Fills `buf` from byte `offset` of the first source of `segment`. With `may_bypass` it may use
    /// [`Chunk::read_direct`], so the caller must verify the data. Returns `None` on an error or a timeout.
    pub(crate) async fn read_first(
        &self,
        segment: SegmentId,
        offset: u32,
        buf: BufMut,
        may_bypass: bool,
    ) -> Option<BufMut> {
        let Some(chunk) = self.first(segment) else {
            // Boxed, so that decoding does not enlarge the future of a healthy read.
            return Box::pin(self.read_from(segment, 0, offset, buf)).await.ok();
        };
        let direct = if may_bypass { chunk.read_direct(offset, buf) } else { Err(buf) };
        // Pinned here, so that the enclosing futures hold references instead of copies.
        let read = match direct {
            Ok(read) => self.watch_direct_read(segment, &chunk, pin!(read)).await,
            Err(buf) => self.watch_read(segment, &chunk, pin!(chunk.read(offset, buf))).await,
        };
        Some(self.cipher().decrypted(segment, offset, read?.ok()?))
    }

    /// Reads like [`Self::read_replica`], but fails if the device is unresponsive and another device has the
    /// segment.
    pub(crate) async fn read_replica_with_timeout(
        &self,
        segment: SegmentId,
        store_number: u8,
        offset: u32,
        buf: BufMut,
    ) -> Result<BufMut, StoreError> {
        let Some(chunk) = self.chunk_on(segment, store_number) else { return Err(StoreError::NotFound) };
        let unresponsive = chunk.device().filter(|device| self.inner.watchdog.is_unresponsive(Some(*device)));
        if unresponsive.is_some_and(|device| self.inner.has_other_replica(segment, device)) {
            return Err(timeout_error());
        }
        let read = self.watch_read(segment, &chunk, chunk.read(offset, buf)).await;
        Ok(self.cipher().decrypted(segment, offset, read.ok_or_else(timeout_error)??))
    }

    /// Returns true if the device that holds replica `store_number` of `segment` is marked unresponsive.
    pub(crate) fn is_unresponsive(&self, segment: SegmentId, store_number: u8) -> bool {
        self.chunk_on(segment, store_number)
            .is_some_and(|chunk| self.inner.watchdog.is_unresponsive(chunk.device()))
    }

    /// Awaits `read` from `chunk`, a replica of `segment`. Returns `None` if its device times out and another
    /// device has the segment.
    pub(crate) async fn watch_read<F: Future>(
        &self,
        segment: SegmentId,
        chunk: &C::Chunk,
        read: F,
    ) -> Option<F::Output> {
        let watchdog = &self.inner.watchdog;
        let Some(device) = chunk.device().filter(|device| !watchdog.is_unresponsive(Some(*device))) else {
            // An unresponsive device is read only as a last resort, so wait without a timeout.
            return Some(read.await);
        };
        let output = watchdog.watch(read, |_| self.inner.has_other_replica(segment, device)).await;
        if output.is_none() {
            self.inner.mark_unresponsive(chunk);
        }
        output
    }

    /// Like [`Self::watch_read`], for a read that may bypass the reactor of its device. It always times out, because
    /// only the reads of that reactor end when the node abandons a hung device.
    pub(crate) async fn watch_direct_read<F: Future>(
        &self,
        segment: SegmentId,
        chunk: &C::Chunk,
        read: F,
    ) -> Option<F::Output> {
        let can_fail_over = || chunk.device().is_some_and(|it| self.inner.has_other_replica(segment, it));
        let output = self.inner.watchdog.watch(read, |age| age >= DIRECT_TICKS_MAX || can_fail_over()).await;
        if output.is_none() && can_fail_over() {
            self.inner.mark_unresponsive(chunk);
        }
        output
    }

    /// Awaits `read` from replica `store_number` of `segment`. Returns `None` on timeout, even if no other
    /// device has the segment. Further calls return `None` immediately until the device responds.
    pub(crate) async fn read_unless_unresponsive<F: Future>(
        &self,
        segment: SegmentId,
        store_number: u8,
        read: F,
    ) -> Option<F::Output> {
        self.read_chunk_unless_unresponsive(&self.chunk_on(segment, store_number)?, read).await
    }

    /// Awaits `read` from any `chunk` of the lane, like [`Self::read_unless_unresponsive`].
    pub(crate) async fn read_chunk_unless_unresponsive<F: Future>(
        &self,
        chunk: &C::Chunk,
        read: F,
    ) -> Option<F::Output> {
        if self.inner.watchdog.is_unresponsive(chunk.device()) {
            return None;
        }
        let output = with_deadline(self.timer(), read).await;
        if output.is_none() {
            self.inner.mark_unresponsive(chunk);
        }
        output
    }

    /// Returns the chunks from which `segment` is best copied: its replicas on healthy, responsive devices, or else its first
    /// source in read order.
    pub(crate) fn copy_sources(&self, segment: SegmentId) -> Replicas<C::Chunk> {
        let mut sources = self.replicas(segment);
        let healthy = self.healthy_replicas(segment);
        sources.retain(|it| {
            healthy.contains(it.store_number) && !self.inner.watchdog.is_unresponsive(it.chunk.device())
        });
        if sources.is_empty() {
            sources.extend(self.inner.nth(segment, 0));
        }
        sources
    }

    /// Runs one watchdog tick for the pending reads, after the store timeout. Returns a chunk of each device
    /// that has become unresponsive since the last call. The caller probes it with a read and calls
    /// [`Self::mark_responsive`] when that completes.
    pub(crate) async fn next_unresponsive(&self) -> Vec<C::Chunk> {
        let watchdog = &self.inner.watchdog;
        let unprobed = &self.inner.unprobed;
        watchdog.started.wait_until(|| watchdog.has_pending_reads() || !unprobed.borrow().is_empty()).await;
        self.tick_later().await;
        unprobed.take()
    }

    /// Runs the watchdog, without probing unresponsive devices. Never completes.
    pub(crate) async fn run_watchdog(&self) {
        let watchdog = &self.inner.watchdog;
        loop {
            watchdog.started.wait_until(|| watchdog.has_pending_reads()).await;
            self.tick_later().await;
        }
    }

    /// Runs the watchdog of a closed lane until its direct reads have ended. Nothing else would end them if
    /// their device hangs.
    pub(crate) async fn finish_watchdog(&self) {
        for _ in 0..DIRECT_TICKS_MAX {
            if !self.inner.watchdog.has_pending_reads() {
                return;
            }
            self.tick_later().await;
        }
    }

    /// Waits for one interval and ticks. A read times out within the lag timeout, or else the store timeout.
    async fn tick_later(&self) {
        let divisor = TIMEOUT_TICKS as u32;
        self.lag_timer(divisor).unwrap_or_else(|| self.divided_timer(divisor)).await;
        self.inner.watchdog.tick();
    }

    /// Marks the device of `chunk` as responsive again.
    pub(crate) fn mark_responsive(&self, chunk: &C::Chunk) {
        if let Some(device) = chunk.device() {
            self.inner.watchdog.set_unresponsive(device, false);
        }
    }
}

impl<C: Chunks> Inner<C> {
    /// Marks the device of `chunk` as unresponsive.
    pub(super) fn mark_unresponsive(&self, chunk: &C::Chunk) {
        if chunk.device().is_some_and(|device| self.watchdog.set_unresponsive(device, true)) {
            self.unprobed.borrow_mut().push(chunk.clone());
            self.watchdog.started.notify();
        }
    }

    /// Returns true if a healthy, responsive device other than `device` has the segment, or if it can be decoded.
    fn has_other_replica(&self, segment: SegmentId, device: Uuid) -> bool {
        let registry = self.registry.borrow();
        if let Some((stripe, _)) = self.stripes.of(segment).filter(|_| !registry.contains_key(&segment)) {
            return self.can_decode_without(&stripe, Some(device));
        }
        let mut chunks = registry
            .get(&segment)
            .into_iter()
            .flat_map(super::SegmentEntry::sources)
            .map(|replica| &replica.chunk);
        chunks.any(|chunk| {
            chunk.device().is_some_and(|other| other != device && !self.watchdog.is_unresponsive(Some(other)))
                && !chunk.is_failing()
        })
    }
}

/// The watchdog registration of a pending read.
struct PendingRead<'a> {
    of: &'a ReadWatchdog,
    since: u64,
    at: Option<usize>,
}

impl PendingRead<'_> {
    fn register(&mut self, cx: &Context<'_>) {
        let mut waiting = self.of.waiting.borrow_mut();
        let at = *self.at.get_or_insert_with(|| {
            self.of.free.borrow_mut().pop().unwrap_or_else(|| {
                waiting.push(None);
                waiting.len() - 1
            })
        });
        match &mut waiting[at] {
            Some(waker) => waker.clone_from(cx.waker()),
            place => {
                *place = Some(cx.waker().clone());
                drop(waiting);
                self.of.started.notify();
            }
        }
    }
}

impl Drop for PendingRead<'_> {
    fn drop(&mut self) {
        if let Some(at) = self.at {
            let waker = self.of.waiting.borrow_mut()[at].take();
            self.of.free.borrow_mut().push(at);
            drop(waker);
        }
    }
}
