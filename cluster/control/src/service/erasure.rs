//! Warnings and checks that depend on the measured space of erasure-coded groups.

use ashlar_state::{Action, Group, MeasuredSpace, NodeId, NodeLoad, Reason, State};

use super::{Live, PoolSpace};

/// Maximum number of groups that get a warning of their own.
const WARNINGS_MAX: usize = 20;

/// Returns the warnings about the groups that have written stripes with shards missing.
pub(super) fn undersized_warnings(state: &State, live: &Live) -> Vec<String> {
    let undersized = &live.storage.undersized_stripes;
    let groups =
        undersized.iter().filter_map(|(id, stripes)| Some((state.catalog().group_by_id(*id)?, stripes)));
    let warnings = groups.take(WARNINGS_MAX).map(|((name, group), stripes)| {
        format!(
            "group {name} ran out of space for replicas, so {stripes} of its stripes were written with shards \
             missing. They survive fewer failures, possibly none, until those are rebuilt. {}",
            remedy(state, live, group)
        )
    });
    let more = undersized.len().saturating_sub(WARNINGS_MAX);
    let more = (more > 0).then(|| format!("{more} more groups have written stripes with shards missing"));
    warnings.chain(more).collect()
}

fn remedy(state: &State, live: &Live, group: &Group) -> String {
    let works = |node: NodeId| {
        state.membership().incarnation_of(node).is_some()
            && state
                .devices()
                .of_node(node)
                .any(|device| device.is_open() && live.device_fault(device).is_none())
    };
    let absent = group.shard_nodes.iter().filter(|node| !works(**node));
    let absent: Vec<_> = absent.map(|node| state.membership().node_name(*node)).collect();
    if !absent.is_empty() {
        format!(
            "Restore node {}, or add a storage node in a failure domain that has no shard of the group",
            absent.join(" and node ")
        )
    } else if live.storage.rebuilds.contains_key(&group.id) {
        "Keep all nodes and devices running until the rebuild has finished".to_owned()
    } else if group.spans_nodes() {
        "The rebuild needs all nodes of its shards to be reachable and to have free space".to_owned()
    } else {
        "Reconnect the missing device, or add another: `ashlar device add PATH`".to_owned()
    }
}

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
