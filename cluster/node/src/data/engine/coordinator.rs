//! The coordinator of the engine's logs. It persists the lane records in the control state, where recovery
//! finds them regardless of which devices are missing.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_api::Phase;
use ashlar_control::service::{ControlHandle, LocalBoxFuture};
use ashlar_engine::encryption::XtsKey;
use ashlar_engine::ids::{Epoch, LaneId, SegmentId, StoreSet};
use ashlar_engine::lane_set::UnseenReader;
use ashlar_engine::layout::Layout;
use ashlar_engine::log::{
    CommitError, Conversion, Coordinator, Doubt, Inventory, LaneRecord, Objects, SpareAnswer, SpareRequest,
};
use ashlar_engine::segment::{Cut, Sites, UnseenStore};
use ashlar_env::Env;
use ashlar_env::units::VolumeId;
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Group, GroupId, LaneDoubt, LaneUpdate, Name, NodeReport, State,
};
use futures_lite::future::or;

use super::lane_record::{engine_lane_record, state_lane_record};
use super::{snapshot_number, unseen};

/// Interval between attempts to commit. An attempt already waits for a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Time after which a commit fails. Host writes to the lane wait until then.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the pool lists every chunk. The control reactor sets it before it opens lanes, and the pool reads it.
#[derive(Clone, Default)]
pub(crate) struct SharedInventory(Arc<Mutex<Option<Inventory>>>);

impl SharedInventory {
    pub fn set(&self, inventory: Inventory) {
        *self.0.lock().expect("no panic while held") = Some(inventory);
    }

    pub fn get(&self) -> Inventory {
        self.known().unwrap_or(Inventory::Partial)
    }

    /// Returns `None` until the node has opened its devices.
    pub(super) fn known(&self) -> Option<Inventory> {
        *self.0.lock().expect("no panic while held")
    }
}

type Commit<T = ()> = LocalBoxFuture<'static, Result<T, CommitError>>;

/// A coordinator whose commits take effect once they are durable in the control state.
#[derive(Clone)]
pub(in crate::data) struct ControlCoordinator<E> {
    pub(super) env: E,
    pub(super) control: ControlHandle,
    /// The epoch under which the group was opened. The control state refuses commits under any other.
    pub(super) group_epoch: u64,
    pub(super) reader: UnseenReader,
}

impl<E: Env> ControlCoordinator<E> {
    /// Creates the coordinator for one opening of a group under `group_epoch`.
    pub fn new(env: E, control: ControlHandle, group_epoch: u64, reader: UnseenReader) -> Self {
        Self { env, control, group_epoch, reader }
    }

    /// Returns the group of `lane`, unless the group was deleted or has left the epoch of this opening.
    pub(super) fn current_group<'s>(&self, state: &'s State, lane: LaneId) -> Option<(&'s Name, &'s Group)> {
        state.catalog().group_of_lane(GroupId(lane.key.0)).filter(|(_, it)| it.epoch == self.group_epoch)
    }

    pub(super) fn submit(&self, lane: LaneId, update: LaneUpdate) -> Commit {
        self.retry(lane, async move |control, group_epoch| {
            let action = Action::Report(NodeReport::UpdateLane {
                group: GroupId(lane.key.0),
                lane: lane.index,
                update: update.clone(),
            });
            control.submit_in_epoch(action, group_epoch).await.map(drop)
        })
    }

    /// Repeats `attempt` while it fails for a transient reason, such as an election, and the
    /// group still has the epoch that `attempt` receives.
    fn retry<T: 'static>(
        &self,
        lane: LaneId,
        attempt: impl AsyncFn(&ControlHandle, u64) -> Result<T, ApiError> + 'static,
    ) -> Commit<T> {
        let this = self.clone();
        let deadline = self.env.now().plus(COMMIT_TIMEOUT);
        Box::pin(async move {
            let Self { env, control, group_epoch, .. } = &this;
            // The lane must close promptly, so that the group can be opened under its next epoch.
            let superseded = async {
                control.wait_for_state(|state| this.current_group(state, lane).is_none().then_some(())).await;
                Err(CommitError("the group was reassigned or deleted".to_owned()))
            };
            let attempts = async {
                loop {
                    let error = match attempt(control, *group_epoch).await {
                        Ok(output) => return Ok(output),
                        Err(error) => error,
                    };
                    if !is_transient(&error) || control.phase() == Phase::Draining || env.now() >= deadline {
                        return Err(CommitError(error.cause));
                    }
                    env.sleep_until(env.now().plus(RETRY_INTERVAL)).await;
                }
            };
            or(superseded, attempts).await
        })
    }
}

