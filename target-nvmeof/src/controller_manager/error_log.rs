//! The Error Information log page (Base, section 5.16.1.2).

use std::collections::VecDeque;

use zerocopy::{FromZeros, IntoBytes};

use crate::view::Fabric;
use crate::wire::Status;
use crate::wire::log::ErrorEntry;

/// Number of most recent entries retained (ELPE + 1).
pub(super) const ERROR_ENTRIES_MAX: usize = 64;
const NO_PARAMETER: u16 = 0xFFFF;

/// A failed I/O command, for the error log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IoError {
    /// Command identifier.
    pub cid: u16,
    /// Completion status.
    pub status: Status,
    /// Starting LBA.
    pub lba: u64,
    /// Namespace identifier.
    pub nsid: u32,
    /// Submission queue identifier.
    pub sqid: u16,
}

/// The error log of one controller.
#[derive(Debug, Default)]
pub(super) struct ErrorLog {
    /// Entries, newest first.
    entries: VecDeque<ErrorEntry>,
    /// Total number of errors.
    pub count: u64,
    /// Number of media errors, included in `count`.
    pub media: u64,
}

impl ErrorLog {
    pub fn add(&mut self, error: &IoError, fabric: Fabric) {
        self.count += 1;
        if matches!(error.status, Status::WRITE_FAULT | Status::UNRECOVERED_READ) {
            self.media += 1;
        }
        self.entries.truncate(ERROR_ENTRIES_MAX - 1);
        self.entries.push_front(ErrorEntry {
            count: self.count.into(),
            sq_id: error.sqid.into(),
            cid: error.cid.into(),
            status: error.status.field().into(),
            parameter: NO_PARAMETER.into(),
            lba: error.lba.into(),
            nsid: error.nsid.into(),
            transport: fabric as u8,
            ..ErrorEntry::new_zeroed()
        });
    }

    /// Builds the log page.
    pub fn page(&self) -> Vec<u8> {
        let mut page: Vec<u8> = self.entries.iter().flat_map(|entry| entry.as_bytes()).copied().collect();
        page.resize(ERROR_ENTRIES_MAX * size_of::<ErrorEntry>(), 0);
        page
    }
}
