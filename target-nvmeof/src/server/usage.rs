//! Measures a thin volume for Identify Namespace (NUSE), on demand and with a timeout.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::mesh::Mesh;
use ashlar_env::reservation::HostId;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, Operation, Outcome, Volume, VolumeError};

use super::message::Message;
use super::{Accepted, Server};
use crate::controller_manager::ConnectionId;
use crate::wire::Sqe;

/// How long Identify waits for a measurement before it reports the previous one.
const TIMEOUT: Duration = Duration::from_millis(250);

/// Volumes whose measurement has timed out and is still in flight. Identify starts no other one for them, so
/// that measurements do not pile up on a hung disk.
#[derive(Default)]
pub(super) struct Overdue(RefCell<BTreeSet<VolumeId>>);

impl<E, V, M, X> Server<E, V, M, X>
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
{
    /// Returns the volume to measure before the controller manager executes `sqe`, if there is one.
    pub(super) fn volume_to_measure(&self, connection: ConnectionId, sqe: &Sqe) -> Option<V> {
        let task = self.inner.manager.as_ref()?;
        let manager = task.manager.borrow();
        let (nqn, nsid) = manager.needs_usage(connection, sqe)?;
        let volume = self.inner.exports.subsystem(nqn)?.with(nsid, |export| export.volume.clone()).ok()?;
        let is_overdue = task.overdue.0.borrow().contains(&volume.info().id);
        (!is_overdue).then_some(volume)
    }

    /// Measures `volume`, then has the controller manager execute the Identify command `sqe`.
    pub(super) async fn measure_and_identify(self, volume: V, connection: ConnectionId, sqe: Box<Sqe>) {
        let Some(task) = &self.inner.manager else { return };
        let env = &self.inner.env;
        let id = volume.info().id;
        let record = |usage: Result<Outcome, VolumeError>| {
            if let Ok(Outcome::Usage { allocated_blocks }) = usage {
                self.with_manager(|manager, _| manager.set_allocated_blocks(id, allocated_blocks));
            }
        };
        let identify = || self.with_manager(|manager, now| manager.command(connection, &sqe, &[], now));

        let mut usage = pin!(volume.execute(Issuer::new(HostId::default(), 0), Operation::Usage));
        let mut timeout = pin!(env.sleep_until(env.now().plus(TIMEOUT)));
        let in_time = poll_fn(|cx| match usage.as_mut().poll(cx) {
            Poll::Ready(usage) => Poll::Ready(Some(usage)),
            Poll::Pending => timeout.as_mut().poll(cx).map(|()| None),
        });
        if let Some(usage) = in_time.await {
            record(usage);
            return identify();
        }
        identify();
        task.overdue.0.borrow_mut().insert(id);
        record(usage.await);
        task.overdue.0.borrow_mut().remove(&id);
    }
}