impl<E: Env> Coordinator for ControlCoordinator<E> {
    // A proposal completes once this node has applied it, so the reads below then see all earlier commits.
    fn issue_epoch(&self, lane: LaneId, above: Epoch) -> Commit<Epoch> {
        self.retry(lane, async move |control, group_epoch| {
            let issued =
                control.issue_lane_epoch(GroupId(lane.key.0), lane.index, above.0, group_epoch).await?;
            Ok(Epoch(issued))
        })
    }

    fn reserve_segments(&self, lane: LaneId, epoch: Epoch, first: SegmentId) -> Commit<Range<u64>> {
        self.retry(lane, async move |control, group_epoch| {
            control.reserve_segments(GroupId(lane.key.0), lane.index, epoch.0, first.0, group_epoch).await
        })
    }

    fn newest_epoch(&self, lane: LaneId) -> Option<Epoch> {
        let epoch = self.control.state().lanes().newest_epoch(GroupId(lane.key.0), lane.index);
        (epoch > 0).then_some(Epoch(epoch))
    }

    fn has_space_for(&self, lane: LaneId, conversion: Conversion) -> LocalBoxFuture<'static, bool> {
        let control = self.control.clone();
        let state = control.state();
        let group = state.catalog().group_of_lane(GroupId(lane.key.0));
        let (replicas, shards) = group.map(|(_, group)| group.erasure_demands()).unwrap_or_default();
        Box::pin(async move {
            let replicas_have_space = async || control.check_host_reserve(&replicas).await.is_ok();
            match conversion {
                // Encoding frees space on the nodes of the replicas.
                Conversion::Encode => {
                    control.check_host_reserve(&shards).await.is_ok() || !replicas_have_space().await
                }
                Conversion::Dissolve => replicas_have_space().await,
            }
        })
    }

    fn commit(&self, lane: LaneId, record: LaneRecord) -> Commit {
        self.submit(lane, LaneUpdate::Commit { record: state_lane_record(&record) })
    }

    fn record(&self, lane: LaneId) -> Option<LaneRecord> {
        self.control.state().lanes().record(GroupId(lane.key.0), lane.index).map(engine_lane_record)
    }

    fn record_reservation(&self, lane: LaneId, epoch: Epoch, chunks: BTreeMap<u8, u32>) -> Commit<bool> {
        let recorded =
            self.control.state().lanes().reservation(GroupId(lane.key.0)).cloned().unwrap_or_default();
        let has_shrunk = recorded.iter().any(|(store, before)| chunks.get(store) < Some(before));
        let commit = (recorded != chunks)
            .then(|| self.submit(lane, LaneUpdate::ReserveSpace { epoch: epoch.0, chunks }));
        Box::pin(async move {
            let Some(commit) = commit else { return Ok(false) };
            commit.await.map(|()| has_shrunk)
        })
    }

    fn commit_written(&self, lane: LaneId) -> Commit {
        self.submit(lane, LaneUpdate::Written)
    }

    fn required_objects(&self, lane: LaneId) -> Objects {
        let state = self.control.state();
        let (volumes, snapshots) = state.required_in_lane(GroupId(lane.key.0));
        Objects {
            volumes: volumes.into_iter().map(|id| VolumeId(id.0)).collect(),
            snapshots: snapshots.into_iter().map(snapshot_number).collect(),
        }
    }

    fn doubt(&self, lane: LaneId) -> Option<Doubt> {
        Some(match self.control.state().lanes().writer(GroupId(lane.key.0), lane.index).doubt? {
            LaneDoubt::Outdated { min_replicas, lost_replicas } => {
                Doubt::Outdated { min_replicas: min_replicas.into(), lost: StoreSet(lost_replicas) }
            }
            LaneDoubt::Salvaged { replicas } => Doubt::Salvaged(StoreSet(replicas)),
        })
    }

    fn end_doubt(&self, lane: LaneId, epoch: Epoch) -> Commit {
        self.submit(lane, LaneUpdate::EndDoubt { epoch: epoch.0 })
    }

    fn commit_cut(&self, lane: LaneId, cut: Cut, unseen: StoreSet, in_use: StoreSet) -> Commit {
        // The replicas on one node are rolled back together.
        if self
            .control
            .state()
            .catalog()
            .group_of_lane(GroupId(lane.key.0))
            .is_some_and(|(_, it)| !it.can_fail_over())
        {
            return Box::pin(std::future::ready(Ok(())));
        }
        let Cut { epoch: Epoch(epoch), segment: SegmentId(segment), length, sequence } = cut;
        let replicas = unseen.0;
        let in_use = in_use.0;
        self.submit(lane, LaneUpdate::Cut { epoch, replicas, in_use, segment, length, sequence })
    }

    fn unseen_stores(&self, lane: LaneId) -> Vec<UnseenStore> {
        unseen::stores(&self.control.state(), lane)
    }

    fn read_unseen(&self, lane: LaneId, store_number: u8) -> Commit {
        Box::pin(self.clone().read_store(lane, store_number))
    }

    fn sites(&self, lane: LaneId) -> Option<Sites> {
        let state = self.control.state();
        let (_, group) = state.catalog().group_of_lane(GroupId(lane.key.0))?;
        let members: Vec<_> = state.membership().site_masks(group).into_iter().map(StoreSet).collect();
        (!members.is_empty())
            .then(|| Sites { members, live: StoreSet(state.membership().live_stores(group)) })
    }

    fn layout_version(&self, lane: LaneId) -> u64 {
        self.current_group(&self.control.state(), lane).map_or(0, |(_, group)| group.layout.version)
    }

    fn layout(&self, lane: LaneId) -> Commit<Layout> {
        Box::pin(self.clone().recorded_layout(lane))
    }

    fn request_spare(&self, lane: LaneId, request: SpareRequest) -> LocalBoxFuture<'static, SpareAnswer> {
        Box::pin(self.clone().commit_spare(lane, request))
    }

    fn data_key(&self, lane: LaneId) -> Result<Option<XtsKey>, String> {
        data_key(&self.control, lane)
    }
}

/// Returns the key of `lane`, or `None` if it is not encrypted. The error says why the key is unavailable.
pub(super) fn data_key(control: &ControlHandle, lane: LaneId) -> Result<Option<XtsKey>, String> {
    let state = control.state();
    let (_, group) = state
        .catalog()
        .group_of_lane(GroupId(lane.key.0))
        .ok_or("the control state does not list the group")?;
    let Some(key) = &group.data_key else { return Ok(None) };
    let key = control.keys().reveal(key).map_err(|reason| {
        format!("it is encrypted, and {} (see `ashlar master-key status`)", reason.cause)
    })?;
    Ok(Some(XtsKey::derive(key.expose())))
}

/// Returns true if an action failed because the control state could not be written or had no quorum, so a
/// retry may succeed.
pub(crate) fn is_transient(error: &ApiError) -> bool {
    matches!(error.kind, ApiErrorKind::NoSpace | ApiErrorKind::Failed | ApiErrorKind::Unavailable)
}
