//! Serialisation of the calls for one volume.

use std::collections::BTreeSet;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

/// A lock per volume, so that a slow call does not delay those for other volumes.
#[derive(Debug, Default)]
pub struct VolumeLocks {
    held: Mutex<BTreeSet<String>>,
    released: Condvar,
}

/// Holds the lock of a volume until it is dropped.
#[derive(Debug)]
pub struct VolumeGuard<'a> {
    locks: &'a VolumeLocks,
    volume: String,
}

impl VolumeLocks {
    /// Waits for the lock of `volume`.
    pub fn lock(&self, volume: &str) -> VolumeGuard<'_> {
        drop(self.released.wait_while(self.held(), |held| !held.insert(volume.to_owned())));
        VolumeGuard { locks: self, volume: volume.to_owned() }
    }

    /// Takes the lock of `volume`, unless it is held.
    pub fn try_lock(&self, volume: &str) -> Option<VolumeGuard<'_>> {
        self.held().insert(volume.to_owned()).then(|| VolumeGuard { locks: self, volume: volume.to_owned() })
    }

    fn held(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for VolumeGuard<'_> {
    fn drop(&mut self) {
        self.locks.held().remove(&self.volume);
        self.locks.released.notify_all();
    }
}
