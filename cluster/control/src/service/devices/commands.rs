//! Replacing, removing and reopening a device through any node.
//!
//! A replacement adds the new device, and then drains or abandons the old one. The new device records which one it
//! replaces, so a repeated request continues where an interrupted one has stopped. All checks precede the first change.
//! Formatting takes time, so the loss is assessed once more before the old device is abandoned.

use std::sync::Arc;

use uuid::Uuid;

use super::loss::SEND_TOKEN;
use super::names::{candidates, devices_of, is_name_of, only};
use crate::service::health::{check_accepted, device_loss, erasure_loss, is_within, no_loss};
use crate::service::message::{Request, Response, unexpected_response};
use crate::service::{ControlHandle, DeviceSurvey, DiskContents, DiskSurvey, Live, Presence, Scope};
use ashlar_api::{RemovalMethod, ReopenDeviceRequest, ReplaceDeviceRequest, ReplacementView};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Device, DeviceState, DiskIdentity, Name, NewDevice, NodeId, Reason,
    State, is_same_disk,
};

/// The impact of a replacement that fails after its first step.
const HALF_REPLACED: &str = "the new disk was added; repeat the command to finish the replacement";

/// The advice for a replacement that would lose data.
const RESTORE_FIRST: &str = "the old disk cannot be read. Reconnect it and run `ashlar device reopen`, or restore the other \
                             replicas, and repeat the command. Only if that is impossible, --accept-loss gives up this data";

/// A replacement that has passed its checks.
struct Plan {
    node: NodeId,
    /// True if the new disk is a device already.
    is_added: bool,
    view: ReplacementView,
}

impl ControlHandle {
    /// Replaces the device with the UUID or path `old` by the disk in `request`. A new device gets the id `new_id`.
    /// Returns once the old device is abandoned or its drain has begun. May be repeated at any time.
    ///
    /// # Errors
    /// Refuses, without a change, an ambiguous name, a new disk that holds data or is too small, and a possible loss of
    /// data that `request` does not accept.
    pub async fn replace_device(
        &self,
        old: &str,
        new_id: Uuid,
        request: &ReplaceDeviceRequest,
    ) -> Result<ReplacementView, ApiError> {
        let what = format!("replace device {old}");
        let class =
            super::parse_class(request.class.as_deref()).map_err(|reason| reason.into_error(&what))?;
        let Plan { node, is_added, mut view } =
            self.plan_replacement(old, request).await.map_err(|reason| reason.into_error(&what))?;
        if request.dry_run {
            return Ok(view);
        }
        let refuse = |reason: Reason| reason.into_error(&what);
        check_accepted(&view.loss, request.accept_loss, RESTORE_FIRST).map_err(refuse)?;
        if let Some(erasure) = &view.erasure {
            check_accepted(erasure, request.accept_erasure, SEND_TOKEN).map_err(refuse)?;
        }
        if !is_added {
            let new = NewDevice {
                id: new_id,
                path: view.new_path.clone(),
                size_bytes: request.size_bytes,
                class,
                force: request.force,
                identity: DiskIdentity::default(),
                secret_hash: None,
                replaces: Some(view.old_id),
            };
            self.submit_on(Action::AddDevice(new), Some(node)).await?;
        }
        self.retire(&mut view, &what)
            .await
            .map_err(|error| if is_added { error } else { error.partial(HALF_REPLACED) })?;
        Ok(view)
    }

