//! A volume in memory that outlasts the crashes of its node, and whose operations a test can hold or fail.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::buf::MAX_BYTES;
use ashlar_env::disk::Durability;
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::WaitList;
use ashlar_env::units::{BlockRange, BlockSize, VolumeId};
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Buf, Rng, Volume, VolumeError};
use ashlar_sim::SimEnv;
use ashlar_sim::conformance::sleep;
use uuid::Uuid;

/// The size of a [`Disk`] until a test changes it.
pub const DISK_BYTES: u64 = 4 << 20;

/// The state of the volume. It panics at an operation that a target must not issue.
pub struct Disk {
    /// Its properties.
    pub info: Cell<VolumeInfo>,
    /// Its contents.
    pub bytes: RefCell<Vec<u8>>,
    /// The error with which every operation ends.
    pub error: RefCell<Option<VolumeError>>,
    /// The longest time before an operation takes effect, and from then until it completes.
    pub delay_max: Cell<Duration>,
    /// The session and the kind of each operation that has started, apart from reads.
    pub started: RefCell<Vec<(u64, &'static str)>>,
    is_held: Cell<bool>,
    released: WaitList,
}

impl Default for Disk {
    fn default() -> Self {
        let info = VolumeInfo {
            id: VolumeId(Uuid::from_u128(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef)),
            block_size: BlockSize::B512,
            blocks: DISK_BYTES / 512,
            read_only: false,
            volatile_cache: true,
            thin: true,
            unmap_granularity_blocks: 8,
            preferred_write_blocks: 8,
            atomic_write_blocks: 1,
            atomic_boundary_blocks: 0,
        };
        Self {
            info: Cell::new(info),
            bytes: RefCell::new(vec![0; DISK_BYTES as usize]),
            error: RefCell::default(),
            delay_max: Cell::new(Duration::from_micros(200)),
            started: RefCell::default(),
            is_held: Cell::new(false),
            released: WaitList::default(),
        }
    }
}

impl Disk {
    /// Makes operations wait before they take effect, or lets them continue.
    pub fn set_held(&self, is_held: bool) {
        self.is_held.set(is_held);
        self.released.notify();
    }

    /// Sets the size of the volume and of its blocks.
    pub fn set_geometry(&self, bytes: u64, block_size: BlockSize) {
        self.info.update(|info| VolumeInfo { blocks: bytes >> block_size.shift(), block_size, ..info });
        self.bytes.borrow_mut().resize(bytes as usize, 0);
    }

    fn span(&self, range: BlockRange) -> Range<usize> {
        assert!(range.blocks() > 0, "a range is empty");
        let shift = self.info.get().block_size.shift();
        (range.first().0 << shift) as usize..(range.end().0 << shift) as usize
    }

    fn apply(&self, operation: &Operation) -> Result<Outcome, VolumeError> {
        self.error.borrow().clone().map_or(Ok(()), Err)?;
        let mut bytes = self.bytes.borrow_mut();
        match operation {
            Operation::Read { range } => {
                assert!(self.span(*range).len() <= MAX_BYTES, "a read is too large");
                return Ok(Outcome::Data(Buf::from_heap(Arc::from(&bytes[self.span(*range)]))));
            }
            Operation::Write { range, data, .. } => bytes[self.span(*range)].copy_from_slice(data),
            Operation::WriteZeroes { range, .. } => bytes[self.span(*range)].fill(0),
            Operation::Unmap { ranges } => ranges.iter().for_each(|range| bytes[self.span(*range)].fill(0)),
            Operation::Flush => {}
            other => panic!("virtio-blk has no {other:?}"),
        }
        Ok(Outcome::Done)
    }
}

/// A node's handle to a [`Disk`].
#[derive(Clone)]
pub struct DiskHandle {
    pub(super) env: SimEnv,
    pub(super) disk: Rc<Disk>,
}

impl DiskHandle {
    async fn delay(&self) {
        yield_now().await;
        let nanoseconds = self.env.random_below(self.disk.delay_max.get().as_nanos() as u64);
        sleep(&self.env, Duration::from_nanos(nanoseconds)).await;
    }
}

impl Volume for DiskHandle {
    fn info(&self) -> VolumeInfo {
        self.disk.info.get()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        let kind = match operation {
            Operation::Write { durability: Durability::Fua, .. } => Some("durable write"),
            Operation::Write { .. } => Some("write"),
            Operation::WriteZeroes { free: true, .. } => Some("freeing zeros"),
            Operation::WriteZeroes { .. } => Some("zeros"),
            Operation::Unmap { .. } => Some("unmap"),
            Operation::Flush => Some("flush"),
            _ => None,
        };
        self.disk.started.borrow_mut().extend(kind.map(|kind| (issuer.session, kind)));
        let this = self.clone();
        async move {
            this.delay().await;
            this.disk.released.wait_until(|| !this.disk.is_held.get()).await;
            let result = this.disk.apply(&operation);
            this.delay().await;
            result
        }
    }

    fn try_execute(&self, _: Issuer, operation: &Operation) -> Option<Outcome> {
        let is_read = matches!(operation, Operation::Read { .. });
        let is_immediate = is_read && !self.disk.is_held.get() && self.env.random_below(2) == 0;
        is_immediate.then(|| self.disk.apply(operation).ok()).flatten()
    }
}
