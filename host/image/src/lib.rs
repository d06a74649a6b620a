//! Imports and exports disk images, as an unprivileged client of a local or remote cluster.
//!
//! [`import()`] and [`export()`] copy between a raw file and a volume over NVMe/TCP, through a temporary target.
//! `qemu-img` converts the other formats. The result has a temporary name until it is complete and durable.

mod access;
mod copy;
mod error;
mod export;
mod extents;
mod format;
mod import;
mod qemu;
mod temporary;

pub use export::{ExportOptions, ExportedImage, export};
pub use format::Format;
pub use import::{ImportOptions, import};

/// Observes a transfer, and can cancel it.
pub trait Monitor {
    /// Reports the start of a step, such as "copying".
    fn begin(&self, step: &'static str, total_bytes: u64);
    /// Reports how much of the current step is done.
    fn progress(&self, done_bytes: u64);
    /// Reports a problem that does not fail the transfer.
    fn warn(&self, message: String);
    /// Returns true if the transfer is to delete its temporary objects and fail.
    fn is_cancelled(&self) -> bool;
}
