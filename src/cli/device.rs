//! `ashlar device`: disks of the nodes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use ashlar_api::{AddDeviceRequest, DeviceBackend, DeviceList, DeviceState, DeviceView};
use ashlar_client::Client;
use ashlar_config::Bytes;
use clap::{Args, Subcommand};
use uuid::Uuid;

use super::bind::Bind;
use super::error::{CliError, Exit};
use super::output::{bytes_or_dash, fields, or_dash, time_ago};
use super::{Global, operation, output, volume};

#[derive(Debug, Subcommand)]
pub(crate) enum DeviceCommand {
    /// Add a disk for log-structured volumes, or bring a missing or failed device back online
    Add(Add),
    /// List all devices
    #[command(visible_alias = "ls")]
    List,
    /// Show one device
    Show(Selector),
    /// Drain a device to the other devices and close it, or remove a closed device from the list
    #[command(visible_alias = "rm")]
    Remove(Remove),
    /// Bind an NVMe controller to vfio-pci, for Ashlar's user-space driver
    Bind(Bind),
    /// Return an NVMe controller to the kernel driver
    Unbind(Bind),
}

#[derive(Args, Debug)]
pub(crate) struct Add {
    /// A block device, a file, or a bound NVMe controller: pci:0000:3b:00.0
    path: PathBuf,
    /// Create a sparse file of this size, such as 100GiB, unless the file exists
    #[arg(long, value_parser = Bytes::parse_option)]
    size: Option<Bytes>,
    /// Erase a disk that contains data. A device of this node is never erased; it is brought back online
    #[arg(long)]
    force: bool,
    /// The node that has the disk; by default the node that --api names
    #[arg(long)]
    node: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Selector {
    /// The device: its path on the node, or its UUID
    device: String,
    /// The node that has the device; by default a path refers to the node that --api names
    #[arg(long)]
    node: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Remove {
    #[command(flatten)]
    device: Selector,
    /// Remove a failed or missing device, accepting the loss of data that has no other replica
    #[arg(long)]
    force: bool,
    /// Show progress until the operation ends
    #[arg(long)]
    watch: bool,
}

pub(crate) fn run(command: DeviceCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        DeviceCommand::Add(add) => add.run(global),
        DeviceCommand::List => output::show(global.output, &client.devices()?, list_table),
        DeviceCommand::Show(device) => output::show(global.output, &device.find(&client)?, show_table),
        DeviceCommand::Remove(remove) => remove.run(global),
        DeviceCommand::Bind(bind) => bind.bind(),
        DeviceCommand::Unbind(bind) => bind.unbind(),
    }
}

impl Selector {
    fn find(&self, client: &Client) -> Result<DeviceView, CliError> {
        let key = match self.device.parse::<Uuid>() {
            Ok(id) => id.to_string(),
            Err(_) => volume::absolute_path(Path::new(&self.device), "device")?,
        };
        let Some(node) = &self.node else { return Ok(client.device(&key)?) };
        let matches = |device: &DeviceView| {
            device.node == *node && (device.path == key || device.id.to_string() == key)
        };
        // A drained device may still be listed under the path of its successor.
        let found = client.devices()?.devices.into_iter().filter(matches);
        found.min_by_key(|device| device.state == DeviceState::Removed).ok_or_else(|| {
            let help = "run `ashlar device list` to see the existing devices";
            CliError::new(Exit::NotFound, format_args!("node {node} has no device {key}"), help)
        })
    }
}

impl Add {
    fn run(self, global: &Global) -> Result<(), CliError> {
        let path = volume::absolute_path(&self.path, "device")?;
        if self.force {
            output::confirm(
                global.yes,
                &format!("All data on {path} will be erased, unless it is a device of this node."),
            )?;
        }
        let request = AddDeviceRequest {
            path,
            size_bytes: self.size.map(Bytes::get),
            force: self.force,
            node: self.node,
        };
        let device = global.client().add_device(&request)?;
        output::show(global.output, &device, |device| {
            format!("added {}: {}", device.path, Bytes::new(device.size_bytes).rounded())
        })
    }
}

/// Message for a device that is removed by force.
const FORCED_REMOVAL: &str = "will be removed; data that has no other replica will be lost";

impl Remove {
    fn run(self, global: &Global) -> Result<(), CliError> {
        let client = global.client();
        let device = self.device.find(&client)?;
        let path = &device.path;
        let effect = match device.state {
            DeviceState::Active if self.force && device.fault.is_some() => FORCED_REMOVAL,
            DeviceState::Active | DeviceState::Draining => "will be drained and closed; volumes stay online",
            DeviceState::Failed if self.force => FORCED_REMOVAL,
            DeviceState::Failed => "will be drained of all readable data and closed; volumes stay online",
            DeviceState::Removed => "will be removed from the list; it holds no data",
        };
        output::confirm(global.yes, &format!("Device {path} {effect}."))?;
        let Some(started) = client.remove_device(&device.id.to_string(), self.force)? else {
            return output::show(global.output, &device, |device| format!("removed {}", device.path));
        };
        operation::wait_or_show(started, self.watch, global)
    }
}

fn state(device: &DeviceView) -> String {
    match (&device.fault, device.operation) {
        (_, Some(operation)) => format!("{} (operation {operation})", device.state.as_str()),
        (Some(_), None) if device.state == DeviceState::Active => "faulty".to_owned(),
        _ => device.state.as_str().to_owned(),
    }
}

/// Returns the display name of an I/O backend.
fn backend(backend: Option<DeviceBackend>) -> String {
    let backend = backend.map(|backend| match backend {
        DeviceBackend::File => "io_uring on a file",
        DeviceBackend::Block => "io_uring on the block device",
        DeviceBackend::Passthrough => "io_uring passthrough",
        DeviceBackend::Vfio => "VFIO",
    });
    or_dash(backend.unwrap_or_default().to_owned())
}

/// Formats an I/O backend with its fallback reason.
pub(super) fn backend_details(selected: Option<DeviceBackend>, fallback_reason: Option<&str>) -> String {
    fallback_reason
        .iter()
        .fold(backend(selected), |backend, reason| format!("{backend}\nfallback reason: {reason}"))
}

fn list_table(list: &DeviceList) -> String {
    let rows = list.devices.iter().map(|device| {
        [
            device.path.clone(),
            Bytes::new(device.size_bytes).rounded(),
            output::bytes_or_last(
                device.space.used_bytes,
                device.last_known.and_then(|it| it.space.used_bytes),
            ),
            output::bytes_or_last(
                device.space.reserved_bytes,
                device.last_known.and_then(|it| it.space.reserved_bytes),
            ),
            output::bytes_or_last(
                device.space.free_bytes,
                device.last_known.and_then(|it| it.space.free_bytes),
            ),
            backend(device.backend),
            state(device),
            device.node.clone(),
        ]
    });
    let header = ["PATH", "SIZE", "USED", "RESERVED", "FREE", "BACKEND", "STATE", "NODE"];
    output::table(header, &[1, 2, 3, 4], rows.collect())
        + &output::last_known_note(list.devices.iter().filter_map(|it| Some(Some(it.last_known?.age_ms))))
        + &fallback_reasons(&list.devices)
}

/// Formats the backend fallback reasons, one line each, for display below the device table.
fn fallback_reasons(devices: &[DeviceView]) -> String {
    let mut reasons: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for device in devices {
        if let Some(reason) = &device.fallback_reason {
            reasons.entry(reason).or_default().push(&device.path);
        }
    }
    let line = |(reason, paths): (&str, Vec<&str>)| {
        format!("\n{}", output::printable(format!("fallback reason for {}: {reason}", paths.join(", "))))
    };
    reasons.into_iter().map(line).collect()
}

fn show_table(device: &DeviceView) -> String {
    let space = device.last_known.map_or(device.space, |last| last.space);
    let note = device.last_known.map(|last| format!(" ({})", output::last_known(Some(last.age_ms))));
    let size = |bytes| bytes_or_dash(bytes) + note.as_deref().unwrap_or_default();
    fields(vec![
        ("Path", device.path.clone()),
        ("Node", device.node.clone()),
        ("Size", format!("{} ({} bytes)", Bytes::new(device.size_bytes).rounded(), device.size_bytes)),
        ("Used", size(space.used_bytes)),
        ("Reserved", size(space.reserved_bytes)),
        ("Free", size(space.free_bytes)),
        ("Backend", backend_details(device.backend, device.fallback_reason.as_deref())),
        ("State", state(device)),
        ("Fault", or_dash(device.fault.clone().unwrap_or_default())),
        ("Added", time_ago(device.added_ms)),
        ("UUID", device.id.to_string()),
    ])
}
