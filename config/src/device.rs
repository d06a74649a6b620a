//! `[[device]]`: the disks of a node, one table each.

use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::errors::Errors;
use crate::keys::{DEVICE_KEYS, list};
use crate::schema::{Backend, Device};
use crate::section::Section;
use crate::{Bytes, nearest, value};

/// Maximum number of devices per node.
const DEVICES_MAX: usize = 256;
/// Minimum and maximum size of a device file.
const SIZES: (Bytes, Bytes) = (Bytes::from_mib(1 << 10), Bytes::from_mib(1 << 40));

/// Parses all devices of a file, and reports the errors of each to `problems`.
pub(crate) fn read_all<'a>(root: &DeTable<'a>, errors: &Errors<'a>) -> Vec<Device> {
    let Some((key, value)) = root.get_key_value("device") else { return Vec::new() };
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
        let Some((device, span)) = read(table, element, errors) else { continue };
        if devices.iter().any(|(other, _)| other.path() == device.path()) {
            let message = format!("{} is listed twice", device.path().display());
            errors.add(span.clone(), message, Some("list each disk once".to_owned()));
        }
        devices.push((device, span));
    }
    devices.into_iter().map(|(device, _)| device).collect()
}

/// Parses one device. Also returns the span of its path in the file.
fn read<'a>(
    table: &DeTable<'a>,
    element: &Spanned<DeValue<'a>>,
    errors: &Errors<'a>,
) -> Option<(Device, Range<usize>)> {
    let unknown: Vec<_> =
        table.iter().filter(|(key, _)| !DEVICE_KEYS.contains(&key.get_ref().as_ref())).collect();
    for (key, _) in &unknown {
        let name = key.get_ref().as_ref();
        let help = nearest(name, DEVICE_KEYS).map_or_else(
            || format!("the keys of [[device]] are {}", list(&DEVICE_KEYS)),
            |near| format!("did you mean `{near}`?"),
        );
        let message = format!("unknown key `{}` in [[device]]", crate::keys::shown(name));
        errors.add(key.span(), message, Some(help));
    }
    let section = Section::from_table(table, "device", errors);
    if let Some(span) = section.span("pci") {
        let pci = section.read("pci", None, |value| value::pci(value).map(Some));
        for other in ["path", "file", "size", "backend"] {
            if let Some(span) = section.span(other) {
                let message = format!("a device with a `pci` address cannot have `{other}`");
                errors.add(span, message, Some("remove one of them".to_owned()));
            }
        }
        return Some((Device::Path { path: pci?, backend: Backend::Auto }, span));
    }
    let path = section.read("path", None, |value| value::file(value).map(Some));
    let file = section.read("file", None, |value| value::file(value).map(Some));
    let size = section.read("size", None, |value| value::size(SIZES.0..=SIZES.1)(value).map(Some));
    let backend = section.read("backend", Backend::Block, value::backend);
    let (has_path, has_file) = (section.span("path"), section.span("file"));
    match (has_path, has_file) {
        (Some(_), Some(span)) => {
            let message =
                "a device has either a `path` (an existing disk) or a `file` (to be created), not both";
            let help = "remove one of them, or write another [[device]]";
            errors.add(span, message.to_owned(), Some(help.to_owned()));
            None
        }
        // The unknown key is probably a misspelling of the missing one.
        (None, None) if !unknown.is_empty() => None,
        (None, None) => {
            let help = "add path = \"/dev/nvme1n1\", or file = \"/var/lib/ashlar/disk0\" with a size";
            errors.add(element.span(), "this device has no `path`".to_owned(), Some(help.to_owned()));
            None
        }
        (Some(span), None) => {
            if let Some(span) = section.span("size") {
                let message = "`device.size` applies only to a `file`; a `path` is used in full";
                errors.add(span, message.to_owned(), Some("remove it".to_owned()));
            }
            Some((Device::Path { path: path?, backend }, span))
        }
        (None, Some(span)) => {
            if section.span("size").is_none() {
                let message = "`device.file` needs the `size` of the file to create";
                errors.add(span.clone(), message.to_owned(), Some("write size = \"100GiB\"".to_owned()));
            }
            if let Some(span) = section.span("backend") {
                let message = "`device.backend` applies only to the `path` of an NVMe disk";
                errors.add(span, message.to_owned(), Some("remove it".to_owned()));
            }
            Some((Device::File { path: file?, size: size? }, span))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, DEFAULTS};

    fn disk(backend: Backend) -> Device {
        Device::Path { path: "/dev/nvme1n1".into(), backend }
    }

    #[test]
    fn devices_are_read_in_their_order() {
        let text = "[[device]]\npath = \"/dev/nvme1n1\"\n[[device]]\nfile = \"disk0\"\nsize = \"2GiB\"\n";
        let config = Config::parse("f", text).unwrap();
        let file = Device::File { path: "disk0".into(), size: Bytes::from_mib(2048) };
        assert_eq!(config.devices, [disk(Backend::Block), file]);
        let inline = "device = [{ path = \"/dev/nvme1n1\" }]";
        assert_eq!(Config::parse("f", inline).unwrap().devices, config.devices[..1]);
        let auto = "device = [{ path = \"/dev/nvme1n1\", backend = \"auto\" }]";
        assert_eq!(Config::parse("f", auto).unwrap().devices, [disk(Backend::Auto)]);
        assert_eq!(Config::parse("f", "device = []").unwrap().devices, []);
    }

    /// A date is invalid for every key, so a key that is never parsed shows up as a missing error.
    #[test]
    fn every_key_is_read_and_explained() {
        for key in DEVICE_KEYS {
            let text = format!("[[device]]\n{key} = 1979-05-27\n");
            let error = Config::parse("f", &text).expect_err(&text);
            assert!(error.to_string().contains(&format!("`device.{key}`")), "{error}");
            assert!(DEFAULTS.contains(&format!("\n# {key} = ")), "{key}");
        }
    }

    #[test]
    fn too_many_devices_are_rejected() {
        let text = "[[device]]\npath = \"/dev/x\"\n".repeat(DEVICES_MAX + 1);
        let error = Config::parse("f", &text).unwrap_err().to_string();
        assert!(error.contains("the maximum is 256"), "{error}");
    }
}
