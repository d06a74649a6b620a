//! QoS limits of volumes and hosts: sustained rates and burst sizes.

use serde::{Deserialize, Serialize};

use crate::{ApiErrorKind, Reason};

/// Maximum value of an IOPS limit or its burst size.
pub const LIMIT_IOPS_MAX: u64 = 1_000_000_000;

/// Minimum value of a bandwidth limit (bytes/s) or its burst size (bytes): one page.
pub const LIMIT_BYTES_MIN: u64 = 4096;

/// Maximum value of a bandwidth limit (bytes/s) or its burst size (bytes): 1 TiB.
pub const LIMIT_BYTES_MAX: u64 = 1 << 40;

/// QoS limits of a volume or host. An absent field means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct QosLimits {
    /// IOPS limit, 1 to 1 000 000 000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iops_max: Option<u64>,
    /// Burst size in operations, available after an idle period; by default one second at the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iops_burst: Option<u64>,
    /// Bandwidth limit in bytes per second, 4 KiB to 1 TiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_max_bytes: Option<u64>,
    /// Burst size in bytes, available after an idle period; by default one second at the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_burst_bytes: Option<u64>,
}

/// An update of QoS limits. Omitted fields are unchanged, and 0 removes a limit or an explicit burst size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct QosChange {
    /// IOPS limit; 0 for unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iops_max: Option<u64>,
    /// Burst size in operations; 0 for one second at the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iops_burst: Option<u64>,
    /// Bandwidth limit in bytes per second; 0 for unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_max_bytes: Option<u64>,
    /// Burst size in bytes; 0 for one second at the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_burst_bytes: Option<u64>,
}

impl QosLimits {
    /// Returns true if no limit is set.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the IOPS limit and its burst size, if set.
    pub fn iops(&self) -> Option<(u64, u64)> {
        self.iops_max.map(|max| (max, self.iops_burst.unwrap_or(max)))
    }

    /// Returns the bandwidth limit in bytes/s and its burst size in bytes, if set.
    pub fn bandwidth(&self) -> Option<(u64, u64)> {
        self.bandwidth_max_bytes.map(|max| (max, self.bandwidth_burst_bytes.unwrap_or(max)))
    }

    /// Returns the limits with `change` applied. Removing a limit also removes its burst size.
    pub fn changed(self, change: &QosChange) -> Result<Self, Reason> {
        let pick = |old: Option<u64>, new: Option<u64>| match new {
            None => old,
            Some(0) => None,
            new => new,
        };
        let mut limits = Self {
            iops_max: pick(self.iops_max, change.iops_max),
            iops_burst: pick(self.iops_burst, change.iops_burst),
            bandwidth_max_bytes: pick(self.bandwidth_max_bytes, change.bandwidth_max_bytes),
            bandwidth_burst_bytes: pick(self.bandwidth_burst_bytes, change.bandwidth_burst_bytes),
        };
        if change.iops_max == Some(0) && change.iops_burst.unwrap_or(0) == 0 {
            limits.iops_burst = None;
        }
        if change.bandwidth_max_bytes == Some(0) && change.bandwidth_burst_bytes.unwrap_or(0) == 0 {
            limits.bandwidth_burst_bytes = None;
        }
        check_limits(&limits)?;
        Ok(limits)
    }
}

/// Validates QoS limits.
pub(crate) fn check_limits(limits: &QosLimits) -> Result<(), Reason> {
    let pairs = [
        ("IOPS", "--iops-max", limits.iops_max, limits.iops_burst, 1, LIMIT_IOPS_MAX),
        (
            "bandwidth",
            "--bandwidth-max",
            limits.bandwidth_max_bytes,
            limits.bandwidth_burst_bytes,
            LIMIT_BYTES_MIN,
            LIMIT_BYTES_MAX,
        ),
    ];
    for (what, option, max, burst, lowest, highest) in pairs {
        let invalid = |cause| Reason::new(ApiErrorKind::Invalid, cause);
        if burst.is_some() && max.is_none() {
            return Err(invalid(format!("the {what} burst size requires a limit on {what}"))
                .hint(format!("also specify {option}")));
        }
        for (value, of) in [(max, "limit"), (burst, "burst")] {
            if let Some(value) = value.filter(|value| !(lowest..=highest).contains(value)) {
                return Err(invalid(format!(
                    "the {what} {of} must be {lowest} to {highest}, or 0 for none, not {value}"
                )));
            }
        }
    }
    Ok(())
}
