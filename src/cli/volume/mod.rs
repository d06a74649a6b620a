//! `ashlar volume`: virtual disks.

mod image;
pub(super) mod loss;

use std::path::{Path, PathBuf};

use ashlar_api::{
    Backing, CloneVolumeRequest, Compression, CreateVolumeRequest, OperationState, ReopenVolumeRequest,
    UpdateVolumeRequest, VolumeList, VolumeView,
};
use ashlar_config::Bytes;
use ashlar_state::round_up_to_block;
use clap::{ArgGroup, Args, Subcommand};

use super::error::{CliError, Exit};
use super::output::{fields, or_dash, space_rows, time_ago};
use super::qos::{self, QosArgs};
use super::selector::{Filter, check_match, format_labels, parse_label};
use super::{Global, device, group, output};

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Create a volume
    ///
    /// By default the volume is log-structured: it is stored on the node's devices and supports snapshots,
    /// clones and space reclamation. --image, --memory and --null select another backing store.
    #[command(override_usage = "ashlar volume create [OPTIONS] <NAME> <--size <SIZE>|--image <PATH>>")]
    Create(Create),
    /// Create a copy-on-write clone of a volume, as it is now or in a snapshot
    ///
    /// A clone in another group has that group's owner, snapshots and restores. The snapshot and its volume can be
    /// deleted while clones exist; the blocks that these share stay.
    Clone(CloneArgs),
    /// Make a clone independent of its origin, by copying the shared blocks in the background
    Flatten {
        /// The volume
        volume: String,
        /// Wait until the blocks are copied
        #[arg(long)]
        watch: bool,
    },
    /// Create a volume from a raw, qcow2, VMDK or VHDX image on this machine
    ///
    /// Holes and zeros take no space. The volume gets its name only once it is complete. Formats other than raw
    /// need qemu-img.
    Import(image::Import),
    /// Copy a volume or a snapshot to a sparse raw, qcow2, VMDK or VHDX image on this machine
    ///
    /// A volume is read from a temporary snapshot, so hosts can keep using it. The file gets its name only once it
    /// is complete. Formats other than raw need qemu-img.
    Export(image::Export),
    /// Connect a volume to this Linux machine over all paths, and print its block device
    ///
    /// Needs root privileges. The volume's previous user is fenced off first. The volume is not formatted.
    Connect(super::attach::Connect),
    /// Remove a volume's block device from this machine, and release the volume for other hosts
    Disconnect(super::attach::Disconnect),
    /// List all volumes
    #[command(visible_alias = "ls")]
    List(Filter),
    /// Show one volume
    Show {
        /// The volume
        volume: String,
    },
    /// Resize a volume; attached hosts see the new size immediately
    Resize(Resize),
    /// Change a volume's QoS limits, which all hosts and both protocols share; effective immediately
    Set(Set),
    /// Rename a volume; attached hosts do not notice
    Rename {
        /// The volume
        volume: String,
        /// The new name
        to: String,
    },
    /// Bring a failed pass-through volume back online, accepting the loss of unflushed writes
    ///
    /// A hot-removed disk that lost no writes comes back online automatically when it returns.
    Reopen {
        /// The volume
        volume: String,
        /// Use this disk or file from now on, even if it is not the volume's original disk
        #[arg(long, value_name = "PATH")]
        image: Option<PathBuf>,
    },
    /// Delete a volume that is not attached to any target, also from the snapshots that contain it
    ///
    /// The last volume takes its group with it, including its schedules. Clones, and backups in repositories, stay.
    #[command(visible_alias = "rm")]
    Delete {
        /// The volume
        volume: String,
    },
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("backing").args(["image", "memory", "null"]).conflicts_with_all(LOG_OPTIONS)))]
pub(crate) struct Create {
    /// NAME or GROUP/NAME; without a group, the volume is put into a group of the same name
    name: String,
    /// Pass through an existing file or disk of the node at its full size: a path, or pci:ADDRESS for an NVMe
    /// controller that uses Ashlar's user-space driver (see `ashlar device bind`). /dev/ng0n1 selects
    /// io_uring passthrough for /dev/nvme0n1
    #[arg(long, value_name = "PATH")]
    image: Option<PathBuf>,
    /// Export the image byte for byte even if it looks like a qcow2, VMDK or similar file, or like a device
    /// of another Ashlar node
    #[arg(long, requires = "image")]
    force: bool,
    /// Store the data in the node's memory; it is lost when the node stops
    #[arg(long)]
    memory: bool,
    /// Store no data: writes are discarded and reads return zeros; for benchmarks
    #[arg(long)]
    null: bool,
    /// Size, such as 10GiB or 10G (binary units) or 1.5TB (decimal units); rounded up to a whole block
    #[arg(long, conflicts_with = "image", required_unless_present = "image", value_parser = Bytes::parse_option)]
    size: Option<Bytes>,
    /// Make the volume read-only for hosts
    #[arg(long)]
    read_only: bool,
    #[command(flatten)]
    settings: Settings,
}

