//! The check that a group fits after a change of its policy, which depends on its measured space.

use ashlar_state::{Action, MeasuredSpace, Name, NodeLoad, Reason, State};

use super::{Live, PoolSpace};

/// Checks that the data of the group `name` fits after the `actions` of one request have converted or moved it. A group whose
/// size is not in `live` passes, because a change of its policy may be what makes it available again.
///
/// # Errors
/// As [`ashlar_state::Placer::check_conversion_space`].
pub fn check_conversion_space(
    state: &State,
    live: &Live,
    name: &Name,
    actions: &[Action],
) -> Result<(), Reason> {
    let group = state.catalog().find_group(name)?;
    let storage = &live.storage;
    let mut filter = group.filter();
    let mut policy = (None, None, None);
    for action in actions {
        match action {
            Action::SetGroupPolicy { replicas, erasure_code, failure_domain, .. } => {
                policy = (*replicas, *erasure_code, failure_domain.as_ref());
            }
            Action::SetGroupDevices { class, node_selector, any_node, .. } => {
                filter = filter.changed(*class, node_selector.as_ref(), *any_node);
            }
            _ => {}
        }
    }
    // A lack of devices has a better error than a lack of space on them.
    if state.placer().suitable_nodes(filter).next().is_none() {
        return Ok(());
    }
    let Some(&data_bytes) = storage.live_bytes.get(&group.id) else { return Ok(()) };
    let load = |pool: PoolSpace| NodeLoad {
        capacity_bytes: pool.total_bytes,
        bytes: pool.total_bytes.saturating_sub(pool.free_bytes),
        draining_bytes: 0,
    };
    let physical_bytes = storage.groups.get(&group.id).and_then(|space| space.physical_bytes);
    let tightest = storage.pools.get(&group.owner).filter(|pool| pool.class == filter.class);
    let single_node = tightest
        .or_else(|| storage.classes.get(&group.owner)?.get(&filter.class))
        .copied()
        .filter(|_| state.membership().nodes().len() == 1)
        .map(load)
        .zip(physical_bytes);
    let (replicas, code, domain) = policy;
    state.placer().check_conversion_space(
        group,
        replicas,
        code,
        domain,
        filter,
        MeasuredSpace { data_bytes, single_node },
    )
}
