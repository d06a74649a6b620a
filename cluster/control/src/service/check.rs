//! What a check found, and how it is told.

use uuid::Uuid;

use crate::api::{CheckView, CheckedGroupView, CorruptionView, OperationState};
use ashlar_state::{Group, GroupId, Name, Operation, State, VolumeId};

/// What was verified of a group, and what was found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedGroup {
    /// The group.
    pub group: GroupId,
    /// Blocks, each once.
    pub blocks: u64,
    /// Pages of maps.
    pub pages: u64,
    /// Bytes that were read, of all copies.
    pub read_bytes: u64,
    /// Segments whose counts were judged.
    pub verified_segments: u64,
    /// What is damaged.
    pub damages: Vec<Damaged>,
    /// How much more is.
    pub more_damages: u64,
}

/// Something that is damaged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Damaged {
    /// The volume, as far as it is known.
    pub volume: Option<VolumeId>,
    /// The earliest snapshot that holds it.
    pub snapshot: Option<u64>,
    /// Whether the volume as it is holds it.
    pub in_volume: bool,
    /// The first and the last block of 4 KiB that are concerned.
    pub blocks: Option<(u64, u64)>,
    /// The device and its slot.
    pub slot: Option<(Uuid, u32)>,
    /// The segment, and where in it, in bytes.
    pub place: Option<(u32, u32)>,
    /// It was made again from another copy.
    pub mended: bool,
    /// What is wrong, without where.
    pub what: String,
}

/// The reply about what a check found.
pub fn check_view(state: &State, operation: &Operation, found: &[CheckedGroup]) -> CheckView {
    let named = |id: GroupId| state.groups().iter().find(|(_, group)| group.id == id);
    let mut view = CheckView {
        operation: operation.id,
        state: OperationState::of(operation),
        healthy: true,
        groups: Vec::new(),
        corruptions: Vec::new(),
        unlisted_corruptions: 0,
    };
    for checked in found {
        // One that was deleted meanwhile has nothing that could be damaged.
        let Some((name, group)) = named(checked.group) else { continue };
        view.groups.push(CheckedGroupView {
            group: name.to_string(),
            blocks: checked.blocks,
            pages: checked.pages,
            read_bytes: checked.read_bytes,
            verified_segments: checked.verified_segments,
        });
        view.corruptions.extend(checked.damages.iter().map(|damage| damage_view(state, name, group, damage)));
        view.unlisted_corruptions += checked.more_damages;
    }
    let is_damaged = view.unlisted_corruptions > 0 || view.corruptions.iter().any(|damage| !damage.repaired);
    view.healthy = !is_damaged && view.state != OperationState::Failed;
    view
}

fn damage_view(state: &State, name: &Name, group: &Group, damage: &Damaged) -> CorruptionView {
    let volume = damage.volume.and_then(|id| state.volumes().get(&id)).map(|volume| volume.name.to_string());
    let snapshot = damage.snapshot.map(|id| match group.snapshots.get(&id) {
        Some(snapshot) => format!("{name}@{}", snapshot.name),
        None => format!("{name}@ (deleted)"),
    });
    let mut view = CorruptionView {
        description: String::new(),
        group: name.to_string(),
        volume,
        snapshot,
        in_volume: damage.in_volume,
        first_block: damage.blocks.map(|(first, _)| first),
        last_block: damage.blocks.map(|(_, last)| last),
        device: damage.slot.map(|(device, _)| device),
        slot: damage.slot.map(|(_, slot)| slot),
        segment: damage.place.map(|(segment, _)| segment),
        offset_bytes: damage.place.map(|(_, byte)| byte),
        repaired: damage.mended,
    };
    view.description = sentence(state, &view, &damage.what);
    view
}

/// Where it is, for hosts and on which device, what is wrong, and what to do.
fn sentence(state: &State, view: &CorruptionView, what: &str) -> String {
    let mut text = match (&view.volume, &view.snapshot) {
        (Some(volume), None) => format!("volume {volume}"),
        (Some(volume), Some(snapshot)) if view.in_volume => {
            format!("volume {volume} and snapshot {snapshot}")
        }
        (Some(volume), Some(snapshot)) => format!("volume {volume} in snapshot {snapshot}"),
        (None, Some(snapshot)) => format!("a deleted volume in snapshot {snapshot}"),
        (None, None) => format!("group {}", view.group),
    };
    match (view.first_block, view.last_block) {
        (Some(first), Some(last)) if first == last => text += &format!(", block {first} of 4 KiB"),
        (Some(first), Some(last)) => text += &format!(", the map of blocks {first} to {last} of 4 KiB"),
        _ => {}
    }
    text += &format!(": {what}");
    if let (Some(device), Some(slot)) = (view.device, view.slot) {
        let path =
            state.devices().get(&device).map_or_else(|| device.to_string(), |device| device.path.clone());
        text += &format!(" on {path}, slot {slot}");
    }
    if let (Some(segment), Some(byte)) = (view.segment, view.offset_bytes) {
        text += &format!(" (segment {segment}, byte {byte})");
    }
    text += match (view.repaired, view.first_block.is_some(), view.in_volume) {
        (true, ..) => "; repaired from another replica",
        (_, true, true) => {
            ". Overwrite it, or restore it from a snapshot or a backup; other data is unaffected"
        }
        (_, true, false) => ". The live volume is not affected",
        _ => "",
    };
    text
}
