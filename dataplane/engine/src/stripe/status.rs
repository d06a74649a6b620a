//! The redundancy of a lane's stripes.

use std::rc::Rc;

use super::{Shard, Stripe, Stripes};
use crate::chunks::Chunks;

/// The state of a lane's stripes, as far as it is known without device I/O.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardStatus {
    /// The number of stripes.
    pub stripes: u64,
    /// The stripes that lack a usable shard. Shards on draining stores count.
    pub degraded_stripes: u64,
    /// The size of the data shards of the degraded stripes, in bytes.
    pub degraded_bytes: u64,
    /// The degraded stripes that were written with shards missing, and whose chunk lists still lack a shard.
    pub undersized_stripes: u64,
    /// The stripes with fewer than k usable shards. Some of their data is unreadable.
    pub unreadable_stripes: u64,
    /// The lowest number of further shards that any stripe can lose; `None` if there is no stripe.
    pub spare_min: Option<usize>,
    /// Bit mask of the indexes at which some stripe lacks a usable shard.
    pub incomplete: u32,
    /// Bit mask of the indexes at which some stripe lacks a usable shard on the store where it belongs. The draining
    /// stores of all other indexes are not needed.
    pub unplaced: u32,
    /// The size of the shards that are missing, corrupt or on draining stores, in bytes.
    pub rebuild_bytes: u64,
    /// The part of `rebuild_bytes` that is usable on draining stores.
    pub moving_bytes: u64,
    /// The shards that the rebuild can write now.
    pub rebuildable_shards: u64,
    /// The stripes whose code is not the lane's, and which await conversion.
    pub outdated_stripes: u64,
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
        self.incomplete |= other.incomplete;
        self.unplaced |= other.unplaced;
        self.rebuild_bytes += other.rebuild_bytes;
        self.moving_bytes += other.moving_bytes;
        self.rebuildable_shards += other.rebuildable_shards;
    }
}

impl<C: Chunks> Stripes<C> {
    /// Returns the status of `stripes`, except for [`ShardStatus::outdated_stripes`].
    pub fn status(&self, stripes: &[Rc<Stripe<C::Chunk>>]) -> ShardStatus {
        let mut status = ShardStatus::default();
        for stripe in stripes {
            let (code, length) = (stripe.record.code, u64::from(stripe.record.length));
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
            for index in stripe.indexes().filter(|index| !self.is_placed(stripe, *index)) {
                let has_home = self.stores.iter().any(|store| store.is_home_of(index));
                let bytes = if has_home { length } else { 0 };
                status.unplaced |= 1 << index;
                status.rebuild_bytes += bytes;
                status.rebuildable_shards += u64::from(self.is_rebuildable(stripe, index));
                match stripe.shard(index).is_some_and(|shard| shard.is_usable()) {
                    true => status.moving_bytes += bytes,
                    false => status.incomplete |= 1 << index,
                }
            }
        }
        status
    }
}
