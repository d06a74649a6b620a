//! The partial failure scenario: a healthy cluster goes through episodes of faults, and must keep serving meanwhile.
//!
//! 1. **Episodes.** Each gateway has a host for each volume. While the faults last, the hosts that the [`oracle`]
//!    names must complete their commands in time, management commands must work, and the health must agree with what
//!    the hosts experience. Afterwards the cluster must become healthy without an operator.
//! 2. **Loss.** One node pauses, and another is then lost for good. All data must remain readable.

mod episode;
mod faults;
mod hosts;
mod oracle;

use std::cell::Cell;
use std::time::Duration;

use ashlar_engine::dedup::DedupConfig;
use ashlar_env::Rng;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Failure, Prng, Profile, Rate, Report};
use ashlar_state::{Action, ErasureCode, NodeRole};
use futures_lite::future::zip;

use self::episode::{Episode, await_progress};
use self::faults::Kind;
use self::hosts::{Blocks, Observer};
use crate::cluster::dedup::optimize;
use crate::cluster::directed::group_plan;
use crate::cluster::healing::checks::await_repair;
use crate::cluster::healing::filler::Filler;
use crate::cluster::healing::scripts::destroy;
use crate::cluster::testbed::{Testbed, simulate};
use crate::host::Tolerance;
use crate::nodes::Planted;
use crate::nodes::plan::{DEFAULT_MINIMUM, GroupPlan, NodePlan};
use crate::nodes::tenant::Tenant;

/// The number of episodes in a run.
const EPISODES: usize = 3;
/// The number of seeds that have each kind of episode and of group between them.
pub const OPENING_SEEDS: u64 = Kind::ALL.len().div_ceil(EPISODES) as u64;

/// Coverage marks: states that a range of seeds must reach between them.
pub const MARKS: &[&str] = &[
    "episode: Combined",
    "episode: command during a fault",
    "episode: status while a host waits",
    "loss: an owner",
];

/// The kind of group that the hosts use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    Replicas(u8),
    /// A volume, and its clone in another group.
    Clone,
    Dedup,
    Erasure,
}

const WORKLOADS: [Workload; 5] =
    [Workload::Replicas(3), Workload::Clone, Workload::Replicas(2), Workload::Dedup, Workload::Erasure];

#[derive(Debug)]
struct Plan {
    nodes: Vec<NodePlan>,
    workload: Workload,
    group: GroupPlan,
    episodes: [Kind; EPISODES],
    profile: Profile,
}

impl Plan {
    fn new(seed: u64) -> Self {
        let (rng, is_opening) = (&mut Prng::split(seed, "plan", 0), seed < OPENING_SEEDS);
        let workload = WORKLOADS[seed as usize % WORKLOADS.len()];
        let episodes = std::array::from_fn(|turn| {
            let index = if is_opening { seed as usize * EPISODES + turn } else { rng.index(Kind::ALL.len()) };
            Kind::ALL[index % Kind::ALL.len()]
        });
        let (count, reactors) = ([3, 3, 4, 5][rng.index(4)], rng.between(1, 2));
        let dedup = DedupConfig { shares_unique_blocks: true, ..DedupConfig::default() };
        let mut nodes: Vec<_> = (0..count).map(|_| NodePlan::without_groups(rng, reactors as u16)).collect();
        for node in &mut nodes {
            (node.devices, node.lanes.dedup) = (rng.between(1, 2) as u8, dedup);
        }
        if count > 3 && rng.hits(Rate::percent(30)) {
            nodes[count - 1].roles = &[NodeRole::Gateway, NodeRole::Control];
        }
        let storage_nodes = nodes.iter().filter(|node| node.roles.contains(&NodeRole::Storage)).count();
        let code = ["2+1", "3+1", "2+2"][if storage_nodes > 3 { rng.index(3) } else { 0 }];
        let replicas = if let Workload::Replicas(replicas) = workload { replicas } else { 3 };
        let group = GroupPlan {
            erasure_code: ErasureCode::parse(code).ok().filter(|_| workload == Workload::Erasure),
            is_thin: true,
            ..group_plan(replicas, DEFAULT_MINIMUM, rng.between(1, reactors) as u8)
        };
        let mut profile = Profile::fault_free();
        profile.schedule.policy = Profile::swarm(seed).schedule.policy;
        profile.net.delay_mean = Duration::from_micros(rng.between(20, 500));
        Self { nodes, workload, group, episodes, profile }
    }
}

