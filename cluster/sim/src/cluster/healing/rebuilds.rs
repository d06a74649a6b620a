//! Scripted runs of rebuilds: their rate in clusters of different sizes, their order across owners, and their progress in a
//! cluster that is nearly full.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_config::Bytes;
use ashlar_engine::lane::LaneConfig;
use ashlar_sim::{DiskFaults, DiskGeometry, Failure, Prng, Profile, Report};
use ashlar_state::{Action, Group, MoveCause, NodeId, OperationKind, State, StoreKind};

use super::checks::{await_exact_chunks, await_repair};
use super::filler::Filler;
use super::scripts::destroy;
use crate::cluster::directed::group_plan;
use crate::cluster::stores::{node_of, storage_of};
use crate::cluster::testbed::{Testbed, simulate};
use crate::host::Tolerance;
use crate::nodes::Planted;
use crate::nodes::machine::{Machine, join_cluster};
use crate::nodes::plan::{GroupPlan, Membership, NodePlan, SLOT_BYTES};
use crate::nodes::tenant::Tenant;

/// The bandwidth of each disk, and of each direction of a node's link. A segment takes about as long as one of 16 MiB does on a
/// disk with 600 MB/s.
const DISK_BYTES_PER_SECOND: u64 = 10_000_000;
const LINK_BYTES_PER_SECOND: u64 = 20_000_000;

/// Runs `scenario` on `count` nodes with one reactor and one disk of `slots` each. Only the planner's repairs move data.
fn run(
    (test, seed): (&str, u64),
    (count, slots): (usize, u64),
    adjust: impl Fn(usize, &mut NodePlan),
    scenario: impl AsyncFnOnce(Testbed) + 'static,
) -> Result<Report, Failure> {
    let (rng, mut profile) = (&mut Prng::split(seed, "plan", 0), Profile::fault_free());
    profile.schedule.steps_max *= count as u64;
    let node = |index| {
        let mut plan = NodePlan::without_groups(rng, 1);
        plan.disk = DiskGeometry { size_bytes: slots * u64::from(SLOT_BYTES), ..plan.disk };
        (plan.lanes.checkpoint_bytes, plan.lanes.checkpoint_bytes_max) = (32 << 20, 32 << 20);
        plan.lanes.free_share_min = 1;
        (plan.placement.rebalance, plan.placement.follow_hosts) = (false, false);
        plan.repair.grace = Duration::from_secs(3);
        adjust(index, &mut plan);
        plan
    };
    simulate(test, seed, &profile, (0..count).map(node).collect(), Planted::default(), scenario)
}

/// A thin group with one volume, which has data.
struct Filled<'a> {
    bed: &'a Testbed,
    tenant: Tenant,
    filler: Filler<'a>,
}

impl<'a> Filled<'a> {
    /// Creates the group, and writes `bytes`. It is on `nodes` if there are any, and the first of them owns it.
    async fn create(bed: &'a Testbed, name: &str, replicas: u8, nodes: &[&Rc<Machine>], bytes: u64) -> Self {
        let plan = GroupPlan { is_thin: true, ..group_plan(replicas, 2, 1) };
        let mut tenant = bed.tenant(name, plan, Tolerance::default());
        let volume = bed.in_time("creating a group", tenant.set_up()).await;
        let (wanted, name): (Vec<_>, _) = (nodes.iter().map(|it| node_of(it)).collect(), tenant.name());
        let group = || bed.group(name).expect("the group exists");
        for &to in wanted.iter().filter(|node| !group().is_replica_node(**node)) {
            let from =
                group().replica_nodes().find(|node| !wanted.contains(node)).expect("a node is not wanted");
            submit(
                bed,
                Action::ReplaceStore {
                    kind: StoreKind::Replicas,
                    group: name.clone(),
                    from,
                    skip: 0,
                    to,
                    cause: MoveCause::Drain,
                },
            )
            .await;
            bed.in_time("moving a replica", bed.wait_until(|| !group().is_moving())).await;
        }
        if let Some(&to) = wanted.first().filter(|owner| **owner != group().owner) {
            submit(bed, Action::MoveGroup { group: name.clone(), to }).await;
        }
        let filler = bed.in_time("writing the filler", Filler::write(bed, &tenant, &volume, bytes)).await;
        Self { bed, tenant, filler }
    }

    fn group(&self) -> Group {
        self.bed.group(self.tenant.name()).expect("the group exists")
    }

    fn owner(&self) -> Rc<Machine> {
        self.bed.owner_of(self.tenant.name()).expect("the group exists")
    }

    /// Returns the bytes that the rebuilds of its owner have copied.
    async fn rebuilt_bytes(&self) -> u64 {
        storage_of(&self.owner()).await.rebuilt_bytes
    }

