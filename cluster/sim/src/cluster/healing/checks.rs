//! The state that a cluster must reach by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::Scope;
use ashlar_engine::chunks::{Chunk, ChunkStat, Chunks};
use ashlar_engine::ids::{ChunkId, SegmentKind};
use ashlar_engine::store::ChunkStore;
use ashlar_engine::stripe::Code;
use ashlar_engine::testing::is_valid_stripe;
use ashlar_env::Env;
use ashlar_sim::{DiskId, Profile};
use ashlar_state::{DeviceClass, FailureDomain, Group, GroupId, Layout, NodeRole, State, store_mask};

use crate::cluster::testbed::Testbed;
use crate::nodes::machine::Machine;

/// Time limit for each goal, once the faults have stopped.
const TIMEOUT: Duration = Duration::from_secs(120);
/// How long no group may change before the planner counts as quiet. It waits 15 s before it balances.
const QUIET_TIME: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns how many replicas of a group with a label as its failure domain may share a value of that label.
pub fn replicas_per_domain(replicas: u8) -> usize {
    if replicas == 4 { 2 } else { 1 }
}

/// Waits until `problem` returns `None`, and fails `check` if that takes too long.
async fn await_solution(bed: &Testbed, check: &str, mut problem: impl AsyncFnMut() -> Option<String>) {
    let deadline = bed.now().plus(TIMEOUT);
    while let Some(problem) = problem().await {
        if bed.now() > deadline {
            let status = bed.problem().await;
            return bed.fail(check, format!("{problem}; status: {status:?}")).await;
        }
        bed.sleep(POLL_INTERVAL).await;
    }
}

/// Waits until all replicas and votes are where they belong.
pub async fn await_repair(bed: &Testbed) {
    await_solution(bed, "healing", async || repair_problem(bed).await).await;
}

/// Waits until, in addition, no group has changed its owner or its stores for [`QUIET_TIME`].
pub async fn await_quiet(bed: &Testbed) {
    await_repair(bed).await;
    let (mut epochs, mut since) = (BTreeMap::new(), bed.now());
    await_solution(bed, "quiet", async || {
        let state = bed.state().expect("the nodes are running");
        let current: BTreeMap<_, _> = state
            .catalog()
            .groups()
            .iter()
            .map(|(name, it)| (name.clone(), (it.epoch, it.layout.version)))
            .collect();
        if current != epochs {
            (epochs, since) = (current, bed.now());
        }
        if bed.now() < since.plus(QUIET_TIME) {
            return Some(format!("groups keep moving, and have reached the epochs and layouts {epochs:?}"));
        }
        repair_problem(bed).await
    })
    .await;
}

/// Waits until the disks of all members hold the chunks of each segment and of each stripe on one copyset, and no other
/// chunk, each on a device of the class of its group. Recomputes the parity of all stripes.
pub async fn await_exact_chunks(bed: &Testbed) {
    await_solution(bed, "classes", async || class_problem(bed).await).await;
    await_solution(bed, "chunks", async || chunk_problem(bed).await).await;
}

async fn repair_problem(bed: &Testbed) -> Option<String> {
    let Some(state) = bed.state() else { return Some("no node is running".into()) };
    if let Some(node) = state.membership().nodes().values().find(|node| node.maintenance_until_ms.is_some()) {
        return Some(format!("{} is in maintenance", node.name));
    }
    for (name, group) in state.catalog().groups().iter() {
        if let Some(problem) = placement_problem(bed, &state, group) {
            let Group { owner, layout, shard_layout, usage, .. } = group;
            return Some(format!("group {name} {problem}: {owner}, {layout:?}, {shard_layout:?}, {usage:?}"));
        }
    }
    let Some(voters) = bed.voters().await else { return Some("the voters are unknown".into()) };
    if voters.len() < 3 || voters.iter().any(|voter| !voter.is_member()) {
        return Some(format!("the voters are {:?}", voters.iter().map(|it| &it.name).collect::<Vec<_>>()));
    }
    redundancy_problem(bed).await
}

