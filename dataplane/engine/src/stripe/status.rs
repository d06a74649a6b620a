//! The redundancy of a lane's stripes.

use std::rc::Rc;

use super::{Code, Shard, Stripe, Stripes};
use crate::chunks::Chunks;
use crate::ids::StoreSet;

/// The state of a lane's stripes, as far as it is known without device I/O.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardStatus {
    /// The number of stripes.
    pub stripes: u64,
    /// The stripes that lack a usable shard. Shards on leaving stores count.
    pub degraded_stripes: u64,
    /// The size of the data shards of the degraded stripes, in bytes.
    pub degraded_bytes: u64,
    /// The degraded stripes that were written with shards missing, and whose chunk lists still lack a shard.
    pub undersized_stripes: u64,
    /// The stripes with fewer than k usable shards. Some of their data is unreadable.
    pub unreadable_stripes: u64,
    /// The lowest number of further shards that any stripe can lose; `None` if there is no stripe.
    pub spare_min: Option<usize>,
    /// The regular stores that lack a shard which no leaving store has instead.
    pub incomplete: StoreSet,
    /// The leaving stores of which no recovery needs anything.
    pub vacated: StoreSet,
    /// The size of the shards that are missing, corrupt or on leaving stores, in bytes.
    pub rebuild_bytes: u64,
    /// The part of `rebuild_bytes` that is usable on leaving stores.
    pub moving_bytes: u64,
    /// The shards that the rebuild can write now.
    pub rebuildable_shards: u64,
    /// The stripes whose code is not the lane's, and which await conversion.
    pub outdated_stripes: u64,
    /// The erasure code that the lane gives to new stripes, and with which it compares the existing ones.
    pub code: Option<Code>,
}

impl ShardStatus {
    /// Adds the status of further stripes.
    pub(crate) fn add(&mut self, other: &Self) {
        self.stripes += other.stripes;
        self.degraded_stripes += other.degraded_stripes;
        self.degraded_bytes += other.degraded_bytes;
        self.undersized_stripes += other.undersized_stripes;
        self.unreadable_stripes += other.unreadable_stripes;
        self.spare_min = self.spare_min.into_iter().chain(other.spare_min).min();
        self.incomplete = self.incomplete.with(other.incomplete);
        self.rebuild_bytes += other.rebuild_bytes;
        self.moving_bytes += other.moving_bytes;
        self.rebuildable_shards += other.rebuildable_shards;
    }
}

impl<C: Chunks> Stripes<C> {
    /// Returns the status of `stripes`, except for [`ShardStatus::outdated_stripes`] and [`ShardStatus::vacated`]. If the lane
    /// has several copysets for stripes, also returns how many of `stripes` belong on each.
    pub fn status(&self, stripes: &[Rc<Stripe<C::Chunk>>]) -> (ShardStatus, Vec<u64>) {
        let mut status = ShardStatus::default();
        let copysets = &self.stores().copysets;
        let mut counts = vec![0; if copysets.len() > 1 { copysets.len() } else { 0 }];
        for stripe in stripes {
            let code = stripe.record.code;
            let length = u64::from(stripe.record.length);
            let usable = stripe.count(Shard::is_usable);
            let spare = usable.saturating_sub(code.data());
            status.stripes += 1;
            status.spare_min = Some(status.spare_min.map_or(spare, |min| min.min(spare)));
            status.unreadable_stripes += u64::from(usable < code.data());
            status.undersized_stripes += u64::from(stripe.list.borrow().iter().count() < code.shards());
            if usable < code.shards() {
                status.degraded_stripes += 1;
                status.degraded_bytes += length * code.data() as u64;
            }
            let copyset = self.copyset_of(stripe);
            counts.iter_mut().zip(copysets).for_each(|(count, it)| *count += u64::from(*it == copyset));
            self.add_work(&mut status, stripe, copyset);
        }
        (status, counts)
    }

    /// Adds the shards of `stripe` to `status` that are not usable on a store of its `copyset`.
    fn add_work(&self, status: &mut ShardStatus, stripe: &Stripe<C::Chunk>, copyset: StoreSet) {
        let is_usable = |index: &u8| stripe.shard(*index).is_some_and(|shard| shard.is_usable());
        let unplaced =
            stripe.indexes().filter(|index| !Self::is_within(stripe, *index, copyset, Shard::is_usable));
        let (moving, lacking): (Vec<u8>, Vec<u8>) = unplaced.partition(is_usable);
        if moving.is_empty() && lacking.is_empty() {
            return;
        }
        // A store that is down is the likely cause of a missing shard. A stripe of a wider code has too few free stores.
        let free = copyset.without(stripe.listed_stores());
        let available = self.available_among(free);
        let mut free = free.without(available).iter().chain(available.iter());
        for &index in lacking.iter().chain(&moving) {
            let listed = stripe.listed_store(index).filter(|number| copyset.contains(*number));
            let Some(store) = listed.or_else(|| free.next()) else { continue };
            let length = u64::from(stripe.record.length);
            status.rebuild_bytes += length;
            status.rebuildable_shards += u64::from(self.target_of(stripe, index).is_some());
            match is_usable(&index) {
                true => status.moving_bytes += length,
                false => status.incomplete = status.incomplete.with(StoreSet::single(store)),
            }
        }
    }
}
