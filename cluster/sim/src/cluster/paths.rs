//! Scripted runs for the paths between hosts and a volume's owner.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::stripes::STRIPE_BYTES;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, DiskFaults, Prng, Profile, Rate};
use ashlar_state::{Action, NodeRole, QosChange, SnapshotName};
use futures_lite::future::{or, zip};

use super::directed::{Measured, Script, Victim, group_plan, run, run_adjusted};
use super::probe::{Probes, connect};
use super::testbed::{Cut, simulate};
use crate::host::{Answer, Path, Protocol, Request, Tolerance};
use crate::nodes::Planted;
use crate::nodes::disks::DiskAdmin;
use crate::nodes::machine::{Machine, join_cluster};
use crate::nodes::operator::{Operator, Site};
use crate::nodes::plan::{GroupPlan, NodePlan};
use crate::nodes::tenant::Tenant;

impl Script {
    fn elapsed(&self, since: ashlar_env::Instant) -> Duration {
        self.bed.now().since(since)
    }
}

/// Cuts the owner off from the other nodes while a host uses it. Measures the time until that host is told to try
/// another path, and checks that the path returns with the node.
///
/// # Errors
/// Returns the first checker failure.
pub fn isolated_owner(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async move |script| {
        let (protocol, is_write) = ([Protocol::Iscsi, Protocol::Nvme][(seed % 2) as usize], seed % 4 < 2);
        let (bed, victim, host) = (&script.bed, [script.owner()], script.host_of(protocol).await);
        let link = script.link(&host, &victim[0]).await;
        bed.set_cut(&victim, Some(Cut::Both));
        let began = bed.now();
        let answer = loop {
            if let Err(answer) = if is_write { link.write(0).await } else { link.read(0).await } {
                break answer;
            }
            bed.sleep(Duration::from_millis(25)).await;
        };
        let time = script.elapsed(began);
        script
            .ensure("status", matches!(answer, Answer::PathError | Answer::Lost), format!("{answer:?}"))
            .await;
        // A write whose barrier gets no answer also ends its session.
        let found = link.is_optimized().await;
        let is_closed = found == Some(false) || is_write && found.is_none();
        script.ensure("path state", is_closed, format!("optimized is {found:?}")).await;
        drop(link);
        let written = script.link(&host, &script.all_but(&victim)[0]).await.write(0).await;
        script.ensure("status", written.is_ok(), format!("another path: {written:?}")).await;
        bed.set_cut(&victim, None);
        bed.await_health().await;
        let written = script.link(&host, &victim[0]).await.write(0).await;
        script.ensure("status", written.is_ok(), format!("the returned path: {written:?}")).await;
        script.audit().await;
        time
    })
}

/// Reads through all gateways at once, from a volume with a rate limit, and moves its group meanwhile. Checks that
/// the limit applies to their sum. Measures the duration of the move, which must not wait for throttled reads.
///
/// # Errors
/// Returns the first checker failure.
pub fn rate_limit(test: &str, seed: u64) -> Measured {
    const READS: u32 = 3;
    run(test, seed, 3, Planted::default(), async |script| {
        let bed = &script.bed;
        let hosts = [script.host().await, script.host().await, script.host().await];
        let mut links = Vec::new();
        for (host, gateway) in hosts.iter().zip(&bed.machines) {
            links.push(script.link(host, gateway).await);
        }
        let volume =
            bed.state().and_then(|state| Some(state.catalog().volumes().values().next()?.name.clone()));
        let change = QosChange { iops_max: Some(1), iops_burst: Some(1), ..QosChange::default() };
        script.submit(Action::SetVolumeLimits { volume: volume.expect("there is a volume"), change }).await;
        bed.sleep(Duration::from_millis(100)).await;
        let began = bed.now();
        let reads = join_all(links.iter().map(async |link| {
            for _ in 0..READS {
                let result = link.read(0).await;
                script.ensure("status", result.is_ok(), format!("{result:?}")).await;
            }
        }));
        let moved = async {
            bed.sleep(Duration::from_millis(1_500)).await;
            let began = bed.now();
            script.move_to(&script.replicas()[0]).await;
            script.elapsed(began)
        };
        let (_, time) = zip(reads, moved).await;
        // Each of the two owners grants up to two reads at once.
        let (took, due) = (script.elapsed(began), Duration::from_secs(1) * (3 * READS - 4));
        script.ensure("rate limit", took >= due, format!("the reads took only {took:?}")).await;
        time
    })
}

