//! Persistence of SCSI and NVMe reservations in the control state.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_env::Env;
use ashlar_env::units;
use ashlar_state::State;
use ashlar_state::{ApiError, ApiErrorKind, Reservation, VolumeId};
use ashlar_volume::reservation::record::ReservationRecord;
use ashlar_volume::{ReservationStore, Reservations, SharedReservations, StoreError};

use super::VolumeSpec;

/// The delay before a save with an unknown outcome is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the reservations with which a volume is opened. Those of a group with lanes survive even if hosts have
/// not asked for persistence, because hosts must not notice a failover.
///
/// # Errors
/// The cause, if the saved state cannot be decoded.
pub(super) fn restore(saved: Option<&Reservation>, has_lanes: bool) -> Result<Reservations, String> {
    let Some(saved) = saved else { return Ok(Reservations::default()) };
    let record: ReservationRecord = serde_json::from_slice(&saved.blob).map_err(|error| error.to_string())?;
    let state = Reservations::try_from(record).map_err(|error| error.to_string())?;
    Ok(if has_lanes { state } else { state.after_power_loss() })
}

fn encode(state: &Reservations) -> Vec<u8> {
    serde_json::to_vec(&ReservationRecord::from(state.clone())).expect("a record has no maps")
}

fn store_error(error: ApiError) -> StoreError {
    if error.kind == ApiErrorKind::NoSpace { StoreError::NoSpace } else { StoreError::Failed(error.cause) }
}

/// The reservations of the volumes whose home is one reactor.
pub(super) struct ReservationStores<E> {
    env: E,
    control: ControlHandle,
    open: RefCell<BTreeMap<units::VolumeId, Rc<SharedReservations>>>,
}

impl<E: Env> ReservationStores<E> {
    pub fn new(env: E, control: ControlHandle) -> Self {
        Self { env, control, open: RefCell::default() }
    }

    /// Returns the store for a volume, or a part of one, that is being opened.
    pub fn open(&self, spec: &VolumeSpec) -> ControlReservationStore<E> {
        let state = Rc::new(spec.reservations.clone());
        let opening = Rc::downgrade(&state);
        self.open.borrow_mut().insert(spec.id, state);
        ControlReservationStore {
            env: self.env.clone(),
            control: self.control.clone(),
            epoch: spec.group_epoch,
            opening,
        }
    }

    /// Ends the retries of a volume's saves, which could otherwise overwrite those of its next opening.
    pub fn close(&self, id: units::VolumeId) {
        self.open.borrow_mut().remove(&id);
    }
}

/// Saves the reservations of one open volume in the control state.
#[derive(Clone)]
pub(crate) struct ControlReservationStore<E> {
    env: E,
    control: ControlHandle,
    /// The epoch under which a group with lanes was opened.
    epoch: Option<u64>,
    /// Dead once the volume has been closed.
    opening: Weak<SharedReservations>,
}

impl<E: Env> ControlReservationStore<E> {
    /// Repeats a save until its outcome is known or the volume is no longer served under `epoch`. Otherwise the
    /// next owner could enforce other reservations than this one.
    async fn save_in_epoch(self, volume: VolumeId, blob: Vec<u8>, epoch: u64) -> Result<(), StoreError> {
        let mut may_commit = false;
        while self.is_current(volume, epoch) {
            match self.control.save_reservation_in_epoch(volume, blob.clone(), epoch).await {
                Ok(()) => return Ok(()),
                Err(error)
                    if !may_commit && matches!(error.kind, ApiErrorKind::NoSpace | ApiErrorKind::Limit) =>
                {
                    return Err(store_error(error));
                }
                Err(error) if !std::mem::replace(&mut may_commit, true) => {
                    tracing::warn!(%volume, "cannot save reservations, will retry: {}", error.cause);
                }
                Err(_) => {}
            }
            self.env.sleep_until(self.env.now().plus(RETRY_INTERVAL)).await;
        }
        Err(StoreError::Deposed)
    }

    fn is_current(&self, volume: VolumeId, epoch: u64) -> bool {
        let state = self.control.state();
        let group = state
            .catalog()
            .volumes()
            .get(&volume)
            .and_then(|volume| state.catalog().groups().get(&volume.group()));
        self.opening.strong_count() > 0 && group.is_some_and(|group| group.epoch == epoch)
    }
}

impl<E: Env> ReservationStore for ControlReservationStore<E> {
    fn save(
        &self,
        volume: units::VolumeId,
        state: &Reservations,
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let store = self.clone();
        let volume = VolumeId(volume.0);
        let blob = encode(state);
        // Boxed, because every command in flight has space for the largest future that it may await.
        Box::pin(async move {
            match store.epoch {
                Some(epoch) => store.save_in_epoch(volume, blob, epoch).await,
                None => store.control.save_reservation(volume, blob).await.map_err(store_error),
            }
        })
    }

    fn stores_every_state(&self) -> bool {
        self.epoch.is_some()
    }
}

/// Drops the reservations of log-structured volumes for which hosts have not asked for persistence. The start of a
/// cluster's only node is a power cycle to them. Must precede the opening of the volumes.
pub(crate) async fn report_power_loss(control: &ControlHandle, state: &State) {
    for volume in state.log_volumes() {
        let restored = [true, false].map(|survives| restore(volume.reservation.as_ref(), survives));
        let [Ok(before), Ok(after)] = restored else { continue };
        let epoch = control.state().catalog().groups().get(&volume.group()).map_or(0, |group| group.epoch);
        if before != after
            && let Err(error) = control.save_reservation_in_epoch(volume.id, encode(&after), epoch).await
        {
            tracing::warn!(volume = %volume.name, "cannot drop the reservations that a restart ends: {}", error.cause);
        }
    }
}
