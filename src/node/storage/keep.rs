//! What must be in the control state: what the engine's logs have to know whatever device is away, and that operations have ended.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_control::api::Phase;
use ashlar_engine::ids::{Epoch, LaneId, LaneKey, SegmentId};
use ashlar_engine::log::{CheckpointMin, CommitError, Coordinator, Decision, Inventory};
use ashlar_engine::segment::ReplicaSet;
use ashlar_env::{Clock, Spawn};
use ashlar_runtime::ReactorEnv;
use ashlar_state::{self as state, Action, ApiError, ApiErrorKind, LaneRecord, LaneSeal, LaneUpdate};

use super::home::Home;
use crate::node::reservations::Control;

/// How long to wait before the control state is tried again: its disk may be full for a while. Writes wait meanwhile.
const AGAIN: Duration = Duration::from_millis(200);

/// How long it is tried.
const TRIED_MAX: Duration = Duration::from_secs(30);

/// How long to wait for the control plane.
const CONTROL_PAUSE: Duration = Duration::from_millis(10);

/// How long after the end of an operation could not be kept it is tried again.
const END_AGAIN: Duration = Duration::from_secs(5);

/// Whether the control state could not be written, which may be over soon.
fn passes(refusal: &ApiError) -> bool {
    matches!(refusal.kind, ApiErrorKind::NoSpace | ApiErrorKind::Failed)
}

/// The engine's coordinator on a node: decisions are in force when the control state has them on disk.
pub(super) struct KeptDecisions {
    env: ReactorEnv,
    control: Control,
    inventory: Arc<Mutex<Inventory>>,
}

impl KeptDecisions {
    /// `inventory` is updated by the node before it opens groups.
    pub fn new(env: ReactorEnv, control: Control, inventory: Arc<Mutex<Inventory>>) -> Self {
        Self { env, control, inventory }
    }

    fn record<T>(&self, lane: LaneId, look: impl FnOnce(&LaneRecord) -> T) -> Option<T> {
        let state = self.control.get()?.state();
        state.lanes().get(&state::GroupId(lane.key.0))?.get(&lane.index).map(look)
    }

    fn keep(
        &self,
        lane: LaneId,
        note: LaneUpdate,
    ) -> impl Future<Output = Result<(), CommitError>> + 'static {
        let (env, control) = (self.env.clone(), Control::clone(&self.control));
        let end = env.now().plus(TRIED_MAX);
        let action = Action::UpdateLane { group: state::GroupId(lane.key.0), lane: lane.index, update: note };
        async move {
            loop {
                let Some(control) = control.get() else {
                    return Err(CommitError("the control plane has not started yet".into()));
                };
                match control.submit(action.clone()).await {
                    Ok(_) => return Ok(()),
                    Err(refusal) => {
                        let waits = match control.node().phase() {
                            Phase::Ready => true,
                            // Nothing is served before a start has ended. What it leaves closed is opened as soon as that can be.
                            Phase::Starting => false,
                            // A last checkpoint only makes the next start shorter.
                            Phase::Draining => !matches!(note, LaneUpdate::Checkpoint { .. }),
                        };
                        if !passes(&refusal) || !waits || env.now() >= end {
                            return Err(CommitError(refusal.cause));
                        }
                        tracing::warn!(
                            "cannot write the control state; host writes are paused: {}",
                            refusal.cause
                        );
                    }
                }
                env.sleep_until(env.now().plus(AGAIN)).await;
            }
        }
    }
}

impl Home {
    /// Says that an operation has ended, for as long as that cannot be kept: no other of its kind begins before.
    pub async fn finish(&self, operation: u64, failure: Option<String>, control: &Control) {
        loop {
            // One that the state knows when the node starts may end before there is a control plane to tell.
            let Some(control) = control.get() else {
                self.rest(CONTROL_PAUSE).await;
                continue;
            };
            let end = Action::FinishOperation { operation, failure: failure.clone() };
            let Err(refusal) = control.submit(end).await else { return };
            tracing::error!(operation, "cannot record the end of an operation: {}", refusal.cause);
            if !passes(&refusal) {
                return;
            }
            self.rest(END_AGAIN).await;
        }
    }
}

type Committed = Pin<Box<dyn Future<Output = Result<(), CommitError>>>>;

impl Coordinator for KeptDecisions {
    fn commit_seal(&self, decision: Decision) -> Committed {
        let seal = LaneSeal {
            epoch: decision.epoch.0,
            length: decision.length,
            stale_replicas: decision.without.0,
            next: decision.next.0,
            next_replicas: decision.next_replica_set.0,
        };
        Box::pin(self.keep(decision.lane, LaneUpdate::Seal { segment: decision.segment.0, seal }))
    }

    fn decision(&self, lane: LaneId, segment: SegmentId) -> Option<Decision> {
        let seal = self.record(lane, |record| record.seals.get(&segment.0).copied())??;
        Some(Decision {
            lane,
            epoch: Epoch(seal.epoch),
            segment,
            length: seal.length,
            without: ReplicaSet(seal.stale_replicas),
            next: SegmentId(seal.next),
            next_replica_set: ReplicaSet(seal.next_replicas),
        })
    }

    fn commit_checkpoint(&self, checkpoint: CheckpointMin) -> Committed {
        let CheckpointMin { lane, epoch, sequence, segment } = checkpoint;
        let note = LaneUpdate::Checkpoint { epoch: epoch.0, checkpoint: sequence, start_segment: segment.0 };
        Box::pin(self.keep(lane, note))
    }

    fn commit_written(&self, lane: LaneId) -> Committed {
        Box::pin(self.keep(lane, LaneUpdate::Written))
    }

    fn checkpoint(&self, lane: LaneId) -> Option<CheckpointMin> {
        self.record(lane, |record| CheckpointMin {
            lane,
            epoch: Epoch(record.epoch),
            sequence: record.checkpoint,
            segment: SegmentId(record.start_segment),
        })
    }

    fn inventory(&self) -> Inventory {
        *self.inventory.lock().expect("no panic while held")
    }

    fn forget(&self, lane: LaneId) {
        if self.record(lane, |_| ()).is_some() {
            let forgotten = self.keep(lane, LaneUpdate::Deleted);
            self.env.spawn(async move {
                if let Err(refused) = forgotten.await {
                    tracing::warn!(
                        group = ?LaneKey(lane.key.0),
                        "cannot delete a lane's recovery metadata: {refused}"
                    );
                }
            });
        }
    }
}
