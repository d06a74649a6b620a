//! The work requests of a connection, from their creation to their completion.

use std::collections::VecDeque;

use ashlar_env::clock::Instant;
use ashlar_env::rdma::{Completion, Work};

use crate::transport::STALL_TIMEOUT;

/// Releases work in order, and no more than the queue pair can hold. Receives need no room, but also wait their turn.
pub(super) struct SendQueue {
    unposted: VecDeque<Work>,
    depth: usize,
    /// The number of sends, writes and reads that have been posted and are incomplete.
    posted: usize,
    /// The number of incomplete sends, writes and reads, posted or not.
    incomplete: usize,
    written_bytes: usize,
    /// When the last of them completed, or the first was added to an idle queue.
    progress_at: Instant,
}

impl SendQueue {
    pub fn new(depth: u16) -> Self {
        Self {
            unposted: VecDeque::new(),
            depth: depth.into(),
            posted: 0,
            incomplete: 0,
            written_bytes: 0,
            progress_at: Instant::default(),
        }
    }

    pub fn push(&mut self, work: Work, now: Instant) {
        if self.is_idle() {
            self.progress_at = now;
        }
        if let Work::Write(data, _) = &work {
            self.written_bytes += data.len();
        }
        self.incomplete += usize::from(!matches!(work, Work::Receive(_)));
        self.unposted.push_back(work);
    }

    /// Returns the next work to post, if there is room for it.
    pub fn pop(&mut self) -> Option<Work> {
        if !matches!(self.unposted.front()?, Work::Receive(_)) {
            if self.posted == self.depth {
                return None;
            }
            self.posted += 1;
        }
        self.unposted.pop_front()
    }

    pub fn completed(&mut self, completion: &Completion, now: Instant) {
        assert!(
            self.posted > 0 && !matches!(completion, Completion::Received(_)),
            "only posted work completes"
        );
        if let Completion::Written(data) = completion {
            self.written_bytes -= data.len();
        }
        self.posted -= 1;
        self.incomplete -= 1;
        self.progress_at = now;
    }

    /// Returns true if every send, write and read has completed.
    pub fn is_idle(&self) -> bool {
        self.incomplete == 0
    }

    /// Returns the total length of the incomplete writes.
    pub fn written_bytes(&self) -> usize {
        self.written_bytes
    }

    /// Returns when the host counts as stalled.
    pub fn deadline(&self) -> Instant {
        if self.is_idle() { Instant::FAR_FUTURE } else { self.progress_at.plus(STALL_TIMEOUT) }
    }
}
