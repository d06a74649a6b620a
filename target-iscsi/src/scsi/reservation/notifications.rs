//! Reservation change notifications: unit attentions for iSCSI nexuses, and forwarding to other protocols.

use std::fmt;
use std::sync::OnceLock;

use ashlar_env::reservation::{Notice, NoticeKind};

use crate::scsi::Shared;
use crate::scsi::sense::Asc;

type Callback = Box<dyn Fn(&[Notice]) + Send + Sync>;

/// The callback that forwards notices caused by iSCSI commands to hosts of other protocols.
#[derive(Default)]
pub struct NoticeForwarder(OnceLock<Callback>);

impl fmt::Debug for NoticeForwarder {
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
    pub fn set_notice_forwarder(&self, callback: impl Fn(&[Notice]) + Send + Sync + 'static) {
        let _ = self.forwarder.0.set(Box::new(callback));
    }

    /// Raises the unit attentions for notices caused by another protocol. Hosts without an iSCSI nexus are
    /// skipped.
    pub fn notify(&self, notices: &[Notice]) {
        for notice in notices {
            if notice.kind == NoticeKind::ReservationPreempted {
                // A reset on another node may have released a RESERVE.
                for nexus in self.nexuses().iter().filter(|nexus| nexus.issuer.host == notice.host) {
                    nexus.report_lost_reservations(|unit| unit == notice.volume);
                }
            }
            self.raise(notice.volume, attention(notice.kind), |nexus| nexus.issuer.host == notice.host);
        }
    }

    /// Raises the unit attentions for notices caused by an iSCSI command, and forwards them to other
    /// protocols.
    pub(super) fn notify_and_forward(&self, notices: &[Notice]) {
        self.notify(notices);
        if let Some(callback) = self.forwarder.0.get().filter(|_| !notices.is_empty()) {
            callback(notices);
        }
    }
}
