//! The generation of the control state that the devices record, in fences of reserved keys.

use std::collections::BTreeSet;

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
    let stores = pool.stores();
    let highest = |key| stores.iter().map(|store| store.fence_of(key).0).max().unwrap_or(0);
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
            && !pool.stores().is_empty()
            && let Err(error) = pool.fence(key, Epoch(new)).await
        {
            tracing::warn!("cannot record the control state generation on the devices: {error}");
        }
    }
}

/// Returns true if the returning `store` has chunks of `open_lanes` and has seen changes that `pool` has not.
/// Its chunks are then not obsolete, and only a restart may reconcile them.
pub(crate) fn has_newer_history<E: Env, D: Disk>(
    pool: &Pool<E, D>,
    store: &ChunkStore<E, D>,
    open_lanes: &BTreeSet<LaneKey>,
) -> bool {
    let stores = pool.stores();
    let is_ahead = |key: LaneKey| stores.iter().all(|other| other.fence_of(key) < store.fence_of(key));
    let on_store: BTreeSet<_> = store.list(None).iter().map(|stat| stat.id.lane.key).collect();
    // A pool without devices has seen nothing, although the lanes of its node stay open on their other replicas.
    !stores.is_empty() && on_store.intersection(open_lanes).any(|key| is_ahead(CURRENT_KEY) || is_ahead(*key))
}