fn placement_problem(bed: &Testbed, state: &State, group: &Group) -> Option<&'static str> {
    let usable = |node| {
        let has_class =
            |it: &Machine, disk| class_of(state, it, disk).is_none_or(|class| group.class.includes(class));
        let can_store =
            |it: &Rc<Machine>| it.is_member() && it.bays.disks().into_iter().any(|disk| has_class(it, disk));
        bed.machine_of(node).filter(|it| can_store(it) && !state.membership().nodes()[&node].draining)
    };
    if group.layout.copysets.iter().any(|copyset| copyset.len() != usize::from(group.policy.replicas)) {
        return Some("has the wrong number of replicas");
    }
    if group.is_moving() {
        return Some("is moving");
    }
    if group.nodes().any(|node| !group.filter().admits(&state.membership().nodes()[&node].profile.labels)) {
        return Some("is on a node that does not match its selector");
    }
    if group.nodes().collect::<BTreeSet<_>>().len() < group.nodes().count() {
        return Some("lists a node twice");
    }

    for (layout, per_domain) in
        group.layouts().into_iter().zip([replicas_per_domain(group.policy.replicas), 1])
    {
        for position in 0..layout.copysets.len() {
            let mut domains = BTreeMap::<_, usize>::new();
            for node in layout.copyset_nodes(position) {
                let Some(machine) = usable(node) else { return Some("uses a node that is lost or draining") };
                *domains.entry(machine.plan.label).or_default() += 1;
            }
            if matches!(group.failure_domain, FailureDomain::Label(_))
                && domains.values().any(|count| *count > per_domain)
            {
                return Some("has too many replicas or shards in one failure domain");
            }
        }
    }
    let pin = group.pinned.filter(|node| usable(*node).is_some());
    pin.is_some_and(|node| node != group.owner).then_some("is not on the node that it is pinned to")
}

/// Returns why the loss of a node might now destroy data.
pub async fn redundancy_problem(bed: &Testbed) -> Option<String> {
    let Some(machine) = bed.any_ready() else { return Some("no node is ready".into()) };
    let report = machine.call(async |control| {
        control.read_barrier().await.ok()?;
        let state = control.state();
        let storage = control.live(&state, Scope::All).await.storage;
        Some((state, storage))
    });
    let Some((state, storage)) = report.await.flatten() else { return Some("there is no report".into()) };
    let is_gone = |node| bed.machine_of(node).is_none_or(|it| !it.is_member());
    let mut groups =
        state.catalog().groups().iter().filter(|(name, _)| state.catalog().volumes_of(name).next().is_some());
    let (name, group) = groups.find(|(_, group)| {
        group.nodes().any(is_gone)
            || !storage.groups.contains_key(&group.id)
            || storage.degraded.contains_key(&group.id)
            || storage.unavailable.contains_key(&group.id)
    })?;
    Some(format!("group {name} is not known to be healthy: {:?}", group.layout))
}

/// Lists the chunks in the durable contents of the machine's `disks`, with the data of each sealed shard.
pub async fn chunks_on(bed: &Testbed, machine: &Machine, disks: &[DiskId]) -> Vec<(ChunkId, Vec<u8>)> {
    let mut chunks = Vec::new();
    for &disk in disks {
        let copy = bed.control.disk_from("copy", machine.plan.disk, &bed.control.image(disk));
        bed.control.set_disk_faults(copy, Some(Profile::fault_free().disk));
        match ChunkStore::open(bed.env.clone(), bed.env.open_disk(copy)).await {
            Ok(store) => {
                for ChunkStat { id, sealed, .. } in store.list(None) {
                    let mut data = Vec::new();
                    if let Some(seal) = sealed.filter(|_| id.kind == SegmentKind::Shard) {
                        let buf = bed.env.buffers().alloc(seal.length as usize).await;
                        let read = store.open(id).expect("it is listed").read(0, buf).await;
                        data = read.expect("the copy has no faults").to_vec();
                    }
                    chunks.push((id, data));
                }
            }
            Err(error) => bed.fail("chunks", format!("a disk of {}: {error}", machine.name)).await,
        }
    }
    chunks
}

