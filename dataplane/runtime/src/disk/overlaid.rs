//! A device under a copy-on-write overlay, which leaves it unmodified.

use std::future::{Future, ready};
use std::pin::Pin;
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::{Disk, DiskError, DiskInfo, Durability};
use ashlar_env::overlay::Overlay;
use ashlar_env::units::ByteRange;

use super::Device;

/// A device under an overlay. Clones refer to the same disk.
#[derive(Clone)]
pub(crate) struct OverlaidDisk(Rc<Inner>);

struct Inner {
    below: Device,
    overlay: Overlay,
}

impl OverlaidDisk {
    pub(crate) fn new(below: Device) -> Self {
        let overlay = Overlay::new(below.info());
        Self(Rc::new(Inner { below, overlay }))
    }
}

impl Disk for OverlaidDisk {
    fn info(&self) -> DiskInfo {
        self.0.overlay.info()
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        // Boxed to avoid a recursive type: a `Device` future contains this one.
        let read: Pin<Box<dyn Future<Output = Result<BufMut, DiskError>>>> =
            Box::pin(self.0.below.read(start, buf));
        let inner = Rc::clone(&self.0);
        async move {
            let mut buf = read.await?;
            inner.overlay.apply(start, &mut buf);
            Ok(buf)
        }
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(self.0.overlay.write(start, &data))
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
        ready(self.0.overlay.write_zeroes(range))
    }

    fn resize(&self, _: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Err(DiskError::Unsupported))
    }
}
