//! A lane's part in the budgets that it shares with the other lanes of its reactor.

use std::cell::Cell;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::lane::Lane;

/// The lane's limit on unsaved log, and its activity since the budgets were last divided.
pub(crate) struct Budget {
    checkpoint_bytes: Cell<u64>,
    has_loaded_pages: Cell<bool>,
    /// The log's sequence number at the last sample.
    sequence: Cell<Option<u64>>,
}

/// A sample of a lane's use of the budgets.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// The map leaves in memory.
    pub leaves: usize,
    /// True if the lane has missed the map cache since the previous sample.
    pub has_loaded_pages: bool,
    /// True if it has written to its log since then.
    pub has_written: bool,
}

impl Budget {
    pub(crate) fn new(checkpoint_bytes: u64) -> Self {
        let (has_loaded_pages, sequence) = Default::default();
        Self { checkpoint_bytes: Cell::new(checkpoint_bytes), has_loaded_pages, sequence }
    }

    /// Returns the bytes logged at which the next checkpoint starts.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.checkpoint_bytes.get()
    }

    pub(crate) fn note_page_load(&self) {
        self.has_loaded_pages.set(true);
    }
}

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Returns the lane's usage, and starts the next sampling period.
    pub(crate) fn sample_usage(&self) -> Usage {
        let (budget, sequence) = (&self.0.budget, self.0.log().position().sequence);
        Usage {
            leaves: self.0.state().leaves.len(),
            has_loaded_pages: budget.has_loaded_pages.take(),
            has_written: budget.sequence.replace(Some(sequence)).is_some_and(|before| before != sequence),
        }
    }

    /// Makes a shared lane checkpoint after `bytes` of log, if that is less than its configuration allows.
    pub(crate) fn limit_replay(&self, bytes: u64) {
        if self.0.segments.is_shared() {
            self.0.budget.checkpoint_bytes.set(bytes.min(self.0.config.checkpoint_bytes));
        }
    }
}
