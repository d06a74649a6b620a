//! The log in memory, from which the `raft` crate reads. It is ahead of the store by the pending writes.

use std::collections::VecDeque;

use raft::eraftpb::{Entry, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};

use crate::entry::size_bytes;

pub struct Log {
    initial: RaftState,
    /// The index and the term of the entry before the first.
    base: (u64, u64),
    entries: VecDeque<Entry>,
}

impl Log {
    pub fn new(initial: RaftState, base: (u64, u64), entries: Vec<Entry>) -> Self {
        Self { initial, base, entries: entries.into() }
    }

    /// Appends consecutive entries. Returns true if they replace others.
    pub fn append(&mut self, entries: Vec<Entry>) -> bool {
        let Some(first) = entries.first() else { return false };
        assert!(first.index > self.base.0, "compacted entries are committed");
        let kept = (first.index - self.base.0 - 1) as usize;
        assert!(kept <= self.entries.len(), "the log has no gaps");
        let replaces = kept < self.entries.len();
        self.entries.truncate(kept);
        self.entries.extend(entries);
        replaces
    }

    /// Discards the entries up to `index`.
    pub fn compact(&mut self, index: u64) {
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= index) {
            self.base = (entry.index, entry.term);
        }
    }

    /// Returns the entries after `index`.
    pub fn after_mut(&mut self, index: u64) -> impl Iterator<Item = &mut Entry> {
        self.entries.iter_mut().skip(index.saturating_sub(self.base.0) as usize)
    }

    /// Replaces the log with a snapshot.
    pub fn reset(&mut self, index: u64, term: u64) {
        self.entries.clear();
        self.base = (index, term);
    }

    fn get(&self, index: u64) -> raft::Result<&Entry> {
        let offset = index.checked_sub(self.base.0 + 1).ok_or(StorageError::Compacted)?;
        Ok(self.entries.get(offset as usize).ok_or(StorageError::Unavailable)?)
    }
}

impl raft::Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let budget = max_size.into().unwrap_or(u64::MAX);
        let mut entries = Vec::new();
        let mut total = 0;
        for index in low..high {
            let entry = self.get(index)?;
            total += size_bytes(entry);
            if total > budget && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.base.0 { Ok(self.base.1) } else { Ok(self.get(index)?.term) }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.base.0 + self.entries.len() as u64)
    }

    /// Returns a placeholder. The node intercepts the message that carries it, and starts a transfer.
    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let mut snapshot = Snapshot::default();
        (snapshot.mut_metadata().index, snapshot.mut_metadata().term) = self.base;
        Ok(snapshot)
    }
}
