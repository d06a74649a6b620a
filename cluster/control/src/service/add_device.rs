//! Adding a disk: as a new device, or as a known one that was missing or had failed.

use uuid::Uuid;

use super::handle::QueryContext;
use super::{Applied, ControlHandle, DiskContents};
use ashlar_state::{Action, ApiError, DeviceState, DiskIdentity, NewDevice};

impl ControlHandle {
    /// Adds the disk at `path`, and returns the id of its device.
    ///
    /// A disk that carries the superblock of a missing device is brought back online, regardless of its
    /// path and of `force`. Any other disk becomes a new device; see [`NewDevice`] for the arguments.
    ///
    /// # Errors
    /// The error of the submitted action.
    pub async fn add_device(
        &self,
        path: String,
        size_bytes: Option<u64>,
        force: bool,
    ) -> Result<(Uuid, Applied), ApiError> {
        let (control, request) = (self.clone(), format!("add device {path}"));
        let added = self.query(move |context| async move {
            control.add_or_reopen_device(&context, path, size_bytes, force).await
        });
        added.await.map_err(|reason| reason.into_error(request))?
    }

    async fn add_or_reopen_device(
        &self,
        context: &QueryContext,
        path: String,
        size_bytes: Option<u64>,
        force: bool,
    ) -> Result<(Uuid, Applied), ApiError> {
        let (state, storage) = (self.state(), context.data_plane.storage());
        let faults = storage.report().await.faults;
        let is_missing =
            |id: &Uuid| faults.contains_key(id) && state.devices().get(id).is_some_and(|it| it.is_open());
        let mut known = state.device_at(&path).filter(|device| device.is_open());
        let contents = match faults.keys().any(is_missing) {
            true => storage.inspect(&path).await,
            false => DiskContents::Unknown,
        };
        match contents {
            DiskContents::Device { device, path, identity } if is_missing(&device) => {
                let locate =
                    Action::LocateDisk { disk: device, path: path.clone(), identity: Some(identity) };
                if let Err(error) = self.submit(locate).await {
                    // The node looks for missing devices too, and may have opened this disk in the meantime.
                    let is_back = !storage.report().await.faults.contains_key(&device);
                    if !is_back || self.state().device_at(&path).is_none_or(|found| found.id != device) {
                        return Err(error);
                    }
                }
                known = state.devices().get(&device);
            }
            DiskContents::Device { .. } | DiskContents::Other => {
                // A replacement often gets the name of the disk that it replaces.
                if let Some(device) = known.take_if(|device| is_missing(&device.id)) {
                    self.submit(Action::DisplaceDisk { disk: device.id }).await?;
                }
            }
            DiskContents::Unknown => {}
        }
        let unused = known.filter(|device| device.state == DeviceState::Failed || is_missing(&device.id));
        let (id, action) = match unused {
            Some(device) => (device.id, Action::ReopenDevice { device: device.id, clear_failure: true }),
            None => {
                let (id, identity) = (context.env.random_uuid(), DiskIdentity::default());
                (id, Action::AddDevice(NewDevice { id, path, size_bytes, force, identity }))
            }
        };
        Ok((id, self.submit(action).await?))
    }
}
