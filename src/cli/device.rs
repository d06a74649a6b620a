//! `ashlar device`: disks of the nodes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use ashlar_api::{
    AddDeviceRequest, DeviceBackend, DeviceList, DeviceState, DeviceView, LossVerdict, RemovalMethod,
    ReopenDeviceRequest, ReplaceDeviceRequest, ReplacementView,
};
use ashlar_client::Client;
use ashlar_config::Bytes;
use clap::{Args, Subcommand};
use uuid::Uuid;

use super::bind::Bind;
use super::error::CliError;
use super::output::{bytes_or_dash, fields, or_dash, time_ago};
use super::{Global, operation, output, volume};

#[derive(Debug, Subcommand)]
pub(crate) enum DeviceCommand {
    /// Add a disk for log-structured volumes
    Add(Add),
    /// List all devices
    #[command(visible_alias = "ls")]
    List,
    /// Show one device
    Show(Selector),
    /// Change the class of a device
    ///
    /// The groups whose class does not include the new one move their data off the device in the background.
    Set(Set),
    /// Replace a dead, failing or healthy disk, in the same bay or another
    ///
    /// Adds the new disk, and copies the data from the old one, or rebuilds it from other replicas. Loses no data
    /// without --accept-loss. If the command is interrupted, repeat it.
    Replace(Replace),
    /// Bring a missing or failed device back online with its data; never formats a disk
    Reopen(Reopen),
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
    /// Its class: nvme, ssd, hdd or a name of your own. By default the node detects it; a file or a virtual disk is ssd
    #[arg(long)]
    class: Option<String>,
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
    /// The node that has the device, if several nodes have a device at that path
    #[arg(long)]
    node: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Set {
    #[command(flatten)]
    device: Selector,
    /// Its class: nvme, ssd, hdd or a name of your own
    #[arg(long)]
    class: String,
}

#[derive(Args, Debug)]
pub(crate) struct Replace {
    /// The old device: its path on the node, or its UUID
    old: String,
    /// The new disk, on the same node; it may have the path of the old one
    new: PathBuf,
    /// The node that has the old device, if several nodes have a device at that path
    #[arg(long)]
    node: Option<String>,
    /// Create a sparse file of this size, such as 100GiB, unless the file exists
    #[arg(long, value_parser = Bytes::parse_option)]
    size: Option<Bytes>,
    /// The class of the new device; by default that of the old one
    #[arg(long)]
    class: Option<String>,
    /// Erase a new disk that contains data. An active device of the node is never erased; it is used as it is
    #[arg(long)]
    force: bool,
    /// Give up the data that only the missing or unreadable old disk has; the prompt names that data
    #[arg(long)]
    accept_loss: bool,
    /// Show what would happen and which data would be lost, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Show progress until the old disk can be unplugged
    #[arg(long)]
    watch: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Reopen {
    #[command(flatten)]
    device: Selector,
    /// Where the disk is now; by default the recorded path. A copy needs confirmation if writes may be lost
    #[arg(long)]
    path: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(crate) struct Remove {
    #[command(flatten)]
    device: Selector,
    /// Abandon a failed or missing device without a drain; the prompt says which data would be lost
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
        DeviceCommand::Set(Set { device, class }) => {
            let changed = client.set_device_class(&device.find(&client)?.id.to_string(), &class)?;
            output::show(global.output, &changed, |it| {
                format!("class of {} on node {}: {}", it.path, it.node, it.class)
            })
        }
        DeviceCommand::Replace(replace) => replace.run(global),
        DeviceCommand::Reopen(reopen) => reopen.run(global),
        DeviceCommand::Remove(remove) => remove.run(global),
        DeviceCommand::Bind(bind) => bind.bind(),
        DeviceCommand::Unbind(bind) => bind.unbind(),
    }
}

/// Returns the name of a device in the API: a UUID, or an absolute path.
fn api_name(device: &str) -> Result<String, CliError> {
    match device.parse::<Uuid>() {
        Ok(id) => Ok(id.to_string()),
        Err(_) => volume::absolute_path(Path::new(device), "device"),
    }
}

/// Prints the `warning` of a reply, unless the output is the reply itself.
fn warn(warning: Option<&str>, global: &Global) {
    if let Some(warning) = warning.filter(|_| global.output != output::Format::Json) {
        output::print_stderr(&output::printable(format!("warning: {warning}")));
    }
}

impl Selector {
    fn find(&self, client: &Client) -> Result<DeviceView, CliError> {
        Ok(client.device_on(&api_name(&self.device)?, self.node.as_deref())?)
    }
}

impl Add {
    fn run(self, global: &Global) -> Result<(), CliError> {
        let path = volume::absolute_path(&self.path, "device")?;
        let loss = self.force.then(|| global.client().disk_loss(&path, self.node.as_deref())).transpose()?;
        if let Some(loss) = &loss {
            output::confirm_loss(global.yes, "The disk will be added.", loss)?;
        }
        let request = AddDeviceRequest {
            path,
            size_bytes: self.size.map(Bytes::get),
            class: self.class,
            force: self.force,
            accept_loss: loss.map(|loss| loss.token),
            node: self.node,
        };
        let device = global.client().add_device(&request)?;
        warn(device.warning.as_deref(), global);
        output::show(global.output, &device, |device| {
            format!(
                "added {}: {}, class {}",
                device.path,
                Bytes::new(device.size_bytes).rounded(),
                device.class
            )
        })
    }
}

impl Replace {
    fn run(self, global: &Global) -> Result<(), CliError> {
        let client = global.client();
        let mut request = ReplaceDeviceRequest {
            path: volume::absolute_path(&self.new, "device")?,
            size_bytes: self.size.map(Bytes::get),
            class: self.class,
            force: self.force,
            node: self.node,
            accept_loss: None,
            accept_erasure: None,
            dry_run: true,
        };
        let plan = client.replace_device(&api_name(&self.old)?, &request)?;
        client.forget_changes();
        warn(plan.warning.as_deref(), global);
        if self.dry_run {
            return output::show(global.output, &plan, |plan| {
                output::printable(format!("{} {}", describe_replacement(plan), plan.loss.summary))
            });
        }
        // Otherwise the node refuses the request, and explains why.
        if self.accept_loss || plan.loss.verdict == LossVerdict::None {
            output::confirm_loss(global.yes, &describe_replacement(&plan), &plan.loss)?;
            request.accept_loss = Some(plan.loss.token);
            request.accept_erasure = plan.erasure.as_ref().map(|erasure| erasure.token);
        }
        request.dry_run = false;
        let replaced = client.replace_device(&plan.old_id.to_string(), &request)?;
        if let Some(drain) = replaced.operation.filter(|_| self.watch) {
            operation::wait_or_show(client.operation(drain)?, true, global)?;
            if global.output != output::Format::Json {
                output::print_stderr("the old disk can be unplugged");
            }
            return Ok(());
        }
        output::show(
            global.output,
            &replaced,
            |ReplacementView { node, old_path, new_path, operation, .. }| {
                let disks = format!("{old_path} of node {node} by {new_path}");
                output::printable(match operation {
                    Some(id) => format!(
                        "replacing {disks}; leave the old disk connected until this ends: ashlar operation wait {id}"
                    ),
                    None => format!("replaced {disks}; wait for full redundancy with: ashlar status --watch"),
                })
            },
        )
    }
}

fn describe_replacement(plan: &ReplacementView) -> String {
    let ReplacementView { node, old_path, new_path, .. } = plan;
    let erasure = plan.erasure.as_ref().map(|it| format!("{} ", it.summary)).unwrap_or_default();
    format!(
        "{erasure}{new_path} replaces device {old_path} of node {node}, which {}.",
        describe_removal(plan.method)
    )
}

fn describe_removal(method: RemovalMethod) -> &'static str {
    match method {
        RemovalMethod::None => "holds no data, and will no longer be listed",
        RemovalMethod::Drain => "will be drained and closed; volumes stay online",
        RemovalMethod::Abandon => "will be abandoned for good",
    }
}

impl Reopen {
    fn run(self, global: &Global) -> Result<(), CliError> {
        let client = global.client();
        let path = self.path.map(|path| volume::absolute_path(&path, "device")).transpose()?;
        let device = self.device.find(&client)?;
        let path = path.unwrap_or(device.path);
        let device = output::with_current_loss(global.yes, || {
            let loss = client.reopening_loss(&path, &device.node)?;
            if loss.verdict != LossVerdict::None {
                let action = format!("{path} will take the place of the device's original disk.");
                output::confirm_loss(global.yes, &action, &loss)?;
            }
            let request = ReopenDeviceRequest { path: Some(path.clone()), accept_loss: Some(loss.token) };
            Ok(client.reopen_device(&device.id.to_string(), &request))
        })?;
        output::show(global.output, &device, |device| {
            format!("{} of node {} is {}", device.path, device.node, state(device))
        })
    }
}

impl Remove {
    fn run(self, global: &Global) -> Result<(), CliError> {
        let client = global.client();
        let device = self.device.find(&client)?;
        let id = device.id.to_string();
        let action =
            |method| format!("Device {} of node {} {}.", device.path, device.node, describe_removal(method));
        let started = if self.force {
            output::with_current_loss(global.yes, || {
                let plan = client.device_loss(&id)?;
                output::confirm_loss(global.yes, &action(plan.method), &plan.loss)?;
                // A device that fails during the prompt is not abandoned, because the prompt has promised a drain.
                Ok(client.remove_device(&id, (plan.method == RemovalMethod::Abandon).then_some(&plan.loss)))
            })?
        } else {
            let is_drained = device.state == DeviceState::Removed;
            output::confirm(
                global.yes,
                &action(if is_drained { RemovalMethod::None } else { RemovalMethod::Drain }),
            )?;
            client.remove_device(&id, None)?
        };
        let Some(started) = started else {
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
            or_dash(device.class.clone()),
            or_dash(device.hardware.serial.clone().unwrap_or_default()),
            or_dash(wear(device).unwrap_or_default()),
        ]
    });
    let header =
        ["PATH", "SIZE", "USED", "RESERVED", "FREE", "BACKEND", "STATE", "NODE", "CLASS", "SERIAL", "WEAR"];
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
    let mut rows = vec![
        ("Path", device.path.clone()),
        ("Node", device.node.clone()),
        ("Class", or_dash(device.class.clone())),
        ("Size", format!("{} ({} bytes)", Bytes::new(device.size_bytes).rounded(), device.size_bytes)),
        ("Used", size(space.used_bytes)),
        ("Reserved", size(space.reserved_bytes)),
        ("Free", size(space.free_bytes)),
        ("Backend", backend_details(device.backend, device.fallback_reason.as_deref())),
        ("State", state(device)),
        ("Fault", or_dash(device.fault.clone().unwrap_or_default())),
        ("Added", time_ago(device.added_ms)),
        ("UUID", device.id.to_string()),
    ];
    rows.extend(hardware_rows(device));
    fields(rows)
}

