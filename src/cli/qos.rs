//! Command-line options and formatting of the QoS limits of volumes and hosts.

use ashlar_api::{QosChange, QosLimits};
use ashlar_config::Bytes;
use clap::{ArgGroup, Args};

/// QoS limit options of the commands that create or change a volume or host.
#[derive(Args, Debug, Default)]
pub(crate) struct QosArgs {
    /// IOPS limit; `none` for unlimited
    #[arg(long, value_name = "N", value_parser = parse_count)]
    iops_max: Option<u64>,
    /// Burst size in operations, available after an idle period; `none` for one second at the limit
    #[arg(long, value_name = "N", value_parser = parse_count)]
    iops_burst: Option<u64>,
    /// Bandwidth limit per second, such as 100MiB; `none` for unlimited
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    bandwidth_max: Option<u64>,
    /// Burst size in bytes, available after an idle period, such as 500MiB; `none` for one second at the
    /// limit
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    bandwidth_burst: Option<u64>,
}

/// Returns an argument group that requires at least one limit option.
pub(crate) fn arg_group() -> ArgGroup {
    let all = ["iops_max", "iops_burst", "bandwidth_max", "bandwidth_burst"];
    ArgGroup::new("limits").args(all).required(true).multiple(true)
}

fn parse_count(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    text.parse().map_err(|_| "expected a whole number or `none`".to_owned())
}

fn parse_size(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    Bytes::parse_option(text).map(Bytes::get).map_err(|error| format!("{error}, or `none`"))
}

impl QosArgs {
    /// Returns the options as an update of existing limits.
    pub fn change(&self) -> QosChange {
        QosChange {
            iops_max: self.iops_max,
            iops_burst: self.iops_burst,
            bandwidth_max_bytes: self.bandwidth_max,
            bandwidth_burst_bytes: self.bandwidth_burst,
        }
    }

    /// Returns the options as the limits of a new object.
    pub fn limits(&self) -> QosLimits {
        let some = |value: Option<u64>| value.filter(|value| *value > 0);
        QosLimits {
            iops_max: some(self.iops_max),
            iops_burst: some(self.iops_burst),
            bandwidth_max_bytes: some(self.bandwidth_max),
            bandwidth_burst_bytes: some(self.bandwidth_burst),
        }
    }
}

/// Formats the limits briefly, or as a dash if there are none.
pub(crate) fn summary(limits: &QosLimits) -> String {
    let mut parts = Vec::new();
    if let Some((max, burst)) = limits.iops() {
        parts.push(if burst == max { format!("{max} IOPS") } else { format!("{max} IOPS (burst {burst})") });
    }
    if let Some((max, burst)) = limits.bandwidth() {
        let rate = Bytes::new(max);
        let burst_size = Bytes::new(burst);
        parts.push(if burst == max { format!("{rate}/s") } else { format!("{rate}/s (burst {burst_size})") });
    }
    super::output::or_dash(parts.join(", "))
}

/// Returns the "Limits" row of an object's detail table.
pub(crate) fn row(limits: &QosLimits) -> (&'static str, String) {
    ("Limits", summary(limits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_parsed_and_formatted() {
        assert_eq!((parse_count("5000"), parse_count("none"), parse_count("0")), (Ok(5000), Ok(0), Ok(0)));
        assert_eq!(parse_size("100MiB"), Ok(100 << 20));
        assert!(parse_count("5k").is_err() && parse_size("fast").is_err());
        let limits = QosLimits {
            iops_max: Some(500),
            iops_burst: Some(900),
            bandwidth_max_bytes: Some(10 << 20),
            bandwidth_burst_bytes: None,
        };
        assert_eq!(summary(&limits), "500 IOPS (burst 900), 10 MiB/s");
        assert_eq!(summary(&QosLimits::default()), "-");
    }
}
