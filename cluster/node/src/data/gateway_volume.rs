//! What a gateway does with a command, on the reactor of the host's connection.
//!
//! A target calls [`GatewayVolume::execute`], and the functions below follow in the order in which a write passes them.
//! The path continues in `owner_volume.rs`, on this node or on another.

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_env::Volume;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo, WritePolicy};
use ashlar_forwarding::Forwarded;
use ashlar_volume::qos::{Admission, Throttle, Throttled};
use ashlar_volume::{Gate, Observer, OperationFuture, OperationResult, Start, Striped, Watcher, future_enum};

use super::owner_volume::OwnerVolume;
use crate::platform::{DiskAccess, Platform};

/// A volume of any kind, as the targets of one reactor use it. The targets clone the handle for every command.
pub(crate) struct GatewayVolume<P: Platform>(Rc<Shared<P>>);

struct Shared<P: Platform> {
    id: VolumeId,
    watcher: Watcher,
    admission: Admission<P::Env>,
    observer: Observer,
    destination: Destination<P>,
}

/// How a gateway reaches the owner of a volume.
pub(super) enum Destination<P: Platform> {
    Routed(Routed<P>),
    Direct(Rc<Direct<P>>),
}

/// The routes to a log-structured volume, whose owner may change. Clones read their bases through such routes too.
pub(super) enum Routed<P: Platform> {
    OneLane(Forwarder<P>),
    Striped(Striped<P::Env, Forwarder<P>>),
}

/// Sends operations to the current owner of a volume or part, and repeats them if the owner changes.
pub(super) type Forwarder<P> = Forwarded<<P as DiskAccess>::Env, OwnerVolume<P>>;

/// The way to a pass-through, memory or null volume, whose owner is always this node.
pub(super) struct Direct<P: Platform> {
    /// Orders the hosts with the volume's former and next writers.
    pub gate: Gate<P::Env>,
    /// Replaced when the volume is reopened. Operations in flight complete where they started.
    pub owner: RefCell<OwnerVolume<P>>,
}

impl<P: Platform> Volume for GatewayVolume<P> {
    /// Invalidates the copy tokens that cover a write, and applies the rate limits.
    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = OperationResult> + 'static {
        let Shared { id, watcher, admission, .. } = &*self.0;
        watcher.record(*id, &operation);
        if let Some(delay) = admission.enter(issuer, &operation, || self.info().block_size) {
            let this = self.clone();
            return delay.then(move || this.send_to_owner(issuer, operation));
        }
        Throttled::Running(self.send_to_owner(issuer, operation))
    }

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        if self.0.admission.throttle().is_enabled() {
            return None;
        }
        match &self.0.destination {
            Destination::Routed(Routed::OneLane(forwarder)) => forwarder.try_execute(issuer, operation),
            Destination::Routed(Routed::Striped(striped)) => striped.try_execute(issuer, operation),
            Destination::Direct(direct) if direct.gate.is_held() => None,
            Destination::Direct(direct) => direct.owner.borrow().try_execute(issuer, operation),
        }
    }

    /// A lane logs a batch as one operation. Under a rate limit, the first write of a batch would wait for the last.
    fn prefers_batches(&self) -> bool {
        matches!(self.0.destination, Destination::Routed(Routed::OneLane(_)))
            && !self.0.admission.throttle().is_enabled()
    }

    fn info(&self) -> VolumeInfo {
        match &self.0.destination {
            Destination::Routed(routed) => routed.info(),
            Destination::Direct(direct) => direct.owner.borrow().info(),
        }
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.0.admission.abort_queued(issuer);
        match &self.0.destination {
            Destination::Routed(Routed::OneLane(forwarder)) => forwarder.abort_queued(issuer),
            Destination::Routed(Routed::Striped(striped)) => striped.abort_queued(issuer),
            Destination::Direct(_) => {}
        }
    }

    fn set_write_policy(&self, issuer: Issuer, policy: WritePolicy) {
        self.0.admission.throttle().set_write_policy(issuer, policy);
    }
}

impl<P: Platform> GatewayVolume<P> {
    /// Sends an operation to the owner. The observation begins only here, so that a throttled operation does not count
    /// as stuck.
    fn send_to_owner(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<P> {
        future_enum!(Sent { OneLane, Striped, PastGate, ThroughGate, Delayed });
        let observation = self.0.observer.observe(&operation);
        observation.attach(match &self.0.destination {
            Destination::Routed(Routed::OneLane(forwarder)) => {
                Sent::OneLane(forwarder.start(issuer, operation))
            }
            Destination::Routed(Routed::Striped(striped)) => Sent::Striped(striped.start(issuer, operation)),
            // The next writer need not wait for a read, so a read needs the gate only to wait for a former writer.
            Destination::Direct(direct) if !operation.is_write() && !direct.gate.is_held() => {
                Sent::PastGate(direct.owner.borrow().start(issuer, operation))
            }
            Destination::Direct(direct) => match direct.gate.try_enter(&operation) {
                Some(entry) => {
                    Sent::ThroughGate(entry.attach(direct.owner.borrow().start(issuer, operation)))
                }
                None => {
                    let way = Rc::clone(direct);
                    let start = move |operation| way.owner.borrow().start(issuer, operation);
                    Sent::Delayed(direct.gate.enter_later(operation, start))
                }
            },
        })
    }

    pub(super) fn new(
        env: &P::Env,
        id: VolumeId,
        watcher: Watcher,
        throttle: Throttle<P::Env>,
        destination: Destination<P>,
    ) -> Self {
        let admission = Admission::new(id, throttle);
        let observer = Observer::new(env.clone());
        Self(Rc::new(Shared { id, watcher, admission, observer, destination }))
    }

    /// Starts no more writes through this handle and its clones, because the volume has been detached.
    pub(super) fn withdraw(&self) {
        self.0.admission.withdraw();
    }

    pub(super) fn observer(&self) -> &Observer {
        &self.0.observer
    }
}

impl<P: Platform> Routed<P> {
    pub fn info(&self) -> VolumeInfo {
        match self {
            Self::OneLane(forwarder) => forwarder.info(),
            Self::Striped(striped) => striped.info(),
        }
    }

    /// Executes an operation of the node itself, to which the limits of a gateway's hosts do not apply.
    pub fn execute(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<P> {
        future_enum!(Sent { OneLane, Striped });
        match self {
            Self::OneLane(forwarder) => Sent::OneLane(forwarder.start(issuer, operation)),
            Self::Striped(striped) => Sent::Striped(striped.start(issuer, operation)),
        }
    }
}

impl<P: Platform> Clone for GatewayVolume<P> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<P: Platform> Clone for Routed<P> {
    fn clone(&self) -> Self {
        match self {
            Self::OneLane(forwarder) => Self::OneLane(forwarder.clone()),
            Self::Striped(striped) => Self::Striped(striped.clone()),
        }
    }
}

/// Returns the size of an operation's future on a gateway and on an owner, in bytes. Every command in flight takes
/// that much memory. This function instantiates none of their code.
#[must_use]
pub const fn operation_future_bytes<P: Platform>() -> (usize, usize) {
    const fn output_bytes<V, F>(_: &impl Fn(V, Issuer, Operation) -> F) -> usize {
        size_of::<F>()
    }
    (output_bytes(&GatewayVolume::<P>::execute), output_bytes(&OwnerVolume::<P>::execute))
}
