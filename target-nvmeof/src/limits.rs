//! The target's limits. All limits reported to hosts derive from this module.

use std::time::Duration;

use crate::view::Fabric;

/// Limits that an operator can configure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum data transfer size of a command in bytes (MDTS): a power of two from 128 KiB to
    /// [`ashlar_env::buf::MAX_BYTES`].
    pub max_transfer_bytes: u32,
    /// Maximum number of entries in an I/O queue (MQES + 1): 128 to 1024.
    pub io_queue_entries_max: u16,
    /// Maximum number of I/O queues per controller.
    pub io_queues_max: u16,
    /// Maximum number of controllers across all subsystems.
    pub controllers_max: u16,
    /// Maximum number of connections to the node.
    pub connections_max: u32,
    /// Maximum number of connected queues per host NQN, across all subsystems.
    pub connections_per_host_max: u32,
    /// Maximum number of TCP connections per source address that have not completed Connect and authentication.
    pub unauthenticated_per_address_max: u32,
    /// Timeout for each handshake step: ICReq, Connect, and the whole authentication.
    pub handshake_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_transfer_bytes: 1 << 20,
            io_queue_entries_max: 1024,
            io_queues_max: 64,
            controllers_max: 4096,
            connections_max: 8192,
            connections_per_host_max: 1024,
            unauthenticated_per_address_max: 64,
            handshake_timeout: Duration::from_secs(10),
        }
    }
}

impl Limits {
    /// Returns the maximum number of entries in an I/O queue on `fabric`.
    #[must_use]
    pub fn io_queue_entries_on(&self, fabric: Fabric) -> u16 {
        match fabric {
            Fabric::Rdma => self.io_queue_entries_max.min(RDMA_QUEUE_ENTRIES_MAX),
            Fabric::Tcp => self.io_queue_entries_max,
        }
    }
}

/// Maximum number of entries in a queue over RDMA. Each has a pinned receive buffer for a whole capsule.
pub const RDMA_QUEUE_ENTRIES_MAX: u16 = 128;
/// Maximum in-capsule data size in bytes over RDMA. Linux 5.4 to 5.12 can corrupt larger in-capsule writes.
pub const RDMA_IN_CAPSULE_BYTES: u32 = 4096;
/// Maximum number of entries in an admin queue.
pub const ADMIN_QUEUE_ENTRIES_MAX: u16 = 128;
/// Maximum in-capsule data size in bytes over TCP, on I/O queues (IOCCSZ) and admin queues.
pub const IN_CAPSULE_BYTES: u32 = 8192;
/// Maximum data length of an H2CData PDU in bytes (MAXH2CDATA). It equals the largest transfer, because Linux
/// before 5.17 ignores the field and answers an R2T with a single PDU.
pub const MAX_H2C_DATA_BYTES: u32 = 1 << 20;
/// Abort commands that may be outstanding (ACL + 1).
pub const ABORTS_MAX: u8 = 4;
/// Asynchronous Event Requests that may be outstanding (AERL + 1).
pub const AERS_MAX: u8 = 4;
/// Maximum number of ranges in a Dataset Management command (DMRL).
pub const DSM_RANGES_MAX: u16 = 256;
/// Advisory maximum of logical blocks per Dataset Management command (DMRSL, DMSL). A disk may have to write
/// explicit zeros, and hosts time out slow commands.
pub const DSM_BLOCKS_ADVISED: u32 = 1 << 18;
/// Maximum number of source ranges in a Copy command (MSRC + 1).
pub const COPY_RANGES_MAX: u16 = 128;
/// Maximum size of one Copy source range in bytes (reported in logical blocks as MSSRL).
pub const COPY_RANGE_BYTES_MAX: u32 = 1 << 20;
/// Maximum total size of a Copy command in bytes (reported in logical blocks as MCL).
pub const COPY_BYTES_MAX: u32 = 16 << 20;
