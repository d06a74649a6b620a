//! `[[device]]`: the disks of a node, one table each.

use std::ops::Range;
use std::path::PathBuf;

use serde::Deserialize;
use toml::de::DeTable;

use crate::errors::Errors;
use crate::schema::{Backend, Device, value};
use crate::{Bytes, keys};

/// Maximum number of devices per node.
const DEVICES_MAX: usize = 256;

/// The valid values of one table.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Values {
    #[serde(deserialize_with = "value::disk")]
    path: Option<PathBuf>,
    #[serde(deserialize_with = "value::disk")]
    file: Option<PathBuf>,
    #[serde(deserialize_with = "value::device_size")]
    size: Option<Bytes>,
    #[serde(deserialize_with = "value::pci")]
    pci: Option<PathBuf>,
    backend: Backend,
    #[serde(deserialize_with = "value::device_class")]
    class: Option<String>,
}

/// Returns the devices of a file, and reports their errors. `deserialize` reads one table.
pub(crate) fn read_all<'a>(
    root: &DeTable<'a>,
    errors: &Errors<'_>,
    deserialize: impl Fn(DeTable<'a>) -> Values,
) -> Vec<Device> {
    let Some((key, value)) = root.get_key_value(keys::DEVICE) else { return Vec::new() };
    let form = || Some("write [[device]] on a line of its own for each disk, and its keys below".to_owned());
    let Some(array) = value.get_ref().as_array() else {
        let message = "`device` must be a list of tables, one for each disk";
        errors.add(key.span(), message.to_owned(), form());
        return Vec::new();
    };
    if array.len() > DEVICES_MAX {
        let message = format!("there are {} devices; the maximum is {DEVICES_MAX}", array.len());
        errors.add(key.span(), message, None);
        return Vec::new();
    }
    let mut devices: Vec<(Device, Range<usize>)> = Vec::new();
    for element in array.iter() {
        let Some(table) = element.get_ref().as_table() else {
            errors.add(element.span(), "a device must be a table, not a value".to_owned(), form());
            continue;
        };
        let mut checked = table.clone();
        keys::check(&mut checked, keys::DEVICE, errors);
        let Some((device, span)) = combine(deserialize(checked), table, element.span(), errors) else {
            continue;
        };
        if devices.iter().any(|(other, _)| other.path() == device.path()) {
            let message = format!("{} is listed twice", device.path().display());
            errors.add(span.clone(), message, Some("list each disk once".to_owned()));
        }
        devices.push((device, span));
    }
    devices.into_iter().map(|(device, _)| device).collect()
}

/// Combines the values of the table at `header`. Also returns the span of the device's path.
fn combine(
    Values { path, file, size, pci, backend, class }: Values,
    table: &DeTable<'_>,
    header: Range<usize>,
    errors: &Errors<'_>,
) -> Option<(Device, Range<usize>)> {
    let span_of = |key| keys::span(table, key);
    if let Some(span) = span_of("pci") {
        for other in ["path", "file", "size", "backend"] {
            if let Some(span) = span_of(other) {
                let message = format!("a device with a `pci` address cannot have `{other}`");
                errors.add(span, message, Some("remove one of them".to_owned()));
            }
        }
        return Some((Device::Path { path: pci?, backend: Backend::Auto, class }, span));
    }
    let is_known = |key: &str| keys::keys_of(keys::DEVICE).contains(&key);
    match (span_of("path"), span_of("file")) {
        (Some(_), Some(span)) => {
            let message =
                "a device has either a `path` (an existing disk) or a `file` (to be created), not both";
            let help = "remove one of them, or write another [[device]]";
            errors.add(span, message.to_owned(), Some(help.to_owned()));
            None
        }
        // The unknown key is probably a misspelling of the missing one.
        (None, None) if !table.keys().all(|key| is_known(key.get_ref())) => None,
        (None, None) => {
            let help = "add path = \"/dev/nvme1n1\", or file = \"/var/lib/ashlar/disk0\" with a size";
            errors.add(header, "this device has no `path`".to_owned(), Some(help.to_owned()));
            None
        }
        (Some(span), None) => {
            if let Some(span) = span_of("size") {
                let message = "`device.size` applies only to a `file`; a `path` is used in full";
                errors.add(span, message.to_owned(), Some("remove it".to_owned()));
            }
            Some((Device::Path { path: path?, backend, class }, span))
        }
        (None, Some(span)) => {
            if span_of("size").is_none() {
                let message = "`device.file` needs the `size` of the file to create";
                errors.add(span.clone(), message.to_owned(), Some("write size = \"100GiB\"".to_owned()));
            }
            if let Some(span) = span_of("backend") {
                let message = "`device.backend` applies only to the `path` of an NVMe disk";
                errors.add(span, message.to_owned(), Some("remove it".to_owned()));
            }
            Some((Device::File { path: file?, size: size?, class }, span))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    fn disk(backend: Backend) -> Device {
        Device::Path { path: "/dev/nvme1n1".into(), backend, class: None }
    }

    #[test]
    fn devices_are_read_in_their_order() {
        let text = "[[device]]\npath = \"/dev/nvme1n1\"\n[[device]]\nfile = \"disk0\"\nsize = \"2GiB\"\n";
        let config = Config::parse("f", text).unwrap();
        let file = Device::File { path: "disk0".into(), size: Bytes::from_mib(2048), class: None };
        assert_eq!(config.devices, [disk(Backend::Block), file]);
        let inline = "device = [{ path = \"/dev/nvme1n1\" }]";
        assert_eq!(Config::parse("f", inline).unwrap().devices, config.devices[..1]);
        let auto = "device = [{ path = \"/dev/nvme1n1\", backend = \"auto\" }]";
        assert_eq!(Config::parse("f", auto).unwrap().devices, [disk(Backend::Auto)]);
        assert_eq!(Config::parse("f", "device = []").unwrap().devices, []);
    }

    #[test]
    fn a_class_is_the_name_of_one_kind_of_device() {
        let parse = |class: &str| {
            Config::parse("f", &format!("[[device]]\npath = \"/dev/sdb\"\nclass = \"{class}\"\n"))
        };
        assert_eq!(parse("archive-2").unwrap().devices[0].class(), Some("archive-2"));
        for class in ["", "flash", "any", "HDD", "2tb", "a b", &"a".repeat(25)] {
            assert!(parse(class).is_err(), "{class:?}");
        }
    }

    #[test]
    fn too_many_devices_are_rejected() {
        let text = "[[device]]\npath = \"/dev/x\"\n".repeat(DEVICES_MAX + 1);
        let error = Config::parse("f", &text).unwrap_err().to_string();
        assert!(error.contains("the maximum is 256"), "{error}");
    }
}
