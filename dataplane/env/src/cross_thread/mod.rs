//! The atomics and queues of the code whose use by several threads is checked with loom.
//!
//! Normally these names are those of the standard library, of crossbeam and of atomic-waker. With the feature `loom`,
//! they are stand-ins that report each operation to loom. Loom then runs a test, called a *model*, once for each
//! order of these operations and for each old value that a load may return.

#[cfg(feature = "loom")]
pub mod model;
#[cfg(feature = "loom")]
mod stand_ins;

#[cfg(feature = "loom")]
pub use stand_ins::*;
#[cfg(not(feature = "loom"))]
pub use {
    atomic_waker::AtomicWaker,
    crossbeam_queue::{ArrayQueue, SegQueue},
    std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, fence},
    std::sync::{Arc, Mutex},
};
