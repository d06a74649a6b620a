//! The rule that background work leaves the last part of every pool to hosts and to repairs.
//! `docs/design/compaction-and-space.md` has the design.

use std::time::Duration;

use ashlar_env::spawn::yield_now;
use ashlar_state::{
    ApiErrorKind, Compression, GroupId, OperationKind, OperationState, Reason, SpaceDemand, State, Volume,
};

use super::of_class;
use crate::service::message::{Request, Response};
use crate::service::{ControlHandle, Live, PoolSpace, Scope};

/// The highest rate at which a pool is assumed to fill.
const FILL_BYTES_PER_MS_MAX: u64 = 8 << 20;
/// The shortest time in which a pool is assumed to fill, which limits the checks of very small pools.
const FILL_MS_MIN: u64 = 100;
/// The shortest time between two checks of running work.
const RECHECK_MS_MIN: u64 = 2;
/// The longest time between two checks of running work.
const RECHECK_MS_MAX: u64 = 1000;
/// The most running flattenings that one admission estimates. Only the checks of running work limit the others.
const COMPETITORS_MAX: usize = 256;

impl ControlHandle {
    /// Checks that the pools can meet `demands` without their host reserve. Returns the time for which the work may
    /// continue before it checks again. A node that does not answer is passed over, as the writes pass over it.
    ///
    /// # Errors
    /// [`ApiErrorKind::NoSpace`], which names the nodes that lack space.
    pub async fn check_host_reserve(&self, demands: &[SpaceDemand]) -> Result<Duration, Reason> {
        let state = self.state();
        let mut recheck_ms = RECHECK_MS_MAX;
        for demand in demands {
            let Some((spare_bytes, total_bytes)) = self.spare_and_total_bytes(&state, demand).await else {
                continue;
            };
            if spare_bytes <= demand.bytes.saturating_mul(demand.devices.into()) {
                return Err(shortage(&state, demand));
            }
            recheck_ms =
                recheck_ms.min(spare_bytes / (total_bytes / FILL_MS_MIN).clamp(1, FILL_BYTES_PER_MS_MAX));
        }
        Ok(Duration::from_millis(recheck_ms.max(RECHECK_MS_MIN)))
    }

    /// Checks that background work may add `stored_bytes` to one copy of the data of `group`. With 0, checks that the
    /// work may continue.
    ///
    /// # Errors
    /// As for [`Self::check_host_reserve`].
    pub async fn check_space(&self, group: GroupId, stored_bytes: u64) -> Result<Duration, Reason> {
        let demands = self.state().placer().space_demands(group, stored_bytes);
        self.check_host_reserve(&demands).await
    }

    /// Returns the space above the host reserve in the fullest of the pools that store `group`, or 0 if none answers.
    pub async fn spare_bytes(&self, group: GroupId) -> u64 {
        let state = self.state();
        let demands = state.placer().space_demands(group, 0);
        let mut pools = Vec::new();
        for demand in &demands {
            pools.extend(self.spare_and_total_bytes(&state, demand).await);
        }
        pools.into_iter().map(|(spare_bytes, _)| spare_bytes).min().unwrap_or(0)
    }

    /// Checks that a copy of `logical_bytes` into `group` may start. A group that compresses or deduplicates may need
    /// much less, so only the checks of the running copy limit such a group.
    ///
    /// # Errors
    /// As for [`Self::check_host_reserve`].
    pub async fn admit_copy(&self, group: GroupId, logical_bytes: u64) -> Result<(), Reason> {
        let is_reduced = self.state().catalog().group_by_id(group).is_some_and(|(_, it)| it.reduces_data());
        self.check_space(group, if is_reduced { 0 } else { logical_bytes }).await.map(drop)
    }

