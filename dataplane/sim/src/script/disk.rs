//! An in-memory disk whose I/O does not allocate.

use std::cell::RefCell;
use std::future::{Future, ready};
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::{Disk, DiskError, DiskInfo, Durability};
use ashlar_env::spawn::yield_now;
use ashlar_env::units::ByteRange;

/// An initially zeroed disk that completes I/O immediately or after one yield. Clones share it.
#[derive(Clone)]
pub struct NoAllocDisk {
    bytes: Rc<RefCell<Vec<u8>>>,
    yields: bool,
}

impl NoAllocDisk {
    /// Creates a disk of `size_bytes`. If `yields` is true, reads and writes yield once before completing.
    #[must_use]
    pub fn new(size_bytes: u64, yields: bool) -> Self {
        Self { bytes: Rc::new(RefCell::new(vec![0; size_bytes as usize])), yields }
    }
}

impl Disk for NoAllocDisk {
    fn info(&self) -> DiskInfo {
        DiskInfo {
            size_bytes: self.bytes.borrow().len() as u64,
            block_bytes: 512,
            physical_block_bytes: 4096,
            volatile_cache: true,
            read_only: false,
            discard_granularity_bytes: 0,
            discard_zeroes: false,
            atomic_write_bytes: 0,
        }
    }

    fn read(&self, start: u64, mut buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let this = self.clone();
        async move {
            if this.yields {
                yield_now().await;
            }
            let len = buf.len();
            buf.copy_from_slice(&this.bytes.borrow()[start as usize..][..len]);
            Ok(buf)
        }
    }

    fn is_memory(&self) -> bool {
        !self.yields
    }

    fn read_now(&self, start: u64, out: &mut [u8]) -> bool {
        if !self.yields {
            out.copy_from_slice(&self.bytes.borrow()[start as usize..][..out.len()]);
        }
        !self.yields
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let this = self.clone();
        async move {
            if this.yields {
                yield_now().await;
            }
            this.bytes.borrow_mut()[start as usize..][..data.len()].copy_from_slice(&data);
            Ok(())
        }
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Ok(()))
    }

    fn discard(&self, _: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Err(DiskError::Unsupported))
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        _: bool,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.bytes.borrow_mut()[range.start as usize..range.end() as usize].fill(0);
        ready(Ok(()))
    }

    fn resize(&self, _: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Err(DiskError::Unsupported))
    }
}
