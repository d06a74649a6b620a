//! The transfer of a snapshot in bounded frames, with a window and cumulative acknowledgements.

use std::time::Duration;

use ashlar_env::Instant;
use bytes::Bytes;

use crate::wire::{Message, TransferId};

/// The number of unacknowledged chunks.
const WINDOW_CHUNKS: usize = 8;
/// The time without progress before the window is sent again. It doubles with each attempt, so that
/// retransmissions do not congest a slow link.
const RETRY: Duration = Duration::from_millis(100);
/// The time without progress before either side abandons a transfer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The sending side of a transfer.
pub struct Sender {
    id: TransferId,
    snapshot: Bytes,
    chunk_bytes: usize,
    acknowledged: usize,
    sent: usize,
    progress_at: Instant,
    retry_after: Duration,
    /// The highest acknowledgement so far, and its time.
    furthest: (usize, Instant),
}

impl Sender {
    pub fn new(now: Instant, term: u64, index: u64, snapshot: Bytes, chunk_bytes: usize) -> Self {
        let checksum = u32::from_le_bytes(*snapshot.last_chunk().expect("a snapshot ends with its checksum"));
        let id = TransferId { term, index, size_bytes: snapshot.len() as u64, checksum };
        Self {
            id,
            snapshot,
            chunk_bytes,
            acknowledged: 0,
            sent: 0,
            progress_at: now,
            retry_after: RETRY,
            furthest: (0, now),
        }
    }

    pub fn index(&self) -> u64 {
        self.id.index
    }

    /// Bytes that are acknowledged again do not count as progress. A transfer prevents compaction, and a
    /// receiver that keeps restarting or cannot install the snapshot would prolong it forever.
    pub fn has_timed_out(&self, now: Instant) -> bool {
        now.since(self.furthest.1) >= TIMEOUT
    }

    /// Handles an acknowledgement. It may be lower than the previous one if the receiver has restarted.
    pub fn acknowledge(&mut self, now: Instant, id: TransferId, received_bytes: u64) {
        if id != self.id {
            return;
        }
        // Raft's response ends a transfer. Until it arrives, retries send the last byte.
        let received = (received_bytes as usize).min(self.snapshot.len() - 1);
        if received > self.acknowledged {
            (self.progress_at, self.retry_after) = (now, RETRY);
        }
        if received > self.furthest.0 {
            self.furthest = (received, now);
        }
        (self.acknowledged, self.sent) = (received, self.sent.max(received));
    }

    /// Returns the next chunk that the window allows.
    pub fn poll(&mut self, now: Instant) -> Option<Message> {
        if now.since(self.progress_at) >= self.retry_after {
            self.retry_after = 2 * now.since(self.progress_at);
            self.sent = self.acknowledged;
        }
        if self.sent >= self.snapshot.len().min(self.acknowledged + WINDOW_CHUNKS * self.chunk_bytes) {
            return None;
        }
        let offset = self.sent;
        self.sent = self.snapshot.len().min(offset + self.chunk_bytes);
        Some(Message::Chunk {
            id: self.id,
            offset: offset as u64,
            data: self.snapshot.slice(offset..self.sent),
        })
    }
}

/// The receiving side. It holds one snapshot, whose memory grows only with the data received.
#[derive(Default)]
pub struct Receiver {
    id: Option<TransferId>,
    data: Vec<u8>,
    /// Chunks that overtook their predecessors, with their offsets.
    early: Vec<(u64, Bytes)>,
    progress_at: Instant,
}

impl Receiver {
    /// Adds a chunk. Returns the number of contiguous bytes received, and the snapshot once it is complete.
    pub fn add(&mut self, now: Instant, id: TransferId, offset: u64, chunk: Bytes) -> (u64, Option<Bytes>) {
        if self.id != Some(id) {
            // A late chunk of an earlier transfer must not displace the current one.
            if self.id.is_some_and(|current| (current.term, current.index) > (id.term, id.index)) {
                return (0, None);
            }
            *self = Self { id: Some(id), progress_at: now, ..Self::default() };
        }
        self.early.push((offset, chunk));
        self.early.sort_by_key(|(offset, _)| *offset);
        self.early.dedup_by_key(|(offset, _)| *offset);
        self.early.retain(|(offset, chunk)| {
            let Some(known) = (self.data.len() as u64).checked_sub(*offset) else { return true };
            if let Some(new) = chunk.get(known as usize..).filter(|new| !new.is_empty()) {
                self.data.extend_from_slice(new);
                self.progress_at = now;
            }
            false
        });
        self.early.truncate(WINDOW_CHUNKS);
        let received = self.data.len() as u64;
        (received, (received == id.size_bytes).then(|| std::mem::take(self).data.into()))
    }

    /// Frees the memory of an abandoned transfer.
    pub fn expire(&mut self, now: Instant) {
        if now.since(self.progress_at) >= TIMEOUT {
            *self = Self::default();
        }
    }
}
