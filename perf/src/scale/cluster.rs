//! A large control state, filled through the replicated rules.

use ashlar_state::{
    Action, CLEARED_TOMBSTONES_MAX, Change, Group, GroupUsage, NodeId, NodeReport, Observations, Placement,
    PlannerSettings, Proposal, State, Store, USAGE_REPORTS_MAX, UsageReport,
};
use serde_json::{Value, json};

/// The sizes of the storage nodes, in turn.
pub(super) const NODE_BYTES: [u64; 3] = [16 << 40, 24 << 40, 32 << 40];

/// The node that takes requests by default. It has no device, so that the placement is left to the state.
const PROPOSER: NodeId = NodeId::FIRST;

/// The number of passes without a move after which the planner has examined every node and group.
const QUIET_PASSES: u64 = 64;

/// Maximum number of passes that the planner may need to come to rest.
const PASSES_MAX: u64 = 100_000;

pub(super) struct Cluster {
    pub state: State,
}

fn uuid(number: u64) -> String {
    format!("{number:032x}")
}

/// Returns the usage of `group` with `bytes` of data, which is divided evenly among its copysets. With an erasure code, 1 % of
/// the data is replicated, and the rest is in shards.
fn usage(group: &Group, bytes: u64) -> GroupUsage {
    let (bytes, shard_bytes) = match group.policy.erasure_code {
        Some(code) => (bytes / 100, (bytes - bytes / 100) / u64::from(code.data())),
        None => (bytes, 0),
    };
    let further = |layout: &ashlar_state::Layout, bytes: u64| {
        (1..layout.copysets.len()).map(|_| bytes / layout.copysets.len() as u64).collect()
    };
    GroupUsage {
        bytes,
        shard_bytes,
        further_copyset_bytes: further(&group.layout, bytes),
        further_shard_bytes: further(&group.shard_layout, shard_bytes),
        ..GroupUsage::default()
    }
}

impl Cluster {
    /// Returns a cluster of the proposer and `nodes` storage nodes, which have the `sizes` in bytes and are in the `racks`
    /// in turn. They are written into a snapshot, because a join is refused beyond `NODES_MAX`.
    pub fn new(nodes: u64, sizes: &[u64], racks: Option<u64>) -> Self {
        let mut snapshot: Value =
            serde_json::from_slice(&State::default().encode()).expect("a state is JSON");
        for node in 1..=nodes + 1 {
            let (id, name) = (uuid(node), format!("n{node}"));
            snapshot["nodes"][node.to_string()] = json!({"node_id": node, "id": id, "name": name, "created_ms": 0, "slot": node, "profile": ashlar_state::NodeProfile::default()});
            snapshot["incarnations"][node.to_string()] = json!(1);
            if NodeId(node) != PROPOSER {
                let size_bytes = sizes[node as usize % sizes.len()];
                if let Some(racks) = racks {
                    snapshot["nodes"][node.to_string()]["profile"]["labels"] =
                        json!({"rack": format!("r{}", node % racks)});
                }
                snapshot["devices"][&id] = json!({
                    "id": id, "node": node, "path": "/d", "size_bytes": size_bytes, "added_ms": 0, "state": "active",
                    "class": "ssd"
                });
            }
        }
        Self { state: State::decode(snapshot.to_string().as_bytes()).expect("a valid state") }
    }