    async fn plan_replacement(&self, name: &str, request: &ReplaceDeviceRequest) -> Result<Plan, Reason> {
        self.read_barrier().await?;
        let state = self.state();
        let node = request.node.as_deref().map(|node| find_node(&state, node)).transpose()?;
        let named = candidates(&state, name, node);
        if named.is_empty() {
            let mut at_path = devices_of(&state, node).filter(|it| is_same_disk(&it.path, &request.path));
            if let Some(plan) = at_path.find_map(|new| completed(&state, name, new)) {
                return Ok(plan);
            }
        }
        // During a replacement in the same bay, both devices have the path that the repeated command names.
        let is_successor = |new: &Device| {
            is_same_disk(&new.path, &request.path) && named.iter().any(|old| new.is_replacement_of(old.id))
        };
        let others: Vec<_> = named.iter().copied().filter(|it| !is_successor(it)).collect();
        let old = only(&state, name, node, &others)?;

        let survey = self.survey_device(old).await?;
        let (disk, contents) = self.survey_disk(old.node, &request.path).await?;
        let live = self.live(&state, Scope::Summary).await;
        let is_added = match device_on(&state, &live, old.node, &disk, &contents) {
            Some(new) if new.id == old.id => {
                let plan = completed(&state, name, new).filter(|_| is_working(&live, new));
                return plan.ok_or_else(|| {
                    Reason::new(
                        ApiErrorKind::InUse,
                        format!("{} is still the old disk, or a copy of it", disk.path),
                    )
                    .hint("swap the disk first, or name a disk in another bay")
                });
            }
            Some(new) => check_successor(&state, &live, old, new, request.force).map(|()| true)?,
            None => false,
        };
        let (method, loss) = match survey.presence {
            _ if !old.is_open() => (RemovalMethod::None, no_loss()),
            // A drain is tried with every new disk, which may let a rebuild replace the unreadable data.
            Presence::Present
                if !(is_added && survey.is_undrainable && old.state != DeviceState::Draining) =>
            {
                (RemovalMethod::Drain, no_loss())
            }
            _ => (RemovalMethod::Abandon, device_loss(&state, &live, old, &survey)),
        };
        if method == RemovalMethod::Abandon && old.state == DeviceState::Draining {
            return Err(Reason::new(
                ApiErrorKind::Conflict,
                "its disk has left during a drain, which is still running",
            )
            .hint("repeat the command once `ashlar operation list` shows that the drain has ended"));
        }
        if !is_added {
            disk.kind.check(&disk.path)?;
            if old.is_open() && survey.presence == Presence::Present {
                check_other_disk(&state, old, &disk)?;
            }
            check_size(&live, old, method, &disk, request.size_bytes)?;
        }
        let view = ReplacementView {
            node: state.membership().node_name(old.node),
            old_id: old.id,
            old_path: old.path.clone(),
            method,
            loss,
            erasure: (request.force && !is_added).then(|| erasure_loss(&state, old.node, &disk, &contents)),
            warning: disk.kind.warning(&disk.path),
            new_path: disk.path,
            operation: None,
        };
        Ok(Plan { node: old.node, is_added, view })
    }

    /// Takes the old device of a replacement out of its pool, and records in `view` how.
    async fn retire(&self, view: &mut ReplacementView, what: &str) -> Result<(), ApiError> {
        let device = view.old_id;
        let Some(old) = self.state().devices().all().get(&device).cloned() else { return Ok(()) };
        if !old.is_open() {
            return self.submit(Action::RemoveDevice { device, force: false }).await.map(drop);
        }
        if view.method == RemovalMethod::Abandon {
            let refuse = |reason: Reason| reason.into_error(what);
            let plan = self.plan_forced_removal(&old).await.map_err(refuse)?;
            // The new device can change the token without making the loss greater.
            if !is_within(&plan.loss, &view.loss) {
                check_accepted(&plan.loss, Some(view.loss.token), RESTORE_FIRST).map_err(refuse)?;
            }
            // The old disk may have returned while the new one was being formatted. It is drained then.
            if plan.method == RemovalMethod::Abandon && self.fail_missing_device(device).await? {
                return self.submit(Action::RemoveDevice { device, force: true }).await.map(drop);
            }
        }
        let state = self.submit(Action::DrainDevice { device }).await?.state;
        let drain = state.operations().all().values().rfind(|it| it.kind.drained_device() == Some(device));
        view.method = RemovalMethod::Drain;
        view.loss = no_loss();
        view.operation = drain.map(|drain| drain.id);
        Ok(())
    }

    /// Starts to drain `device`, and returns the state with that operation. Returns `None` if the device's record was
    /// deleted instead: the device was drained before, or it is faulty and may be abandoned. That takes `force`, unless
    /// its node stores no data.
    ///
    /// # Errors
    /// Refuses a possible loss of data whose token is not `accept_loss`.
    pub async fn remove_device(
        &self,
        device: &Device,
        force: bool,
        accept_loss: Option<Uuid>,
    ) -> Result<Option<Arc<State>>, ApiError> {
        let may_abandon = if force {
            let refuse = |reason: Reason| reason.into_error(format!("remove device {}", device.path));
            self.read_barrier().await.map_err(refuse)?;
            let plan = self.plan_forced_removal(device).await.map_err(refuse)?;
            check_accepted(&plan.loss, accept_loss, SEND_TOKEN).map_err(refuse)?;
            plan.method == RemovalMethod::Abandon
        } else {
            self.state().catalog().stored_group_count(device.node) == 0
        };
        let needs_no_drain = match device.state {
            DeviceState::Removed => true,
            DeviceState::Failed => may_abandon,
            DeviceState::Active => may_abandon && self.fail_missing_device(device.id).await?,
            DeviceState::Draining => false,
        };
        if needs_no_drain {
            return self.submit(Action::RemoveDevice { device: device.id, force }).await.map(|_| None);
        }
        Ok(Some(self.submit(Action::DrainDevice { device: device.id }).await?.state))
    }

