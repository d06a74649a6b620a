//! Asynchronous events (Base, section 5.2).
//!
//! At most one event of each kind is pending. It is reported once an Asynchronous Event Request is
//! outstanding. That kind is then masked until the host reads the associated log page with RAE = 0. An event
//! raised while masked is reported afterwards, unless the unmasking read covered the entire log page and thus
//! already included the change.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;

use ashlar_env::clock::Instant;
use ashlar_target_common::confirmation::Confirmation;

use crate::limits::AERS_MAX;
use crate::wire::Status;
use crate::wire::log::lid;

use super::confirmation::{PROBE_RESULT, Probes, Ticket};
use super::controller::ControllerKey;
use super::response::{Outcome, Reply};
use super::{ConnectionId, ControllerManager, Queue};

/// The kinds of asynchronous events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// Namespaces were added, removed or changed.
    Namespaces,
    /// The state or membership of an ANA group changed.
    Ana,
    /// The Discovery log page changed.
    Discovery,
    /// A Reservation Notification log page is available.
    Reservation,
}

/// Events that an I/O controller supports (OAES and Asynchronous Event Configuration).
pub(super) const OAES_IO: u32 = 1 << 8 | 1 << 11;
/// Events that a discovery controller supports (OAES and Asynchronous Event Configuration).
pub(super) const OAES_DISCOVERY: u32 = 1 << 31;
/// SMART / Health Critical Warnings, bits 7:0. Every I/O controller must accept them; none is ever raised.
const SMART_WARNINGS: u32 = 0xFF;

const KINDS: [Event; 4] = [Event::Namespaces, Event::Ana, Event::Discovery, Event::Reservation];

impl Event {
    /// Returns DW0 of the completion: log page identifier, event information and event type (Base, figure
    /// "Asynchronous Event Request - Completion Queue Entry Dword 0").
    const fn result(self) -> u32 {
        match self {
            Self::Namespaces => 0x04_00_02,
            Self::Ana => 0x0C_03_02,
            Self::Discovery => 0x70_F0_02,
            Self::Reservation => 0x80_00_06,
        }
    }

    const fn log(self) -> u8 {
        match self {
            Self::Namespaces => lid::CHANGED_NAMESPACES,
            Self::Ana => lid::ANA,
            Self::Discovery => lid::DISCOVERY,
            Self::Reservation => lid::RESERVATION,
        }
    }

