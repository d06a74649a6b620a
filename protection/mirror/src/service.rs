//! The state that the parts of the service share.

use std::rc::Rc;
use std::sync::Arc;

use ashlar_control::service::{ControlHandle, TRANSFER_BYTES_MAX};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, ExportChange, Labels, MirrorAction, MirrorChange, Name, Reason, State,
};
use uuid::Uuid;

use crate::environment::{Link, Runtime};
use crate::remotes::Remotes;
use crate::windows::Windows;
use crate::wire;

/// A deliberate bug, with which a simulation proves that its checks work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlantedBug {
    /// A promotion exposes the data of an incomplete transfer.
    PromoteWithoutRollback,
    /// An interrupted transfer resumes after the data that it failed to copy.
    ResumeSkipsData,
    /// A demotion does not notice writes that the other side lacks.
    IgnoreSplitBrain,
}

/// One node's part in the mirroring with other clusters. Clones share their state.
#[derive(Clone)]
pub struct MirrorService {
    pub(crate) control: ControlHandle,
    pub(crate) runtime: Rc<dyn Runtime>,
    pub(crate) remotes: Rc<Remotes>,
    pub(crate) windows: Rc<Windows>,
    pub(crate) batch_bytes: u64,
    pub(crate) bug: Option<PlantedBug>,
}

impl MirrorService {
    /// Creates the service of the node that `control` belongs to. It is idle until [`MirrorService::run`].
    pub fn new(control: ControlHandle, runtime: Rc<dyn Runtime>, link: Rc<dyn Link>) -> Self {
        let remotes = Rc::new(Remotes::new(control.clone(), runtime.clone(), link));
        Self {
            control,
            runtime,
            remotes,
            windows: Rc::default(),
            batch_bytes: TRANSFER_BYTES_MAX as u64,
            bug: None,
        }
    }

    /// Submits changes through `control`, so that the event log attributes them to its actor.
    #[must_use]
    pub fn with_control(self, control: ControlHandle) -> Self {
        Self { control, ..self }
    }

    /// Limits the data of one request, so that a test can interrupt small transfers.
    #[must_use]
    pub fn with_batch_bytes(self, bytes: usize) -> Self {
        let bytes = bytes.clamp(1, TRANSFER_BYTES_MAX).next_multiple_of(wire::BLOCK_BYTES);
        Self { batch_bytes: bytes as u64, ..self }
    }

    /// Plants `bug`.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn with_planted_bug(self, bug: PlantedBug) -> Self {
        Self { bug: Some(bug), ..self }
    }

    pub(crate) fn has_bug(&self, bug: PlantedBug) -> bool {
        cfg!(feature = "testing") && self.bug == Some(bug)
    }

    pub(crate) async fn change(&self, group: &Name, change: MirrorChange) -> Result<Arc<State>, ApiError> {
        let action = Action::Mirror(MirrorAction::Group { group: group.clone(), change });
        Ok(self.control.submit(action).await?.state)
    }

    pub(crate) async fn change_exports(&self, group: &Name, change: ExportChange) -> Result<(), ApiError> {
        self.control
            .submit(Action::Mirror(MirrorAction::Exports { group: group.clone(), change }))
            .await
            .map(drop)
    }

    /// Returns the labels of a mirrored group, which need not exist yet.
    pub(crate) fn labels_of(&self, group: &Name) -> Labels {
        let state = self.control.state();
        let awaited = state.mirrors().exports_of(group).and_then(|it| it.labels.as_ref());
        awaited.or(state.catalog().groups().get(group).map(|it| &it.labels)).cloned().unwrap_or_default()
    }

    /// Returns a state that has every acknowledged change.
    pub(crate) async fn current_state(&self) -> Result<Arc<State>, Reason> {
        self.control.read_barrier().await?;
        Ok(self.control.state())
    }

    pub(crate) fn new_uuid(&self) -> Uuid {
        let bytes = *self.runtime.random().first_chunk().expect("32 bytes are enough");
        uuid::Builder::from_random_bytes(bytes).into_uuid()
    }
}

/// Converts the error of one step to the reason for the failure of a larger request.
pub(crate) fn failed_step(error: ApiError) -> Reason {
    Reason { cause: format!("cannot {error}"), ..error.into_reason() }
}

/// Checks that this cluster can hold the replica of an encrypted group.
pub(crate) fn require_master_key(state: &State) -> Result<(), Reason> {
    let cause = "the group is encrypted, but the cluster of the replica has no master key";
    state.master_keys().current().map(drop).ok_or_else(|| Reason::new(ApiErrorKind::Conflict, cause))
}