fn wear(device: &DeviceView) -> Option<String> {
    device.hardware.wear_percent.map(|percent| format!("{percent} %"))
}

fn hardware_rows(device: &DeviceView) -> impl Iterator<Item = (&'static str, String)> {
    let hardware = &device.hardware;
    let size = |bytes| Bytes::new(bytes).rounded();
    let latency = |it: ashlar_api::DeviceLatencyView| {
        (it.operations > 0).then(|| format!("{} us", it.recent_ns / 1000))
    };
    let rows = [
        ("Model", hardware.model.clone()),
        ("Serial", hardware.serial.clone()),
        ("Wear", wear(device).map(|wear| format!("{wear} of the rated endurance"))),
        ("Temperature", hardware.temperature_celsius.map(|degrees| format!("{degrees} C"))),
        ("Media errors", hardware.media_errors.map(|errors| errors.to_string())),
        ("Lifetime writes", hardware.lifetime_written_bytes.map(size)),
        ("Written", device.io.map(|io| format!("{} since the device was opened", size(io.written_bytes)))),
        ("I/O errors", device.io.map(|io| format!("{} since the device was opened", io.errors))),
        ("Read latency", device.io.and_then(|io| latency(io.reads))),
        ("Write latency", device.io.and_then(|io| latency(io.writes))),
    ];
    rows.into_iter().map(|(name, value)| (name, value.unwrap_or_else(|| "unknown".into())))
}
