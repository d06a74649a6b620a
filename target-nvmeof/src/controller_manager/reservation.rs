//! Per-controller reservation support: notifications (Base, section 5.16.1.24; feature 82h, section
//! 5.27.1.26) and Persist Through Power Loss (feature 83h, section 5.27.1.27).

use std::collections::{BTreeMap, VecDeque};

use ashlar_env::clock::Instant;
use ashlar_env::reservation::{Notice, NoticeKind, ReservationAction};
use ashlar_env::volume::{Issuer, Outcome as VolumeOutcome};
use zerocopy::{FromZeros, IntoBytes};

use crate::limits::ADMIN_QUEUE_ENTRIES_MAX;
use crate::wire::log::ReservationNotification;
use crate::wire::{Sqe, Status};

use super::controller::ControllerKey;
use super::events::Event;
use super::response::{Outcome, Reply, Response};
use super::{ConnectionId, ControllerManager, Effect, ana};

/// The broadcast NSID.
pub(super) const NSID_ALL: u32 = u32::MAX;
/// Maximum queued notifications per controller. Further ones are dropped but counted, so the host sees a gap.
const NOTIFICATIONS_MAX: usize = 64;
/// Bits 3:1 of the notification mask, one per kind.
const MASK_BITS: u8 = 0b1110;

/// Whether a command reads or writes feature 83h (Reservation Persistence).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Persistence {
    /// Get Features.
    Get,
    /// Set Features.
    Set,
}

/// The queued reservation notifications of one controller.
#[derive(Debug, Default)]
pub(super) struct Notifications {
    waiting: VecDeque<(u64, u32, NoticeKind)>,
    count: u64,
    /// Non-zero notification masks, by NSID (feature 82h).
    masks: BTreeMap<u32, u8>,
}

const fn code(kind: NoticeKind) -> u8 {
    match kind {
        NoticeKind::RegistrationPreempted => 1,
        NoticeKind::ReservationReleased => 2,
        NoticeKind::ReservationPreempted => 3,
    }
}

impl Notifications {
    /// Records a notification. Returns false if it is masked.
    fn add(&mut self, nsid: u32, kind: NoticeKind) -> bool {
        if self.mask(nsid) & 1 << code(kind) != 0 {
            return false;
        }
        self.count += 1;
        if self.waiting.len() < NOTIFICATIONS_MAX {
            self.waiting.push_back((self.count, nsid, kind));
        }
        true
    }

    /// Builds the log page: the oldest queued notification, or zeros if there is none.
    pub fn page(&self) -> Vec<u8> {
        let mut page = ReservationNotification::new_zeroed();
        if let Some(&(count, nsid, kind)) = self.waiting.front() {
            page.count = count.into();
            page.kind = code(kind);
            page.available = (self.waiting.len() - 1) as u8;
            page.nsid = nsid.into();
        }
        page.as_bytes().to_vec()
    }

    /// Removes the oldest notification. Returns true if more are queued.
    pub fn pop(&mut self) -> bool {
        self.waiting.pop_front();
        !self.waiting.is_empty()
    }

    /// Returns the notification mask of a namespace.
    pub fn mask(&self, nsid: u32) -> u8 {
        self.masks.get(&nsid).copied().unwrap_or(0)
    }

    fn set_mask(&mut self, nsid: u32, mask: u8) {
        if mask == 0 {
            self.masks.remove(&nsid);
        } else {
            self.masks.insert(nsid, mask);
        }
    }

    /// Drops the mask of a removed namespace.
    pub fn forget(&mut self, nsid: u32) {
        self.masks.remove(&nsid);
    }
}

impl ControllerManager {
    /// Notifies the affected hosts of changes to their registrations and reservations.
    pub fn reservation_notices(&mut self, notices: &[Notice], _now: Instant) {
        for notice in notices {
            let affected: Vec<ControllerKey> = (self.controllers.values())
                .filter(|controller| !controller.discovery && controller.host == notice.host)
                .map(|controller| controller.key)
                .collect();
            for key in affected {
                self.notify(key, notice);
            }
        }
    }

