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
use smallvec::SmallVec;
use uuid::Uuid;

use super::{Inner, Replica, Segments, heap_buffer, timeout_error};
use crate::chunks::{Chunk, Chunks, StoreError};
use crate::ids::SegmentId;
use crate::timeout::before;

/// Watchdog ticks after which a read times out. 2 ticks guarantee at least one full interval.
const LOOKS: u64 = 2;

/// Tracks pending reads and unresponsive devices.
#[derive(Default)]
pub(super) struct Lateness {
    looks: Cell<u64>,
    /// The wakers of pending reads (`waiting`), and the unused indexes of that slab (`free`).
    waiting: RefCell<Vec<Option<Waker>>>,
    free: RefCell<Vec<usize>>,
    begun: WaitList,
    devices: RefCell<SmallVec<[Uuid; 2]>>,
}

impl Lateness {
    /// Returns true if `device` is marked unresponsive.
    pub fn is_late(&self, device: Option<Uuid>) -> bool {
        let late = self.devices.borrow();
        !late.is_empty() && device.is_some_and(|device| late.contains(&device))
    }

    /// Marks `device` as unresponsive or responsive. Returns true if its state changed.
    pub fn note(&self, device: Uuid, is_late: bool) -> bool {
        let was_late = self.is_late(Some(device));
        let mut late = self.devices.borrow_mut();
        late.retain(|other| *other != device);
        if is_late {
            late.push(device);
        }
        was_late != is_late
    }

    /// Returns true if any read is pending.
    fn any_waits(&self) -> bool {
        self.waiting.borrow().len() > self.free.borrow().len()
    }

    /// Advances the watchdog by one tick and wakes all pending reads to check their timeouts.
    pub fn look(&self) {
        self.looks.set(self.looks.get() + 1);
        let all = self.waiting.borrow();
        all.iter().flatten().for_each(Waker::wake_by_ref);
    }

    /// Awaits `read`. Returns `None` if it has timed out and `gives_up` returns true.
    pub async fn watch<F: Future>(&self, read: F, gives_up: impl Fn() -> bool) -> Option<F::Output> {
        let mut read = pin!(read);
        let mut waits = Waits { of: self, since: self.looks.get(), at: None };
        poll_fn(|cx| {
            if let Poll::Ready(read) = read.as_mut().poll(cx) {
                return Poll::Ready(Some(read));
            }
            if self.looks.get() >= waits.since + LOOKS && gives_up() {
                return Poll::Ready(None);
            }
            waits.note(cx);
            Poll::Pending
        })
        .await
    }
}

impl<C: Chunks> Segments<C> {
    /// Reads from `replica`. If its device times out and another device has the segment, retries on the
    /// replica that is then `nth` in read order.
    pub(super) async fn read_in_time(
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

    /// Reads like [`Self::read_replica`], but fails if the device is unresponsive and another device has the
    /// segment.
    pub(crate) async fn read_replica_with_timeout(
        &self,
        segment: SegmentId,
        replica_index: u8,
        offset: u32,
        buf: BufMut,
    ) -> Result<BufMut, StoreError> {
        let Some(chunk) = self.chunk_on(segment, replica_index) else { return Err(StoreError::NotFound) };
        let late = chunk.device().filter(|device| self.inner.late.is_late(Some(*device)));
        if late.is_some_and(|device| self.inner.has_other(segment, device)) {
            return Err(timeout_error());
        }
        let read = self.watch_read(segment, &chunk, chunk.read(offset, buf)).await;
        read.unwrap_or_else(|| Err(timeout_error()))
    }

    /// Returns true if the device that holds replica `replica_index` of `segment` is marked unresponsive.
    pub(crate) fn is_unresponsive(&self, segment: SegmentId, replica_index: u8) -> bool {
        self.chunk_on(segment, replica_index).is_some_and(|chunk| self.inner.late.is_late(chunk.device()))
    }

    /// Awaits `read` from `chunk`, a replica of `segment`. Returns `None` if its device times out and another
    /// device has the segment.
    pub(crate) async fn watch_read<F: Future>(
        &self,
        segment: SegmentId,
        chunk: &C::Chunk,
        read: F,
    ) -> Option<F::Output> {
        let late = &self.inner.late;
        let Some(device) = chunk.device().filter(|device| !late.is_late(Some(*device))) else {
            // An unresponsive device is read only as a last resort, so wait without a timeout.
            return Some(read.await);
        };
        let ended = late.watch(read, || self.inner.has_other(segment, device)).await;
        if ended.is_none() {
            self.inner.note_late(chunk);
        }
        ended
    }

    /// Awaits `read` from replica `replica_index` of `segment`. Returns `None` on timeout, even if no other device
    /// has the segment. Further calls return `None` immediately until the device responds.
    pub(crate) async fn read_unless_unresponsive<F: Future>(
        &self,
        segment: SegmentId,
        replica_index: u8,
        read: F,
    ) -> Option<F::Output> {
        let chunk = self.chunk_on(segment, replica_index)?;
        if self.inner.late.is_late(chunk.device()) {
            return None;
        }
        let ended = before(self.patience(), read).await;
        if ended.is_none() {
            self.inner.note_late(&chunk);
        }
        ended
    }

    /// Runs one watchdog tick for the pending reads, after the store timeout. Returns a chunk of each device
    /// that has become unresponsive since the last call. The caller probes it with a read and calls
    /// [`Self::mark_responsive`] when that completes.
    pub(crate) async fn next_unresponsive(&self) -> Vec<C::Chunk> {
        let (late, silent) = (&self.inner.late, &self.inner.silent);
        late.begun.wait_until(|| late.any_waits() || !silent.borrow().is_empty()).await;
        self.patience().await;
        late.look();
        silent.take()
    }

    /// Marks the device of `chunk` as responsive again.
    pub(crate) fn mark_responsive(&self, chunk: &C::Chunk) {
        if let Some(device) = chunk.device() {
            self.inner.late.note(device, false);
        }
    }
}

impl<C: Chunks> Inner<C> {
    /// Marks the device of `chunk` as unresponsive.
    fn note_late(&self, chunk: &C::Chunk) {
        if chunk.device().is_some_and(|device| self.late.note(device, true)) {
            self.silent.borrow_mut().push(chunk.clone());
            self.late.begun.notify();
        }
    }

    /// Returns true if a healthy, responsive device other than `device` has the segment.
    fn has_other(&self, segment: SegmentId, device: Uuid) -> bool {
        let known = self.known.borrow();
        let mut chunks =
            known.get(&segment).into_iter().flat_map(|known| &known.replicas).map(|replica| &replica.chunk);
        chunks.any(|chunk| {
            chunk.device().is_some_and(|other| other != device && !self.late.is_late(Some(other)))
                && !chunk.is_failing()
        })
    }
}

/// The watchdog registration of a pending read.
struct Waits<'a> {
    of: &'a Lateness,
    since: u64,
    at: Option<usize>,
}

impl Waits<'_> {
    fn note(&mut self, cx: &Context<'_>) {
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
                self.of.begun.notify();
            }
        }
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        if let Some(at) = self.at {
            let waker = self.of.waiting.borrow_mut()[at].take();
            self.of.free.borrow_mut().push(at);
            drop(waker);
        }
    }
}
