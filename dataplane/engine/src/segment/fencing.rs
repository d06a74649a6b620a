//! The stores of a *shared* lane: one whose epoch the coordinator has issued, because its previous owner may
//! still be running on another node.
//!
//! That owner can change a store until it is fenced there, so the chunks of a store are visible only once it
//! has been fenced and then listed. It can also create segments on the stores that are never reached, so
//! segment numbers come from the coordinator. See `docs/design/replication.md`.

use std::cell::Cell;
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;

use ashlar_env::join::join_until;
use ashlar_env::sync::WaitList;

use super::{ReplicaSet, Segments};
use crate::chunks::{Chunks, Inventory, StoreError};
use crate::ids::{Epoch, SegmentId};

/// Reserves a range of segment numbers that starts at the given one or above.
pub(crate) type ReserveNumbers =
    Box<dyn Fn(SegmentId) -> Pin<Box<dyn Future<Output = Result<Range<u32>, StoreError>>>>>;

/// The state of a shared lane's stores.
pub(super) struct Fencing {
    epoch: Epoch,
    /// The stores that have been fenced and then listed.
    fenced: Cell<ReplicaSet>,
    /// Notified when a store must be fenced.
    changed: WaitList,
    reserve: ReserveNumbers,
    /// The end of the reserved segment numbers.
    numbers_end: Cell<u32>,
    /// A planted bug.
    lists_first: bool,
}

impl<C: Chunks> Segments<C> {
    /// Makes the lane a shared one, written with the issued `epoch`. No store is visible until
    /// [`Self::fence`] has reached it. `lists_first` plants a bug.
    pub(crate) fn share(&self, epoch: Epoch, reserve: ReserveNumbers, lists_first: bool) {
        let (fenced, changed, numbers_end) = Default::default();
        let fencing = Fencing { epoch, fenced, changed, reserve, numbers_end, lists_first };
        assert!(self.inner.fencing.set(fencing).is_ok(), "a lane has one epoch");
    }

    /// Returns true if the coordinator has issued the lane's epoch.
    pub(crate) fn is_shared(&self) -> bool {
        self.inner.fencing.get().is_some()
    }

    /// Returns the stores whose chunks may be relied on.
    pub(crate) fn visible(&self) -> ReplicaSet {
        self.inner.fencing.get().map_or(self.all(), |fencing| fencing.fenced.get().and(self.all()))
    }

    /// Returns the stores that are not used until [`Self::fence`] has reached them.
    pub(crate) fn absent(&self) -> ReplicaSet {
        self.all().without(self.visible())
    }

    /// Waits until there is an [absent](Self::absent) store.
    pub(crate) async fn wait_for_absent(&self) {
        self.fencing().changed.wait_until(|| !self.absent().is_empty()).await;
    }

    /// Fences and then lists `stores`, and makes those visible that respond before `deadline`. Returns how
    /// complete their listings are.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if a newer writer has taken over.
    pub(crate) async fn fence(
        &self,
        stores: ReplicaSet,
        deadline: impl Future<Output = ()>,
    ) -> Result<Inventory, StoreError> {
        let (fencing, key) = (self.fencing(), self.lane().key);
        let fence = |replica_index| async move {
            let store = self.store(replica_index);
            if fencing.lists_first {
                let inventory = store.refresh_listing(key).await?;
                return store.fence(key, fencing.epoch).await.map(|()| inventory);
            }
            store.fence(key, fencing.epoch).await?;
            store.refresh_listing(key).await
        };
        let mut inventory = Inventory::Complete;
        for (replica_index, listed) in stores.iter().zip(join_until(deadline, stores.iter().map(fence)).await)
        {
            match listed {
                Some(Ok(listed)) => {
                    fencing.fenced.set(fencing.fenced.get().with(ReplicaSet::single(replica_index)));
                    inventory = inventory.max(listed);
                }
                Some(Err(fenced @ StoreError::Fenced { .. })) => return Err(fenced),
                Some(Err(_)) | None => inventory = Inventory::Partial,
            }
        }
        Ok(inventory)
    }

    /// Ensures that no other writer of a shared lane can use the next segment number.
    pub(super) async fn reserve_number(&self) -> Result<(), StoreError> {
        let Some(fencing) = self.inner.fencing.get() else { return Ok(()) };
        while self.next_number() >= fencing.numbers_end.get() {
            let range = (fencing.reserve)(SegmentId(self.next_number())).await?;
            if range.is_empty() {
                return Err(StoreError::NoSegmentNumber);
            }
            // A concurrent call may have obtained a later range.
            if range.end > fencing.numbers_end.get() {
                self.inner.next.set(self.next_number().max(range.start));
                fencing.numbers_end.set(range.end);
            }
        }
        Ok(())
    }

    fn fencing(&self) -> &Fencing {
        self.inner.fencing.get().expect("the lane is shared")
    }
}
