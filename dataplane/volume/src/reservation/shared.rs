//! A volume's reservation state, shared by all reactors that own the volume or one of its parts.
//!
//! One part updates the state. An update takes effect on all reactors when the version number is incremented.
//! The per-command check reads only that number and a reactor-local cache.

use std::cell::{Cell, Ref, RefCell};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use ashlar_env::VolumeError;
use ashlar_env::reservation::{Access, HostId};
use ashlar_env::units::VolumeId;

use crate::reservation::Reservations;

/// Reservation state shared between reactors. Clones refer to the same state.
#[derive(Clone, Debug)]
pub struct SharedReservations(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// The id of the whole volume, if it has several parts.
    volume: Option<VolumeId>,
    version: AtomicU64,
    state: Mutex<Arc<Reservations>>,
    /// True once the stored state may differ from `state`.
    is_invalid: AtomicBool,
}

impl From<Reservations> for SharedReservations {
    /// Creates the shared state of a volume with a single part.
    fn from(state: Reservations) -> Self {
        Self::new(None, state)
    }
}

impl SharedReservations {
    fn new(volume: Option<VolumeId>, state: Reservations) -> Self {
        let state = Mutex::new(Arc::new(state));
        Self(Arc::new(Shared {
            volume,
            version: AtomicU64::new(0),
            state,
            is_invalid: AtomicBool::new(false),
        }))
    }

    /// Creates the shared state of `volume`, whose parts have ids of their own.
    #[must_use]
    pub fn of_parts(volume: VolumeId, state: Reservations) -> Self {
        Self::new(Some(volume), state)
    }

    /// Returns the host-visible id of the volume that `part` belongs to.
    #[must_use]
    pub fn volume(&self, part: VolumeId) -> VolumeId {
        self.0.volume.unwrap_or(part)
    }

    /// Returns the current state.
    #[must_use]
    pub fn current(&self) -> Arc<Reservations> {
        Arc::clone(&self.0.state.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// A reactor's cached copy of the shared reservation state.
pub(crate) struct CachedReservations {
    shared: SharedReservations,
    version: Cell<u64>,
    state: RefCell<Arc<Reservations>>,
    /// True if a reservation is held or the state is invalid. Every command checks this first.
    held: Cell<bool>,
}

impl CachedReservations {
    pub fn new(shared: SharedReservations) -> Self {
        // If the state changes between these two reads, the next check reloads it.
        let version = Cell::new(shared.0.version.load(Ordering::Acquire));
        let state = shared.current();
        let held = Cell::new(state.is_reserved() || shared.0.is_invalid.load(Ordering::Acquire));
        Self { shared, version, state: RefCell::new(state), held }
    }

    /// Returns [`VolumeError::ReservationConflict`] unless `host` is currently allowed this access.
    pub fn check(&self, host: HostId, access: Access) -> Result<(), VolumeError> {
        if self.shared.0.version.load(Ordering::Acquire) != self.version.get() {
            self.refresh();
        }
        if !self.held.get() {
            return Ok(());
        }
        self.check_current()?;
        if self.state.borrow().allows(host, access) { Ok(()) } else { Err(VolumeError::ReservationConflict) }
    }

    /// Returns [`VolumeError::NotServed`] once the state has been invalidated.
    pub fn check_current(&self) -> Result<(), VolumeError> {
        if self.shared.0.is_invalid.load(Ordering::Acquire) { Err(VolumeError::NotServed) } else { Ok(()) }
    }

    /// Fails all later checks on all reactors, so that no host sees a state that the next owner may not have.
    pub fn invalidate(&self) {
        self.shared.0.is_invalid.store(true, Ordering::Release);
        self.shared.0.version.fetch_add(1, Ordering::Release);
    }

    #[cold]
    fn refresh(&self) {
        self.version.set(self.shared.0.version.load(Ordering::Acquire));
        let state = self.shared.current();
        self.held.set(state.is_reserved() || self.check_current().is_err());
        *self.state.borrow_mut() = state;
    }

    /// Returns the current state.
    pub fn state(&self) -> Ref<'_, Reservations> {
        self.refresh();
        Ref::map(self.state.borrow(), |state| &**state)
    }

    /// Publishes `next` to all reactors. Only one part of a volume may call this.
    pub fn set(&self, next: Reservations) {
        *self.shared.0.state.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(next);
        self.shared.0.version.fetch_add(1, Ordering::Release);
        self.refresh();
    }
}

#[cfg(test)]
mod tests {
    use ashlar_env::reservation::{ReservationAction, ReservationType};

    use super::*;

    #[test]
    fn an_update_is_visible_to_all_reactors_immediately() {
        let shared = SharedReservations::from(Reservations::default());
        let (one, other) = (CachedReservations::new(shared.clone()), CachedReservations::new(shared));
        let (holder, stranger) = (HostId([1; 16]), HostId([2; 16]));
        assert_eq!(other.check(stranger, Access::Write), Ok(()));
        let mut next = one.state().clone();
        next.apply(holder, ReservationAction::Register { key: 1, persist: None }).unwrap();
        let kind = ReservationType::WriteExclusive;
        next.apply(holder, ReservationAction::Acquire { key: 1, kind }).unwrap();
        one.set(next);
        assert_eq!(other.check(stranger, Access::Write), Err(VolumeError::ReservationConflict));
        assert_eq!(other.check(stranger, Access::Read), Ok(()));
        assert_eq!(other.check(holder, Access::Write), Ok(()));
    }
}
