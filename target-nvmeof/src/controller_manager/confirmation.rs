//! Session confirmation: proves that a host still used its controller after a given moment.
//!
//! A controller cannot ping its host, but it can complete an Asynchronous Event Request, which the host replaces.
//! A new request alone proves nothing, because it may have been in flight. It proves that the host has seen a
//! particular completion in two cases:
//!
//! * It reuses that completion's CID. A host must not reuse a CID while the command is outstanding.
//! * Without that completion, the host would have more than [`AERS_MAX`] requests outstanding.
//!
//! Linux reuses its one CID, so it needs one round trip. No host needs more than [`AERS_MAX`].

use std::collections::VecDeque;

use ashlar_env::clock::Instant;

use super::controller::ControllerKey;
use ashlar_target_common::confirmation::{Confirmation, ProbeHistory};

use crate::limits::AERS_MAX;

/// DW0 of a probe: a One-Shot event (type 4h), which has no log page and is not masked, with event information
/// that no specification defines. Linux and SPDK only submit a new request. A notice would make Linux rescan or
/// read a log page, and each of the other types would make it send a uevent.
pub(super) const PROBE_RESULT: u32 = 0x00_FF_04;

/// A requested confirmation; see [`ControllerManager::confirm`](super::ControllerManager::confirm).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    pub(super) key: ControllerKey,
    pub(super) session: u64,
    pub(super) number: u64,
}

/// The confirmations of one controller. They are numbered from 1 in the order of their requests.
#[derive(Debug, Default)]
pub(super) struct Probes {
    requested: u64,
    proven: u64,
    /// True if an event request must be completed, with a probe if no event is pending.
    is_due: bool,
    /// The completions that the host may not have seen, oldest first: the CID, and the latest confirmation
    /// that was requested before it.
    unseen: VecDeque<(u16, u64)>,
    has_had_request: bool,
    history: ProbeHistory,
}

impl Probes {
    /// Starts a confirmation, and returns its number. `last_traffic` is the time of the host's latest command.
    pub fn request(&mut self, now: Instant, last_traffic: Instant) -> u64 {
        self.history.record_request(now, last_traffic);
        (self.requested, self.is_due) = (self.requested + 1, true);
        self.requested
    }

    /// Returns the state of confirmation `number`, for a controller that was created at `connected`.
    pub fn state(&self, number: u64, has_enabled_events: bool, connected: Instant) -> Confirmation {
        // Linux enables events before it starts I/O, but its first write may overtake its first request.
        let uses_events = self.has_had_request || has_enabled_events;
        if self.proven >= number {
            Confirmation::Proven
        } else if !uses_events || self.history.ignores_probes() {
            Confirmation::Unprovable { began: connected }
        } else {
            Confirmation::Pending
        }
    }

    pub fn is_due(&self) -> bool {
        self.is_due
    }

    /// Records the completion of event request `cid`, for any event.
    pub fn record_completion(&mut self, cid: u16) {
        self.unseen.push_back((cid, self.requested));
        self.is_due = false;
    }

    /// Records the arrival of event request `cid`, with which the controller holds `outstanding` requests.
    pub fn record_request(&mut self, cid: u16, outstanding: usize) {
        self.has_had_request = true;
        let by_cid = self.unseen.iter().rposition(|(completed, _)| *completed == cid).map_or(0, |at| at + 1);
        let by_count = (outstanding + self.unseen.len()).saturating_sub(usize::from(AERS_MAX));
        if let Some((_, number)) = self.unseen.drain(..by_cid.max(by_count)).next_back() {
            self.proven = number;
        }
        if self.requested > 0 && (by_cid > 0 || self.proven > 0) {
            self.history.record_answer();
        }
        self.is_due = self.proven < self.requested;
    }
}
