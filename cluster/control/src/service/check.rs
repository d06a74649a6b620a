//! Results of integrity checks, and their API views.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use ashlar_api::{CheckView, CheckedGroupView, CorruptionView, OperationState};
use ashlar_state::{Group, GroupId, Name, Operation, State, VolumeId};

/// The result of checking one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckedGroup {
    /// The group.
    pub group: GroupId,
    /// Distinct blocks verified.
    pub blocks: u64,
    /// Map pages verified.
    pub pages: u64,
    /// Bytes read, across all replicas.
    pub read_bytes: u64,
    /// Segments whose usage counts were verified.
    pub verified_segments: u64,
    /// The corruptions found.
    pub corruptions: Vec<Corruption>,
    /// Number of further corruptions that are not listed.
    pub more_corruptions: u64,
}

/// One corruption.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Corruption {
    /// The volume, if known.
    pub volume: Option<VolumeId>,
    /// The earliest snapshot that holds it.
    pub snapshot: Option<u64>,
    /// Whether the live volume is affected.
    pub in_volume: bool,
    /// The first and last affected 4 KiB block.
    pub blocks: Option<(u64, u64)>,
    /// The device and its slot.
    pub slot: Option<(Uuid, u32)>,
    /// The segment, and the offset in it in bytes.
    pub segment_offset: Option<(u64, u32)>,
    /// Whether it was repaired from another replica.
    pub repaired: bool,
    /// Whether it was not repaired, but another replica has the data intact.
    pub has_intact_replica: bool,
    /// The defect, without its location.
    pub cause: String,
}

/// Returns the view of a check's results.
pub fn check_view(state: &State, operation: &Operation, found: &[CheckedGroup]) -> CheckView {
    let mut view = CheckView {
        operation: operation.id,
        state: operation.state(),
        healthy: true,
        groups: Vec::new(),
        corruptions: Vec::new(),
        unlisted_corruptions: 0,
    };
    for checked in found {
        // A group that was deleted since has nothing that could be corrupt.
        let Some((name, group)) = state.catalog().group_by_id(checked.group) else { continue };
        view.groups.push(CheckedGroupView {
            group: name.to_string(),
            blocks: checked.blocks,
            pages: checked.pages,
            read_bytes: checked.read_bytes,
            verified_segments: checked.verified_segments,
        });
        view.corruptions.extend(
            checked.corruptions.iter().map(|corruption| corruption_view(state, name, group, corruption)),
        );
        view.unlisted_corruptions += checked.more_corruptions;
    }
    let is_corrupt =
        view.unlisted_corruptions > 0 || view.corruptions.iter().any(|corruption| !corruption.repaired);
    view.healthy = !is_corrupt && !matches!(view.state, OperationState::Failed | OperationState::Cancelled);
    view
}

fn corruption_view(state: &State, name: &Name, group: &Group, corruption: &Corruption) -> CorruptionView {
    let volume = corruption
        .volume
        .and_then(|id| state.catalog().volumes().get(&id))
        .map(|volume| volume.name.to_string());
    let snapshot = corruption.snapshot.map(|id| match group.snapshots.get(&id) {
        Some(snapshot) => format!("{name}@{}", snapshot.name),
        None => format!("number {id} of {name} (deleted)"),
    });
    let mut view = CorruptionView {
        description: String::new(),
        group: name.to_string(),
        volume,
        snapshot,
        in_volume: corruption.in_volume,
        first_block: corruption.blocks.map(|(first, _)| first),
        last_block: corruption.blocks.map(|(_, last)| last),
        device: corruption.slot.map(|(device, _)| device),
        slot: corruption.slot.map(|(_, slot)| slot),
        segment: corruption.segment_offset.map(|(segment, _)| segment),
        offset_bytes: corruption.segment_offset.map(|(_, byte)| byte),
        repaired: corruption.repaired,
    };
    view.description = describe(state, &view, corruption);
    view
}

/// Describes a corruption: its logical and physical location, its cause and the remedy.
fn describe(state: &State, view: &CorruptionView, corruption: &Corruption) -> String {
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
    text += &format!(": {}", corruption.cause);
    if let (Some(device), Some(slot)) = (view.device, view.slot) {
        let path = state
            .devices()
            .all()
            .get(&device)
            .map_or_else(|| device.to_string(), |device| device.path.clone());
        text += &format!(" on {path}, slot {slot}");
    }
    if let (Some(segment), Some(byte)) = (view.segment, view.offset_bytes) {
        text += &format!(" (segment {segment}, byte {byte})");
    }
    let device = view.device.and_then(|id| state.devices().all().get(&id));
    let has_failed = device.is_some_and(|device| device.failure.is_some());
    text += match (view.repaired, view.first_block.is_some(), view.in_volume) {
        (true, ..) => "; repaired from another replica",
        _ if corruption.has_intact_replica && has_failed => {
            ". No data is lost, because another replica is intact. Replace this failed device"
        }
        _ if corruption.has_intact_replica => {
            ". No data is lost, because another replica is intact. Repeat the check to repair this one"
        }
        (_, true, true) => {
            ". First bring back any missing node or device, which may have an intact replica. Overwrite the block only \
             after that, or restore it from a snapshot or a backup; other data is unaffected"
        }
        (_, true, false) => ". The live volume is not affected",
        _ => "",
    };
    text
}

#[cfg(test)]
mod tests {
    use ashlar_state::testing::{N1, perform, storage_cluster_of};
    use ashlar_state::{Action, NodeReport};

    use super::*;

    #[test]
    fn data_with_an_intact_replica_is_not_to_be_overwritten() {
        let view = CorruptionView {
            description: String::new(),
            group: "db".to_owned(),
            volume: Some("db".to_owned()),
            snapshot: None,
            in_volume: true,
            first_block: Some(7),
            last_block: Some(7),
            device: None,
            slot: None,
            segment: None,
            offset_bytes: None,
            repaired: false,
        };
        let state = State::default();
        let text = describe(&state, &view, &Corruption { has_intact_replica: true, ..Corruption::default() });
        assert!(text.contains("No data is lost") && !text.contains("Overwrite"), "{text}");
        assert!(describe(&state, &view, &Corruption::default()).contains("Overwrite"));

        let mut state = storage_cluster_of(1);
        let device = state.devices().of_node(N1).next().unwrap().id;
        perform(
            &mut state,
            N1,
            Action::Report(NodeReport::FailDevice { device, cause: "overwritten".into() }),
        );
        let view = CorruptionView { device: Some(device), ..view };
        let text = describe(&state, &view, &Corruption { has_intact_replica: true, ..Corruption::default() });
        assert!(text.ends_with("Replace this failed device"), "{text}");
    }
}
