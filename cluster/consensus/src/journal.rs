//! The queue of changes for the store, and of the frames that wait for them.
//!
//! One write is in flight at a time, and changes accumulate meanwhile. A held frame leaves only in exchange
//! for a [`Persisted`], which only a successful sync creates.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ashlar_env::Instant;
use bytes::Bytes;

use crate::storage::{Change, Storage, StorageError};
use crate::stored;
use crate::wire::Transmit;

/// Bound on the frames that wait for a stalled disk. Further frames are dropped, as by the network.
const HELD_BYTES_MAX: usize = 16 << 20;
const HELD_FRAMES_MAX: usize = 4096;
/// The amount of pending changes above which the node accepts no more entries.
const PENDING_BYTES_MAX: usize = 64 << 20;

/// A store is slow once [`SLOW_WRITES`] writes in a row have each taken this long.
const SLOW_WRITE: Duration = Duration::from_millis(200);
/// More than one, because a pause of the process prolongs a write too.
const SLOW_WRITES: u32 = 3;
/// The age at which a write counts as hung.
const HUNG_WRITE: Duration = Duration::from_secs(5);

/// The way in which a store delays its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreDelay {
    /// The recent writes were slow. The last one took this long.
    Slow(Duration),
    /// A write has been in flight for this long.
    Hung(Duration),
}

/// Changes to make durable. It may be sent to another thread.
#[derive(Debug)]
#[must_use = "the node makes no progress until this write is persisted"]
pub struct Write {
    receipt: Persisted,
    changes: Vec<Change>,
    /// True if the node can withdraw the entries after a failure, and must then know whether they were stored.
    is_withdrawable: bool,
}

/// A [`Write`] that failed, for [`Node::write_failed`](crate::Node::write_failed).
#[derive(Debug)]
#[must_use = "the node makes no progress until it receives this"]
pub struct FailedWrite {
    /// The cause.
    pub error: StorageError,
    write: Write,
    /// True if the store was read after the failure, and has none of the write's entries.
    pub(crate) is_absent: bool,
}

/// Proof that a [`Write`] is durable, for [`Node::persisted`](crate::Node::persisted).
#[derive(Debug)]
#[must_use = "the node makes no progress until it receives this proof"]
pub struct Persisted {
    boot: u64,
    batch: u64,
}

impl Write {
    /// Writes and syncs the changes. Blocks.
    ///
    /// # Errors
    /// If the storage failed.
    pub fn persist(self, storage: &mut impl Storage) -> Result<Persisted, FailedWrite> {
        match storage.write(&self.changes).and_then(|()| storage.sync()) {
            Ok(()) => Ok(self.receipt),
            Err(error) => {
                let is_absent = self.is_withdrawable && self.is_absent_from(storage);
                Err(FailedWrite { error, write: self, is_absent })
            }
        }
    }

    fn is_absent_from(&self, storage: &impl Storage) -> bool {
        let entries = self.changes.iter().filter_map(|change| match change {
            Change::Put(key, value) => Some((stored::entry_index(*key)?, value)),
            Change::Delete(..) | Change::Purge => None,
        });
        let entries: BTreeMap<u64, &Bytes> = entries.collect();
        let mut is_present = false;
        let scanned = storage.scan(&mut |key, value| {
            let written = stored::entry_index(key).and_then(|index| entries.get(&index));
            is_present |= written.is_some_and(|written| written[..] == *value);
        });
        scanned.is_ok() && !is_present
    }
}

/// A local snapshot that is written one chunk per batch, so that it does not delay the log.
struct Saving {
    index: u64,
    snapshot: Bytes,
    offset: usize,
    /// Whether the store is purged once the snapshot has replaced the log.
    purge: bool,
}

pub struct Journal {
    boot: u64,
    chunk_bytes: usize,
    pending: Vec<Change>,
    pending_bytes: usize,
    /// A change that waits for the next batch, without causing one.
    deferred: Option<Change>,
    /// True if the last batch failed, so that the next one includes its changes.
    has_failed: bool,
    /// The number of the last batch that was handed out, and of the last that is durable.
    issued: u64,
    durable: u64,
    issued_at: Instant,
    completed_at: Instant,
    /// The duration of the last completed write, and the number of slow ones in a row.
    write_time: Duration,
    slow_writes: u32,
    saving: Option<Saving>,
    held: VecDeque<(u64, Transmit)>,
    held_bytes: usize,
}

impl Journal {
    pub fn new(boot: u64, chunk_bytes: usize) -> Self {
        Self {
            boot,
            chunk_bytes,
            pending: Vec::new(),
            pending_bytes: 0,
            deferred: None,
            has_failed: false,
            issued: 0,
            durable: 0,
            issued_at: Instant(0),
            completed_at: Instant(0),
            write_time: Duration::ZERO,
            slow_writes: 0,
            saving: None,
            held: VecDeque::new(),
            held_bytes: 0,
        }
    }

    pub fn push(&mut self, change: Change) {
        self.pending_bytes += 64;
        if let Change::Put(key, value) = &change {
            // The commit index changes often, and only its last value matters.
            if matches!(self.pending.last(), Some(Change::Put(last, _)) if last == key) {
                self.pending.pop();
            }
            self.pending_bytes += value.len();
        }
        self.pending.push(change);
    }

