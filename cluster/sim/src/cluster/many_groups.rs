//! The loss and the shutdown of a node that owns many groups.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::{ControlHandle, Scope};
use ashlar_env::Rng;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, DiskFaults, Prng, Profile};
use ashlar_state::{
    Action, Backing, DiskIdentity, FailureDomain, NewVolume, NodeId, QosLimits, VolumeId, VolumeName,
};
use futures_lite::future::{or, zip};
use uuid::Uuid;

use super::directed::{Measured, group_plan};
use super::probe::Probes;
use super::testbed::{Testbed, simulate};
use crate::host::Tolerance;
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan, SLOT_BYTES};
use crate::nodes::tenant::Tenant;

/// One in this many groups has a host.
const GROUPS_PER_HOST: u64 = 20;

/// The slots of a device for each group, with ample margin.
const SLOTS_PER_GROUP: u64 = 16;

/// The number of moves over which the duration of a single one is averaged.
const SINGLE_MOVES: u32 = 4;

/// Cuts the power of a node that owns `groups` groups. Measures the slowest command of the hosts, each of which has
/// one path to another node. Then checks that all other groups are opened too.
///
/// # Errors
/// Returns the first checker failure.
pub fn owner_loss(test: &str, seed: u64, groups: u64) -> Measured {
    let (rng, mut profile) = (&mut Prng::split(seed, "plan", 0), Profile::fault_free());
    profile.schedule.steps_max *= groups.div_ceil(50);
    // With the default latency, even recovering all groups in any order would be fast enough.
    profile.disk = DiskFaults { latency_mean: Duration::from_micros(500), ..profile.disk };
    let node = |_| {
        let mut plan = NodePlan::without_groups(rng, 2);
        plan.disk.size_bytes += groups * SLOTS_PER_GROUP * u64::from(SLOT_BYTES);
        plan.lanes.free_share_min = 1;
        plan
    };
    let measured = Rc::new(Cell::new(Duration::ZERO));
    let (result, nodes) = (Rc::clone(&measured), (0..3).map(node).collect());
    let report = simulate(test, seed, &profile, nodes, Planted::default(), async move |bed| {
        bed.form().await;
        let mut survivors = bed.machines.clone();
        let victim = survivors.remove((seed % 3) as usize);
        let owner = node_of(&victim);
        let (mut tenants, mut probes) = (Vec::new(), Vec::new());
        for number in 0..groups {
            if number % GROUPS_PER_HOST == GROUPS_PER_HOST - 1 {
                let mut tenant = bed.tenant(&format!("g{number}"), group_plan(3, 2, 1), Tolerance::default());
                let volume = bed.in_time("creating a group", tenant.set_up()).await;
                move_group(&bed, &tenant, owner).await;
                let gateway = [Rc::clone(&survivors[tenants.len() % 2])];
                probes.push(Probes::new(&bed, &tenant, &volume, &gateway).await);
                tenants.push(tenant);
            } else {
                create_idle_group(&bed, &victim, owner, number).await;
            }
        }
        bed.await_health().await;
        result.set(during_loss(&bed, &victim, &probes).await);
        victim.start();
        bed.await_health().await;
        bed.in_time("reading all blocks", join_all(tenants.iter().map(Tenant::audit))).await;
    })?;
    Ok((report, measured.get()))
}

/// Shuts down a node that owns `groups` groups, each with a host on another node. Fails unless they leave it in less
/// than half the time that their moves take one by one. Measures the slowest command of the hosts.
///
/// # Errors
/// Returns the first checker failure.
pub fn evacuation(test: &str, seed: u64, groups: u32) -> Measured {
    let (rng, profile) = (&mut Prng::split(seed, "plan", 0), Profile::fault_free());
    let total = groups + SINGLE_MOVES;
    let node = |_| {
        let mut plan = NodePlan::without_groups(rng, 2);
        plan.disk.size_bytes += u64::from(total) * 4 * SLOTS_PER_GROUP * u64::from(SLOT_BYTES);
        plan.lanes.free_share_min = 1;
        (plan.placement.rebalance, plan.placement.follow_hosts) = (false, false);
        plan
    };
    let measured = Rc::new(Cell::new(Duration::ZERO));
    let (result, nodes) = (Rc::clone(&measured), (0..3).map(node).collect());
    let report = simulate(test, seed, &profile, nodes, Planted::default(), async move |bed| {
        let admins = bed.form().await;
        let (source, gateway) = (&bed.machines[2], &bed.machines[..1]);
        let (mut tenants, mut probes) = (Vec::new(), Vec::new());
        for number in 0..total {
            let plan = GroupPlan { is_thin: true, ..group_plan(3, 2, 1) };
            let mut tenant = bed.tenant(&format!("g{number}"), plan, Tolerance::default());
            let volume = bed.in_time("creating a group", tenant.set_up()).await;
            move_group(&bed, &tenant, node_of(source)).await;
            probes.push(Probes::new(&bed, &tenant, &volume, gateway).await);
            tenants.push(tenant);
        }
        bed.await_health().await;
        let moves = async {
            // As with large groups, the checkpoints then take much longer than the commits.
            let slow = DiskFaults { latency_mean: Duration::from_millis(5), ..profile.disk };
            admins.iter().for_each(|admin| admin.set_faults(slow));
            let (singles, others) = tenants.split_at(SINGLE_MOVES as usize);
            let mut one = Duration::ZERO;
            for single in singles.chunks(1) {
                let moved = move_group(&bed, &single[0], node_of(&gateway[0]));
                one += time_to_leave(&bed, source, single, moved).await / SINGLE_MOVES;
            }
            let all = time_to_leave(&bed, source, others, source.shut_down()).await;
            source.crash(Crash::Process);
            admins.iter().for_each(|admin| admin.set_faults(profile.disk));
            let times = format!("one move took {one:?}, and {groups} took {all:?}");
            println!("{times}");
            if all >= one * groups / 2 {
                bed.fail::<()>("liveness", times).await;
            }
        };
        result.set(under_load(&bed, &probes, moves).await);
        source.start();
        bed.await_health().await;
        bed.in_time("reading all blocks", join_all(tenants.iter().map(Tenant::audit))).await;
    })?;
    Ok((report, measured.get()))
}

