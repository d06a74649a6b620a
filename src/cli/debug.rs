//! `ashlar debug`: verifies a store and dumps on-disk structures. A running node verifies its own store.
//! Without a node, both commands access the devices directly and read-only.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use ashlar_api::{CheckRequest, CheckView, CheckedGroupView, OperationState};
use ashlar_config::Bytes;
use ashlar_control::store::{FILE_NAME, read_state};
use ashlar_engine::debug::{ControlState, DumpError, DumpTarget, Finding, StoreCheck};
use ashlar_engine::encryption::XtsKey;
use ashlar_engine::ids::{LaneId, LaneKey, SegmentId, StoreSet};
use ashlar_node::engine_lane_record;
use ashlar_platform::offline;
use ashlar_runtime::{OpenDevice, OpenError, OpenOptions};
use ashlar_state::{KeyRing, State, parse_master_keys};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::error::{CliError, Exit};
use super::output::{self, count};
use super::{Global, operation, volume};

/// The most that is read from a file of master keys, in bytes.
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Subcommand)]
pub(crate) enum DebugCommand {
    /// Verify a store end to end and report corruption
    ///
    /// By default the running node reads every replica of every block of all volumes and snapshots. Host I/O
    /// continues and keeps most of the device and CPU time. The check continues if this command is
    /// interrupted; `ashlar operation cancel` stops it. Corrupt data is repaired if another replica is
    /// intact.
    ///
    /// With --data or --device, checks the store of a stopped node: reads the devices in full and verifies
    /// every checksum, recovers every group in memory, and reads every block. Nothing is written.
    ///
    /// Exits with 1 if there is corruption. A running node also scrubs its devices in the background
    /// (`[scrub]` in its configuration), and `ashlar status` reports the findings of both.
    Check(Check),
    /// Print the on-disk structures of a device
    Dump(Dump),
}

