//! What the owner of a volume does with an operation. The functions are in the order in which a write passes them.
//!
//! 1. [`OwnerVolume::start`] takes the operation of a host of this node to the volume's home reactor, and rules out a
//!    late write. [`Owner`](ashlar_forwarding::Owner) does the same for the operations of other gateways.
//! 2. [`InTurn::execute`] applies copy tokens and rate limits to all gateways together. A volume with one gateway
//!    skips this step.
//! 3. [`Home::pass_guards`] passes the gate, and adds the check of the lease.
//! 4. [`Storage::start`] executes the operation.

use std::rc::Rc;

use ashlar_env::Volume;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_forwarding::{LateWriteFilter, Local};
use ashlar_volume::qos::{Admission, Throttle, Throttled};
use ashlar_volume::{
    BlockVolume, BoxedOperation, Exchange, Gate, LeaseGuard, Null, Observer, OperationFuture,
    OperationResult, Remote, Start, Striped, Watcher, future_enum,
};

use super::disk::NodeDisk;
use super::reservations::ControlReservationStore;
use crate::platform::{MeshMessage, Platform};

/// Receives the operations that other reactors send through [`OwnerVolume::OtherReactor`].
pub(super) type VolumeExchange<P> = Exchange<<P as Platform>::Mesh, MeshMessage<P>, OwnerVolume<P>>;

/// A volume of any kind that this node owns, or one part of a striped volume.
pub(super) enum OwnerVolume<P: Platform> {
    /// The home is another reactor, where the operation arrives at one of the other variants.
    OtherReactor(Remote<P::Mesh, MeshMessage<P>>),
    /// A log-structured volume of a node that has had a peer. An operation takes its place in the order of all
    /// gateways, and continues in [`InTurn::execute`].
    Ordered(Local<P::Env, InTurn<P>>),
    /// A volume that no other gateway can reach.
    Sole(Rc<Home<P>>),
}

/// A volume or part on its home reactor.
pub(super) struct Home<P: Platform> {
    /// An ordered volume needs no filter, and a null volume has no data that a late write could overwrite.
    pub filter: Option<LateWriteFilter<P::Env>>,
    /// Only a log-structured volume can get another owner, so only that kind has guards.
    pub guards: Option<Guards<P::Env>>,
    pub storage: Storage<P>,
}

/// What keeps a former owner from executing and answering operations.
#[derive(Clone)]
pub(super) struct Guards<E> {
    /// The gate comes after the rate limits, so that draining the gate does not wait for throttled operations.
    pub gate: Gate<E>,
    pub lease: LeaseGuard<E>,
}

/// Continues the operations on an ordered volume whose turn has come.
pub(super) struct InTurn<P: Platform>(Rc<InTurnShared<P>>);

struct InTurnShared<P: Platform> {
    /// The whole volume, also if `home` has only a part.
    id: VolumeId,
    watcher: Watcher,
    admission: Admission<P::Env>,
    observer: Observer,
    home: Rc<Home<P>>,
}

/// An open volume or part.
pub(super) enum Storage<P: Platform> {
    /// A volume on a lane, an image, a block device or memory.
    Block(BlockVolume<P::Env, NodeDisk<P>, ControlReservationStore<P::Env>>),
    Null(Null),
    /// A striped volume as a whole, for the compare-and-writes that cross a stripe boundary.
    Coordinator(Striped<P::Env, Remote<P::Mesh, MeshMessage<P>>>),
}

impl<P: Platform> Start for OwnerVolume<P> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<P> {
        future_enum!(Started { OtherReactor, Ordered, Suspect, Sole });
        let home = match self {
            Self::OtherReactor(remote) => return Started::OtherReactor(remote.start(issuer, operation)),
            Self::Ordered(order) => return Started::Ordered(order.start(issuer, operation)),
            Self::Sole(home) => home,
        };
        if let Some(filter) = &home.filter
            && let Some(suspect) = filter.screen(issuer, &operation)
        {
            let home = Rc::clone(home);
            let start = move || home.pass_guards(issuer, operation);
            return Started::Suspect(filter.run_unless_late(issuer, suspect, start));
        }
        Started::Sole(home.pass_guards(issuer, operation))
    }
}

