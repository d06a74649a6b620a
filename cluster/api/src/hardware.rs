//! What a disk reports about itself, and what its node has measured.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The identity and the condition of the disk behind a device. A field is null if the disk does not report it, or if the
/// node cannot read the disk's SMART data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HardwareView {
    /// The model number.
    pub model: Option<String>,
    /// The serial number, as printed on the disk.
    pub serial: Option<String>,
    /// The share of the rated endurance that is used, in percent. It may exceed 100.
    pub wear_percent: Option<u64>,
    /// The temperature in degrees Celsius.
    pub temperature_celsius: Option<i64>,
    /// The uncorrectable errors of the medium during the disk's life.
    pub media_errors: Option<u64>,
    /// The bytes that were written to the disk during its life.
    pub lifetime_written_bytes: Option<u64>,
    /// True if the disk reports that it is no longer reliable.
    pub predicts_failure: Option<bool>,
    /// True if the disk reports a temperature outside its limits.
    pub temperature_alarm: Option<bool>,
}

/// The duration of one kind of operation, from its submission until the node sees its completion.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeviceLatencyView {
    /// The number of operations that were measured.
    pub operations: u64,
    /// The sum of their durations in microseconds.
    pub total_us: u64,
    /// A moving average over about the last 64 operations, in nanoseconds.
    pub recent_ns: u64,
}

impl DeviceLatencyView {
    /// Returns these figures with one more operation, which took `duration_ns`.
    #[inline]
    pub fn plus(self, duration_ns: u64) -> Self {
        let recent_ns = if self.operations == 0 { duration_ns } else { self.recent_ns };
        Self {
            operations: self.operations + 1,
            total_us: self.total_us + (duration_ns + 500) / 1000,
            recent_ns: recent_ns - recent_ns / 64 + duration_ns / 64,
        }
    }
}

/// The I/O of the reactor that drives a device, since the node opened the device. That reactor performs all writes. The
/// reads of other reactors are not measured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeviceIoView {
    /// The reads.
    pub reads: DeviceLatencyView,
    /// The writes, flushes and discards.
    pub writes: DeviceLatencyView,
    /// The bytes of all submitted writes.
    pub written_bytes: u64,
    /// The operations that ended with an I/O error.
    pub errors: u64,
}
