//! Follows the storage below the pool's devices: devices that grow, and file systems that fill up under
//! sparse device files.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_config::Bytes;
use ashlar_control::service::ControlHandle;
use ashlar_engine::chunks::Chunks;
use ashlar_engine::store::{BackingReport, ChunkStore};
use ashlar_env::Spawn;
use ashlar_runtime::{Device, ReactorEnv};
use ashlar_state::{Action, State};
use uuid::Uuid;

use super::NodeStorage;
use super::home::Home;

type Store = ChunkStore<ReactorEnv, Device>;

/// How much space the storage below a device has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Level {
    #[default]
    Enough,
    Low,
    Full,
}

/// What was last logged about a device.
#[derive(Default)]
struct Logged {
    level: Level,
    error: Option<String>,
}

/// Warnings about the storage below devices.
pub(super) struct BackingMonitor {
    /// Warn when less than this part of a device's attainable capacity is free, in percent.
    warn_below_percent: u8,
    logged: RefCell<BTreeMap<Uuid, Logged>>,
}

impl BackingMonitor {
    pub fn new(warn_below_percent: u8) -> Self {
        Self { warn_below_percent, logged: RefCell::default() }
    }

    fn level(&self, report: &BackingReport) -> Level {
        if report.is_full {
            return Level::Full;
        }
        let (Some(available_bytes), Some(file)) = (report.available_bytes, report.file) else {
            return Level::Enough;
        };
        let threshold_bytes =
            (file.allocated_bytes + available_bytes) / 100 * u64::from(self.warn_below_percent);
        if available_bytes < threshold_bytes { Level::Low } else { Level::Enough }
    }

    /// Returns the warning about a device, if there is one.
    fn warning(&self, report: &BackingReport) -> Option<String> {
        let free = report.file.map(|file| Bytes::new(file.free_bytes).rounded());
        let cause = match (self.level(report), free) {
            (Level::Enough, _) => return None,
            (Level::Low, free) => {
                return Some(format!(
                    "its file system is nearly full ({} free); writes will fail before the device is full. \
                     Free space on that file system, or enlarge it",
                    free?
                ));
            }
            (Level::Full, Some(free)) => {
                format!("its file system is full, or a quota is reached ({free} free)")
            }
            (Level::Full, None) => "the underlying thin pool or file system is full".to_owned(),
        };
        Some(format!(
            "{cause}; writes that need new space fail, but no data was lost. Writes resume automatically \
             once space is freed there"
        ))
    }

    /// Logs what has changed since the last refresh of `device`.
    fn log(&self, device: Uuid, report: &BackingReport, error: Option<String>) {
        let now = Logged { level: self.level(report), error };
        let mut logged = self.logged.borrow_mut();
        let before = logged.entry(device).or_default();
        if now.level != before.level {
            match self.warning(report) {
                Some(warning) => tracing::warn!(%device, "{warning}"),
                None => tracing::info!(%device, "underlying storage has free space again"),
            }
        }
        if let Some(error) = now.error.as_ref().filter(|_| now.error != before.error) {
            tracing::warn!(%device, "cannot probe or resize device: {error}");
        }
        *before = now;
    }
}

impl Home {
    async fn refresh_device(&self, store: &Store, size_bytes_min: u64) {
        let refreshed = self.groups.refresh(store, size_bytes_min).await;
        self.backing.log(store.device(), &store.backing(), refreshed.err().map(|error| error.to_string()));
    }

    /// Starts a refresh of every device, and records the sizes that earlier ones found. Each device has its
    /// own task, so an unresponsive one does not delay the caller.
    pub(super) async fn follow_devices(self: &Rc<Self>, control: &ControlHandle) {
        for store in self.groups.pool().stores() {
            record_size(control, store.device(), store.size_bytes()).await;
            if !store.is_refreshing() && store.failure().is_none() {
                let home = Rc::clone(self);
                self.env().spawn(async move { home.refresh_device(&store, 0).await });
            }
        }
    }

    /// Returns a number that changes when a device grows or the storage below it has space again.
    pub(super) fn space_generation(&self) -> u64 {
        let generation = |store: &Store| u64::from(store.info().slots) + store.backing().recoveries;
        self.groups.pool().stores().iter().map(generation).sum()
    }

    /// Returns a warning for each device whose file system is full or nearly full.
    pub(super) fn backing_warnings(&self, state: &State, stores: &[Store]) -> Vec<String> {
        let warning = |store: &Store| {
            let path = &state.devices().get(&store.device())?.path;
            Some(format!("device {path}: {}", self.backing.warning(&store.backing())?))
        };
        stores.iter().filter_map(warning).collect()
    }
}

/// Records the size of a device in the control state, if it has grown.
async fn record_size(control: &ControlHandle, device: Uuid, size_bytes: u64) {
    if control.state().devices().get(&device).is_some_and(|known| known.size_bytes < size_bytes) {
        // The control plane logs the outcome. After an error the next call tries again.
        let _ = control.submit(Action::GrowDevice { device, size_bytes }).await;
    }
}

impl NodeStorage {
    /// Extends the file of an open `device` to `size_bytes_min` if it is smaller, and uses all of its size.
    /// Does nothing if the device is not in the pool: extending a truncated file would hide the loss.
    pub async fn grow_device(&self, device: Uuid, size_bytes_min: u64) {
        let grow = move |home: Rc<Home>| async move {
            let store = home.groups.pool().stores().into_iter().find(|store| store.device() == device)?;
            home.refresh_device(&store, size_bytes_min).await;
            Some(store.size_bytes())
        };
        if let (Ok(Some(size_bytes)), Some(control)) = (self.seats.run(grow).await, self.control.get()) {
            record_size(control, device, size_bytes).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_env::disk::FileSpace;

    use super::*;

    #[test]
    fn only_a_file_system_that_limits_the_device_is_reported() {
        let file = Some(FileSpace { allocated_bytes: 900, free_bytes: 300, total_bytes: 1 << 40 });
        let level = |percent, is_full, available_bytes| {
            BackingMonitor::new(percent).level(&BackingReport {
                is_full,
                available_bytes,
                file,
                recoveries: 0,
            })
        };
        assert_eq!(level(20, false, None), Level::Enough);
        assert_eq!(level(20, false, Some(300)), Level::Enough);
        assert_eq!(level(20, false, Some(100)), Level::Low);
        assert_eq!(level(0, false, Some(100)), Level::Enough);
        assert_eq!(level(0, true, None), Level::Full);
    }
}
