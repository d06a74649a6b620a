//! What the control plane is told of the engine.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_control::api::{DeviceSpaceView, ExtentView, SpaceView};
use ashlar_control::service::{Diff, DiffQuery, LiveStorage, SnapshotSpace};
use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{LaneKey, SnapshotNumber};
use ashlar_engine::lane::{LaneError, LaneReport, ScrubCorruption, VolumeNumber, VolumeReport};
use ashlar_engine::lane_set::{LaneSet, PoolLane};
use ashlar_engine::store::ChunkStore;
use ashlar_env::{Clock, Instant, Spawn};
use ashlar_runtime::{Device, ReactorEnv};
use ashlar_state::{GroupId, State, VolumeId};
use uuid::Uuid;

use super::alone::{FRESH, Holder, REST};
use super::home::Home;
use super::lanes::Lane;
use super::watch::is_refusal;

/// Damages of a group that are told one by one.
const DAMAGES_TOLD: usize = 5;

const BLOCK_BYTES: u64 = ashlar_engine::ids::BLOCK_BYTES as u64;

impl Home {
    /// Space by volume and group of this reactor, and by device where these are; drains under way.
    pub fn report(&self) -> LiveStorage {
        let mut live = LiveStorage::default();
        for (group, lane) in self.groups.reports() {
            let of = self.seats.lane(group).of;
            live.reclaimable_bytes += lane.reclaimable_bytes;
            add_group(&mut live, (group, of), &lane, &self.shares);
        }
        self.shares.refresh(self.env(), &self.groups);
        for store in self.stores() {
            let info = store.info();
            let slot = u64::from(info.chunk_bytes);
            // What is kept back for checkpoints and compaction is neither used nor free for hosts.
            let kept = info.slots - store.used_slots();
            let bytes = |slots: u32| Some(u64::from(slots) * slot);
            let space = DeviceSpaceView {
                used_bytes: bytes(info.slots.saturating_sub(kept)),
                reserved_bytes: bytes(kept.saturating_sub(info.free)),
                free_bytes: bytes(info.free),
            };
            live.devices.insert(info.device, space);
            if let Some(why) = store.failure() {
                live.faults.insert(info.device, why);
            }
        }
        live.low_space_percent = self.gauge.low_percent();
        live.scrubs = self.scrubs();
        live.operations = self.drains.borrow().clone();
        for (group, copies) in self.groups.replication() {
            if copies.degraded_segments > 0 {
                let of = GroupId(self.seats.lane(group).of.0);
                *live.degraded.entry(of).or_default() += copies.degraded_bytes;
            }
            if let Some(why) = self.groups.lane(group).as_ref().and_then(outage) {
                live.unavailable.insert(GroupId(self.seats.lane(group).of.0), why);
            }
        }
        live
    }

    /// What scrubbing found damaged, a sentence each: the first few of each group; what was lost of devices; and which groups take no
    /// more writes for what is damaged of them.
    pub fn damages(&self, state: &State) -> Vec<String> {
        let lost = |store: &ChunkStore<ReactorEnv, Device>| {
            let lost = store.lost().len();
            let path = state.devices().get(&store.device()).map_or("?", |device| &device.path);
            (lost > 0).then(|| {
                format!(
                    "device {path}: both headers of {lost} slot(s) are corrupt, so their contents are \
                     unknown; stop the node and run `ashlar debug check --data DIR` to list the affected \
                     data"
                )
            })
        };
        let mut sentences: Vec<String> = self.stores().iter().filter_map(lost).collect();
        sentences.extend(self.backing_warnings(state, &self.stores()));
        for (group, lane) in self.groups.reports() {
            let found = &lane.scrub.corruptions;
            let lane = self.seats.lane(group);
            sentences.extend(found.iter().take(DAMAGES_TOLD).map(|damage| sentence(state, &lane, damage)));
            if let more @ 1.. = found.len().saturating_sub(DAMAGES_TOLD) {
                sentences.push(format!("group {}: {more} more corruption(s)", group_name(state, lane.of)));
            }
        }
        for group in self.groups.open_lanes() {
            let failure = self.groups.lane(group).and_then(|lane| lane.failure());
            let name = || group_name(state, self.seats.lane(group).of);
            match failure {
                Some(why @ LaneError::Corrupt(_)) => sentences.push(format!(
                    "group {} is read-only: {why}. Intact data can still be read; copy it to another group",
                    name()
                )),
                Some(why) if is_refusal(&why) => sentences.push(format!(
                    "group {} rejects writes: {why}. Writes resume automatically once the control state is \
                     writable",
                    name()
                )),
                _ => {}
            }
        }
        sentences
    }

