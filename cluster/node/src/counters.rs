//! Counters that any thread can read without waiting for a reactor.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};

use ashlar_api::ScrubView;
use ashlar_engine::store::MessageCounters;
use ashlar_volume::qos::ThrottleStats;

/// The counters of a node, for its metrics. Clones share them.
#[derive(Clone, Debug)]
pub struct Counters {
    /// The counters of the targets, by data reactor.
    pub reactors: Vec<TargetCounters>,
    /// The counters of device I/O and replica traffic, by data reactor.
    pub storage: Vec<Arc<StorageCounters>>,
    /// The counters of scrubbing and repair.
    pub engine: Arc<EngineCounters>,
    /// The delays that QoS limits have caused.
    pub throttles: ThrottleTable,
}

/// The counters of the targets on one reactor.
#[derive(Clone, Debug)]
pub struct TargetCounters {
    /// The counters of the NVMe/TCP target.
    pub nvme: Arc<ashlar_nvmeof::server::stats::IoStats>,
    /// The counters of the iSCSI target.
    pub iscsi: Arc<ashlar_iscsi::server::stats::IoStats>,
    /// The counters of the vhost-user-blk target.
    pub vhost: Arc<ashlar_vhost::server::IoStats>,
}

/// The work that one reactor has done for the node's pool and its lanes.
#[derive(Debug, Default)]
pub struct StorageCounters {
    /// The writes that it has submitted to devices.
    pub device_writes: AtomicU64,
    /// The requests of the chunk service that it has received from other nodes.
    pub replica_requests: AtomicU64,
    /// The bytes that it has sent to other nodes.
    pub peer_sent_bytes: Arc<AtomicU64>,
    /// The operations on log-structured volumes that it has executed.
    pub volume_operations: Arc<AtomicU64>,
    /// The messages about chunks that it has received from other reactors.
    pub messages: Arc<MessageCounters>,
}

/// The kind of a limited object (`volume` or `host`), its name, and the delays that its limits have caused.
pub type ThrottleRow = (&'static str, String, Arc<ThrottleStats>);

/// The volumes and hosts that have QoS limits. Clones share the table.
#[derive(Clone, Debug, Default)]
pub struct ThrottleTable(Arc<Mutex<Vec<ThrottleRow>>>);

impl ThrottleTable {
    /// Returns the current rows.
    #[must_use]
    pub fn rows(&self) -> Vec<ThrottleRow> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn replace(&self, rows: Vec<ThrottleRow>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = rows;
    }
}

/// The engine's scrub and repair counters. They are updated every 5 s, and any thread may read them.
#[derive(Debug, Default)]
pub struct EngineCounters {
    /// Bytes that scrubbing has verified since the node started.
    pub scrubbed_bytes: AtomicU64,
    /// Blocks, pages and records that are currently known to be corrupt.
    pub corruptions: AtomicU64,
    /// The combined scrub progress of all groups; `None` if no group is scrubbed.
    pub scrub: Mutex<Option<ScrubView>>,
    /// Replicas that were repaired since the node started.
    pub repaired: AtomicU64,
    /// Repairs that failed since the node started, because no other replica had the data.
    pub unrepaired: AtomicU64,
}
