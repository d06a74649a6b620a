//! Provisions volumes and attaches them to a Linux host.
