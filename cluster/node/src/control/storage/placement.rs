//! Placement: the lanes of each group, the reactor that runs each lane, and the reactor that drives each device.
//!
//! A new lane goes to the reactor with the fewest lanes, apart from the other lanes of its group if possible.
//! Ties go to the highest reactor: the last one has the pool, and the first runs the controller manager.
//! Recovery places lanes in the order of their creation, so a restart reproduces the placement unless groups
//! were deleted.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_engine::ids::{BLOCK_BYTES, LaneKey};
use ashlar_env::ReactorId;
use ashlar_env::stripes::{PARTS_MAX, Stripes, part_id};
use ashlar_env::units::VolumeId;
use ashlar_state::{GroupId, LANES_MAX};
use uuid::Uuid;

/// Extra lanes that the device reactor takes, because it accesses the devices without messages.
const DEVICE_REACTOR_EXTRA_LANES: usize = 2;

/// A reactor's count of remote lanes may be off by 1/16. An update visits all lanes of the reactor, so exact
/// counts would make the creation of a group slower with every existing group.
const REMOTE_COUNT_TOLERANCE: usize = 16;

const _: () = assert!(PARTS_MAX == LANES_MAX as usize);

/// A lane and its position in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GroupLane {
    /// The group. Its id is the key of its first lane.
    pub group: GroupId,
    /// The engine's key of the lane.
    pub key: LaneKey,
    /// The lane's index in the group.
    pub index: usize,
    /// How the group's volumes are striped over its lanes, in bytes.
    pub stripes: Stripes,
}

impl GroupLane {
    /// Returns lane `index` of a group with `lane_count` lanes.
    pub fn new(group: GroupId, index: usize, lane_count: usize) -> Self {
        Self { group, key: LaneKey(group.0 + index as u64), index, stripes: Stripes::of_bytes(lane_count) }
    }

    /// Returns how many of a volume's first `size_bytes` this lane stores.
    pub fn part_bytes(&self, size_bytes: u64) -> u64 {
        self.stripes.len_in_part(self.index, size_bytes)
    }

    /// Returns the id under which reactors serve this lane's part of `volume`.
    pub fn part_id(&self, volume: VolumeId) -> VolumeId {
        if self.stripes.parts() == 1 { volume } else { part_id(volume, self.index) }
    }

    /// Converts a byte offset in this lane's part to an offset in the volume.
    pub fn volume_offset(&self, offset_bytes: u64) -> u64 {
        self.stripes.volume_offset(self.index, offset_bytes)
    }

    /// Converts the number of a 4 KiB block in this lane's part to its number in the volume.
    pub fn volume_block(&self, block: u64) -> u64 {
        self.volume_offset(block * BLOCK_BYTES as u64) / BLOCK_BYTES as u64
    }
}

/// The assignment of lanes to reactors.
pub(super) struct LanePlacement {
    reactor_of: BTreeMap<LaneKey, ReactorId>,
    /// The lane count of each group with more than one lane.
    striped_groups: BTreeMap<GroupId, u8>,
    /// Indexed by reactor.
    loads: Vec<Load>,
}

#[derive(Clone, Copy, Default)]
struct Load {
    lanes: usize,
    /// The number of lanes on other reactors, as last published to this one.
    published_remote_lanes: usize,
}

impl LanePlacement {
    pub fn new(reactor_count: u16) -> Self {
        let loads = vec![Load::default(); reactor_count.into()];
        Self { reactor_of: BTreeMap::new(), striped_groups: BTreeMap::new(), loads }
    }

    /// Returns true if no lane is placed.
    pub fn is_empty(&self) -> bool {
        self.reactor_of.is_empty()
    }

    /// Records the lane count of a group. The default is 1.
    pub fn set_lane_count(&mut self, group: GroupId, lane_count: u8) {
        if lane_count > 1 {
            self.striped_groups.insert(group, lane_count);
        }
    }

    /// Returns the group and position of the lane `key`.
    pub fn lane(&self, key: LaneKey) -> GroupLane {
        let preceding = self.striped_groups.range(..=GroupId(key.0)).next_back();
        match preceding.filter(|(group, count)| key.0 - group.0 < u64::from(**count)) {
            Some((group, count)) => GroupLane::new(*group, (key.0 - group.0) as usize, (*count).into()),
            None => GroupLane::new(GroupId(key.0), 0, 1),
        }
    }

    /// Returns the lanes of `group`, in order.
    pub fn lanes(&self, group: GroupId) -> Vec<GroupLane> {
        let count = self.striped_groups.get(&group).copied().unwrap_or(1).into();
        (0..count).map(|index| GroupLane::new(group, index, count)).collect()
    }

    /// Returns the reactor of a lane, if it has one.
    pub fn reactor_of(&self, key: LaneKey) -> Option<ReactorId> {
        self.reactor_of.get(&key).copied()
    }

    /// Returns the reactor of a lane, and assigns one first if necessary.
    pub fn place(&mut self, key: LaneKey) -> ReactorId {
        if let Some(reactor) = self.reactor_of(key) {
            return reactor;
        }
        let siblings = self.lanes(self.lane(key).group);
        let cost = |index: &usize| {
            let reactor = Some(ReactorId(*index as u16));
            let sibling_count = siblings.iter().filter(|lane| self.reactor_of(lane.key) == reactor).count();
            let extra = if index + 1 == self.loads.len() { DEVICE_REACTOR_EXTRA_LANES } else { 0 };
            (sibling_count, self.loads[*index].lanes.saturating_sub(extra))
        };
        let index = (0..self.loads.len()).rev().min_by_key(cost).expect("a node has a reactor");
        let reactor = ReactorId(index as u16);
        self.loads[index].lanes += 1;
        self.reactor_of.insert(key, reactor);
        reactor
    }

