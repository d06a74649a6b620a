//! Scripted runs in an otherwise faultless cluster. The seed varies the schedule, the reactors and lanes, the
//! protocols, and the moment of the fault.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::timeout::within;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, DiskFaults, Failure, Prng, Profile, Report};
use ashlar_state::{Action, Compression, Group, NodeRole};
use futures_lite::future::{or, pending, zip};

use super::probe::{Probes, connect};
use super::testbed::{Cut, Testbed, simulate};
use crate::host::{Answer, Host, Link, Multipath, Path, Protocol, Request, Tolerance, Volume};
use crate::nodes::Planted;
use crate::nodes::disks::DiskAdmin;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};
use crate::nodes::tenant::Tenant;

/// How long a node stays paused or cut off: longer than a failover.
const OUTAGE: Duration = Duration::from_secs(4);

/// A way in which a node stops serving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The process dies, and the kernel closes its sockets.
    Crash,
    /// The machine loses power, and nothing answers.
    Power,
    /// The process is suspended.
    Pause,
    /// The node reaches no other node.
    Partition,
}

/// The node that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// The group's owner, which is not the Raft leader.
    Owner,
    /// The group's owner, which is also the Raft leader.
    LeadingOwner,
    /// A replica node that is neither the owner nor the Raft leader.
    Replica,
    /// A replica node that is the Raft leader.
    LeadingReplica,
}

/// A run's report, and the duration of the slowest host command in it.
pub type Measured = Result<(Report, Duration), Failure>;

/// A healthy cluster with one group of 3 replicas, of which writes need 2.
pub(super) struct Script {
    pub bed: Testbed,
    /// One for each storage node.
    pub disks: Vec<DiskAdmin>,
    pub tenant: Tenant,
    pub volume: Rc<Volume>,
}

pub(super) fn group_plan(replicas: u8, min_replicas: u8, lanes: u8) -> GroupPlan {
    GroupPlan {
        replicas,
        min_replicas,
        erasure_code: None,
        label: None,
        is_thin: false,
        lanes,
        compression: Compression::None,
        any_host: true,
        steps: 0,
    }
}

/// Runs `script` on `nodes` nodes. It returns the time that it has measured.
pub(super) fn run(
    test: &str,
    seed: u64,
    nodes: usize,
    planted: Planted,
    script: impl AsyncFnOnce(&mut Script) -> Duration + 'static,
) -> Measured {
    run_adjusted(test, seed, nodes, planted, |_, _| {}, script)
}

/// Runs `script` on `nodes` nodes, after `adjust` has changed the plans of the nodes and of the group. The group is
/// encrypted if a node has a master key.
pub(super) fn run_adjusted(
    test: &str,
    seed: u64,
    nodes: usize,
    planted: Planted,
    adjust: impl FnOnce(&mut [NodePlan], &mut GroupPlan),
    script: impl AsyncFnOnce(&mut Script) -> Duration + 'static,
) -> Measured {
    let rng = &mut Prng::split(seed, "plan", 0);
    let reactors = rng.between(1, 2);
    let mut nodes: Vec<_> = (0..nodes).map(|_| NodePlan::without_groups(rng, reactors as u16)).collect();
    // A checkpoint needs a quorum, which some scripts deny the owner.
    for node in &mut nodes {
        (node.lanes.checkpoint_bytes, node.lanes.checkpoint_bytes_max) = (32 << 20, 32 << 20);
        node.lanes.free_share_min = 1;
    }
    let lanes = rng.between(1, reactors) as u8;
    let mut plan = group_plan(3, 2, lanes);
    adjust(&mut nodes, &mut plan);
    let encrypts = nodes.iter().any(|node| node.master_key.is_some());
    let measured = Rc::new(Cell::new(Duration::ZERO));
    let result = Rc::clone(&measured);
    let report = simulate(test, seed, &Profile::fault_free(), nodes, planted, async move |bed| {
        let disks = bed.form().await;
        // A change of voters delays the end of a lease by up to one lease period.
        bed.sleep(Duration::from_millis(1_300)).await;
        let mut tenant = bed.tenant("g", plan, Tolerance::default()).with_encryption(encrypts);
        let volume = bed.in_time("creating the group", tenant.set_up()).await;
        bed.await_health().await;
        result.set(script(&mut Script { bed, disks, tenant, volume }).await);
    })?;
    Ok((report, measured.get()))
}

impl Script {
    pub fn group(&self) -> Group {
        self.bed.group(self.tenant.name()).expect("the group exists")
    }

    pub fn owner(&self) -> Rc<Machine> {
        self.bed.owner_of(self.tenant.name()).expect("the group exists")
    }

