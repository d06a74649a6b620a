//! Reads the class, the model, the serial number and the condition of a disk.
//!
//! The kernel lets only root read SMART data, and a node runs without privileges. A timer of the package therefore runs
//! `smartctl` (`deploy/debian/read-smart`), and leaves its reports in [`REPORTS`]. Sysfs has the model, the serial number and
//! the temperature without that. A controller on the userspace driver reports to the node directly.

use std::fs;
use std::io::Read;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_api::HardwareView;
use ashlar_runtime::PciPath;
use ashlar_state::DeviceClass;
use serde_json::Value;

/// The directory of the reports. Each is named after the kernel's sequence number of its disk, so that a new disk in the
/// same bay never gets the report of the old disk.
const REPORTS: &str = "/run/ashlar-smart";
/// An older report says nothing about the present.
const REPORT_AGE_MAX: Duration = Duration::from_secs(3600);
const REPORT_BYTES_MAX: u64 = 1 << 20;
const NAME_CHARS_MAX: usize = 64;
/// The deepest stack of partitions and device-mapper targets that is followed.
const LAYERS_MAX: usize = 8;

/// Parts of the vendor and model names of virtual disks, in lower case. Such disks report that they rotate, whatever is
/// below them.
const VIRTUAL_NAMES: [&str; 9] =
    ["qemu", "vmware", "vbox", "virtual", "msft", "google", "amazon", "bhyve", "xen"];

/// The unit of Data Units Written, and the temperature's bit of Critical Warning (NVMe Base 2.0, 5.16.1.3).
const NVME_DATA_UNIT_BYTES: u64 = 512_000;
const NVME_TEMPERATURE_WARNING: u64 = 1 << 1;

/// The pages and offsets of ATA device statistics (ACS-4, 9.5).
const ATA_SECTORS_WRITTEN: (u64, u64) = (1, 24);
const ATA_UNCORRECTABLE_ERRORS: (u64, u64) = (4, 8);
const ATA_ENDURANCE_USED: (u64, u64) = (7, 8);

/// Returns what is known about the disk at `path`, or `None` if `path` is no disk. Blocks.
pub(super) fn read(path: &Path) -> Option<HardwareView> {
    if let Ok(pci_path) = path.to_str()?.parse() {
        return of_controller(pci_path);
    }
    Some(of_block_device(sysfs_directory(path)?, Path::new(REPORTS)))
}

/// Implements [`DiskAccess::detect_class`](ashlar_node::platform::DiskAccess::detect_class). Blocks.
pub(super) fn detect_class(path: &Path) -> DeviceClass {
    if path.to_str().is_some_and(|path| path.parse::<PciPath>().is_ok()) {
        return DeviceClass::NVME;
    }
    sysfs_directory(path).map_or(DeviceClass::SSD, |directory| class_of(&directory, LAYERS_MAX))
}

/// Returns the directory in sysfs of the block device at `path`.
fn sysfs_directory(path: &Path) -> Option<PathBuf> {
    let number = fs::metadata(path).ok().filter(|it| it.file_type().is_block_device())?.rdev();
    fs::canonicalize(format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number)))
        .ok()
}

/// Returns the class of the block device with the sysfs `directory`. A stack of devices has the class of its slowest disk.
fn class_of(directory: &Path, layers_left: usize) -> DeviceClass {
    let mut lower = entries(&directory.join("slaves"));
    lower.extend(lower_layer(directory).filter(|_| lower.is_empty()));
    let lower = lower.into_iter().filter(|_| layers_left > 0).filter_map(|link| fs::canonicalize(link).ok());
    let classes: Vec<_> = lower.map(|it| class_of(&it, layers_left - 1)).collect();
    if let Some(slowest) =
        [DeviceClass::HDD, DeviceClass::SSD, DeviceClass::NVME].into_iter().find(|it| classes.contains(it))
    {
        return slowest;
    }
    let text =
        |file: &str| fs::read_to_string(directory.join(file)).unwrap_or_default().trim().to_ascii_lowercase();
    // Loop devices and the disks of virtio and Xen have no model.
    let model = text("device/model");
    let vendor = text("device/vendor");
    let is_virtual =
        model.is_empty() || VIRTUAL_NAMES.iter().any(|it| model.contains(it) || vendor.contains(it));
    match text("queue/rotational") == "1" && !is_virtual {
        true => DeviceClass::HDD,
        false if has_prefix(directory, "nvme") => DeviceClass::NVME,
        false => DeviceClass::SSD,
    }
}