    /// Checks that the flattening of `volume` fits, together with the running ones that write to the same nodes.
    ///
    /// # Errors
    /// As for [`Self::check_host_reserve`].
    pub async fn admit_flattening(&self, volume: &Volume) -> Result<(), Reason> {
        let state = self.state();
        let Some(volume) = state.catalog().volumes().get(&volume.id) else { return Ok(()) };
        let group_of = |volume: &Volume| &state.catalog().groups()[&volume.group()];
        let pools = state.placer().space_demands(group_of(volume).id, 0);
        let copying = state.operations().running().filter(|it| it.report.state == OperationState::Running);
        let others = copying.filter_map(|operation| match operation.kind {
            OperationKind::FlattenVolume { id, .. } if id != volume.id => state.catalog().volumes().get(&id),
            _ => None,
        });
        let competes = |other: &&Volume| {
            let group = group_of(other);
            pools.iter().any(|pool| {
                pool.class.overlaps(group.class) && pool.nodes.iter().any(|node| group.is_stored_on(*node))
            })
        };
        let others: Vec<_> = others.filter(competes).take(COMPETITORS_MAX).collect();
        let volumes = others.iter().map(|it| it.id).chain([volume.id]).collect();
        let live = self.live(&state, Scope::Objects { volumes, groups: Vec::new() }).await;
        if flattening_bytes(&state, &live, volume) == 0 {
            return Ok(());
        }
        let demands_of =
            |it: &Volume| state.placer().space_demands(group_of(it).id, flattening_bytes(&state, &live, it));
        let mut demands = demands_of(volume);
        self.check_host_reserve(&demands).await?;
        if others.is_empty() {
            return Ok(());
        }
        for other in others {
            for taken in demands_of(other) {
                for demand in
                    demands.iter_mut().filter(|it| it.nodes.iter().any(|node| taken.nodes.contains(node)))
                {
                    let bytes =
                        taken.bytes.saturating_mul(taken.devices.into()) / u64::from(demand.devices.max(1));
                    demand.bytes = demand.bytes.saturating_add(bytes);
                }
            }
            yield_now().await;
        }
        // The sum would tell a project about the volumes of others.
        self.check_host_reserve(&demands).await.map(drop).map_err(|_| {
            Reason::new(
                ApiErrorKind::NoSpace,
                "other volumes are being flattened, and may need the free space",
            )
            .hint("retry when those operations have ended")
        })
    }

    /// Returns the sums over the pools of `demand`, or `None` if one pool is unknown.
    async fn spare_and_total_bytes(&self, state: &State, demand: &SpaceDemand) -> Option<(u64, u64)> {
        let mut spare_bytes: u64 = 0;
        let mut total_bytes: u64 = 0;
        for &node in &demand.nodes {
            if node != state.local_node() {
                state.membership().incarnation_of(node)?;
            }
            let response =
                self.ask(node, Request::PoolSpace { class: demand.class, devices: demand.devices }).await;
            let Ok(Response::PoolSpace(Some(pool))) = response else { return None };
            spare_bytes = spare_bytes.saturating_add(pool.spare_bytes());
            total_bytes = total_bytes.saturating_add(pool.total_bytes);
        }
        Some((spare_bytes, total_bytes))
    }
}

/// Returns the error for an unmet `demand`. The error omits the free space: a project must not learn that figure, and work
/// that retries records each new message in the control state.
fn shortage(state: &State, demand: &SpaceDemand) -> Reason {
    let names: Vec<_> = demand.nodes.iter().map(|node| state.membership().node_name(*node)).collect();
    let amount = match demand.bytes {
        0 => "background work".to_owned(),
        bytes => format!("a copy of {} MiB", bytes.div_ceil(1 << 20)),
    };
    let cause = format!(
        "node {} has too little free space{} for {amount}, because the last {} % of a pool are reserved for hosts",
        names.join(" or "),
        of_class(state, demand.class),
        PoolSpace::HOST_RESERVE_PERCENT
    );
    let hint = format!(
        "add a disk{} with `ashlar device add NEW_DISK --node {}`, or free space on that node",
        of_class(state, demand.class),
        names[0]
    );
    Reason::new(ApiErrorKind::NoSpace, cause).hint(hint)
}

/// Estimates the space that flattening adds to one copy of `volume`, in bytes. The estimate errs upwards, because the
/// counters do not tell which blocks of its ancestors a clone has overwritten. A volume without a report counts as full.
fn flattening_bytes(state: &State, live: &Live, volume: &Volume) -> u64 {
    let group_of = |volume: &Volume| &state.catalog().groups()[&volume.group()];
    let space_of = |volume: &Volume| live.storage.volumes.get(&volume.id).copied().unwrap_or_default();
    let group = group_of(volume);
    let copies = state.catalog().ancestors_of(volume).map(|base| {
        let space = space_of(base);
        let compressed =
            space.compression_saved_bytes.filter(|_| group.policy.compression != Compression::None);
        let deduplicated = space.deduplicated_bytes.filter(|_| group.dedup == group_of(base).dedup);
        compressed
            .into_iter()
            .chain(deduplicated)
            .fold(space.logical_bytes.unwrap_or(base.size_bytes), u64::saturating_sub)
    });
    let own = space_of(volume);
    let unwritten_bytes = volume.size_bytes.saturating_sub(own.logical_bytes.unwrap_or(0));
    let shared_bytes =
        volume.origin.map_or(0, |_| own.shared_bytes.or(own.stored_bytes).unwrap_or(volume.size_bytes));
    copies.fold(0, u64::saturating_add).min(unwritten_bytes).saturating_add(shared_bytes)
}