/// Detaches and attaches a volume while the owner throttles forwarded writes, and checks that they are revoked.
///
/// # Errors
/// Returns the first checker failure.
pub fn detach(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let (bed, target) = (&script.bed, script.tenant.name().clone());
        let hosts = join_all((0..6).map(|_| script.host())).await;
        let mut links = Vec::new();
        // Each gateway applies the limit too, so only their sum builds a queue on the owner.
        for (host, gateway) in hosts.iter().zip(script.replicas().iter().cycle()) {
            links.push(script.link(host, gateway).await);
        }
        let volume =
            bed.state().and_then(|state| Some(state.catalog().volumes().values().next()?.name.clone()));
        let volume = volume.expect("there is a volume");
        let change = QosChange { iops_max: Some(2), iops_burst: Some(1), ..QosChange::default() };
        script.submit(Action::SetVolumeLimits { volume: volume.clone(), change }).await;
        let written = Cell::new(0);
        let writes = join_all(links.iter().zip(0..).map(async |(link, lba)| {
            if link.write(lba).await.is_ok() {
                written.update(|count| count + 1);
            }
        }));
        let reattached = async {
            bed.sleep(Duration::from_millis(1_200)).await;
            script.submit(Action::DetachVolume { target: target.clone(), volume: volume.clone() }).await;
            let before = written.get();
            script.submit(Action::AttachVolume { target, volume, nsid: Some(1) }).await;
            before
        };
        let (_, before) = zip(writes, reattached).await;
        let message = format!("{before} writes completed before the detach, and {} in all", written.get());
        script.ensure("detach", before < links.len() && written.get() == before, message).await;
        Duration::ZERO
    })
}

/// Detaches a volume and attaches it under another namespace id while a gateway is paused with a write in its socket.
/// Checks that the write fails, although the gateway never sees a state without the volume.
///
/// # Errors
/// Returns the first checker failure.
pub fn detach_while_paused(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let (bed, target, host) = (&script.bed, script.tenant.name().clone(), script.host().await);
        let gateway = script.arrange(Victim::Replica).await;
        let link = script.link(&host, &gateway).await;
        script.write(&link, 0).await;
        let volume =
            bed.state().and_then(|state| Some(state.catalog().volumes().values().next()?.name.clone()));
        let volume = volume.expect("there is a volume");
        bed.pause(&gateway, Duration::from_secs(4));
        let reattached = async {
            bed.sleep(Duration::from_secs(2)).await;
            let detach = Action::DetachVolume { target: target.clone(), volume: volume.clone() };
            for action in [detach, Action::AttachVolume { target, volume, nsid: Some(2) }] {
                let result = script.owner().call(async |control| control.submit(action).await.is_ok()).await;
                script.ensure("command", result == Some(true), format!("{result:?}")).await;
            }
        };
        let (written, ()) = zip(link.write(0), reattached).await;
        script.ensure("detach", written.is_err(), "a write to the former namespace succeeded").await;
        Duration::ZERO
    })
}