    /// Brings a missing or failed `device` back online from the disk in `request`. Never formats a disk, and does nothing
    /// if the device is online.
    ///
    /// # Errors
    /// Refuses another disk, and a copy whose possible loss of data `request` does not accept.
    pub async fn reopen_device(
        &self,
        device: &Device,
        request: &ReopenDeviceRequest,
    ) -> Result<(), ApiError> {
        let refuse = |reason: Reason| reason.into_error(format!("reopen device {}", device.path));
        if !device.is_open() {
            return Err(refuse(Reason::new(ApiErrorKind::Conflict, "it was drained, and holds no data")));
        }
        let (disk, contents) = self
            .survey_disk(device.node, request.path.as_deref().unwrap_or(&device.path))
            .await
            .map_err(refuse)?;
        match contents {
            DiskContents::Device { device: found, path, identity } if found == device.id => {
                let before = self.survey_device(device).await.map_err(refuse)?.presence;
                if let Some(loss) = self.loss_with_copy(device, &disk).await {
                    check_accepted(&loss, request.accept_loss, SEND_TOKEN).map_err(refuse)?;
                }
                if before == Presence::Unplugged {
                    self.fail_missing_device(device.id).await?;
                }
                let locate = Action::LocateDisk { disk: device.id, path, identity: Some(identity) };
                // The node looks for missing devices too, and may have opened the disk in the meantime.
                if before != Presence::Present
                    && let Err(error) = self.submit(locate).await
                    && self.survey_device(device).await.map_err(refuse)?.presence != Presence::Present
                {
                    return Err(error);
                }
            }
            _ if disk.is_absent => return Err(refuse(absent(&disk))),
            // Only opening the disk identifies it, as with an NVMe controller.
            DiskContents::Unknown if device.claims_path() && is_same_disk(&disk.path, &device.path) => {}
            _ => {
                let cause = format!("the disk at {} is not this device", disk.path);
                return Err(refuse(Reason::new(ApiErrorKind::Conflict, cause).hint(format!(
                    "reconnect the device's disk. If that disk is dead, run `ashlar device replace {} NEW_DISK`",
                    device.id
                ))));
            }
        }
        self.submit(Action::ReopenDevice { device: device.id, clear_failure: true }).await.map(drop)
    }

    /// Returns the warning for the operator who has added the file of `device`, if one is due.
    pub async fn device_file_warning(&self, device: &Device) -> Option<String> {
        let (disk, _) = self.survey_disk(device.node, &device.path).await.ok()?;
        disk.kind.warning(&disk.path)
    }

    pub(super) async fn survey_device(&self, device: &Device) -> Result<DeviceSurvey, Reason> {
        match self.ask(device.node, Request::SurveyDevice { device: device.id }).await? {
            Response::DeviceSurvey(survey) => Ok(survey),
            _ => Err(unexpected_response()),
        }
    }

    pub(super) async fn survey_disk(
        &self,
        node: NodeId,
        path: &str,
    ) -> Result<(DiskSurvey, DiskContents), Reason> {
        ashlar_state::check_device_path(path)?;
        match self.ask(node, Request::SurveyDisk { path: path.to_owned() }).await? {
            Response::DiskSurvey(survey, contents) => Ok((survey, contents)),
            _ => Err(unexpected_response()),
        }
    }
}

fn find_node(state: &State, name: &str) -> Result<NodeId, Reason> {
    let name = Name::parse(name).map_err(|error| Reason::new(ApiErrorKind::Invalid, error.to_string()))?;
    Ok(state.membership().find_node(&name)?.node_id)
}

fn is_working(live: &Live, device: &Device) -> bool {
    device.state == DeviceState::Active && live.device_fault(device).is_none()
}

