//! The hosts of all targets, as forwarding sees them.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_env::ReactorId;
use ashlar_env::reservation::Notice;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, WritePolicy};
use ashlar_forwarding::{Hosts, Liveness};
use ashlar_iscsi::scsi::Shared;
use ashlar_nvmeof::server::Confirmation;
use ashlar_volume::qos::Throttle;

use super::{ISCSI_SESSION_BIT, MANAGER_REACTOR, Reactor, Reactors, VHOST_REACTOR_SHIFT, VHOST_SESSION_BIT};
use crate::platform::Platform;
use crate::settings::{Planted, Protocol};

/// The source of the session numbers of NVMe and iSCSI. Both draw from one count, so that the numbers show in which order
/// the sessions began.
#[derive(Clone)]
pub(super) struct SessionNumbers {
    pub first: u64,
    pub count: Arc<AtomicU64>,
}

/// Reaches every session of the node from any reactor, through the reactor that manages the sessions.
pub(super) struct NodeHosts<P: Platform> {
    reactors: Reactors,
    scsi: Arc<Shared>,
    /// Has the write policies of the sessions on this reactor.
    throttle: Throttle<P::Env>,
    sessions: SessionNumbers,
    planted: Planted,
}

impl<P: Platform> NodeHosts<P> {
    pub fn new(
        reactors: Reactors,
        scsi: Arc<Shared>,
        throttle: Throttle<P::Env>,
        sessions: SessionNumbers,
        planted: Planted,
    ) -> Self {
        Self { reactors, scsi, throttle, sessions, planted }
    }
}

/// Returns the protocol of a session, and which of the `reactors` manages it. That one exists also for the arbitrary
/// number that an owner gives to a session of another node.
fn locate(session: u64, reactors: u16) -> (Protocol, ReactorId) {
    if session & VHOST_SESSION_BIT != 0 {
        return (Protocol::Vhost, ReactorId((session >> VHOST_REACTOR_SHIFT) as u16 % reactors));
    }
    (if session & ISCSI_SESSION_BIT != 0 { Protocol::Iscsi } else { Protocol::Nvme }, MANAGER_REACTOR)
}

/// Notifies the node's NVMe hosts of reservation changes.
pub(super) fn notify_nvme(reactors: &Reactors, notices: Vec<Notice>) {
    if !reactors.notify(MANAGER_REACTOR, move |reactor| reactor.notify_nvme(&notices)) {
        tracing::warn!("cannot notify NVMe hosts of a reservation change: reactor 0 does not respond");
    }
}

impl<P: Platform> Hosts for NodeHosts<P> {
    fn confirm(&self, session: u64) -> Pin<Box<dyn Future<Output = Liveness>>> {
        if self.planted.skip_confirmation() {
            return Box::pin(std::future::ready(Liveness::Proven));
        }
        let (protocol, id) = locate(session, self.reactors.count());
        let answer = self.reactors.call_typed(id, move |reactor: Rc<Reactor<P>>| async move {
            match protocol {
                Protocol::Nvme => reactor.nvme.confirm(session).await,
                Protocol::Iscsi => reactor.iscsi.confirm(session).await,
                Protocol::Vhost if reactor.vhost.confirm(session) => Confirmation::Proven,
                Protocol::Vhost => Confirmation::Ended,
            }
        });
        let is_trusted = self.planted.trust_unprovable_sessions();
        Box::pin(async move {
            match answer.await {
                Ok(Confirmation::Proven) => Liveness::Proven,
                Ok(Confirmation::Unprovable { .. }) if is_trusted => Liveness::Proven,
                Ok(Confirmation::Unprovable { began }) => Liveness::Unprovable { began },
                Ok(Confirmation::Pending | Confirmation::Ended) | Err(_) => Liveness::Ended,
            }
        })
    }

    fn revoke(&self, session: u64) {
        tracing::info!(
            session,
            "ending a session whose write may be late: its host answers no probes, and has written on another path, or \
             the volume was reopened. No acknowledged write is lost. The host must reconnect, and should use one path at a time"
        );
        self.disconnect(session);
    }

    fn disconnect(&self, session: u64) {
        let (protocol, id) = locate(session, self.reactors.count());
        let is_sent = self.reactors.notify(id, move |reactor| {
            let reactor = Reactor::<P>::downcast(reactor);
            match protocol {
                Protocol::Nvme => reactor.nvme.end_session(session),
                Protocol::Iscsi => reactor.iscsi.end_session(session),
                Protocol::Vhost => reactor.vhost.end_session(session),
            }
        });
        if !is_sent {
            tracing::warn!(session, "cannot end a session: reactor {} does not respond", id.0);
        }
    }

    fn sessions_begun(&self) -> u64 {
        self.sessions.count.load(Ordering::Acquire)
    }

    fn session_ordinal(&self, session: u64) -> Option<u64> {
        // A new connection of vhost-user-blk waits for the operations of the closed ones.
        if session & VHOST_SESSION_BIT != 0 {
            return None;
        }
        // The node's own operations have session 0.
        Some((session & !ISCSI_SESSION_BIT).checked_sub(self.sessions.first)? + 1)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_session_number_leads_to_an_existing_reactor() {
        let own = VHOST_SESSION_BIT | (2 << VHOST_REACTOR_SHIFT) | 5;
        assert_eq!([own, u64::MAX, 5].map(|session| locate(session, 3).1.0), [2, 0, 0]);
    }
}