fn of_controller(path: PciPath) -> Option<HardwareView> {
    let address = path.address.to_string();
    let controller = ashlar_runtime::controllers().into_iter().find(|it| it.address == address)?;
    let log = controller.health?;
    let written_units = u64::try_from(log.written_units).ok();
    Some(HardwareView {
        model: name(&controller.model),
        serial: name(&controller.serial),
        wear_percent: Some(log.used_percent.into()),
        temperature_celsius: (log.temperature_k > 0).then(|| i64::from(log.temperature_k) - 273),
        media_errors: log.media_errors.try_into().ok(),
        lifetime_written_bytes: written_units.and_then(|units| units.checked_mul(NVME_DATA_UNIT_BYTES)),
        ..of_critical_warning(log.critical_warning.into())
    })
}

fn of_critical_warning(bits: u64) -> HardwareView {
    HardwareView {
        predicts_failure: Some(bits & !NVME_TEMPERATURE_WARNING != 0),
        temperature_alarm: Some(bits & NVME_TEMPERATURE_WARNING != 0),
        ..HardwareView::default()
    }
}

/// Combines the sysfs directory of a block device with the report of its disk in `reports`.
fn of_block_device(directory: PathBuf, reports: &Path) -> HardwareView {
    let layers = std::iter::successors(Some(directory), |upper| lower_layer(upper));
    let disk = layers.take(LAYERS_MAX).last().expect("the first layer exists");
    let text = |path: PathBuf| name(&fs::read_to_string(path).ok()?);
    let report =
        text(disk.join("diskseq")).and_then(|number| read_report(&reports.join(format!("{number}.json"))));
    let smart = report.as_ref().map(of_report).unwrap_or_default();
    // The Unit Serial Number page of a SCSI disk has a header of 4 bytes (SPC-5, 7.7.19).
    let scsi_serial = || name(str::from_utf8(fs::read(disk.join("device/vpd_pg80")).ok()?.get(4..)?).ok()?);
    // The sensor belongs to the device, or with native NVMe multipath to a controller below the subsystem.
    let children = entries(&disk.join("device"));
    let controllers = children.iter().filter(|it| has_prefix(it, "nvme") || it.ends_with("hwmon"));
    let grandchildren: Vec<_> = controllers.flat_map(|it| entries(it)).collect();
    let mut sensors = children.iter().chain(&grandchildren).filter(|it| has_prefix(it, "hwmon"));
    let millidegrees = sensors.find_map(|sensor| text(sensor.join("temp1_input"))?.parse::<i64>().ok());
    // NVMe counts whole kelvins. The kernel gives 323 K as 49.85 degrees, where smartctl and nvme-cli show 50.
    let degrees = millidegrees.map(|it| it.saturating_add(500).div_euclid(1000));
    let serial =
        smart.serial.or_else(|| text(disk.join("device/serial"))).or_else(|| text(disk.join("serial")));
    HardwareView {
        model: smart.model.or_else(|| text(disk.join("device/model"))),
        serial: serial.or_else(scsi_serial),
        temperature_celsius: degrees.or(smart.temperature_celsius),
        ..smart
    }
}

/// Returns the disk of a partition, or the only device below a device-mapper target.
fn lower_layer(directory: &Path) -> Option<PathBuf> {
    if directory.join("partition").exists() {
        return directory.parent().map(Path::to_owned);
    }
    let [only] = &entries(&directory.join("slaves"))[..] else { return None };
    fs::canonicalize(only).ok()
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn has_prefix(path: &Path, prefix: &str) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(prefix.as_bytes()))
}

