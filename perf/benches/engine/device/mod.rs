//! Memory devices for the benchmarks.

pub mod sparse;

use std::cell::Cell;
use std::future::Future;
use std::rc::Rc;

use ashlar_env::disk::{Disk, DiskError, DiskInfo, Durability};
use ashlar_env::units::ByteRange;
use ashlar_env::{Buf, BufMut, Env, Rng};
use ashlar_runtime::{Device, ReactorEnv};

/// Returns `bytes` of incompressible data.
pub async fn pattern(env: &ReactorEnv, bytes: usize) -> Buf {
    let mut buf = env.buffers().alloc(bytes).await;
    for word in buf.as_chunks_mut::<8>().0 {
        *word = env.random_u64().to_le_bytes();
    }
    buf.freeze()
}

/// Writes all of `device` once, so that page faults do not distort the measurement.
pub async fn touched(device: Device, env: &ReactorEnv) -> Device {
    let some = pattern(env, 1 << 20).await;
    for start in (0..device.info().size_bytes).step_by(1 << 20) {
        device.write(start, some.clone(), Durability::Fua).await.expect("the allocation succeeds");
    }
    device
}

/// A device wrapper that counts written bytes and reports no discard support, because refaulting discarded
/// memory is the kernel's cost, not the engine's.
#[derive(Clone)]
pub struct NoDiscard(pub Device, pub Rc<Cell<u64>>);

impl Disk for NoDiscard {
    fn info(&self) -> DiskInfo {
        DiskInfo { discard_granularity_bytes: 0, ..self.0.info() }
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        self.0.read(start, buf)
    }

    fn read_now(&self, start: u64, out: &mut [u8]) -> bool {
        self.0.read_now(start, out)
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.1.set(self.1.get() + data.len() as u64);
        self.0.write(start, data, durability)
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.0.flush()
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.0.discard(range)
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.0.write_zeroes(range, free, durability)
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.0.resize(size_bytes)
    }
}
