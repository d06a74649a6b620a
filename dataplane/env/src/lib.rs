//! The environment: the only interface through which the engine, the targets and the cluster reach the
//! outside.
//!
//! Code above this crate reaches a disk, a socket, the time, randomness, another task or another reactor
//! only through the traits here. `ashlar-runtime` implements them on Linux, `ashlar-sim` as a deterministic
//! simulator; one conformance suite (`ashlar-sim`, `conformance`) runs against both.
//!
//! The crate also holds the building blocks that this code shares: buffers ([`buf`]), sets of futures
//! ([`slots`]) and synchronization between tasks ([`sync`]).
//!
//! **Architecture invariant:** this crate depends on no other Ashlar crate, makes no system call and has no
//! `unsafe`.

pub mod buf;
pub mod clock;
pub mod counts;
pub mod cross_thread;
pub mod disk;
pub mod ipc;
pub mod join;
pub mod memcpy;
pub mod mesh;
pub mod net;
pub mod overlay;
mod planted;
pub mod rdma;
pub mod rejection;
pub mod reservation;
pub mod rng;
pub mod share;
pub mod slots;
pub mod spawn;
pub mod stripes;
pub mod sync;
pub mod time_slice;
pub mod timeout;
pub mod units;
pub mod volume;
pub mod vote;
pub mod watch;

pub use buf::{Buf, BufMut, BufPool};
pub use clock::{Clock, Instant};
pub use disk::{Disk, DiskError, DiskInfo};
pub use mesh::{Mesh, ReactorId};
pub use net::{Listener, Net, Stream};
pub use rng::Rng;
pub use slots::{SlotId, Slots};
pub use spawn::Spawn;
pub use stripes::Stripes;
pub use volume::{Volume, VolumeError};
pub use vote::CommitVote;

/// The environment handed to a reactor's tasks. Combines the traits of this crate.
///
/// Cloning is cheap (a reference count); each reactor has its own.
pub trait Env: Clock + Rng + Spawn + Net + Clone + 'static {
    /// Returns this reactor's buffer pool for host data.
    fn buffers(&self) -> &BufPool;

    /// Creates an independent pool for the node's internal use. A task may wait on it while holding a buffer
    /// from another pool. As long as slab memory lasts, devices access it as directly as that of
    /// [`Self::buffers`].
    fn pool(&self, plan: buf::PoolPlan) -> BufPool {
        BufPool::on_heap(plan)
    }

    /// Returns this reactor's access to RDMA devices, unless the environment has no notion of them.
    fn rdma(&self) -> Option<&dyn rdma::Rdma> {
        None
    }
}
