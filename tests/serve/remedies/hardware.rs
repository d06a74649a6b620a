//! The figures and alarms of a disk, from `smartctl` to the command line, the metrics and the remedies.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use ashlar_api::codes;
use ashlar_nvmeof::wire::Status;
use serde_json::json;

use crate::devices::faults::LoopDevice;
use crate::harness::node::{Node, NodeDir, cli_ok};

const BLOCK: [u8; 4096] = [7; 4096];
/// Bits of NVMe's Critical Warning.
const TOO_HOT: u8 = 1 << 1;
const UNRELIABLE: u8 = 1 << 2;

fn new_disk(dir: &NodeDir, name: &str) -> Option<LoopDevice> {
    LoopDevice::over(dir, &dir.image(name, 2 << 30))
}

/// Runs the package's `read-smart` with a stand-in for `smartctl`, because a loop device has no SMART data.
fn report(dir: &NodeDir, disk: &LoopDevice, wear_percent: u8, critical_warning: u8) {
    let report = json!({
        "model_name": "Fast 3000", "serial_number": "S123", "temperature": {"current": 41},
        "smart_status": {"passed": critical_warning == 0},
        "nvme_smart_health_information_log": {
            "critical_warning": critical_warning, "percentage_used": wear_percent, "media_errors": 2, "data_units_written": 4
        },
    });
    fs::write(dir.path("smartctl"), format!("#!/bin/sh\necho '{report}'\nexit 8\n")).unwrap();
    fs::set_permissions(dir.path("smartctl"), fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/debian/read-smart"));
    command.arg(&disk.0).env("PATH", format!("{}:/usr/bin:/bin", dir.path("").display()));
    assert!(command.status().unwrap().success());
}

fn start_with_data(dir: &NodeDir, disk: &LoopDevice) -> Node {
    let node = dir.start();
    cli_ok(&node, &["device", "add", disk.0.to_str().unwrap()]);
    cli_ok(&node, &["volume", "create", "db", "--size", "16MiB", "--block-size", "4096"]);
    node.target("db", &["db"]);
    assert_eq!(node.connect("db").write(1, 0, &BLOCK), Status::SUCCESS);
    node
}

#[test]
fn worn_and_unreliable_disks_are_shown_and_replaced() {
    let dir = NodeDir::new();
    let [Some(worn), Some(unreliable), Some(good)] = ["1", "2", "3"].map(|name| new_disk(&dir, name)) else {
        return;
    };
    report(&dir, &worn, 93, 0);
    report(&dir, &unreliable, 0, UNRELIABLE);
    let node = start_with_data(&dir, &worn);
    let remedy = node.await_remedy(&codes::hardware::DISK_WEARING_OUT, 1);

    let shown = cli_ok(&node, &["device", "show", &remedy.finding.subject.name]);
    assert!(["Fast 3000", "S123", "93 %", "41 C"].iter().all(|it| shown.contains(it)), "{shown}");
    let metrics = node.metrics();
    let value = |name: &str| {
        let line = metrics.lines().find(|line| line.starts_with(&format!("ashlar_device_{name}{{")));
        line.expect(name).rsplit(' ').next().unwrap().parse::<f64>().unwrap()
    };
    assert!(metrics.contains(r#"model="Fast 3000",serial="S123"} 1"#), "{metrics}");
    let exact = [
        "wear_ratio",
        "temperature_celsius",
        "media_errors_total",
        "lifetime_written_bytes_total",
        "io_errors_total",
    ];
    assert_eq!(exact.map(|name| value(name).to_string()), ["0.93", "41", "2", "2048000", "0"]);
    for name in
        ["written_bytes_total", "writes_total", "write_seconds_total", "reads_total", "read_seconds_total"]
    {
        assert!(value(name) > 0.0, "{name}");
    }

    remedy.follow(&node, &[("NEW_DISK", unreliable.0.to_str().unwrap())]);
    let remedy = node.await_remedy(&codes::hardware::DISK_PREDICTS_FAILURE, 1);
    remedy.follow(&node, &[("NEW_DISK", good.0.to_str().unwrap())]);
    assert_eq!(node.connect("db").read(1, 0, 4096), BLOCK);
    node.stop();
}

#[test]
#[ignore = "slow: the full tier runs it"]
fn a_hot_disk_is_cooled_and_not_called_unreliable() {
    let dir = NodeDir::new();
    let Some(disk) = new_disk(&dir, "1") else { return };
    report(&dir, &disk, 89, TOO_HOT);
    let node = start_with_data(&dir, &disk);
    let remedy = node.await_remedy(&codes::hardware::DISK_TEMPERATURE_ALARM, 1);
    assert_eq!(node.findings().iter().filter(|it| it.subject == remedy.finding.subject).count(), 1);
    report(&dir, &disk, 89, 0);
    remedy.follow(&node, &[]);
    assert_eq!(node.connect("db").read(1, 0, 4096), BLOCK);
    node.stop();
}
