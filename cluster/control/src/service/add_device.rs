//! Adding a disk: as a new device, or as a known one that was missing or had failed.

use uuid::Uuid;

use super::{ControlHandle, DiskContents, Done};
use ashlar_state::{Action, ApiError, DeviceState, DiskIdentity, NewDevice};

impl ControlHandle {
    /// Puts the disk at `path` to use, and returns the id of its device.
    ///
    /// A disk that carries the superblock of a missing device is taken back, whatever its path and
    /// whatever `force` says. Any other disk becomes a new device; see [`NewDevice`] for the arguments.
    ///
    /// # Errors
    /// The refusal of the action that was needed.
    pub async fn add_device(
        &self,
        path: String,
        size_bytes: Option<u64>,
        force: bool,
    ) -> Result<(Uuid, Done), ApiError> {
        let (state, storage) = (self.state(), self.node().storage());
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
                if let Err(refusal) = self.submit(locate).await {
                    // The node looks for missing devices too, and may have opened this disk in the meantime.
                    let is_back = !storage.report().await.faults.contains_key(&device);
                    if !is_back || self.state().device_at(&path).is_none_or(|found| found.id != device) {
                        return Err(refusal);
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
                let (id, identity) = (Uuid::new_v4(), DiskIdentity::default());
                (id, Action::AddDevice(NewDevice { id, path, size_bytes, force, identity }))
            }
        };
        Ok((id, self.submit(action).await?))
    }
}
