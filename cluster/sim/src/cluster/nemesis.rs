//! Process, clock and network faults in a cluster.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::Rng;
use ashlar_env::timeout::within;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, NodeId};
use ashlar_state::State;

use super::testbed::{Cut, SERVICE_TIMEOUT, Testbed};
use crate::agenda::turns;
use crate::host::Disruption;
use crate::nodes::machine::Machine;
use crate::nodes::operator::Operator;
use crate::nodes::plan::Membership;

/// The time after which a node that does not respond has lost its lease.
const LEASE_END: Duration = Duration::from_millis(1500);
/// Longer than the 10 s for which a gateway retries a command.
const NO_QUORUM_TIME: Duration = Duration::from_secs(13);
/// Time limit for a shutdown, which may have to wait for a slow disk or for a quorum.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(120);

/// A kind of fault. A scripted one hits an owner, and outlasts its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    ColdStart,
    /// Cuts off one node.
    Partition(Cut),
    /// Cuts off as many nodes as the quorum tolerates.
    Split(Cut),
    /// Cuts off all nodes from each other, for longer than a gateway retries a command. It is never drawn.
    NoQuorum,
    FrozenClock,
    Crash,
    PowerFailure,
    Pause,
    CleanRestart,
    BrokenLink,
    Reset,
}

pub struct Nemesis<'a> {
    bed: &'a Testbed,
    /// The operators whose commands the faults should interrupt.
    operators: Vec<Rc<Operator>>,
    freezes_clocks: bool,
    /// The machines that a fault currently affects.
    taken: RefCell<BTreeMap<NodeId, Disruption>>,
}

impl<'a> Nemesis<'a> {
    pub fn new(bed: &'a Testbed, operators: Vec<Rc<Operator>>, freezes_clocks: bool) -> Self {
        Self { bed, operators, freezes_clocks, taken: RefCell::default() }
    }

    /// Injects the `scripted` faults, and then random ones, up to `faults` in all or until `is_done` is set. Several
    /// calls may run concurrently. When all have returned, all nodes are running.
    pub async fn run(&self, scripted: &[Fault], faults: u64, is_done: &Cell<bool>) {
        if !scripted.is_empty() || self.random_below(5) > 0 {
            let is_in_service =
                |state: Arc<State>| state.exports().targets().values().any(|it| !it.namespaces.is_empty());
            within(
                &self.bed.env,
                SERVICE_TIMEOUT,
                self.bed.wait_until(|| self.bed.state().is_some_and(is_in_service)),
            )
            .await;
        }
        self.inject(scripted, faults, is_done).await;
    }

    /// Injects faults like [`Self::run`], without waiting for a volume to be attached.
    pub async fn inject(&self, scripted: &[Fault], faults: u64, is_done: &Cell<bool>) {
        for scripted in turns(scripted, faults) {
            self.wait_for_activity().await;
            if scripted.is_none() && is_done.get() {
                break;
            }
            let (fault, time) = match scripted {
                Some(fault) => (fault, 2 * LEASE_END),
                None => (self.any_fault(), self.duration()),
            };
            let count = match fault {
                Fault::ColdStart | Fault::NoQuorum => self.bed.members().len(),
                Fault::Split(_) => (self.bed.members().len() / 2).max(1),
                _ => 1,
            };
            let mut victims = vec![];
            for _ in 0..count {
                victims.extend(self.take_victim(scripted.is_some()).await);
            }
            let Some(victim) = victims.first() else { continue };
            let owned = self.groups_of(victim);
            match fault {
                Fault::ColdStart => self.cold_start(&victims).await,
                Fault::Partition(cut) | Fault::Split(cut) => self.partition(&victims, cut, time).await,
                Fault::NoQuorum => {
                    join_all(victims.chunks(1).map(|one| self.partition(one, Cut::Both, NO_QUORUM_TIME)))
                        .await;
                }
                Fault::FrozenClock => self.freeze(&victims).await,
                Fault::Crash => self.crash(victim, Crash::Process, time).await,
                Fault::PowerFailure => self.crash(victim, Crash::Power, time).await,
                Fault::Pause => self.pause(victim, time).await,
                Fault::CleanRestart => self.restart_cleanly(victim).await,
                Fault::BrokenLink => self.cut_link(victim).await,
                Fault::Reset => {
                    self.hit("nemesis: connections reset");
                    victim.log("reset connections");
                    self.bed.control.reset_connections(victim.id);
                }
            }
            if self.groups_of(victim) < owned {
                self.hit("nemesis: failover");
            }
            self.taken.borrow_mut().retain(|id, _| victims.iter().all(|victim| victim.id != *id));
        }
    }