/// Returns the class of the device on `disk`, if the control state lists one at its path.
fn class_of(state: &State, machine: &Machine, disk: DiskId) -> Option<DeviceClass> {
    let (node, path) =
        (state.membership().find_node(&machine.name).ok()?.node_id, machine.bays.path_of(disk));
    state.devices().of_node(node).find(|device| device.path == path).map(|device| device.class)
}

/// Describes a chunk that is on a device of another class than that of its group.
pub async fn class_problem(bed: &Testbed) -> Option<String> {
    let state = bed.state().expect("the nodes are running");
    for machine in bed.with_role(NodeRole::Storage).iter().filter(|_| state.devices().classes().len() > 1) {
        for (disk, class) in
            machine.bays.disks().into_iter().filter_map(|it| Some((it, class_of(&state, machine, it)?)))
        {
            let is_foreign = |chunk: &ChunkId| {
                state
                    .catalog()
                    .group_of_lane(GroupId(chunk.lane.key.0))
                    .is_some_and(|(_, it)| !it.class.includes(class))
            };
            if let Some((chunk, _)) =
                chunks_on(bed, machine, &[disk]).await.into_iter().find(|it| is_foreign(&it.0))
            {
                return Some(format!("{} has {chunk:?} on a device of class {class}", machine.name));
            }
        }
    }
    None
}

async fn chunk_problem(bed: &Testbed) -> Option<String> {
    let state = bed.state().expect("the nodes are running");
    let mut segments = BTreeMap::<_, (&Layout, Vec<_>)>::new();
    let mut stripes = BTreeMap::<_, (Code, Vec<_>)>::new();
    for machine in bed.with_role(NodeRole::Storage) {
        let node = state.membership().find_node(&machine.name).expect("a member has a record").node_id;
        for (chunk, data) in chunks_on(bed, &machine, &machine.bays.disks()).await {
            let group = state.catalog().group_of_lane(GroupId(chunk.lane.key.0)).map(|(_, group)| group);
            let is_shard = chunk.kind == SegmentKind::Shard;
            let layout = group.map(|group| if is_shard { &group.shard_layout } else { &group.layout });
            let has_store = |it: &&Layout| {
                it.regular().any(|store| (store.number, store.node) == (chunk.store_number, node))
            };
            let Some(layout) = layout.filter(has_store).filter(|_| !is_shard || !data.is_empty()) else {
                return Some(format!("{} has the orphan {chunk:?}", machine.name));
            };
            let entry = segments.entry((chunk.lane.key, chunk.segment, chunk.kind));
            entry.or_insert((layout, Vec::new())).1.push(chunk.store_number);
            if let Some(code) = group.and_then(|it| it.policy.erasure_code).filter(|_| is_shard) {
                let code = Code::new(code.data(), code.parity()).expect("a valid code");
                let entry = stripes.entry((chunk.lane.key, chunk.segment));
                entry.or_insert((code, Vec::new())).1.push((chunk.shard_index(), data));
            }
        }
    }
    for (stripe, (code, mut shards)) in stripes {
        shards.sort_unstable();
        let (indexes, data): (Vec<u8>, Vec<_>) =
            shards.iter().map(|(index, data)| (*index, &data[..])).unzip();
        if !is_valid_stripe(code, &data) {
            return Some(format!("{stripe:?} with the shards {indexes:?} is not a valid {code} stripe"));
        }
        bed.env.marks().hit("erasure: parity checked");
    }
    let logs = segments.keys().filter(|(.., kind)| *kind == SegmentKind::Log);
    let preallocated: BTreeMap<_, _> = logs.map(|segment| (segment.0, *segment)).collect();
    segments.into_iter().find_map(|(segment, (layout, stores))| {
        let mask = store_mask(stores.iter().copied());
        // The log replaces its empty next segment only when it needs it.
        let may_lack_chunks = preallocated.get(&segment.0) == Some(&segment);
        let is_exact = mask.count_ones() as usize == stores.len()
            && layout.copyset_masks().any(|it| it == mask || (may_lack_chunks && mask & !it == 0));
        (!is_exact).then(|| {
            format!("{segment:?} is in the stores {stores:?}, and not on one of {:?}", layout.copysets)
        })
    })
}
