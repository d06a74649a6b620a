//! The node's pool, on its reactor: adding, refreshing and removing devices.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_engine::ids::LaneKey;
use ashlar_engine::remote::PoolServer;
use ashlar_engine::store::pool::{Pool, PoolDevice, PoolError};
use ashlar_engine::store::{Attachment, BackingReport, reserve_slots};
use ashlar_env::Spawn;
use ashlar_state::{DeviceClass, State};
use uuid::Uuid;

use super::backing::BackingMonitor;
use super::{DeviceDisk, engine_class};
use crate::platform::{DiskAccess, Platform};

/// Fences that every device can hold.
pub(crate) const FENCES_MIN: usize = 4032;

type Device<P> = Rc<PoolDevice<<P as DiskAccess>::Env, DeviceDisk<P>>>;

/// The pool of open devices.
pub(crate) struct DevicePool<P: Platform> {
    env: P::Env,
    pool: Pool<P::Env, DeviceDisk<P>>,
    /// Serves the pool for as long as it exists.
    _server: Rc<PoolServer<P::Env, DeviceDisk<P>>>,
    backing: Rc<BackingMonitor>,
}

impl<P: Platform> DevicePool<P> {
    pub(super) fn new(
        env: P::Env,
        pool: Pool<P::Env, DeviceDisk<P>>,
        server: Rc<PoolServer<P::Env, DeviceDisk<P>>>,
        warn_below_percent: u8,
    ) -> Self {
        Self { env, pool, _server: server, backing: Rc::new(BackingMonitor::new(warn_below_percent)) }
    }

    /// Returns the engine's pool of chunk stores.
    pub fn chunks(&self) -> &Pool<P::Env, DeviceDisk<P>> {
        &self.pool
    }

    /// Returns the open devices.
    pub fn devices(&self) -> Vec<Device<P>> {
        self.pool.devices()
    }

    /// Returns the lanes that have chunks in the pool, whether or not they are open.
    pub fn stored_lanes(&self) -> BTreeSet<LaneKey> {
        self.pool.lane_keys()
    }

    /// Returns the bytes of live data that the devices which accept chunks can hold, for each class of this node's devices in
    /// `state`.
    pub fn usable_bytes(&self, state: &State) -> BTreeMap<DeviceClass, u64> {
        let mut bytes: BTreeMap<_, _> = state.local_devices().map(|device| (device.class, 0)).collect();
        for info in
            self.devices().iter().map(|store| store.info()).filter(|it| self.pool.accepts_chunks(it.device))
        {
            if let Some(device) = state.devices().all().get(&info.device) {
                let slots = info.slots.saturating_sub(reserve_slots(info.slots));
                *bytes.entry(device.class).or_default() += u64::from(slots) * u64::from(info.chunk_bytes);
            }
        }
        bytes
    }

    /// Gives each device the class that it has in `state`.
    pub fn follow_classes(&self, state: &State) {
        for device in state.local_devices() {
            // The device may be missing.
            let _ = self.pool.set_device_class(device.id, engine_class(device.class));
        }
    }

    /// Returns the capacity of the smallest fence table among the open devices.
    pub fn fences_max(&self) -> usize {
        self.devices().iter().map(|store| store.status().fences_max).min().unwrap_or(FENCES_MIN)
    }

    /// Adds device `id`, which its driver has opened. If it `is_closed`, it takes no chunks until
    /// [`Self::enable_writes`].
    pub async fn add(
        &self,
        attachment: Attachment,
        id: Uuid,
        class: DeviceClass,
        is_closed: bool,
    ) -> Result<(), String> {
        if let Err(error) = self.pool.adopt(attachment, engine_class(class)).await {
            self.pool.wait_for_removals().await;
            return Err(error.to_string());
        }
        if is_closed { self.pool.close(id).map_err(|error| error.to_string()) } else { Ok(()) }
    }

    /// Lets `device` take new chunks. Returns false if it has failed since it was opened.
    pub fn enable_writes(&self, device: Uuid) -> bool {
        let _ = self.chunks().reopen(device);
        self.chunks().accepts_chunks(device)
    }

    /// Lets `failed` devices take new chunks until `writable_min` devices of `class` do. Returns the enabled ones.
    pub fn enable_failed(&self, failed: &[Uuid], class: DeviceClass, writable_min: usize) -> Vec<Uuid> {
        let pool = self.chunks();
        let enable = |device: &Uuid| {
            pool.writable_devices(engine_class(class)) < writable_min && pool.reopen(*device).is_ok()
        };
        failed.iter().copied().filter(enable).collect()
    }

    /// Removes `device` from the pool, whatever chunks it holds. Waits until its driver has released the disk, if that is
    /// idle.
    pub async fn remove(&self, device: Uuid) {
        match self.chunks().remove(device, true) {
            // The device of a dead disk has left the pool already, or was never opened.
            Ok(_) | Err(PoolError::Unknown { .. }) => {}
            Err(error) => tracing::warn!(%device, "cannot close device: {error}"),
        }
        self.pool.wait_for_removals().await;
    }

    /// Extends the file of `device` to `size_bytes_min` if it is smaller, and uses all of its size. Returns
    /// that size in bytes, or `None` if the device is not in the pool.
    pub async fn grow(&self, device: Uuid, size_bytes_min: u64) -> Option<u64> {
        let store = self.devices().into_iter().find(|store| store.device() == device)?;
        self.refresh(Rc::clone(&store), size_bytes_min).await;
        Some(store.status().size_bytes)
    }

    /// Starts to probe the size and the underlying storage of every healthy device. Each device has its own
    /// task, so an unresponsive one does not delay the caller.
    pub fn start_refresh(&self) {
        for store in self.devices() {
            if !store.is_refreshing() && !store.info().failed {
                self.env.spawn(self.refresh(store, 0));
            }
        }
    }

    /// Starts to verify the superblocks of every device, which also reveals the removal of an idle one.
    pub fn start_probes(&self) {
        self.devices().iter().for_each(|store| store.start_probe());
    }

    fn refresh(&self, store: Device<P>, size_bytes_min: u64) -> impl Future<Output = ()> + use<P> {
        let backing = Rc::clone(&self.backing);
        async move {
            let error = store.refresh(size_bytes_min).await.err();
            backing.log(store.device(), &store.status().backing, error.map(|error| error.to_string()));
        }
    }

    /// Returns the report of each device whose underlying storage is full or nearly full.
    pub fn low_backings(&self) -> Vec<(Uuid, BackingReport)> {
        let report = |store: &Device<P>| (store.device(), store.status().backing);
        self.devices().iter().map(report).filter(|(_, report)| self.backing.is_low(report)).collect()
    }
}

#[cfg(test)]
mod tests {
    use ashlar_engine::store::FormatOptions;

    use super::*;

    #[test]
    fn every_device_has_the_minimum_of_fences() {
        assert_eq!(FormatOptions::new(Uuid::nil(), Uuid::nil()).fence_entries as usize, FENCES_MIN);
    }
}
