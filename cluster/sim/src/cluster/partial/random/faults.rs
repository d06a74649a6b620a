//! The partial faults: how they are drawn, started and ended.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Rng;
use ashlar_sim::{Crash, DiskFaults, DiskId, LinkFault, NodeId, Profile};
use ashlar_state::NodeRole;

use crate::cluster::testbed::Testbed;
use crate::nodes::machine::Machine;

/// What goes wrong in one episode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    BrokenLink,
    OneWayLink,
    /// One link drops large packets.
    SmallPackets,
    CrawlingLink,
    /// All links of one node drop large packets, or crawl.
    BadInterface,
    /// Each direction of each link may have any fault.
    LinkMatrix,
    HungReactor,
    SlowReactor,
    HungDevice,
    SlowDevice,
    HungStateDisk,
    /// The state disks of any number of nodes are slow.
    SlowStateDisks,
    Crash,
    /// Two or three of the others at once.
    Combined,
}

impl Kind {
    pub const ALL: [Self; 14] = [
        Self::BrokenLink,
        Self::HungReactor,
        Self::SlowStateDisks,
        Self::HungDevice,
        Self::SmallPackets,
        Self::LinkMatrix,
        Self::Crash,
        Self::BadInterface,
        Self::SlowDevice,
        Self::OneWayLink,
        Self::HungStateDisk,
        Self::CrawlingLink,
        Self::SlowReactor,
        Self::Combined,
    ];

    /// Returns the longest time for which a host may wait, if all that it needs is healthy.
    pub fn wait_max(self) -> Duration {
        Duration::from_secs(match self {
            Self::Crash => 2,
            Self::BrokenLink
            | Self::OneWayLink
            | Self::SmallPackets
            | Self::HungReactor
            | Self::HungDevice
            | Self::HungStateDisk => 5,
            _ => 45,
        })
    }

    /// Draws the faults of an episode.
    pub fn draw(self, bed: &Testbed) -> Vec<Fault> {
        let (node, below) = (any_victim(bed), |bound| bed.env.random_below(bound));
        let others = || bed.members().into_iter().map(|it| it.id).filter(|it| *it != node.id);
        let link = |other: NodeId, fault, is_one_way: bool| {
            let mut ends = [(node.id, other), (other, node.id)];
            ends.rotate_left(below(2) as usize);
            let ends = ends.into_iter().take(if is_one_way { 1 } else { 2 });
            ends.map(move |(from, to)| Fault::Link { from, to, fault })
        };
        let other = bed.choose(others()).expect("the cluster has several nodes");
        // Leases and keepalives fit into the smallest of these packets, and no block into the largest.
        let drops = || Some(LinkFault::DropsAbove { bytes: [600, 1_400, 4_000][below(3) as usize] });
        let crawls =
            || Some(LinkFault::Crawls { bytes_per_second: [1_000, 5_000, 50_000][below(3) as usize] });
        let disk = || {
            let owner = bed.choose(bed.with_role(NodeRole::Storage)).expect("there is storage");
            let owner = if node.bays.disks().is_empty() { &owner } else { &node };
            (owner.id, bed.choose(owner.bays.disks()).expect("a storage node has disks"))
        };
        let millis = |choices: [u64; 3]| Duration::from_millis(choices[below(3) as usize]);
        // The last one is the control reactor.
        let reactor = below(u64::from(node.plan.reactors) + 1) as u16;
        match self {
            Self::BrokenLink => link(other, None, false).collect(),
            Self::OneWayLink => link(other, None, true).collect(),
            Self::SmallPackets => link(other, drops(), below(2) == 0).collect(),
            Self::CrawlingLink => link(other, crawls(), below(2) == 0).collect(),
            Self::BadInterface => {
                let fault = if below(2) == 0 { drops() } else { crawls() };
                others().flat_map(|other| link(other, fault, false)).collect()
            }
            Self::LinkMatrix => {
                let ids: Vec<_> = bed.members().iter().map(|it| it.id).collect();
                let pairs = ids.iter().flat_map(|from| ids.iter().map(move |to| (*from, *to)));
                let odds = 3 + below(4);
                let pairs = pairs.filter(|(from, to)| from != to && below(odds) == 0);
                let any = || [None, None, drops(), crawls()][below(4) as usize];
                pairs.map(|(from, to)| Fault::Link { from, to, fault: any() }).collect()
            }
            Self::HungReactor => vec![Fault::Reactor { node: node.id, reactor, stall: None }],
            Self::SlowReactor => {
                vec![Fault::Reactor { node: node.id, reactor, stall: Some(millis([200, 900, 2_500])) }]
            }
            Self::HungDevice | Self::SlowDevice => {
                let ((node, disk), latency) = (disk(), millis([100, 700, 4_000]));
                vec![Fault::Device { node, disk, latency: (self == Self::SlowDevice).then_some(latency) }]
            }
            Self::HungStateDisk => vec![Fault::StateDisk { node: node.id, latency: None }],
            Self::SlowStateDisks => {
                let (latency, are_all) = (Some(millis([100, 250, 1_000])), below(2) == 0);
                let nodes = others().filter(|_| are_all || below(2) == 0).chain([node.id]);
                nodes.map(|node| Fault::StateDisk { node, latency }).collect()
            }
            Self::Crash => vec![Fault::Crash { node: node.id, is_power: below(2) == 0 }],
            Self::Combined => {
                let mut kinds = Self::ALL[..Self::ALL.len() - 1].to_vec();
                let kinds: Vec<_> = (0..2 + below(2))
                    .map(|_| kinds.swap_remove(below(kinds.len() as u64) as usize))
                    .collect();
                kinds.into_iter().flat_map(|kind| kind.draw(bed)).collect()
            }
        }
    }
}

