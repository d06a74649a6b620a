//! Assesses what a request would lose: once for the caller's prompt, and again when the request acts.
//!
//! The request carries the token of the loss that the caller has accepted. Without a token, it accepts no loss.

use std::sync::Arc;

use uuid::Uuid;

use crate::service::health::{check_accepted, copy_loss, device_loss, erasure_loss, no_loss, node_loss};
use crate::service::{ControlHandle, DiskContents, DiskSurvey, Presence, Scope};
use ashlar_api::{AddDeviceRequest, DataLossView, DeviceRemovalView, RemovalMethod};
use ashlar_state::{ApiError, Device, DeviceState, NodeId, Reason, State, is_same_disk};

/// The advice for a request without a token, where the command line always sends one.
pub(super) const SEND_TOKEN: &str =
    "only if this data may be given up, send the token of its loss with the request";

impl ControlHandle {
    /// Returns what [`Self::remove_device`] would do with `force`. Changes nothing.
    pub async fn plan_forced_removal(&self, device: &Device) -> Result<DeviceRemovalView, Reason> {
        let harmless = |method| Ok(DeviceRemovalView { method, loss: no_loss() });
        let survey = match device.state {
            DeviceState::Removed => return harmless(RemovalMethod::None),
            DeviceState::Draining => return harmless(RemovalMethod::Drain),
            // The removal of a failed device does not need its node.
            DeviceState::Failed => self.survey_device(device).await.unwrap_or_default(),
            DeviceState::Active => match self.survey_device(device).await? {
                survey if survey.presence == Presence::Present && survey.defect().is_none() => {
                    return harmless(RemovalMethod::Drain);
                }
                survey => survey,
            },
        };
        let state = self.state();
        let live = self.live(&state, Scope::Summary).await;
        Ok(DeviceRemovalView {
            method: RemovalMethod::Abandon,
            loss: device_loss(&state, &live, device, &survey),
        })
    }

    /// Returns the data that [`Self::abandon_node`] would lose. Changes nothing.
    pub async fn node_loss(&self, node: NodeId) -> DataLossView {
        let state = self.state();
        node_loss(&state, &self.live(&state, Scope::Summary).await, node)
    }

    /// Removes `node` by force.
    ///
    /// # Errors
    /// Refuses a possible loss of data whose token is not `accept_loss`. See also [`Self::remove_node`].
    pub async fn abandon_node(&self, node: NodeId, accept_loss: Option<Uuid>) -> Result<(), ApiError> {
        let what = format!("remove node {}", self.state().membership().node_name(node));
        let refuse = |reason: Reason| reason.into_error(&what);
        self.read_barrier().await.map_err(refuse)?;
        check_accepted(&self.node_loss(node).await, accept_loss, SEND_TOKEN).map_err(refuse)?;
        self.remove_node(node, true).await
    }

    /// Returns the data that would be lost by using the disk at `path` of `node`: the writes that a copy of a device may
    /// lack, or with `may_erase` the contents of another disk. Changes nothing.
    pub async fn disk_loss(&self, node: NodeId, path: &str, may_erase: bool) -> Result<DataLossView, Reason> {
        let (disk, contents) = self.survey_disk(node, path).await?;
        let state = self.state();
        if let DiskContents::Device { device, .. } = &contents
            && let Some(device) = state.devices().all().get(device).filter(|it| it.is_open())
            && let Some(loss) = self.loss_with_copy(device, &disk).await
        {
            return Ok(loss);
        }
        Ok(if may_erase { erasure_loss(&state, node, &disk, &contents) } else { no_loss() })
    }

    /// Returns the data that would be lost by using `disk`, which has the superblock of `device`. Returns `None` if the disk
    /// is the original, or if the device's node still has the original and therefore takes no copy.
    pub(super) async fn loss_with_copy(&self, device: &Device, disk: &DiskSurvey) -> Option<DataLossView> {
        // A node also trusts the recorded path of a disk without identifiers.
        if device.identity.matches(&disk.identity).unwrap_or_else(|| is_same_disk(&device.path, &disk.path)) {
            return None;
        }
        let survey = self.survey_device(device).await.ok();
        if survey.as_ref().is_some_and(|it| it.presence == Presence::Present) {
            return None;
        }
        let state = self.state();
        let live = self.live(&state, Scope::Summary).await;
        Some(copy_loss(&state, &live, device, &survey.unwrap_or_default(), disk))
    }

    /// Adds the disk of an operator's `request` to `node`, as [`Self::add_device_on`] does.
    ///
    /// # Errors
    /// Also refuses a possible loss of data that `request` does not accept.
    pub async fn add_requested_device(
        &self,
        node: NodeId,
        request: AddDeviceRequest,
    ) -> Result<(Uuid, Arc<State>), ApiError> {
        let AddDeviceRequest { path, size_bytes, force, accept_loss, class, node: _ } = request;
        let class = super::parse_class(class.as_deref())
            .map_err(|reason| reason.into_error(format!("add device {path}")))?;
        // Reading a controller resets it, and a copy can only take the place of a faulty device.
        if force || self.has_faulty_device().await {
            let hint = match force {
                true => SEND_TOKEN,
                false => {
                    "reconnect the original disk. Only if that is gone, --force uses this disk without erasing it"
                }
            };
            let loss = self.disk_loss(node, &path, force).await;
            loss.and_then(|loss| check_accepted(&loss, accept_loss, hint))
                .map_err(|reason| reason.into_error(format!("add device {path}")))?;
        }
        self.add_device_on(Some(node), path, size_bytes, class, force).await
    }

    async fn has_faulty_device(&self) -> bool {
        let state = self.state();
        let live = self.live(&state, Scope::NONE).await;
        state.devices().all().values().any(|device| {
            live.device_fault(device).is_some() || state.membership().incarnation_of(device.node).is_none()
        })
    }
}
