//! Counters that any thread can read without waiting for a reactor.

use std::sync::{Arc, Mutex, PoisonError};

use ashlar_volume::qos::ThrottleStats;

use crate::storage::EngineCounters;

/// The counters of a node, for its metrics. Clones share them.
#[derive(Clone, Debug)]
pub struct Counters {
    /// The counters of the targets, by data reactor.
    pub reactors: Vec<TargetCounters>,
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
