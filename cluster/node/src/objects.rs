//! What a node holds, as opposed to what its control state lists. The simulator compares the two.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::LaneReport;
use ashlar_env::volume::VolumeInfo;
use uuid::Uuid;

/// The objects in the data plane of a node.
#[derive(Debug, Default)]
pub struct Objects {
    /// The open lanes, with their volumes and snapshots.
    pub open_lanes: BTreeMap<LaneKey, LaneReport>,
    /// The lanes of which the pool stores anything.
    pub stored_lanes: BTreeSet<LaneKey>,
    /// The devices of the pool.
    pub devices: Vec<Uuid>,
    /// The volumes that the node serves, as hosts see them.
    pub served_volumes: Vec<VolumeInfo>,
    /// The configuration of the NVMe and iSCSI targets, in its debug format.
    pub exports: String,
}
