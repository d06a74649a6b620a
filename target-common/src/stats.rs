//! The I/O counters of one target on one reactor.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_env::counts::{VolumeCounter, VolumeCounts};
use ashlar_env::units::VolumeId;

/// Totals since startup. The reactor updates them once per time slice; the metrics exporter reads them.
#[derive(Debug, Default)]
pub struct IoStats {
    reads: AtomicU64,
    writes: AtomicU64,
    others: AtomicU64,
    read_bytes: AtomicU64,
    written_bytes: AtomicU64,
    failed: AtomicU64,
    connections: AtomicU64,
    refused: AtomicU64,
    logins: AtomicU64,
    refused_logins: AtomicU64,
    received_pdus: AtomicU64,
    sent_pdus: AtomicU64,
    tls_handshakes: AtomicU64,
    tls_handshake_failures: AtomicU64,
}

/// A snapshot of the counters, or the counts of one batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IoCounts {
    /// Read commands completed.
    pub reads: u64,
    /// Write commands completed.
    pub writes: u64,
    /// Other commands completed, excluding NVMe admin and Fabrics commands.
    pub others: u64,
    /// Bytes sent to hosts by reads.
    pub read_bytes: u64,
    /// Bytes received from hosts by writes.
    pub written_bytes: u64,
    /// Commands, among those counted above, that completed with an error status.
    pub failed: u64,
    /// Connections accepted.
    pub connections: u64,
    /// Connections refused by a limit.
    pub refused: u64,
    /// Successful logins, for discovery or normal sessions (iSCSI only).
    pub logins: u64,
    /// iSCSI logins refused, or NVMe authentications that failed.
    pub refused_logins: u64,
    /// PDUs received (iSCSI only).
    pub received_pdus: u64,
    /// PDUs sent (iSCSI only).
    pub sent_pdus: u64,
    /// TLS handshakes completed (NVMe only).
    pub tls_handshakes: u64,
    /// TLS handshakes that were refused or not completed (NVMe only).
    pub tls_handshake_failures: u64,
}

#[inline]
fn add(counter: &AtomicU64, n: u64) {
    if n > 0 {
        counter.fetch_add(n, Ordering::Relaxed);
    }
}

impl IoStats {
    /// Adds the counts of a batch.
    #[inline]
    pub fn add(&self, batch: &IoCounts) {
        add(&self.reads, batch.reads);
        add(&self.writes, batch.writes);
        add(&self.others, batch.others);
        add(&self.read_bytes, batch.read_bytes);
        add(&self.written_bytes, batch.written_bytes);
        add(&self.failed, batch.failed);
        add(&self.connections, batch.connections);
        add(&self.refused, batch.refused);
        add(&self.logins, batch.logins);
        add(&self.refused_logins, batch.refused_logins);
        add(&self.received_pdus, batch.received_pdus);
        add(&self.sent_pdus, batch.sent_pdus);
        add(&self.tls_handshakes, batch.tls_handshakes);
        add(&self.tls_handshake_failures, batch.tls_handshake_failures);
    }

    /// Returns the current values of the counters.
    #[must_use]
    pub fn snapshot(&self) -> IoCounts {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        IoCounts {
            reads: get(&self.reads),
            writes: get(&self.writes),
            others: get(&self.others),
            read_bytes: get(&self.read_bytes),
            written_bytes: get(&self.written_bytes),
            failed: get(&self.failed),
            connections: get(&self.connections),
            refused: get(&self.refused),
            logins: get(&self.logins),
            refused_logins: get(&self.refused_logins),
            received_pdus: get(&self.received_pdus),
            sent_pdus: get(&self.sent_pdus),
            tls_handshakes: get(&self.tls_handshakes),
            tls_handshake_failures: get(&self.tls_handshake_failures),
        }
    }
}

/// The per-volume counters. A detached volume retains its counters, which continue when it is attached again.
#[derive(Default)]
pub struct VolumeStats(RefCell<BTreeMap<VolumeId, Rc<VolumeCounter>>>);

impl VolumeStats {
    /// Returns the counters of `volume`, creating them on first use.
    #[must_use]
    pub fn counter(&self, volume: VolumeId) -> Rc<VolumeCounter> {
        Rc::clone(self.0.borrow_mut().entry(volume).or_default())
    }

    /// Returns the current values for all volumes.
    #[must_use]
    pub fn snapshot(&self) -> Vec<(VolumeId, VolumeCounts)> {
        self.0.borrow().iter().map(|(&id, counter)| (id, counter.get())).collect()
    }

    /// Drops the counters of a deleted volume.
    pub fn remove(&self, volume: VolumeId) {
        self.0.borrow_mut().remove(&volume);
    }
}