/// The options that apply only to log-structured volumes.
const LOG_OPTIONS: [&str; 12] = [
    "thick",
    "compress",
    "replicas",
    "ec",
    "min_replicas",
    "failure_domain",
    "class",
    "node_selector",
    "lanes",
    "dedup",
    "encrypt",
    "prefer_node",
];

/// The options of a new volume that `create` and `import` share.
#[derive(Args, Debug)]
struct Settings {
    /// Put the volume into this group; equivalent to GROUP/NAME
    #[arg(long)]
    group: Option<String>,
    /// Reserve the full size on the devices at creation
    #[arg(long)]
    thick: bool,
    /// Compress writes to the volume's group: zstd compresses better than lz4, but uses more CPU for writes
    /// and reads. By default the existing group's setting, otherwise none
    #[arg(long, value_name = "ALGORITHM", value_parser = group::compression_parser())]
    compress: Option<Compression>,
    /// Number of replicas of the volume's group, each in a different failure domain. By default that of the
    /// existing group; otherwise one per storage node, up to 3
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=4))]
    replicas: Option<u8>,
    /// Erasure-code the volume's group with K data and M parity shards, such as 4+2, each in a different failure
    /// domain. It survives M failures
    #[arg(long, value_name = "K+M", conflicts_with_all = ["replicas", "thick"])]
    ec: Option<String>,
    /// Writes wait while fewer replicas than this accept them. By default that of the existing group; otherwise
    /// 2 for replicas on different nodes, else 1. A group with 2 replicas then uses 1 if no node can be a spare
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=4))]
    min_replicas: Option<u8>,
    /// The unit of failure that no two replicas have in common: device, node, or a node label such as rack. By
    /// default that of the existing group; otherwise node if several nodes have devices, else device
    #[arg(long, value_name = "DOMAIN")]
    failure_domain: Option<String>,
    /// Store the volume's group on devices of this class: nvme, ssd, hdd, flash (nvme and ssd), any, or a name that devices
    /// were given. By default that of the existing group; otherwise flash, or hdd if too few nodes have flash
    #[arg(long)]
    class: Option<String>,
    /// Store the volume's group only on nodes whose labels match, such as zone=a,tier!=edge
    #[arg(long, value_name = "SELECTOR")]
    node_selector: Option<String>,
    /// Stripe the volume's group over this many reactors, for volumes that need more than one CPU core; by
    /// default that of the existing group, otherwise 1 per 256 GiB. Fixed by the group's first volume
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=16))]
    lanes: Option<u8>,
    /// Store blocks only once among all groups of this dedup domain, which is created with its first group; by
    /// default the domain of the existing group, otherwise none
    #[arg(long, value_name = "DOMAIN")]
    dedup: Option<String>,
    /// Encrypt the volume's group at rest; needs a master key. Fixed by the group's first volume
    #[arg(long)]
    encrypt: bool,
    /// Label the volume's group (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// The node that serves the volume at first; by default the owner of its group. A new group goes to the
    /// node that --api names, or to another one if that node lacks the storage role or enough devices
    #[arg(long)]
    node: Option<String>,
    /// Like --node for a new group, but another node is chosen if this one is unknown, down, full or draining
    #[arg(long, value_name = "NODE", conflicts_with = "node")]
    prefer_node: Option<String>,
    /// Logical block size in bytes: 512 or 4096; by default 512, or that of a pass-through disk
    #[arg(long, value_name = "BYTES", value_parser = parse_block_size)]
    block_size: Option<u32>,
    #[command(flatten)]
    limits: QosArgs,
}

