//! The hosts of both targets, as forwarding sees them.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use ashlar_env::reservation::Notice;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, WritePolicy};
use ashlar_forwarding::Hosts;
use ashlar_iscsi::scsi::Shared;
use ashlar_volume::qos::Throttle;

use super::{ISCSI_SESSION_BIT, MANAGER_REACTOR, Reactors};
use crate::platform::Platform;
use crate::settings::Planted;

/// Reaches every session of the node from any reactor, through the reactor that manages the sessions.
pub(super) struct NodeHosts<P: Platform> {
    reactors: Reactors<P>,
    scsi: Arc<Shared>,
    /// Has the write policies of the sessions on this reactor.
    throttle: Throttle<P::Env>,
    planted: Planted,
}

impl<P: Platform> NodeHosts<P> {
    pub fn new(
        reactors: Reactors<P>,
        scsi: Arc<Shared>,
        throttle: Throttle<P::Env>,
        planted: Planted,
    ) -> Self {
        Self { reactors, scsi, throttle, planted }
    }
}

fn is_iscsi(session: u64) -> bool {
    session & ISCSI_SESSION_BIT != 0
}

/// Notifies the node's NVMe hosts of reservation changes.
pub(super) fn notify_nvme<P: Platform>(reactors: &Reactors<P>, notices: Vec<Notice>) {
    if !reactors.notify(MANAGER_REACTOR, move |reactor| reactor.nvme.notify(&notices)) {
        tracing::warn!("cannot notify NVMe hosts of a reservation change: reactor 0 does not respond");
    }
}

impl<P: Platform> Hosts for NodeHosts<P> {
    fn confirm(&self, session: u64) -> Pin<Box<dyn Future<Output = bool>>> {
        if self.planted.skip_confirmation() {
            return Box::pin(std::future::ready(true));
        }
        let answer = self.reactors.call(MANAGER_REACTOR, move |reactor| async move {
            if is_iscsi(session) {
                reactor.iscsi.confirm(session).await
            } else {
                reactor.nvme.confirm(session).await
            }
        });
        Box::pin(async move { answer.await == Ok(true) })
    }

    fn disconnect(&self, session: u64) {
        let is_sent = self.reactors.notify(MANAGER_REACTOR, move |reactor| {
            if is_iscsi(session) {
                reactor.iscsi.end_session(session);
            } else {
                reactor.nvme.end_session(session);
            }
        });
        if !is_sent {
            tracing::warn!(session, "cannot end a session: reactor 0 does not respond");
        }
    }

    fn write_policy(&self, issuer: Issuer) -> WritePolicy {
        self.throttle.write_policy(issuer)
    }

    fn notify(&self, notice: Notice) {
        self.scsi.notify(&[notice]);
        notify_nvme(&self.reactors, vec![notice]);
    }

    fn notify_reset(&self, volume: VolumeId) {
        self.scsi.reset_unit(volume);
    }
}