/// Returns any node, but most often an owner.
fn any_victim(bed: &Testbed) -> Rc<Machine> {
    let state = bed.state().expect("the cluster is healthy");
    let owners = state.catalog().groups().values().filter_map(|group| bed.machine_of(group.owner));
    let owner = bed.choose(owners).filter(|_| bed.env.random_below(2) == 0);
    owner.or_else(|| bed.choose(bed.members())).expect("the cluster has nodes")
}

/// A fault of one part. Where a `fault`, `stall` or `latency` is `None`, the part does not work at all.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    Link {
        from: NodeId,
        to: NodeId,
        fault: Option<LinkFault>,
    },
    /// The reactor runs only briefly after each `stall`.
    Reactor {
        node: NodeId,
        reactor: u16,
        stall: Option<Duration>,
    },
    Device {
        node: NodeId,
        disk: DiskId,
        latency: Option<Duration>,
    },
    StateDisk {
        node: NodeId,
        latency: Option<Duration>,
    },
    Crash {
        node: NodeId,
        is_power: bool,
    },
}

/// How long a slow reactor runs between two stalls.
const RUN_TIME: Duration = Duration::from_millis(2);

impl Fault {
    /// Starts the fault and maintains it. Never returns.
    pub async fn sustain(self, bed: &Testbed) {
        tracing::info!("fault: {self:?}");
        let control = &bed.control;
        match self {
            Self::Link { from, to, fault: None } => control.set_path_down(from, to, None, true),
            Self::Link { from, to, fault } => control.set_link_fault(from, to, fault),
            Self::Reactor { node, reactor, stall: None } => control.set_reactor_hung(node, reactor, true),
            Self::Reactor { node, reactor, stall: Some(stall) } => loop {
                for (is_hung, time) in [(true, stall), (false, RUN_TIME)] {
                    control.set_reactor_hung(node, reactor, is_hung);
                    bed.sleep(time).await;
                }
            },
            Self::Device { disk, latency: None, .. } => control.set_disk_hung(disk, true),
            Self::Device { disk, latency: Some(latency_mean), .. } => {
                control
                    .set_disk_faults(disk, Some(DiskFaults { latency_mean, ..Profile::fault_free().disk }));
            }
            Self::StateDisk { node, latency } => {
                machine(bed, node).slow_control_store(Some(latency.unwrap_or(Duration::from_secs(3600))));
            }
            Self::Crash { node, is_power } => {
                machine(bed, node).crash(if is_power { Crash::Power } else { Crash::Process });
            }
        }
        std::future::pending().await
    }

    /// Returns how long the fault can outlast [`Self::end`]. The operations that a slow disk has accepted keep their
    /// latency, which is at most 16x the mean.
    pub fn aftermath_max(self) -> Duration {
        match self {
            Self::Device { latency: Some(latency_mean), .. } => 16 * latency_mean,
            _ => Duration::ZERO,
        }
    }

    /// Ends the fault. No node is restarted, unless it has crashed.
    pub fn end(self, bed: &Testbed) {
        let control = &bed.control;
        match self {
            Self::Link { from, to, .. } => {
                control.set_path_down(from, to, None, false);
                control.set_link_fault(from, to, None);
            }
            Self::Reactor { node, reactor, .. } => control.set_reactor_hung(node, reactor, false),
            Self::Device { disk, .. } => {
                control.set_disk_hung(disk, false);
                control.set_disk_faults(disk, None);
            }
            Self::StateDisk { node, .. } => machine(bed, node).slow_control_store(None),
            Self::Crash { node, .. } => machine(bed, node).start(),
        }
    }
}

fn machine(bed: &Testbed, node: NodeId) -> &Rc<Machine> {
    bed.machines.iter().find(|machine| machine.id == node).expect("faults hit nodes of the cluster")
}