    /// Replaces the deferred change.
    pub fn defer(&mut self, change: Change) {
        self.deferred = Some(change);
    }

    /// Makes the deferred change pending.
    pub fn push_deferred(&mut self) {
        if let Some(change) = self.deferred.take() {
            self.push(change);
        }
    }

    /// Puts the changes of the failed write back in front of the pending ones. Repeating them is harmless if
    /// they were stored.
    pub fn requeue(&mut self, failed: FailedWrite) {
        self.assert_in_flight(&failed.write.receipt);
        self.pending.splice(..0, failed.write.changes);
        self.has_failed = true;
    }

    /// Replaces the value of each pending change that has the key of one of `puts`.
    pub fn replace(&mut self, puts: impl Iterator<Item = Change>) {
        let puts =
            puts.filter_map(|put| if let Change::Put(key, value) = put { Some((key, value)) } else { None });
        let values: BTreeMap<_, _> = puts.collect();
        for change in &mut self.pending {
            if let Change::Put(key, value) = change
                && let Some(new) = values.get(key)
            {
                value.clone_from(new);
            }
        }
    }

    /// Returns the number of the batch that completes all changes so far.
    pub fn barrier(&self) -> u64 {
        self.issued + u64::from(!self.pending.is_empty())
    }

    pub fn is_durable(&self, batch: u64) -> bool {
        batch <= self.durable
    }

    pub fn is_full(&self) -> bool {
        self.pending_bytes > PENDING_BYTES_MAX
    }

    pub fn is_slow(&self) -> bool {
        self.slow_writes >= SLOW_WRITES
    }

    pub fn delay(&self, now: Instant) -> Option<StoreDelay> {
        let age = now.since(self.issued_at);
        if self.issued > self.durable && age >= HUNG_WRITE {
            return Some(StoreDelay::Hung(age));
        }
        self.is_slow().then_some(StoreDelay::Slow(self.write_time))
    }

    /// Returns for how long there has been nothing to write.
    pub fn idle_time(&self, now: Instant) -> Duration {
        if self.is_durable(self.barrier()) { now.since(self.completed_at) } else { Duration::ZERO }
    }

    pub fn is_saving(&self) -> bool {
        self.saving.is_some()
    }

    /// Starts to save a local snapshot, whose index is above that of the stored one.
    pub fn save(&mut self, index: u64, snapshot: Bytes, purge: bool) {
        self.push(stored::delete_chunks(index, u64::MAX));
        self.saving = Some(Saving { index, snapshot, offset: 0, purge });
    }

    /// Replaces the stored log with a leader's snapshot, in one batch.
    pub fn install(&mut self, index: u64, snapshot: &Bytes) {
        self.saving = None;
        stored::install(index, snapshot, self.chunk_bytes).into_iter().for_each(|change| self.push(change));
    }

    /// Holds a frame until `batch` is durable.
    pub fn hold(&mut self, batch: u64, transmit: Transmit) {
        if self.held_bytes < HELD_BYTES_MAX && self.held.len() < HELD_FRAMES_MAX {
            self.held_bytes += transmit.frame.len();
            self.held.push_back((batch, transmit));
        }
    }

    pub fn poll_write(&mut self, now: Instant, is_withdrawable: bool) -> Option<Write> {
        let is_retry = std::mem::take(&mut self.has_failed);
        if self.issued > self.durable && !is_retry {
            return None;
        }
        if let Some(Saving { index, snapshot, offset, purge }) = self.saving.take_if(|_| !is_retry) {
            let end = snapshot.len().min(offset + self.chunk_bytes);
            self.push(stored::put_chunk(index, offset, snapshot.slice(offset..end)));
            if end < snapshot.len() {
                self.saving = Some(Saving { index, snapshot, offset: end, purge });
            } else {
                self.push(stored::put_snapshot_index(index));
                self.push(stored::delete_chunks(0, index - 1));
                self.push(stored::delete_entries(0, index));
                if purge {
                    self.push(Change::Purge);
                }
            }
        }
        if self.pending.is_empty() {
            return None;
        }
        self.push_deferred();
        (self.issued, self.issued_at, self.pending_bytes) = (self.issued + 1, now, 0);
        let receipt = Persisted { boot: self.boot, batch: self.issued };
        // Reading the store is expensive, and the first failure has ended all proposals.
        let is_withdrawable = is_withdrawable && !is_retry;
        Some(Write { receipt, changes: std::mem::take(&mut self.pending), is_withdrawable })
    }

    fn assert_in_flight(&self, receipt: &Persisted) {
        assert_eq!((receipt.boot, receipt.batch), (self.boot, self.issued), "another node's write");
    }

    /// Completes the write in flight, and moves the frames that waited for it to `outbox`.
    pub fn complete(&mut self, now: Instant, receipt: Persisted, outbox: &mut VecDeque<Transmit>) {
        self.assert_in_flight(&receipt);
        (self.durable, self.completed_at, self.write_time) = (receipt.batch, now, now.since(self.issued_at));
        self.slow_writes = if self.write_time >= SLOW_WRITE { self.slow_writes.saturating_add(1) } else { 0 };
        for (batch, transmit) in std::mem::take(&mut self.held) {
            if self.is_durable(batch) {
                self.held_bytes -= transmit.frame.len();
                outbox.push_back(transmit);
            } else {
                self.held.push_back((batch, transmit));
            }
        }
    }
}