    /// Returns the replica nodes other than the owner.
    pub fn replicas(&self) -> Vec<Rc<Machine>> {
        let group = self.group();
        let others = group.replica_nodes().filter(|node| *node != group.owner);
        others.filter_map(|node| self.bed.machine_of(node)).collect()
    }

    pub fn all_but(&self, excluded: &[Rc<Machine>]) -> Vec<Rc<Machine>> {
        self.bed
            .machines
            .iter()
            .filter(|it| excluded.iter().all(|other| other.id != it.id))
            .cloned()
            .collect()
    }

    /// Takes the disk administrator of `machine`.
    pub fn take_disks(&mut self, machine: &Machine) -> DiskAdmin {
        let index = self.disks.iter().position(|admin| admin.machine().id == machine.id);
        self.disks.remove(index.expect("it is a storage node"))
    }

    pub async fn probes(&self, gateways: &[Rc<Machine>]) -> Probes<'_> {
        Probes::new(&self.bed, &self.tenant, &self.volume, gateways).await
    }

    pub async fn host(&self) -> Host {
        self.host_of(self.tenant.any_protocol()).await
    }

    pub async fn host_of(&self, protocol: Protocol) -> Host {
        self.tenant.new_host_on(self.bed.env.clone(), protocol, &self.volume).await.with(Multipath::default())
    }

    pub async fn link<'h>(&self, host: &'h Host, gateway: &Machine) -> Link<'h> {
        self.bed.in_time("connecting", connect(&self.bed, host, Path { node: gateway.id, network: 0 })).await
    }

    pub async fn ensure(&self, check: &str, condition: bool, message: impl Into<String>) {
        if !condition {
            self.bed.fail::<()>(check, message).await;
        }
    }

    pub async fn submit(&self, action: Action) {
        let result = self.bed.submit(action).await;
        self.ensure("command", matches!(result, Some(Ok(()))), format!("{result:?}")).await;
    }

    pub async fn move_to(&self, machine: &Machine) {
        let to = machine.state().expect("the node is up").local_node();
        if self.group().owner != to {
            self.submit(Action::MoveGroup { group: self.tenant.name().clone(), to }).await;
        }
    }

    /// Moves the group as necessary, and returns the node that `victim` describes.
    pub async fn arrange(&self, victim: Victim) -> Rc<Machine> {
        let leader = self.bed.leader().await.expect("a healthy cluster has a leader");
        let mut followers: Vec<_> = self.replicas().into_iter().chain([self.owner()]).collect();
        followers.retain(|machine| machine.id != leader.id);
        let (owner, victim) = match victim {
            Victim::Owner => (&followers[0], &followers[0]),
            Victim::LeadingOwner => (&leader, &leader),
            Victim::Replica => (&followers[0], &followers[1]),
            Victim::LeadingReplica => (&followers[0], &leader),
        };
        self.move_to(owner).await;
        self.bed.await_health().await;
        Rc::clone(victim)
    }

    /// Makes `machine` unavailable for [`OUTAGE`], and brings it back.
    pub async fn lose(&self, machine: &Rc<Machine>, loss: Loss) {
        let victims = std::slice::from_ref(machine);
        self.bed.sleep_below(Duration::from_millis(200)).await;
        match loss {
            Loss::Crash => machine.crash(Crash::Process),
            Loss::Power => machine.crash(Crash::Power),
            Loss::Pause => self.bed.pause(machine, OUTAGE),
            Loss::Partition => self.bed.set_cut(victims, Some(Cut::Both)),
        }
        self.bed.sleep(OUTAGE).await;
        match loss {
            Loss::Crash | Loss::Power => machine.start(),
            Loss::Pause => {}
            Loss::Partition => self.bed.set_cut(victims, None),
        }
    }

    /// Writes block `lba`, which must succeed.
    pub async fn write(&self, link: &Link<'_>, lba: u64) {
        let result = link.write(lba).await;
        self.ensure("status", result.is_ok(), format!("a write failed: {result:?}")).await;
    }

    /// Writes `blocks` random blocks through `gateway`.
    pub async fn fill(&self, gateway: &Machine, blocks: u64) {
        let host = self.host().await;
        let link = self.link(&host, gateway).await;
        let extent = self.volume.extents()[0].clone();
        for _ in 0..blocks {
            self.write(&link, self.bed.choose(extent.clone()).expect("the extent is not empty")).await;
        }
    }

    pub async fn audit(&self) {
        self.bed.in_time("reading all blocks", self.tenant.audit()).await;
    }

    /// Checks that, in both protocols, the owner's path becomes the only optimized one.
    async fn check_path_states(&self) {
        for protocol in [Protocol::Nvme, Protocol::Iscsi] {
            let host = self.host_of(protocol).await;
            for machine in &self.bed.machines {
                let (link, expected) = (self.link(&host, machine).await, machine.id == self.owner().id);
                let found = link.is_optimized().await;
                let message = format!("{protocol:?} on {}: optimized is {found:?}", machine.name);
                self.ensure("path state", found == Some(expected), message).await;
            }
        }
    }
}

