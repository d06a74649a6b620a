//! The control plane's part of data protection.

pub(super) mod scheduler;
pub(super) mod temporaries;
pub(super) mod transfer;