/// Returns a name from a disk's firmware in a form that is safe in a terminal and in a metric's label.
fn name(raw: &str) -> Option<String> {
    let is_safe = |it: &char| (' '..='~').contains(it) && !matches!(it, '"' | '\\');
    let safe: String = raw.trim().chars().filter(is_safe).take(NAME_CHARS_MAX).collect();
    (!safe.is_empty()).then_some(safe)
}

fn read_report(path: &Path) -> Option<Value> {
    let file = fs::File::open(path).ok()?;
    if file.metadata().ok()?.modified().ok()?.elapsed().is_ok_and(|age| age > REPORT_AGE_MAX) {
        return None;
    }
    let mut bytes = Vec::new();
    file.take(REPORT_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    serde_json::from_slice(&bytes).ok()
}

/// Extracts the standardised figures from the output of `smartctl --json`. The attributes of ATA disks are left out,
/// because their meaning differs between vendors.
fn of_report(report: &Value) -> HardwareView {
    let nvme = &report["nvme_smart_health_information_log"];
    let scsi = &report["scsi_error_counter_log"];
    let ata = |(page, offset): (u64, u64)| {
        let page =
            report["ata_device_statistics"]["pages"].as_array()?.iter().find(|it| it["number"] == page)?;
        page["table"].as_array()?.iter().find(|it| it["offset"] == offset)?["value"].as_u64()
    };
    let nvme_written = || nvme["data_units_written"].as_u64()?.checked_mul(NVME_DATA_UNIT_BYTES);
    let ata_written = || ata(ATA_SECTORS_WRITTEN)?.checked_mul(report["logical_block_size"].as_u64()?);
    let scsi_written =
        || Some((scsi["write"]["gigabytes_processed"].as_str()?.parse::<f64>().ok()? * 1e9) as u64);
    let scsi_errors = ["read", "write", "verify"].map(|kind| scsi[kind]["total_uncorrected_errors"].as_u64());
    let scsi_errors = scsi_errors.into_iter().flatten().reduce(u64::saturating_add);
    let scsi_wear = report["scsi_percentage_used_endurance_indicator"].as_u64();
    // For NVMe, smartctl's verdict also fails a disk that is only hot.
    let verdict = match nvme["critical_warning"].as_u64() {
        Some(bits) => of_critical_warning(bits),
        None => HardwareView {
            predicts_failure: report["smart_status"]["passed"].as_bool().map(|has_passed| !has_passed),
            ..HardwareView::default()
        },
    };
    HardwareView {
        model: report["model_name"].as_str().or(report["scsi_model_name"].as_str()).and_then(name),
        serial: report["serial_number"].as_str().and_then(name),
        wear_percent: nvme["percentage_used"].as_u64().or(ata(ATA_ENDURANCE_USED)).or(scsi_wear),
        temperature_celsius: report["temperature"]["current"].as_i64(),
        media_errors: nvme["media_errors"].as_u64().or(ata(ATA_UNCORRECTABLE_ERRORS)).or(scsi_errors),
        lifetime_written_bytes: nvme_written().or_else(ata_written).or_else(scsi_written),
        ..verdict
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_protocol_yields_wear_errors_and_written_bytes() {
        let page =
            |number, offset, value| json!({"number": number, "table": [{"offset": offset, "value": value}]});
        let reports = [
            json!({"nvme_smart_health_information_log":
                {"critical_warning": 16, "percentage_used": 7, "media_errors": 3, "data_units_written": 1_000_000}}),
            json!({"smart_status": {"passed": false}, "logical_block_size": 512,
                "ata_device_statistics": {"pages": [page(1, 24, 1_000_000_000), page(4, 8, 3), page(7, 8, 7)]}}),
            json!({"smart_status": {"passed": false}, "scsi_percentage_used_endurance_indicator": 7,
                "scsi_error_counter_log": {"read": {"total_uncorrected_errors": 1},
                    "write": {"total_uncorrected_errors": 2, "gigabytes_processed": "512.000"}}}),
        ];
        for report in reports {
            let view = of_report(&report);
            let figures = [view.wear_percent, view.media_errors, view.lifetime_written_bytes];
            assert_eq!(figures, [7, 3, 512_000_000_000].map(Some), "{report}");
            assert_eq!(view.predicts_failure, Some(true), "{report}");
        }
    }

    #[test]
    fn a_report_of_the_wrong_shape_leaves_everything_unknown() {
        let overflow = json!({"nvme_smart_health_information_log": {"data_units_written": u64::MAX}});
        for report in
            [json!([]), json!({"ata_device_statistics": {"pages": [1]}, "model_name": "\n\""}), overflow]
        {
            assert_eq!(of_report(&report), HardwareView::default(), "{report}");
        }
    }

    #[test]
    fn only_a_physical_disk_that_rotates_is_a_hard_disk() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        let write = |path: &str, text: &str| {
            fs::create_dir_all(at(path).parent().unwrap()).unwrap();
            fs::write(at(path), format!("{text}\n")).unwrap();
        };
        for (disk, rotational, vendor, model) in [
            ("sda", "1", "ATA     ", "ST16000NM001G"),
            ("sdb", "0", "ATA     ", "MZ7LH960"),
            ("sdc", "1", "QEMU    ", "QEMU HARDDISK"),
            ("sdd", "1", "VMware  ", "Virtual disk"),
            ("vda", "1", "0x1af4", ""),
            ("nvme0n1", "0", "", "Fast 3000"),
        ] {
            write(&format!("{disk}/queue/rotational"), rotational);
            write(&format!("{disk}/device/vendor"), vendor);
            write(&format!("{disk}/device/model"), model);
        }
        write("sda/sda1/partition", "1");
        for (upper, lower) in [("dm-0", "nvme0n1"), ("md0", "nvme0n1"), ("md0", "sda/sda1"), ("loop", "loop")]
        {
            fs::create_dir_all(at(upper).join("slaves")).unwrap();
            std::os::unix::fs::symlink(at(lower), at(upper).join("slaves").join(lower.replace('/', "-")))
                .unwrap();
        }
        let disks = ["sda", "sda/sda1", "md0", "sdb", "sdc", "sdd", "vda", "loop", "nvme0n1", "dm-0"];
        let classes = disks.map(|disk| class_of(&at(disk), LAYERS_MAX).to_string());
        assert_eq!(classes, ["hdd", "hdd", "hdd", "ssd", "ssd", "ssd", "ssd", "ssd", "nvme", "nvme"]);
        assert_eq!(detect_class(&at("sda/device/model")), DeviceClass::SSD, "a file");
        assert_eq!(detect_class(Path::new("pci:0000:3b:00.0")), DeviceClass::NVME);
    }

    #[test]
    fn a_mapped_partition_has_the_figures_of_its_present_disk() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        for (path, text) in [
            ("nvme0n1/diskseq", "9\n"),
            ("nvme0n1/device/model", "Fast 3000  \n"),
            ("nvme0n1/device/serial", "S1\n"),
            ("nvme0n1/device/nvme0/hwmon2/temp1_input", "41850\n"),
            ("nvme0n1/nvme0n1p1/partition", "1\n"),
            ("9.json", r#"{"nvme_smart_health_information_log": {"percentage_used": 95}}"#),
        ] {
            fs::create_dir_all(at(path).parent().unwrap()).unwrap();
            fs::write(at(path), text).unwrap();
        }
        fs::create_dir_all(at("dm-0/slaves")).unwrap();
        std::os::unix::fs::symlink(at("nvme0n1/nvme0n1p1"), at("dm-0/slaves/nvme0n1p1")).unwrap();
        let read = || of_block_device(at("dm-0"), root.path());
        let from_sysfs = HardwareView {
            model: Some("Fast 3000".into()),
            serial: Some("S1".into()),
            temperature_celsius: Some(42),
            ..HardwareView::default()
        };
        assert_eq!(read(), HardwareView { wear_percent: Some(95), ..from_sysfs.clone() });

        fs::write(at("nvme0n1/diskseq"), "10\n").unwrap();
        assert_eq!(read(), from_sysfs, "the report is that of the previous disk");
        fs::rename(at("9.json"), at("10.json")).unwrap();
        fs::File::open(at("10.json")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(read(), from_sysfs, "the report is too old");
    }
}