#[derive(Args, Debug)]
pub(crate) struct CloneArgs {
    /// The source: a volume, GROUP@SNAPSHOT/VOLUME, or GROUP@SNAPSHOT if the snapshot has only one volume
    from: String,
    /// The new volume: GROUP/NAME with any new or existing group, or NAME in a group of its own
    name: String,
    /// Refuse writes from hosts
    #[arg(long)]
    read_only: bool,
    /// Number of replicas of a new group; by default one per storage node, up to 3
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=4))]
    replicas: Option<u8>,
    /// The node that serves a new group at first
    #[arg(long)]
    node: Option<String>,
    /// Like --node for a new group, but another node is chosen if this one is unknown, down, full or draining
    #[arg(long, value_name = "NODE", conflicts_with = "node")]
    prefer_node: Option<String>,
    /// Erasure-code a new group with K data and M parity shards, such as 4+2
    #[arg(long, value_name = "K+M", conflicts_with = "replicas")]
    ec: Option<String>,
    /// Failure domain of a new group: device, node, or a node label such as rack
    #[arg(long, value_name = "DOMAIN")]
    failure_domain: Option<String>,
    /// Device class of a new group, such as nvme, flash or hdd; the class of the source is not inherited
    #[arg(long)]
    class: Option<String>,
    /// Store a new group only on nodes whose labels match, such as zone=a
    #[arg(long, value_name = "SELECTOR")]
    node_selector: Option<String>,
    /// Compression of a new group; by default that of the source
    #[arg(long, value_name = "ALGORITHM", value_parser = group::compression_parser())]
    compress: Option<Compression>,
    /// Dedup domain of a new group; by default none
    #[arg(long, value_name = "DOMAIN")]
    dedup: Option<String>,
    /// Label the clone's group (repeatable); the labels of the source are not inherited
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Fail unless the source is encrypted; a clone always inherits the encryption of its source
    #[arg(long)]
    encrypt: bool,
}

#[derive(Args, Debug)]
#[command(group(qos::arg_group()))]
pub(crate) struct Set {
    /// The volume
    volume: String,
    #[command(flatten)]
    limits: QosArgs,
}

#[derive(Args, Debug)]
pub(crate) struct Resize {
    /// The volume
    volume: String,
    /// New size, such as 10GiB or 1.5TB; rounded up to a whole block
    #[arg(long, value_parser = Bytes::parse_option)]
    size: Bytes,
    /// Allow shrinking; data beyond the new end is lost
    #[arg(long)]
    shrink: bool,
}

fn parse_block_size(text: &str) -> Result<u32, String> {
    match text.parse::<Bytes>().map(Bytes::get) {
        Ok(512) => Ok(512),
        Ok(4096) => Ok(4096),
        _ => Err("the block size must be 512 or 4096 bytes".to_owned()),
    }
}

pub(crate) fn run(command: VolumeCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        VolumeCommand::Create(create) => {
            let volume = client.create_volume(&create.request()?)?;
            output::show(global.output, &volume, |volume| format!("created {}", describe_new(volume)))
        }
        VolumeCommand::Clone(arguments) => {
            let from = arguments.from.clone();
            let clone = client.create_clone(&arguments.request())?;
            if !clone.findings.is_empty() {
                output::print_stderr(&output::findings(&clone.findings));
            }
            output::show(global.output, &clone, |clone| format!("cloned {from} to {}", describe_new(clone)))
        }
        VolumeCommand::Flatten { volume, watch } => flatten(&volume, watch, global),
        VolumeCommand::Import(import) => import.run(global),
        VolumeCommand::Export(export) => export.run(global),
        VolumeCommand::Connect(connect) => connect.run(global),
        VolumeCommand::Disconnect(disconnect) => disconnect.run(global),
        VolumeCommand::List(Filter { selector }) => {
            let list = client.select_volumes(selector.as_ref())?;
            check_match(selector.as_ref(), list.volumes.len())?;
            output::show(global.output, &list, list_table)
        }
        VolumeCommand::Show { volume } => output::show(global.output, &client.volume(&volume)?, show_table),
        VolumeCommand::Resize(resize) => resize.run(global),
        VolumeCommand::Set(set) => {
            let request = UpdateVolumeRequest { limits: Some(set.limits.change()), ..Default::default() };
            let volume = client.update_volume(&set.volume, &request)?;
            output::show(global.output, &volume, |volume| {
                format!("limits of {}: {}", volume.name, qos::summary(&volume.limits))
            })
        }
        VolumeCommand::Rename { volume, to } => {
            let request = UpdateVolumeRequest { name: Some(to), ..UpdateVolumeRequest::default() };
            let renamed = client.update_volume(&volume, &request)?;
            output::show(global.output, &renamed, |renamed| format!("renamed {volume} to {}", renamed.name))
        }
        VolumeCommand::Reopen { volume, image } => reopen(&volume, image.as_deref(), global),
        VolumeCommand::Delete { volume } => delete(&volume, global),
    }
}

