//! Dedup domains: the leader's task that maintains their block stores, and the space totals of domains and of
//! the cluster.

use std::convert::Infallible;
use std::time::Duration;

use super::Live;
use super::replica::Replica;
use ashlar_api::{DedupDomainView, Phase, SpaceView};
use ashlar_env::Env;
use ashlar_state::{Action, Group, Name, State, VolumeId};

/// The pause after a pass, and its upper limit while changes keep failing.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(16);

/// Creates, strengthens and deletes block stores while this node is the leader.
pub(super) async fn maintain_block_stores<E: Env>(replica: &Replica<E>) -> Infallible {
    let handle = replica.handle();
    let env = replica.env();
    let new_id = || {
        let bytes = (u128::from(env.random_u64()) << 64 | u128::from(env.random_u64())).to_le_bytes();
        VolumeId(uuid::Builder::from_random_bytes(bytes).into_uuid())
    };
    let mut pause = PAUSE_MIN;
    loop {
        let state =
            handle.wait_for_state(|state| state.catalog().has_dedup_domains().then(|| state.clone())).await;
        let changes = state.block_store_changes(new_id);
        if changes.is_empty() {
            let differs = |new: &State| {
                !new.catalog().groups().is_clone_of(state.catalog().groups())
                    || !new.catalog().volumes().is_clone_of(state.catalog().volumes())
                    || new.lists_all_groups() != state.lists_all_groups()
            };
            handle.wait_for_state(|new| differs(new).then_some(())).await;
        }
        let is_leader = replica.member().status().leader == Some(replica.member().id());
        let mut has_failed = false;
        if is_leader && handle.phase() == Phase::Ready {
            for (action, node) in changes {
                has_failed |= !submit(replica, action, node).await;
            }
        }
        pause = if has_failed { PAUSE_MAX.min(2 * pause) } else { PAUSE_MIN };
        replica.sleep(pause).await;
    }
}

async fn submit<E: Env>(replica: &Replica<E>, action: Action, node: Option<ashlar_state::NodeId>) -> bool {
    let request = action.describe();
    let result = replica.handle().submit_on(action, node).await;
    match &result {
        Ok(_) => tracing::info!("changed the block store of a dedup domain: {request}"),
        Err(error) => tracing::warn!("cannot {request} for a dedup domain, will retry: {}", error.cause),
    }
    result.is_ok()
}

/// Returns the views of all domains, in the order of their names.
pub(super) fn domain_views(state: &State, live: &Live) -> Vec<DedupDomainView> {
    let view = |domain: &Name| DedupDomainView {
        name: domain.to_string(),
        groups: state.catalog().dedup_participants(domain).count() as u64,
        store: state.catalog().block_store(domain).map(|(name, _)| name.to_string()),
        space: domain_space(
            state,
            &mut |it| live.storage.groups.get(&it.id).copied().unwrap_or_default(),
            domain,
        ),
    };
    state.catalog().dedup_domains().into_iter().map(view).collect()
}

/// Returns the space of a group.
type SpaceOf<'a> = &'a mut dyn FnMut(&Group) -> SpaceView;

fn domain_space(state: &State, space_of: SpaceOf<'_>, domain: &Name) -> SpaceView {
    let participants = state.catalog().dedup_participants(domain).map(|(_, group)| space_of(group));
    let participants = participants.fold(SpaceView::ZERO, SpaceView::plus);
    state
        .catalog()
        .block_store(domain)
        .map_or(participants, |(_, store)| participants.with_block_store(space_of(store)))
}

/// Returns the space of all groups with log-structured volumes.
pub(super) fn cluster_space(state: &State, space_of: SpaceOf<'_>) -> SpaceView {
    let others = state
        .catalog()
        .groups()
        .iter()
        .filter(|(name, group)| group.dedup.is_none() && state.catalog().has_log_volume(name));
    let others = others.map(|(_, group)| space_of(group)).fold(SpaceView::ZERO, SpaceView::plus);
    let domains = state.catalog().dedup_domains().into_iter();
    domains.map(|domain| domain_space(state, space_of, domain)).fold(others, SpaceView::plus)
}