/// Returns a plan without steps if `new` has replaced the device that was called `name`.
fn completed(state: &State, name: &str, new: &Device) -> Option<Plan> {
    let old = new.replaces.as_ref().filter(|old| is_name_of(name, old.id, &old.path))?;
    let view = ReplacementView {
        node: state.membership().node_name(new.node),
        old_id: old.id,
        old_path: old.path.clone(),
        new_path: new.path.clone(),
        method: RemovalMethod::None,
        loss: no_loss(),
        erasure: None,
        warning: None,
        operation: None,
    };
    (!state.devices().all().contains_key(&old.id)).then_some(Plan { node: new.node, is_added: true, view })
}

/// Returns the open device that `disk` of `node` is, or is a copy of.
fn device_on<'a>(
    state: &'a State,
    live: &Live,
    node: NodeId,
    disk: &DiskSurvey,
    contents: &DiskContents,
) -> Option<&'a Device> {
    match contents {
        DiskContents::Device { device, .. } => state.devices().all().get(device).filter(|it| it.is_open()),
        // An NVMe controller cannot be read while it is in use.
        DiskContents::Unknown if !disk.is_absent => state
            .devices()
            .of_node(node)
            .find(|it| it.claims_path() && is_same_disk(&it.path, &disk.path) && is_working(live, it)),
        _ => None,
    }
}

/// Checks that the existing device `new` may take the place of `old`.
fn check_successor(
    state: &State,
    live: &Live,
    old: &Device,
    new: &Device,
    force: bool,
) -> Result<(), Reason> {
    let is_usable = new.node == old.node && is_working(live, new);
    if is_usable && (force || new.is_replacement_of(old.id)) {
        return Ok(());
    }
    let node = state.membership().node_name(new.node);
    let cause = format!("the new disk is device {} of node {node}, and may hold data", new.path);
    Err(Reason::new(ApiErrorKind::InUse, cause).hint(match is_usable {
        true => "name a blank disk. If this device was added as the replacement, --force uses it without erasing it",
        false => "name a blank disk",
    }))
}

/// Checks that `disk`, which lacks the superblock of the open device `old`, is not the disk of that device.
fn check_other_disk(state: &State, old: &Device, disk: &DiskSurvey) -> Result<(), Reason> {
    // Some adapters give all their disks one serial number.
    let is_in_place = is_same_disk(&old.path, &disk.path) || old.identity.is_same_attachment(&disk.identity);
    if !is_in_place || old.identity.matches(&disk.identity) != Some(true) {
        return Ok(());
    }
    let node = state.membership().node_name(old.node);
    let cause = format!("{} is still the old disk, which was overwritten or cannot be read", disk.path);
    Err(Reason::new(ApiErrorKind::InUse, cause).hint(format!(
        "name another disk. To reuse this one, run `ashlar device remove {} --force`, which first says what would be \
         lost. If no other program uses the disk, then run `ashlar device add {} --node {node} --force`, which erases the disk",
        old.id, disk.path
    )))
}

fn absent(disk: &DiskSurvey) -> Reason {
    Reason::new(ApiErrorKind::NotFound, format!("{} does not exist on the device's node", disk.path))
        .hint("check that the disk is connected, or that its file system is mounted")
}

/// Checks that `disk` exists or can be created with `file_bytes`, and that a drain of `old` would fit on it.
fn check_size(
    live: &Live,
    old: &Device,
    method: RemovalMethod,
    disk: &DiskSurvey,
    file_bytes: Option<u64>,
) -> Result<(), Reason> {
    if disk.is_absent && file_bytes.is_none() {
        return Err(absent(disk).hint("check that the disk is connected; to create a file, add --size"));
    }
    let size_bytes = if disk.is_absent { file_bytes } else { disk.size_bytes };
    let space = live.storage.devices.get(&old.id);
    let occupied_bytes = space.and_then(|it| Some(it.used_bytes?.saturating_add(it.reserved_bytes?)));
    let needed_bytes = occupied_bytes.unwrap_or(u64::MAX).min(old.size_bytes);
    let Some(size_bytes) = size_bytes.filter(|it| method == RemovalMethod::Drain && *it < needed_bytes)
    else {
        return Ok(());
    };
    let cause = format!(
        "{} has {} MiB, but the old device has {} MiB in use or reserved",
        disk.path,
        size_bytes >> 20,
        needed_bytes.div_ceil(1 << 20)
    );
    Err(Reason::new(ApiErrorKind::NoSpace, cause).hint(
        "use a larger disk. To spread the data over all devices instead, use `ashlar device add` and `ashlar device remove`",
    ))
}