    fn notify(&mut self, key: ControllerKey, notice: &Notice) {
        let Self { targets, controllers, .. } = self;
        let controller = controllers.get_mut(&key).expect("the controller was just found");
        let Some(subsystem) = targets.subsystems.get(&controller.subsystem) else { return };
        for (nsid, namespace) in ana::active_namespaces(subsystem) {
            if namespace.volume.id == notice.volume && controller.notifications.add(nsid, notice.kind) {
                controller.events.raise(Event::Reservation);
            }
        }
        self.deliver_events(key);
    }

    pub(super) fn get_reservation_mask(&self, key: ControllerKey, nsid: u32) -> Outcome {
        self.active_namespace(key, nsid)?;
        Ok(Response::value(u32::from(self.controller(key).notifications.mask(nsid))).into())
    }

    pub(super) fn set_reservation_mask(&mut self, key: ControllerKey, sqe: &Sqe) -> Outcome {
        let mask = sqe.cdw11.get() as u8 & MASK_BITS;
        let nsids: Vec<u32> = match sqe.nsid.get() {
            NSID_ALL => {
                let subsystem = self.subsystem_of(key).ok_or(Status::INVALID_NAMESPACE)?;
                ana::active_namespaces(subsystem).map(|(nsid, _)| nsid).collect()
            }
            nsid => {
                self.active_namespace(key, nsid)?;
                vec![nsid]
            }
        };
        for nsid in nsids {
            self.controller_mut(key).notifications.set_mask(nsid, mask);
        }
        Ok(Response::DONE.into())
    }

    /// Executes Get or Set Features 83h. The volume stores the value, so the command completes in
    /// [`Self::reserved`].
    pub(super) fn reservation_persistence(
        &mut self,
        key: ControllerKey,
        sqe: &Sqe,
        what: Persistence,
    ) -> Outcome {
        let volume = self.active_namespace(key, sqe.nsid.get())?.volume.id;
        let cid = sqe.cid.get();
        let controller = self.controller_mut(key);
        if controller.pending_reservations.len() >= usize::from(ADMIN_QUEUE_ENTRIES_MAX) {
            return Err(Status::INTERNAL_ERROR);
        }
        if controller.pending_reservations.insert(cid, what).is_some() {
            return Err(Status::COMMAND_ID_CONFLICT);
        }
        let connection = controller.admin;
        let host = controller.host;
        let session = controller.session;
        let action = match what {
            Persistence::Get => ReservationAction::Report,
            Persistence::Set => ReservationAction::SetPersist(sqe.cdw11.get() & 1 != 0),
        };
        let issuer = Issuer::new(host, session);
        self.effects.push_back(Effect::Reserve { connection, cid, volume, issuer, action });
        Ok(Reply::Deferred)
    }

    /// Completes the command behind an [`Effect::Reserve`] with the volume's outcome or error status.
    pub fn reserved(
        &mut self,
        connection: ConnectionId,
        cid: u16,
        outcome: Result<VolumeOutcome, Status>,
        now: Instant,
    ) {
        let Some(queue) = self.queues.get(&connection).copied() else { return };
        let Some(what) = self.controller_mut(queue.key).pending_reservations.remove(&cid) else { return };
        match outcome {
            Ok(VolumeOutcome::Reservation { report, notices }) => {
                let persist = report.is_some_and(|report| report.persist);
                let value = u32::from(what == Persistence::Get && persist);
                self.complete(connection, cid, Status::SUCCESS, Response::value(value));
                self.reservation_notices(&notices, now);
            }
            Ok(_) => self.complete(connection, cid, Status::SUCCESS, Response::DONE),
            Err(status) => self.complete(connection, cid, status, Response::DONE),
        }
    }
}
