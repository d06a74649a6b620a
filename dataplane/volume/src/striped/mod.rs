//! A volume striped across several reactors. Each reactor's part is a volume of its own.
//!
//! Most operations fall within one stripe and go directly to the part that owns it, local or remote, so all
//! reactors serve one volume without shared state. Operations that cross a stripe boundary are split among
//! the parts (`split`). Each block is still updated atomically, but such a write may be torn by a power
//! failure ([`VolumeInfo::atomic_boundary_blocks`]). A compare-and-write that crosses a boundary is atomic
//! with respect to all other commands.
//!
//! The first part executes reservation actions, which take effect on all parts at once
//! ([`SharedReservations`](crate::SharedReservations)).

mod fifo_mutex;
mod split;

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::mesh::Mesh;
use ashlar_env::stripes::Stripes;
use ashlar_env::sync::PooledDetacher;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Disk, Env, Volume, VolumeError};

use crate::block::BlockVolume;
use crate::remote::{MeshMessage, Remote};
use crate::reservation::persist::{NoStore, ReservationStore};
use crate::start::OperationFuture;

pub use fifo_mutex::FifoMutex;

/// Creates the pool in which cross-stripe reads are assembled. One pool serves all volumes of a reactor.
#[must_use]
pub fn assembly_pool() -> BufPool {
    BufPool::on_heap(PoolPlan { limits: [8, 8, 8, 8, 4] })
}

/// Returns the host-visible properties of a volume made of `parts`, with stripes of `stripe_blocks` blocks.
/// An unstriped volume has one part.
///
/// # Panics
/// If there are no parts.
#[must_use]
pub fn info_of(id: VolumeId, stripe_blocks: u64, parts: &[VolumeInfo]) -> VolumeInfo {
    let blocks = parts.iter().map(|part| part.blocks).sum();
    let atomic_boundary_blocks = match parts {
        [alone] => alone.atomic_boundary_blocks,
        _ => u32::try_from(stripe_blocks).expect("the stripe length fits in 32 bits"),
    };
    VolumeInfo { id, blocks, atomic_boundary_blocks, ..parts[0] }
}

/// A reactor's handle to one part of a striped volume.
pub enum Part<E, D, X, M, S = NoStore> {
    /// A part on this reactor.
    Local(BlockVolume<E, D, S>),
    /// A part on another reactor.
    Remote(Remote<X, M>),
}

/// The components of a striped volume.
pub struct Components<E, D, X, M, S = NoStore> {
    /// The volume as hosts see it: see [`info_of`].
    pub info: VolumeInfo,
    /// The stripe layout, in volume blocks.
    pub stripes: Stripes,
    /// The parts, in their order.
    pub parts: Vec<Part<E, D, X, M, S>>,
    /// Serializes cross-stripe compare-and-writes. Shared by all volumes of the node.
    pub cross_stripe_lock: FifoMutex,
    /// See [`assembly_pool`].
    pub assembly_pool: BufPool,
}

/// A striped volume. Clones refer to the same volume.
pub struct Striped<E, D, X, M, S = NoStore> {
    inner: Rc<Inner<E, D, X, M, S>>,
}

struct Inner<E, D, X, M, S> {
    env: E,
    components: Components<E, D, X, M, S>,
    detacher: PooledDetacher,
}

impl<E, D, X, M, S> Clone for Striped<E, D, X, M, S> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

/// One of two future types.
enum Either<A, B> {
    One(A),
    Other(B),
}

impl<A, B, T> Future for Either<A, B>
where
    A: Future<Output = T> + Unpin,
    B: Future<Output = T> + Unpin,
{
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        match &mut *self {
            Self::One(execution) => Pin::new(execution).poll(cx),
            Self::Other(execution) => Pin::new(execution).poll(cx),
        }
    }
}

impl<E, D, X, M, S> Part<E, D, X, M, S>
where
    E: Env,
    D: Disk,
    X: Mesh<M>,
    M: MeshMessage,
    S: ReservationStore,
{
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<E, D, X, M, S> {
        match self {
            Self::Local(part) => Either::One(part.start(issuer, operation)),
            Self::Remote(part) => Either::Other(part.start(issuer, operation)),
        }
    }
}

impl<E, D, X, M, S> Striped<E, D, X, M, S>
where
    E: Env,
    D: Disk,
    X: Mesh<M>,
    M: MeshMessage,
    S: ReservationStore,
{
    /// Creates a striped volume from its components.
    ///
    /// # Panics
    /// If the number of parts does not match the stripe layout.
    #[must_use]
    pub fn new(env: E, components: Components<E, D, X, M, S>) -> Self {
        assert_eq!(components.parts.len(), components.stripes.parts(), "the parts match the stripe layout");
        Self { inner: Rc::new(Inner { env, components, detacher: PooledDetacher::default() }) }
    }

    /// Starts an operation like [`Volume::execute`], with a future type that does not capture `&self`.
    pub(crate) fn start(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl OperationFuture + use<E, D, X, M, S> {
        match self.inner.route(operation) {
            Ok((part, operation)) => Either::One(self.inner.components.parts[part].start(issuer, operation)),
            Err(operation) => {
                let detach_on_drop = !matches!(operation, Operation::Read { .. });
                let run = Rc::clone(&self.inner).run(issuer, operation);
                Either::Other(self.inner.detacher.start(&self.inner.env, run, detach_on_drop))
            }
        }
    }
}

impl<E, D, X, M, S> Inner<E, D, X, M, S> {
    /// Routes `operation` to a single part and translates its range. Returns it unchanged in `Err` if no
    /// single part can execute it.
    fn route(&self, mut operation: Operation) -> Result<(usize, Operation), Operation> {
        let range = match &mut operation {
            Operation::Read { range }
            | Operation::Write { range, .. }
            | Operation::Compare { range, .. }
            | Operation::CompareAndWrite { range, .. } => range,
            // All parts share the reservation state.
            Operation::CheckAccess(_) => return Ok((0, operation)),
            _ => return Err(operation),
        };
        let Some((part, there)) = self.components.stripes.within_one_stripe(*range) else {
            return Err(operation);
        };
        *range = there;
        Ok((part, operation))
    }
}

impl<E, D, X, M, S> Volume for Striped<E, D, X, M, S>
where
    E: Env,
    D: Disk,
    X: Mesh<M>,
    M: MeshMessage,
    S: ReservationStore,
{
    fn info(&self) -> VolumeInfo {
        self.inner.components.info
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        let Operation::Read { range } = *operation else { return None };
        let (part, range) = self.inner.components.stripes.within_one_stripe(range)?;
        match &self.inner.components.parts[part] {
            Part::Local(part) => part.try_execute(issuer, &Operation::Read { range }),
            Part::Remote(_) => None,
        }
    }
}
