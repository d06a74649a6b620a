//! Counters that any thread can read without waiting for a reactor.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};

use ashlar_volume::qos::ThrottleStats;

use crate::storage::EngineCounters;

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

/// The counters of both targets on one reactor.
#[derive(Clone, Debug)]
pub struct TargetCounters {
    /// The counters of the NVMe/TCP target.
    pub nvme: Arc<ashlar_nvmeof::server::stats::IoStats>,
    /// The counters of the iSCSI target.
    pub iscsi: Arc<ashlar_iscsi::server::stats::IoStats>,
}

/// The work that one reactor has done for the node's pool.
#[derive(Debug, Default)]
pub struct StorageCounters {
    /// The writes that it has submitted to devices.
    pub device_writes: AtomicU64,
    /// The requests of the chunk service that it has received from other nodes.
    pub replica_requests: AtomicU64,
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
