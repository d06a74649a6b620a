//! A lane's part in the budgets that it shares with the other lanes of its reactor.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::lane::base::Base;
use crate::map::Entry;

/// The number of leaves that translations never displace.
const LEAVES_MIN: usize = 16;

/// The number of leaves that are examined for eviction when the limit is set. The next call continues.
const EXAMINED_LEAVES_MAX: usize = 8192;

/// A sample of a lane's use of the budgets.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// The map leaves in memory, and as many more as the cached translations displace.
    pub leaves: usize,
    /// True if the lane has missed the map cache since the previous sample.
    pub has_loaded_pages: bool,
    /// True if it has written to its log since then.
    pub has_written: bool,
}

/// The lane's limits on unsaved log and cached leaves, and its activity since the budgets were last divided.
pub(crate) struct Budget<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,

    checkpoint_bytes: Cell<u64>,
    /// The size of the map cache, in leaves.
    cache_leaves: Cell<usize>,
    /// The part of it that the translations of relocated blocks take.
    translation_leaves: Cell<usize>,
    has_loaded_pages: Cell<bool>,
    /// The lane's count of changes at the last sample.
    changes: Cell<Option<u64>>,
}

impl<E: Env, C: Chunks> Budget<E, C> {
    pub(crate) fn new(base: &Rc<Base<E, C>>) -> Self {
        Self {
            base: Rc::clone(base),
            checkpoint_bytes: Cell::new(base.config.checkpoint_bytes),
            cache_leaves: Cell::new(base.config.leaves_max),
            translation_leaves: Cell::new(0),
            has_loaded_pages: Cell::default(),
            changes: Cell::default(),
        }
    }

    /// Returns the bytes logged at which the next checkpoint starts.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.checkpoint_bytes.get()
    }

    /// Returns the maximum number of map leaves cached in memory.
    pub(crate) fn leaves_max(&self) -> usize {
        let all = self.cache_leaves.get();
        (all - self.translation_leaves.get().min(all / 2)).max(all.min(LEAVES_MIN))
    }

    /// Limits the cached translations to half of the map cache, and leaves the rest to the leaves. Must follow any
    /// addition of translations.
    pub(crate) fn limit_translations(&self) {
        let mut state = self.base.state_mut();
        let leaf_bytes = state.shape().fanout() * size_of::<Entry>();
        state.evict_translations((self.cache_leaves.get() / 2).saturating_mul(leaf_bytes));
        self.translation_leaves.set(state.table().translation_bytes() / leaf_bytes);
    }

    /// Records a miss of the map cache.
    pub(crate) fn note_page_load(&self) {
        self.has_loaded_pages.set(true);
    }

    /// Returns the lane's usage, and starts the next sampling period.
    pub(crate) fn sample_usage(&self) -> Usage {
        let changes = self.base.shared.changes.get();
        Usage {
            leaves: self.base.state().cached_leaf_count() + self.translation_leaves.get(),
            has_loaded_pages: self.has_loaded_pages.take(),
            has_written: self.changes.replace(Some(changes)).is_some_and(|before| before != changes),
        }
    }

    /// Makes the lane checkpoint after `bytes` of log, as far as its configuration allows.
    pub(crate) fn limit_replay(&self, bytes: u64) {
        let config = &self.base.config;
        self.checkpoint_bytes.set(bytes.max(config.checkpoint_bytes_min).min(config.checkpoint_bytes));
    }

    /// Sets the leaf cache limit to `leaves`. See [`crate::lane::Lane::set_leaves_max`].
    pub(crate) fn set_leaves_max(&self, leaves: usize) {
        let has_shrunk = self.cache_leaves.replace(leaves) > leaves;
        self.limit_translations();
        if has_shrunk || self.base.state().cached_leaf_count() > self.leaves_max() + LEAVES_MIN {
            self.base.state_mut().evict_leaves(self.leaves_max(), EXAMINED_LEAVES_MAX);
        }
    }

    /// Returns true if the leaf cache is more than 25 % over its limit, so that leaves must be saved and
    /// evicted.
    pub(crate) fn is_leaf_cache_overfull(&self) -> bool {
        self.base.state().cached_leaf_count() > self.leaves_max() + self.leaves_max() / 4
    }
}
