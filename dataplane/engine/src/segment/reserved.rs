//! The division of a lane's space reservation among its stores.

use std::collections::BTreeMap;

use super::Segments;
use crate::chunks::{Chunks, Reservation, StoreError};
use crate::ids::{STORES_MAX, StoreSet};
use crate::protocol::BoxedFuture;

/// The number of chunks that are reserved in each store, by its number.
pub(super) type Shares = [u32; STORES_MAX];

impl<C: Chunks> Segments<C> {
    /// Reserves space for `segments` segments in total, like [`Chunks::reserve_space`]. Returns the largest possible
    /// reservation as the error, or `None` if no store has responded. Such a store becomes absent, and gets the reservation
    /// when it returns. After a refusal, the caller must repeat its previous reservation.
    ///
    /// Each copyset in turn takes as many of the further segments as it has space for. Any division guarantees the total,
    /// because a new segment goes to a copyset that has space.
    pub(crate) async fn reserve_space(&self, segments: u32, force: bool) -> Option<Result<(), u32>> {
        let copysets = self.layout().copysets.clone();
        let mut shares = [0; STORES_MAX];
        let mut granted = 0;
        if copysets.len() > 1 {
            // The chunks that exist are part of the reservation, on whichever copyset they are.
            for at in self.regular().iter() {
                shares[usize::from(at)] = segments.min(self.store(at).chunk_count(self.lane()) as u32);
            }
            granted = segments.min(shares.iter().sum::<u32>() / self.replica_count() as u32);
        }
        let mut has_response = false;
        for (nth, copyset) in copysets.iter().copied().enumerate() {
            let is_last = nth + 1 == copysets.len();
            let mut further = segments - granted;
            match self.reserve_further(copyset, &shares, further, force && is_last).await {
                Some(Ok(())) => {}
                Some(Err(possible)) if is_last => return Some(Err(granted + possible)),
                Some(Err(possible)) => {
                    further = possible.min(further);
                    self.reserve_further(copyset, &shares, further, true).await;
                }
                None => continue,
            }
            copyset.iter().for_each(|at| shares[usize::from(at)] += further);
            (granted, has_response) = (granted + further, true);
        }
        let is_needed = copysets.len() > 1 && segments > 0;
        self.inner.reserved.replace(is_needed.then(|| Box::new(shares)));
        has_response.then_some(if granted == segments || force { Ok(()) } else { Err(granted) })
    }

    /// Reserves `further` chunks beyond its `shares` on each store of `copyset`. Returns the lowest refusal, counted like
    /// `further`, or `None` if no store has responded.
    async fn reserve_further(
        &self,
        copyset: StoreSet,
        shares: &Shares,
        further: u32,
        force: bool,
    ) -> Option<Result<(), u32>> {
        let requests = copyset.and(self.all()).without(self.absent()).iter().map(|store_number| {
            let store = self.store(store_number);
            let share = shares[usize::from(store_number)];
            let reservation = Reservation { segments: share + further, replicas: 1 };
            let request: BoxedFuture<_> = Box::pin(store.reserve_space(self.lane(), reservation, force));
            (store_number, async move {
                let granted = request.await.map_err(|possible| possible.saturating_sub(share));
                if granted.is_ok() || store.can_hold(0) { Ok(granted) } else { Err(StoreError::NoDevice) }
            })
        });
        let responses = self.join_stores(self.timer(), requests).await;
        let granted = responses.into_iter().filter_map(|(_, response)| response.ok());
        granted.min_by_key(|granted| granted.err().unwrap_or(u32::MAX))
    }

    /// Returns the number of chunks that a reservation of `segments` has in each store, by its number.
    pub(crate) fn reserved_chunks(&self, segments: u32) -> BTreeMap<u8, u32> {
        let shares = match &*self.inner.reserved.borrow() {
            Some(shares) => (0..).zip(**shares).collect(),
            None => Vec::from_iter(self.layout().copysets[0].iter().map(|at| (at, segments))),
        };
        shares.into_iter().filter(|(_, chunks)| *chunks > 0).collect()
    }

    /// Returns the number of chunks that are reserved in a store, if the lane has several copysets, and otherwise 0.
    pub(super) fn reserved_on(&self, store_number: u8) -> u32 {
        self.inner.reserved.borrow().as_ref().map_or(0, |shares| shares[usize::from(store_number)])
    }
}
