//! The environment on Linux: one reactor per chosen core, its sockets, devices and links.
//!
//! A reactor is a pinned thread with one glommio executor. One of its tasks, the poller, drives Ashlar's own
//! event sources: an edge-triggered epoll set, an io_uring for disks, timers, and the links to the other
//! reactors. glommio only schedules tasks. No I/O goes through it, and the thread sleeps in Ashlar's epoll
//! set.
//!
//! | Module | Contents |
//! |---|---|
//! | `runtime`, `env` | startup and shutdown of the reactors; the `ashlar-env` traits on one reactor |
//! | `reactor` | the event loop, tasks and wakers, timers |
//! | `messaging` | queues between reactors and from other threads, and cross-thread wakeups |
//! | `cross_thread`, `models` | the primitives that loom replaces; the tests that run reactors under loom |
//! | `net` | TCP sockets |
//! | `rdma` | RDMA connections, on rdma-core |
//! | `ipc` | Unix sockets, shared memory and eventfds of other processes |
//! | `disk` | device backends, backend selection, disk identity |
//! | `uring` | io_uring submission and completion, and the mapping of its errors |
//! | `vfio` | PCI access, DMA mappings and driver binding for the userspace NVMe driver |
//! | `memory` | I/O buffer slabs and hugepages |
//! | `sys` | system call wrappers, resource limits, NUMA topology |
//!
//! **Architecture invariant:** this is the only crate that uses glommio or io-uring, that makes system calls,
//! and (apart from the FFI leaves of `ashlar-codec`) that contains `unsafe`. It has no protocol logic.

mod config;
#[cfg(target_arch = "x86_64")]
mod crc;
mod cross_thread;
mod disk;
mod env;
mod inbox;
mod ipc;
mod memory;
mod messaging;
#[cfg(all(test, feature = "loom"))]
mod models;
mod net;
mod poller;
mod rdma;
mod reactor;
mod runtime;
mod stats;
mod sys;
mod topology;
mod uring;
mod vfio;

pub use config::{BufferRegistration, RuntimeConfig, Spin, usable_cores};
pub use disk::Device;
pub use disk::backend::Backend;
pub use disk::open::{OpenDevice, OpenError, OpenOptions};
pub use disk::probe::{DiskNames, DiskProbe, DiskStack, unclaimed_block_devices};
pub use env::ReactorEnv;
pub use ipc::{Descriptor, EventFdReceiver, EventFdSender, LocalSocket, SharedMapping, SocketListener};
pub use ipc::{receive_with_descriptors, sealed_memory, send_with_descriptors};
pub use messaging::mesh::MeshEnd;
pub use messaging::reply::{NoReply, Reply, spawn_blocking};
pub use net::{Accepted, TcpListener, TcpStream, listen_freebind};
pub use runtime::{ReactorHandle, Runtime, StartError};
pub use stats::{Counter, ReactorStats};
pub use sys::fs::free_bytes;
pub use sys::resources::Resources;
pub use topology::Topology;
pub use vfio::bind::{BindError, BindStep, Sysfs};
pub use vfio::controller::{ControllerReport, controllers};
pub use vfio::{PCI_PREFIX, ParsePciAddressError, PciAddress, PciPath, VfioError};

/// Returns the value of an environment variable that only tests set. Always `None` without the feature `testing`.
#[inline]
#[must_use]
pub fn test_variable(name: &str) -> Option<String> {
    if cfg!(feature = "testing") { std::env::var(name).ok() } else { None }
}