/// Revokes a host's access while its gateway is stuck in a snapshot, and checks that its session ends at once.
///
/// # Errors
/// Returns the first checker failure.
pub fn revocation(test: &str, seed: u64) -> Measured {
    let without_spares = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        nodes[3..].iter_mut().for_each(|node| node.roles = &[NodeRole::Control, NodeRole::Gateway]);
    };
    run_adjusted(test, seed, 5, Planted::default(), without_spares, async |script| {
        let (bed, name, host) = (&script.bed, script.tenant.name(), script.host().await);
        script.replicas().iter().for_each(|replica| replica.crash(Crash::Power));
        bed.sleep(Duration::from_secs(4)).await;
        let link = script.link(&host, &script.owner()).await;
        let snapshot = SnapshotName::parse(&format!("{name}@stuck")).expect("the name is valid");
        let stuck = async {
            let result = bed.submit(Action::CreateSnapshot { snapshot, id: None }).await;
            bed.fail("script", format!("the snapshot did not wait for its replicas: {result:?}")).await
        };
        let revoked = async {
            bed.sleep(Duration::from_millis(200)).await;
            script.submit(Action::SetAnyHost { target: name.clone(), any_host: false }).await;
            std::future::pending().await
        };
        let checked = async {
            bed.sleep(Duration::from_millis(700)).await;
            let found = link.is_optimized().await;
            script.ensure("access", found.is_none(), "the session is still open").await;
        };
        or(stuck, or(revoked, checked)).await;
        Duration::ZERO
    })
}

/// Lets two nodes join a single one whose host is busy, and then uses the volume through all three. Measures the
/// slowest command during the joins.
///
/// # Errors
/// Returns the first checker failure.
pub fn joining(test: &str, seed: u64) -> Measured {
    let (rng, profile) = (&mut Prng::split(seed, "plan", 0), Profile::fault_free());
    // Nodes may differ in their reactor counts.
    let nodes = [2, 1, 3].map(|reactors| NodePlan::without_groups(rng, reactors)).into();
    let plan = group_plan(1, 1, 1 + (seed % 2) as u8);
    let measured = Rc::new(Cell::new(Duration::ZERO));
    let result = Rc::clone(&measured);
    let report = simulate(test, seed, &profile, nodes, Planted::default(), async move |bed| {
        let bootstrap_node = &bed.machines[0];
        let operator = Operator::new(bed.env.clone(), Site::Node(Rc::clone(bootstrap_node)));
        bootstrap_node.start();
        DiskAdmin::new(bed.control.clone(), Rc::clone(&operator), profile.disk).add_initial_devices().await;
        let mut tenant = Tenant::new(operator, Rc::clone(&bed.clients), "g", plan, Tolerance::default());
        let volume = bed.in_time("creating the group", tenant.set_up()).await;
        let alone = Probes::new(&bed, &tenant, &volume, &bed.machines[..1]).await;
        result.set(alone.during(join_cluster(&bed.env, &bed.machines)).await);
        Probes::new(&bed, &tenant, &volume, &bed.machines).await.during(async {}).await;
    })?;
    Ok((report, measured.get()))
}

/// Hangs the control store of a single node, whose unlimited lease must keep its path open. Then lets two nodes join,
/// and cuts the first one off. Measures the time until it closes that path.
///
/// # Errors
/// Returns the first checker failure.
pub fn isolated_bootstrap_node(test: &str, seed: u64) -> Measured {
    /// Longer than a node waits for any lease.
    const HANG: Duration = Duration::from_secs(8);
    const POLL_INTERVAL: Duration = Duration::from_millis(25);
    let (rng, profile) = (&mut Prng::split(seed, "plan", 0), Profile::fault_free());
    let nodes = (0..3).map(|_| NodePlan::without_groups(rng, 1)).collect();
    let measured = Rc::new(Cell::new(Duration::ZERO));
    let result = Rc::clone(&measured);
    let report = simulate(test, seed, &profile, nodes, Planted::default(), async move |bed| {
        let (first, plan) = (&bed.machines[0], group_plan(1, 1, 1));
        let operator = Operator::new(bed.env.clone(), Site::Node(Rc::clone(first)));
        first.start();
        DiskAdmin::new(bed.control.clone(), Rc::clone(&operator), profile.disk).add_initial_devices().await;
        let mut tenant = Tenant::new(operator, Rc::clone(&bed.clients), "g", plan, Tolerance::default());
        let volume = bed.in_time("creating the group", tenant.set_up()).await;
        let host = tenant.new_host_on(bed.env.clone(), Protocol::Nvme, &volume).await;
        let path = Path { node: first.id, network: 0 };
        first.hang_control_store();
        bed.sleep(HANG).await;
        bed.in_time("a read on the single node", connect(&bed, &host, path)).await;
        first.slow_control_store(None);

        let grow = async {
            join_cluster(&bed.env, &bed.machines).await;
            while bed.voters().await.is_none_or(|voters| voters.len() < 3) {
                bed.sleep(POLL_INTERVAL).await;
            }
        };
        bed.in_time("growing the cluster", grow).await;
        bed.await_health().await;
        let link = bed.in_time("a read in the cluster", connect(&bed, &host, path)).await;
        if link.is_optimized().await != Some(true) {
            bed.env.fail("path state", "the owner's path is not optimized".to_owned());
        }
        let (_disruption, began) = (bed.disrupt(), bed.now());
        bed.set_cut(&bed.machines[..1], Some(Cut::Both));
        let closed = async {
            while link.is_optimized().await != Some(false) {
                bed.sleep(POLL_INTERVAL).await;
            }
        };
        bed.in_time("closing the path", closed).await;
        result.set(bed.now().since(began));
    })?;
    Ok((report, measured.get()))
}