    async fn replace(&self, from: NodeId, to: &Machine, cause: MoveCause) {
        let group = self.tenant.name().clone();
        submit(
            self.bed,
            Action::ReplaceStore { kind: StoreKind::Replicas, group, from, skip: 0, to: node_of(to), cause },
        )
        .await;
    }
}

async fn submit(bed: &Testbed, action: Action) {
    let result = bed.submit(action).await;
    if !matches!(result, Some(Ok(()))) {
        bed.fail::<()>("command", format!("{result:?}")).await;
    }
}

fn state(bed: &Testbed) -> std::sync::Arc<State> {
    bed.state().expect("nodes are running")
}

/// Waits until no group has changed its layout, or has had data to copy, for longer than a usage report takes.
async fn await_rest(bed: &Testbed) {
    let layouts = || Vec::from_iter(state(bed).catalog().groups().values().map(|it| it.layout.version));
    let written_bytes = || bed.members().iter().map(|it| it.bays.written_bytes()).sum::<u64>();
    for _ in 0..100 {
        let (before, bytes_before) = (layouts(), written_bytes());
        bed.sleep(Duration::from_secs(7)).await;
        // The nodes also copy the control state to their disks, after each attempt of a rebuild that lacks space.
        if layouts() == before && written_bytes() - bytes_before < 2 * u64::from(SLOT_BYTES) {
            return;
        }
    }
    bed.fail("quiet", "the data keeps moving").await
}

/// The results of [`lost_node_of_a_wide_group`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Figures {
    /// The number of the group's copysets, and the number of those with the lost node.
    pub copysets: (usize, usize),
    /// The data that was restored, in bytes.
    pub restored_bytes: u64,
    /// The time from the start of the owner's rebuild operation to the last copy.
    pub rebuild_time: Duration,
    /// The time from the planner's first move to the last copy. It includes the owner's next poll, which is up to 1 s away.
    pub total_time: Duration,
    /// All that the owner has received from the network meanwhile, in bytes. It includes whatever the owner has relayed.
    pub owner_received_bytes: u64,
}

impl Figures {
    /// Returns the rate of the rebuild.
    #[must_use]
    pub fn bytes_per_second(&self) -> f64 {
        self.restored_bytes as f64 / self.rebuild_time.as_secs_f64()
    }
}

/// Fills one group with 3 replicas until each of `nodes` but its owner has about `shares` times `spread_bytes` of it. Then limits
/// the bandwidth of all disks and links, destroys the node whose part is closest to that size, and measures the rebuild.
///
/// # Errors
/// Returns the first checker failure.
pub fn lost_node_of_a_wide_group(
    test: &str,
    seed: u64,
    nodes: usize,
    (shares, spread_bytes): (u64, u64),
) -> Result<(Report, Figures), Failure> {
    let group_bytes = shares * spread_bytes * (nodes as u64 - 1) / 2;
    let slots = 2 * group_bytes / u64::from(SLOT_BYTES) + 256;
    let figures = Rc::new(Cell::new(Figures::default()));
    let result = Rc::clone(&figures);
    let adjust = |_, node: &mut NodePlan| node.placement.spread_size = Bytes::new(spread_bytes);
    let report = run((test, seed), (nodes, slots), adjust, async move |bed| {
        let disks = bed.form().await;
        // The writes of the filler fill only 3/4 of each slot.
        let wide = Filled::create(&bed, "g", 3, &[], group_bytes * 3 / 4).await;
        await_rest(&bed).await;

        let (owner, leader) = (wide.owner(), bed.leader().await.expect("there are no faults"));
        let others = bed.machines.iter().filter(|it| ![owner.id, leader.id].contains(&it.id));
        let share_bytes = |node| state(&bed).catalog().share_bytes(&wide.group(), StoreKind::Replicas, node);
        let lost = others.min_by_key(|it| share_bytes(node_of(it)).abs_diff(shares * spread_bytes));
        let (lost, layout) = (lost.expect("there are further nodes"), wide.group().layout);
        let node = node_of(lost);
        let copysets = (layout.copysets.len(), layout.copysets_with(node).count());
        let limited = DiskFaults { bytes_per_second: DISK_BYTES_PER_SECOND, ..Profile::fault_free().disk };
        disks.iter().for_each(|admin| admin.set_faults(limited));
        bed.machines.iter().for_each(|machine| bed.control.limit_link(machine.id, LINK_BYTES_PER_SECOND));
        destroy(lost);

        let measured = bed.in_time("the heal", measure_heal(&wide, node)).await;
        result.set(Figures { copysets, ..measured });
        disks.iter().for_each(|admin| admin.set_faults(Profile::fault_free().disk));
        await_repair(&bed).await;
        await_exact_chunks(&bed).await;
        wide.filler.verify().await;
    })?;
    Ok((report, figures.get()))
}