impl Create {
    fn request(self) -> Result<CreateVolumeRequest, CliError> {
        let request = self.settings.request(self.name, self.size)?;
        let backing = match &self.image {
            Some(path) => Backing::Image { path: absolute_path(path, "image")? },
            None if self.memory => Backing::Memory,
            None if self.null => Backing::Null,
            None => request.backing,
        };
        Ok(CreateVolumeRequest { backing, read_only: self.read_only, force: self.force, ..request })
    }
}

impl Settings {
    /// Returns the request for a writable log-structured volume.
    fn request(self, name: String, size: Option<Bytes>) -> Result<CreateVolumeRequest, CliError> {
        let name = match self.group {
            Some(group) if name.contains('/') => {
                let summary = format!("the name {name} includes a group, so --group {group} cannot be used");
                return Err(CliError::new(Exit::Usage, summary, "omit one of them"));
            }
            Some(group) => format!("{group}/{}", name),
            None => name,
        };
        Ok(CreateVolumeRequest {
            name,
            backing: Backing::Log { thick: self.thick },
            size_bytes: size.map(Bytes::get),
            block_size_bytes: self.block_size,
            read_only: false,
            compression: self.compress,
            replicas: self.replicas,
            erasure_code: self.ec,
            min_replicas: self.min_replicas,
            failure_domain: self.failure_domain,
            class: self.class,
            node_selector: self.node_selector,
            lanes: self.lanes,
            dedup: self.dedup,
            encrypt: self.encrypt,
            labels: self.label.into_iter().collect(),
            limits: self.limits.limits(),
            force: false,
            node: self.node,
            preferred_node: self.prefer_node,
        })
    }
}

impl CloneArgs {
    fn request(self) -> CloneVolumeRequest {
        CloneVolumeRequest {
            from: self.from,
            read_only: self.read_only,
            name: self.name,
            replicas: self.replicas,
            node: self.node,
            preferred_node: self.prefer_node,
            erasure_code: self.ec,
            failure_domain: self.failure_domain,
            class: self.class,
            node_selector: self.node_selector,
            dedup: self.dedup,
            encrypt: self.encrypt,
            labels: self.label.into_iter().collect(),
            compression: self.compress,
        }
    }
}

/// Makes `path` absolute, because the node has another working directory. Symbolic links are not resolved,
/// because their targets may change (`/dev/disk/by-id`).
pub(crate) fn absolute_path(path: &Path, kind: &str) -> Result<String, CliError> {
    let invalid = |why: &dyn std::fmt::Display| {
        CliError::new(Exit::Usage, format_args!("cannot use the {kind} {}: {why}", path.display()), "")
    };
    if let Some(pci) = path.to_str().filter(|text| text.starts_with(ashlar_runtime::PCI_PREFIX)) {
        let parsed: Result<ashlar_runtime::PciPath, _> = pci.parse();
        return parsed.map(|pci| pci.to_string()).map_err(|error| invalid(&error));
    }
    let absolute = std::path::absolute(path).map_err(|error| invalid(&error))?;
    absolute.into_os_string().into_string().map_err(|_| invalid(&"its path is not UTF-8"))
}

impl Resize {
    fn run(self, global: &Global) -> Result<(), CliError> {
        let client = global.client();
        let before = client.volume(&self.volume)?;
        let old = Bytes::new(before.size_bytes);
        let new = Bytes::new(round_up_to_block(self.size.get(), Some(before.block_size_bytes)));
        if self.shrink && new < old {
            let action = format!(
                "Volume {} will shrink from {old} to {new}; data beyond the new end will be lost.",
                self.volume
            );
            output::confirm(global.yes, &action)?;
        }
        let request = UpdateVolumeRequest {
            size_bytes: Some(self.size.get()),
            allow_shrink: self.shrink,
            ..UpdateVolumeRequest::default()
        };
        let volume = client.update_volume(&self.volume, &request)?;
        output::show(global.output, &volume, |volume| {
            let old = old.rounded();
            let new = Bytes::new(volume.size_bytes).rounded();
            format!("resized {} from {old} to {new}{}", volume.name, rounding_note(volume))
        })
    }
}