/// Lets a node join while a write is stuck on a disk of the first. That write has no place in the order of updates, so
/// no operation through the new gateway may overtake it.
///
/// # Errors
/// Returns the first checker failure.
pub fn joining_during_a_write(test: &str, seed: u64) -> Measured {
    const MOMENT: Duration = Duration::from_millis(50);
    let (rng, profile) = (&mut Prng::split(seed, "plan", 0), Profile::fault_free());
    let nodes = [2, 1].map(|reactors| NodePlan::without_groups(rng, reactors)).into();
    let report = simulate(test, seed, &profile, nodes, Planted::default(), async move |bed| {
        let [first, second] = [0, 1].map(|at| Path { node: bed.machines[at].id, network: 0 });
        let operator = Operator::new(bed.env.clone(), Site::Node(Rc::clone(&bed.machines[0])));
        bed.machines[0].start();
        let mut disks = DiskAdmin::new(bed.control.clone(), Rc::clone(&operator), profile.disk);
        disks.add_initial_devices().await;
        let plan = group_plan(1, 1, 1 + (seed % 2) as u8);
        let mut tenant = Tenant::new(operator, Rc::clone(&bed.clients), "g", plan, Tolerance::default());
        let volume = bed.in_time("creating the group", tenant.set_up()).await;
        let host = async || tenant.new_host_on(bed.env.clone(), Protocol::Nvme, &volume).await;
        let (writer, reader, has_ended) = (host().await, host().await, Cell::new(false));
        let (link, data) = (connect(&bed, &writer, first).await, vec![1; volume.block_bytes as usize]);
        link.send(&Request::Write(1, data.clone())).await;
        bed.sleep(MOMENT).await;
        disks.set_faults(DiskFaults {
            slow: Rate::percent(100),
            slow_max: Duration::from_secs(20),
            ..profile.disk
        });
        let write = async {
            has_ended.set(link.send(&Request::Write(1, data)).await == Answer::Done);
        };
        let join = async {
            bed.sleep(MOMENT).await;
            disks.set_faults(profile.disk);
            join_cluster(&bed.env, &bed.machines).await;
            // It reads block 0, which needs neither the disk nor the range lock of the write.
            bed.in_time("a read through the new node", connect(&bed, &reader, second)).await;
            bed.sleep(MOMENT).await;
            if !has_ended.get() {
                bed.env.fail("order", "a read through the new node has overtaken the write".to_owned());
            }
        };
        zip(write, join).await;
    })?;
    Ok((report, Duration::ZERO))
}