/// Watches the heal of the group from the planner's first move until `lost` has left it.
async fn measure_heal(wide: &Filled<'_>, lost: NodeId) -> Figures {
    const POLL_INTERVAL: Duration = Duration::from_millis(4);
    let (bed, owner) = (wide.bed, wide.owner());
    let is_rebuilding = || {
        let state = owner.state().expect("the owner is up");
        state.local_operations().any(|it| it.kind == OperationKind::RebuildReplicas {})
    };
    while !wide.group().is_moving() {
        bed.sleep(POLL_INTERVAL).await;
    }
    let (moved_at, first_byte) = (bed.now(), wide.rebuilt_bytes().await);
    while !is_rebuilding() {
        bed.sleep(POLL_INTERVAL).await;
    }
    let (began, received_before) = (bed.now(), bed.control.received_bytes(owner.id));
    let mut figures = Figures::default();
    while wide.group().is_stored_on(lost) {
        let restored_bytes = wide.rebuilt_bytes().await - first_byte;
        if restored_bytes > figures.restored_bytes {
            figures = Figures {
                restored_bytes,
                rebuild_time: bed.now().since(began),
                total_time: bed.now().since(moved_at),
                owner_received_bytes: bed.control.received_bytes(owner.id) - received_before,
                ..figures
            };
        }
        bed.sleep(POLL_INTERVAL).await;
    }
    figures
}

/// Heals a group of one owner, while another owner moves a healthy group. For even seeds, both copy to the same node, and for odd
/// ones from the same node. The move must pause for the heal, and then complete.
///
/// # Errors
/// Returns the first checker failure.
pub fn heal_before_a_move(test: &str, seed: u64) -> Result<Report, Failure> {
    const BYTES_PER_SECOND: u64 = 1 << 20;
    const GROUP_BYTES: u64 = 8 << 20;
    /// The 8 copies in flight, and those that begin before the next announcement.
    const GRACE_BYTES: u64 = 8 * SLOT_BYTES as u64 + BYTES_PER_SECOND / 2;
    let adjust = |_, node: &mut NodePlan| {
        (node.repair.automatic, node.repair.bandwidth) = (false, Some(Bytes::new(BYTES_PER_SECOND)));
    };
    run((test, seed), (6, 256), adjust, async move |bed| {
        bed.form().await;
        let leader = bed.leader().await.expect("there are no faults");
        let mut nodes: Vec<_> = bed.machines.iter().collect();
        nodes.sort_by_key(|it| it.id != leader.id);
        let [healer, mover, source, target, other, lost] = nodes[..] else { unreachable!("there are 6") };
        let (from, to) = if seed.is_multiple_of(2) { (other, target) } else { (source, other) };
        let degraded = Filled::create(&bed, "degraded", 3, &[healer, source, lost], GROUP_BYTES).await;
        let healthy = Filled::create(&bed, "healthy", 2, &[mover, from], GROUP_BYTES).await;
        let lost_node = node_of(lost);
        destroy(lost);
        await_rest(&bed).await;

        let await_copies = async |group: &Filled<'_>, bytes: u64| {
            while group.rebuilt_bytes().await < bytes {
                bed.sleep(Duration::from_millis(20)).await;
            }
        };
        let (moved, healed) = (healthy.rebuilt_bytes().await, degraded.rebuilt_bytes().await);
        healthy.replace(node_of(from), to, MoveCause::Balance).await;
        bed.in_time("the start of the move", await_copies(&healthy, moved + 1)).await;
        degraded.replace(lost_node, target, MoveCause::Heal).await;
        let is_healing = || healer.state().is_some_and(|state| state.local_operations().next().is_some());
        bed.in_time("the start of the heal", bed.wait_until(is_healing)).await;
        let before = healthy.rebuilt_bytes().await;
        bed.in_time("the heal", await_copies(&degraded, healed + GROUP_BYTES)).await;
        let during = healthy.rebuilt_bytes().await - before;
        bed.in_time("the move", bed.wait_until(|| !healthy.group().is_moving())).await;
        let after = healthy.rebuilt_bytes().await - before - during;
        if during > GRACE_BYTES || after < GRACE_BYTES {
            bed.fail::<()>("priority", format!("{during} bytes moved during the heal, and {after} after it"))
                .await;
        }
        await_repair(&bed).await;
        degraded.filler.verify().await;
        healthy.filler.verify().await;
    })
}

