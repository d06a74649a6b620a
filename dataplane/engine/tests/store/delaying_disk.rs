//! A disk wrapper that can delay or corrupt data writes, and records the offset of each write.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::{Disk, DiskError, DiskInfo, Durability};
use ashlar_env::units::ByteRange;
use ashlar_sim::{SimDisk, SimEnv};

/// The gate's controls. Any write other than a 4096-byte page (a header or fences) counts as data.
#[derive(Default)]
pub struct Controls {
    /// Data writes wait while this is set.
    pub hold: Cell<bool>,
    /// Discards wait while this is set.
    pub hold_discards: Cell<bool>,
    /// Data writes corrupt one byte while this is set.
    pub corrupt_data: Cell<bool>,
    /// The byte offset of each write, in issue order.
    pub writes: RefCell<Vec<u64>>,
}

#[derive(Clone)]
pub struct DelayingDisk {
    pub env: SimEnv,
    pub disk: SimDisk,
    pub controls: Rc<Controls>,
}

impl DelayingDisk {
    pub fn new(env: &SimEnv, disk: SimDisk) -> Self {
        Self { env: env.clone(), disk, controls: Rc::default() }
    }
}

impl Disk for DelayingDisk {
    fn info(&self) -> DiskInfo {
        self.disk.info()
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        self.disk.read(start, buf)
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let this = self.clone();
        this.controls.writes.borrow_mut().push(start);
        async move {
            let mut data = data;
            if data.len() != 4096 {
                while this.controls.hold.get() {
                    this.env.sleep_until(this.env.now().plus(Duration::from_millis(1))).await;
                }
                if this.controls.corrupt_data.get() {
                    let mut bytes = data.to_vec();
                    bytes[data.len() / 2] ^= 1;
                    data = Buf::from_heap(bytes.into());
                }
            }
            this.disk.write(start, data, durability).await
        }
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.disk.flush()
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let this = self.clone();
        async move {
            while this.controls.hold_discards.get() {
                this.env.sleep_until(this.env.now().plus(Duration::from_millis(1))).await;
            }
            this.disk.discard(range).await
        }
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.disk.write_zeroes(range, free, durability)
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.disk.resize(size_bytes)
    }
}
