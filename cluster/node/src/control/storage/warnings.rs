//! Warnings for the operator about corrupt data, stalled devices, full underlying storage and groups that reject writes.

use ashlar_control::service::{Corruption, Live};
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::{LaneError, ScrubCorruption};
use ashlar_state::{GroupId, State, VolumeId};
use uuid::Uuid;

use super::dispatch::Dispatcher;
use super::error::is_commit_failure;
use super::placement::{GroupLane, LanePlacement};
use crate::data::interface::DynEngine;

/// Maximum number of corruptions that are listed individually for a lane.
const CORRUPTIONS_LISTED_MAX: usize = 5;

/// The number of polls, one per second, after which a device without progress is reported.
const STALL_POLLS: u64 = 3;

/// Adds the warnings and impairments of all reactors to `live`.
pub(super) async fn collect(dispatcher: &Dispatcher, state: &State, live: &mut Live) {
    let findings = dispatcher.on_all(async |engine| findings(engine).await).await.unwrap_or_default();
    let placement = dispatcher.placement();
    for finding in findings.into_iter().flatten() {
        let sentences = if finding.is_impairment() { &mut live.impairments } else { &mut live.warnings };
        sentences.extend(finding.describe(state, &placement));
    }
}

/// A problem, as a data reactor knows it: by id instead of by name.
enum Finding {
    LostSlots { device: Uuid, slots: usize },
    Stall { device: Uuid, polls: u64 },
    Backing { device: Uuid, warning: String },
    Corruption { lane: LaneKey, corruption: ScrubCorruption },
    MoreCorruptions { lane: LaneKey, count: usize },
    Failure { lane: LaneKey, error: LaneError },
}

async fn findings(engine: &dyn DynEngine) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(pool) = engine.local_pool() {
        for store in pool.devices() {
            if let slots @ 1.. = store.status().lost_slots {
                findings.push(Finding::LostSlots { device: store.device(), slots });
            }
        }
        let backing = pool.backing_warnings().into_iter();
        findings.extend(backing.map(|(device, warning)| Finding::Backing { device, warning }));
    }
    let stalled = engine.devices().stalled_devices().into_iter().filter(|(_, polls)| *polls >= STALL_POLLS);
    findings.extend(stalled.map(|(device, polls)| Finding::Stall { device, polls }));
    for (lane, report) in engine.lanes().reports().await {
        let unlisted = report.scrub.corruptions.len().saturating_sub(CORRUPTIONS_LISTED_MAX);
        let listed = report.scrub.corruptions.into_iter().take(CORRUPTIONS_LISTED_MAX);
        findings.extend(listed.map(|corruption| Finding::Corruption { lane, corruption }));
        if unlisted > 0 {
            findings.push(Finding::MoreCorruptions { lane, count: unlisted });
        }
    }
    for lane in engine.lanes().open_lanes() {
        let failure = engine.lanes().lane(lane).and_then(|lane| lane.failure());
        findings.extend(failure.map(|error| Finding::Failure { lane, error }));
    }
    findings
}

impl Finding {
    /// Returns false for damage and lack of space, which affect the health through the replicas and commands that
    /// they hit.
    fn is_impairment(&self) -> bool {
        let is_damage =
            matches!(self, Self::LostSlots { .. } | Self::Corruption { .. } | Self::MoreCorruptions { .. });
        !is_damage && !matches!(self, Self::Backing { .. })
    }

    /// Returns the warning for this finding, if it needs one.
    fn describe(self, state: &State, placement: &LanePlacement) -> Option<String> {
        let path = |device| state.devices().all().get(&device).map(|device| device.path.as_str());
        let group = |lane| group_name(state, placement.lane(lane).group);
        Some(match self {
            Self::LostSlots { device, slots } => format!(
                "device {}: both headers of {slots} slot(s) are corrupt, so their contents are unknown; stop \
                 the node and run `ashlar debug check --data DIR` to list the affected data",
                path(device).unwrap_or("?")
            ),
            Self::Stall { device, polls } => format!(
                "device {}: I/O has been pending for at least {polls} s, and the device goes offline if that \
                 lasts; check the kernel log",
                path(device)?
            ),
            Self::Backing { device, warning } => format!("device {}: {warning}", path(device)?),
            Self::Corruption { lane, corruption } => {
                describe_corruption(state, &placement.lane(lane), &corruption)
            }
            Self::MoreCorruptions { lane, count } => {
                format!("group {}: {count} more corruption(s)", group(lane))
            }
            Self::Failure { lane, error: error @ LaneError::Corrupt(_) } => format!(
                "group {} is read-only: {error}. Intact data can still be read; copy it to another group",
                group(lane)
            ),
            Self::Failure { lane, error } if is_commit_failure(&error) => format!(
                "group {} rejects writes: {error}. Writes resume automatically once the control state is \
                 writable",
                group(lane)
            ),
            // The device that caused the failure is reported instead.
            Self::Failure { .. } => return None,
        })
    }
}

fn describe_corruption(state: &State, lane: &GroupLane, corruption: &ScrubCorruption) -> String {
    let volume = corruption.volume.and_then(|id| state.catalog().volumes().get(&VolumeId(id.0)));
    let location = format!("segment {}, byte {}", corruption.segment.0, corruption.byte);
    let cause = &corruption.what;
    match (volume, corruption.block.map(|block| lane.volume_block(block))) {
        (Some(volume), Some(block)) => format!(
            "volume {}, block {block} of 4 KiB: {cause} ({location}); other blocks are unaffected. {}",
            volume.name,
            block_advice(cause)
        ),
        _ => format!("group {}: {cause} ({location})", group_name(state, lane.group)),
    }
}

fn block_advice(cause: &str) -> &'static str {
    if cause.contains(Corruption::INTACT_REPLICA) {
        "No data is lost, and repair is automatic"
    } else {
        // Scrubbing reports each replica on its own, so another one may still be intact.
        "Only if reading the block fails, overwrite it, or restore it from a snapshot or backup"
    }
}

fn group_name(state: &State, id: GroupId) -> String {
    let found = state.catalog().group_by_id(id);
    found.map_or_else(|| format!("{:016x}", id.0), |(name, _)| name.to_string())
}

#[cfg(test)]
mod tests {
    use super::block_advice;

    #[test]
    fn only_unreadable_blocks_are_to_be_overwritten() {
        assert!(block_advice("checksum mismatch (another replica is intact)").starts_with("No data is lost"));
        assert!(block_advice("checksum mismatch").starts_with("Only if reading the block fails"));
    }
}