/// Fills 6 nodes to 85 % with a wide group and small ones, and destroys one node. The others cannot hold all its data, but must
/// take what fits, and hosts must still be able to overwrite their data. Once a further node has joined, all groups must recover. Returns the utilisation of the working nodes in
/// percent: before the loss, after the partial heal, and at the end.
///
/// # Errors
/// Returns the first checker failure.
pub fn nearly_full_cluster(test: &str, seed: u64) -> Result<(Report, [u64; 3]), Failure> {
    const NODES: usize = 6;
    const SLOTS: u64 = 768;
    let adjust = |index, node: &mut NodePlan| {
        node.membership = if index < NODES { Membership::Initial } else { Membership::Spare };
        node.lanes.free_share_min = LaneConfig::default().free_share_min;
        (node.placement.rebalance, node.placement.spread_size) = (true, Bytes::from_mib(24));
    };
    let percents = Rc::new(Cell::new([0; 3]));
    let result = Rc::clone(&percents);
    // Each replica of a lane has open segments that the planner does not foresee. On a smaller disk, those would decide the result.
    let report = run((test, seed), (NODES + 1, SLOTS), adjust, async move |bed| {
        bed.form().await;
        let loads = || {
            let (state, members) = (state(&bed), bed.members());
            Vec::from_iter(members.iter().map(|it| state.placer().node_load(node_of(it))))
        };
        let percent = || {
            let (bytes, capacity) =
                loads().iter().fold((0, 0), |sum, it| (sum.0 + it.bytes, sum.1 + it.capacity_bytes));
            100 * bytes / capacity
        };
        let mut groups = Vec::new();
        for number in 0..12 {
            groups.push(Filled::create(&bed, &format!("g{number}"), 3, &[], 10 << 20).await);
        }
        groups.push(Filled::create(&bed, "wide", 3, &[], 72 << 20).await);
        await_rest(&bed).await;
        while percent() < 85 {
            // The group whose fullest node has the most room grows.
            let fullest = |it: &&mut Filled<'_>| {
                it.group().nodes().map(|node| state(&bed).placer().node_load(node).bytes).max()
            };
            let has_room = |it: &&mut Filled<'_>| it.group().usage.bytes < 24 << 20;
            let group =
                groups[..12].iter_mut().filter(has_room).min_by_key(fullest).expect("there are groups");
            let bytes = if percent() < 80 { 4 << 20 } else { 2 << 20 };
            bed.in_time("filling", group.filler.append(bytes, Duration::ZERO)).await;
            bed.sleep(Duration::from_secs(6)).await;
        }
        await_rest(&bed).await;
        let before = percent();

        let lost = bed.choose(bed.members()).expect("there are nodes");
        let node = node_of(&lost);
        destroy(&lost);
        bed.sleep(Duration::from_secs(10)).await;
        await_rest(&bed).await;
        let partial = percent();
        if let Some(problem) = unused_space(&bed, node) {
            bed.fail::<()>("healing", problem).await;
        }
        for group in &mut groups {
            group.filler.verify().await;
            bed.in_time("overwriting", group.filler.overwrite(2 << 20)).await;
        }

        let (member, added) = (bed.members().remove(0), &bed.machines[NODES]);
        bed.in_time("joining", join_cluster(&bed.env, &[member, Rc::clone(added)])).await;
        added.set_member(true);
        bed.disk_admin(added).add_initial_devices().await;
        await_repair(&bed).await;
        await_rest(&bed).await;
        await_exact_chunks(&bed).await;
        for group in &groups {
            group.filler.verify().await;
        }
        result.set([before, partial, percent()]);
    })?;
    Ok((report, percents.get()))
}

/// Describes a copyset that still lacks the replica of the node `lost`, although a node has space for that replica; or a heal that
/// has stopped half way.
fn unused_space(bed: &Testbed, lost: NodeId) -> Option<String> {
    /// The planner leaves the rest of each node to hosts.
    const HEAL_PERCENT: u64 = 95;
    let state = state(bed);
    let mut waiting = 0;
    for (name, group) in state.catalog().groups().iter() {
        let layout = &group.layout;
        if layout.regular_store(lost).is_none() && (group.is_stored_on(lost) || group.usage.incomplete != 0) {
            return Some(format!("the heal of group {name} has stopped: {layout:?}, {:?}", group.usage));
        }
        let further = &group.usage.further_copyset_bytes;
        let sizes = [group.usage.bytes.saturating_sub(further.iter().sum())]
            .into_iter()
            .chain(further.iter().copied());
        for (position, bytes) in sizes.enumerate() {
            let nodes: Vec<_> = layout.copyset_nodes(position).collect();
            waiting += usize::from(nodes.contains(&lost));
            let fits = |node: &NodeId| {
                let load = state.placer().node_load(*node);
                nodes.contains(&lost)
                    && !nodes.contains(node)
                    && 100 * (load.bytes + bytes) < HEAL_PERCENT * load.capacity_bytes
            };
            if let Some(node) = bed.members().iter().map(|it| node_of(it)).find(fits) {
                return Some(format!(
                    "node {node} has space for copyset {position} of group {name}: {layout:?}, {:?}",
                    group.usage
                ));
            }
        }
    }
    (waiting == 0).then(|| "all data has fitted, so the cluster was not full".to_owned())
}
