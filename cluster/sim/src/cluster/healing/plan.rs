//! The parameters of a run, derived from its seed.

use std::time::Duration;

use ashlar_config::{Bytes, Placement, Repair};
use ashlar_sim::{Prng, Rate};
use ashlar_state::NodeRole::{self, Control, Gateway, Storage};
use ashlar_state::{ErasureCode, FailureDomain};

use super::admin::Event::{self, DeviceLoss, Drain, Join, Maintenance, NodeLoss, Outage, Pin};
use crate::agenda::row_of;
use crate::cluster::directed::group_plan;
use crate::cluster::plan::{Agenda, Plan, profile};
use crate::nodes::plan::Membership::{Initial, Permanent, Spare};
use crate::nodes::plan::{DEFAULT_MINIMUM, GroupPlan, Membership, NodePlan};

/// Coverage marks: states that a range of seeds must reach between them.
pub const MARKS: &[&str] = &[
    "healing: class changed",
    "healing: device lost",
    "healing: drain cancelled",
    "healing: group pinned",
    "healing: maintenance",
    "healing: node declared lost",
    "healing: node joined",
    "healing: node lost",
    "healing: node removed",
    "healing: returned after the move",
    "healing: returned during the move",
    "healing: voter lost",
    "layout: racks",
    "layout: separate roles",
    "layout: sites",
    "move: Balance",
    "move: Drain",
    "move: Heal",
    "move: Locality",
    "nemesis: node of a moving group hit",
];

/// The events with which the first seeds begin. The seed also selects the layout.
const OPENINGS: [&[Event]; 7] = [
    &[NodeLoss { is_declared: true }],
    &[Outage { is_long: false }, Pin],
    &[Drain { is_cancelled: false }],
    &[DeviceLoss, Maintenance],
    &[Drain { is_cancelled: true }],
    &[Join, Join],
    &[Outage { is_long: true }, Pin],
];

const ALL: &[NodeRole] = &NodeRole::ALL;

/// The nodes of a cluster, each with its roles, its value of the label, and its membership.
struct Layout {
    name: &'static str,
    label: Option<&'static str>,
    nodes: &'static [(&'static [NodeRole], u8, Membership)],
}

const LAYOUTS: [Layout; 5] = [
    Layout {
        name: "3 nodes",
        label: None,
        nodes: &[(ALL, 0, Initial), (ALL, 0, Initial), (ALL, 0, Initial), (ALL, 0, Spare), (ALL, 0, Spare)],
    },
    Layout {
        name: "4 nodes",
        label: None,
        nodes: &[(ALL, 0, Initial), (ALL, 0, Initial), (ALL, 0, Initial), (ALL, 0, Initial), (ALL, 0, Spare)],
    },
    Layout {
        name: "separate roles",
        label: None,
        nodes: &[
            (&[Control], 0, Initial),
            (&[Gateway, Control], 0, Initial),
            (&[Gateway, Control], 0, Initial),
            (&[Storage], 0, Initial),
            (&[Storage], 0, Initial),
            (&[Storage], 0, Initial),
            (&[Storage], 0, Initial),
            (&[Storage, Control], 0, Spare),
        ],
    },
    Layout {
        name: "racks",
        label: Some("rack"),
        nodes: &[
            (ALL, 1, Initial),
            (ALL, 1, Initial),
            (ALL, 2, Initial),
            (ALL, 2, Initial),
            (ALL, 3, Initial),
            (ALL, 3, Spare),
        ],
    },
    Layout {
        name: "sites",
        label: Some("site"),
        nodes: &[
            (ALL, 1, Initial),
            (ALL, 2, Initial),
            (ALL, 1, Initial),
            (ALL, 2, Initial),
            (&[Control], 3, Initial),
            (&[Storage], 1, Initial),
            (&[Storage], 2, Spare),
        ],
    },
];

