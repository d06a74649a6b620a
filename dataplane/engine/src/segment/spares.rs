//! The spares of a lane: further stores, on which new segments are created while too few homes work.
//!
//! A *home* is the store of one of the replica indexes that the group's policy asks for. A *spare* is a store on another
//! node, with a replica index of its own. Suppose that a lane has its homes on nodes A and B, and needs 2 replicas. B fails,
//! and the log switches to A and a spare on C. Once the home of B works again, new segments go to A and B. The rebuild copies
//! the segments of C to B, and takes C off their lists. `docs/design/spares.md` has the design.

use std::cell::OnceCell;
use std::rc::Rc;

use super::Segments;
use crate::chunks::Chunks;
use crate::ids::{REPLICAS_MAX, ReplicaSet, STORES_MAX, SegmentId, SegmentKind};
use crate::protocol::BoxedFuture;
use crate::uncommitted::ListChange;

/// A spare is full once no more than one of this many slots is free. The rest of its space is left to the groups that have
/// their homes on its node.
const FULL_SLOTS_DIVISOR: u32 = 128;

/// A spare, as the coordinator has recorded it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spare {
    /// Its replica index, which is one of [`ReplicaSet::SPARES`].
    pub replica_index: u8,
    /// Its node. It has further nodes only after a disk has been moved.
    pub nodes: Vec<u64>,
    /// The other stores in its failure domain. Beside one of those, the spare adds no redundancy.
    pub same_domain: ReplicaSet,
}

/// Returns the store of a spare, or `None` if the node is shutting down.
pub type ConnectSpare<C> = Rc<dyn Fn(Spare) -> BoxedFuture<Option<C>>>;

/// The spares that a lane has connected to. None leaves while the lane is open.
pub(super) struct SpareStores<C> {
    connect: OnceCell<ConnectSpare<C>>,
    /// The store of each spare, with its [`Spare::same_domain`].
    stores: [OnceCell<(C, ReplicaSet)>; STORES_MAX - REPLICAS_MAX],
}

impl<C> Default for SpareStores<C> {
    fn default() -> Self {
        Self { connect: OnceCell::new(), stores: Default::default() }
    }
}

impl<C> SpareStores<C> {
    pub fn get(&self, replica_index: u8) -> Option<&(C, ReplicaSet)> {
        self.stores.get(usize::from(replica_index).checked_sub(REPLICAS_MAX)?)?.get()
    }
}

impl<C: Chunks> Segments<C> {
    /// Lets the lane use spares.
    pub(crate) fn set_spare_connector(&self, connect: ConnectSpare<C>) {
        assert!(self.inner.spares.connect.set(connect).is_ok(), "a lane reaches its spares in one way");
    }

    /// Adds `spare` to the stores of the lane, unless the lane has it. The store is absent until it has been fenced.
    pub(crate) async fn add_spare(&self, spare: Spare) {
        let (spares, Spare { replica_index, same_domain, .. }) = (&self.inner.spares, &spare);
        let (replica_index, same_domain) = (*replica_index, *same_domain);
        assert!(ReplicaSet::SPARES.contains(replica_index), "a spare has the index {replica_index}");
        let Some(connect) = spares.connect.get().filter(|_| !self.all().contains(replica_index)) else {
            return;
        };
        if let Some(store) = connect(spare).await {
            spares.stores[usize::from(replica_index) - REPLICAS_MAX].get_or_init(|| (store, same_domain));
            self.inner.all.update(|all| all.with(ReplicaSet::single(replica_index)));
            self.notify_change();
        }
    }

    /// Returns the stores of the replica indexes that the policy asks for.
    #[must_use]
    pub fn homes(&self) -> ReplicaSet {
        ReplicaSet::first(self.inner.stores.len())
    }

    /// Returns the spares.
    pub(crate) fn spares(&self) -> ReplicaSet {
        self.all().and(ReplicaSet::SPARES)
    }

