//! Metrics of the disks behind this node's devices: their identity, their condition and their I/O.

use std::fmt::Error;

use ashlar_api::DeviceView;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

/// Name, help and value of a metric; `None` where the value is not known.
type Row = (&'static str, &'static str, fn(&DeviceView) -> Option<f64>);

const GAUGES: [Row; 2] = [
    (
        "ashlar_device_wear_ratio",
        "Share of the disk's rated endurance that is used; may exceed 1",
        |device| Some(device.hardware.wear_percent? as f64 / 100.0),
    ),
    ("ashlar_device_temperature_celsius", "Temperature of the disk", |device| {
        Some(device.hardware.temperature_celsius? as f64)
    }),
];

const COUNTERS: [Row; 8] = [
    (
        "ashlar_device_media_errors",
        "Uncorrectable errors that the disk has counted during its life",
        |device| Some(device.hardware.media_errors? as f64),
    ),
    ("ashlar_device_lifetime_written_bytes", "Bytes written to the disk during its life", |device| {
        Some(device.hardware.lifetime_written_bytes? as f64)
    }),
    ("ashlar_device_written_bytes", "Bytes that the node has written to the device", |device| {
        Some(device.io?.written_bytes as f64)
    }),
    ("ashlar_device_io_errors", "Measured reads and writes of the device that have failed", |device| {
        Some(device.io?.errors as f64)
    }),
    (
        "ashlar_device_reads",
        "Reads by the reactor that drives the device; others are not measured",
        |device| Some(device.io?.reads.operations as f64),
    ),
    ("ashlar_device_read_seconds", "Total duration of the measured reads of the device", |device| {
        Some(device.io?.reads.total_us as f64 / 1e6)
    }),
    ("ashlar_device_writes", "Writes, flushes and discards of the device", |device| {
        Some(device.io?.writes.operations as f64)
    }),
    (
        "ashlar_device_write_seconds",
        "Total duration of the device's writes, flushes and discards",
        |device| Some(device.io?.writes.total_us as f64 / 1e6),
    ),
];

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, devices: &[DeviceView]) -> Result<(), Error> {
    let help = "1 for each device, with the model and the serial number of its disk";
    let mut metrics = encoder.encode_descriptor("ashlar_device_hardware", help, None, MetricType::Gauge)?;
    for device in devices {
        let mut labels = labels(device);
        labels.extend(device.hardware.model.clone().map(|model| ("model", model)));
        labels.extend(device.hardware.serial.clone().map(|serial| ("serial", serial)));
        ConstGauge::new(1_u64).encode(metrics.encode_family(&labels)?)?;
    }
    encode_rows(encoder, devices, &GAUGES, ConstGauge::new)?;
    encode_rows(encoder, devices, &COUNTERS, ConstCounter::new)
}

fn labels(device: &DeviceView) -> Vec<(&'static str, String)> {
    vec![("device", device.path.clone()), ("id", device.id.to_string())]
}

fn encode_rows<M: EncodeMetric>(
    encoder: &mut DescriptorEncoder<'_>,
    devices: &[DeviceView],
    rows: &[Row],
    metric: fn(f64) -> M,
) -> Result<(), Error> {
    for (name, help, value) in rows {
        let mut metrics = encoder.encode_descriptor(name, help, None, metric(0.0).metric_type())?;
        for (device, value) in devices.iter().filter_map(|device| Some((device, value(device)?))) {
            metric(value).encode(metrics.encode_family(&labels(device))?)?;
        }
    }
    Ok(())
}
