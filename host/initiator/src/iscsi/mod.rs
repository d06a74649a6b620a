//! An iSCSI initiator on plain non-blocking sockets (RFC 7143), with the SCSI commands that a load needs.
//!
//! It is as strict as the NVMe/TCP host: any protocol violation by the target ends the session with a
//! descriptive error. Like all common initiators, it negotiates error recovery level 0, one connection per
//! session, one outstanding R2T per command and in-order data. It does not authenticate.
//!
//! [`Session::log_in`] establishes a session. [`Session::poll`] and [`Session::flush`] transfer commands and
//! data without blocking or allocating.

mod capacity;
pub mod cdb;
mod login;
mod rx;
mod session;
mod state;
mod text;
pub mod wire;

pub use crate::scsi::{Outcome, Residual, Sense};
pub use capacity::Capacity;
pub use login::Negotiated;
pub use session::{Reply, Session};
pub use state::{Completion, Data};

use std::time::Duration;

use crate::Digests;

/// The initiator's identity, its target, and the parameters it offers.
#[derive(Clone, Debug)]
pub struct InitiatorOptions {
    /// Host name or address, and port.
    pub addr: String,
    /// Name of the target.
    pub target: String,
    /// Name of this initiator.
    pub initiator: String,
    /// The logical unit: 0 to 16383.
    pub lun: u16,
    /// Digests to request. Login fails if the target declines them.
    pub digests: Digests,
    /// InitialR2T to offer.
    pub initial_r2t: bool,
    /// ImmediateData to offer.
    pub immediate_data: bool,
    /// MaxRecvDataSegmentLength to declare, in bytes.
    pub data_segment_bytes: u32,
    /// FirstBurstLength to offer, in bytes.
    pub first_burst_bytes: u32,
    /// MaxBurstLength to offer, in bytes.
    pub max_burst_bytes: u32,
    /// Timeout for each setup step.
    pub timeout: Duration,
    /// The secret for one-way CHAP with SHA-256. The user name is that of the initiator.
    pub chap: Option<ChapSecret>,
}

/// A CHAP secret, which `Debug` redacts.
#[derive(Clone)]
pub struct ChapSecret(pub String);

impl std::fmt::Debug for ChapSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(secret)")
    }
}

impl InitiatorOptions {
    /// Returns options for an initiator with a fixed name that uses LUN 0 of `target` at `addr`. It offers
    /// open-iscsi's parameters, without digests, and has a 10 s timeout per step.
    #[must_use]
    pub fn new(addr: &str, target: &str) -> Self {
        Self {
            addr: addr.into(),
            target: target.into(),
            initiator: "iqn.2026-11.io.ashlar:load".into(),
            lun: 0,
            digests: Digests::NONE,
            initial_r2t: false,
            immediate_data: true,
            data_segment_bytes: 256 << 10,
            first_burst_bytes: 256 << 10,
            max_burst_bytes: (16 << 20) - 1024,
            timeout: Duration::from_secs(10),
            chap: None,
        }
    }
}

/// Per-session parameters.
#[derive(Clone, Copy, Debug)]
pub struct SessionOptions {
    /// Index of the session within this process. It is part of the ISID, so that sessions do not replace each
    /// other.
    pub index: u16,
    /// Maximum number of commands in flight: 1 to 4096. The target's command window may allow fewer.
    pub depth: u16,
    /// Maximum transfer size in bytes, which is the size of each payload buffer.
    pub payload_bytes: usize,
    /// Copies read data into per-slot payload buffers. Otherwise read data is discarded and all slots share
    /// one buffer, which keeps write data in the CPU cache.
    pub keep_read_data: bool,
}