/// The layouts of the runs with erasure coding, each with the codes that it converts between.
const ERASURE_LAYOUTS: [(&Layout, &[&str]); 5] = [
    (&LAYOUTS[1], &["2+1", "3+1"]),
    (&LAYOUTS[1], &["2+2"]),
    (&LAYOUTS[2], &["2+2"]),
    (&LAYOUTS[3], &["2+1"]),
    (&SEVEN_NODES, &["4+2", "2+2", "3+2"]),
];

const SEVEN_NODES: Layout = Layout {
    name: "7 nodes",
    label: None,
    nodes: &[
        (ALL, 0, Initial),
        (ALL, 0, Initial),
        (ALL, 0, Initial),
        (&[Storage, Control], 0, Initial),
        (&[Storage], 0, Initial),
        (&[Storage], 0, Initial),
        (&[Storage], 0, Spare),
    ],
};

/// Two nodes that stay and can own encrypted groups, and storage nodes that come and go.
const KEYLESS_STORAGE: Layout = Layout {
    name: "keyless storage",
    label: None,
    nodes: &[
        (ALL, 0, Initial),
        (ALL, 0, Permanent),
        (&[Storage, Control], 0, Initial),
        (&[Storage], 0, Initial),
        (&[Storage], 0, Initial),
        (&[Storage, Control], 0, Spare),
    ],
};

#[derive(Clone, Debug)]
pub struct HealingPlan {
    pub layout: &'static str,
    pub cluster: Plan,
    /// The groups that hold only filler, each with its size in bytes.
    pub filler: Vec<(GroupPlan, u64)>,
    /// The erasure codes that the groups may have, all with the same number of parity shards.
    pub codes: Vec<ErasureCode>,
}

impl HealingPlan {
    pub fn random(seed: u64) -> Self {
        Self::with_layout(seed, &LAYOUTS[(seed % LAYOUTS.len() as u64) as usize])
    }

    /// Returns a plan in which the first seeds have all kinds of events between them.
    pub fn with_opening(seed: u64) -> Self {
        let mut plan = Self::random(seed);
        plan.cluster.agenda.healing = row_of(&OPENINGS, seed);
        plan.cluster.agenda.is_tour = seed == OPENINGS.len() as u64 - 1;
        if matches!(
            plan.cluster.agenda.healing,
            [NodeLoss { .. } | DeviceLoss | Outage { is_long: true }, ..]
        ) {
            for group in plan.cluster.groups.iter_mut().chain(plan.filler.iter_mut().map(|(group, _)| group))
            {
                (group.replicas, group.min_replicas) = (3, 2);
            }
            plan.cluster.nodes.iter_mut().for_each(|node| node.devices = 2);
        }
        if seed % 3 == 2 { plan.with_classes() } else { plan }
    }

    /// Gives each node a flash device and a hard disk. The administrator then also changes classes and selectors.
    pub(super) fn with_classes(mut self) -> Self {
        self.cluster.nodes.iter_mut().for_each(|node| (node.devices, node.has_hard_disk) = (2, true));
        self
    }

    pub fn has_classes(&self) -> bool {
        self.cluster.nodes[0].has_hard_disk
    }

    pub fn erasure_coded(seed: u64) -> Self {
        let (layout, codes) = ERASURE_LAYOUTS[(seed % ERASURE_LAYOUTS.len() as u64) as usize];
        Self::with_codes(seed, layout, codes)
    }

    /// Returns a plan with encrypted groups, in which only the gateways have a master key.
    pub fn keyless_storage(seed: u64, is_erasure_coded: bool) -> Self {
        let plan = match is_erasure_coded {
            true => Self::with_codes(seed, &KEYLESS_STORAGE, &["2+2"]),
            false => Self::with_layout(seed, &KEYLESS_STORAGE),
        };
        Self { cluster: plan.cluster.with_encryption(&[Gateway]), ..plan }
    }