    /// What snapshots of a group hold, and hold alone, as far as that is known in good time.
    pub async fn snapshot_space(
        &self,
        group: LaneKey,
        snapshots: &BTreeSet<u64>,
    ) -> BTreeMap<u64, SnapshotSpace> {
        let Some(lane) = self.groups.lane(group) else { return BTreeMap::new() };
        let alone = self.alone.find(self.env(), group, lane.clone(), snapshots).await;
        let report = lane.report();
        let there = report.snapshots.iter().filter(|snapshot| !snapshot.deleted);
        let space = there.filter_map(|snapshot| {
            let number = u64::from(snapshot.number);
            let exclusive_bytes = *alone.get(&number)?;
            let shared_bytes = snapshot.stored_bytes.saturating_sub(exclusive_bytes);
            Some((number, SnapshotSpace { exclusive_bytes, shared_bytes }))
        });
        space.collect()
    }
}

impl Holder for PoolLane<ReactorEnv, Device> {
    fn snapshots(&self) -> (Vec<SnapshotNumber>, bool) {
        self.snapshot_numbers()
    }

    async fn alone(&self, number: SnapshotNumber) -> Option<u64> {
        self.exclusive_bytes(number).await.ok()
    }
}

/// Returns why an open lane cannot serve all reads and writes, if that is so.
fn outage(lane: &PoolLane<ReactorEnv, Device>) -> Option<String> {
    match (lane.failure(), lane.lost_segments()) {
        (Some(failure), _) => Some(format!("writes fail: {failure}")),
        (None, 0) => None,
        (None, lost) => Some(format!(
            "{lost} of its segments have no replica left. Reads of their blocks fail until the blocks are \
             overwritten or deleted; all other data is available"
        )),
    }
}

fn group_name(state: &State, group: LaneKey) -> String {
    let known = state.groups().iter().find(|(_, known)| known.id.0 == group.0);
    known.map_or_else(|| format!("{:016x}", group.0), |(name, _)| name.to_string())
}

/// What is damaged, and what to do.
fn sentence(state: &State, lane: &Lane, damage: &ScrubCorruption) -> String {
    let volume = damage.volume.and_then(|id| state.volumes().get(&VolumeId(id.0)));
    let place = format!("segment {}, byte {}", damage.segment.0, damage.byte);
    let what = &damage.what;
    match (volume, damage.block.map(|block| lane.whole_block(block))) {
        (Some(volume), Some(block)) => format!(
            "volume {}, block {block} of 4 KiB: {what} ({place}); other blocks are unaffected. Overwrite \
             the block, or restore it from a snapshot or backup",
            volume.name
        ),
        _ => format!("group {}: {what} ({place})", group_name(state, lane.of)),
    }
}

/// What volumes share with snapshots, clones and copies, as it was found out last: that may take a walk through maps, so it is done beside, when somebody
/// has asked, and rests for some time after one that took long.
#[derive(Clone, Default)]
pub(super) struct Shares(Rc<Known>);

#[derive(Default)]
struct Known {
    bytes: RefCell<BTreeMap<(LaneKey, VolumeNumber), u64>>,
    /// Not looked for again before this time; `None` while it is being looked for.
    again: Cell<Option<Instant>>,
    begun: Cell<bool>,
}

