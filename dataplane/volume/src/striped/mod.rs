//! A volume striped across several reactors. Each reactor's part is a volume of its own.
//!
//! Most operations fall within one stripe and go directly to the part that owns it, on any reactor or node, so all
//! reactors serve one volume without shared state. Operations that cross a stripe boundary are split among
//! the parts (`split`). Each block is still updated atomically, but such a write may be torn by a failure
//! ([`VolumeInfo::atomic_boundary_blocks`]). A compare-and-write that crosses a boundary is atomic
//! with respect to all other commands.
//!
//! The first part executes reservation actions, which take effect on all parts at once
//! ([`SharedReservations`](crate::SharedReservations)).

mod split;

use std::cell::Cell;
use std::future::Future;
use std::rc::Rc;

use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::stripes::{Stripes, part_id};
use ashlar_env::sync::PooledDetacher;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Env, Volume, VolumeError};

use crate::future_enum;
use crate::start::{OperationFuture, Start};
use split::Split;

/// The part that executes the operations that concern no blocks.
const FIRST: usize = 0;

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

/// Returns the properties of part `index` of the volume `whole`.
#[must_use]
pub fn part_info(whole: VolumeInfo, stripes: Stripes, index: usize) -> VolumeInfo {
    let id = part_id(whole.id, index);
    let blocks = stripes.len_in_part(index, whole.blocks);
    VolumeInfo { id, blocks, atomic_boundary_blocks: 0, ..whole }
}

/// The components of a striped volume.
pub struct Components<V> {
    /// The volume as hosts see it: see [`info_of`].
    pub info: VolumeInfo,
    /// The stripe layout, in volume blocks.
    pub stripes: Stripes,
    /// The handles to the parts, in their order.
    pub parts: Vec<V>,
    /// A handle to the whole volume, which executes the compare-and-writes that cross a stripe boundary. It is needed
    /// if the parts may be on another node, because a vote cannot leave its process.
    pub coordinator: Option<V>,
    /// See [`assembly_pool`].
    pub assembly_pool: BufPool,
}

/// A striped volume. Clones refer to the same volume.
pub struct Striped<E, V> {
    inner: Rc<Inner<E, V>>,
}

struct Inner<E, V> {
    env: E,
    info: Cell<VolumeInfo>,
    stripes: Stripes,
    parts: Vec<V>,
    coordinator: Option<V>,
    assembly_pool: BufPool,
    /// The number of calls of [`Striped::abort_all`].
    aborts: Cell<u64>,
    detacher: PooledDetacher,
}

impl<E, V> Clone for Striped<E, V> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

impl<E, V> Striped<E, V> {
    /// Creates a striped volume from its components.
    ///
    /// # Panics
    /// If the number of parts does not match the stripe layout.
    #[must_use]
    pub fn new(env: E, components: Components<V>) -> Self {
        let Components { info, stripes, parts, coordinator, assembly_pool } = components;
        assert_eq!(parts.len(), stripes.parts(), "the parts match the stripe layout");
        let (info, (aborts, detacher)) = (Cell::new(info), Default::default());
        let inner = Inner { env, info, stripes, parts, coordinator, assembly_pool, aborts, detacher };
        Self { inner: Rc::new(inner) }
    }

    /// Updates the properties, as after a resize.
    pub fn set_info(&self, info: VolumeInfo) {
        self.inner.info.set(info);
    }

    /// Makes the operations in flight fail instead of starting another step on any part.
    pub fn abort_all(&self) {
        self.inner.aborts.update(|count| count + 1);
    }
}

impl<E, V> Inner<E, V> {
    /// Returns the handle that can execute `operation` alone, and translates the range for it.
    fn route(&self, operation: &mut Operation) -> Option<&V> {
        let is_swap = matches!(operation, Operation::CompareAndWrite { .. });
        let range = match operation {
            Operation::Read { range }
            | Operation::Write { range, .. }
            | Operation::Compare { range, .. }
            | Operation::CompareAndWrite { range, .. } => range,
            // All parts share the reservation state, and without a cache a flush only checks that.
            Operation::CheckAccess(_) => return Some(&self.parts[FIRST]),
            Operation::Flush if !self.info.get().volatile_cache => return Some(&self.parts[FIRST]),
            _ => return None,
        };
        let Some((part, there)) = self.stripes.within_one_stripe(*range) else {
            return self.coordinator.as_ref().filter(|_| is_swap);
        };
        *range = there;
        Some(&self.parts[part])
    }
}

impl<E: Env, V: Start> Start for Striped<E, V> {
    fn start(&self, issuer: Issuer, mut operation: Operation) -> impl OperationFuture + use<E, V> {
        future_enum!(Started { OnePart, Split });
        if let Some(part) = self.inner.route(&mut operation) {
            return Started::OnePart(part.start(issuer, operation));
        }
        let detach_on_drop = !matches!(operation, Operation::Read { .. });
        let run = || Split::new(Rc::clone(&self.inner), issuer).run(operation);
        Started::Split(self.inner.detacher.start(&self.inner.env, run, detach_on_drop))
    }
}

impl<E: Env, V: Start> Volume for Striped<E, V> {
    fn info(&self) -> VolumeInfo {
        self.inner.info.get()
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
        let (part, range) = self.inner.stripes.within_one_stripe(range)?;
        self.inner.parts[part].try_execute(issuer, &Operation::Read { range })
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.inner.parts.iter().chain(&self.inner.coordinator).for_each(|part| part.abort_queued(issuer));
    }
}
