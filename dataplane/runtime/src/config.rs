//! Runtime configuration.

use std::time::Duration;

/// When an idle reactor stops polling and sleeps in the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spin {
    /// Never: it busy-polls and uses its whole core.
    Always,
    /// After polling idle for this long, or immediately while events are too rare for polling to pay off.
    Adaptive(Duration),
}

impl Spin {
    /// Always sleep at once.
    pub const NEVER: Self = Self::Adaptive(Duration::ZERO);
}

/// Whether I/O buffers are registered with io_uring. Registration saves a page lookup per disk operation, but
/// pins all buffers at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BufferRegistration {
    /// Only if they are in hugepages, which are resident anyway.
    Hugepages,
    /// Always. Even an idle reactor then has all its buffers resident.
    Always,
    /// Never.
    Never,
}

/// The configuration of a runtime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuntimeConfig {
    /// The cores to run on, one reactor each. A core may be listed more than once.
    pub cores: Vec<usize>,
    /// Whether each reactor and its buffers are bound to its core. Otherwise only the length of `cores` matters.
    pub pin: bool,
    /// When an idle reactor sleeps.
    pub spin: Spin,
    /// The size of each reactor's host buffer pool, in bytes. The node's internal pools get the same amount
    /// again. Memory is committed on first use.
    pub buffer_bytes: usize,
    /// Whether the buffers are registered with io_uring.
    pub register: BufferRegistration,
    /// How many messages each link between two reactors holds.
    pub link_capacity: usize,
    /// Maximum number of queued requests from other threads, per reactor.
    pub inbox_capacity: usize,
    /// Maximum number of disk operations that a reactor has in the kernel for one disk; further ones wait. A power of two.
    pub ring_depth: u32,
    /// Maximum number of io_uring worker threads per reactor; `None` allows one per operation.
    pub ring_workers_max: Option<u32>,
    /// Fixed size of each buffer of an accepted socket, in bytes; `None` lets the kernel autotune them.
    pub socket_buffer_bytes: Option<u32>,
}

impl Default for RuntimeConfig {
    fn default() -> Self {
        Self {
            cores: vec![0],
            pin: true,
            spin: Spin::Adaptive(Duration::from_micros(50)),
            buffer_bytes: 64 << 20,
            register: BufferRegistration::Hugepages,
            link_capacity: 1024,
            inbox_capacity: 256,
            ring_depth: 512,
            ring_workers_max: None,
            socket_buffer_bytes: None,
        }
    }
}

/// Returns the cores that this process may run on, in ascending order.
#[must_use]
pub fn usable_cores() -> Vec<usize> {
    crate::sys::allowed_cores()
}