/// Has an operator move a group just after one of the cluster's own tasks has begun to move it. The operator's command
/// waits behind the task's, and must succeed although the group has a new owner by then.
///
/// # Errors
/// Returns the first checker failure.
pub fn command_behind_a_move(test: &str, seed: u64) -> Measured {
    const ROUNDS: usize = 4;
    const POLL_INTERVAL: Duration = Duration::from_micros(20);
    run(test, seed, 3, Planted::default(), async |script| {
        let bed = &script.bed;
        let mut has_waited = false;
        for _ in 0..ROUNDS {
            let (owner, replicas) = (script.owner(), script.replicas());
            let epoch_before = script.group().epoch;
            let to = replicas[0].state().expect("the node is up").local_node();
            let action = Action::MoveGroup { group: script.tenant.name().clone(), to };
            let task = owner.call(async |control| control.submit(action).await.map(drop));
            let operator = async {
                bed.sleep_below(Duration::from_millis(1)).await;
                script.move_to(&replicas[1]).await;
            };
            let were_both_queued = Cell::new(false);
            let watch = async {
                while owner.state().is_none_or(|state| state.intents().all().len() < 2) {
                    bed.sleep(POLL_INTERVAL).await;
                }
                were_both_queued.set(true);
                pending().await
            };
            bed.in_time("moving", or(zip(task, operator), watch)).await;
            // If the operator's move is queued first, the task's move is dropped, and only one epoch begins.
            has_waited |= were_both_queued.get() && script.group().epoch == epoch_before + 2;
            bed.await_health().await;
        }
        script.ensure("coverage", has_waited, "no command has waited behind a move").await;
        Duration::ZERO
    })
}

/// Lets 5 nodes add their first devices at the same moment, and measures how long that takes. One disk is slower, so the
/// other additions are committed while that disk is being formatted.
///
/// # Errors
/// Returns the first checker failure.
pub fn first_devices_at_once(test: &str, seed: u64) -> Measured {
    let (rng, profile) = (&mut Prng::split(seed, "plan", 0), Profile::fault_free());
    let nodes = (0..5).map(|_| NodePlan { devices: 0, ..NodePlan::without_groups(rng, 1) }).collect();
    let slower = DiskFaults { latency_mean: Duration::from_millis(5), ..profile.disk };
    let measured = Rc::new(Cell::new(Duration::ZERO));
    let result = Rc::clone(&measured);
    let report = simulate(test, seed, &profile, nodes, Planted::default(), async move |bed| {
        let (mut admins, started) = (bed.form().await, bed.now());
        let additions = admins
            .iter_mut()
            .enumerate()
            .map(|(at, admin)| admin.add_device_with((at == 0).then_some(slower)));
        bed.in_time("adding the devices", join_all(additions)).await;
        result.set(bed.now().since(started));
    })?;
    Ok((report, measured.get()))
}

/// Loses one of 3 nodes and brings it back, while a host with one path uses each of the others. None of these
/// hosts may see an error.
///
/// # Errors
/// Returns the first checker failure.
pub fn node_loss(test: &str, seed: u64, victim: Victim, loss: Loss) -> Measured {
    run(test, seed, 3, Planted::default(), async move |script| {
        let victim = script.arrange(victim).await;
        let probes = script.probes(&script.all_but(std::slice::from_ref(&victim))).await;
        let outage = async {
            script.lose(&victim, loss).await;
            script.bed.await_health().await;
        };
        let gap = probes.during(outage).await;
        script.audit().await;
        gap
    })
}

/// Cuts the power of each of two storage nodes and their witness in turn, while hosts write through the other gateways.
///
/// # Errors
/// Returns the first checker failure.
pub fn two_nodes_and_a_witness(test: &str, seed: u64) -> Measured {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        nodes[2].roles = &[NodeRole::Control];
        nodes[2].devices = 0;
        group.replicas = 2;
        group.min_replicas = crate::nodes::plan::DEFAULT_MINIMUM;
    };
    run_adjusted(test, seed, 3, Planted::default(), adjust, async |script| {
        let mut gap = Duration::ZERO;
        for victim in &script.bed.machines {
            let mut gateways = script.bed.with_role(NodeRole::Gateway);
            gateways.retain(|gateway| gateway.id != victim.id);
            let probes = script.probes(&gateways).await;
            let outage = async {
                script.lose(victim, Loss::Power).await;
                script.bed.await_health().await;
            };
            gap = gap.max(probes.during(outage).await);
        }
        script.audit().await;
        gap
    })
}

