//! Persistence of SCSI and NVMe reservations in the control state.

use std::future::Future;

use ashlar_control::service::ControlHandle;
use ashlar_state::{ApiErrorKind, Reservation, VolumeId};
use ashlar_volume::reservation::record::ReservationRecord;
use ashlar_volume::{ReservationStore, Reservations, StoreError};

/// Saves the reservations of volumes in the control state.
#[derive(Clone)]
pub(crate) struct ControlReservationStore(pub ControlHandle);

/// Returns the reservations with which a volume is opened.
///
/// # Errors
/// The cause, if the saved state cannot be decoded.
pub(super) fn restore(saved: Option<&Reservation>) -> Result<Reservations, String> {
    let Some(saved) = saved else { return Ok(Reservations::default()) };
    let record: ReservationRecord = serde_json::from_slice(&saved.blob).map_err(|error| error.to_string())?;
    let state = Reservations::try_from(record).map_err(|error| error.to_string())?;
    Ok(state.after_power_loss())
}

impl ReservationStore for ControlReservationStore {
    fn save(
        &self,
        volume: ashlar_env::units::VolumeId,
        state: &Reservations,
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let blob = serde_json::to_vec(&ReservationRecord::from(state.clone()));
        let control = self.0.clone();
        // Boxed, because every command in flight has space for the largest future that it may await.
        Box::pin(async move {
            let blob = blob.map_err(|error| StoreError::Failed(error.to_string()))?;
            match control.save_reservation(VolumeId(volume.0), blob).await {
                Ok(()) => Ok(()),
                Err(error) if error.kind == ApiErrorKind::NoSpace => Err(StoreError::NoSpace),
                Err(error) => Err(StoreError::Failed(error.cause)),
            }
        })
    }
}