impl Shares {
    /// Of what a volume stores, in bytes; `None` where it is not known yet.
    fn of(&self, group: LaneKey, volume: &VolumeReport) -> Option<u64> {
        if !volume.may_share {
            return Some(0);
        }
        self.0.bytes.borrow().get(&(group, volume.number)).map(|shared| volume.stored_bytes.min(*shared))
    }

    fn refresh(&self, env: &ReactorEnv, groups: &LaneSet<ReactorEnv, Device>) {
        let rests = self.0.again.get().is_none_or(|again| env.now() < again);
        if rests && self.0.begun.replace(true) {
            return;
        }
        self.0.again.set(None);
        let (known, clock, groups) = (Rc::clone(&self.0), env.clone(), groups.clone());
        env.spawn(async move {
            let begin = clock.now();
            let mut found = BTreeMap::new();
            for (group, report) in groups.reports() {
                let Some(lane) = groups.lane(group) else { continue };
                for volume in report.volumes {
                    if volume.may_share
                        && let Ok(alone) = lane.exclusive_bytes_of(volume.number).await
                    {
                        found.insert((group, volume.number), volume.stored_bytes.saturating_sub(alone));
                    }
                }
            }
            *known.bytes.borrow_mut() = found;
            let took = clock.now().since(begin);
            known.again.set(Some(clock.now().plus(FRESH.max(took * REST))));
        });
    }
}

/// `group`: the lane, and the volume group that it is of.
fn add_group(live: &mut LiveStorage, (group, of): (LaneKey, LaneKey), lane: &LaneReport, shares: &Shares) {
    let mut alone = Some(0);
    for volume in &lane.volumes {
        let shared = shares.of(group, volume);
        alone = alone.zip(shared).map(|(sum, shared)| sum + volume.stored_bytes - shared);
        add_space(&mut live.volumes, VolumeId(volume.id.0), volume_space(volume, shared, lane.replicas));
    }
    let logical: u64 = lane.volumes.iter().map(|volume| volume.mapped_bytes).sum();
    let stored: u64 = lane.volumes.iter().map(|volume| volume.stored_bytes).sum();
    add_space(
        &mut live.groups,
        GroupId(of.0),
        SpaceView {
            logical_bytes: Some(logical),
            stored_bytes: Some(alone.unwrap_or(stored)),
            // All that lives and is no volume's alone: shared by several, of snapshots, and the maps.
            shared_bytes: alone.map(|alone| lane.live_bytes.saturating_sub(alone)),
            compression_saved_bytes: Some(logical.saturating_sub(stored)),
            physical_bytes: Some(lane.physical_bytes),
            reserved_bytes: Some(lane.volumes.iter().map(|volume| volume.reserved_bytes).sum()),
        },
    );
}

/// Adds what one lane has of something; what one does not know yet the whole does not.
fn add_space<K: Ord>(all: &mut BTreeMap<K, SpaceView>, of: K, one: SpaceView) {
    let sum = |a: Option<u64>, b: Option<u64>| a.zip(b).map(|(a, b)| a + b);
    let add = |all: &mut SpaceView| {
        *all = SpaceView {
            logical_bytes: sum(all.logical_bytes, one.logical_bytes),
            stored_bytes: sum(all.stored_bytes, one.stored_bytes),
            shared_bytes: sum(all.shared_bytes, one.shared_bytes),
            compression_saved_bytes: sum(all.compression_saved_bytes, one.compression_saved_bytes),
            physical_bytes: sum(all.physical_bytes, one.physical_bytes),
            reserved_bytes: sum(all.reserved_bytes, one.reserved_bytes),
        }
    };
    all.entry(of).and_modify(add).or_insert(one);
}

/// What snapshots take in all lanes, as far as each knows.
pub(super) fn sum_of_snapshots(lanes: Vec<BTreeMap<u64, SnapshotSpace>>) -> BTreeMap<u64, SnapshotSpace> {
    let add = |mut all: BTreeMap<u64, SnapshotSpace>, one: BTreeMap<u64, SnapshotSpace>| {
        all.retain(|number, sum| {
            let Some(space) = one.get(number) else { return false };
            sum.exclusive_bytes += space.exclusive_bytes;
            sum.shared_bytes += space.shared_bytes;
            true
        });
        all
    };
    lanes.into_iter().reduce(add).unwrap_or_default()
}