    /// Returns the event's enable bit in Asynchronous Event Configuration. Reservations have their own mask.
    const fn bit(self) -> Option<u32> {
        match self {
            Self::Namespaces => Some(1 << 8),
            Self::Ana => Some(1 << 11),
            Self::Discovery => Some(1 << 31),
            Self::Reservation => None,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    /// An event has been raised but not yet reported.
    pending: bool,
    /// An event was reported, and the host has not read its log page since.
    masked: bool,
}

/// The event state and Asynchronous Event Requests of one controller.
#[derive(Debug)]
pub(super) struct Events {
    discovery: bool,
    /// Asynchronous Event Configuration, feature 0Bh.
    pub configuration: u32,
    /// CIDs of the outstanding requests, oldest first.
    requests: VecDeque<u16>,
    slots: [Slot; KINDS.len()],
    pub changed: ChangedNamespaces,
    probes: Probes,
}

impl Events {
    pub fn new(discovery: bool) -> Self {
        Self {
            discovery,
            configuration: 0,
            requests: VecDeque::with_capacity(usize::from(AERS_MAX)),
            slots: Default::default(),
            changed: ChangedNamespaces::default(),
            probes: Probes::default(),
        }
    }

    /// Sets Asynchronous Event Configuration. Fails with Invalid Field in Command for unsupported bits.
    pub fn configure(&mut self, value: u32) -> Result<(), Status> {
        let known = if self.discovery { OAES_DISCOVERY } else { OAES_IO | SMART_WARNINGS };
        if value & !known != 0 {
            return Err(Status::INVALID_FIELD);
        }
        self.configuration = value;
        Ok(())
    }

    fn is_enabled(&self, event: Event) -> bool {
        event.bit().is_none_or(|bit| self.configuration & bit != 0)
    }

    /// Marks `event` as pending if the host has enabled it.
    pub fn raise(&mut self, event: Event) {
        if self.is_enabled(event) {
            self.slots[event as usize].pending = true;
        }
    }

    /// Unmasks the events of log page `log` after a read. If `entire_page` is set, also clears pending
    /// events.
    pub fn log_read(&mut self, log: u8, entire_page: bool) {
        for event in KINDS.into_iter().filter(|event| event.log() == log) {
            let slot = &mut self.slots[event as usize];
            slot.masked = false;
            slot.pending &= !entire_page;
        }
    }

    /// Returns the CID and DW0 of the next request to complete, if an event can be reported or a probe is due.
    fn next(&mut self) -> Option<(u16, u32)> {
        let ready = |event: &Event| {
            let slot = self.slots[*event as usize];
            slot.pending && !slot.masked && self.is_enabled(*event)
        };
        let event = KINDS.into_iter().find(ready);
        if event.is_none() && !self.probes.is_due() {
            return None;
        }
        let cid = self.requests.pop_front()?;
        self.probes.record_completion(cid);
        let Some(event) = event else { return Some((cid, PROBE_RESULT)) };
        self.slots[event as usize] = Slot { pending: false, masked: true };
        Some((cid, event.result()))
    }

    /// Applies a controller reset. Requests stay outstanding, because the admin queue survives the reset.
    pub fn reset(&mut self) {
        self.configuration = 0;
        self.slots = Default::default();
        self.changed = ChangedNamespaces::default();
    }
}

/// The Changed Namespace List (Base, section 5.16.1.5). Its size is bounded.
#[derive(Debug, Default)]
pub(super) struct ChangedNamespaces {
    nsids: BTreeSet<u32>,
    overflow: bool,
}

impl ChangedNamespaces {
    /// Maximum number of NSIDs in the log page.
    pub const MAX: usize = 1024;

    pub fn add(&mut self, nsid: u32) {
        if self.overflow {
            return;
        }
        self.nsids.insert(nsid);
        if self.nsids.len() > Self::MAX {
            self.nsids.clear();
            self.overflow = true;
        }
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Builds the log page, up to its last entry.
    pub fn page(&self) -> Vec<u8> {
        if self.overflow {
            return u32::MAX.to_le_bytes().to_vec();
        }
        self.nsids.iter().flat_map(|nsid| nsid.to_le_bytes()).collect()
    }
}

impl ControllerManager {
    /// Executes an Asynchronous Event Request (Base, section 5.2).
    pub(super) fn async_event_request(&mut self, key: ControllerKey, cid: u16) -> Outcome {
        let Events { requests, probes, .. } = &mut self.controller_mut(key).events;
        if requests.len() >= usize::from(AERS_MAX) {
            return Err(Status::AER_LIMIT);
        }
        requests.push_back(cid);
        probes.record_request(cid, requests.len());
        Ok(Reply::Deferred)
    }

    /// Drops the Asynchronous Event Request `cid` without a completion: the host has reused its CID.
    pub fn abandon_event_request(&mut self, connection: ConnectionId, cid: u16) {
        if let Some(&Queue { key, qid: 0 }) = self.queues.get(&connection) {
            self.controller_mut(key).events.requests.retain(|request| *request != cid);
        }
    }

    /// Starts a confirmation of `session`. Returns `None` if the session has ended. Concurrent confirmations
    /// share round trips.
    pub fn confirm(&mut self, session: u64, now: Instant) -> Option<Ticket> {
        let key = self.key_of(session)?;
        let controller = self.controller_mut(key);
        let last_traffic = Instant(controller.shared.last_traffic_ns.load(Ordering::Relaxed));
        let number = controller.events.probes.request(now, last_traffic);
        self.deliver_events(key);
        Some(Ticket { key, session, number })
    }

    /// Returns the state of a confirmation. Any other call may change it.
    #[must_use]
    pub fn confirmation(&self, ticket: Ticket) -> Confirmation {
        let controller = self.controllers.get(&ticket.key).filter(|it| it.session == ticket.session);
        controller.map_or(Confirmation::Ended, |it| {
            it.events.probes.state(ticket.number, it.events.configuration != 0, it.connected)
        })
    }

    /// Completes outstanding Asynchronous Event Requests with pending events.
    pub(super) fn deliver_events(&mut self, key: ControllerKey) {
        let controller = self.controllers.get_mut(&key).expect("the controller exists");
        if !controller.shared.is_ready() {
            return;
        }
        let admin = controller.admin;
        while let Some((cid, result)) = self.controller_mut(key).events.next() {
            self.complete(admin, cid, Status::SUCCESS, super::response::Response::value(result));
        }
    }
}
