//! The conditions under which a running node accepts or rejects log-structured volumes.

use std::fs;

use ashlar_api::ApiErrorKind;
use ashlar_state::Backing;

use crate::harness::node::{NodeDir, volume};

#[test]
fn volume_creation_without_a_device_fails_with_a_hint() {
    let dir = NodeDir::new();
    let mut node = dir.start();
    let (code, output) = node.cli(&["volume", "create", "db", "--size", "100GiB"]);
    assert_eq!(code, 4, "{output}");
    for part in ["no device for log-structured volumes", "nothing was changed", "ashlar device add"] {
        assert!(output.contains(part), "{part} in {output}");
    }
    let refused = node.client.create_volume(&volume("db", Backing::Log { thick: true }, Some(1 << 30)));
    assert_eq!(refused.unwrap_err().detail.kind, ApiErrorKind::Conflict);
    assert!(node.client.volumes().unwrap().volumes.is_empty());
    node.assert_running();
}

#[test]
fn snapshots_require_log_structured_volumes() {
    let dir = NodeDir::new();
    let node = dir.start();
    let image = dir.image("disk.raw", 1 << 20);
    node.image("disk", &image);
    let (code, output) = node.cli(&["snapshot", "create", "disk@a"]);
    assert!(code == 4 && output.contains("volume disk is not log-structured"), "{output}");
    let (code, output) = node.cli(&["volume", "clone", "disk@a", "disk/copy"]);
    assert!(code == 3 && output.contains("no snapshot disk@a"), "{output}");
    let (code, output) = node.cli(&["group", "set", "disk", "--compress", "lz4"]);
    assert!(code == 4 && output.contains("no log-structured volume"), "{output}");
    let (code, output) = node.cli(&["group", "show", "disk"]);
    assert!(code == 0 && output.contains("Volumes      disk\n"), "{output}");
    // A volume's image cannot be added as a device.
    let (code, output) = node.cli(&["device", "add", image.to_str().unwrap()]);
    assert!(code == 4 && output.contains("pass-through volume disk uses"), "{output}");
}

#[test]
fn unusable_configured_device_raises_a_warning() {
    let dir = NodeDir::new();
    let text = fs::read_to_string(dir.config()).unwrap();
    let gone = dir.path("none/disk");
    fs::write(dir.config(), format!("{text}[[device]]\npath = {gone:?}\n")).unwrap();
    let mut node = dir.start();
    let finding = node.await_finding(&ashlar_api::codes::devices::DEVICE_NOT_ADDED);
    assert!(finding.cause.contains("none/disk"), "{finding}");
    assert!(node.client.devices().unwrap().devices.is_empty());
    node.assert_running();
    node.stop();
}

/// Images are named like devices. Whether the controller exists is determined by opening it.
#[test]
fn image_path_may_be_an_nvme_controller_address() {
    let dir = NodeDir::new();
    let mut node = dir.start();
    let (code, output) = node.cli(&["volume", "create", "db", "--image", "pci:FF:1f.7"]);
    assert!(
        code != 0 && output.contains("pci:0000:ff:1f.7: ") && output.contains("ashlar device bind"),
        "{output}"
    );
    let wrong = volume("db", Backing::Image { path: "pci:ff".into() }, None);
    let error = node.client.create_volume(&wrong).unwrap_err().detail;
    assert_eq!(error.kind, ApiErrorKind::Invalid);
    assert!(error.cause.contains("not a PCI address"), "{error:?}");
    assert!(node.client.volumes().unwrap().volumes.is_empty());
    node.assert_running();
}
