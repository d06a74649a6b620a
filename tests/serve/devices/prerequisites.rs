//! The conditions under which a running node accepts or rejects log-structured volumes.

use std::fs;

use ashlar_cluster::api::ApiErrorKind;
use ashlar_cluster::state::Backing;

use crate::harness::node::{Place, volume};

#[test]
fn a_volume_without_a_device_is_refused_with_the_way_out() {
    let place = Place::new();
    let mut node = place.start();
    let (code, said) = node.cli(&["volume", "create", "db", "--size", "100GiB"]);
    assert_eq!(code, 4, "{said}");
    for part in ["no device for log-structured volumes", "nothing was changed", "ashlar device add"] {
        assert!(said.contains(part), "{part} in {said}");
    }
    let refused = node.client.create_volume(&volume("db", Backing::Log { thick: true }, Some(1 << 30)));
    assert_eq!(refused.unwrap_err().detail.kind, ApiErrorKind::Conflict);
    assert!(node.client.volumes().unwrap().volumes.is_empty());
    node.assert_well();
}

#[test]
fn snapshots_are_of_log_structured_volumes_only() {
    let place = Place::new();
    let node = place.start();
    let image = place.image("disk.raw", 1 << 20);
    node.image("disk", &image);
    let (code, said) = node.cli(&["snapshot", "create", "disk@a"]);
    assert!(code == 4 && said.contains("volume disk is served as it is"), "{said}");
    let (code, said) = node.cli(&["volume", "clone", "disk@a", "copy"]);
    assert!(code == 3 && said.contains("no snapshot disk@a"), "{said}");
    let (code, said) = node.cli(&["group", "set", "disk", "--compress", "lz4"]);
    assert!(code == 4 && said.contains("no log-structured volume"), "{said}");
    let (code, said) = node.cli(&["group", "show", "disk"]);
    assert!(code == 0 && said.contains("Volumes      disk\n"), "{said}");
    // A volume's image cannot be added as a device.
    let (code, said) = node.cli(&["device", "add", image.to_str().unwrap()]);
    assert!(code == 4 && said.contains("volume disk serves"), "{said}");
}

#[test]
fn a_device_of_the_configuration_that_cannot_be_added_needs_attention() {
    let place = Place::new();
    let text = fs::read_to_string(place.config()).unwrap();
    let gone = place.path("none/disk");
    fs::write(place.config(), format!("{text}[[device]]\npath = {gone:?}\n")).unwrap();
    let mut node = place.start();
    let deadline = std::time::Instant::now() + crate::harness::node::PATIENCE;
    let warnings = loop {
        let warnings = node.client.status().unwrap().warnings;
        if !warnings.is_empty() || std::time::Instant::now() > deadline {
            break warnings;
        }
        std::thread::sleep(std::time::Duration::from_millis(5));
    };
    assert!(warnings.len() == 1 && warnings[0].contains("none/disk was not added"), "{warnings:?}");
    assert!(node.client.devices().unwrap().devices.is_empty());
    node.assert_well();
    node.stop();
}

/// Images are named like devices. Whether the controller exists is determined by opening it.
#[test]
fn an_nvme_controller_is_an_image_by_its_address() {
    let place = Place::new();
    let mut node = place.start();
    let (code, said) = node.cli(&["volume", "create", "db", "--image", "pci:FF:1f.7"]);
    assert!(
        code != 0 && said.contains("pci:0000:ff:1f.7: ") && said.contains("ashlar device bind"),
        "{said}"
    );
    let wrong = volume("db", Backing::Image { path: "pci:ff".into() }, None);
    let refusal = node.client.create_volume(&wrong).unwrap_err().detail;
    assert_eq!(refusal.kind, ApiErrorKind::Invalid);
    assert!(refusal.cause.contains("not a PCI address"), "{refusal:?}");
    assert!(node.client.volumes().unwrap().volumes.is_empty());
    node.assert_well();
}
