//! The parameters of a run, derived from its seed.

use std::time::Duration;

use ashlar_engine::dedup::DedupConfig;
use ashlar_sim::{Prng, Profile, Rate};
use ashlar_state::Compression;
use ashlar_state::NodeRole::{self, Control, Gateway, Storage};

use super::admin::Event::{Disk, Move, ReplicaCount};
use super::encryption::FIRST_KEY;
use super::nemesis::Fault::{CleanRestart, ColdStart, Crash, NoQuorum, Partition, Pause, Reset};
use super::testbed::Cut;
use super::{admin, healing, nemesis};
use crate::agenda::row_of;
use crate::nodes::plan::{DEFAULT_MINIMUM, GroupPlan, NodePlan};

/// Coverage marks: states that a range of seeds must reach between them.
pub const MARKS: &[&str] = &[
    "admin: group moved",
    "admin: replicas lowered",
    "admin: replicas raised",
    "admin: disk event",
    "audit: owner lost",
    "cluster: 5 nodes",
    "cluster: separate roles",
    "host: abandoned write replaced",
    "host: found the optimized path",
    "host: no reply in time",
    "host: path error",
    "nemesis: clean restart",
    "nemesis: cold start",
    "nemesis: connections reset",
    "nemesis: crash",
    "nemesis: failover",
    "nemesis: leader hit",
    "nemesis: one-way partition",
    "nemesis: partition",
    "nemesis: pause past the lease",
    "nemesis: power failure",
    "operator: clone_volume",
    "operator: delete_snapshot",
    "operator: delete_volume",
    "operator: resize_volume",
    "reservations: fenced after a failover",
    "reservations: preempted",
    "reservations: unknown outcome",
    "tenant: host with two sessions",
    "tenant: snapshot checked",
    "tenant: thick volume",
];

/// The rate error that leases tolerate in each clock, in parts per million.
const DRIFT_PPM_MAX: u32 = 50_000;

const ALL: &[NodeRole] = &NodeRole::ALL;
/// The roles of each node, in the clusters that have not all roles everywhere. Each has at least 2 gateways.
const SEPARATE_ROLES: [&[&[NodeRole]]; 4] = [
    &[ALL, ALL, &[Gateway, Control]],
    &[&[Storage, Control], ALL, ALL],
    &[&[Storage, Control], &[Storage, Control], &[Storage, Control], &[Gateway], &[Gateway]],
    &[ALL, &[Storage, Control], ALL, &[Gateway, Control], ALL],
];

/// The parts of a plan that its seed does not choose.
#[derive(Clone, Copy, Default)]
struct Opening {
    agenda: Agenda,
    /// The roles of the nodes. With them, groups have 3 replicas of which writes need 2.
    roles: Option<&'static [&'static [NodeRole]]>,
    has_contest: bool,
}

const fn opening(roles: &'static [&'static [NodeRole]], has_contest: bool, agenda: Agenda) -> Opening {
    Opening { agenda, roles: Some(roles), has_contest }
}

const OPENINGS: [Opening; 6] = [
    opening(&[ALL; 3], false, Agenda::TOUR),
    opening(&[ALL; 3], true, Agenda { faults: &[Pause, Crash], admin: &[Move], ..Agenda::NONE }),
    opening(&[ALL; 3], false, Agenda { faults: &[Reset], admin: &[ReplicaCount; 2], ..Agenda::NONE }),
    opening(&[ALL; 5], false, Agenda { faults: &[Partition(Cut::Inbound), CleanRestart], ..Agenda::NONE }),
    opening(SEPARATE_ROLES[1], true, Agenda { faults: &[ColdStart], admin: &[Disk], ..Agenda::NONE }),
    opening(&[ALL; 3], true, Agenda { faults: &[NoQuorum], ..Agenda::NONE }),
];

/// The size and shape of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub agenda: Agenda,
    pub nodes: Vec<NodePlan>,
    /// The groups of the tenants.
    pub groups: Vec<GroupPlan>,
    /// The group on which hosts compete for a reservation.
    pub reserved_group: Option<GroupPlan>,
    /// Maximum number of process and network faults, for each of the sequences that run concurrently.
    pub faults: Vec<u64>,
    /// Maximum number of moves, changes of a replica count and disk events.
    pub admin_events: u64,
    pub has_disk_events: bool,
    /// Whether clocks stop, which the leases do not tolerate.
    pub freezes_clocks: bool,
    /// Whether the tenants use clones in any group, flatten them, and restore snapshots.
    pub has_clones: bool,
    /// Whether the groups of the tenants are in one dedup domain.
    pub has_dedup: bool,
    /// Whether all groups are encrypted.
    pub encrypts: bool,
    pub profile: Profile,
}

impl Plan {
    pub fn random(seed: u64) -> Self {
        Self::new(seed, Opening::default())
    }

    /// Returns a plan in which the first seeds have all kinds of faults and clusters between them.
    pub fn with_opening(seed: u64) -> Self {
        Self::new(seed, row_of(&OPENINGS, seed))
    }

    /// Returns a plan that is a tour for the first seed.
    pub fn with_tour(seed: u64) -> Self {
        Self::new(seed, row_of(&OPENINGS[..1], seed))
    }