impl<P: Platform> Volume for InTurn<P> {
    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = OperationResult> + 'static {
        let InTurnShared { id, watcher, admission, .. } = &*self.0;
        watcher.record(*id, &operation);
        if let Some(delay) = admission.enter(issuer, &operation, || self.info().block_size) {
            let this = self.clone();
            return delay.then(move || this.start_observed(issuer, operation));
        }
        Throttled::Running(self.start_observed(issuer, operation))
    }

    fn info(&self) -> VolumeInfo {
        self.0.home.storage.info()
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.0.admission.abort_queued(issuer);
    }
}

impl<P: Platform> InTurn<P> {
    fn start_observed(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<P> {
        let observation = self.0.observer.observe(&operation);
        observation.attach(self.0.home.pass_guards(issuer, operation))
    }

    pub fn new(
        id: VolumeId,
        watcher: Watcher,
        throttle: Throttle<P::Env>,
        observer: Observer,
        home: Rc<Home<P>>,
    ) -> Self {
        Self(Rc::new(InTurnShared { id, watcher, admission: Admission::new(id, throttle), observer, home }))
    }
}

impl<P: Platform> Home<P> {
    fn pass_guards(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<P> {
        future_enum!(Started { Unguarded, Delayed, Guarded });
        let Some(Guards { gate, lease }) = &self.guards else {
            return Started::Unguarded(self.storage.start(issuer, operation));
        };
        let Some(entry) = gate.try_enter(&operation) else {
            let lease = lease.clone();
            let storage = self.storage.clone();
            let start = move |operation| lease.check_after(storage.start(issuer, operation));
            return Started::Delayed(gate.enter_later(operation, start));
        };
        Started::Guarded(entry.attach(lease.check_after(self.storage.start(issuer, operation))))
    }
}

impl<P: Platform> Storage<P> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<P> {
        future_enum!(Started { Block, Null, Coordinator });
        match self {
            Self::Block(volume) => Started::Block(volume.start(issuer, operation)),
            Self::Null(volume) => Started::Null(volume.start(issuer, operation)),
            Self::Coordinator(volume) => {
                let boxed: BoxedOperation = Box::pin(volume.start(issuer, operation));
                Started::Coordinator(boxed)
            }
        }
    }

    #[inline]
    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        match self {
            Self::Block(volume) => volume.try_execute(issuer, operation),
            Self::Null(volume) => volume.try_execute(issuer, operation),
            Self::Coordinator(_) => None,
        }
    }

    pub fn info(&self) -> VolumeInfo {
        match self {
            Self::Block(volume) => volume.info(),
            Self::Null(volume) => volume.info(),
            Self::Coordinator(volume) => volume.info(),
        }
    }
}

impl<P: Platform> Volume for OwnerVolume<P> {
    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = OperationResult> + 'static {
        self.start(issuer, operation)
    }

    /// Skips the filter, because only an operation that changes nothing can succeed here.
    #[inline]
    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        let Self::Sole(home) = self else { return None };
        let Some(Guards { gate, lease }) = &home.guards else {
            return home.storage.try_execute(issuer, operation);
        };
        gate.try_read(|| lease.check_now(home.storage.try_execute(issuer, operation)))
    }

    #[inline]
    fn info(&self) -> VolumeInfo {
        match self {
            Self::OtherReactor(remote) => remote.info(),
            Self::Ordered(order) => order.info(),
            Self::Sole(home) => home.storage.info(),
        }
    }
}

impl<P: Platform> OwnerVolume<P> {
    /// Returns the filter for late writes, if the volume has one on this reactor.
    pub fn filter(&self) -> Option<&LateWriteFilter<P::Env>> {
        let Self::Sole(home) = self else { return None };
        home.filter.as_ref()
    }
}

impl<P: Platform> Clone for OwnerVolume<P> {
    fn clone(&self) -> Self {
        match self {
            Self::OtherReactor(remote) => Self::OtherReactor(remote.clone()),
            Self::Ordered(order) => Self::Ordered(order.clone()),
            Self::Sole(home) => Self::Sole(Rc::clone(home)),
        }
    }
}

impl<P: Platform> Clone for InTurn<P> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<P: Platform> Clone for Storage<P> {
    fn clone(&self) -> Self {
        match self {
            Self::Block(volume) => Self::Block(volume.clone()),
            Self::Null(volume) => Self::Null(*volume),
            Self::Coordinator(volume) => Self::Coordinator(volume.clone()),
        }
    }
}