fn reopen(name: &str, image: Option<&Path>, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let image = image.map(|path| absolute_path(path, "image")).transpose()?;
    if let Some(path) = &image {
        output::confirm(
            global.yes,
            &format!("Hosts of volume {name} will read and overwrite {path} from now on."),
        )?;
    } else if let Some(fault) = client.volume(name)?.fault {
        output::confirm(
            global.yes,
            &format!(
                "Volume {name} will be brought back online with its current contents. Its fault: {fault}."
            ),
        )?;
    }
    let volume = client.reopen_volume(name, &ReopenVolumeRequest { image })?;
    output::show(global.output, &volume, |volume| format!("reopened {}", describe(volume)))
}

fn flatten(name: &str, watch: bool, global: &Global) -> Result<(), CliError> {
    let independent = format!("{name} is independent");
    let Some(started) = global.client().flatten_volume(name)? else {
        return output::show(global.output, &serde_json::Value::Null, |_| independent.clone());
    };
    if !watch {
        return super::operation::wait_or_show(started, false, global);
    }
    // The deletion of earlier snapshots may be days away.
    let view = super::operation::follow(started, |state| state != OperationState::Running, global)?;
    super::operation::ensure_succeeded(&view)?;
    output::show(global.output, &view, |view| match &view.remark {
        Some(remark) => format!("flattening {name}: {remark}"),
        None => independent.clone(),
    })
}

fn delete(name: &str, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let volume = client.volume(name)?;
    let mut snapshots =
        if volume.snapshots > 0 { client.snapshots(Some(&volume.group))?.snapshots } else { Vec::new() };
    snapshots.retain(|it| it.volumes.iter().any(|member| member.volume_id == volume.id));
    if volume.protected {
        loss::check_group(&client.group(&volume.group)?)?;
        snapshots.iter().try_for_each(loss::check_snapshot)?;
    }
    let effect = loss::of_volume(&volume, &snapshots);
    let mut action = format!("Volume {name} will be deleted; {effect}.");
    if !global.yes && volume.backing.is_log() && client.group(&volume.group)?.volumes.len() == 1 {
        action.push_str(" Its group goes too, with any snapshot and backup schedules.");
    }
    if !global.yes
        && let Ok(mirror) = client.mirror(&volume.group)
        && mirror.role == ashlar_state::MirrorRole::Primary
    {
        action.push_str(&format!(" The mirror deletes the copy in cluster {} too.", mirror.remote));
    }
    output::confirm(global.yes, &action)?;
    client.delete_volume(name)?;
    output::show(global.output, &volume, |_| format!("deleted {name}; {effect}"))
}

/// Formats a one-line summary of a volume.
fn describe(volume: &VolumeView) -> String {
    let access = if volume.read_only { ", read-only" } else { "" };
    format!(
        "{}: {}, block size {}, {}{access}",
        volume.name,
        Bytes::new(volume.size_bytes).rounded(),
        Bytes::new(volume.block_size_bytes.into()),
        backing(volume)
    )
}

/// Formats the summary of a new volume, followed by its redundancy.
fn describe_new(volume: &VolumeView) -> String {
    let mut lines = vec![describe(volume) + &rounding_note(volume)];
    if let Some(redundancy) = &volume.redundancy {
        lines.push(format!("redundancy: {redundancy}"));
        lines.extend(redundancy.notes.iter().map(|note| format!("warning: {note}")));
    }
    lines.join("\n")
}

/// Returns a clause that says the requested size was rounded up, or nothing.
fn rounding_note(volume: &VolumeView) -> String {
    let size_bytes = volume.size_bytes;
    volume.rounded_up_from_bytes.map_or_else(String::new, |requested| {
        format!(" (rounded up from {requested} to {size_bytes} bytes, a multiple of the block size)")
    })
}

fn backing(volume: &VolumeView) -> String {
    let kind = match &volume.backing {
        Backing::Image { path } => format!("image {path}"),
        Backing::Log { thick: false } => "log".to_owned(),
        Backing::Log { thick: true } => "log, thick".to_owned(),
        Backing::Memory => "memory".to_owned(),
        Backing::Null => "null".to_owned(),
    };
    if volume.encrypted { format!("{kind}, encrypted") } else { kind }
}

/// Returns the volume's attachments as `target:nsid`.
fn attached(volume: &VolumeView) -> Vec<String> {
    volume.attached.iter().map(|attachment| format!("{}:{}", attachment.target, attachment.nsid)).collect()
}

fn state(volume: &VolumeView) -> &str {
    match &volume.fault {
        Some(_) => "faulty",
        None if volume.read_only => "read-only",
        None => "ok",
    }
}

