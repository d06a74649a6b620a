//! The owner's comparison of the nodes that a takeover has not seen with their cuts, and the commit of the outcome.
//! `docs/design/disaster-recovery.md` has the design.

use std::time::Duration;

use ashlar_engine::ids::{CreationNumber, Epoch, LaneId, LaneKey, SegmentId};
use ashlar_engine::lane_set::{UnseenReplica, lane_of};
use ashlar_engine::log::CommitError;
use ashlar_engine::log::recover::Comparison;
use ashlar_engine::segment::{Cut, UnseenStore};
use ashlar_env::Env;
use ashlar_env::timeout::within;
use ashlar_state::{Action, ExaminedChunk, GroupId, LaneCut, LaneUpdate, RecoveryAction, State};

use super::coordinator::{ControlCoordinator, data_key};

/// The time after which [`ControlCoordinator::check_cut`] gives up on a node or a device that hangs.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

fn engine_cut(cut: &LaneCut) -> Cut {
    Cut {
        epoch: Epoch(cut.epoch),
        segment: SegmentId(cut.segment),
        length: cut.length,
        sequence: cut.sequence,
    }
}

/// Returns the engine's form of `cut`.
pub(crate) fn unseen_store(cut: &LaneCut) -> UnseenStore {
    let id =
        |chunk: &ExaminedChunk| Some((SegmentId(chunk.segment), CreationNumber::checked(chunk.creation)?));
    let examined = cut.examined.as_ref().map(|chunks| chunks.iter().filter_map(id).collect());
    UnseenStore { store_number: cut.store, cut: engine_cut(cut), examined }
}

/// Returns the cuts of `lane` whose nodes still have the store. Any other node is out of the lane's reach.
pub(super) fn stores(state: &State, lane: LaneId) -> Vec<UnseenStore> {
    let lane = GroupId(lane.key.0);
    let Some((_, group)) = state.catalog().group_of_lane(lane) else { return Vec::new() };
    let is_current =
        |cut: &&LaneCut| group.layout.store(cut.store).is_some_and(|store| store.is_on(cut.node));
    let cuts = state.lanes().cuts_of(lane).iter().filter(is_current);
    cuts.map(unseen_store).collect()
}

impl<E: Env> ControlCoordinator<E> {
    /// Compares the node of `cut` with it, and commits a final outcome. If a device is missing and the cut `is_overdue`, commits
    /// which chunks were read. Returns true if a device is missing, or `None` after a timeout.
    pub async fn check_cut(self, lane: GroupId, cut: LaneCut, is_overdue: bool) -> Option<bool> {
        let lane = lane_of(LaneKey(lane.0));
        let node = cut.node;
        let epoch = cut.epoch;
        let check = async {
            let Ok(Comparison::Incomplete { examined }) = self.compare(lane, &cut).await else {
                return false;
            };
            let examined = examined.iter().take(LaneCut::EXAMINED_MAX);
            let examined: Vec<_> = examined
                .map(|id| ExaminedChunk { segment: id.segment.0, creation: id.creation.get() })
                .collect();
            let is_news = match &cut.examined {
                Some(known) => examined.iter().any(|chunk| !known.contains(chunk)),
                None => is_overdue,
            };
            if is_news {
                // The next check repeats a commit that has failed.
                let _ = self.submit(lane, LaneUpdate::CutOverdue { node, epoch, examined }).await;
            }
            true
        };
        within(&self.env, CHECK_TIMEOUT, check).await
    }

    /// Implements [`Coordinator::read_unseen`](ashlar_engine::log::Coordinator::read_unseen).
    pub(super) async fn read_store(self, lane: LaneId, store_number: u8) -> Result<(), CommitError> {
        let state = self.control.state();
        let id = GroupId(lane.key.0);
        let Some((_, group)) = state.catalog().group_of_lane(id) else { return Ok(()) };
        let Some(store) = group.layout.store(store_number) else { return Ok(()) };
        // A node may have left the group since its cut, and rejoined with another store.
        let is_meant = |cut: &&LaneCut| store.is_on(cut.node);
        for cut @ &LaneCut { node, epoch, .. } in state.lanes().cuts_of(id).iter().filter(is_meant) {
            let refusal = |cause| CommitError(format!("node {} {cause}", state.membership().node_name(node)));
            let found = if cut.has_diverged { Comparison::Diverges } else { self.compare(lane, cut).await? };
            match found {
                Comparison::Diverges => return Err(refusal("has acknowledged writes that the log lacks")),
                Comparison::Unreachable if !store.is_leaving() => return Err(refusal("cannot be read")),
                Comparison::Incomplete { .. } if !store.is_leaving() && !cut.is_mixed => {
                    self.submit(lane, LaneUpdate::CutRead { node, epoch, is_complete: false }).await?;
                }
                Comparison::Agrees | Comparison::Unreachable | Comparison::Incomplete { .. } => {}
            }
        }
        Ok(())
    }

    /// Reads the node of `cut`. Ends the cut if that node agrees, and stops the group if it diverges.
    async fn compare(&self, lane: LaneId, cut: &LaneCut) -> Result<Comparison, CommitError> {
        let LaneCut { node, epoch, store, .. } = *cut;
        let key = data_key(&self.control, lane).map_err(CommitError)?;
        let replica = UnseenReplica { lane, key, node: node.0, store_number: store, cut: engine_cut(cut) };
        let found = (self.reader)(replica).await;
        match found {
            // A disk that has moved to the node since the read began has started a group epoch, which refuses this commit.
            Comparison::Agrees => {
                self.submit(lane, LaneUpdate::CutRead { node, epoch, is_complete: true }).await?
            }
            Comparison::Diverges => {
                let report = RecoveryAction::ReportDivergence { lane: GroupId(lane.key.0), node, epoch };
                let submitted = self.control.submit(Action::Recovery(report)).await;
                submitted.map_err(|error| CommitError(error.cause))?;
            }
            Comparison::Incomplete { .. } | Comparison::Unreachable => {}
        }
        Ok(found)
    }
}