/// Writes to a group of 2 lanes on nodes with 2 reactors. The nodes with 2 devices must use both reactors for device
/// I/O and for replica traffic, and the node with one device only the pool's. Measures the slowest command.
///
/// # Errors
/// Returns the first checker failure.
pub fn reactors(test: &str, seed: u64) -> Measured {
    let rng = &mut Prng::split(seed, "plan", 0);
    let nodes = [2, 2, 1].map(|devices| NodePlan { devices, ..NodePlan::without_groups(rng, 2) }).into();
    let measured = Rc::new(Cell::new(Duration::ZERO));
    let result = Rc::clone(&measured);
    let report = simulate(test, seed, &Profile::fault_free(), nodes, Planted::default(), async move |bed| {
        bed.form().await;
        let writes = |machine: &Rc<Machine>| machine.by_reactor(|it| &it.device_writes);
        let formatted: Vec<_> = bed.machines.iter().map(writes).collect();
        let mut tenant = bed.tenant("g", group_plan(3, 2, 2), Tolerance::default());
        let volume = bed.in_time("creating the group", tenant.set_up()).await;
        result.set(Probes::new(&bed, &tenant, &volume, &bed.machines).await.during(async {}).await);
        let owner = bed.owner_of(tenant.name()).expect("the group exists");
        for (machine, before) in bed.machines.iter().zip(formatted) {
            let (writes, requests) = (writes(machine), machine.by_reactor(|it| &it.replica_requests));
            let is_spread = (0..2).all(|reactor| {
                let is_used = machine.plan.devices > 1 || reactor == 1;
                (writes[reactor] > before[reactor]) == is_used
                    && (machine.id == owner.id || (requests[reactor] > 0) == is_used)
            });
            if !is_spread {
                let counts = format!("writes {before:?} to {writes:?}, requests {requests:?}");
                bed.env.fail("reactors", format!("{}: {counts}", machine.name));
            }
        }
    })?;
    Ok((report, measured.get()))
}

/// Uses every stripe of a volume with 4 lanes through each node in turn, in a cluster of 3 nodes or of one. Each of the
/// owner's 4 reactors must receive the operations of one lane, and not those of the others.
///
/// # Errors
/// Returns the first checker failure.
pub fn lanes(test: &str, seed: u64) -> Measured {
    const LANES: u8 = 4;
    const ROUNDS: u8 = 10;
    let (rng, count) = (&mut Prng::split(seed, "plan", 0), if seed.is_multiple_of(2) { 3 } else { 1 });
    let nodes = (0..count).map(|_| NodePlan::without_groups(rng, LANES.into())).collect();
    let report = simulate(test, seed, &Profile::fault_free(), nodes, Planted::default(), async move |bed| {
        bed.form().await;
        let mut tenant = bed.tenant("g", group_plan(count, count.min(2), LANES), Tolerance::default());
        let volume = bed.in_time("creating the group", tenant.set_up()).await;
        let owner = bed.owner_of(tenant.name()).expect("the group exists");
        let operations = || owner.by_reactor(|it| &it.volume_operations);
        for gateway in &bed.machines {
            let host = tenant.new_host_on(bed.env.clone(), tenant.any_protocol(), &volume).await;
            let link = connect(&bed, &host, Path { node: gateway.id, network: 0 }).await;
            let before = operations();
            for step in 0..ROUNDS * LANES {
                // The middle of a stripe, which the checker does not follow.
                let offset_bytes = u64::from(step % LANES) * STRIPE_BYTES + STRIPE_BYTES / 2;
                let (lba, data) =
                    (offset_bytes / u64::from(volume.block_bytes), vec![step; volume.block_bytes as usize]);
                let written = link.send(&Request::Write(lba, data.clone())).await;
                if written != Answer::Done || link.send(&Request::Read(lba)).await != Answer::Data(data) {
                    bed.env.fail("status", format!("block {lba} through {}: {written:?}", gateway.name));
                }
            }
            let counts: Vec<_> =
                operations().iter().zip(before).map(|(after, before)| after - before).collect();
            // The targets add a few queries of their own.
            let share = 2 * u64::from(ROUNDS)..3 * u64::from(ROUNDS);
            if !counts.iter().all(|count| share.contains(count)) {
                bed.env.fail("reactors", format!("operations through {}: {counts:?}", gateway.name));
            }
        }
    })?;
    Ok((report, Duration::ZERO))
}
