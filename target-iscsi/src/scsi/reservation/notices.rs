//! Reservation change notifications: unit attentions for iSCSI nexuses, and forwarding to other protocols.

use std::fmt;
use std::sync::OnceLock;

use ashlar_env::reservation::{Notice, NoticeKind};

use crate::scsi::Shared;
use crate::scsi::sense::Asc;

type Carrier = Box<dyn Fn(&[Notice]) + Send + Sync>;

/// The callback that forwards notices caused by iSCSI commands to hosts of other protocols.
#[derive(Default)]
pub struct Elsewhere(OnceLock<Carrier>);

impl fmt::Debug for Elsewhere {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.get().is_some() { "(forwarder set)" } else { "(no forwarder)" })
    }
}

/// Returns the unit attention for a notice (SPC-4, section 5.13.11).
const fn attention(kind: NoticeKind) -> Asc {
    match kind {
        NoticeKind::RegistrationPreempted => Asc::REGISTRATIONS_PREEMPTED,
        NoticeKind::ReservationReleased => Asc::RESERVATIONS_RELEASED,
        NoticeKind::ReservationPreempted => Asc::RESERVATIONS_PREEMPTED,
    }
}

impl Shared {
    /// Sets the callback that forwards notices to hosts of other protocols. The callback runs on the
    /// command's reactor and must not block. Only the first call has an effect.
    pub fn carry_notices(&self, carrier: impl Fn(&[Notice]) + Send + Sync + 'static) {
        let _ = self.elsewhere.0.set(Box::new(carrier));
    }

    /// Raises the unit attentions for notices caused by another protocol. Hosts without an iSCSI nexus are
    /// skipped.
    pub fn tell(&self, notices: &[Notice]) {
        for notice in notices {
            self.raise(notice.volume, attention(notice.kind), |nexus| nexus.issuer.host == notice.host);
        }
    }

    /// Raises the unit attentions for notices caused by an iSCSI command, and forwards them to other
    /// protocols.
    pub(super) fn tell_all(&self, notices: &[Notice]) {
        self.tell(notices);
        if let Some(carrier) = self.elsewhere.0.get().filter(|_| !notices.is_empty()) {
            carrier(notices);
        }
    }
}