    fn any_fault(&self) -> Fault {
        let cut = [Cut::Both, Cut::Both, Cut::Inbound, Cut::Outbound][self.random_below(4) as usize];
        match self.random_below(16) {
            0 => Fault::ColdStart,
            1 | 2 => Fault::Split(cut),
            3 | 4 => Fault::Partition(cut),
            5..12 if self.freezes_clocks => Fault::FrozenClock,
            5 | 6 => Fault::Crash,
            7 | 8 => Fault::PowerFailure,
            9..12 => Fault::Pause,
            12 => Fault::CleanRestart,
            13 => Fault::BrokenLink,
            _ => Fault::Reset,
        }
    }

    /// Waits until no fault affects `machine`, and spares it until [`Self::release`].
    pub async fn reserve(&self, machine: &Machine) {
        self.bed.wait_until(|| !self.taken.borrow().contains_key(&machine.id)).await;
        self.taken.borrow_mut().insert(machine.id, self.bed.disrupt());
    }

    pub fn release(&self, machine: &Machine) {
        self.taken.borrow_mut().remove(&machine.id);
    }

    fn hit(&self, mark: &str) {
        self.bed.env.marks().hit(mark);
    }

    fn random_below(&self, bound: u64) -> u64 {
        self.bed.env.random_below(bound)
    }

    /// Returns the length of a fault: much shorter than a lease, about as long, or much longer.
    fn duration(&self) -> Duration {
        let (low, high) =
            [(0, 400), (800, 1_800), (1_500, 3_500), (1_500, 6_000)][self.random_below(4) as usize];
        Duration::from_millis(low + self.random_below(high - low))
    }

    /// Returns the number of groups that `machine` owns.
    pub fn groups_of(&self, machine: &Machine) -> usize {
        let Some(state) = self.bed.state() else { return 0 };
        state
            .catalog()
            .groups()
            .values()
            .filter(|group| state.membership().node_name(group.owner) == machine.name.as_str())
            .count()
    }

    /// Returns the nodes of the groups whose data is moving.
    fn moving_nodes(&self) -> Vec<NodeId> {
        let Some(state) = self.bed.state() else { return Vec::new() };
        let nodes = state.catalog().moving_groups().flat_map(|(_, group)| group.nodes());
        nodes.filter_map(|node| self.bed.machine_of(node)).map(|machine| machine.id).collect()
    }

    /// Waits until an operator has just submitted a command, which it does while hosts are busy, or for a
    /// random time, so that faults also hit the recovery from the last one.
    /// If the cluster's nodes change, it mostly waits for a replica to move instead.
    pub async fn wait_for_activity(&self) {
        let nodes_change = self.bed.machines.iter().any(|it| it.plan.membership != Membership::Permanent);
        if nodes_change && self.random_below(3) > 0 {
            let moving = self.bed.wait_until(|| !self.moving_nodes().is_empty());
            within(&self.bed.env, Duration::from_secs(8), moving).await;
            return self
                .bed
                .sleep_below(Duration::from_millis([20, 2_500][self.random_below(2) as usize]))
                .await;
        }
        if self.random_below(3) == 0 {
            return self.bed.sleep_below(Duration::from_millis(2_500)).await;
        }
        let operator = self.bed.choose(&self.operators).expect("there is a tenant");
        let commands = operator.commands.wait(1 + self.random_below(4));
        within(&self.bed.env, Duration::from_secs(3), commands).await;
        self.bed.sleep_below(Duration::from_millis([2, 20, 200][self.random_below(3) as usize])).await;
    }