/// Resets all connections of a replica node that is not the Raft leader, three times.
///
/// # Errors
/// Returns the first checker failure.
pub fn replica_reset(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let victim = script.arrange(Victim::Replica).await;
        let probes = script.probes(&script.all_but(std::slice::from_ref(&victim))).await;
        let resets = async {
            for _ in 0..3 {
                script.bed.sleep_below(Duration::from_millis(500)).await;
                victim.log("reset connections");
                script.bed.control.reset_connections(victim.id);
                probes.progress().await;
            }
            script.bed.await_health().await;
        };
        probes.during(resets).await
    })
}

/// Moves the group to each other replica node, while hosts use all nodes. Then checks the path states.
///
/// # Errors
/// Returns the first checker failure.
pub fn planned_move(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let probes = script.probes(&script.bed.machines).await;
        let moves = async {
            for machine in script.replicas() {
                script.move_to(&machine).await;
                script.ensure("command", script.owner().id == machine.id, "the group has not moved").await;
                probes.progress().await;
            }
        };
        let gap = probes.during(moves).await;
        script.check_path_states().await;
        gap
    })
}

/// Checks that a replica node that was down receives what it missed, and not the data that it already has.
///
/// # Errors
/// Returns the first checker failure.
pub fn catch_up(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let victim = script.arrange(Victim::Replica).await;
        script.fill(&script.owner(), 400).await;
        script.bed.await_health().await;
        let stored = victim.bays.written_bytes();
        victim.crash(Crash::Power);
        script.fill(&script.owner(), 20).await;
        victim.start();
        script.bed.await_health().await;
        let received = victim.bays.written_bytes() - stored;
        let message = format!("the node wrote {received} bytes on its return, and {stored} bytes before");
        tracing::info!("{message}");
        script.ensure("catch-up", received > 0 && received < stored / 3, message).await;
        Duration::ZERO
    })
}

/// Takes two of three replica nodes away from a cluster of 5 that has no other storage node. Checks that a write
/// waits, that reads continue, and that the write completes once one node is back.
///
/// # Errors
/// Returns the first checker failure.
pub fn too_few_replicas(test: &str, seed: u64) -> Measured {
    let adjust = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        nodes[3..].iter_mut().for_each(|node| node.roles = &[NodeRole::Control]);
    };
    run_adjusted(test, seed, 5, Planted::default(), adjust, async |script| {
        let (bed, owner, replicas) = (&script.bed, script.owner(), script.replicas());
        let (writer, reader) = (script.host().await, script.host().await);
        let (writer, reader) = (script.link(&writer, &owner).await, script.link(&reader, &owner).await);
        script.write(&writer, 1).await;
        replicas.iter().for_each(|machine| machine.crash(Crash::Power));
        let mut write = std::pin::pin!(writer.write(0));
        let early = within(&bed.env, Duration::from_secs(3), &mut write).await;
        script
            .ensure("min_replicas", early.is_none(), format!("a write with one replica ended: {early:?}"))
            .await;
        let read = reader.read(1).await;
        script.ensure("status", read.is_ok(), format!("a read with one replica: {read:?}")).await;
        replicas[0].start();
        let (began, result) = (bed.now(), write.await);
        script.ensure("status", result.is_ok(), format!("the waiting write: {result:?}")).await;
        Duration::from_nanos(bed.now().0 - began.0)
    })
}

/// Lets one host preempt another, and loses the owner twice. The preempted host must stay fenced.
///
/// # Errors
/// Returns the first checker failure.
pub fn fencing(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let (fenced, holder) = (script.host().await, script.host().await);
        let gateway = Rc::clone(&script.replicas()[0]);
        let expect = async |host: &Host, request: Request, expected: Answer| {
            let answer = script.link(host, &gateway).await.send(&request).await;
            script.ensure("reservation", answer == expected, format!("{request:?}: {answer:?}")).await;
        };
        expect(&fenced, Request::Register, Answer::Done).await;
        expect(&fenced, Request::Reserve, Answer::Done).await;
        expect(&holder, Request::Register, Answer::Done).await;
        expect(&holder, Request::Preempt(fenced.number().into()), Answer::Done).await;
        for loss in [Loss::Power, Loss::Pause] {
            script.lose(&script.owner(), loss).await;
            script.bed.await_health().await;
            let zeros = Request::Write(0, vec![0; script.volume.block_bytes as usize]);
            expect(&fenced, zeros.clone(), Answer::Conflict).await;
            expect(&fenced, Request::ReadHolder, Answer::Keys(vec![holder.number().into()])).await;
            expect(&holder, zeros, Answer::Done).await;
        }
        Duration::ZERO
    })
}