    fn with_codes(seed: u64, layout: &Layout, codes: &[&str]) -> Self {
        let rng = &mut Prng::split(seed, "erasure", 0);
        let mut plan = Self::with_layout(seed, layout);
        plan.codes = codes.iter().map(|text| ErasureCode::parse(text).expect("a valid code")).collect();
        plan.filler.truncate(1);
        for group in plan.cluster.groups.iter_mut().chain(plan.filler.iter_mut().map(|(group, _)| group)) {
            let code = plan.codes[rng.index(codes.len())];
            (group.replicas, group.min_replicas, group.is_thin) =
                (code.replicas(&FailureDomain::Node), 2, true);
            // Some tests run only the first seed.
            group.erasure_code = (rng.hits(Rate::percent(80)) || seed == 0).then_some(code);
        }
        plan.cluster.has_disk_events = seed % 2 == 1;
        plan.cluster.nodes.iter_mut().for_each(|node| node.redundancy = 1);
        plan
    }

    fn with_layout(seed: u64, layout: &Layout) -> Self {
        let rng = &mut Prng::split(seed, "plan", 0);
        let policies: &[_] = match layout.label {
            Some("site") => &[(4, 2)],
            // Nothing is destroyed in these runs.
            _ if rng.hits(Rate::percent(25)) => &[(3, 1), (2, 1), (2, DEFAULT_MINIMUM), (1, 1)],
            _ => &[(3, 2), (3, 2), (3, 2), (2, 2)],
        };
        let reactors = if rng.hits(Rate::percent(30)) { 2 } else { 1 };
        let group = |rng: &mut Prng| {
            let (replicas, min_replicas) = policies[rng.index(policies.len())];
            let lanes = rng.between(1, reactors) as u8;
            GroupPlan {
                label: layout.label,
                steps: rng.between(8, 24),
                ..group_plan(replicas, min_replicas, lanes)
            }
        };
        let groups = vec![group(rng)];
        let filler = (0..rng.between(1, 3))
            .map(|_| (GroupPlan { is_thin: true, ..group(rng) }, rng.between(1, 3) << 20))
            .collect();
        let repair = Repair {
            automatic: true,
            grace: Duration::from_secs(rng.between(2, 7)),
            bandwidth: [None, Some(1 << 20), Some(4 << 20)][rng.index(3)].map(Bytes::new),
            ..Repair::default()
        };
        let follow_after = Duration::from_secs([2, 60][rng.index(2)]);
        // In a third of the runs, the groups gain copysets as they grow.
        let is_spread = repair.grace.as_secs().is_multiple_of(3);
        let spread_size = if is_spread { Bytes::from_mib(2) } else { Placement::default().spread_size };
        let node = |&(roles, value, membership): &(&'static [NodeRole], u8, Membership)| NodePlan {
            roles,
            label: layout.label.map(|label| (label, value)),
            membership,
            repair,
            placement: Placement { follow_after, spread_size, ..Placement::default() },
            devices: rng.between(1, 2) as u8,
            ..NodePlan::without_groups(rng, reactors as u16)
        };
        let mut nodes: Vec<_> = layout.nodes.iter().map(node).collect();
        // Hosts with a single path need one gateway that stays.
        let mut gateways: Vec<_> =
            nodes.iter_mut().filter(|it| it.roles.contains(&Gateway) && it.membership == Initial).collect();
        gateways.swap_remove(rng.index(gateways.len())).membership = Permanent;
        let cluster = Plan {
            agenda: Agenda::NONE,
            nodes,
            groups,
            reserved_group: None,
            faults: vec![rng.between(1, 8)],
            admin_events: rng.between(2, 4),
            has_disk_events: false,
            freezes_clocks: false,
            has_clones: false,
            has_dedup: false,
            encrypts: false,
            profile: profile(seed, rng),
        };
        Self { layout: layout.name, cluster, filler, codes: Vec::new() }
    }

    pub fn groups(&self) -> impl Iterator<Item = &GroupPlan> {
        self.cluster.groups.iter().chain(self.filler.iter().map(|(group, _)| group))
    }
}
