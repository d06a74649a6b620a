//! A disk that can be hot-removed and reinserted while it is being served.
//!
//! While the disk is missing, every operation fails with [`DiskError::Gone`]: hosts get a path error and
//! retry. Operations in flight at removal fail in the same way and are retried too.
//!
//! Acknowledged writes may still be lost, because a disk that loses power loses its unflushed volatile cache.
//! This wrapper therefore counts unflushed writes, as the disk's driver does. A disk removed with unflushed
//! writes is marked as failed: reads might return old data, and a later flush would report lost writes as
//! durable. The same applies if a write or flush failed before the removal. Operations then fail with medium
//! errors until an operator accepts the loss and reinserts the disk.
//!
//! The kernel fails I/O in flight on a removed disk before it reports the removal, and those failures look
//! like medium errors. The first failure therefore waits briefly for a removal notification.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::{Disk, DiskError, DiskExtent, DiskInfo, Durability};
use ashlar_env::units::ByteRange;

/// How long a failed write waits for a removal notification, and how often it polls.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The failure reason for a disk that was removed with unflushed writes.
const LOST_CACHE: &str =
    "the disk was removed with unflushed writes in its volatile cache, which may be lost";

/// A disk that can be removed and reinserted while in use. Clones refer to the same disk.
pub struct Replaceable<D> {
    inner: Rc<Inner<D>>,
}

impl<D> Clone for Replaceable<D> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

struct Inner<D> {
    /// `None` while the disk is missing.
    disk: RefCell<Option<D>>,
    /// The disk's last known properties.
    info: Cell<DiskInfo>,
    /// The number of removals so far.
    removals: Cell<u64>,
    /// The number of writes completed into the volatile cache.
    cached: Cell<u64>,
    /// How many of the `cached` writes a flush has made durable.
    flushed: Cell<u64>,
    /// The first write or flush error, or the reason why writes may be lost.
    failure: RefCell<Option<String>>,
    /// Whether the disk has refused a change since its last successful write. A refusal loses no earlier write.
    refuses_writes: Cell<bool>,
    /// Sleeps for [`REMOVAL_POLL_INTERVAL`].
    sleep: Box<dyn Fn() -> Pin<Box<dyn Future<Output = ()>>>>,
}

/// The effect of a successful operation on the disk's volatile cache.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    /// None: the write is durable.
    None,
    /// The write stays in the cache.
    Cached,
    /// This many cached writes are now durable.
    Flushes(u64),
}

impl Effect {
    fn from_durability(durability: Durability) -> Self {
        if durability == Durability::Fua { Self::None } else { Self::Cached }
    }
}

impl<D: Disk + Clone> Replaceable<D> {
    /// Wraps a disk that is present.
    pub fn new(clock: impl Clock + 'static, disk: D) -> Self {
        let inner = Inner {
            info: Cell::new(disk.info()),
            disk: RefCell::new(Some(disk)),
            removals: Cell::new(0),
            cached: Cell::new(0),
            flushed: Cell::new(0),
            failure: RefCell::default(),
            refuses_writes: Cell::new(false),
            sleep: Box::new(move || Box::pin(clock.sleep_until(clock.now().plus(REMOVAL_POLL_INTERVAL)))),
        };
        Self { inner: Rc::new(inner) }
    }

    /// Releases the disk after its removal. Returns the failure reason if reinsertion needs an operator's
    /// consent.
    pub fn hot_remove(&self) -> Option<String> {
        let inner = &self.inner;
        if let Some(disk) = inner.disk.take() {
            inner.info.set(disk.info());
            inner.removals.set(inner.removals.get() + 1);
            inner.refuses_writes.set(false);
            if disk.info().volatile_cache && inner.cached.get() > inner.flushed.get() {
                inner.failure.borrow_mut().get_or_insert_with(|| LOST_CACHE.into());
            }
        }
        self.failure()
    }

    /// Reinserts the disk and clears any failure. The caller accepts the loss that [`Self::hot_remove`]
    /// reported.
    ///
    /// # Errors
    /// A description of the mismatch if the disk's properties differ from those reported to hosts.
    pub fn reinsert(&self, disk: D) -> Result<(), String> {
        let inner = &self.inner;
        let after = disk.info();
        let before = inner.info.get();
        if after.size_bytes != before.size_bytes {
            return Err(format!("its size is {} bytes, expected {}", after.size_bytes, before.size_bytes));
        }
        if after != before {
            return Err("its block size, write cache or another host-visible property has changed".into());
        }
        inner.cached.set(0);
        inner.flushed.set(0);
        inner.failure.replace(None);
        inner.disk.replace(Some(disk));
        Ok(())
    }