    /// Creates thin volumes with 3 replicas, whose sizes vary by 4x and add up to half of the capacity.
    pub fn create_volumes(&mut self, volumes: u64, per_group: u64) {
        let capacity: u64 = self.state.devices().all().values().map(|device| device.size_bytes >> 20).sum();
        let mean_mib = capacity / 2 / 3 / volumes;
        let reachable = self.state.membership().nodes().keys().copied().collect();
        let mut placement = Placement { node: None, reachable, spread: true };
        for number in 0..volumes {
            let group = number / per_group;
            let tenths = 4 + (group.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % 13;
            let new = json!({
                "name": format!("g{:07}/v{}", group, number % per_group),
                "size_bytes": (mean_mib * tenths / 10).max(1) << 20,
            });
            placement = self.create_volume(PROPOSER, new, placement);
        }
        assert_eq!(self.state.catalog().volumes().len() as u64, volumes);
    }

    /// Has `node` request a thin volume with the fields in `new`. Returns the `placement`, so that it can be used again.
    pub fn create_volume(&mut self, node: NodeId, mut new: Value, placement: Placement) -> Placement {
        new["id"] = json!(uuid(1 << 32 | self.state.catalog().volumes().len() as u64));
        new["backing"] = json!(ashlar_state::Backing::Log { thick: false });
        new["read_only"] = json!(false);
        let action = Action::CreateVolume(serde_json::from_value(new).expect("a valid volume"));
        let change = self.apply(node, Change::submit(&self.state, action, placement));
        let Change::Submit { placement, .. } = change else { unreachable!("it was built above") };
        self.finish_intents();
        placement
    }

    /// Lets each owner report that its volumes are filled to `percent`, and that no data is left to copy.
    pub fn report_usage(&mut self, percent: u64) {
        let state = self.state.clone();
        for &node in state.membership().nodes().keys() {
            let reports = state.catalog().groups_of(node).map(|(name, group)| {
                let bytes: u64 = state.catalog().volumes_of(name).map(|volume| volume.size_bytes).sum();
                UsageReport {
                    group: group.id,
                    epoch: group.epoch,
                    revision: group.revision,
                    layout_version: group.layout.version,
                    usage: usage(group, bytes * percent / 100),
                }
            });
            for batch in reports.collect::<Vec<_>>().chunks(USAGE_REPORTS_MAX) {
                let capacity_bytes = Some(
                    [(ashlar_state::DeviceClass::SSD, state.placer().node_load(node).capacity_bytes)].into(),
                );
                self.submit(
                    node,
                    Action::Report(NodeReport::ReportUsage { capacity_bytes, groups: batch.to_vec() }),
                );
            }
        }
    }

    /// Fills the volumes to `percent`, and carries out the moves of the planner until it has none.
    pub fn grow_to(&mut self, percent: u64) {
        self.report_usage(percent);
        let mut quiet_passes = 0;
        for pass in 0..PASSES_MAX {
            let seen = Observations { pass, ..Observations::default() };
            let moves = self.state.plan(&seen, &PlannerSettings::default());
            if moves.is_empty() {
                quiet_passes += 1;
                if quiet_passes == QUIET_PASSES {
                    assert_eq!(self.state.catalog().moving_groups().count(), 0, "all moves have ended");
                    return;
                }
                continue;
            }
            quiet_passes = 0;
            moves.into_iter().for_each(|step| self.submit(PROPOSER, step.action));
            self.finish_intents();
            self.finish_moves();
            self.report_usage(percent);
        }
        panic!("the planner does not come to rest");
    }

    /// Does what the nodes would do once the data of all moves is copied: they give up its former places and delete it.
    fn finish_moves(&mut self) {
        let state = self.state.clone();
        for (name, group) in state.catalog().moving_groups() {
            for kind in group.store_kinds() {
                let (stores, layout_version) =
                    (group.layout_of(kind).mask_of(Store::is_leaving), group.layout.version);
                if stores != 0 {
                    let report = NodeReport::VacateStores {
                        group: name.clone(),
                        kind,
                        layout_version,
                        stores,
                        lanes: u32::MAX,
                    };
                    self.submit(group.owner, Action::Report(report));
                }
            }
        }
        self.finish_intents();
        for &node in state.membership().nodes().keys() {
            let tombstones: Vec<_> = self.state.tombstones().of(node).cloned().collect();
            for batch in tombstones.chunks(CLEARED_TOMBSTONES_MAX) {
                self.apply(node, Change::ClearTombstones { tombstones: batch.to_vec() });
            }
        }
    }

    /// Lets all intents succeed.
    fn finish_intents(&mut self) {
        while let Some((_, intent)) = self.state.intents().all().first_key_value() {
            let (epoch, result) = (self.state.epoch_of(&intent.action), Ok(intent.action.clone()));
            self.apply(intent.node, Change::Finish { intent: intent.id, epoch, result });
        }
    }

    fn submit(&mut self, node: NodeId, action: Action) {
        let mut placement = Placement::default();
        if !action.is_report() {
            placement.reachable = self.state.membership().nodes().keys().copied().collect();
        }
        self.apply(node, Change::submit(&self.state, action, placement));
    }

    /// Applies `change`, and returns it so that its list of nodes need not be copied for the next.
    fn apply(&mut self, node: NodeId, change: Change) -> Change {
        let proposal = Proposal { time_ms: 0, actor: None, change };
        self.state.apply_proposal(node, &proposal).expect("a valid proposal");
        proposal.change
    }
}
