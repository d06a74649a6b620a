//! The iSCSI target: the RFC 7143 transport and a SCSI device server (SPC-4, SBC-3) on top of volumes.
//!
//! Dependencies point inward. `server` moves bytes between the sockets, the session and the device server.
//! [`scsi`] translates a command into a volume operation, and its outcome into status and sense data.
//! [`view`] is the configuration that all layers read.
//!
//! **Architecture invariant:** this crate makes no system calls; sockets, time and randomness come from
//! `ashlar-env`. The session and the device server do no I/O at all.

pub mod limits;
pub mod login;
pub mod scsi;
pub mod server;
pub mod session;
pub mod view;
pub mod wire;

// Helpers shared between the integration tests and the unit tests refer to this crate by its external name.
#[cfg(test)]
extern crate self as ashlar_iscsi;
