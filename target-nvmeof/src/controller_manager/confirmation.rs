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
use std::sync::atomic::Ordering;

use ashlar_env::clock::Instant;
use ashlar_target_common::confirmation::{Confirmation, ProbeHistory};

use super::ControllerManager;
use super::controller::Controller;
use crate::limits::AERS_MAX;

/// DW0 of a probe: a One-Shot event (type 4h), which has no log page and is not masked, with event information
/// that no specification defines. Linux and SPDK only submit a new request. A notice would make Linux rescan or
/// read a log page, and each of the other types would make it send a uevent.
pub(super) const PROBE_RESULT: u32 = 0x00_FF_04;

/// A requested confirmation; see [`ControllerManager::confirm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    cntlid: u16,
    session: u64,
    number: u64,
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

impl ControllerManager {
    fn controller_of(&self, session: u64) -> Option<&Controller> {
        self.controllers.values().find(|controller| controller.session == session)
    }

    /// Starts a confirmation of `session`. Returns `None` if the session has ended. Concurrent confirmations
    /// share round trips.
    pub fn confirm(&mut self, session: u64, now: Instant) -> Option<Ticket> {
        let cntlid = self.controller_of(session)?.cntlid;
        let controller = self.controller_mut(cntlid);
        let last_traffic = Instant(controller.shared.last_traffic_ns.load(Ordering::Relaxed));
        let probes = &mut controller.events.probes;
        probes.history.record_request(now, last_traffic);
        probes.requested += 1;
        probes.is_due = true;
        let ticket = Ticket { cntlid, session, number: probes.requested };
        self.deliver_events(cntlid);
        Some(ticket)
    }

    /// Returns the state of a confirmation. Any other call may change it.
    #[must_use]
    pub fn confirmation(&self, ticket: Ticket) -> Confirmation {
        let controller = self.controllers.get(&ticket.cntlid);
        let Some(controller) = controller.filter(|controller| controller.session == ticket.session) else {
            return Confirmation::Ended;
        };
        let probes = &controller.events.probes;
        // Linux enables events before it starts I/O, but its first write may overtake its first request.
        let uses_events = probes.has_had_request || controller.events.configuration != 0;
        if probes.proven >= ticket.number {
            Confirmation::Proven
        } else if !uses_events || probes.history.ignores_probes() {
            Confirmation::Unprovable
        } else {
            Confirmation::Pending
        }
    }

    /// Terminates the controller of `session`, if it still exists.
    pub fn end_session(&mut self, session: u64) {
        if let Some(cntlid) = self.controller_of(session).map(|controller| controller.cntlid) {
            self.terminate_controller(cntlid);
        }
    }
}
