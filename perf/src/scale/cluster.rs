//! A large control state, filled through the replicated rules.

use ashlar_state::{
    Action, Change, GroupUsage, NodeId, NodeReport, Placement, Proposal, State, USAGE_REPORTS_MAX,
    UsageReport,
};
use serde_json::{Value, json};

/// The sizes of the storage nodes, in turn.
pub(super) const NODE_BYTES: [u64; 3] = [16 << 40, 24 << 40, 32 << 40];

/// The node that takes all requests. It has no device, so that the placement is left to the state.
const PROPOSER: NodeId = NodeId::FIRST;

pub(super) struct Cluster {
    pub state: State,
}

fn uuid(number: u64) -> String {
    format!("{number:032x}")
}

impl Cluster {
    /// Returns a cluster of the proposer and `nodes` storage nodes. They are written into a snapshot, because a
    /// join is refused beyond `NODES_MAX`.
    pub fn new(nodes: u64) -> Self {
        let mut snapshot: Value =
            serde_json::from_slice(&State::default().encode()).expect("a state is JSON");
        for node in 1..=nodes + 1 {
            let (id, name) = (uuid(node), format!("n{node}"));
            snapshot["nodes"][node.to_string()] = json!({"node_id": node, "id": id, "name": name, "created_ms": 0, "slot": node, "profile": ashlar_state::NodeProfile::default()});
            snapshot["incarnations"][node.to_string()] = json!(1);
            if NodeId(node) != PROPOSER {
                let size_bytes = NODE_BYTES[node as usize % NODE_BYTES.len()];
                snapshot["devices"][&id] = json!({
                    "id": id, "node": node, "path": "/d", "size_bytes": size_bytes, "added_ms": 0, "state": "active"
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
                "id": uuid(1 << 32 | number),
                "name": format!("g{:07}/v{}", group, number % per_group),
                "backing": ashlar_state::Backing::Log { thick: false },
                "size_bytes": (mean_mib * tenths / 10).max(1) << 20,
                "read_only": false,
            });
            let action = Action::CreateVolume(serde_json::from_value(new).expect("a valid volume"));
            let change = self.apply(PROPOSER, Change::submit(&self.state, action, placement));
            let Change::Submit { placement: used, .. } = change else { unreachable!("it was built above") };
            placement = used;
            let (_, intent) = self.state.intents().all().first_key_value().expect("a creation is an intent");
            let (epoch, result) = (self.state.epoch_of(&intent.action), Ok(intent.action.clone()));
            self.apply(intent.node, Change::Finish { intent: intent.id, epoch, result });
        }
        assert_eq!(self.state.catalog().volumes().len() as u64, volumes);
    }

    /// Lets each owner report that its volumes are full.
    pub fn report_usage(&mut self) {
        let state = self.state.clone();
        for &node in state.membership().nodes().keys() {
            let reports = state.catalog().groups_of(node).map(|(name, group)| {
                let bytes = state.catalog().volumes_of(name).map(|volume| volume.size_bytes).sum();
                UsageReport {
                    group: group.id,
                    epoch: group.epoch,
                    revision: group.revision,
                    usage: GroupUsage { bytes, ..GroupUsage::default() },
                }
            });
            for batch in reports.collect::<Vec<_>>().chunks(USAGE_REPORTS_MAX) {
                let capacity_bytes = Some(state.placer().node_load(node).capacity_bytes);
                let action =
                    Action::Report(NodeReport::ReportUsage { capacity_bytes, groups: batch.to_vec() });
                self.apply(node, Change::submit(&state, action, Placement::default()));
            }
        }
    }

    /// Applies `change`, and returns it so that its list of nodes need not be copied for the next.
    fn apply(&mut self, node: NodeId, change: Change) -> Change {
        let proposal = Proposal { time_ms: 0, actor: None, change };
        self.state.apply_proposal(node, &proposal).expect("a valid proposal");
        proposal.change
    }
}