/// Runs one seed, with the `planted` bugs enabled.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(seed: u64, planted: Planted) -> Result<Report, Failure> {
    let plan = Plan::new(seed);
    tracing::info!(seed, ?plan);
    let profile = plan.profile;
    simulate("partial_faults_at_random", seed, &profile, plan.nodes.clone(), planted, async move |bed| {
        bed.form().await;
        let tolerance = Tolerance { path_errors: true, resent_writes: true, stale_reads: false };
        let tenant = bed.tenant("g", plan.group, tolerance);
        let mut tenant = if plan.workload == Workload::Dedup { tenant.with_dedup() } else { tenant };
        let (observers, filler) = bed.in_time("setting up", Box::pin(set_up(&bed, &plan, &mut tenant))).await;
        let is_over = Cell::new(false);
        let script = async {
            settle(&bed, &observers).await;
            for kind in plan.episodes {
                let episode = Episode::new(&bed, &observers, kind);
                Box::pin(episode.run()).await;
                settle(&bed, &observers).await;
                // The oracle and the final loss assume that no earlier fault remains.
                if !episode.aftermath_max().is_zero() {
                    bed.sleep(episode.aftermath_max()).await;
                    await_repair(&bed).await;
                }
            }
            Box::pin(lose_after_pause(&bed, &observers)).await;
            is_over.set(true);
        };
        zip(script, join_all(observers.iter().map(|observer| observer.run(&is_over)))).await;
        bed.in_time("reading all blocks", tenant.audit()).await;
        join_all(filler.iter().map(Filler::verify)).await;
    })
}

/// Creates the volumes and their hosts, and moves the cold blocks to where the workload has them.
async fn set_up<'a>(
    bed: &'a Testbed,
    plan: &Plan,
    tenant: &mut Tenant,
) -> (Vec<Observer<'a>>, Option<Filler<'a>>) {
    let (volume, group, gateways) =
        (tenant.set_up().await, tenant.name().clone(), bed.with_role(NodeRole::Gateway));
    let blocks = Blocks::of(&volume, tenant.initial_size_bytes());
    let mut observers = Observer::on_each(bed, &gateways, tenant, (&group, &volume), &blocks).await;
    observers[0].write_cold().await;
    let mut filler = None;
    match plan.workload {
        Workload::Replicas(_) => {}
        Workload::Clone => {
            let (group, clone) = tenant.clone_into_new_group().await;
            observers.extend(Observer::on_each(bed, &gateways, tenant, (&group, &clone), &blocks).await);
        }
        Workload::Dedup => {
            bed.wait_until(|| {
                bed.state().is_some_and(|state| state.catalog().block_store_of(&group).is_some())
            })
            .await;
            optimize(bed, &group).await;
        }
        Workload::Erasure => {
            filler = Some(Filler::write(bed, tenant, &volume, 2 << 20).await);
            optimize(bed, &group).await;
        }
    }
    (observers, filler)
}

/// Waits until the cluster has recovered by itself and serves all hosts. Meanwhile gives some groups another owner.
async fn settle(bed: &Testbed, observers: &[Observer<'_>]) {
    let hosts: Vec<_> = observers.iter().collect();
    bed.in_time("serving all hosts without faults", await_progress(bed, &hosts)).await;
    await_repair(bed).await;
    for (name, group) in bed.state().expect("the cluster is healthy").catalog().groups() {
        let to = bed.choose(group.replica_nodes()).expect("the group has replicas");
        // The planner may have changed the group meanwhile.
        let _ = bed.submit(Action::MoveGroup { group: name.clone(), to }).await;
    }
    bed.await_health().await;
    bed.in_time("serving all hosts without faults", await_progress(bed, &hosts)).await;
}

/// Pauses one replica node while hosts write, and destroys another node around the end of that pause.
async fn lose_after_pause(bed: &Testbed, observers: &[Observer<'_>]) {
    let host = bed.choose(observers).expect("there are hosts");
    let group = bed.group(&host.group).expect("the group exists");
    let mut nodes: Vec<_> = group.replica_nodes().filter_map(|node| bed.machine_of(node)).collect();
    let mut take = || nodes.swap_remove(bed.env.random_below(nodes.len() as u64) as usize);
    let (paused, lost) = (take(), take());
    let _disruption = bed.disrupt();
    let pause = Duration::from_millis([300, 800, 2_000, 5_000][bed.env.random_below(4) as usize]);
    bed.pause(&paused, pause);
    bed.sleep(pause - Duration::from_millis(50)).await;
    bed.sleep_below(Duration::from_millis([100, 1_500][bed.env.random_below(2) as usize])).await;
    let is_owner = bed.owner_of(&host.group).is_some_and(|owner| owner.id == lost.id);
    ashlar_sim::sometimes!(bed.env.marks(), is_owner, "loss: an owner");
    destroy(&lost);
    let survivors: Vec<_> = observers.iter().filter(|it| it.gateway.is_member()).collect();
    bed.in_time("serving hosts after the loss of a node", await_progress(bed, &survivors)).await;
}
