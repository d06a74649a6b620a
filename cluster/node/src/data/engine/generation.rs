//! The generation of the control state that the devices record, in fences of reserved keys.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{Epoch, LaneKey};
use ashlar_engine::store::ChunkStore;
use ashlar_engine::store::pool::Pool;
use ashlar_env::{Disk, Env};
use ashlar_state::StateGeneration;

/// The lane key whose fence records [`StateGeneration::current`].
const CURRENT_KEY: LaneKey = LaneKey(u64::MAX);

/// The lane key whose fence records [`StateGeneration::at_last_device`].
const LAST_DEVICE_KEY: LaneKey = LaneKey(u64::MAX - 1);

/// Returns true if the fence of `key` records a generation, and not the epoch of a lane.
pub(crate) fn is_generation_key(key: LaneKey) -> bool {
    [CURRENT_KEY, LAST_DEVICE_KEY].contains(&key)
}

/// Returns the newest generation that a device of `pool` records.
pub(crate) fn read_generation<E: Env, D: Disk>(pool: &Pool<E, D>) -> StateGeneration {
    let highest = |key| pool.fence_of(key).0;
    StateGeneration { current: highest(CURRENT_KEY), at_last_device: highest(LAST_DEVICE_KEY) }
}

/// Raises the recorded generation. The device generation is written first, so that after a crash a state
/// that lacks the newest device cannot pass for one that lists all devices.
pub(crate) async fn write_generation<E: Env, D: Disk>(pool: &Pool<E, D>, generation: StateGeneration) {
    let recorded = read_generation(pool);
    for (key, old, new) in [
        (LAST_DEVICE_KEY, recorded.at_last_device, generation.at_last_device),
        (CURRENT_KEY, recorded.current, generation.current),
    ] {
        if new > old
            && !pool.devices().is_empty()
            && let Err(error) = pool.fence(key, Epoch(new)).await
        {
            tracing::warn!("cannot record the control state generation on the devices: {error}");
        }
    }
}

/// The history of the control state and of the open lanes that the pool has seen.
#[derive(Clone)]
pub(crate) struct KnownHistory {
    current: Epoch,
    open_lanes: BTreeMap<LaneKey, Epoch>,
}

impl KnownHistory {
    pub fn read<E: Env, D: Disk>(pool: &Pool<E, D>, open_lanes: &BTreeSet<LaneKey>) -> Self {
        // A pool without devices has seen nothing, although the lanes of its node stay open on their other replicas.
        let known = (!pool.devices().is_empty()).then_some(open_lanes).into_iter().flatten();
        Self {
            current: pool.fence_of(CURRENT_KEY),
            open_lanes: known.map(|key| (*key, pool.fence_of(*key))).collect(),
        }
    }

    /// Returns true if the returning `store` has chunks of the open lanes and has seen changes that the pool has not.
    /// Its chunks are then not obsolete, and the latest control state must be restored.
    pub fn is_behind<E: Env, D: Disk>(&self, store: &ChunkStore<E, D>) -> bool {
        let has_newer_state = store.fence_of(CURRENT_KEY) > self.current;
        let mut on_store = self.open_lanes.iter().filter(|(key, _)| store.has_lane(**key));
        on_store.any(|(key, fence)| has_newer_state || store.fence_of(*key) > *fence)
    }
}
