//! Watches the storage below the pool's devices: file systems and thin pools that fill up under a
//! sparse device.

use std::cell::RefCell;
use std::collections::BTreeMap;

use ashlar_engine::store::BackingReport;
use uuid::Uuid;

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

/// Rates and logs the free space of the storage below devices.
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

    /// Returns true if the storage below a device is full or nearly full.
    pub fn is_low(&self, report: &BackingReport) -> bool {
        self.level(report) != Level::Enough
    }

    /// Logs what has changed since the last refresh of `device`.
    pub fn log(&self, device: Uuid, report: &BackingReport, error: Option<String>) {
        let now = Logged { level: self.level(report), error };
        let mut logged = self.logged.borrow_mut();
        let before = logged.entry(device).or_default();
        if now.level != before.level {
            match now.level {
                Level::Full => tracing::warn!(%device, "underlying storage is full"),
                Level::Low => tracing::warn!(%device, "underlying storage is nearly full"),
                Level::Enough => tracing::info!(%device, "underlying storage has free space again"),
            }
        }
        if let Some(error) = now.error.as_ref().filter(|_| now.error != before.error) {
            tracing::warn!(%device, "cannot probe or resize device: {error}");
        }
        *before = now;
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