fn list_table(list: &VolumeList) -> String {
    let rows = list.volumes.iter().map(|volume| {
        [
            volume.name.clone(),
            Bytes::new(volume.size_bytes).rounded(),
            volume.block_size_bytes.to_string(),
            backing(volume),
            output::space_cell(&volume.space, volume.last_known, |it| it.logical_bytes),
            output::space_cell(&volume.space, volume.last_known, |it| it.stored_bytes),
            output::space_cell(&volume.space, volume.last_known, |it| it.shared_bytes),
            output::space_cell(&volume.space, volume.last_known, |it| it.compression_saved_bytes),
            output::space_cell(&volume.space, volume.last_known, |it| it.physical_bytes),
            output::space_cell(&volume.space, volume.last_known, |it| it.reserved_bytes),
            state(volume).to_owned(),
            or_dash(attached(volume).join(", ")),
        ]
    });
    let header = [
        "NAME", "SIZE", "BLOCK", "BACKING", "LOGICAL", "STORED", "SHARED", "SAVED", "PHYSICAL", "RESERVED",
        "STATE", "ATTACHED",
    ];
    output::table(header, &[1, 2, 4, 5, 6, 7, 8, 9], rows.collect())
        + &output::last_known_note(list.volumes.iter().filter_map(|it| Some(it.last_known?.age_ms)))
}

fn node(volume: &VolumeView) -> String {
    match volume.backing.is_log() {
        true => volume.node.clone(),
        false => format!("{} (the only node through which hosts reach it)", volume.node),
    }
}

fn show_table(volume: &VolumeView) -> String {
    let mut rows = vec![
        ("Name", volume.name.clone()),
        ("Group", volume.group.clone()),
        ("Node", node(volume)),
        ("Size", format!("{} ({} bytes)", Bytes::new(volume.size_bytes).rounded(), volume.size_bytes)),
        ("Block size", Bytes::new(volume.block_size_bytes.into()).to_string()),
        ("Backing", backing(volume)),
        ("State", state(volume).to_owned()),
        ("Attached", or_dash(attached(volume).join("\n"))),
        qos::row(&volume.limits),
        ("Snapshots", volume.snapshots.to_string()),
        ("Cloned from", or_dash(volume.origin.clone().unwrap_or_default())),
        ("Created", time_ago(volume.created_ms)),
        ("UUID", volume.id.to_string()),
    ];
    rows.extend((!volume.labels.is_empty()).then(|| ("Labels", format_labels(&volume.labels, "\n"))));
    rows.extend(volume.redundancy.as_ref().map(|redundancy| ("Redundancy", redundancy.to_string())));
    rows.extend(volume.protected.then(|| ("Protected", "yes".to_owned())));
    rows.extend(volume.operation.map(|id| ("Flatten", format!("operation {id}"))));
    if volume.backend.is_some() {
        rows.push(("Backend", device::backend_details(volume.backend, volume.fallback_reason.as_deref())));
    }
    rows.extend(space_rows(&volume.space, volume.last_known));
    if let Some(fault) = &volume.fault {
        rows.push(("Fault", fault.clone()));
    }
    rows.extend((!volume.findings.is_empty()).then(|| ("Findings", output::findings(&volume.findings))));
    if let Some(io) = &volume.io {
        let size = |bytes| Bytes::new(bytes).rounded();
        rows.push(("Reads", format!("{} ({})", io.reads, size(io.read_bytes))));
        rows.push(("Writes", format!("{} ({})", io.writes, size(io.written_bytes))));
        rows.push(("Flushes", io.flushes.to_string()));
        rows.push(("Deallocates", io.deallocates.to_string()));
        rows.push(("I/O errors", io.errors.to_string()));
    }
    fields(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_paths_become_absolute_without_resolving_links() {
        assert_eq!(absolute_path(Path::new("/dev/disk/by-id/x"), "image").unwrap(), "/dev/disk/by-id/x");
        let here = std::env::current_dir().unwrap();
        assert_eq!(
            absolute_path(Path::new("disk.raw"), "image").unwrap(),
            here.join("disk.raw").to_str().unwrap()
        );
        assert!(absolute_path(Path::new(""), "image").is_err());
    }

    #[test]
    fn block_size_is_512_or_4096() {
        assert_eq!(parse_block_size("512"), Ok(512));
        assert_eq!(parse_block_size("4KiB"), Ok(4096));
        assert!(parse_block_size("1024").is_err());
        assert!(parse_block_size("4KB").is_err());
    }
}