#[derive(Args, Debug)]
pub(crate) struct Check {
    /// A group of the running node; by default all groups
    #[arg(conflicts_with_all = ["device", "data"])]
    group: Option<String>,
    /// A block device or file of a stopped node; specify all of the node's devices
    #[arg(long, value_name = "PATH", num_args = 1..)]
    device: Vec<PathBuf>,
    /// The control state directory of a stopped node. It lists the devices and holds the metadata needed to
    /// recover replicated groups after a device was offline. It is not modified
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// The master keys of a stopped node. Without them, the check skips encrypted groups and exits with 1
    #[arg(long, value_name = "FILE", requires = "data")]
    master_key_file: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(crate) struct Dump {
    /// A block device or file
    #[arg(long, value_name = "PATH")]
    device: PathBuf,
    #[command(subcommand)]
    structure: Structure,
}

#[derive(Clone, Copy, Debug, Subcommand)]
enum Structure {
    /// Both superblocks
    Superblock,
    /// The fencing epoch of each lane; writers with lower epochs are rejected
    Fences,
    /// The contents of each slot
    Slots,
    /// Both headers of a slot
    Slot {
        /// The slot number
        slot: u32,
    },
    /// The contents of a segment
    Segment {
        /// The segment, as listed by `dump slots`
        #[arg(value_name = "KEY/INDEX/SEGMENT", value_parser = parse_segment)]
        segment: (LaneKey, u16, SegmentId),
    },
    /// The newest checkpoint of a lane, with all its parts
    Checkpoint {
        /// The lane: a segment name from `dump slots` without its last part
        #[arg(value_name = "KEY/INDEX", value_parser = parse_lane)]
        lane: (LaneKey, u16),
    },
    /// A page of a volume's map, with its entries
    Page {
        /// The segment that a root or an entry points to
        #[arg(value_name = "KEY/INDEX/SEGMENT", value_parser = parse_segment)]
        segment: (LaneKey, u16, SegmentId),
        /// The byte offset of the page in the segment
        byte: u32,
    },
    /// A record, batch or checkpoint with all its fields
    Record {
        /// The segment, as listed by `dump slots`
        #[arg(value_name = "KEY/INDEX/SEGMENT", value_parser = parse_segment)]
        segment: (LaneKey, u16, SegmentId),
        /// The byte offset in the segment, as shown by `dump segment`
        byte: u32,
    },
}

/// Parses `KEY/INDEX`, with the lane key in hexadecimal.
fn parse_lane(text: &str) -> Result<(LaneKey, u16), String> {
    let invalid = || format!("`{text}` is not KEY/INDEX, such as 00c0ffee00c0ffee/0");
    let (key, index) = text.split_once('/').ok_or_else(invalid)?;
    let key = u64::from_str_radix(key, 16).map_err(|_| invalid())?;
    Ok((LaneKey(key), index.parse().map_err(|_| invalid())?))
}

/// Parses `KEY/INDEX/SEGMENT`, with the lane key in hexadecimal.
fn parse_segment(text: &str) -> Result<(LaneKey, u16, SegmentId), String> {
    let invalid = || format!("`{text}` is not KEY/INDEX/SEGMENT, such as 00c0ffee00c0ffee/0/7");
    let (prefix, number) = text.rsplit_once('/').ok_or_else(invalid)?;
    let (key, index) = parse_lane(prefix).map_err(|_| invalid())?;
    Ok((key, index, SegmentId(number.parse().map_err(|_| invalid())?)))
}

impl From<Structure> for DumpTarget {
    fn from(structure: Structure) -> Self {
        match structure {
            Structure::Superblock => Self::Superblock,
            Structure::Fences => Self::Fences,
            Structure::Slots => Self::Slots,
            Structure::Slot { slot } => Self::Slot(slot),
            Structure::Segment { segment: (key, index, segment) } => Self::Segment(key, index, segment),
            Structure::Checkpoint { lane: (key, index) } => Self::Checkpoint(key, index),
            Structure::Page { segment: (key, index, segment), byte } => Self::Page(key, index, segment, byte),
            Structure::Record { segment: (key, index, segment), byte } => {
                Self::Record(key, index, segment, byte)
            }
        }
    }
}

pub(crate) fn run(command: DebugCommand, global: &Global) -> Result<ExitCode, CliError> {
    match command {
        DebugCommand::Check(check) => check.run(global),
        DebugCommand::Dump(dump) => dump.run().map(|()| ExitCode::SUCCESS),
    }
}

/// Opens a device read-only. No node can open it at the same time.
fn open(path: &Path) -> Result<OpenDevice, CliError> {
    let options = OpenOptions { read_only: true, ..OpenOptions::default() };
    OpenDevice::open(path, options).map_err(|error| {
        let exit = match &error {
            OpenError::NotFound { .. } => Exit::NotFound,
            OpenError::InUse { .. } => Exit::InUse,
            _ => Exit::Failed,
        };
        let help = match exit {
            Exit::InUse => "stop the node first; this command needs exclusive access to the device",
            _ => "",
        };
        CliError::new(exit, format!("cannot read {error}"), help)
    })
}

impl Check {
    fn run(mut self, global: &Global) -> Result<ExitCode, CliError> {
        if self.device.is_empty() && self.data.is_none() {
            return check_online(self.group, global);
        }
        let state = self.data.as_deref().map(load_state).transpose()?;
        if self.device.is_empty() {
            let devices = state.iter().flat_map(|state| state.local_devices());
            self.device =
                devices.filter(|device| device.is_open()).map(|device| (&device.path).into()).collect();
        }
        let mut devices = Vec::new();
        for path in &self.device {
            devices.push((volume::absolute_path(path, "device")?, open(path)?));
        }
        let keys = self.master_key_file.as_deref().map(load_master_keys).transpose()?.unwrap_or_default();
        let known = state.as_ref().map(|state| recovery_metadata(state, &keys)).unwrap_or_default();
        let report =
            offline::check(devices, known).map_err(|error| CliError::new(Exit::Failed, error, ""))?;
        output::show(global.output, &offline_report_json(&report), |_| offline_report_text(&report))?;
        Ok(if report.is_healthy() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Runs a check on the running node and prints the results.
fn check_online(group: Option<String>, global: &Global) -> Result<ExitCode, CliError> {
    let client = global.client();
    let operation = client.start_check(&CheckRequest { group })?;
    let ended = operation::follow(operation, OperationState::is_outcome, global)?;
    let view = client.check(ended.id)?;
    output::show(global.output, &view, online_report_text)?;
    operation::ensure_succeeded(&ended)?;
    Ok(if view.healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn online_report_text(view: &CheckView) -> String {
    let group = |group: &CheckedGroupView| {
        format!(
            "group {}: {}, {}, {} read; space accounting of {} verified",
            group.group,
            count(group.blocks, "block"),
            count(group.pages, "page"),
            Bytes::new(group.read_bytes).rounded(),
            count(group.verified_segments, "segment"),
        )
    };
    let mut lines: Vec<_> = view.groups.iter().map(group).collect();
    lines.extend(view.corruptions.iter().map(|corruption| {
        let label = if corruption.repaired { "repaired" } else { "corrupt" };
        format!("{label}: {}", corruption.description)
    }));
    let unrepaired = view.corruptions.iter().filter(|corruption| !corruption.repaired).count() as u64
        + view.unlisted_corruptions;
    lines.push(match unrepaired {
        0 if view.state != OperationState::Done => "the data that was checked is intact".to_owned(),
        0 => "no corruption found".to_owned(),
        number => format!("{} found", count(number, "corruption")),
    });
    lines.join("\n")
}

/// Loads the control state in `dir`. Works on a copy of the file, because reading it takes its lock.
fn load_state(dir: &Path) -> Result<State, CliError> {
    let file = dir.join(FILE_NAME);
    let read_error = |error: std::io::Error| {
        let exit = if error.kind() == std::io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Failed };
        CliError::new(exit, format!("cannot read the control state {}: {error}", file.display()), "")
    };
    let copy = tempfile::tempdir().map_err(read_error)?;
    let path = copy.path().join(FILE_NAME);
    std::fs::copy(&file, &path).map_err(read_error)?;
    read_state(&path).map_err(|error| {
        let name = file.display().to_string();
        let cause = error.cause.replace(&path.display().to_string(), &name);
        CliError::new(Exit::Failed, format!("cannot check {}: {cause}", dir.display()), error.hint)
    })
}

fn load_master_keys(path: &Path) -> Result<KeyRing, CliError> {
    let mut text = Vec::new();
    let read =
        std::fs::File::open(path).and_then(|file| file.take(KEY_FILE_BYTES_MAX).read_to_end(&mut text));
    let keys =
        read.map_err(|error| error.to_string()).and_then(|_| parse_master_keys(&text)).map_err(|cause| {
            CliError::new(
                Exit::Failed,
                format!("cannot read master keys from {}: {cause}", path.display()),
                "",
            )
        })?;
    let ring = KeyRing::default();
    ring.set(Ok(keys));
    Ok(ring)
}

/// Collects the stores, data keys and lane recovery metadata from the control state.
fn recovery_metadata(state: &State, keys: &KeyRing) -> ControlState {
    let mut known = ControlState::default();
    for group in state.catalog().groups().values() {
        let first_copyset = group.layout.copyset_masks().next().unwrap_or(0);
        let stores = StoreSet(first_copyset | group.layout.stores_on(state.local_node()));
        known.stores.extend(group.lanes().map(|lane| (LaneKey(lane.0), stores)));
        // The check reports the encrypted lanes for which it has no key.
        if let Some(key) = group.data_key.as_ref().and_then(|key| keys.reveal(key).ok()) {
            known.keys.extend(group.lanes().map(|lane| (LaneKey(lane.0), XtsKey::derive(key.expose()))));
        }
    }
    for (group, lanes) in state.lanes().records() {
        for (&lane, record) in lanes {
            known.records.insert(LaneId { key: LaneKey(group.0), index: lane }, engine_lane_record(record));
        }
    }
    known
}

impl Dump {
    fn run(self) -> Result<(), CliError> {
        let device = open(&self.device)?;
        match offline::dump(device, self.structure.into()) {
            Ok(Ok(text)) => output::print(&text),
            Ok(Err(error @ DumpError::NotFound(_))) => Err(CliError::new(Exit::NotFound, error, "")),
            Ok(Err(error)) => Err(CliError::new(Exit::Failed, error, "")),
            Err(error) => Err(CliError::new(Exit::Failed, error, "")),
        }
    }
}

fn offline_report_json(report: &StoreCheck) -> Value {
    let devices = report.devices.iter().map(|device| {
        json!({
            "path": device.path, "device": device.device, "slots": device.slots, "chunks": device.chunks,
            "bytes": device.bytes, "records": device.intact,
        })
    });
    let lanes = report.lanes.iter().map(|lane| {
        json!({
            "lane": key_name(lane.key), "opened": lane.opened, "volumes": lane.volumes,
            "snapshots": lane.snapshots, "blocks": lane.blocks, "pages": lane.pages,
            "replayed": lane.replayed,
        })
    });
    let found = |found: &Finding| {
        json!({
            "device": found.device, "lane": found.key.map(key_name), "volume": found.volume.map(|id| id.0),
            "snapshot": found.snapshot.map(u64::from), "block": found.block, "segment": found.segment, "byte": found.byte,
            "description": found.description,
        })
    };
    json!({
        "healthy": report.is_healthy(),
        "devices": devices.collect::<Vec<_>>(),
        "lanes": lanes.collect::<Vec<_>>(),
        "locked_lanes": report.locked.iter().copied().map(key_name).collect::<Vec<_>>(),
        "unsupported_devices": report.unsupported.iter().map(found).collect::<Vec<_>>(),
        "corruptions": report.corruptions.iter().map(found).collect::<Vec<_>>(),
        "notes": report.notes.iter().map(found).collect::<Vec<_>>(),
    })
}

fn key_name(key: LaneKey) -> String {
    format!("{:016x}", key.0)
}

fn offline_report_text(report: &StoreCheck) -> String {
    let mut lines = Vec::new();
    for device in &report.devices {
        lines.push(format!(
            "device {}: {} of {} in use, {}, {} verified",
            device.path,
            device.chunks,
            count(device.slots.into(), "slot"),
            count(device.intact, "record"),
            Bytes::new(device.bytes).rounded()
        ));
    }
    for lane in &report.lanes {
        let state = if lane.opened { "" } else { ", recovery failed" };
        lines.push(format!(
            "lane {}: {}, {}, {}, {}, {} replayed{state}",
            key_name(lane.key),
            count(lane.volumes, "volume"),
            count(lane.snapshots, "snapshot"),
            count(lane.blocks, "block"),
            count(lane.pages, "page"),
            count(lane.replayed, "operation"),
        ));
    }
    for lane in report.locked.iter().copied().map(key_name) {
        lines.push(format!(
            "lane {lane}: encrypted, not checked; pass --data and the right --master-key-file"
        ));
    }
    lines.extend(report.unsupported.iter().map(|found| format!("not checked: {}", finding_line(found))));
    lines.extend(report.notes.iter().map(|found| format!("note: {}", finding_line(found))));
    lines.extend(report.corruptions.iter().map(|found| format!("corrupt: {}", finding_line(found))));
    lines.push(match report.corruptions.len() {
        0 if !report.unsupported.is_empty() => {
            format!("{} not checked", count(report.unsupported.len() as u64, "device"))
        }
        0 if !report.locked.is_empty() => "the data that was checked is intact".to_owned(),
        0 => "no corruption found".to_owned(),
        number => format!("{} found", count(number as u64, "corruption")),
    });
    lines.join("\n")
}

/// Formats one finding as its location followed by its description.
fn finding_line(found: &Finding) -> String {
    let mut location = Vec::new();
    location.extend(found.device.clone());
    location.extend(found.key.map(|key| format!("lane {}", key_name(key))));
    location.extend(found.volume.map(|volume| format!("volume {}", volume.0)));
    location.extend(found.snapshot.map(|snapshot| format!("snapshot {snapshot}")));
    location.extend(found.block.map(|block| format!("block {block}")));
    location.extend(found.segment.map(|segment| format!("segment {segment}")));
    location.extend(found.byte.map(|byte| format!("byte {byte}")));
    format!("{}: {}", location.join(", "), found.description)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_names_parse_as_printed() {
        assert_eq!(parse_segment("00c0ffee/0/7"), Ok((LaneKey(0xC0_FFEE), 0, SegmentId(7))));
        assert_eq!(parse_lane("11/2"), Ok((LaneKey(0x11), 2)));
        for invalid in ["", "7", "x/0/7", "1/2", "1/2/3/4", "1/70000/3"] {
            assert!(parse_segment(invalid).is_err(), "{invalid}");
        }
    }
}
