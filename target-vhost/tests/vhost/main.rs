//! The target in the simulator, with the guest and the volume of `ashlar_target_sim::vhost`.

mod hostile;
mod lifecycle;
mod requests;

use ashlar_target_sim::vhost::{Bed, Layout, run};
use ashlar_vhost::block::Status;

const LAYOUT: Layout = Layout { queues: 2, depth: 4, payload_bytes: 16 << 10 };
const OK: u8 = Status::Ok as u8;
const IO_ERROR: u8 = Status::IoError as u8;
const UNSUPPORTED: u8 = Status::Unsupported as u8;

/// Runs `script` with a few schedules.
fn check(script: impl AsyncFnOnce(&Bed) + Copy + 'static) {
    for seed in 0..4 {
        run(seed, script).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

/// Returns bytes that differ between any two nearby sectors.
fn pattern(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|index| (index % 251) as u8 + 1).collect()
}

/// Returns the kinds of the operations that have started since the last call, apart from reads.
fn started(bed: &Bed) -> Vec<&'static str> {
    bed.disk.started.take().into_iter().map(|(_, kind)| kind).collect()
}