/// `shared`: what of it others hold as well, once that is known.
fn volume_space(volume: &VolumeReport, shared: Option<u64>, copies: u8) -> SpaceView {
    let alone = volume.stored_bytes - shared.unwrap_or(0);
    SpaceView {
        logical_bytes: Some(volume.mapped_bytes),
        stored_bytes: Some(alone),
        shared_bytes: shared,
        compression_saved_bytes: Some(volume.mapped_bytes.saturating_sub(volume.stored_bytes)),
        physical_bytes: shared.map(|_| alone * u64::from(copies)),
        reserved_bytes: Some(volume.reserved_bytes),
    }
}

impl Home {
    /// The devices that are on this reactor.
    fn stores(&self) -> Vec<ChunkStore<ReactorEnv, Device>> {
        if self.has_devices() { self.groups.pool().stores() } else { Vec::new() }
    }
}

/// The part of a difference that was asked for.
pub(super) fn page_of(ranges: &[(u64, u64)], next: Option<u64>, query: &DiffQuery) -> Diff {
    let next_offset_bytes = next.map(|block| block * BLOCK_BYTES);
    let mut diff = Diff { next_offset_bytes, ..Diff::default() };
    for &(first, count) in ranges {
        let (start, end) = (first * BLOCK_BYTES, (first + count) * BLOCK_BYTES);
        if end <= query.offset_bytes {
            continue;
        }
        if diff.extents.len() >= query.extents_max {
            diff.next_offset_bytes = Some(start);
            break;
        }
        let offset_bytes = start.max(query.offset_bytes);
        diff.extents.push(ExtentView { offset_bytes, length_bytes: end - offset_bytes });
    }
    diff
}

/// Adds what another reactor tells.
pub(super) fn add_report(all: &mut LiveStorage, one: LiveStorage) {
    let LiveStorage {
        volumes,
        groups,
        devices,
        routes,
        operations,
        faults,
        degraded,
        unavailable,
        is_incomplete,
        scrubs,
        reclaimable_bytes,
        low_space_percent,
    } = one;
    all.reclaimable_bytes += reclaimable_bytes;
    // Only one reactor has the devices.
    all.low_space_percent = all.low_space_percent.or(low_space_percent);
    super::scrub::add(&mut all.scrubs, scrubs);
    volumes.into_iter().for_each(|(id, space)| add_space(&mut all.volumes, id, space));
    groups.into_iter().for_each(|(id, space)| add_space(&mut all.groups, id, space));
    all.devices.extend(devices);
    all.routes.extend(routes);
    all.faults.extend(faults);
    all.unavailable.extend(unavailable);
    all.is_incomplete |= is_incomplete;
    degraded.into_iter().for_each(|(id, bytes)| *all.degraded.entry(id).or_default() += bytes);
    for (operation, progress) in operations {
        let sum = all.operations.entry(operation).or_default();
        sum.done_bytes += progress.done_bytes;
        sum.total_bytes += progress.total_bytes;
    }
}

/// Faults of devices that could not be opened.
pub(super) type Faults = BTreeMap<Uuid, String>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_comes_in_pages() {
        let ranges = [(0, 2), (5, 1), (9, 3)];
        let query = |offset_bytes, extents_max| DiffQuery {
            group: GroupId(1),
            volume: VolumeId(Uuid::nil()),
            from: 1,
            to: None,
            offset_bytes,
            extents_max,
        };
        let first = page_of(&ranges, None, &query(0, 2));
        assert_eq!(first.extents.len(), 2);
        assert_eq!(first.next_offset_bytes, Some(9 * 4096));
        let rest = page_of(&ranges, None, &query(10 * 4096, 2));
        assert_eq!(rest.extents, vec![ExtentView { offset_bytes: 10 * 4096, length_bytes: 2 * 4096 }]);
        assert_eq!(rest.next_offset_bytes, None);
    }
}