    /// Chooses a machine that no other fault affects, preferably an owner or the Raft leader.
    async fn take_victim(&self, wants_owner: bool) -> Option<Rc<Machine>> {
        let leader = self.bed.leader().await;
        let mut taken = self.taken.borrow_mut();
        let free = || {
            self.bed.machines.iter().filter(|machine| machine.is_member() && !taken.contains_key(&machine.id))
        };
        let is_leader = |machine: &Machine| leader.as_ref().is_some_and(|leader| leader.id == machine.id);
        let preferred = match self.random_below(if wants_owner { 1 } else { 5 }) {
            0 | 1 => self.bed.choose(free().filter(|machine| self.groups_of(machine) > 0)),
            2 => free().find(|machine| is_leader(machine)),
            _ => None,
        };
        let victim = Rc::clone(preferred.or_else(|| self.bed.choose(free()))?);
        if is_leader(&victim) {
            self.hit("nemesis: leader hit");
        }
        if self.moving_nodes().contains(&victim.id) {
            self.hit("nemesis: node of a moving group hit");
        }
        taken.insert(victim.id, self.bed.disrupt());
        Some(victim)
    }

    async fn crash(&self, machine: &Rc<Machine>, how: Crash, time: Duration) {
        self.hit(if how == Crash::Power { "nemesis: power failure" } else { "nemesis: crash" });
        self.reboot(machine, how, time).await;
    }

    async fn reboot(&self, machine: &Rc<Machine>, how: Crash, time: Duration) {
        machine.crash(how);
        self.bed.sleep(time).await;
        machine.start();
    }

    /// Cuts the power of `machines` at the same instant, and starts them in any order.
    async fn cold_start(&self, machines: &[Rc<Machine>]) {
        self.hit("nemesis: cold start");
        join_all(machines.iter().map(|machine| self.reboot(machine, Crash::Power, self.duration()))).await;
    }

    async fn restart_cleanly(&self, machine: &Rc<Machine>) {
        if within(&self.bed.env, SHUTDOWN_TIMEOUT, machine.shut_down()).await.is_none() {
            self.bed.env.fail("liveness", format!("{} did not shut down", machine.name));
        }
        self.hit("nemesis: clean restart");
        self.reboot(machine, Crash::Process, self.duration()).await;
    }

    async fn pause(&self, machine: &Machine, time: Duration) {
        if time > LEASE_END {
            self.hit("nemesis: pause past the lease");
        }
        self.bed.pause(machine, time);
        self.bed.sleep(time).await;
    }

    /// Stops the clock of a machine that is suspended, or that runs on while it is cut off.
    async fn freeze(&self, victims: &[Rc<Machine>]) {
        let (machine, time) = (&victims[0], LEASE_END + self.duration());
        self.hit("nemesis: clock frozen");
        machine.log(format_args!("freeze the clock for {time:?}"));
        self.bed.control.freeze_clock(machine.id, time);
        if self.random_below(2) == 0 {
            self.bed.pause(machine, time);
        } else {
            self.bed.set_cut(victims, Some(Cut::Both));
        }
        self.bed.sleep(time).await;
        self.bed.set_cut(victims, None);
    }

    async fn partition(&self, inside: &[Rc<Machine>], cut: Cut, time: Duration) {
        self.hit(if cut == Cut::Both { "nemesis: partition" } else { "nemesis: one-way partition" });
        self.bed.set_cut(inside, Some(cut));
        self.bed.sleep(time).await;
        self.bed.set_cut(inside, None);
    }

    /// Cuts the link between `machine` and one other node or client, in one or both directions.
    async fn cut_link(&self, machine: &Machine) {
        let nodes = self.bed.machines.iter().map(|other| other.id).filter(|other| *other != machine.id);
        let other = self.bed.choose(nodes.chain(self.bed.clients.envs.iter().map(ashlar_sim::SimEnv::node)));
        let (other, both) = (other.expect("there are other nodes"), self.random_below(2) == 0);
        machine.log(format_args!("cut the link from {}; both directions: {both}", other.ip(0)));
        self.bed.control.set_path_down(other, machine.id, None, true);
        self.bed.control.set_path_down(machine.id, other, None, both);
        self.bed.sleep(self.duration()).await;
        self.bed.control.set_partition(other, machine.id, false);
    }
}