    /// Returns the spares that respond, but are too full for new segments. The lane leaves them like stores that have
    /// failed, because another node may have space.
    pub(crate) fn full_spares(&self) -> ReplicaSet {
        let is_full = |at: &u8| {
            let info = self.store(*at).info();
            self.store(*at).can_hold(0) && info.free <= info.slots / FULL_SLOTS_DIVISOR
        };
        self.spares().iter().filter(is_full).collect()
    }

    /// Returns the stores on which no new segment is created: the absent ones, and the full spares.
    pub(crate) fn unusable(&self) -> ReplicaSet {
        self.absent().with(self.full_spares())
    }

    /// Returns true if the spare `replica_index` is in another failure domain than each of `others`.
    pub(super) fn is_apart(&self, replica_index: u8, others: ReplicaSet) -> bool {
        let same_domain = |at| self.inner.spares.get(at).map_or(ReplicaSet::EMPTY, |(_, stores)| *stores);
        // Of two spares, only the one that was added later knows the other.
        same_domain(replica_index).and(others).is_empty()
            && others.iter().all(|other| !same_domain(other).contains(replica_index))
    }

    /// Returns the number of replicas that `stores` are worth. A spare counts only in a failure domain of its own.
    pub(crate) fn redundancy(&self, stores: ReplicaSet) -> usize {
        let add = |counted: ReplicaSet, spare| match self.is_apart(spare, counted) {
            true => counted.with(ReplicaSet::single(spare)),
            false => counted,
        };
        stores.and(ReplicaSet::SPARES).iter().fold(stores.without(ReplicaSet::SPARES), add).len()
    }

    /// Returns true if the `remaining` ones of the `current` stores suffice, if need be with a spare that is not in use.
    pub(crate) fn can_continue_on(&self, remaining: ReplicaSet, current: ReplicaSet) -> bool {
        let unused = self.spares().without(self.unusable()).without(current);
        !remaining.is_empty() && self.suffices(remaining.with(unused))
    }

    /// Returns true if a segment on `stores` would gain by moving to `better`: those are more stores, or more homes.
    pub(crate) fn is_improved_by(&self, stores: ReplicaSet, better: ReplicaSet) -> bool {
        stores.len() < better.len() || stores.and(self.homes()).len() < better.and(self.homes()).len()
    }

    /// Returns the spares on which `segment` depends: it lists a chunk there, or reads may need one.
    pub(crate) fn spares_of(&self, segment: SegmentId) -> ReplicaSet {
        let registry = self.inner.registry.borrow();
        let Some(entry) = registry.get(&segment).filter(|_| !self.spares().is_empty()) else {
            return ReplicaSet::EMPTY;
        };
        let found: ReplicaSet = entry.sources().map(|source| source.replica_index).collect();
        // An earlier owner has recorded no list for a checkpoint segment, so that list names every store.
        let listed =
            if entry.kind == SegmentKind::Checkpoint { ReplicaSet::EMPTY } else { entry.list.replica_set() };
        found.with(listed).and(ReplicaSet::SPARES)
    }

    /// Returns true if `segment` is complete and depends on a spare, although every home has a replica of it.
    pub(crate) fn may_leave_spares(&self, segment: SegmentId) -> bool {
        !self.spares_of(segment).is_empty()
            && self.homes().without(self.placed_replicas(segment)).is_empty()
            && self.inner.registry.borrow()[&segment].length.is_some()
    }

    /// Takes the spares off the list of `segment`. The sweep deletes their chunks once that list is committed.
    pub(crate) fn leave_spares(&self, segment: SegmentId) {
        assert!(self.may_leave_spares(segment), "segment {} still needs its spares", segment.0);
        self.uncommitted().note(segment, ListChange::Move);
        self.inner.update(segment, |entry| {
            entry.list.remove(ReplicaSet::SPARES.0.into());
            ReplicaSet::SPARES.iter().for_each(|spare| entry.set(spare, None, None));
        });
    }

    /// Returns true if a chunk of `segment` on the store `replica_index` can be of no use unless it is listed: that store
    /// is a spare, and every home has the segment.
    pub(super) fn is_surplus(&self, segment: SegmentId, replica_index: u8) -> bool {
        ReplicaSet::SPARES.contains(replica_index)
            && self.homes().without(self.healthy_replicas(segment)).is_empty()
    }
}
