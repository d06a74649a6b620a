//! The histories of the closed volumes that had a [`LateWriteFilter`]. Sessions outlive the reopening of a volume, which
//! may give the volume another home reactor.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use ashlar_env::stripes::PartKey;
use ashlar_forwarding::{LateWriteFilter, WriteHistory};
use ashlar_state::State;

/// The histories of a node, by volume or part. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Histories(Arc<Mutex<BTreeMap<PartKey, WriteHistory>>>);

impl Histories {
    /// Keeps the history of a filter through which no further write can take effect.
    pub fn keep<E>(&self, key: PartKey, filter: &LateWriteFilter<E>) {
        self.table().insert(key, filter.history());
    }

    /// Returns the history for a new filter.
    pub fn take(&self, key: PartKey) -> WriteHistory {
        self.table().remove(&key).unwrap_or_default()
    }

    /// Drops the histories of the volumes that `state` lacks.
    pub fn forget_deleted(&self, state: &State) {
        self.table()
            .retain(|key, _| state.catalog().volumes().contains_key(&ashlar_state::VolumeId(key.volume.0)));
    }

    fn table(&self) -> MutexGuard<'_, BTreeMap<PartKey, WriteHistory>> {
        self.0.lock().expect("no panic while held")
    }
}
