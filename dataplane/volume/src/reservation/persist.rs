//! Applies reservation actions one at a time and persists each before it is acknowledged.

use std::cell::Ref;
use std::future::Future;

use ashlar_env::VolumeError;
use ashlar_env::reservation::{HostId, NexusAction, Notice, ReservationAction};
use ashlar_env::sync::{LockMode, RangeLock};
use ashlar_env::units::{BlockRange, Lba, VolumeId};
use ashlar_env::volume::{Issuer, Outcome};

use crate::reservation::shared::{CachedReservations, SharedReservations};
use crate::reservation::{Access, Effect, Reservations};

/// Why a reservation state could not be stored or read back.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// the store does not support persistence through power loss
    #[error("this volume does not support reservations that persist through power loss")]
    Unsupported,
    /// the store is full
    #[error("no space is left to store the reservation state")]
    NoSpace,
    /// the volume has been reopened elsewhere or will be, with either the previous state or the new one
    #[error("the volume has a new owner")]
    Deposed,
    /// any other failure
    #[error("the reservation state could not be stored: {0}")]
    Failed(String),
}

impl From<StoreError> for VolumeError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Unsupported => Self::Unsupported,
            StoreError::NoSpace => Self::NoSpace,
            StoreError::Deposed => Self::NotServed,
            StoreError::Failed(_) => Self::WriteFault,
        }
    }
}

/// Persistent storage for reservation state.
pub trait ReservationStore: 'static {
    /// Durably stores the state of `volume`. Calls for one volume never overlap. A state with persistence
    /// turned off is stored too, because it replaces the earlier persistent one.
    ///
    /// # Errors
    /// After a failure, the store holds either the previous state or the new one.
    fn save(
        &self,
        volume: VolumeId,
        state: &Reservations,
    ) -> impl Future<Output = Result<(), StoreError>> + 'static;

    /// Returns true if every state must be stored, whether or not hosts have asked for persistence, because
    /// another node may take over the volume. Such a store must fail only if it still holds the previous state,
    /// or with [`StoreError::Deposed`].
    fn stores_every_state(&self) -> bool {
        false
    }
}

/// A store that saves nothing. Reservations last until the process exits, and requests for persistence fail.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoStore;

impl ReservationStore for NoStore {
    fn save(
        &self,
        _: VolumeId,
        state: &Reservations,
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        std::future::ready(if state.persists() { Err(StoreError::Unsupported) } else { Ok(()) })
    }
}

/// The reservation state of a volume that is being served.
pub(crate) struct ReservationManager<S> {
    volume: VolumeId,
    state: CachedReservations,
    /// Serializes actions in FIFO order.
    lock: RangeLock<HostId>,
    store: S,
}

const LOCK_RANGE: BlockRange = BlockRange::new(Lba(0), 1).expect("one block is a valid range");

impl<S: ReservationStore> ReservationManager<S> {
    pub(crate) fn new(volume: VolumeId, shared: SharedReservations, store: S) -> Self {
        let volume = shared.volume(volume);
        Self { volume, state: CachedReservations::new(shared), lock: RangeLock::default(), store }
    }

    /// Returns [`VolumeError::ReservationConflict`] unless `host` is currently allowed this access.
    pub(crate) fn check(&self, host: HostId, access: Access) -> Result<(), VolumeError> {
        self.state.check(host, access)
    }

    /// Returns the current state.
    pub(crate) fn state(&self) -> Ref<'_, Reservations> {
        self.state.state()
    }

    /// Executes a host's reservation action; see [`Self::change`].
    pub(crate) async fn execute(
        &self,
        host: HostId,
        action: ReservationAction,
        commands: &RangeLock<HostId>,
    ) -> Result<Outcome, VolumeError> {
        if action == ReservationAction::Report {
            let _lock = self.lock.request(LOCK_RANGE, LockMode::Exclusive, host).granted().await;
            self.state.check_current()?;
            let report = Some(Box::new(self.state().report()));
            return Ok(Outcome::Reservation { report, notices: Box::default() });
        }
        self.change(host, commands, |state| state.apply(host, action)).await
    }

    /// Executes a SCSI nexus's reservation action; see [`Self::change`].
    pub(crate) async fn execute_nexus(
        &self,
        issuer: Issuer,
        action: &NexusAction,
        commands: &RangeLock<HostId>,
    ) -> Result<Outcome, VolumeError> {
        self.change(issuer.host, commands, |state| state.apply_nexus(issuer, action)).await
    }

    /// Updates the state. The new state takes effect once it is stored. For preempt and abort, also waits
    /// until the preempted hosts' commands in `commands` have completed.
    async fn change(
        &self,
        host: HostId,
        commands: &RangeLock<HostId>,
        apply: impl FnOnce(&mut Reservations) -> Result<Effect, VolumeError>,
    ) -> Result<Outcome, VolumeError> {
        let lock = self.lock.request(LOCK_RANGE, LockMode::Exclusive, host).granted().await;
        self.state.check_current()?;
        let mut next = self.state().clone();
        let Effect { changed, notices, to_abort } = apply(&mut next)?;
        if changed {
            let before = self.state().clone();
            let is_stored = self.store.stores_every_state() || next.persists() || before.persists();
            if is_stored
                && !next.has_same_record(&before)
                && let Err(error) = self.store.save(self.volume, &next).await
            {
                if error == StoreError::Deposed {
                    self.state.invalidate();
                }
                return Err(error.into());
            }
            self.state.set(next);
        }
        drop(lock);
        if !to_abort.is_empty() {
            commands.drain(|host| to_abort.binary_search(&host).is_ok()).await;
        }
        let volume = self.volume;
        let notices = notices.into_iter().map(|(host, kind)| Notice { volume, host, kind }).collect();
        Ok(Outcome::Reservation { report: None, notices })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::pin::pin;
    use std::rc::Rc;
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[derive(Clone, Default)]
    struct SharedStore {
        saved: Rc<RefCell<Reservations>>,
        is_deposed: Rc<Cell<bool>>,
    }

    impl ReservationStore for SharedStore {
        fn save(
            &self,
            _: VolumeId,
            state: &Reservations,
        ) -> impl Future<Output = Result<(), StoreError>> + 'static {
            self.saved.replace(state.clone());
            std::future::ready(if self.is_deposed.get() { Err(StoreError::Deposed) } else { Ok(()) })
        }

        fn stores_every_state(&self) -> bool {
            true
        }
    }

    #[test]
    fn a_shared_volume_stores_every_change_and_stops_answering_once_deposed() {
        let (store, host) = (SharedStore::default(), HostId([1; 16]));
        let volume = VolumeId(Default::default());
        let manager = ReservationManager::new(volume, Reservations::default().into(), store.clone());
        let commands = RangeLock::default();
        let run = |action| {
            let result =
                pin!(manager.execute(host, action, &commands)).poll(&mut Context::from_waker(Waker::noop()));
            result.map(|result| result.map(drop))
        };
        assert_eq!(run(ReservationAction::Register { key: 7, persist: None }), Poll::Ready(Ok(())));
        assert_eq!(store.saved.borrow().key_of(host), Some(7));
        assert_eq!(manager.check(host, Access::Write), Ok(()));

        store.is_deposed.set(true);
        for action in [ReservationAction::Clear { key: 7 }, ReservationAction::Report] {
            assert_eq!(run(action), Poll::Ready(Err(VolumeError::NotServed)));
        }
        assert_eq!(manager.check(host, Access::Read), Err(VolumeError::NotServed));
    }
}
