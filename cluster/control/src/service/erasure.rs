//! Checks that depend on the measured space of erasure-coded groups.

use ashlar_state::{Action, MeasuredSpace, NodeLoad, Reason, State};

use super::{Live, PoolSpace};

/// Checks that the data of a group fits if `action` converts it. A group whose size is not in `live` passes, because a
/// change of its policy may be what makes it available again.
///
/// # Errors
/// As [`ashlar_state::Placer::check_conversion_space`].
pub fn check_conversion_space(state: &State, live: &Live, action: &Action) -> Result<(), Reason> {
    let Action::SetGroupPolicy { group, replicas, erasure_code, failure_domain, .. } = action else {
        return Ok(());
    };
    let (group, storage) = (state.catalog().find_group(group)?, &live.storage);
    let Some(&data_bytes) = storage.live_bytes.get(&group.id) else { return Ok(()) };
    let load = |pool: PoolSpace| NodeLoad {
        capacity_bytes: pool.total_bytes,
        bytes: pool.total_bytes.saturating_sub(pool.free_bytes),
        draining_bytes: 0,
    };
    let physical_bytes = storage.groups.get(&group.id).and_then(|space| space.physical_bytes);
    let single_node = storage
        .pools
        .get(&group.owner)
        .copied()
        .filter(|_| state.membership().nodes().len() == 1)
        .map(load)
        .zip(physical_bytes);
    let space = MeasuredSpace { data_bytes, single_node };
    state.placer().check_conversion_space(group, *replicas, *erasure_code, failure_domain.as_ref(), space)
}
