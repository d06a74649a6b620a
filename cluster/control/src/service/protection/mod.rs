//! The control plane's part of data protection.

mod file_probes;
pub(super) mod scheduler;
pub(super) mod temporaries;
pub(super) mod transfer;