fn node_of(machine: &Machine) -> NodeId {
    machine.state().expect("the node is up").local_node()
}

/// Runs `cause`, and returns the time until `source` owns none of the groups of `tenants`.
async fn time_to_leave(
    bed: &Testbed,
    source: &Machine,
    tenants: &[Tenant],
    cause: impl Future<Output = ()>,
) -> Duration {
    let (node, start) = (node_of(source), bed.now());
    let left = async {
        for tenant in tenants {
            while bed.group(tenant.name()).is_none_or(|group| group.owner == node) {
                bed.sleep(Duration::from_millis(1)).await;
            }
        }
        bed.now().since(start)
    };
    bed.in_time("moving groups", zip(left, cause)).await.0
}

/// Crashes `victim` once all hosts are busy, and keeps them busy until all groups are served again. Returns the
/// duration of the slowest command.
async fn during_loss(bed: &Testbed, victim: &Machine, probes: &[Probes<'_>]) -> Duration {
    let loss = async {
        let start = bed.now();
        victim.crash(Crash::Power);
        join_all(probes.iter().map(Probes::progress)).await;
        let resumed = bed.now().since(start);
        bed.in_time("opening the idle groups", all_served(bed, victim)).await;
        println!("hosts resumed after {resumed:?}, all groups are open after {:?}", bed.now().since(start));
    };
    under_load(bed, probes, loss).await
}

/// Runs `script` while all hosts are busy. Returns the duration of the slowest command.
pub(super) async fn under_load(
    bed: &Testbed,
    probes: &[Probes<'_>],
    script: impl Future<Output = ()>,
) -> Duration {
    let (ready, is_over) = (Cell::new(0), Cell::new(false));
    let hosts = join_all(probes.iter().map(|probe| {
        probe.during(async {
            ready.update(|ready| ready + 1);
            bed.wait_until(|| is_over.get()).await;
        })
    }));
    let script = async {
        bed.wait_until(|| ready.get() == probes.len()).await;
        script.await;
        is_over.set(true);
        std::future::pending().await
    };
    or(hosts, script).await.into_iter().max().unwrap_or_default()
}

/// Waits until the nodes other than `victim` serve all their groups.
async fn all_served(bed: &Testbed, victim: &Machine) {
    for machine in bed.machines.iter().filter(|machine| machine.id != victim.id) {
        let is_serving = async |control: ControlHandle| {
            let live = control.live(&control.state(), Scope::All).await;
            live.storage.unavailable.is_empty()
        };
        while machine.call(is_serving).await != Some(true) {
            bed.sleep(Duration::from_millis(250)).await;
        }
    }
}

async fn move_group(bed: &Testbed, tenant: &Tenant, to: NodeId) {
    if bed.group(tenant.name()).is_some_and(|group| group.owner != to) {
        let result = bed.submit(Action::MoveGroup { group: tenant.name().clone(), to }).await;
        if !matches!(result, Some(Ok(()))) {
            bed.fail::<()>("command", format!("{result:?}")).await;
        }
    }
}

async fn create_idle_group(bed: &Testbed, machine: &Machine, owner: NodeId, number: u64) {
    let new = NewVolume {
        id: VolumeId(Uuid::from_u64_pair(bed.env.random_u64(), bed.env.random_u64())),
        name: VolumeName::parse(&format!("g{number}/v")).expect("a valid name"),
        backing: Backing::Log { thick: false },
        size_bytes: Some(1 << 20),
        block_size_bytes: None,
        read_only: false,
        compression: None,
        replicas: Some(3),
        erasure_code: None,
        min_replicas: None,
        failure_domain: Some(FailureDomain::Node),
        class: None,
        node_selector: None,
        lanes: Some(1),
        dedup: None,
        limits: QosLimits::default(),
        labels: ashlar_state::Labels::default(),
        lazy: true,
        force: false,
        identity: DiskIdentity::default(),
        parent: None,
        encrypt: false,
        data_key: None,
    };
    let create = Action::CreateVolume(new);
    let result =
        machine.call(async move |control| control.submit_on(create, Some(owner)).await.map(drop)).await;
    if !matches!(result, Some(Ok(()))) {
        bed.fail::<()>("command", format!("{result:?}")).await;
    }
}