    fn new(seed: u64, opening: Opening) -> Self {
        let rng = &mut Prng::split(seed, "plan", 0);
        let roles = match rng.below(20) {
            0..12 => &[ALL; 3][..],
            12..15 => &[ALL; 5],
            _ => SEPARATE_ROLES[rng.index(SEPARATE_ROLES.len())],
        };
        let roles = opening.roles.unwrap_or(roles);
        let storage_nodes = roles.iter().filter(|roles| roles.contains(&Storage)).count() as u8;
        let reactors_min = rng.between(1 + u64::from(opening.agenda.is_tour), 2);
        let group = |rng: &mut Prng| {
            let policies = [(3, 2), (3, 2), (3, 2), (3, 2), (2, DEFAULT_MINIMUM), (3, 1), (2, 1), (2, 2)];
            let (replicas, min_replicas) = policies[rng.index(if opening.roles.is_some() { 1 } else { 8 })];
            GroupPlan {
                replicas: storage_nodes.min(replicas),
                min_replicas: if storage_nodes < replicas { 1 } else { min_replicas },
                erasure_code: None,
                label: None,
                is_thin: false,
                lanes: rng.between(1, reactors_min) as u8,
                compression: if rng.hits(Rate::percent(10)) { Compression::Lz4 } else { Compression::None },
                any_host: rng.hits(Rate::percent(70)),
                steps: rng.between(4, 9),
            }
        };
        let groups: Vec<_> = (0..1 + u8::from(rng.hits(Rate::percent(25)))).map(|_| group(rng)).collect();
        let is_drawn = rng.hits(Rate::percent(40)) && opening.roles.is_none();
        let reserved_group =
            (is_drawn || opening.has_contest).then(|| GroupPlan { any_host: true, ..group(rng) });
        // With a minimum of 1, a write may be on one device only.
        let redundancy = groups.iter().chain(&reserved_group).all(|group| group.min_replicas > 1).into();
        let node = |roles: &&'static [NodeRole]| {
            let reactors = rng.between(reactors_min, 2) as u16;
            NodePlan {
                roles,
                devices: rng.between(1, 2) as u8,
                redundancy,
                ..NodePlan::without_groups(rng, reactors)
            }
        };
        Self {
            agenda: opening.agenda,
            nodes: roles.iter().map(node).collect(),
            groups,
            reserved_group,
            faults: (0..1 + u8::from(rng.hits(Rate::percent(30)))).map(|_| rng.between(1, 5)).collect(),
            admin_events: rng.below(4),
            has_disk_events: rng.hits(Rate::percent(30)),
            freezes_clocks: false,
            has_clones: false,
            has_dedup: false,
            encrypts: false,
            profile: profile(seed, rng),
        }
    }

    /// Returns the plan with one tenant that uses clones. It needs more steps to build up its groups, and
    /// its first group has as many lanes as possible.
    pub fn with_clones(self) -> Self {
        let lanes = self.nodes.iter().map(|node| node.reactors as u8).min().unwrap_or(1);
        let groups = vec![GroupPlan { steps: self.groups[0].steps + 6, lanes, ..self.groups[0] }];
        Self { groups, reserved_group: None, has_clones: true, ..self }
    }

    /// Returns the plan with the tenants in a dedup domain, whose block store takes all their blocks.
    pub fn with_dedup(mut self, seed: u64) -> Self {
        let rng = &mut Prng::split(seed, "dedup", 0);
        let dedup = DedupConfig {
            index_bytes: [1 << 10, 1 << 20][rng.index(2)],
            interval: Duration::from_millis([50, 300, 2_000][rng.index(3)]),
            shares_unique_blocks: true,
        };
        self.nodes.iter_mut().for_each(|node| node.lanes.dedup = dedup);
        Self { has_dedup: true, ..self }
    }

    /// Returns the plan with encrypted groups, and with a master key on the nodes that have one of `roles`.
    pub fn with_encryption(mut self, roles: &[NodeRole]) -> Self {
        for node in &mut self.nodes {
            node.master_key = node.roles.iter().any(|role| roles.contains(role)).then_some(FIRST_KEY);
        }
        Self { encrypts: true, ..self }
    }

    /// Returns the plan without any fault.
    pub fn without_faults(self) -> Self {
        Self { faults: Vec::new(), has_disk_events: false, profile: Profile::fault_free(), ..self }
    }
}

pub fn profile(seed: u64, rng: &mut Prng) -> Profile {
    let (mut profile, calm) = (Profile::swarm(seed), Profile::fault_free());
    // Each connection holds buffers for its lifetime, so a pool that is too small makes no progress.
    profile.pool = calm.pool;
    profile.schedule.clock_drift_ppm_max = [0, 200, DRIFT_PPM_MAX][rng.index(3)];
    let net = &mut profile.net;
    // Tiny windows and segments take many steps per byte. The targets scenario covers them.
    net.window_bytes = net.window_bytes.max(32 << 10);
    net.backlog = net.backlog.max(4);
    (net.partial, net.split) = (Rate(net.partial.0 / 4), Rate(net.split.0 / 4));
    // At the swarm's rates, no node would keep its lease for long enough to serve.
    let divisor = [10, 40, u32::MAX][rng.index(3)];
    for rate in [&mut net.loss, &mut net.reset, &mut net.stall, &mut profile.disk.slow] {
        rate.0 /= divisor;
    }
    profile
}

/// The events with which the actors of a cluster begin. They take the place of random ones.
#[derive(Clone, Copy, Debug, Default)]
pub struct Agenda {
    pub faults: &'static [nemesis::Fault],
    pub admin: &'static [admin::Event],
    pub healing: &'static [healing::admin::Event],
    /// Whether tenants, erasure codes and master keys go through each of their kinds of change.
    pub is_tour: bool,
}

impl Agenda {
    pub const NONE: Self = Self { faults: &[], admin: &[], healing: &[], is_tour: false };
    /// A tour, during which an owner loses power.
    pub const TOUR: Self = Self { faults: &[nemesis::Fault::PowerFailure], is_tour: true, ..Self::NONE };
}