    /// Removes a lane, and its group's lane count with the group's last lane.
    pub fn remove(&mut self, key: LaneKey) {
        if let Some(reactor) = self.reactor_of.remove(&key) {
            self.loads[usize::from(reactor.0)].lanes -= 1;
        }
        let group = self.lane(key).group;
        if self.lanes(group).iter().all(|lane| self.reactor_of(lane.key).is_none()) {
            self.striped_groups.remove(&group);
        }
    }

    /// Returns the number of lanes on reactors other than `reactor`, if the value that this method last
    /// returned is outdated.
    pub fn take_remote_count_update(&mut self, reactor: ReactorId) -> Option<usize> {
        let load = &mut self.loads[usize::from(reactor.0)];
        let remote = self.reactor_of.len() - load.lanes;
        let published = load.published_remote_lanes;
        if remote.abs_diff(published) <= published / REMOTE_COUNT_TOLERANCE {
            return None;
        }
        load.published_remote_lanes = remote;
        Some(remote)
    }
}

/// The assignment of devices to the reactors that drive them.
pub(super) struct DevicePlacement {
    reactor_count: u16,
    driver_of: BTreeMap<Uuid, ReactorId>,
    used: BTreeSet<ReactorId>,
}

impl DevicePlacement {
    pub fn new(reactor_count: u16) -> Self {
        Self { reactor_count, driver_of: BTreeMap::new(), used: BTreeSet::new() }
    }

    /// Returns the driver of `device`: the `required` one, or else its previous one, or else the reactor with
    /// the fewest devices. Ties go to the highest, so the first device is on the pool's reactor.
    pub fn place(&mut self, device: Uuid, required: Option<ReactorId>) -> ReactorId {
        let load = |reactor: &ReactorId| self.driver_of.values().filter(|driver| *driver == reactor).count();
        let least_loaded = || (0..self.reactor_count).rev().map(ReactorId).min_by_key(load);
        let driver = required.or(self.driver_of.get(&device).copied()).or_else(least_loaded);
        let driver = driver.expect("a node has a reactor");
        self.driver_of.insert(device, driver);
        self.used.insert(driver);
        driver
    }

    /// Returns true if `reactor` drives a device, or has done so. The I/O of a removed device may still hang.
    pub fn has_driven(&self, reactor: ReactorId) -> bool {
        self.used.contains(&reactor)
    }

    pub fn remove(&mut self, device: Uuid) {
        self.driver_of.remove(&device);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_lane_goes_to_the_least_loaded_reactor_and_stays_there() {
        let mut placement = LanePlacement::new(3);
        let placed: Vec<_> = (0..6).map(|key| placement.place(LaneKey(key)).0).collect();
        assert_eq!(placed, [2, 2, 2, 1, 0, 2]);
        assert_eq!(placement.place(LaneKey(1)), ReactorId(2));
        placement.remove(LaneKey(4));
        assert_eq!(placement.place(LaneKey(9)), ReactorId(0));
    }

    #[test]
    fn a_device_goes_to_the_reactor_with_the_fewest_and_returns_there() {
        let mut placement = DevicePlacement::new(3);
        let placed = [0, 1, 2, 3, 1].map(|device| placement.place(Uuid::from_u128(device), None).0);
        assert_eq!(placed, [2, 1, 0, 2, 1]);
        placement.remove(Uuid::from_u128(2));
        assert!(placement.has_driven(ReactorId(0)));
        assert_eq!(placement.place(Uuid::from_u128(4), Some(ReactorId(2))), ReactorId(2));
        assert_eq!(placement.place(Uuid::from_u128(5), None), ReactorId(0));
    }

    #[test]
    fn the_lanes_of_a_group_are_spread_over_the_reactors() {
        let mut placement = LanePlacement::new(3);
        placement.set_lane_count(GroupId(100), 4);
        let placed: Vec<_> = (100..104).map(|key| placement.place(LaneKey(key)).0).collect();
        assert_eq!(placed, [2, 1, 0, 2]);
        let lane = placement.lane(LaneKey(103));
        assert_eq!((lane.group, lane.index), (GroupId(100), 3));
        for other in [99, 104] {
            assert_eq!(placement.lane(LaneKey(other)), GroupLane::new(GroupId(other), 0, 1));
        }
    }

    #[test]
    fn remote_lane_counts_are_accurate_but_rarely_published() {
        let mut placement = LanePlacement::new(2);
        let (mut published, mut updates) = (0, 0);
        for key in 0..4000 {
            placement.place(LaneKey(key));
            if let Some(count) = placement.take_remote_count_update(ReactorId(0)) {
                (published, updates) = (count, updates + 1);
            }
            let remote = placement.loads[1].lanes;
            assert!(remote - published <= remote / 16, "{published} published of {remote}");
        }
        assert!(updates < 100, "{updates} updates");
    }

    #[test]
    fn lane_blocks_map_to_volume_blocks() {
        let lane = GroupLane::new(GroupId(7), 1, 4);
        assert_eq!((lane.key, lane.volume_block(0), lane.volume_block(513)), (LaneKey(8), 512, 5 * 512 + 1));
        assert_eq!((lane.part_bytes(3 * MIB), lane.part_bytes(64 * MIB)), (MIB, 16 * MIB));
    }
}