    /// Returns true while the disk is missing.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.inner.disk.borrow().is_none()
    }

    /// Returns the first write or flush error, or the reason why writes may be lost.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.inner.failure.borrow().clone()
    }

    /// Returns true if the disk was opened as writable, but has refused a change since its last successful write.
    #[must_use]
    pub fn refuses_writes(&self) -> bool {
        self.inner.refuses_writes.get() && !self.inner.info.get().read_only
    }

    /// Returns the current disk, or the error to report while it is missing.
    fn current(&self) -> Result<D, DiskError> {
        let disk = self.inner.disk.borrow().clone();
        disk.ok_or_else(|| self.failure().map_or(DiskError::Gone, DiskError::Latched))
    }

    /// Returns true if a write, started at removal count `removals`, may have failed because of a removal
    /// that has not been reported yet.
    fn may_be_removal(&self, removals: u64, result: &Result<(), DiskError>) -> bool {
        let inner = &self.inner;
        matches!(result, Err(DiskError::Medium(_) | DiskError::Latched(_)))
            && removals == inner.removals.get()
            && inner.failure.borrow().is_none()
    }

    /// Waits until the disk is reported as removed, or until [`REMOVAL_TIMEOUT`] has passed.
    fn wait_for_removal(&self, removals: u64) -> Pin<Box<dyn Future<Output = ()>>> {
        let inner = Rc::clone(&self.inner);
        Box::pin(async move {
            for _ in 0..REMOVAL_TIMEOUT.as_millis() / REMOVAL_POLL_INTERVAL.as_millis() {
                if removals != inner.removals.get() {
                    break;
                }
                (inner.sleep)().await;
            }
        })
    }

    /// Records the result of a write or flush that started at removal count `removals`.
    fn record_result(
        &self,
        removals: u64,
        effect: Effect,
        is_write: bool,
        result: Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let inner = &self.inner;
        if removals != inner.removals.get() {
            // The disk was removed in between, so the data's state is unknown whatever the result.
            return Err(DiskError::Gone);
        }
        match result {
            Err(DiskError::ReadOnly) => inner.refuses_writes.set(true),
            // The other operations are optional, and can succeed without touching the medium.
            Ok(()) | Err(DiskError::Unsupported) if is_write => inner.refuses_writes.set(result.is_err()),
            _ => {}
        }
        match (&result, effect) {
            (Ok(()), Effect::None) => {}
            (Ok(()), Effect::Cached) => inner.cached.set(inner.cached.get() + 1),
            (Ok(()), Effect::Flushes(covers)) => inner.flushed.set(inner.flushed.get().max(covers)),
            (Err(DiskError::Medium(why) | DiskError::Latched(why)), _) => {
                inner.failure.borrow_mut().get_or_insert_with(|| why.clone());
            }
            (Err(_), _) => {}
        }
        result
    }
}

/// Builds the future of a modifying operation. Every command in flight reserves space for one, so it holds
/// little more than the disk's own future.
macro_rules! change {
    ($this:expr, $effect:expr, $disk:ident => $operation:expr) => {
        change!($this, $effect, $disk => $operation, is_write: false)
    };
    ($this:expr, $effect:expr, $disk:ident => $operation:expr, is_write: $is_write:literal) => {{
        let this = $this.clone();
        async move {
            let removals = this.inner.removals.get();
            let effect = $effect(&this);
            let result = {
                let $disk = this.current()?;
                $operation
            }
            .await;
            if this.may_be_removal(removals, &result) {
                this.wait_for_removal(removals).await;
            }
            this.record_result(removals, effect, $is_write, result)
        }
    }};
}

impl<D: Disk + Clone> Disk for Replaceable<D> {
    fn info(&self) -> DiskInfo {
        self.inner.disk.borrow().as_ref().map_or(self.inner.info.get(), Disk::info)
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let disk = self.current();
        async move { { disk?.read(start, buf) }.await }
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        change!(
            self,
            |_: &Self| Effect::from_durability(durability),
            disk => disk.write(start, data, durability),
            is_write: true
        )
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        change!(self, |this: &Self| Effect::Flushes(this.inner.cached.get()), disk => disk.flush())
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        change!(self, |_: &Self| Effect::Cached, disk => disk.discard(range))
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        change!(
            self,
            |_: &Self| Effect::from_durability(durability),
            disk => disk.write_zeroes(range, free, durability)
        )
    }

    fn allocation(
        &self,
        range: ByteRange,
    ) -> impl Future<Output = Result<Box<[DiskExtent]>, DiskError>> + 'static {
        let disk = self.current();
        async move { { disk?.allocation(range) }.await }
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let disk = self.current();
        async move { { disk?.resize(size_bytes) }.await }
    }
}
